"""The order in which examples are held out. Examples that must stay together share their place in it."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import numpy as np

from anabranch.data.holdout.columns import SideColumn, has_repeated_ids, identifies_groups, is_in_order
from anabranch.data.holdout.copies import Features, find_common_rows, number_examples, split_into_blocks
from anabranch.data.holdout.hashing import find_first_equal, find_repeated, hash_rows, mix, unite
from anabranch.data.holdout.plan import LAST_KEY, HoldoutPlan
from anabranch.data.tensors import Array

_MAX_COLUMNS, _MAX_ROWS = 200, 20_000  # that are examined for groups
_TICKS_PER_SECOND = 1000
_MAX_CLASSES = 100_000  # A cut has an entry for each class, also for one without examples.


@dataclass(frozen=True, eq=False)
class Ranking:
    """The place of each example in the order in which examples are held out.

    Attributes:
        keys: Place of each example, [n]. The smallest keys are held out, and equal keys stay together.
        classes: Class of each example, which gets its share of a held-out set. All are 0 if classes do not count.
        is_learned: Whether the model has learned the example or its group in an earlier run, [n].
        hashes: Hashes by which a later run recognizes each example and its group, [n, 1 or 2]. None if unknown.
        other_hashes: Those of all other examples that the model learns or has learned.
        is_by_time: Whether the keys count back in time.
    """

    keys: Array
    classes: Array
    is_learned: Array
    hashes: Array | None = None
    other_hashes: Array = field(default_factory=lambda: np.empty(0, np.int64))
    is_by_time: bool = False

    def __len__(self) -> int:
        return len(self.keys)

    def select(self, rows: Array) -> "Ranking":
        """Return the ranking of the examples at the indices `rows`."""
        hashes = None if self.hashes is None else self.hashes[rows]
        return replace(
            self, keys=self.keys[rows], classes=self.classes[rows], is_learned=self.is_learned[rows], hashes=hashes
        )

    def list_learned(self) -> Array | None:
        """Return the hashes of all that a model has learned once it is trained on these examples, if they are known."""
        return None if self.hashes is None else unite(self.hashes, self.other_hashes)


@dataclass(frozen=True, eq=False)
class Candidates:
    """The examples from which some are to be held out.

    Attributes:
        features: Their unscaled features.
        labels: Class indices [n], targets [n, ...] or None.
        has_classes: Whether the labels are classes.
        titles: Names of the features, if any of them may name groups. Empty for pictures.
        dates: Indices of the features that are dates.
        side_columns: Columns of their table that are no features.
    """

    features: Features
    labels: Array | None = None
    has_classes: bool = False
    titles: Sequence[str] = ()
    dates: Collection[int] = ()
    side_columns: Sequence[SideColumn] = ()

    @cached_property
    def numbers(self) -> Array:
        """A distinct number for each example, which does not depend on the order of the others."""
        hashes = self.features.hashes
        if self.labels is None:
            return number_examples(hashes, np.zeros_like(hashes))
        if self.has_classes:
            return number_examples(hashes, self.labels.astype(np.int64))
        blocks = split_into_blocks(np.arange(len(hashes)), max(1, self.labels[0].size))  # A target may be a picture.
        return number_examples(hashes, np.concatenate([hash_rows(self.labels[rows]) for rows in blocks]))

    @cached_property
    def order(self) -> Array:
        """The indices of the examples in the order of their `numbers`, which is random."""
        return np.argsort(self.numbers)

    @cached_property
    def identities(self) -> Array:
        """A hash for each example, which only its copies share."""
        return np.where(find_common_rows(self.features, self.numbers), self.numbers, self.features.hashes)

    @property
    def date_titles(self) -> list[str]:
        """The names of all columns of dates."""
        return [self.titles[index] for index in self.dates] + [x.title for x in self.side_columns if x.is_date]

    def has_column(self, title: str) -> bool:
        """Return whether a feature or another column has this `title`."""
        return title in self.titles or any(column.title == title for column in self.side_columns)

    def read_column(self, title: str) -> Array:
        """Return all values of the column with this `title`."""
        if title in self.titles:
            return self.read_features(np.arange(len(self.numbers)), [self.titles.index(title)])[:, 0]
        return next(column.values for column in self.side_columns if column.title == title)

    def read_features(self, rows: Array, columns: list[int]) -> Array:
        """Return some `columns` of the features at the indices `rows`, as float64."""
        blocks = split_into_blocks(rows, self.features.width)
        return np.concatenate([self.features.read(block)[:, columns] for block in blocks]).astype(np.float64)


def choose_rule(candidates: Candidates, plan: HoldoutPlan) -> HoldoutPlan:
    """Return `plan` with the rule that suits the `candidates`, unless it has one that they can follow."""
    if plan.rule != "auto" and (not plan.column or candidates.has_column(plan.column)):
        return plan
    time = next((title for title in candidates.date_titles if is_in_order(candidates.read_column(title))), "")
    if group := _find_group_column(candidates, candidates.date_titles if time else ()):
        return HoldoutPlan("groups", plan.seed, group, learned=plan.learned)
    return HoldoutPlan("time" if time else "hash", plan.seed, time, learned=plan.learned)


def _find_group_column(candidates: Candidates, excluded: Collection[str]) -> str:
    """Return the title of a column that seems to name something with several rows, such as a patient, or ""."""
    side_columns, labels = candidates.side_columns, candidates.labels
    titles = [*candidates.titles, *(column.title for column in side_columns)]
    if labels is None or not titles:
        return ""
    order = candidates.order
    distinct = order[find_first_equal(candidates.identities[order]) == np.arange(len(order))]
    for title, has_id_name in zip(titles, _find_id_names(titles), strict=True):
        if has_id_name and title not in excluded and has_repeated_ids(candidates.read_column(title)[distinct]):
            return title
    sample, columns = distinct[:_MAX_ROWS], list(range(min(len(candidates.titles), _MAX_COLUMNS)))
    values = dict(zip(titles, candidates.read_features(sample, columns).T, strict=False)) if columns else {}
    values |= {column.title: column.values[sample] for column in side_columns}
    y = labels.reshape(len(labels), -1)[sample, 0].astype(np.float64)
    for title, column in values.items():
        if title not in excluded and identifies_groups(column, y, is_regression=not candidates.has_classes):
            return title
    return ""


def _find_id_names(titles: Sequence[str]) -> list[bool]:
    """Return whether each of the column `titles` is usual for IDs."""
    if all(title.startswith("column ") for title in titles):
        return [False] * len(titles)
    from anabranch.data.tables.roles import has_id_name  # imports pandas

    return [has_id_name(title) for title in titles]


def rank_examples(candidates: Candidates, plan: HoldoutPlan) -> Ranking:
    """Return the ranking of the `candidates` by the rule of `plan`. Any rule but "groups" and "time" uses the hash."""
    identities, numbers = candidates.identities, candidates.numbers
    hashes, units = identities[:, None], identities
    if plan.rule == "groups":
        values = candidates.read_column(plan.column)
        groups = np.where(np.isnan(values), identities, mix(~hash_rows(values[:, None])))
        hashes, units = np.column_stack([identities, groups]), _join_groups(groups, identities)
    keys = mix(units ^ mix(np.array([plan.seed % 2**64], np.uint64)))
    classes = np.zeros(len(keys), np.int64)
    if plan.rule == "time":
        keys = _rank_by_time(candidates.read_column(plan.column), identities)
    elif candidates.has_classes and candidates.labels is not None and candidates.labels.max() < _MAX_CLASSES:
        rows = find_repeated(keys)  # Examples that stay together count for the class of one of them.
        rows = rows[np.argsort(numbers[rows])]
        classes[:] = candidates.labels
        classes[rows] = classes[rows[find_first_equal(keys[rows])]]
    ranking = Ranking(keys, classes, np.zeros(len(keys), bool), hashes, is_by_time=plan.rule == "time")
    if plan.learned is None:
        return ranking
    # An example has been stored by its number if its values were common then, and otherwise by its features.
    known = np.column_stack([hashes, numbers, candidates.features.hashes])
    return replace(ranking, is_learned=np.isin(known, plan.learned).any(1), other_hashes=plan.learned)


def _join_groups(groups: Array, identities: Array) -> Array:
    """Return the group of each example, after joining the groups that have a copy in common."""
    from scipy.sparse import coo_array, csgraph  # slow to import

    names, codes = np.unique(groups, return_inverse=True)
    _, first, inverse = np.unique(identities, return_index=True, return_inverse=True)
    links = coo_array((np.ones(len(codes), bool), (codes, codes[first][inverse])), shape=(len(names), len(names)))
    components = csgraph.connected_components(links, directed=False)[1]
    return np.asarray(names[np.unique(components, return_index=True)[1]][components][codes])


def _rank_by_time(seconds: Array, identities: Array) -> Array:
    """Return keys that begin with the latest rows. Copies get the earliest time, and rows without one are last."""
    ticks = np.round(np.nan_to_num(seconds) * _TICKS_PER_SECOND).astype(np.int64)
    keys = np.where(np.isnan(seconds), LAST_KEY, LAST_KEY // 2 - ticks)
    inverse = np.unique(identities, return_inverse=True)[1]
    earliest = np.zeros(len(keys), np.int64)
    np.maximum.at(earliest, inverse, keys)
    return np.asarray(earliest[inverse])
