"""The rules that decide which sites are left out of a round. Equal inputs give every process the same verdict."""

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

FINISHED = "its training has ended"
"""The reason for which a site leaves whose loop is shorter than the others'."""

DIFFERENT_WEIGHTS = "its common weights differ"

SURE, SHIFTED, NEW = range(3)
"""The `doubt` of an arrival. A loop may step early once it has had extra batches, and a new one only estimates."""

NO_ITEMS = 1e-9
"""The items of a step without any labels. In an arrival, 0 stands for a site that does not count them."""

_EQUAL = 1e-5  # GPUs compute the same update with other rounding errors each time.
_TOO_LARGE = 10.0  # times the norm of both the other sites' updates and the earlier ones
_TOO_LARGE_AT_FIRST = 100.0  # times the norm of the other sites' updates, while no earlier ones are known
_TOO_LARGE_FOR_ALL = 1000.0  # times the norm of the earlier updates, whatever the other sites send
_ALLOWED_FOR_ALL = 10.0  # Weights that begin at zero give no scale, and a warm-up can multiply their updates.
_SMALLEST_REFERENCE = 0.003  # of the weights' norm. A smaller update harms nothing, however quiet the rounds were.
_MEMORY = 0.95  # The share of the largest earlier norm that still counts one round later.
_TOLERANCE = 1e-3  # Different processors round differently, so the common weights may drift a little.
_DRIFT = _TOLERANCE / 4  # An optimizer with 8-bit moments magnifies that, in small jumps.


class Arrival(NamedTuple):
    """A site's message to the other sites that it is ready to synchronize at the optimizer step `step`.

    `phase` is `REGULAR` during training, `ENDING` in the shortened rounds at its end, and `CLOSING` in the round that
    closes the job. `weight` is the weight of the site's update in the mean, and 0 if it has no finite update. `norm` is
    the Euclidean norm of that update, and `model_norm` an estimate of that of the weights which it changes. `total` is
    the sum of its elements.

    The site has taken that `share` of the round's steps, each with `batch` examples (0 if that is not known) and in
    `step_seconds`. In a job that splits its batches, `batch` is the site's present count, and `share` also makes up
    for any other count earlier in the round, so it can exceed 1. `rate` is its learning rate, if the outer step depends
    on that.

    Its previous round has taken `round_seconds` until the commit, of which `vote_seconds` came after the exchange.
    Both are 0 if that round was not typical. The coordinator answers the site in `round_trip` seconds.

    `task` counts the parts of a job that train other weights each, such as the layers of a DBN.

    In a job that splits its batches, `step_seconds` is the median of `timed_steps`, and the fixed part of a step costs
    as much as `fixed_examples`. The site's previous round has taken `work_seconds` from its training, apart from waits.
    All three are 0 if they are not known.

    A user's own loop has the learning rate `inner_rate`, and has begun with `initial_rate`. Otherwise both are 0.
    With split batches, its steps in the round had that many `items`, which are examples unless its loop names others.
    Otherwise that is 0. Its losses were divided by that many `terms`, such as labels, or 0 if any of them did not show
    that. `parts` is the value of `Parts` that it has found.

    In a job that counts sites with different data by the sizes of those, it has `data_size` examples, whose checksum
    is `data_id`. Otherwise both are 0.

    In an exact step, the update `is_gradient`, and `share` is the step's examples over `batch`. Its backward pass can
    hide `overlap_seconds` of sending, or 0 if the site sends at the step. The gradient of its previous round
    `was_early` if it has left during that pass. `round_seconds` leaves that time out.

    A user's own loop that splits its batches takes at most `max_share` of each, and is at that `place` in the data.
    Either is 0 if it has none. The places of the sites with the least `doubt` hold. It has left out
    `skipped_updates` of the job's exact steps. `ending` is the value of the `Ending` that a loop asks for.

    Its last batch had the number `batch_number` in the job's data, and as a whole the mark `batch_mark`, which only
    rounding changes between sites with the same data. Otherwise both are 0.

    In an exact step of split batches, its part begins at the position `first` of the `divided` ones that all sites
    take. `whole_steps.py` reads those, the site's `role`, and whether it `can_repeat` the step. A gradient of the whole
    batch keeps its weight even if it `is_undefined`, which means not finite. A part `is_doubtful` if the site is not
    sure that it adds up with the others to the whole batch.
    """

    step: int
    phase: int
    weight: float
    norm: float = 0.0
    model_norm: float = 0.0
    share: float = 1.0
    batch: float = 0.0
    step_seconds: float = 0.0
    rate: float = 0.0
    round_seconds: float = 0.0
    vote_seconds: float = 0.0
    round_trip: float = 0.0
    total: float = 0.0
    task: float = 0.0
    timed_steps: float = 0.0
    fixed_examples: float = 0.0
    work_seconds: float = 0.0
    inner_rate: float = 0.0
    initial_rate: float = 0.0
    items: float = 0.0
    is_gradient: float = 0.0
    terms: float = 0.0
    parts: float = 0.0
    data_size: float = 0.0
    data_id: float = 0.0
    max_share: float = 0.0
    place: float = 0.0
    doubt: float = 0.0
    skipped_updates: float = 0.0
    overlap_seconds: float = 0.0
    was_early: float = 0.0
    ending: float = 0.0
    batch_number: float = 0.0
    batch_mark: float = 0.0
    first: float = 0.0
    divided: float = 0.0
    role: float = 0.0
    can_repeat: float = 0.0
    is_undefined: float = 0.0
    is_doubtful: float = 0.0


