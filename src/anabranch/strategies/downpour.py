"""Downpour SGD: replicas fetch parameters and push gradients, each at its own pace.

Dean, Corrado, Monga et al. 2012, "Large scale distributed deep networks", Algorithm 1.1:

    loop
      if step mod n_fetch = 0 then STARTASYNCHRONOUSLYFETCHINGPARAMETERS      `refresh`
      data ← GETNEXTMINIBATCH
      gradient ← COMPUTEGRADIENT(parameters, data)
      accruedgradients ← accruedgradients + gradient
      parameters ← parameters - α * gradient
      if step mod n_push = 0 then STARTASYNCHRONOUSLYPUSHINGGRADIENTS; accruedgradients ← 0
      step ← step + 1

So the first push follows the first batch. What is pushed are raw gradients, summed: the server owns its rate, and may
have one for each parameter (Adagrad, section 4.1). Shards are fetched and updated one by one, so that a replica's
parameters need not have existed together at any time. `warm_start`: one replica trains alone before the others begin.

With `overlap` the two activities go on while the replica computes, as in the paper: parameters that have come are taken
after the gradient, before the replica's own step, which they do not have yet; a push is waited for only when the next
one is due. Without it, which is the default (docs/decisions.md), every fetch and push is waited
for; then one replica with n_fetch = n_push = 1 does what its update rule does alone.

With `workers_per_replica` above 1 neighbours on a node share a replica's parameters, and update them without locks: see
parameter_server/replica.py.

Deviations: at its end a replica pushes what it has accrued since its last push. The very first fetch is waited for.
Where the server adapts its rates, a replica's own α is a tenth of the server's: the paper finds Adagrad's to be about
an order of magnitude larger than a fixed one.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from anabranch.comm.base import Communicator
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.declaration import declared
from anabranch.strategies.parameter_server import WINDOW, Hosting, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.hosting import check_replicas, replica_option
from anabranch.strategies.parameter_server.quorum import check_quorum, quorum_option
from anabranch.strategies.parameter_server.update import Descend, RateSchedule
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push
from anabranch.strategies.sending import PUSH, compression
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

WARM_START = "epochs, or a part of one, that the first worker trains alone"
CAUTION = 10  # how much smaller a replica's own steps are than those of a server that adapts its rates (section 4.1)


@declared("downpour", "fetch parameters, push gradients, each worker at its own pace", plain=True, steps="late")
@dataclass(frozen=True)
class Downpour:
    """Fetch parameters, push gradients, never wait for the other replicas."""

    rule: Rule = option(DEFAULT_RULE, "the update rule of the server", flag=None)
    n_fetch: int = option(1, "steps between two fetches", flag="fetch_every", least=1, paper="n_fetch")
    n_push: int = option(1, "steps between two pushes", flag="push_every", least=1, paper="n_push")
    overlap: bool = option(
        False, "fetch and push while computing; hides a slow network, and makes gradients three times as stale or more"
    )
    warm_start: float = option(0.0, WARM_START, least=0, metavar="EPOCHS")
    hosting: Hosting = option(WINDOW, "where the parameters are", flag=None)
    compress: str = compression()
    push: Push = option(GRADIENTS, PUSH)
    quorum: float | None = quorum_option()
    workers_per_replica: int = replica_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        self.hosting.check(Descend(self.rule), self.compress, self.push)
        check_quorum(self.quorum, self.hosting)
        check_replicas(self.workers_per_replica, self.hosting)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train replicas at their own pace."""
        update = Descend(self.rule)
        travel = self.overlap, self.compress, self.push
        plan = Plan(self.hosting, update, self.rule, *travel, self.quorum, self.workers_per_replica)
        return asynchronous(task, comm, plan, self._work)

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        alone, w = round(self.warm_start * task.shard.total), replica.parameters
        accrued, course = torch.zeros_like(w), RateSchedule(self.rule)
        owed = False
        for step, batch in replica.batches(alone):
            if step % self.n_fetch == 0:
                replica.refresh()
            loss, g = replica.gradient(batch)
            accrued += g
            yield replica.step(loss, batch)
            replica.catch_up()
            w.sub_(g, alpha=course.at(replica.epoch) / (1 if self.rule.name == "sgd" else CAUTION))
            owed = step % self.n_push != 0 and not replica.at_end_of_pass
            if not owed:
                accrued = replica.push(accrued, course.worth)
        if owed:
            replica.push(accrued, course.worth)
