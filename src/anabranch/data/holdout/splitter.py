"""Division of `Examples` into training, test and validation sets, by the rule of a `HoldoutPlan`."""

from dataclasses import dataclass, replace
from typing import NoReturn

import numpy as np
import torch
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.holdout.choice import choose_held_out
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.holdout.ranking import Candidates, Ranking, choose_rule, rank_examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.tensors import Array, index_origin
from anabranch.data.wrapped_rows import has_computed_order
from anabranch.errors import DataError, UsageError, flag
from anabranch.seeding import generator
from anabranch.utils.notices import notice

_STREAMS = {"test": int.from_bytes(b"split"), "validation": int.from_bytes(b"valid")}
_SAMPLE_STREAM = int.from_bytes(b"sample")
_MAX_HELD_OUT_SEQUENCES = 4096  # of a corpus that is too large to store a permutation of
_MAX_COPY_BYTES = 64 << 20  # Splits of larger data share the feature tensor instead of copying it.
_POSITIONAL_RULES = ("random", "content", "stratified")


@dataclass
class Splitter:
    """The training examples, from which the other sets are taken one after another.

    Attributes:
        train: Examples that remain for training.
        plan: Rule, and the cuts so far. A cut that it has from the start is adopted.
        ranking: Order in which the examples of `train` are held out. None if they were not examined.
        removed_hashes: `Ranking.hashes` of the examples that were last removed, if they are known.
    """

    train: Examples
    plan: HoldoutPlan
    ranking: Ranking | None = None
    removed_hashes: Array | None = None

    @classmethod
    def begin(cls, examples: Examples, plan: HoldoutPlan, candidates: Candidates | None) -> "Splitter":
        """Choose the rule for `examples`, which is random without their `candidates`, and rank them."""
        if candidates is None:
            return cls(examples, plan if is_positional(plan) else HoldoutPlan("random", plan.seed))
        plan = choose_rule(candidates, plan)
        return cls(examples, plan, rank_examples(candidates, plan))

    def hold_out(self, name: str, fraction: float, seed: int, order: Array | None = None) -> Examples:
        """Remove `fraction` of the examples from `train`, and return them in their order.

        `name` is "test" or "validation", and `seed` is for the rule "random". The remaining examples are sorted by the
        indices `order`, if it is given.
        """
        count = count_held_out(len(self.train), fraction, name)
        if has_computed_order(self.train) and self.train.rows is None:
            return self._hold_out_end(name, min(count, _MAX_HELD_OUT_SEQUENCES))
        ranking = self.ranking
        if ranking is None or is_positional(self.plan):
            ranking = self._rank_at_random(name, seed)
        adopted = self.plan.test if name == "test" else self.plan.validation
        mask, cut = choose_held_out(ranking, count, fraction, adopted)
        if name == "validation" and ranking.is_learned.any() and 2 * mask.sum() < count and cut != adopted:
            notice("The validation set has examples that the model has already learned, since too few others remain.")
            ranking = replace(ranking, is_learned=np.zeros(len(ranking), bool))
            mask, cut = choose_held_out(ranking, count, fraction)
        if not mask.any():
            if ranking.is_learned.any():
                refuse_learned()
            raise UsageError(
                f"No {name} set can be held out, because all examples are copies of each other or in one group. Add "
                f"others, or use {flag('holdout', 'random')}."
            )
        # The keys of random rows are positions, which do not apply to other data. Their cut is stored only if it has
        # skipped examples, which a resume must skip too.
        stored_cut = cut if cut.skipped or not is_positional(self.plan) else None
        self.plan = replace(self.plan, test=stored_cut) if name == "test" else replace(self.plan, validation=stored_cut)
        return self.remove(mask, order)

    def remove(self, mask: Array, order: Array | None = None) -> Examples:
        """Remove the examples in `mask` from `train`, and return them. See `hold_out` for `order`."""
        self.train = with_origin(self.train)
        held_out = select_examples(self.train, torch.from_numpy(np.flatnonzero(mask)))
        if self.ranking and self.ranking.hashes is not None:
            self.removed_hashes = self.ranking.hashes[mask]
        self._keep(np.flatnonzero(~mask) if order is None else order[~mask[order]])
        return held_out

    def subsample(self, fraction: float, seed: int) -> None:
        """Keep a random `fraction` of `train`."""
        if not 0 < fraction <= 1:
            raise UsageError(f"{flag('subsample')} must be above 0 and at most 1, got {fraction}.")
        if fraction == 1:
            return
        if isinstance(self.train, LazyExamples) and not self.train.can_split:
            raise UsageError(
                f"{flag('subsample')} cannot be used with an IterableDataset or a custom sampler. Remove it."
            )
        count, self.train = len(self.train), with_origin(self.train)
        self._keep(draw_sample(count, fraction, seed).numpy())
        notice(f"Using {len(self.train):,} of the {count:,} training examples.")

    def _keep(self, rows: Array) -> None:
        self.train = select_examples(self.train, torch.from_numpy(rows))
        self.ranking = self.ranking and self.ranking.select(rows)

    def _rank_at_random(self, name: str, seed: int) -> Ranking:
        count = len(self.train)
        keys = np.empty(count, np.int64)
        keys[draw_order(count, name, seed)] = np.arange(count)
        is_learned = np.zeros(count, bool) if self.ranking is None else self.ranking.is_learned
        return Ranking(keys, np.zeros(count, np.int64), is_learned)

    def _hold_out_end(self, name: str, count: int) -> Examples:
        examples, first = self.train, len(self.train) - count
        notice(f"The {name} set is the last {count:,} of the {len(examples):,} sequences.")
        labels = None if examples.labels is None else examples.labels[:first]
        self.train = replace(examples, features=examples.features[:first], labels=labels)
        return select_examples(examples, torch.arange(first, len(examples)))