def has_all_steps(arrival: Arrival) -> bool:
    """Return whether the site with that `arrival` has trained in every step of its round."""
    return arrival.share > 0.999


def parse_arrival(values: Sequence[Any]) -> Arrival:
    """Return the arrival with these `values`, after a round trip through JSON or a tensor."""
    step, phase, *numbers = values
    return Arrival(int(step), int(phase), *map(float, numbers))


class Header(NamedTuple):
    """The message by which the sites check each other before they use each other's updates.

    `length` is the number of elements in its update. `sample` has checksums of a part of the weights that all sites
    should share, and `has_changed` tells that the process has itself seen them change since the last round.
    `assumed_weight` is the weight with which it has already begun to send its update, or 0 if it has not. It is
    negative if the update has changed since.
    """

    arrival: Arrival
    length: int
    has_changed: bool
    sample: Sequence[float]
    assumed_weight: float = 0.0


def weigh_updates(arrivals: Sequence[Arrival], earlier_norm: float) -> list[float]:
    """Return each site's weight in the mean of a round, which is 0 if its update is far larger than is plausible.

    Otherwise it is proportional to the examples or tokens behind the update, or to the site's data if the sites split
    different ones. `earlier_norm` is the result of `remember_norm` after the previous round, or 0 if none is known.
    """
    examples = _count_data(arrivals) if has_different_data(arrivals) else count_work(arrivals)
    if all(arrival.is_gradient for arrival in arrivals):
        return _weigh_gradients(arrivals, examples, earlier_norm)
    most = max(examples, default=0)
    weights = []
    for index, arrival in enumerate(arrivals):
        others = [other for number, other in enumerate(arrivals) if number != index and _is_reference(other)]
        typical = statistics.median_low([other.norm / other.share for other in others] or [0])
        floor = _SMALLEST_REFERENCE * min(each.model_norm for each in [arrival, *others])
        limit = max(_TOO_LARGE_FOR_ALL * max(earlier_norm, floor), _ALLOWED_FOR_ALL) if earlier_norm else math.inf
        if others and earlier_norm:
            limit = min(limit, _TOO_LARGE * max(typical, earlier_norm, floor))
        elif others:
            limit = _TOO_LARGE_AT_FIRST * max(typical, floor)
        weights.append(0.0 if arrival.norm > limit else arrival.weight * (examples[index] / most if most else 1))
    return weights


def has_different_data(arrivals: Collection[Arrival]) -> bool:
    """Return whether the sites with these `arrivals` split different data, and so count by the sizes of those."""
    working = [arrival for arrival in arrivals if arrival.share]
    return all(arrival.data_size > 0 for arrival in working) and len({arrival.data_id for arrival in working}) > 1


def _count_data(arrivals: Sequence[Arrival]) -> list[float]:
    """Return each site's data as a fraction of the largest, less the steps that it has skipped."""
    largest = max(arrival.data_size for arrival in arrivals)
    counts = []
    for arrival in arrivals:
        taken = float(arrival.share > 0) if arrival.is_gradient else min(1.0, arrival.share)
        counts.append(NO_ITEMS if arrival.items == NO_ITEMS else taken * arrival.data_size / largest)
    return counts


def count_work(arrivals: Sequence[Arrival]) -> list[float]:
    """Return the work behind each update, in the finest unit that all sites have counted."""
    working = [arrival for arrival in arrivals if arrival.share]
    if all(arrival.terms > 0 for arrival in working):
        return [arrival.terms if arrival.share else 0 for arrival in arrivals]
    if all(arrival.items > 0 for arrival in working):
        return [arrival.items if arrival.share else 0 for arrival in arrivals]
    # Weights for the size of each site's data already stand for its batches.
    has_batches = all(arrival.batch for arrival in working) and all(arrival.weight <= 1 for arrival in arrivals)
    return [arrival.share * (arrival.batch if has_batches else 1) for arrival in arrivals]


def _weigh_gradients(arrivals: Sequence[Arrival], examples: Sequence[float], earlier_norm: float) -> list[float]:
    """Return each site's `examples` as its weight, which it thus knows before the others arrive.

    A spike belongs to the recipe's step, so only a gradient that is out of all proportion is left out.
    """
    typical = statistics.median_low([each.norm for each in arrivals if _is_reference(each)] or [0])
    limit = _TOO_LARGE_FOR_ALL * max(1, typical, earlier_norm) if earlier_norm else math.inf
    place = find_place(arrivals)
    pairs = zip(arrivals, examples, strict=True)
    return [0.0 if x.norm > limit or x.place not in (0, place) else x.weight * count for x, count in pairs]


