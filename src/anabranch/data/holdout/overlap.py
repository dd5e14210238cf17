"""Removal of the test examples that this run, another of its ranks or an earlier run trains on."""

from collections.abc import Callable

import numpy as np
import torch

from anabranch.data.examples import Examples
from anabranch.data.holdout.copies import Features, find_common_rows, find_learned
from anabranch.data.holdout.plan import Cut
from anabranch.data.holdout.ranking import Candidates
from anabranch.data.holdout.splitter import Splitter, is_positional, refuse_learned, select_examples, with_origin
from anabranch.data.tensors import Array
from anabranch.errors import flag
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice

Gather = Callable[[Array], Array]
"""Collective function that concatenates the arrays of all ranks."""

_NONE = np.empty(0, np.int64)


class Overlap:
    """The overlap of one test set with all that the model learns. With `gather`, each rank must call one method.

    Args:
        cut: Cut of the stored run's test set, if this run resumes it.
        learned: Hashes of what earlier runs have learned, if this run starts from their weights.
        gather: Function that reaches the other ranks, if each has a partition of the data.

    Attributes:
        cut: Record of the examples that were removed because of earlier runs, which a resume may no longer find.
        lines: Lines that describe the result.
    """

    def __init__(self, cut: Cut | None, learned: Array | None, gather: Gather | None) -> None:
        self.cut = cut if cut and not cut.fraction else Cut(0.0)
        self.lines = list[str]()
        self._learned = _NONE if learned is None else learned
        self._gather: Gather = gather or np.asarray

    def remove_from_given(self, test: Examples, features: Features | None, train: Candidates | None) -> Examples:
        """Return the user's `test` set, which has these `features`, without copies of training examples."""
        if features is None or train is None:
            self._find(None, lambda _: _NONE)
            return test
        hashes = train.features.hashes

        def list_trained(tested: Array) -> Array:
            is_equal = np.isin(hashes, tested)
            return np.asarray(hashes[is_equal & ~find_common_rows(train.features, train.numbers, is_equal)])

        learned = features.hashes[find_learned(features, self._learned)] if len(self._learned) else _NONE
        is_copy, _, remaining = self._find(features.hashes[:, None], list_trained, learned[~np.isin(learned, hashes)])
        if not remaining:
            self.lines.append(
                f"All {len(test):,} test examples are copies of training examples. New data will score worse."
            )
            return test
        if is_copy.any():
            notice(
                f"{is_copy.sum():,} of the {len(test):,} test examples are copies of training examples, and are left "
                f"out of the score. To keep them, use {flag('holdout', 'random')}."
            )
        return _remove(test, is_copy)

    def remove_from_partition(self, test: Examples, splitter: Splitter) -> Examples:
        """Return the `test` set that a rank's `splitter` has just held out, without what others have trained on."""
        hashes = splitter.removed_hashes
        learned = _NONE if hashes is None else hashes[np.isin(hashes, self._learned)]
        is_trained, removed, remaining = self._find(hashes, _list_trained_by(splitter), learned)
        if removed and not remaining:
            if self.cut.skipped:
                refuse_learned()
            self.lines.append("Other ranks train on copies or groups of all test examples. New data will score worse.")
            return test
        if removed:
            self.lines.append(
                f"The test set has lost {format_count(removed, 'example')} whose copies or groups another rank or an "
                "earlier run trains on."
            )
        return _remove(test, is_trained)

    def help_other_ranks(self, splitter: Splitter) -> None:
        """Take part in the search of the other ranks, without a test set to examine."""
        self._find(None, _list_trained_by(splitter))

    def _find(
        self, hashes: Array | None, list_trained: Callable[[Array], Array], learned: Array = _NONE
    ) -> tuple[Array, int, int]:
        """Return a mask of the overlapping test examples, their number on all ranks, and that of the others.

        `hashes` are those of each test example and its group, [n, 1 or 2], and `learned` are those among them that
        earlier runs have learned. `list_trained` returns those of its arguments that this rank trains on.
        """
        hashes = _NONE[:, None] if hashes is None else hashes
        trained = self._gather(list_trained(self._gather(hashes.ravel())))
        skipped = np.union1d(self._gather(learned), np.array(self.cut.skipped, np.int64))
        self.cut = Cut(0.0, skipped=tuple(skipped.tolist()))
        mask = np.isin(hashes, np.concatenate([trained, skipped])).any(1)
        removed, remaining = self._gather(np.array([mask.sum(), (~mask).sum()])).reshape(-1, 2).sum(0).tolist()
        return mask, removed, remaining


def _list_trained_by(splitter: Splitter) -> Callable[[Array], Array]:
    ranking = None if is_positional(splitter.plan) else splitter.ranking  # Random rows may have copies.
    hashes = _NONE if ranking is None or ranking.hashes is None else ranking.hashes
    return lambda tested: hashes[np.isin(hashes, tested)]


def _remove(examples: Examples, mask: Array) -> Examples:
    return select_examples(with_origin(examples), torch.from_numpy(np.flatnonzero(~mask))) if mask.any() else examples
