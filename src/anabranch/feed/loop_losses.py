"""The losses of one step of a user's own loop with split batches, and what the loop then does to their gradients.

Such a loop cannot compute a loss again, so `loop_reading.py` tells how its parts add up. The factor of a sum waits
until the step, because the loop may yet name its tokens or divide the gradients itself.

For example, a site has 6 of a batch's 16 examples, and the job weights its gradient by 6/16. That is right for a mean.
The gradient of a sum is first multiplied by 16/6, so that the sites' gradients are added.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.feed.backward import HOOK_TOLERANCE, measuring_hooks
from anabranch.feed.cutting import StepPart
from anabranch.feed.loop_reading import LoopReader, Reading, describe_doubt
from anabranch.feed.reduction import Kind, Reduction
from anabranch.feed.weighing import Count, PartWeights
from anabranch.utils.shares import Parts
from anabranch.utils.torch_compat import compute_norms, to_local

_ROUNDING = 1e-4
CLIPPING = (
    "The loop has changed its gradients after the backward pass, as clipping does. Each site has then only those of "
    "its own part. Call replica.average_gradients() before that."
)
_SEVERAL = (
    "A step has several losses whose denominators differ between examples, and each site knows only its own. To "
    "make the parts add up, take one backward pass in one process for each step, or use the callback for a trainer."
)


class LoopLosses:
    """The losses of a loop that trains `module` with these `weights`.

    Args:
        module: The model.
        weights: The owner of its gradients' weights.
        reader: The reader of each loss.
        doubt: Function that gets each reason for which the parts of the present step may not add up.

    Attributes:
        reader: That reader.
        sum_scale: The processes of this site over those of the first, whose mean of sums is the recipe's gradient.
        has_several: Whether the first site has several processes.
        is_one_process: Whether this site has one.
        has_one_optimizer: Whether the loop has one.
        counted_as: The ways in which the steps so far have counted. `Parts.MEAN` is for those that look like sums.
    """

    def __init__(
        self, module: nn.Module, weights: PartWeights, reader: LoopReader, doubt: Callable[[str], None]
    ) -> None:
        self._parameters = [p for p in module.parameters() if p.requires_grad]
        self._weights = weights
        self._doubt = doubt
        self._part: StepPart | None = None
        self._part_weight: float | None = None  # that of the part's first loss, unless that was empty
        self._passes = 0  # of the present part
        self._densities = dict[int, float]()  # the terms per example of a part's first, second and further loss
        self._is_uneven = False
        self._has_probed = False
        self._is_complete = False  # whether the step has begun
        self._is_compared = False  # whether the exchange will notice a change of the gradients
        self._has_cut_step = False  # whether the last step had a part of a batch, and has not named its tokens
        self._last_change: float | None = None  # the factor by which the loop has then changed its gradients
        self._scales_gradients = False  # whether that was a part of its recipe
        self.reader = reader
        self.sum_scale = 1.0
        self.has_several = False
        self.is_one_process = True
        self.has_one_optimizer = True
        self.counted_as = set[Parts]()
        self._begin_step()

    def _begin_step(self) -> None:
        self._parts = list[StepPart]()
        self._readings = list[Reading]()
        self._counts = list[Count]()
        self._norm: Tensor | None = None

    def begin_part(self, part: StepPart) -> None:
        """Note that the loop gets `part`, whose weights have been set."""
        self._part = part
        self._parts.append(part)
        self._passes = 0
        self._is_complete = False

    # The backward passes.

    @contextmanager
    def watch(self, loss: object) -> Iterator[None]:
        """Wrap the backward pass of `loss`. Collective for the first pass of each part."""
        part = self._part
        if part is None or not part.is_cut:
            yield
            return
        [microbatch] = part.microbatches
        if self._is_complete:  # This is the loss of a further optimizer, or else a penalty on the sites' mean.
            self._weights.replace(1.0 if self.has_one_optimizer else microbatch.weight)
            yield
            return
        reading = self.reader.read(loss, microbatch.examples)
        self._readings.append(reading)
        self._weigh(reading, microbatch.weight)
        self._note_density(reading.reduction, microbatch.examples)
        self._passes += 1
        # A division by one example would not show.
        if reading.is_sum and reading.follows_graph and microbatch.examples > 1 and not self._has_probed:
            assert isinstance(loss, Tensor)
            with measuring_hooks(loss, sees_parameters=self.is_one_process) as factors:
                yield
            self._review_hooks(factors, microbatch.examples)
        else:
            yield
        self._norm = measure_gradients(self._parameters) if reading.is_sum or not self._is_compared else None

    def _weigh(self, reading: Reading, piece_weight: float) -> None:
        weights = self._weights
        reduction = reading.reduction
        plain_weight = float(piece_weight > 0) if reading.is_sum else piece_weight
        if weights.wants_loss:
            weights.rule = Parts.DIVIDED if reading.rule is Parts.DIVIDED else Parts.UNKNOWN
            weights.read(Reduction() if reading.is_sum else reduction)
            if reading.is_sum:
                weights.replace(plain_weight)
            self._counts.append(weights.count())
            self._part_weight = None if reduction.is_empty else weights.weights[-1]
        elif reduction.is_empty:
            weights.replace(0.0)
        else:  # An empty loss says nothing about the next.
            weights.replace(plain_weight if self._part_weight is None else self._part_weight)

    def _note_density(self, reduction: Reduction, examples: int) -> None:
        if reduction.kind is Kind.MEAN:
            density = reduction.terms / examples
            first = self._densities.setdefault(self._passes, density)
            self._is_uneven |= reduction.has_class_weights or not math.isclose(density, first, rel_tol=1e-6)

    def _review_hooks(self, factors: Sequence[float], examples: int) -> None:
        """Take into account the `factors` by which hooks have changed the gradients of a sum over those `examples`."""
        self._has_probed = True
        if not factors:
            return
        divides = all(math.isclose(factor * examples, 1, rel_tol=HOOK_TOLERANCE) for factor in factors)
        self.reader.has_dividing_hook = divides
        remark = describe_doubt("The loop's loss is a sum, but a hook changes its gradients", is_sum=not divides)
        for number, reading in enumerate(self._readings):
            if reading.is_sum:
                reduction = Reduction(scale=reading.reduction.scale) if divides else reading.reduction
                is_guess = reading.rule is Parts.UNKNOWN
                self._readings[number] = reading._replace(reduction=reduction, remark=remark if is_guess else "")

    # The step.

    def _list_meaningful(self) -> list[Reading]:
        return [each for each in self._readings if not each.reduction.is_empty]

    @property
    def is_sum(self) -> bool:
        """Whether the step's losses so far are all sums over their examples."""
        readings = self._list_meaningful()
        return bool(readings) and all(each.is_sum for each in readings)

    @property
    def awaits_step(self) -> bool:
        """Whether the gradients get their final values only after the last backward pass."""
        return self.is_sum or self._scales_gradients

    def count(self) -> Count | None:
        """Return what the site counts by after the losses so far, or None if those do not change that."""
        if self.is_sum or not len(self._readings) == len(self._counts) == max(1, len(self._parts)):
            return None
        terms = [each.terms for each in self._counts if each.terms is not None]
        return Count(sum(each.items for each in self._counts), sum(terms) if len(terms) == len(self._counts) else None)

    def end_passes(self, *, is_exact: bool, has_tokens: bool) -> None:
        """Complete the gradients of the step that now begins. A loop that `has_tokens` has named its count itself."""
        self._has_cut_step = bool(self._readings) and not has_tokens
        if self._has_cut_step:
            self._complete_gradients(is_exact=is_exact)
            self._report_doubts()
        self._is_complete = True
        self._is_compared = False
        self._begin_step()

    def end_step(self) -> None:
        """Note that the loop has taken its step. It may take another on the same part."""
        self._is_complete = False

    def _complete_gradients(self, *, is_exact: bool) -> None:
        parts = self._parts or [self._part or StepPart((), 0)]
        readings = self._list_meaningful()
        change = self._measure_change() if is_exact or self.is_sum else None
        if change is not None:
            self._scales_gradients = self._is_scaling(change, parts, is_exact=is_exact)
            self._last_change = change
        is_untouched = change in (None, 1) and not self._scales_gradients
        is_only_scaled = self._scales_gradients and not any(each.follows_graph for each in readings)
        # A part that the loop has clipped already has the length that the whole batch would have.
        is_added = self.is_sum and (is_untouched or is_only_scaled or self.reader.declared == "sum")
        if is_added and (items := sum(each.items for each in parts)):
            self._multiply(self.sum_scale * sum(each.examples for each in parts) / items)
        looks_like_sum = all(each.looks_like_sum for each in readings)
        if readings:
            self.counted_as.add(Parts.SUM if is_added else Parts.MEAN if looks_like_sum else Parts.EVEN)

    def _is_scaling(self, change: float, parts: Sequence[StepPart], *, is_exact: bool) -> bool:
        """Return whether a `change` of the gradients of these `parts` is a harmless factor. Report any other."""
        readings = self._list_meaningful()
        is_checked = self.reader.rule is not Parts.UNKNOWN and all(x.rule is not Parts.UNKNOWN for x in readings)
        sizes = [each.microbatches[0].examples for each in parts]
        is_division = any(math.isclose(change * size, 1, rel_tol=_ROUNDING) for size in (sizes[-1], sum(sizes)))
        is_division &= change != 1 or self._scales_gradients  # Only earlier steps show a division by one example.
        if is_division and all(each.rule is Parts.MEAN for each in readings):
            return True
        if is_division and self.is_sum and all(each.follows_graph for each in readings):
            if not is_checked:
                self._doubt(describe_doubt("The loop's loss is a sum, but it divides the gradients", is_sum=False))
            return True
        if is_checked and change != 1 and math.isclose(change, self._last_change or change, rel_tol=_ROUNDING):
            return True  # The check has seen a factor that stays the same.
        if is_exact and (change != 1 or self._scales_gradients):
            self._doubt(CLIPPING)
        return False

    def _report_doubts(self) -> None:
        readings = self._list_meaningful()
        has_terms = self.count() and any(each.terms is not None for each in self._counts)
        is_uneven = self._weights.is_uneven if has_terms else self._is_uneven and not self.count()
        if is_uneven and (len(self._readings) > 1 or self.has_several):
            self._doubt(_SEVERAL)
        if not self.is_sum and any(each.is_sum and each.rule is Parts.UNKNOWN for each in readings):
            self._doubt(describe_doubt("Only some of the losses of a step are sums", is_sum=False))
        for remark in filter(None, (each.remark for each in readings)):
            self._doubt(remark)

    def note_comparison(self, *, is_compared: bool) -> None:
        """Take the result of `Feed.note_comparison`. While the exchange compares the gradients, this takes no norms."""
        self._is_compared = is_compared

    def note_change(self) -> None:
        """Take the result of `Feed.note_change`."""
        if self._has_cut_step:
            self._doubt(CLIPPING)

    def _measure_change(self) -> float | None:
        """Return the factor on the gradients' norm since the last backward pass, apart from a `GradScaler`'s."""
        if self._norm is None:
            return None
        return measure_change(self._parameters, self._norm, self._weights.scaler, self._readings[-1].reduction.scale)

    @torch.no_grad()
    def _multiply(self, factor: float) -> None:
        for parameter in self._parameters:
            if parameter.grad is not None and factor != 1:
                parameter.grad.mul_(factor)


def measure_change(parameters: Sequence[Tensor], earlier: Tensor, scaler: Any, scale: float = 1.0) -> float | None:
    """Return the factor on the norm of the gradients of `parameters` since it was the `earlier` one, if that is known.

    It leaves out the factor of a `scaler`, or the `scale` that the loss has shown.
    """
    before = float(earlier)
    now = float(norm) if (norm := measure_gradients(parameters)) is not None else math.nan
    if not (before and math.isfinite(before + now)):
        return None
    scales = (1.0, scale, scaler.get_scale() if scaler else 1.0)
    return 1.0 if any(math.isclose(now * x, before, rel_tol=_ROUNDING) for x in scales) else now * scale / before


@torch.no_grad()
def measure_gradients(parameters: Sequence[Tensor]) -> Tensor | None:
    """Return the norm of this process's gradients of the `parameters`, or None if there are none."""
    gradients = [to_local(p.grad) for p in parameters if p.grad is not None]
    if not gradients:
        return None
    norms = compute_norms([x.coalesce().values() if x.is_sparse else x for x in gradients])
    return norms.float().square().sum().sqrt()