def refuse_learned() -> NoReturn:
    """Raise the error for data in which an earlier run has left nothing to test on."""
    raise UsageError(
        "The earlier run has learned all of these examples or their groups, so none can be "
        f"tested on. Pass new ones as {flag('test_data')}, or use {flag('test_fraction', 0)}."
    )


def is_positional(plan: HoldoutPlan) -> bool:
    """Return whether `plan` holds out random rows, or those of a stored run, instead of ranking the examples."""
    return plan.rule in _POSITIONAL_RULES


def count_held_out(examples: int, fraction: float, name: str) -> int:
    """Return the size of the `name` set that is `fraction` of some `examples`. It leaves neither set empty."""
    if not 0 < fraction < 1:
        raise UsageError(f"The {name} fraction must be at least 0 and below 1, got {fraction}.")
    if examples < 2:
        raise DataError(
            f"Cannot split {examples} example into a training and a {name} set. Provide at least 2 examples."
        )
    return min(max(1, round(examples * fraction)), examples - 1)


def draw_order(count: int, name: str, seed: int) -> Array:
    """Return the random order in which `count` examples are held out for the `name` set."""
    return torch.randperm(count, generator=generator(_STREAMS[name], seed)).numpy()


def draw_sample(count: int, fraction: float, seed: int) -> Tensor:
    """Return the ascending indices of a random `fraction` of `count` examples."""
    order = torch.randperm(count, generator=generator(_SAMPLE_STREAM, seed))
    return order[: count_held_out(count, fraction, "sampled")].sort().values


def select_examples(examples: Examples, rows: Tensor) -> Examples:
    """Return the examples at the indices `rows`. Large or memory-mapped features are not copied."""
    if not examples.mapped and examples.features.nbytes <= _MAX_COPY_BYTES:
        return examples.subset(rows)
    labels = examples.select_labels(rows)
    origin = examples.origin and examples.origin.select(rows)
    stored = rows if examples.rows is None else examples.rows[rows]
    weights = None if examples.weights is None else examples.weights[rows]
    return replace(examples, labels=labels, rows=stored, origin=origin, weights=weights)


def with_origin(examples: Examples) -> Examples:
    """Return `examples` with a record of their positions, so that a selection still names its rows."""
    return replace(examples, origin=examples.origin or index_origin(len(examples)))
