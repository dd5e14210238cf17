"""The correction of a piece's weight by what its loss was divided by. `cutting.py` weights it by its examples.

A mean over D_p terms, such as labels or class weights, has the density d_p = D_p / n_p for its n_p examples. Its weight
gets the factor d_p / d, where d is the density of all the site's pieces of the same microbatch. That is known only
after the last of them. So the earlier ones use the first piece's density, and their gradient is corrected then.

If the batch is one microbatch, the job weights each site by its Σ D_p. Otherwise a site must have all pieces of its
microbatches, unless their densities are equal. A sum needs no density: its weight is divided by the piece's fraction.

For example, a site computes a microbatch of 8 examples in two pieces, and its loss is a mean over the labels:

    piece   examples   labels   density   weight by examples   final weight
    1       6          30       5         1.5                  1.5 * 5 / 6.25 = 1.2
    2       2          20       10        0.5                  0.5 * 10 / 6.25 = 0.8

The whole has the density 50 / 8 = 6.25. The first backward pass runs with 1.5, and its gradient is multiplied by 0.8
before the second. The trainer's mean of both is 0.6 G_1 + 0.4 G_2, which gives each of the 50 labels the same weight.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from anabranch.feed.cutting import Microbatch, StepPart
from anabranch.feed.reduction import Kind, Reduction
from anabranch.sites import NO_ITEMS, SiteProcesses
from anabranch.utils.shares import Parts

_UNREAD = -1.0


class Count(NamedTuple):
    """The `items` by which a site counts in a step, and the `terms` that replace those if all sites have them."""

    items: float
    terms: float | None = None


class _Piece(NamedTuple):
    """A process's report on its present microbatch. `terms` is `_UNREAD` if a loss shows none."""

    origin: float
    fraction: float
    is_last: float
    examples: float
    terms: float


@dataclass
class _Origin:
    """The site's pieces of one of the recipe's microbatches, as far as their losses have been read."""

    density: float | None = None  # of the first piece with any terms
    fraction: float = 0.0
    weighted_fraction: float = 0.0
    terms: float = 0.0
    is_read: bool = True
    is_complete: bool = False
    own: list[int] = field(default_factory=list)  # the numbers of this process's microbatches with a preliminary weight

    def add(self, piece: _Piece) -> float:
        """Count `piece`, and return its density over the first's."""
        ratio = 0.0
        if piece.terms:
            density = piece.terms / piece.examples
            self.density = self.density or density
            self.is_read &= piece.terms != _UNREAD
            ratio = density / self.density if self.is_read else 1.0
        self.fraction += piece.fraction
        self.weighted_fraction += piece.fraction * ratio
        self.terms += piece.terms
        self.is_complete |= bool(piece.is_last)
        return ratio

    @property
    def correction(self) -> float:
        """The first piece's density over that of all."""
        return self.fraction / self.weighted_fraction if self.weighted_fraction else 1.0


class GradientWeight:
    """The factor on the gradients of `module` in the present backward pass, until `undo` closes.

    It acts before they are accumulated, and before DDP averages them.
    """

    def __init__(self, module: nn.Module, undo: ExitStack) -> None:
        self._unhooked = [p for p in module.parameters() if p.requires_grad]
        self._undo = undo
        self._weight = 1.0

    @property
    def value(self) -> float:
        """The present factor."""
        return self._weight

    def set(self, weight: float) -> None:
        """Multiply the following gradients by `weight`."""
        self._weight = weight
        if weight != 1:  # Most loops never need the hooks.
            for parameter in (p for p in self._unhooked if p.requires_grad):
                self._undo.enter_context(parameter.register_hook(self._scale))  # type: ignore[no-untyped-call]
            self._unhooked = [p for p in self._unhooked if not p.requires_grad]

    def _scale(self, gradient: Tensor | None) -> Tensor | None:
        if gradient is None or self._weight == 1:
            return None
        return gradient * self._weight if self._weight else torch.zeros_like(gradient)


