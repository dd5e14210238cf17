"""Synchronous data-parallel SGD: the gradients of all workers are averaged at every step.

Dean et al. 2012 and Chilimbi et al. 2014 measure themselves against it; with n workers it is the serial method on a
batch n times as large (Goyal et al. 2017, equation 4).

Deviation: the mean is over workers, not over examples. Batches of one step differ by at most one example in size, so
an example's weight differs by at most 1 in the batch size. A penalty of the objective is divided by the examples of
each worker's own minibatch, so that it weighs n times as much as on the joined one.

With `push` vectors fully connected layers send errors and activations, and every rank multiplies (Xie et al. 2014).

With `overlap` the last layers' gradients are on their way while those before are computed (Li et al. 2020, "PyTorch
Distributed"), to the same bits.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression, codec
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, FlatOptimizer, Rule
from anabranch.strategies.balance import Dealer
from anabranch.strategies.declaration import declared
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push, check_push
from anabranch.strategies.sending import PUSH, Averager, balancing, compression
from anabranch.strategies.task import Task
from anabranch.types import Batch, Step
from anabranch.utils.fields import option


@declared("allreduce", "average the gradients at every step", steps="together", self_contained=True)
@dataclass(frozen=True)
class Allreduce:
    """Average the gradients at every step."""

    rule: Rule = option(DEFAULT_RULE, "the update rule of all", flag=None)
    overlap: bool = option(False, "send gradients while back-propagation goes on; hides a part of a slow network")
    compress: str = compression()
    balance: bool = balancing()
    push: Push = option(GRADIENTS, PUSH)

    def __post_init__(self) -> None:
        (codec if self.overlap else check_compression)(self.compress)
        check_push(self.push, self.compress)
        if self.push != GRADIENTS and (self.balance or self.overlap):
            raise UsageError(
                f"{flag('push')} {self.push} multiplies what all have sent, and does not go with "
                f"{flag('balance')} or {flag('overlap')}: leave one out."
            )
        if self.balance and self.overlap:
            raise UsageError(
                f"{flag('balance')} weighs a gradient when all of it is there, and {flag('overlap')} sends it before: "
                "leave one out."
            )

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train in lockstep: every rank takes the same step with the mean gradient."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        optimizer = task.optimizer(self.rule, w)
        dealer = Dealer(task, comm) if self.balance and comm.size > 1 else None
        mean = Averager(task, comm, self.compress, overlap=self.overlap, dealer=dealer, push=self.push)
        for batches in task.epochs(comm, stepwise=True):
            yield from in_lockstep(task, mean, optimizer, dealer.batches() if dealer else batches)


def in_lockstep(task: Task, mean: Averager, optimizer: FlatOptimizer, batches: Iterator[Batch]) -> Iterator[Step]:
    """One epoch, in which the gradients are averaged at every step."""
    for batch in batches:
        mean.price(optimizer.worth)
        loss, g = mean.gradient(batch)
        optimizer.step(g, task.unused(mean.comm))
        yield task.step(loss, batch)
