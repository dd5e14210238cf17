"""Downpour SGD: replicas asynchronously fetch parameters from a server and push gradients to it.

Dean, Corrado, Monga et al. 2012, "Large scale distributed deep networks", Algorithm 1.1:

    loop
      if step mod n_fetch = 0 then STARTASYNCHRONOUSLYFETCHINGPARAMETERS      `refresh`
      data ← GETNEXTMINIBATCH
      gradient ← COMPUTEGRADIENT(parameters, data)
      accruedgradients ← accruedgradients + gradient
      parameters ← parameters - α * gradient
      if step mod n_push = 0 then STARTASYNCHRONOUSLYPUSHINGGRADIENTS; accruedgradients ← 0
      step ← step + 1

The first push therefore follows the first batch. Replicas push sums of raw gradients: the server owns the learning
rate, which may be per parameter (Adagrad, section 4.1). Shards are fetched and updated independently, so a replica's
parameters may mix several versions. With `warm_start`, one replica trains alone before the others begin.

With `overlap`, fetches and pushes run during computation, as in the paper. Fetched parameters are applied after the
gradient and before the replica's local step, which they do not yet include. A push is awaited only when the next one
is due. By default (see docs/reference/decisions.md) every fetch and push blocks, so a single replica with
n_fetch = n_push = 1 matches serial training with the same optimizer.

With `workers_per_replica` above 1, workers on a node share a replica's parameters and update them without locks: see
parameter_server/replica.py.

Deviations: a replica pushes its remaining gradients at the end. The first fetch always blocks. With an adaptive server
optimizer, the local α is a tenth of the server's, because the paper finds Adagrad's learning rate to be about an order
of magnitude larger than a fixed one.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from anabranch.comm.base import Communicator
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.parameter_server import WINDOW, Hosting, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.hosting import check_replicas, replica_option
from anabranch.strategies.parameter_server.quorum import check_quorum, quorum_option
from anabranch.strategies.parameter_server.update import Descend, RateSchedule
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.sending import PUSH_HELP, compress_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

WARM_START_HELP = "epochs (may be fractional) that the first worker trains alone before the others start"
LOCAL_RATE_DIVISOR = 10  # ratio of an adaptive server's learning rate to a replica's local one (section 4.1)


@declared("downpour", "asynchronous SGD: workers fetch parameters and push gradients", plain=True, steps="late")
@dataclass(frozen=True)
class Downpour:
    """Asynchronous SGD in which workers fetch parameters from a server and push gradients (Dean et al. 2012)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of the server", flag=None)
    n_fetch: int = option(1, "steps between fetches", flag="fetch_every", least=1, paper="n_fetch")
    n_push: int = option(1, "steps between pushes", flag="push_every", least=1, paper="n_push")
    overlap: bool = option(
        False, "fetch and push during computation; hides communication time, but at least triples staleness"
    )
    warm_start: float = option(0.0, WARM_START_HELP, least=0, metavar="EPOCHS")
    hosting: Hosting = option(WINDOW, "placement of the shared parameters", flag=None)
    compress: str = compress_option()
    push: Push = option(GRADIENTS, PUSH_HELP)
    quorum: float | None = quorum_option()
    workers_per_replica: int = replica_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        self.hosting.check(Descend(self.rule), self.compress, self.push)
        check_quorum(self.quorum, self.hosting)
        check_replicas(self.workers_per_replica, self.hosting)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        exchange = Exchange(content="gradients", round_length=self.n_push, other_intervals=(self.n_fetch,))
        return exchange.with_codec(self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train asynchronously, fetching parameters and pushing accumulated gradients."""
        update = Descend(self.rule)
        transfer_options = self.overlap, self.compress, self.push
        plan = Plan(self.hosting, update, self.rule, *transfer_options, self.quorum, self.workers_per_replica)
        return asynchronous(task, comm, plan, self._work)

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        warm_start_examples, w = round(self.warm_start * task.shard.total), replica.parameters
        accrued, schedule = torch.zeros_like(w), RateSchedule(self.rule)
        has_unpushed = False
        for step, batch in replica.batches(warm_start_examples):
            if step % self.n_fetch == 0:
                replica.refresh()
            loss, g = replica.gradient(batch)
            accrued += g
            yield replica.step(loss, batch)
            replica.catch_up()
            w.sub_(g, alpha=schedule.at(replica.epoch) / (1 if self.rule.name == "sgd" else LOCAL_RATE_DIVISOR))
            has_unpushed = step % self.n_push != 0 and not replica.at_end_of_pass
            if not has_unpushed:
                accrued = replica.push(accrued, schedule.step_scale)
        if has_unpushed:
            replica.push(accrued, schedule.step_scale)
