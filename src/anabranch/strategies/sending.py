"""What strategies in step send to each other: tensors whose mean all want, in as many bytes as their options say."""

from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE, GradualMean, codec
from anabranch.comm.compression.codec import low_rank
from anabranch.comm.compression.low_rank import LowRankMean
from anabranch.errors import UsageError, flag
from anabranch.strategies.balance import Dealer
from anabranch.strategies.factor_mean import FactorMean
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push
from anabranch.strategies.task import Task
from anabranch.types import Batch
from anabranch.utils.fields import option

PUSH = (
    "whether fully connected layers are sent as the vectors whose products are their gradients, and multiplied where "
    "they arrive; auto: where that is fewer bytes"
)
"""What the field `push` of a strategy is that sends gradients."""


def compression(default: str = NONE) -> Any:
    """The field `compress` of a strategy that sends gradients or updates."""
    return option(
        default,
        "send fewer bytes; what a message leaves out goes with the next one. Each with its part of the bytes, and the "
        "weight updates that it costs: bf16 (1/2, 1), int8 (1/4, 1), fp4 (1/8, 13), 1bit (1/28, 9), topk:F (F, 5), "
        "powersgd:R (R rows and columns of each matrix, 7)",
        metavar="NAME",
    )


def balancing() -> Any:
    """The field `balance` of a strategy whose workers wait for each other at every step, or often."""
    return option(False, "deal out the examples of a step by the workers' speed, so that a slow one holds nobody up")


def check_undivided(comm: Communicator, what: str) -> None:
    """Refuse a network that several ranks share, for `what` needs all of it."""
    if getattr(comm, "over_parts", None):
        raise UsageError(f"{what} needs each worker's whole network on one rank: leave {flag('split')} out.")


class Averager:
    """The mean over the ranks of `comm` of what each has, [P] like the task's weights.

    Args:
        task: of this rank. What messages leave out is in its checkpoints.
        comm: who takes part.
        compress: as the option of that name.
        overlap: whether gradients are sent while back-propagation goes on.
        name: of what is sent, where a task sends several things.
        dealer: who deals out the examples, if that is not the task's shard.
        push: whether gradients travel as vectors, as the option of that name.

    Attributes:
        size: how many ranks there are; one has nothing to send.
    """

    def __init__(
        self,
        task: Task,
        comm: Communicator,
        compress: str = NONE,
        *,
        overlap: bool = False,
        name: str = "unsent",
        dealer: Dealer | None = None,
        push: Push = GRADIENTS,
    ) -> None:
        self._dealer = dealer
        self.size, self.comm, self._task, self._overlap = comm.size, comm, task, overlap
        self._gradual: GradualMean | LowRankMean | None = None
        self._worth = torch.zeros(1, dtype=torch.float64)  # of what is sent; 0: nobody has said
        objective, w = task.objective, task.objective.weights
        if comm.size > 1 and (rank := low_rank(compress)):
            check_undivided(comm, compress)
            self._gradual = LowRankMean(comm, w, objective.shapes() or [w.shape], rank, objective.applied)
            task.keep(f"warm start of {name}", self._gradual.warm)
        elif comm.size > 1 and (overlap or compress != NONE):
            self._gradual = GradualMean(comm, w, codec(compress), objective.applied)
        if self._gradual and len(self._gradual.error):
            task.keep(name, self._gradual.error)
            task.keep(f"worth of {name}", self._worth)
        self._factors = FactorMean(comm, task.objective, push) if comm.size > 1 and push != GRADIENTS else None

    def price(self, worth: float) -> None:
        """A gradient is `worth` so long a step from now on; what was left out of earlier ones keeps its own."""
        if self._gradual and worth and worth != float(self._worth):
            self._gradual.error.mul_((float(self._worth) or worth) / worth)
            self._worth.fill_(worth)

    def __call__(self, x: Tensor) -> None:
        """Make of `x` [P] the mean; by examples, where these are dealt out. Collective."""
        if self._dealer:
            x.mul_(self._dealer.weight())
        if self._gradual:
            self._gradual(x)
        else:
            self.comm.allreduce(x, op="mean")

    def add_up(self, x: Tensor) -> None:
        """Make of `x` [P] the sum. Collective."""
        if self._gradual:
            self._gradual(x)
            x.mul_(self.size)
        else:
            self.comm.allreduce(x, op="sum")

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """The loss of this rank's minibatch, and the mean gradient [P] of all. Collective."""
        if self._dealer:
            with self._dealer.computing(batch):
                loss, g = self._task.objective.gradient(batch)
            self(g)
        elif self._factors:
            loss, g, factors = self._task.objective.gradient_and_factors(batch)
            self._factors(g, factors)
        elif isinstance(self._gradual, GradualMean) and self._overlap:
            loss, g = self._task.objective.gradient_in_parts(batch, self._gradual.ready)
            self._gradual.finish()
        else:
            loss, g = self._task.objective.gradient(batch)
            self(g)
        return loss, g
