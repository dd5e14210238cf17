"""What strategies in step send to each other: tensors whose mean all want, in as many bytes as their options say."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE, GradualMean, codec
from anabranch.comm.compression.codec import low_rank
from anabranch.comm.compression.mean import LowRankMean
from anabranch.errors import UsageError, flag
from anabranch.objectives import Objective
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.balance import Dealer
from anabranch.strategies.parameter_server.vectors import (
    GRADIENTS,
    Cut,
    Push,
    add_products,
    chosen,
    effort,
    in_order,
    packed,
    uncut,
    without_factors,
)
from anabranch.strategies.task import Task
from anabranch.types import Batch
from anabranch.utils.fields import option

# The mean gradient of all ranks, of which weight matrices travel as vectors that every rank multiplies.
#
# Xie, Kim, Zhou, Ho, Kumar, Yu & Xing 2014, "Distributed machine learning via sufficient factor broadcasting": each of
# n ranks gets the factors of all others, (n - 1) · k (M + N) numbers for k examples and a matrix [M, N], where an
# allreduce moves 2 (n - 1) / n · M N through each.


class FactorMean:
    """Makes means over the ranks of `comm` of gradients of `objective`, all ranks to the same bits.

    Args:
        comm: who takes part.
        objective: of this rank.
        push: "vectors": all matrices travel so; "auto": those for which it is fewer bytes. The first gradient decides.
    """

    def __init__(self, comm: Communicator, objective: Objective, push: Push) -> None:
        self._comm, self._objective, self._push = comm, objective, push
        self._places: list[int] | None = None  # of the matrices that may travel as vectors

    def __call__(self, gradient: Tensor, factors: Sequence[SufficientFactors]) -> None:
        """Make of `gradient` [P], which has these `factors`, the mean. Collective."""
        if self._places is None:
            self._places = self._agree(factors)
        every = self._told({one.start: Cut.out_of(one, one.start, one.stop) for one in factors}, self._places)
        sent = {cut.start for cut in every[0]}
        cuts, vectors = packed([one for one in factors if one.start in sent], 0, len(gradient))
        self._mean_of_rest(gradient, cuts)
        if cuts:
            self._multiply(gradient, every, self._gathered(every, torch.cat(vectors)))

    def _agree(self, factors: Sequence[SufficientFactors]) -> list[int]:
        """The places of the matrices that all ranks want to send as vectors."""
        wished = [one.start for one in chosen(factors, self._push, self._saves)]
        most = torch.tensor([len(wished)])
        self._comm.allreduce(most, op="max")
        own = torch.tensor(wished + [-1] * (int(most) - len(wished)), dtype=torch.float64)
        every = own.new_empty(self._comm.size * len(own))
        if len(own):
            self._comm.allgather(own, every)
        places = set.intersection(*(set(map(int, each.tolist())) for each in every.chunk(self._comm.size))) - {-1}
        if self._push == "vectors" and not places:
            raise without_factors()
        return sorted(places)

    def _saves(self, own: Sequence[SufficientFactors]) -> bool:
        (out, into), rows = own[0].shape, sum(len(one.below) for one in own)
        sent = rows * (out + into) * own[0].below.element_size()
        return self._comm.size * sent < 2 * out * into * self._objective.weights.element_size()

    def _mean_of_rest(self, gradient: Tensor, cuts: Sequence[Cut]) -> None:
        spans = [gradient[start:stop] for start, stop in uncut(cuts, 0, len(gradient))]
        if not spans:
            return
        rest = torch.cat(spans)
        self._comm.allreduce(rest, op="mean")
        for span, mean in zip(spans, torch.split(rest, [len(span) for span in spans]), strict=True):
            span.copy_(mean)

    def _told(self, own: Mapping[int, Cut], places: Sequence[int]) -> list[list[Cut]]:
        """Every rank's cuts of those matrices of which this time all ranks have factors, as they lie in a message."""
        if not places:
            return [[]]
        size, width = self._comm.size, len(Cut.room())
        numbers = torch.zeros(size * len(places) * width, dtype=torch.float64)
        told = [own[place].tensor() if place in own else Cut.room() for place in places]
        self._comm.allgather(torch.cat(told), numbers)
        every = [[Cut.read(row) for row in rows] for rows in numbers.view(size, -1, width)]
        common = [all(cut.rows for cut in cuts) for cuts in zip(*every, strict=True)]
        return [in_order(compress(cuts, common)) for cuts in every]

    def _gathered(self, every: list[list[Cut]], own: Tensor) -> Tensor:
        """Every rank's message [bytes], which is as long as the longest."""
        longest = max(sum(cut.nbytes for cut in each) for each in every)
        longest = -(-longest // 8) * 8  # so that the next message begins where any type may
        message = torch.cat([own, own.new_zeros(longest - len(own))])
        messages = own.new_empty(self._comm.size * longest)
        self._comm.allgather(message, messages)
        return messages.view(self._comm.size, longest)

    def _multiply(self, gradient: Tensor, every: list[list[Cut]], messages: Tensor) -> None:
        for cut in every[0]:
            gradient[cut.start : cut.stop] = 0
        for cuts, message in zip(every, messages, strict=True):
            parts = [replace(cut, scale=cut.scale / len(every), cost=cut.cost / len(every)) for cut in cuts]
            add_products(message, parts, 0, self._objective.weights, gradient)
            self._objective.applied(effort(cuts))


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
