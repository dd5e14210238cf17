"""The rules by which an exact step of split batches counts only with its whole batch. All functions are pure.

Each site names the positions of its part. A round is void, and the sites take its step again, in these cases:

    the round shows                               the next attempt at the step
    a gap or an overlap between the parts         has new shares
    a doubtful part                               has whole microbatches, or gives one site the whole batch
    a part that is not finite or very large       swaps that suspect part with a sound site's
    such a part again, or no sound site           gives one site the whole batch, and that result counts

The swap tells a faulty machine from a bad example, and from a loss that is 0/0 only on a part without labels.
"""

from collections.abc import Mapping
from itertools import accumulate
from typing import NamedTuple

from anabranch.sites.log.verdicts import Arrival, find_place, has_different_data
from anabranch.utils.shares import Ending

SUSPECT, CHECKER, UNCUT = range(1, 4)
"""The `role` of an arrival in a repeated step. A checker has the part of a suspect site. Any other site has 0."""

Arrivals = Mapping[str, Arrival]
Weights = Mapping[str, float]


class Repeat(NamedTuple):
    """The `counts` of examples and the `roles` with which a step is repeated. Without counts, the speeds decide."""

    counts: Mapping[str, int] = {}
    roles: Mapping[str, int] = {}


def plan_repeat(arrivals: Arrivals, weights: Weights) -> Repeat | None:
    """Return how the step of a round is repeated, or None if it counts. The arguments are those of its `Commit`."""
    if list_doubtful(arrivals):
        return Repeat()
    if not _can_repeat(arrivals):
        return None
    parts = {site: x for site, x in sorted(arrivals.items(), key=lambda entry: entry[1].first) if x.batch}
    if not _is_whole(list(parts.values())):
        return Repeat()
    suspects = _list_suspects(arrivals, weights)
    roles = {x.role for x in arrivals.values() if x.role}
    if not suspects or UNCUT in roles:
        return None
    batch = int(sum(x.batch for x in parts.values()))
    if not roles and (swap := _plan_swap(arrivals, suspects, batch)):
        return swap
    faulty = list_faulty(arrivals, weights)
    able = [site for site, x in arrivals.items() if _fits(x, 1.0) and site not in faulty]
    if len(parts) == 1 or not able:
        return None
    site = min(able, key=lambda site: site in suspects and arrivals[site].role != CHECKER)
    return Repeat({site: batch}, {site: UNCUT})


def leave_out_late(arrivals: Arrivals) -> Arrivals:
    """Return those `arrivals` of a void round whose sites share its repeat.

    A site that was too late for its part could be so at every attempt. It gets none, if the others have room.
    """
    punctual = {site: x for site, x in arrivals.items() if x.first >= 0}
    has_room = sum(x.max_share or 1 for x in punctual.values()) >= 1
    return punctual if has_room and not list_doubtful(arrivals) else arrivals


def list_doubtful(arrivals: Arrivals) -> list[str]:
    """Return the IDs of the sites whose parts must not count, because they may not add up to the whole batch."""
    return [] if _is_ending(arrivals) else [site for site, x in arrivals.items() if x.is_doubtful]


def can_take_whole(arrivals: Arrivals) -> bool:
    """Return whether any site could repeat the step of these `arrivals` with its whole batch."""
    return _can_repeat(arrivals) and any(_fits(x, 1.0) for x in arrivals.values())


def list_misplaced(arrivals: Arrivals) -> list[str]:
    """Return the IDs of the sites whose gradients are left out, because they are those of other batches."""
    place = find_place(arrivals.values())
    return [
        site for site, x in arrivals.items() if x.is_gradient and x.share and x.weight and x.place not in (0, place)
    ]


def list_rejected(arrivals: Arrivals, weights: Weights) -> list[str]:
    """Return the IDs of the sites whose updates are left out, because they are not finite or too large."""
    left_out = [site for site, weight in weights.items() if not weight and arrivals[site].share]
    return [site for site in left_out if site not in list_misplaced(arrivals)]


def list_faulty(arrivals: Arrivals, weights: Weights) -> list[str]:
    """Return the IDs of the sites for whose suspect part another has now got a sound gradient."""
    is_sound = any(x.role == CHECKER and weights[site] and not x.is_undefined for site, x in arrivals.items())
    return [site for site, x in arrivals.items() if is_sound and x.role == SUSPECT]


def _is_ending(arrivals: Arrivals) -> bool:
    return any(x.ending == Ending.AT_ONCE.value for x in arrivals.values())


def _can_repeat(arrivals: Arrivals) -> bool:
    is_able = all(x.can_repeat for x in arrivals.values())
    return is_able and not (_is_ending(arrivals) or has_different_data(arrivals.values()))


def _is_whole(parts: list[Arrival]) -> bool:
    *starts, end = accumulate((x.batch for x in parts), initial=0)
    return starts == [x.first for x in parts] and {x.divided for x in parts} == {end}


def _list_suspects(arrivals: Arrivals, weights: Weights) -> list[str]:
    return [*list_rejected(arrivals, weights), *(site for site, x in arrivals.items() if x.is_undefined)]


def _fits(arrival: Arrival, fraction: float) -> bool:
    return not 0 < arrival.max_share < fraction


def _plan_swap(arrivals: Arrivals, suspects: list[str], batch: int) -> Repeat | None:
    suspect = suspects[0]
    own = arrivals[suspect]
    for checker, other in arrivals.items():
        if checker not in suspects and _fits(other, own.batch / batch) and _fits(own, other.batch / batch):
            partners = {suspect: checker, checker: suspect}
            order = sorted(arrivals, key=lambda site: arrivals[site].first)
            counts = {partners.get(site, site): int(arrivals[site].batch) for site in order}
            return Repeat(counts, {suspect: SUSPECT, checker: CHECKER})
    return None
