"""Muon: momentum that is orthogonalized for each hidden matrix, with AdamW for all other parameters.

The algorithm is that of `torch.optim.Muon` with `adjust_lr_fn="match_rms_adamw"`. For a matrix W of m x n weights:

    M ← μ M + (1 - μ) G                      μ = 0.95 by default
    O ← NewtonSchulz(μ M + (1 - μ) G)        Nesterov momentum, with all singular values brought close to 1
    W ← W - η λ W - 0.2 √max(m, n) η O       the factor gives O the size of AdamW's updates, so both share η

Deviations: torch iterates in bfloat16, which most CPUs only emulate, so here the CPU keeps the weights' precision. That
precision allows a cheaper order of the products for oblong matrices. The state has AdamW's layout, with M as the first
moment. That takes as much memory as AdamW, but is saved and resharded like it.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.comm.base import Communicator, start_exchange
from anabranch.optim.clipping import NormFunction
from anabranch.optim.factories import SchedulerFactory
from anabranch.optim.flat import FlatOptimizer, Shapes
from anabranch.optim.partition import divide_weights
from anabranch.optim.settings import RuleSettings
from anabranch.utils.gpus import has_bfloat16

_ITERATIONS, _EPSILON = 5, 1e-7
_GRAM_ITERATIONS = 2, 3  # Rounding errors grow in a Gram matrix, so it is computed again in between.
_COEFFICIENTS = 3.4445, -4.7750, 2.0315
_ADAMW_RMS = 0.2


@dataclass(frozen=True)
class HiddenMatrices:
    """The parameters that Muon updates.

    Attributes:
        shapes: Full shape of each, by its index among the trained parameters.
        parts: Communicator of the processes among which FSDP divides their rows, or None if this one has them all.
    """

    shapes: dict[int, torch.Size]
    parts: Communicator | None = None


def orthogonalize(matrix: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Return a matrix with the singular vectors of `matrix`, and singular values near 1. Iterate in `dtype`."""
    is_tall = matrix.shape[0] > matrix.shape[1]
    x = matrix.to(dtype or _choose_dtype(matrix))
    x = x.T if is_tall else x
    x = x / x.norm().clamp(min=_EPSILON)
    if x.shape[1] >= 2 * x.shape[0] and x.itemsize >= torch.float32.itemsize:
        for iterations in _GRAM_ITERATIONS:
            x = _combine_iterations(x @ x.T, iterations) @ x
    else:
        a, b, c = _COEFFICIENTS
        for _ in range(_ITERATIONS):
            gram = x @ x.T
            x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return (x.T if is_tall else x).to(matrix.dtype)


def _combine_iterations(gram: Tensor, iterations: int) -> Tensor:
    """Return the square matrix by which Newton-Schulz `iterations` multiply an X whose X Xᵀ is `gram`."""
    a, b, c = _COEFFICIENTS
    factor = torch.addmm(gram, gram, gram, beta=b, alpha=c)
    factor.diagonal().add_(a)
    if iterations == 1:
        return factor
    return _combine_iterations(factor @ gram @ factor, iterations - 1) @ factor


def _choose_dtype(matrix: Tensor) -> torch.dtype:
    is_fast = matrix.is_meta or has_bfloat16(matrix.device)
    return torch.bfloat16 if is_fast and matrix.dtype != torch.float64 else matrix.dtype


