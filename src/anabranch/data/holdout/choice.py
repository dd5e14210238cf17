"""The function that makes every held-out set: for test and validation, and for the estimators' early stopping."""

from dataclasses import replace

import numpy as np

from anabranch.data.holdout.hashing import find_first_equal
from anabranch.data.holdout.plan import Cut
from anabranch.data.holdout.ranking import Ranking
from anabranch.data.tensors import Array


def choose_held_out(ranking: Ranking, count: int, fraction: float, adopted: Cut | None = None) -> tuple[Array, Cut]:
    """Return a mask of about `count` examples that come first in their class, and the cut that gives them again.

    Examples with equal keys stay together, and learned ones are passed over. The mask is empty if that leaves no
    choice.

    Args:
        ranking: Order of the examples.
        count: Number of examples to hold out, which is `fraction` of them.
        fraction: Share of the examples that the user has asked for.
        adopted: Cut of a stored run or of a job. It is used if it has this fraction, and leaves most examples to
            train on and some to hold out.
    """
    if adopted and adopted.fraction == fraction and adopted.limits:
        cut = _complete(adopted, ranking, count)
        mask = _apply(cut, ranking)
        if 0 < mask.mean() <= (1 + fraction) / 2:
            return mask, cut
    cut = _find_cut(ranking, count, fraction)
    return _apply(cut, ranking), cut


def _apply(cut: Cut, ranking: Ranking) -> Array:
    limits = np.array([-1 if limit is None else limit for limit in cut.limits], np.int64)
    return np.asarray((ranking.keys <= limits[ranking.classes]) & ~np.isin(ranking.keys, np.array(cut.skipped, int)))


def _complete(cut: Cut, ranking: Ranking, count: int) -> Cut:
    """Return `cut` with limits for the classes that only these examples have."""
    classes = np.flatnonzero(np.bincount(ranking.classes)).tolist()
    limits = [*cut.limits, *[None] * (classes[-1] + 1 - len(cut.limits))]
    if missing := [index for index in classes if limits[index] is None]:
        local_limits = _find_cut(ranking, count, cut.fraction).limits
        for index in missing:
            limits[index] = local_limits[index]
    return replace(cut, limits=tuple(limits))


def _find_cut(ranking: Ranking, count: int, fraction: float) -> Cut:
    # A unit is a set of examples that stay together. The arrays below have one entry for each, in the order of keys.
    first_equal = find_first_equal(ranking.keys)
    sizes = np.bincount(first_equal)
    first = np.flatnonzero(sizes)
    first = first[np.argsort(ranking.keys[first])]
    keys, classes, sizes = ranking.keys[first], ranking.classes[first], sizes[first]
    is_unseen = (np.bincount(first_equal, ranking.is_learned) == 0)[first]
    totals = np.bincount(ranking.classes)
    quotas = _divide(count, totals)
    # A huge unit, such as all blank pictures, would otherwise make up the whole set or end it early.
    is_eligible = is_unseen & ((sizes <= 2 * count) | ranking.is_by_time)
    eligible = np.flatnonzero(is_eligible)
    narrow = classes[eligible].astype(np.min_scalar_type(len(totals)))  # NumPy sorts small types in linear time.
    by_class = np.split(eligible[np.argsort(narrow, kind="stable")], _count(narrow, totals))
    limits, remainder = np.full(len(totals), -1), 0
    for index, units in enumerate(by_class):
        if not len(units):
            continue
        ends, wanted = sizes[units].cumsum(), quotas[index] + remainder
        taken = np.count_nonzero(ends - sizes[units] / 2 <= wanted)
        if taken and ends[taken - 1] == totals[index] > quotas[index]:  # The class needs a unit to train on.
            taken -= 1
        limits[index] = keys[units[taken - 1]] if taken else -1
        # The next class makes up for the rounding to whole units, but not for a lack of examples.
        remainder = int(min(wanted - (ends[taken - 1] if taken else 0), sizes[units].max() // 2))
    if (limits < 0).all() and is_unseen.any() and len(keys) > 1:
        unit = np.flatnonzero(is_unseen)[0 if ranking.is_by_time else sizes[is_unseen].argmin()]
        limits[classes[unit]], is_eligible = keys[unit], np.arange(len(keys)) == unit
    skipped = keys[~is_eligible & (keys <= limits[classes])]
    listed = (limit if total else None for limit, total in zip(limits.tolist(), totals, strict=True))
    return Cut(fraction, tuple(listed), tuple(skipped.tolist()))


def _count(classes: Array, totals: Array) -> Array:
    """Return the number of entries of `classes` before each class but the first."""
    return np.bincount(classes, minlength=len(totals)).cumsum()[:-1]


def _divide(count: int, totals: Array) -> Array:
    """Divide `count` in proportion to `totals`, by the largest remainders."""
    shares = totals * count / totals.sum()
    quotas = shares.astype(np.int64)
    quotas[np.argsort(quotas - shares, kind="stable")[: count - quotas.sum()]] += 1
    return np.asarray(quotas)
