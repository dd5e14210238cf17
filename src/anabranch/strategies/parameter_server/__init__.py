"""The parameter-server runtime that asynchronous strategies are built on.

A strategy describes its parameter server in a `Plan`, writes the training loop of one worker against a `Replica`, and
passes both to `asynchronous`. The runtime shards the parameters, applies pushes, counts epochs, writes checkpoints and
handles failed ranks.

Workers fetch (pull) parameters and push updates. Each shard has a version, which is the number of pushes applied to it.
The staleness of a push is the number of other pushes applied since the version that it was computed from. In shapes,
P is the number of parameters in the model and n the number in one shard.
"""

from anabranch.strategies.parameter_server.hosting import WINDOW, Hosting
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.run import asynchronous
from anabranch.strategies.parameter_server.update import Add, Descend, Put

__all__ = ["WINDOW", "Add", "Descend", "Hosting", "Plan", "Put", "Replica", "Work", "asynchronous"]