class PartWeights:
    """The weights of the gradients of `module`, in a site of these `processes`, until `undo` closes.

    Attributes:
        rule: How the parts are known to add up. By default, they do as each loss shows.
        is_uneven: Whether the examples have been seen to differ in their terms.
        has_sum: Whether a loss has been seen to be a sum.
        has_unread: Whether one has shown no denominator.
        weights: The final weight of each of this process's microbatches in the present part.
        parameters: The trained ones.
        scaler: The `GradScaler` of a user's own loop, once that has stepped.
        on_microbatch: Function that gets each of those before its forward pass.
    """

    def __init__(self, module: nn.Module, processes: SiteProcesses, undo: ExitStack) -> None:
        self.parameters = [p for p in module.parameters() if p.requires_grad]
        self._processes = processes
        self._gradient_weight = GradientWeight(module, undo)
        self._density: float | None = None
        self.scaler: Any = None
        self.rule = Parts.UNKNOWN
        self.is_uneven = False
        self.has_sum = False
        self.has_unread = False
        self.on_microbatch: Callable[[Microbatch], None] = lambda _: None
        self.begin_part(StepPart((), 0))

    def begin_part(self, part: StepPart) -> None:
        """Weigh the microbatches of `part` from now on."""
        self._part = part
        self._unread: Microbatch | None = None
        self._origins = dict[float, _Origin]()
        self._open: _Origin | None = None  # the one with a preliminary gradient
        self._earlier: list[Tensor | None] | None = None  # the gradients from before that
        self.weights = list[float]()

    def begin_microbatch(self, microbatch: Microbatch, scale: float = 1.0) -> None:
        """Give the following gradients the weight of `microbatch`, times the `scale` that the framework needs."""
        self._unread = microbatch if self._part.is_cut and self._part.terms is None else None
        self._scale = scale
        self.on_microbatch(microbatch)
        self.weights.append(microbatch.weight)
        self.multiply(1.0)

    def multiply(self, factor: float) -> None:
        """Multiply the weight of the present microbatch by `factor`."""
        self.replace(self.weights[-1] * factor)

    def replace(self, weight: float) -> None:
        """Give the following gradients of the present microbatch that `weight`."""
        self.weights[-1] = weight
        self._gradient_weight.set(weight * self._scale)

    def end_step(self) -> None:
        """Leave the gradients alone until the next microbatch."""
        self._unread = None
        self._gradient_weight.set(1.0)

    @property
    def is_last_microbatch(self) -> bool:
        """Whether the part has no later microbatch than the present one."""
        return len(self.weights) == len(self._part.microbatches)

    @property
    def factor(self) -> float:
        """The number by which the present backward pass multiplies its gradients."""
        return self._gradient_weight.value

    @property
    def wants_loss(self) -> bool:
        """Whether `read` would use the loss of the present microbatch."""
        return self._unread is not None

    def read(self, reduction: Reduction) -> None:
        """Correct the weights by the `reduction` of the present microbatch's loss. Collective if that `wants_loss`."""
        if (microbatch := self._unread) is None:
            return
        self._unread = None
        is_sum = self.rule is Parts.SUM or (self.rule is not Parts.MEAN and is_plain_sum(reduction))
        terms = _UNREAD if is_sum else self._find_terms(microbatch, reduction)
        self.has_sum |= is_sum
        self.is_uneven |= reduction.has_class_weights and terms > 0
        local_piece = _Piece(microbatch.origin, microbatch.fraction, microbatch.is_last, microbatch.examples, terms)
        ratios = [self._add(piece) if piece.fraction else 0.0 for piece in self._gather(local_piece)]
        origin = self._origins.get(local_piece.origin) if local_piece.fraction else None
        correction = self._close_open(origin)
        if origin is None:
            return
        if is_sum:
            self.multiply(1 / microbatch.fraction)
            return
        if not origin.is_complete:
            self._keep_open(origin)
        self.multiply(ratios[self._processes.rank] * correction)

    def add_terms(self, terms: float) -> None:
        """Let the site count by that many more `terms`, by which the present microbatch's loss was divided."""
        self._part = replace(self._part, terms=(self._part.terms or 0.0) + terms)

    def count(self) -> Count:
        """Return what the site counts by, once all losses of its part have been read."""
        part = self._part
        if part.origins > 1 or not self._origins:
            return Count(part.items, part.terms)
        [origin] = self._origins.values()
        if not origin.weighted_fraction:
            return Count(NO_ITEMS, NO_ITEMS)
        if origin.is_read:
            return Count(part.items, origin.terms)
        return Count(part.items / origin.correction)

    def _find_terms(self, microbatch: Microbatch, reduction: Reduction) -> float:
        if reduction.is_empty:
            return 0.0
        if self.rule is Parts.DIVIDED and reduction.kind in (Kind.SUM, Kind.TOTAL):
            return 0.0 if reduction.is_clamped else abs(math.prod(reduction.divisors) / math.prod(reduction.factors))
        if self.rule in (Parts.MEAN, Parts.DIVIDED):
            return _UNREAD
        if reduction.kind is Kind.MEAN:
            return reduction.terms
        return _UNREAD if microbatch.labels is None else microbatch.labels

    def _gather(self, own: _Piece) -> list[_Piece]:
        processes = self._processes
        if processes.size == 1:
            return [own]
        rows = torch.zeros(processes.size, len(own), dtype=torch.float64, device="cpu")
        rows[processes.rank] = rows.new_tensor(own)
        processes.allreduce(rows, "sum")
        return [_Piece(*row) for row in rows.tolist()]

    def _add(self, piece: _Piece) -> float:
        self.has_unread |= piece.terms == _UNREAD
        if piece.terms != _UNREAD:
            density = piece.terms / piece.examples
            self._density = density if self._density is None else self._density
            self.is_uneven |= not math.isclose(density, self._density, rel_tol=1e-6)
        return self._origins.setdefault(piece.origin, _Origin()).add(piece)

    def _keep_open(self, origin: _Origin) -> None:
        """Note that the present gradient is preliminary. It must then stay apart from those of earlier microbatches."""
        if self._open is None and self.is_uneven and len(self.weights) > 1:
            self._earlier = [parameter.grad for parameter in self.parameters]
            for parameter in self.parameters:
                parameter.grad = None
        self._open = origin
        origin.own.append(len(self.weights) - 1)

    def _close_open(self, present: _Origin | None) -> float:
        """Correct the preliminary gradient if its microbatch is complete. Return the correction of the `present`."""
        origin = self._open
        correction = present.correction if present and present.is_complete else 1.0
        if origin is None or not origin.is_complete:
            return correction
        self._open = None
        if origin.own[0] and self._earlier is None:  # The examples had all been alike, so it was not kept apart.
            return 1.0 if present is origin else correction
        for number in origin.own:
            self.weights[number] *= origin.correction
        self._correct_gradients(origin.correction)
        return correction

    @torch.no_grad()
    def _correct_gradients(self, factor: float) -> None:
        gradients = self._earlier or [None] * len(self.parameters)
        self._earlier = None
        for parameter, earlier in zip(self.parameters, gradients, strict=True):
            if parameter.grad is not None and factor != 1:
                parameter.grad.mul_(factor)
            if earlier is not None:
                parameter.grad = earlier if parameter.grad is None else earlier.add_(parameter.grad)


def is_plain_sum(reduction: Reduction) -> bool:
    """Return whether a loss is a sum over its examples that nothing has scaled. A scaled one may be a mean."""
    return reduction.kind is Kind.SUM and not (reduction.divisors or reduction.factors)
