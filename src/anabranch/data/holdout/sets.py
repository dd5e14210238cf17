"""The test and validation sets of a dataset, by the rule that suits its options and its stored run."""

from dataclasses import replace

import torch

from anabranch.data.config import DataConfig, Holdout
from anabranch.data.dataset import Dataset
from anabranch.data.examples import Examples
from anabranch.data.holdout.hashing import unite
from anabranch.data.holdout.overlap import Gather, Overlap
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.holdout.ranking import Candidates
from anabranch.data.holdout.reading import read_features, to_array
from anabranch.data.holdout.splitter import (
    Splitter,
    count_held_out,
    draw_order,
    draw_sample,
    is_positional,
    select_examples,
)
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.lazy.torch_datasets import ItemSource
from anabranch.data.preparation import NO_TEST_SET, Preparation
from anabranch.data.scaling import Scaling
from anabranch.data.splits import DataSplits, RawSplits
from anabranch.errors import UsageError, flag
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped

_MAX_REORDERED_BYTES = 256 << 20
_INCOMPARABLE = "Copies cannot be recognized in texts, streams and randomly transformed items."


def hold_out(parts: RawSplits, config: DataConfig, gather: Gather | None = None) -> DataSplits:
    """Return `parts` with a test set and any validation set, and with the plan that has chosen them.

    Pass `gather` if `parts` are one rank's partition. The call is then collective.
    """
    parts, learned = _set_unlabeled_aside(parts, config), config.source.learned if config.source else None
    plan, test, notes, lines = _choose_plan(parts, config, is_partition=gather is not None), parts.test, parts.notes, []
    is_used = test is not None or config.test_fraction is not None or config.validation_fraction
    # Random rows need no hashes, but a run that starts from this one does.
    is_cheap = not (parts.is_named or parts.train.mapped or config.shared)
    needs_hashes = not is_positional(plan) or learned is not None or (plan.test and plan.test.skipped and gather)
    candidates = _find_candidates(parts) if is_used and (is_cheap or needs_hashes) else None
    splitter, overlap = Splitter.begin(parts.train, plan, candidates), Overlap(plan.test, learned, gather)
    if test is None and config.test_fraction:
        test = _hold_out_test(splitter, parts, config.test_fraction, candidates)
        lines = [splitter.plan.describe("test")]
        if candidates is None and not is_positional(plan):
            lines.append(_INCOMPARABLE)
        if config.source and (learned is None or candidates is None):
            lines.append(
                "What the earlier run has learned is unknown. With other data, this set may include some of it."
            )
        if gather:
            test = overlap.remove_from_partition(test, splitter)
    elif test is not None and not is_positional(plan):
        features = read_features(test, parts.categories or {}) if candidates else None
        test = overlap.remove_from_given(test, features, candidates)
        if features is None:
            lines.append(f"The test set is used as it is. {_INCOMPARABLE}")
        else:
            splitter.plan = replace(splitter.plan, test=overlap.cut)
    elif gather:
        overlap.help_other_ranks(splitter)
    lines += overlap.lines
    splitter.subsample(config.subsample, config.seed)
    validation = None
    if config.validation_fraction:
        validation = splitter.hold_out("validation", config.validation_fraction, config.seed)
        lines.append(splitter.plan.describe("validation"))
    if test is None and config.test_fraction == 0:
        test, notes = splitter.train, (*notes, NO_TEST_SET)
    ranking = splitter.ranking
    if ranking and gather and learned is not None:
        ranking = replace(ranking, other_hashes=learned)
    if ranking and parts.unlabeled and (features := read_features(parts.unlabeled, parts.categories or {})):
        ranking = replace(ranking, other_hashes=unite(ranking.other_hashes, features.hashes))
    # Only the first rank's plan is stored, and its cuts would not give the examples of the others.
    stored = replace(plan, test=overlap.cut) if gather and ranking else splitter.plan
    parts = replace(parts, train=splitter.train, test=test, validation=validation, notes=notes)
    return replace(
        parts,
        holdout=replace(stored, learned=None),
        ranking=ranking,
        holdout_lines=() if parts.is_named else tuple(lines),
    )


def _set_unlabeled_aside(parts: RawSplits, config: DataConfig) -> RawSplits:
    if not parts.unlabeled_rows:
        return parts
    count = len(parts.train) - parts.unlabeled_rows
    labeled, others = torch.arange(len(parts.train)).tensor_split([count])
    if 0 < config.subsample < 1 and len(others) > 1:
        others = others[draw_sample(len(others), config.subsample, config.seed)]
    return replace(
        parts,
        train=select_examples(parts.train, labeled),
        unlabeled=replace(select_examples(parts.train, others), labels=None, weights=None),
        side_columns=tuple(column._replace(values=column.values[:count]) for column in parts.side_columns),
    )


def _choose_plan(parts: RawSplits, config: DataConfig, *, is_partition: bool) -> HoldoutPlan:
    """Return the plan of the stored run or of the job, or else a new one that suits the run to start from."""
    stored, source = config.shared and config.shared.holdout, config.source
    # A resume could not repeat a partition's choice among the examples that were not learned. `Overlap` removes those.
    learned = source.learned if source and not is_partition else None
    if stored and config.holdout in ("auto", stored.rule):
        return replace(stored, learned=learned)
    rule = "random" if parts.is_named else config.holdout
    if source is None:
        return HoldoutPlan(rule, config.seed)
    # Without the hashes of what was learned, only the same rule can give the same test examples.
    needs_rule = parts.test is None if source.learned is None else source.column and not is_partition
    if rule == "auto" and needs_rule:
        return HoldoutPlan(source.rule, source.seed, source.column, learned=learned)
    return HoldoutPlan(rule, source.seed, learned=learned)


