"""Asynchronous SGD after Ma 2014, whose workers overwrite the shared parameters, and a variant that adds updates.

Ma 2014, "Parallel implementation of deep learning using MPI", Algorithm 4:

    while not stopping criterion do
      StartFetchingParameters(parameters)                parameters ← MPI_Get(parameters, ..., win)
      data ← GetNextMiniBatch()
      gradients ← ComputeGradient(parameters, data)
      parameters ← parameters + α * gradients
      StartPushingGradients(gradients)                   MPI_Put(parameters, ..., win)

The put overwrites every update that other workers have made since this worker's fetch. With n workers of equal speed,
about n - 1 of every n updates are lost. `FetchAdd` pushes α * gradients with MPI_Accumulate instead, and loses none.

Deviation: α * gradients is replaced by a step of the worker's local optimizer, which keeps its own momentum.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from anabranch.comm.base import Communicator
from anabranch.objectives.base import loss_to_scalar
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.parameter_server import WINDOW, Hosting, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.quorum import check_quorum, quorum_option
from anabranch.strategies.parameter_server.update import Add, Put
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.sending import compress_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared(
    "fetch-put",
    "asynchronous SGD in which workers overwrite the shared parameters (Ma 2014)",
    plain=True,
    overwrites=True,
)
@dataclass(frozen=True)
class FetchPut:
    """Asynchronous SGD in which each worker overwrites the shared parameters, losing concurrent updates (Ma 2014)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker", flag=None)
    hosting: Hosting = option(WINDOW, "placement of the shared parameters", flag=None)
    quorum: float | None = quorum_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        check_quorum(self.quorum, self.hosting)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="weights", round_length=1)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train asynchronously: fetch the shared parameters, take a step, and overwrite them."""
        return asynchronous(task, comm, Plan(self.hosting, Put(), self.rule, quorum=self.quorum), self._work)

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        w, optimizer = replica.weights, task.optimizer(self.rule, replica.weights)
        outgoing = torch.empty_like(w)
        for _, batch in replica.batches():
            replica.fetch()
            optimizer.advance(replica.epoch)
            loss = task.objective.descend(batch, optimizer)
            if not w.is_meta:
                # Another worker's put can overwrite non-finite weights before anyone checks them. The loss is always
                # checked, without a device synchronization per step, so it reports them.
                loss += loss_to_scalar(0 * w.sum())
            yield replica.step(loss, batch)
            outgoing = replica.push(outgoing.copy_(w))


@declared("fetch-add", "asynchronous SGD in which workers add their updates, so none is lost", plain=True, steps="late")
@dataclass(frozen=True)
class FetchAdd:
    """Asynchronous SGD in which each worker adds its update to the shared parameters, so no update is lost."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker", flag=None)
    hosting: Hosting = option(WINDOW, "placement of the shared parameters", flag=None)
    compress: str = compress_option()
    quorum: float | None = quorum_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        self.hosting.check(Add(), self.compress)
        check_quorum(self.quorum, self.hosting)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="weights", round_length=1).with_codec(self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train asynchronously: fetch the shared parameters, take a step, and add the difference to them."""
        plan = Plan(self.hosting, Add(), self.rule, compress=self.compress, quorum=self.quorum)
        return asynchronous(task, comm, plan, self._work)

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        w, optimizer = replica.weights, task.optimizer(self.rule, replica.weights)
        before, outgoing = torch.empty_like(w), torch.empty_like(w)
        for _, batch in replica.batches():
            replica.fetch()
            before.copy_(w)
            optimizer.advance(replica.epoch)
            loss = task.objective.descend(batch, optimizer)
            yield replica.step(loss, batch)
            outgoing = replica.push(torch.sub(w, before, out=outgoing))
