"""The steps that compare a batch with its parts. A difference counts only once nothing harmless can explain it.

the parts differ --> did the step draw random numbers? --> line them up, and compare again
                     does a repeat of the whole differ as well? --> compare with that noise from now on
                     does other rounding move the gradient as far? --> compare with that rounding from now on
                     does another rule make the parts add up? --> compare with that rule from now on
                     may the noise have gone to the wrong examples? --> give all the same noise, and compare again
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.check.evidence import Distances, Evidence
from anabranch.check.requests import Draws, Gradient, Noise, Outcome, Request, Steps, TakeStep
from anabranch.objectives.comparison import GradientSampler, combine_parts
from anabranch.sites import REGULAR, Arrival, SiteProcesses, count_work
from anabranch.utils.shares import Parts

_MAX_OVERFLOWS = 24  # A `GradScaler` may halve its scale sixteen times.
_MAX_OTHER_OVERFLOWS = 6  # No scale may help a part without labels, or weights that have moved.
_ALIGNED_FRACTION = 0.3  # of the recipe's noise. Parts with other random numbers would not come this close.
_FIRST_DISTANCE = 0.01
_MAX_DISTANCE = 0.5
_MAX_GROWTH = 30
_PROBES = 2
_AT_START = 2  # the batches that are compared before any timed step has moved the weights
_SUSPICIOUS_GROWTH = 10  # of the difference, from the weights at the start to the moved ones
_LEAST_SUSPICIOUS = 3e-5
_REPRODUCED_FRACTION = 0.3  # of a difference, by which it may change if it is no rounding
_WANTED_CHANGE = 0.75  # of the gradient. Much more could make the model so unstable that rounding looks like a fault.


class Division(NamedTuple):
    """The `counts` of the examples of two sites, and those `before` and `after` them that neither computes."""

    counts: Sequence[int]
    before: int = 0
    after: int = 0

    def locate(self, site: int | None) -> tuple[list[int], int]:
        """Return the sizes of all parts, and the number of that which the `site` computes. None stands for both."""
        counts = [sum(self.counts)] if site is None else self.counts
        return [*filter(None, [self.before, *counts, self.after])], bool(self.before) + (site or 0)


class _Compared(NamedTuple):
    """The outcomes of a `whole` batch and of its `parts`, with their `distances` and the `draws` of all processes.

    `residual` is the sample of the parts' gradient less that of the whole.
    """

    whole: Outcome
    parts: Sequence[Outcome]
    distances: Distances
    draws: Draws
    residual: Tensor

    @property
    def has_doubt(self) -> bool:
        """Whether the parts may have had other random numbers than the whole."""
        return Draws.ANY | Draws.DOUBTFUL in self.draws


class Comparer:
    """The comparisons of a loop that can `take` steps. The methods are collective over its `processes`.

    Unless it `aligns` them, the random numbers of a whole batch never replace those of a part.

    Attributes:
        evidence: The batches that have been compared under the present rule.
        rule: The way in which a user's own loop weights its parts, or `Parts.UNKNOWN` for that which its loss shows.
        other_rules: The rules to try if the parts differ.
        unruled_difference: The difference that has made the first of those necessary.
        is_trying: Whether it now tries one.
        has_noise: Whether the loop's random numbers have changed a gradient.
    """

    def __init__(self, take: TakeStep, sampler: GradientSampler, processes: SiteProcesses, *, aligns: bool) -> None:
        self._take = take
        self._sampler = sampler
        self._processes = processes
        self._aligns = aligns
        self._noise = Noise.SEEDED
        self._rounding = 0.0  # the most that any batch has shown
        self._overflows = Counter[bool]()
        self.evidence = Evidence(sampler)
        self.rule = Parts.UNKNOWN
        self.other_rules = list[Parts]()
        self.unruled_difference: float | None = None
        self.is_trying = False
        self.has_noise = False

    def examine(self, start: int, division: Division, place: str, seeks_noise: Callable[[], bool]) -> Steps[None]:
        """Add the batches from `start` to the evidence, unless the loop's steps on those cannot be compared.

        Args:
            start: The number of the first batch.
            division: Its parts.
            place: The words that name it in a report.
            seeks_noise: Function that tells whether to take a further step, which shows any randomness of the recipe.
        """
        request = Request(start, is_compared=True)
        compared = yield from self._examine(request, division, place)
        if compared and seeks_noise() and not (self.has_noise or self.evidence.has_failed):
            yield from self._seek_noise(self._update(request), division, compared)

    def examine_moved(self, start: int, division: Division, place: str) -> Steps[None]:
        """Like `examine`, at weights that have moved.

        A term that has only begun to count is still small. So a difference within the usual limit also fails, if it is
        far above that of the earlier batches and is no rounding.
        """
        evidence = self.evidence
        rounding = max((evidence.relate(each).difference for each in evidence.batches[:_AT_START]), default=1.0)
        limit = max(_LEAST_SUSPICIOUS, _SUSPICIOUS_GROWTH * rounding)
        distance = yield from self._find_distance(start, division)
        for each in (distance, -distance):  # A divergence that is clamped at zero may count only in one direction.
            request = Request(start, is_compared=True, distance=each)
            compared = yield from self._examine(request, division, place)
            is_suspicious = (
                compared and not evidence.has_failed and evidence.relate(evidence.batches[-1]).difference > limit
            )
            if (
                compared
                and is_suspicious
                and (yield from self._is_reproduced(self._update(request), division, compared))
            ):
                evidence.batches[-1] = evidence.batches[-1]._replace(limit=limit)
            if evidence.has_failed:
                return

    def _examine(self, request: Request, division: Division, place: str) -> Steps[_Compared | None]:
        while compared := (yield from self._compare(self._update(request), division)):
            noise = self._noise
            if distances := (yield from self._explain(self._update(request), division, compared)):
                self.evidence.batches.append(distances._replace(place=place))
                return compared
            if self._noise is noise:
                break
        return None

    def _find_distance(self, start: int, division: Division) -> Steps[float]:
        """Aim the weights' move by the gradient of a part, and return a distance that changes that clearly."""
        request = self._update(Request(start, is_compared=True))
        if request.noise is Noise.FREE:  # The same part needs no more than a seed to get the same numbers.
            request = request._replace(noise=Noise.SEEDED)
        first = (yield from self._take(*division.locate(0), request._replace(sets_direction=True))).sample
        distance = _FIRST_DISTANCE
        for _ in range(_PROBES):
            moved = (yield from self._take(*division.locate(0), request._replace(distance=distance))).sample
            if self._is_undefined(first, moved):
                return distance / _MAX_GROWTH
            norm, change = self._measure_norms(first, moved - first)
            growth = _WANTED_CHANGE * norm / change if change else _MAX_GROWTH
            distance = min(_MAX_DISTANCE, distance * min(growth, _MAX_GROWTH))
            if 0.5 < growth < 2 or distance == _MAX_DISTANCE:
                break
        return distance

    def _update(self, request: Request) -> Request:
        return request._replace(rule=self.rule, noise=self._noise)

    def _nudge(self, request: Request) -> Request:
        """Return `request` so that each layer rounds differently."""
        return request._replace(nudge=self._sampler.rounding)

    # The causes of a difference.

    def _explain(self, request: Request, division: Division, compared: _Compared) -> Steps[Distances | None]:
        """Return the distances that count for a `compared` batch, or None if it is of no use with this noise."""
        evidence = self.evidence
        distances = compared.distances
        is_free = request.noise is Noise.FREE
        if not (is_free or evidence.differs(distances)):
            return distances
        if request.noise is Noise.SEEDED and Draws.ANY in compared.draws:
            return self._change_noise(Noise.ROWS)
        # Moved weights may magnify rounding, which only a repeat with other rounding can show.
        distances = yield from self._repeat(self._nudge(request) if request.distance else request, division, compared)
        if evidence.is_hiding(distances):
            if is_free:
                return distances
            if request.distance:  # The model is unstable there.
                return None
            return self._change_noise(Noise.ROWS if request.noise is Noise.SEEDED else Noise.FREE)
        if evidence.differs(distances) and not (is_free or request.distance):
            nudged = yield from self._repeat(self._nudge(request), division, compared)
            self._rounding = max(self._rounding, evidence.relate(nudged).noise)
            distances = distances._replace(rounding=self._rounding)
        if not evidence.differs(distances):
            return distances
        if ruled := (yield from self._try_rules(request, division, compared.whole, distances)):
            return ruled
        if is_free or (yield from self._is_aligned(request, division, compared)):
            return distances
        return self._change_noise(Noise.FREE)

    def _change_noise(self, noise: Noise) -> Distances | None:
        self._noise = noise if self._aligns else Noise.FREE
        self.has_noise = True
        return None

    def _repeat(self, request: Request, division: Division, compared: _Compared) -> Steps[Distances]:
        """Return the distances of a `compared` batch, with the noise that another step on the whole of it shows."""
        whole = compared.whole.sample
        repeat = (yield from self._take(*division.locate(None), request)).sample
        if self._is_undefined(whole, repeat):
            return compared.distances
        norm, noise = self._measure_norms(repeat, repeat - whole)
        return compared.distances._replace(repeat=norm, noise=noise)

    def _try_rules(
        self, request: Request, division: Division, whole: Outcome, distances: Distances
    ) -> Steps[Distances | None]:
        """Adopt the first of the `other_rules` by which the parts give the `whole`, and return its distances."""
        self.is_trying = True
        result = None
        while self.other_rules and not result:
            rule = self.other_rules.pop(0)
            parts = yield from self._take_parts(request._replace(rule=rule), division)
            if not _are_alike(whole, parts):
                continue
            ruled, _ = self._measure(whole, parts, division, request.noise)
            ruled = ruled._replace(repeat=distances.repeat, noise=distances.noise)
            if not self.evidence.differs(ruled):
                self.unruled_difference = self.unruled_difference or self.evidence.relate(distances).difference
                self.rule = rule
                self.evidence.batches.clear()
                result = ruled
        self.is_trying = False
        return result

    def _is_aligned(self, request: Request, division: Division, compared: _Compared) -> Steps[bool]:
        """Return whether the parts of a `compared` batch differ for another reason than their random numbers."""
        if compared.has_doubt:
            return False
        if Draws.CUT not in compared.draws:
            return True
        # The loop may sort its batch, so that the rows of a draw belong to other examples than it seems.
        free = yield from self._repeat(request._replace(noise=Noise.FREE), division, compared)
        if free.difference < _ALIGNED_FRACTION * free.noise:
            return True
        equal = yield from self._compare(request._replace(noise=Noise.EQUAL), division)
        return bool(equal and self.evidence.differs(equal.distances))

    def _is_reproduced(self, request: Request, division: Division, compared: _Compared) -> Steps[bool]:
        """Return whether the difference of a `compared` batch is due to neither noise nor rounding."""
        if request.noise is Noise.FREE or compared.has_doubt:
            return False
        most = _REPRODUCED_FRACTION * compared.distances.difference
        if (yield from self._repeat(request, division, compared)).noise > most:  # The loss changes with the step.
            return False
        again = yield from self._compare(self._nudge(request), division)
        return bool(again and self._measure_norms(again.residual - compared.residual)[0] < most)

    def _seek_noise(self, request: Request, division: Division, compared: _Compared) -> Steps[None]:
        first = compared.parts[0].sample
        outcome = yield from self._take(*division.locate(0), request._replace(noise=Noise.FREE, is_silenced=False))
        other = outcome.sample
        # Without any draws, a change is that of a loss which depends on the step.
        if self._processes.any(Draws.ANY in outcome.draws) and not self._is_undefined(first, other):
            norm, noise = self._measure_norms(first, other - first)
            self.has_noise = self._sampler.is_noisy(noise / (norm or 1.0))

    # The steps.

    def _compare(self, request: Request, division: Division) -> Steps[_Compared | None]:
        """Compute a batch whole and in parts. After an overflow, a job would lower its scale, so this begins again."""
        while True:
            whole = yield from self._take(*division.locate(None), request)
            if self._is_undefined(whole.sample):
                if whole.has_scaler and self._count_overflow(is_usual=not request.distance):
                    continue
                return None
            parts = yield from self._take_parts(request, division)
            has_overflow = whole.has_scaler and any(self._is_undefined(each.sample) for each in parts)
            if not has_overflow:
                break
            if not self._count_overflow(is_usual=False):
                return None
        if not _are_alike(whole, parts):
            return None
        draws = Draws.NONE
        for kind in Draws:
            if self._processes.any(any(kind in each.draws for each in (whole, *parts))):
                draws |= kind
        distances, residual = self._measure(whole, parts, division, request.noise)
        return _Compared(whole, parts, distances, draws, residual)

    def _count_overflow(self, *, is_usual: bool) -> bool:
        """Count an overflow, and return whether to try again. Too low a scale would let the gradients underflow."""
        self._overflows[is_usual] += 1
        return self._overflows[is_usual] <= (_MAX_OVERFLOWS if is_usual else _MAX_OTHER_OVERFLOWS)

    def _take_parts(self, request: Request, division: Division) -> Steps[list[Outcome]]:
        parts = []
        for site in range(len(division.counts)):
            parts.append((yield from self._take(*division.locate(site), request)))
        return parts

    def _measure(
        self, whole: Outcome, parts: Sequence[Outcome], division: Division, noise: Noise
    ) -> tuple[Distances, Tensor]:
        """Return the distances of a `whole` batch from its `parts`, and the `_Compared.residual`."""
        mean = _combine(parts, division.counts)
        whole_norm, parts_norm, difference = self._measure_norms(whole.sample, mean, mean - whole.sample)
        distances = Distances(whole_norm, parts_norm, difference, is_aligned=noise is not Noise.FREE)
        distances = distances._replace(rounding=self._rounding)
        return distances._replace(loss_change=self._compare_losses(whole, parts, division)), mean - whole.sample

    def _compare_losses(self, whole: Outcome, parts: Sequence[Outcome], division: Division) -> float:
        """Return the `Distances.loss_change`. The parts of a sum get their weights only after the backward pass."""
        whole_loss, *losses = self._processes.sum(*(each.loss or 0.0 for each in (whole, *parts)))
        weights = self._processes.sum(*_weigh([each.gradients[0] for each in parts], division.counts))
        mean = sum(weight * loss for weight, loss in zip(weights, losses, strict=True)) / (sum(weights) or 1.0)
        return min(abs(each - whole_loss) for each in (mean, sum(losses))) / max(1.0, abs(whole_loss))

    def _measure_norms(self, *samples: Tensor) -> list[float]:
        """Return the norms of these `samples` over all processes, which thus come to the same decisions."""
        squares = self._processes.sum(*(float(each.double().square().sum()) for each in samples))
        return [each**0.5 for each in squares]

    def _is_undefined(self, *samples: Tensor) -> bool:
        """Return whether any of these `samples` is not finite, or has another length than the first."""
        return self._processes.any(any(x.shape != samples[0].shape or not x.isfinite().all() for x in samples))


def _are_alike(whole: Outcome, parts: Sequence[Outcome]) -> bool:
    return all((each.batches, len(each.gradients)) == (whole.batches, len(whole.gradients)) for each in parts)


def _combine(sites: Sequence[Outcome], counts: Sequence[int]) -> Tensor:
    """Return the gradients that an exact step makes of those of the `sites`, which had these `counts` of examples."""
    means = []
    for gradients in zip(*(site.gradients for site in sites), strict=True):
        means.append(combine_parts([*zip(_weigh(gradients, counts), (x.sample for x in gradients), strict=True)]))
    return torch.cat(means)


def _weigh(gradients: Sequence[Gradient], counts: Sequence[int]) -> list[float]:
    """Return the weights that an exact step gives the `gradients` of sites with these `counts` of examples."""
    arrivals = [
        Arrival(0, REGULAR, 1, share=float(x.sample.isfinite().all()), batch=count, items=x.items, terms=x.terms)
        for x, count in zip(gradients, counts, strict=True)
    ]
    return count_work(arrivals)
