"""What the strategies whose workers go at their own pace have in common: a task from its start to its end.

`asynchronous` runs a task as a `Plan` says; each worker's part of it is a `Replica`, whose algorithm is the strategy's.
"""

from anabranch.strategies.parameter_server.hosting import WINDOW, Hosting
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.run import asynchronous
from anabranch.strategies.parameter_server.update import Add, Descend, Put

__all__ = ["WINDOW", "Add", "Descend", "Hosting", "Plan", "Put", "Replica", "Work", "asynchronous"]