def _find_candidates(parts: RawSplits) -> Candidates | None:
    """Return the training examples as they are ranked, or None if their features cannot be compared."""
    train = parts.train
    if (features := read_features(train, parts.categories or {})) is None:
        return None
    is_flat = parts.kind != "pictures" and parts.shape is None and parts.image_shape is None
    is_slow = isinstance(train, LazyExamples) and isinstance(train.source, ItemSource)
    names = parts.columns or [""] * train.width
    titles = [name or f"column {index + 1}" for index, name in enumerate(names)] if is_flat and not is_slow else []
    columns = parts.table.features if parts.table and titles else ()
    return Candidates(
        features,
        None if train.labels is None else to_array(train.labels),
        parts.classes > 0,
        titles,
        [index for index, column in enumerate(columns) if column.type == "date"],
        parts.side_columns,
    )


def _hold_out_test(splitter: Splitter, parts: RawSplits, fraction: float, candidates: Candidates | None) -> Examples:
    train, plan = parts.train, splitter.plan
    if plan.rule in ("content", "stratified") and parts.is_table:
        from anabranch.migrations import holdout  # imports pandas

        x, labels = train.features.numpy(), None if train.labels is None else train.labels.numpy()
        count, order = count_held_out(len(x), fraction, "test"), draw_order(len(x), "test", plan.seed)
        if plan.rule == "content":
            order = holdout.order_by_content(x, labels, parts.categories or {}, plan.seed)
        mask = holdout.choose_test_rows(x, labels, order, count, has_targets=train.has_targets)
        return splitter.remove(mask, order if plan.rule == "content" else None)
    if candidates is None or is_positional(plan):
        return splitter.hold_out("test", fraction, plan.seed)
    if plan.rule == "hash" and candidates.dates and train.labels is not None:
        title = candidates.date_titles[0]
        notice(
            f"The test rows are drawn at random, so their '{title}' lies between those of the training rows. If the "
            f"model is to predict later rows, sort the table by '{title}', so that it is tested on the latest ones."
        )
    # Every copy of the data then has one order. A large file keeps its own, so that it is read front to back.
    is_large = train.mapped and train.features.nbytes > _MAX_REORDERED_BYTES
    return splitter.hold_out("test", fraction, plan.seed, None if is_large else candidates.order)


def remove_test_copies(dataset: Dataset, config: DataConfig) -> Dataset:
    """Return a `dataset` that the user has constructed, without the copies of training examples in its test set.

    A dataset that Anabranch has loaded is returned unchanged.
    """
    train, preparation = dataset.train, dataset.preparation
    if dataset.ranking or (preparation and (preparation.holdout or preparation.description)):
        return dataset
    parts = RawSplits(
        dataset.name, train, dataset.test, None, dataset.classes, dataset.image_shape, shape=dataset.shape
    )
    splits = hold_out(parts, replace(config, validation_fraction=0.0))
    assert splits.test is not None  # for the type checker: it was given
    for line in splits.holdout_lines:
        log_wrapped(line)
    if config.source or (config.shared and config.shared.holdout):  # A resume must leave out the same examples.
        preparation = preparation or Preparation(Scaling(train.scale, train.shift), dataset.class_names)
        preparation = replace(preparation, holdout=splits.holdout)
    return replace(dataset, test=splits.test, preparation=preparation, ranking=splits.ranking)


def with_validation_split(dataset: Dataset, fraction: float, seed: int, holdout: Holdout = "auto") -> Dataset:
    """Return `dataset` with `fraction` of its training examples moved to a validation set.

    The same examples are chosen as by `load` with this `validation_fraction`. `seed` and `holdout` apply to a dataset
    that has no rule from its loading. The test set is unchanged. The scaling is not fitted again, so it still reflects
    the validation examples.

    Raises:
        UsageError: `fraction` is not between 0 and 1, or the data come from an `IterableDataset` or a custom sampler.
        DataError: There are fewer than two training examples.
    """
    train, preparation, ranking = dataset.train, dataset.preparation, dataset.ranking
    if isinstance(train, LazyExamples) and not train.can_split:
        raise UsageError(
            f"{flag('patience')} and {flag('keep', 'best')} need a validation set, but one cannot be split from an "
            "IterableDataset or a DataLoader with a custom sampler. Remove these options."
        )
    plan = preparation.holdout if preparation else None
    if holdout != "auto" and not (plan and plan.rule == holdout):
        splitter = Splitter(train, HoldoutPlan(holdout, seed))
    elif plan and (len(ranking) == len(train) if ranking else is_positional(plan)):
        splitter = Splitter(train, plan, ranking)
    else:
        parts = RawSplits(dataset.name, train, None, None, dataset.classes, dataset.image_shape, dataset.class_names)
        splitter = Splitter.begin(train, HoldoutPlan(holdout, seed), _find_candidates(parts))
    validation = splitter.hold_out("validation", fraction, seed)
    if preparation and plan and plan.rule == splitter.plan.rule != "auto":
        preparation = replace(preparation, holdout=replace(plan, validation=splitter.plan.validation))
    return replace(
        dataset, train=splitter.train, validation=validation, preparation=preparation, ranking=splitter.ranking
    )
