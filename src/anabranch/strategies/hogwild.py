"""Hogwild: workers update weights in shared memory without locks.

Niu, Recht, Ré & Wright 2011, "Hogwild!: a lock-free approach to parallelizing stochastic gradient descent", section 3,
Algorithm 1:

    loop
      sample e uniformly at random from E            the worker's next minibatch
      read current state x_e and evaluate G_e(x)     a copy of the shared weights, which others may be writing
      for v ∈ e do x_v ← x_v - γ b_v^T G_e(x)        an addition to the shared weights, which may undo others'

Deviations: the paper's updates are sparse and therefore rarely collide, whereas a neural network's updates touch all
weights. The paper's additions are atomic per component. Here they are not, and a few are lost; for atomic additions,
use Downpour with MPI windows. The paper multiplies γ by a constant after every pass; here γ follows a schedule.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import torch

from anabranch.comm.base import Communicator
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.parameter_server import Hosting, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.update import Descend
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step
from anabranch.utils.fields import option


@declared(
    "hogwild",
    "asynchronous SGD on shared memory, without locks",
    plain=True,
    steps="late",
    one_node=True,
)
@dataclass(frozen=True)
class Hogwild:
    """Asynchronous SGD in which the workers of one node update shared memory without locks (Niu et al. 2011)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer: SGD without momentum, or Adagrad", flag=None)
    hosting: ClassVar[Hosting] = Hosting("shared")

    def __post_init__(self) -> None:
        self.hosting.check(Descend(self.rule))

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="weights", round_length=1)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train asynchronously on weights in shared memory."""
        return asynchronous(task, comm, Plan(self.hosting, Descend(self.rule), self.rule), self._work)

    def _work(self, _task: Task, replica: Replica) -> Iterator[Step]:
        outgoing = torch.empty_like(replica.weights)
        for _, batch in replica.batches():
            replica.fetch()
            loss, g = replica.gradient(batch)
            yield replica.step(loss, batch)
            outgoing = replica.push(outgoing.copy_(g))