class Muon(FlatOptimizer):
    """Muon for `matrices`, and AdamW for the rest. `FlatOptimizer` has the other arguments."""

    def __init__(
        self,
        rule: RuleSettings,
        weights: Tensor,
        shapes: Shapes | None,
        length: NormFunction | None,
        matrices: HiddenMatrices,
        scheduler: SchedulerFactory | None = None,
    ) -> None:
        super().__init__(replace(rule, name="adamw"), weights, shapes, length, scheduler)
        self._matrices = matrices

    def plan_slices(self, ranks: int, *, skips: bool) -> list[int] | None:  # noqa: ARG002
        """Return the lengths of slices of whole parameters, or None if there are no similar ones."""
        return divide_weights([shape.numel() for shape in self._shapes], ranks, "between aligned parameters")

    def _make_trial(self, weights: Tensor) -> FlatOptimizer:
        return Muon(self._rule, weights, self._shapes, self._length, self._matrices)

    def _update(self, gradient: Tensor, skip: Sequence[int]) -> None:
        shapes, parts = self._matrices.shapes, self._matrices.parts
        if self._rule.decay == "weights":
            self._decay_weights(skip)
        self._step_each_parameter(gradient, {*skip, *shapes})

        flat = self._weights, gradient, self._optimizer.state[self._weights]["exp_avg"]
        weights, gradients, momenta = (torch.split(x, self._sizes) for x in flat)

        def advance_momentum(index: int) -> Tensor:
            momenta[index].lerp_(gradients[index], 1 - self._rule.muon_momentum)
            return gradients[index].lerp(momenta[index], self._rule.muon_momentum).view(self._shapes[index])

        def apply_update(index: int, update: Tensor) -> None:
            matrix = weights[index].view(update.shape)
            if self._rule.decay == "all":
                matrix.mul_(1 - self._decay)
            matrix.add_(update, alpha=-self.learning_rate * (_ADAMW_RMS * math.sqrt(max(shapes[index]))))

        # In a sharded update, the matrices of the other ranks have the size 0 here.
        indices = [index for index in shapes if index not in skip and (parts or self._sizes[index])]
        dtype = gradient.dtype if self.must_match_other_devices else _choose_dtype(gradient)
        if parts is None:
            for index in indices:
                apply_update(index, orthogonalize(advance_momentum(index), dtype))
            return
        indices.sort(key=lambda index: shapes[index].numel())  # The processes of a turn should take equally long.
        for start in range(0, len(indices), parts.size):
            turn = indices[start : start + parts.size]
            rows = [advance_momentum(index) for index in turn]
            updates = _orthogonalize_sharded(parts, rows, [shapes[index] for index in turn], dtype)
            for index, update in zip(turn, updates, strict=True):
                apply_update(index, update)


def _orthogonalize_sharded(
    parts: Communicator, rows: Sequence[Tensor], shapes: Shapes, dtype: torch.dtype
) -> list[Tensor]:
    """Orthogonalize matrices of which each process has some `rows`, and return those rows. Collective.

    Process i receives all of matrix i and computes its result, so none holds more than one whole matrix.
    """
    # FSDP gives each process this many rows, until none are left. With padding, each has a peer, as NCCL needs.
    heights = [-(-shape[0] // parts.size) for shape in shapes]
    pairs = zip(rows, heights, strict=True)
    padded = [F.pad(x.to(dtype), (0, 0, 0, height - len(x))) for x, height in pairs]
    is_owner = parts.rank < len(rows)
    gathered = padded[0].new_empty((parts.size, *padded[parts.rank].shape) if is_owner else (0,))

    def exchange(outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> None:
        """Send the i-th of `outgoing` to process i, and receive the i-th of `incoming` from it."""
        sends = {peer: x.view(-1) for peer, x in enumerate(outgoing) if peer != parts.rank}
        receives = {peer: x.view(-1) for peer, x in enumerate(incoming) if peer != parts.rank}
        request = start_exchange(parts, sends, receives)
        if is_owner:
            incoming[parts.rank].copy_(outgoing[parts.rank])
        request.wait()

    exchange(padded, gathered.unbind())
    if is_owner:
        matrix = gathered.flatten(0, 1)[: shapes[parts.rank][0]]
        matrix.copy_(orthogonalize(matrix, dtype))
    exchange(gathered.unbind(), padded)
    return [result[: len(x)].to(x.dtype) for result, x in zip(padded, rows, strict=True)]
