"""The mean gradient of all ranks, of which weight matrices travel as vectors that every rank multiplies.

Xie, Kim, Zhou, Ho, Kumar, Yu & Xing 2014, "Distributed machine learning via sufficient factor broadcasting": each of n
ranks gets the factors of all others, (n - 1) · k (M + N) numbers for k examples and a matrix [M, N], where an allreduce
moves 2 (n - 1) / n · M N through each.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import compress

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.objectives import Objective
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.vectors import (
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
        """The places of the matrices that all ranks want to send as vectors.

        Raises:
            UsageError: there have to be some.
        """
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
