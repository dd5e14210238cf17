"""The distances between the gradients of whole batches and of their parts, and the verdict that follows from them."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from anabranch.hosted.check_report import Verdict
from anabranch.objectives.comparison import Comparison, GradientSampler
from anabranch.utils.rounding import MAX_ROUNDING, find_difference_limit, find_loss_limit

_HIDING_NOISE = 0.02
_LEAST_LENGTHS = 3
# Noise that a whole batch shares is drawn once at each of two sites, which alone can shorten the mean by 1.4.
_UNEQUAL_LENGTHS = 1.5
_STANDARD_ERRORS = 4


class Distances(NamedTuple):
    """The result of comparing one batch.

    Attributes:
        whole: The norm of its gradient.
        parts: That of the weighted mean of its parts' gradients.
        difference: The distance between the two.
        repeat: The norm of the gradient of the whole batch in a second step, or 0 without one.
        noise: The distance between the two gradients of the whole batch, or 0.
        is_aligned: Whether the random numbers of the parts were those of the whole, so that one batch can decide.
        place: The words that say which batch that was, and at which weights.
        limit: The largest relative difference that may pass, if that is known to be less than the usual one.
        rounding: The relative change of the model's gradient by other rounding errors, or 0 unless it was needed.
        loss_change: The relative difference between the loss of the whole and that of the parts, or 0 if not known.
    """

    whole: float
    parts: float
    difference: float
    repeat: float = 0.0
    noise: float = 0.0
    is_aligned: bool = True
    place: str = ""
    limit: float = math.inf
    rounding: float = 0.0
    loss_change: float = 0.0


class Evaluation(NamedTuple):
    """A `verdict`, and the `comparison` and the `limit` that have decided it.

    `place` names a batch that differs although earlier ones did not. The verdict may have come `by_lengths` alone.
    """

    verdict: Verdict
    comparison: Comparison
    limit: float
    place: str = ""
    by_lengths: bool = False


class Evidence:
    """The compared `batches` of a model whose gradients come from `sampler`."""

    def __init__(self, sampler: GradientSampler) -> None:
        self._sampler = sampler
        self.batches = list[Distances]()

    def relate(self, *batches: Distances) -> Comparison:
        """Return the figures of these `batches` together, relative to their gradients.

        A gradient in which nearly everything cancels is mostly rounding, so none counts as shorter than the usual one.
        """
        usual_norm = statistics.median_low([each.whole for each in self.batches] or [0.0])
        figures = [(each.whole, each.parts, each.difference, each.noise) for each in batches]
        whole, parts, difference, noise = (math.hypot(*column) for column in zip(*figures, strict=True))
        norm = max(whole, usual_norm) or parts or 1.0
        rounding = max(each.rounding for each in batches)
        return Comparison(None, difference / norm, 1 + (parts - whole) / norm, noise / norm, rounding)

    def differs(self, *batches: Distances) -> bool:
        """Return whether these `batches` differ from their parts by more than rounding and their noise can explain."""
        comparison = self.relate(*batches)
        if comparison.difference > min(each.limit for each in batches) or not self._sampler.admits(comparison):
            return True
        loss_limit = find_loss_limit(self._sampler.find_limit(comparison.noise), comparison.rounding)
        return comparison.rounding > MAX_ROUNDING and max(each.loss_change for each in batches) > loss_limit

    def _find_limit(self, *batches: Distances) -> float:
        comparison = self.relate(*batches)
        limit = find_difference_limit(self._sampler.find_limit(comparison.noise), comparison.rounding)
        return min(limit, *(each.limit for each in batches))

    @property
    def has_failed(self) -> bool:
        """Whether a batch has shown a difference that no further one could explain."""
        return any(each.is_aligned and self.differs(each) for each in self.batches)

    def is_hiding(self, *batches: Distances) -> bool:
        """Return whether the noise of these `batches` could hide a difference that matters."""
        noise = self.relate(*batches).noise
        return noise > _HIDING_NOISE and self._sampler.is_noisy(noise)

    def evaluate(self) -> Evaluation:
        """Return the verdict on all batches, of which there must be any."""
        aligned = [each for each in self.batches if each.is_aligned]
        noisy = [each for each in self.batches if not each.is_aligned]
        if failed := next(filter(self.differs, aligned), None):
            return self._make_evaluation("different", failed)._replace(
                place=failed.place if aligned.index(failed) else ""
            )
        if not noisy:
            return self._make_evaluation("same", max(aligned, key=lambda each: self.relate(each).difference))
        evaluation = self._make_evaluation("hidden" if self.is_hiding(*noisy) else "same", *noisy)
        if self.differs(*noisy):
            return evaluation._replace(verdict="different")
        if (length := find_unequal_length(noisy)) is not None:
            return Evaluation(
                "different", evaluation.comparison._replace(length=length), evaluation.limit, by_lengths=True
            )
        return evaluation

    def _make_evaluation(self, verdict: Verdict, *batches: Distances) -> Evaluation:
        return Evaluation(verdict, self.relate(*batches), self._find_limit(*batches))


def find_unequal_length(batches: Sequence[Distances]) -> float | None:
    """Return the length of the parts' gradients over that of the whole `batches`, if noise clearly cannot explain it.

    Example:
        >>> lengths = [(1.0, 0.5, 1.1), (2.2, 1.1, 2.0), (1.0, 0.5, 0.9), (3.0, 1.6, 3.3)]
        >>> round(find_unequal_length([Distances(whole, parts, 1.0, repeat) for whole, parts, repeat in lengths]), 2)
        0.51
        >>> find_unequal_length([Distances(whole, 2 * parts, 1.0, repeat) for whole, parts, repeat in lengths])
    """
    usable = [each for each in batches if min(each.whole, each.parts, each.repeat) > 0]
    if len(usable) < _LEAST_LENGTHS:
        return None
    ratios = [math.log(each.parts / math.sqrt(each.whole * each.repeat)) for each in usable]
    # A few ratios may agree by chance, so they count as varying at least as much as the repeats do.
    repeated = math.sqrt(statistics.fmean(math.log(each.repeat / each.whole) ** 2 for each in usable))
    error = max(statistics.stdev(ratios), repeated) / math.sqrt(len(usable))
    mean = statistics.fmean(ratios)
    return math.exp(mean) if abs(mean) > max(math.log(_UNEQUAL_LENGTHS), _STANDARD_ERRORS * error) else None
