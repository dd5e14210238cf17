"""The losses of one step of a user's own loop with split batches, and what the loop then does to their gradients.

Such a loop cannot compute a loss again, so only its graphs and its declaration tell how its parts add up. The factor of
a sum waits until the step, because the loop may yet name its tokens or divide the gradients itself.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from anabranch.integrations.feed.cutting import StepPart
from anabranch.integrations.feed.reduction import Kind, Reduction, read_reduction
from anabranch.integrations.feed.weighing import Count, PartWeights, is_plain_sum
from anabranch.utils.torch_compat import compute_norms, to_local

_CLIPPING = (
    "The loop has changed its gradients after the backward pass, as clipping does. Each site has then only those of "
    "its own part, so the steps differ from one site's. Call replica.average_gradients() before that."
)
_TOTAL = (
    "The loop's loss ends in a sum, and its graph does not show whether that grows with the batch. It counts as a "
    'mean. Pass loss_reduction="sum" to spread if it does grow, and otherwise loss_reduction="mean".'
)
_DIVIDED = (
    "The loop divides a summed loss by a number that does not follow its examples, by which the sites count. If that "
    "is the number of its terms, pass it to replica.average_gradients(tokens=n). If it is fixed, pass "
    'loss_reduction="sum" to spread.'
)
_SEVERAL = (
    "A step has several losses whose denominators differ between examples, and each site knows only its own. The "
    "result is thus close to one site's, but not the same. For that, take one batch in one process for each step, or "
    "use the callback for a trainer."
)


class LoopLosses:
    """The reader of the losses of a loop that trains `module` with these `weights`.

    Args:
        module: The model.
        weights: The owner of its gradients' weights.
        declared: The loop's `loss_reduction`, if it has named one.
        warn: Function that shows a text once.

    Attributes:
        sum_scale: The processes of this site over those of the first, whose mean of sums is the recipe's gradient.
        has_several: Whether the first site has several processes.
        accumulation: The number by which Accelerate divides each loss, or 0.
    """

    def __init__(
        self, module: nn.Module, weights: PartWeights, declared: str | None, warn: Callable[[str], None]
    ) -> None:
        self._parameters = [p for p in module.parameters() if p.requires_grad]
        self._weights = weights
        self._declared = declared
        self._warn = warn
        self._part: StepPart | None = None
        self._divisor_per_example: float | None = None
        self._is_compared = False  # whether the exchange will notice a change of the gradients
        self._has_cut_step = False  # whether the last step had a part of a batch, and has not named its tokens
        self.sum_scale = 1.0
        self.has_several = False
        self.accumulation = 0
        self._begin_step()

    def _begin_step(self) -> None:
        self._parts = 0
        self._items = 0.0
        self._examples = 0
        self._reductions = list[Reduction]()
        self._counts = list[Count]()
        self._norm: Tensor | None = None
        self._remark = ""

    def begin_part(self, part: StepPart) -> None:
        """Note that the loop gets `part`, whose weights have been set."""
        self._part = part
        self._parts += 1

    @contextmanager
    def watch(self, loss: object) -> Iterator[None]:
        """Wrap the backward pass of `loss`. Collective for the first pass of each part."""
        part = self._part
        if part is None or not part.is_cut:
            yield
            return
        [microbatch] = part.microbatches
        reduction = self._interpret(read_reduction(loss), microbatch.examples)
        self._reductions.append(reduction)
        is_first = self._weights.wants_loss
        is_sum = is_plain_sum(reduction)
        self._weights.read(Reduction() if is_sum else reduction)
        if is_first and is_sum and microbatch.weight:
            self._weights.multiply(1 / microbatch.weight)
        if is_first:
            self._counts.append(self._weights.count())
            self._items += part.items
            self._examples += part.examples
        yield
        self._norm = measure_gradients(self._parameters) if is_sum or not self._is_compared else None

    def _interpret(self, reduction: Reduction, examples: int) -> Reduction:
        """Return the `reduction` of a loss on that many `examples`, without whatever cannot be trusted."""
        if self._declared == "sum":
            return Reduction(Kind.SUM, scale=reduction.scale)
        if reduction.divisors[:1] == (self.accumulation,):
            reduction = reduction._replace(divisors=reduction.divisors[1:])
        if reduction.kind is Kind.MEAN and not reduction.factors:
            return reduction
        if is_plain_sum(reduction) and not self._declared:
            return reduction
        if reduction.kind in (Kind.SUM, Kind.TOTAL) and not (self._declared or reduction.is_empty):
            self._inspect_sum(reduction, examples)
        return Reduction(scale=reduction.scale, is_empty=reduction.is_empty)

    def _inspect_sum(self, reduction: Reduction, examples: int) -> None:
        """Prepare a remark if a sum that counts as a mean does not behave like one."""
        if not (reduction.divisors or reduction.factors):
            self._remark = _TOTAL if reduction.terms % examples == 0 else self._remark
            return
        divisor = math.prod(reduction.divisors) / math.prod(reduction.factors) / examples
        self._divisor_per_example = self._divisor_per_example or divisor
        if not math.isclose(divisor, self._divisor_per_example, rel_tol=1e-3):
            self._remark = _DIVIDED

    @property
    def is_sum(self) -> bool:
        """Whether the step's losses so far are all sums over their examples."""
        return bool(self._reductions) and all(map(is_plain_sum, self._reductions))

    def count(self) -> Count | None:
        """Return what the site counts by after the losses so far, or None if those do not change that."""
        if self.is_sum or not len(self._reductions) == len(self._counts) == max(1, self._parts):
            return None
        terms = [each.terms for each in self._counts if each.terms is not None]
        return Count(sum(each.items for each in self._counts), sum(terms) if len(terms) == len(self._counts) else None)

    def end_passes(self, *, is_exact: bool, has_tokens: bool) -> None:
        """Complete the gradients of the step that now begins. A loop that `has_tokens` has named its count itself."""
        is_sum = self.is_sum and not has_tokens
        is_changed = (is_exact or is_sum) and not has_tokens and self._are_gradients_changed()
        if is_changed and is_exact:
            self._warn(_CLIPPING)
        if is_sum and self._items and (self._declared or not is_changed):
            self._multiply(self.sum_scale * self._examples / self._items)
        has_terms = not has_tokens and self.count() and any(each.terms is not None for each in self._counts)
        if has_terms and self._weights.is_uneven and (len(self._reductions) > 1 or self.has_several):
            self._warn(_SEVERAL)
        if self._remark and not has_tokens:
            self._warn(self._remark)
        self._has_cut_step = bool(self._reductions) and not has_tokens
        self._is_compared = False
        self._begin_step()

    def note_comparison(self, *, is_compared: bool, is_changed: bool) -> None:
        """Take the result of `Feed.note_comparison`. While the exchange compares the gradients, this takes no norms."""
        self._is_compared = is_compared
        if is_changed and self._has_cut_step:
            self._warn(_CLIPPING)

    def _are_gradients_changed(self) -> bool:
        """Return whether anything but a `GradScaler` has changed the gradients since the last backward pass."""
        if self._norm is None or (norm := measure_gradients(self._parameters)) is None:
            return False
        before = float(self._norm)
        now = float(norm)
        expected = (before, before / self._reductions[-1].scale)
        return math.isfinite(before + now) and not any(math.isclose(now, x, rel_tol=1e-4) for x in expected)

    @torch.no_grad()
    def _multiply(self, factor: float) -> None:
        for parameter in self._parameters:
            if parameter.grad is not None and factor != 1:
                parameter.grad.mul_(factor)


@torch.no_grad()
def measure_gradients(parameters: Sequence[Tensor]) -> Tensor | None:
    """Return the norm of this process's gradients of the `parameters`, or None if there are none."""
    gradients = [to_local(p.grad) for p in parameters if p.grad is not None]
    if not gradients:
        return None
    norms = compute_norms([x.coalesce().values() if x.is_sparse else x for x in gradients])
    return norms.float().square().sum().sqrt()