def find_place(arrivals: Collection[Arrival]) -> float:
    """Return the job's place in the data at a round, or 0. A site that has skipped a batch is past it."""
    ranks = [(not (x.share and x.weight), x.doubt, x.place) for x in arrivals if x.place]
    return min(ranks)[-1] if ranks else 0.0


def _is_reference(arrival: Arrival) -> bool:
    return bool(arrival.weight and arrival.norm and arrival.share)


def are_identical(one: Arrival, other: Arrival) -> bool:
    """Return whether two sites seem to have computed the same update."""
    has_equal_totals = math.isclose(one.total, other.total, rel_tol=_EQUAL, abs_tol=100 * _EQUAL * one.norm)
    are_counted = _is_reference(one) and _is_reference(other)  # A site without a part repeats another's example.
    return are_counted and math.isclose(one.norm, other.norm, rel_tol=_EQUAL) and has_equal_totals


def remember_norm(earlier_norm: float, accepted: Sequence[Arrival]) -> float:
    """Return the size of recent updates, given that of the previous rounds and the `accepted` updates of this one."""
    return max([_MEMORY * earlier_norm, *(arrival.norm / (arrival.share or 1) for arrival in accepted)])


def find_mismatches(headers: Sequence[Header]) -> dict[int, str]:
    """Return a reason, by index, for each site that disagrees with the others about the step or the common weights.

    Of several versions of the weights, that of the most sites is right. A tie goes to sites that have not seen their
    weights change, and then to the smaller checksums, since a fault is more likely to enlarge a weight.
    """
    leading = max(headers, key=lambda header: (header.arrival.step, -header.arrival.phase, -header.arrival.is_gradient))
    reasons = {}
    for index, header in enumerate(headers):
        if header.arrival.phase > leading.arrival.phase:
            reasons[index] = FINISHED
        elif (header.arrival[:2], header.length) != (leading.arrival[:2], leading.length):
            reasons[index] = "it is at another step"
        elif header.arrival.is_gradient != leading.arrival.is_gradient:
            reasons[index] = "the job has changed to local steps"
    counts = [(x.arrival.doubt == NEW, x.arrival.skipped_updates) for i, x in enumerate(headers) if i not in reasons]
    for index, header in enumerate(headers):
        if header.arrival.skipped_updates != min(counts)[1]:
            reasons.setdefault(index, "its loop has not skipped the same updates as the others")
    punctual = {index: header for index, header in enumerate(headers) if index not in reasons}
    if len({tuple(header.sample) for header in punctual.values()}) == 1:
        return reasons

    def rate(header: Header) -> tuple[int, bool, float]:
        size = math.hypot(*header.sample)
        supporters = sum(_are_close(header.sample, other.sample) for other in punctual.values())
        return supporters, not header.has_changed, -size if math.isfinite(size) else -math.inf

    right = max(punctual.values(), key=rate)
    for index, header in punctual.items():
        if header is not right and not _are_close(header.sample, right.sample):
            reasons[index] = DIFFERENT_WEIGHTS
    return reasons


def are_drifting(headers: Sequence[Header]) -> bool:
    """Return whether the common weights of some sites approach the difference at which one is dropped."""
    return not all(_are_close(headers[0].sample, header.sample, _DRIFT) for header in headers)


def _are_close(one: Sequence[float], other: Sequence[float], limit: float = _TOLERANCE) -> bool:
    tolerance = limit * min(max(map(abs, one), default=0), max(map(abs, other), default=0))
    return all(abs(x - y) <= tolerance for x, y in zip(one, other, strict=True))


def choose_connected(
    members: Sequence[str], outsiders: Sequence[str], broken: Mapping[str, Collection[str]]
) -> set[str]:
    """Return the largest set of `members` in which all can reach each other.

    `broken` has, for each site, those that it cannot reach. A tie goes to the set that more of the waiting `outsiders`
    could join, and then to the one with the older members, which come first.
    """

    def conflict(one: str, other: str) -> bool:
        return other in broken.get(one, ()) or one in broken.get(other, ())

    def rate(sites: Sequence[str]) -> tuple[int, int]:
        return sum(site in members for site in sites), len(sites)

    @cache
    def choose(sites: tuple[str, ...]) -> tuple[str, ...]:
        if not sites:
            return ()
        first, *rest = sites
        compatible = tuple(site for site in rest if not conflict(first, site))
        with_first = (first, *choose(compatible))
        if len(compatible) == len(rest):
            return with_first
        return max(with_first, choose(tuple(rest)), key=rate)

    return set(choose((*members, *outsiders))) & set(members)
