"""The tables that `load(target=...)` has read with the current rules, and the runs that held out other rows of them."""

from collections.abc import Callable
from weakref import WeakKeyDictionary

from anabranch.data.dataset import Dataset
from anabranch.data.legacy.rules import Rules, translate_rules
from anabranch.data.preparation import Preparation
from anabranch.utils.notices import notice

_loaders = WeakKeyDictionary[Dataset, Callable[[Rules], Dataset]]()
_older_models = dict[tuple[object, ...], Rules]()  # by the columns of their tables


def note_table(dataset: Dataset, load: Callable[[Rules], Dataset]) -> None:
    """Note a table whose program has named no rules. `load` reads it again with those of an earlier release."""
    _loaders[dataset] = load
    if dataset.preparation and (rules := _older_models.get(_identify(dataset.preparation))):
        _report(dataset, rules)


def note_model(preparation: Preparation, rules: Rules) -> None:
    """Note that the program has a model with that `preparation`, whose run has had these `rules`."""
    if preparation.kind != "table" or translate_rules(rules).content_order or _identify(preparation) in _older_models:
        return
    _older_models[_identify(preparation)] = rules
    for dataset in list(_loaders):
        if dataset.preparation and _identify(dataset.preparation) == _identify(preparation):
            _report(dataset, rules)


def reload_table(data: object, rules: Rules) -> Dataset | None:
    """Return `data` as a run with these `rules` has loaded it, or None unless that has held out other rows."""
    if not isinstance(data, Dataset) or data not in _loaders or translate_rules(rules).content_order:
        return None
    return _loaders[data](rules)


def describe_other_rows(rules: Rules) -> str:
    """Return the advice to a program whose `load` does not hold out the rows of a run with these `rules`."""
    return (
        "The test set that anabranch.load has returned may have rows on which that run has trained. For its own test "
        f"rows, pass rules={rules} to load."
    )


def _identify(preparation: Preparation) -> tuple[object, ...]:
    return preparation.label_column, *preparation.columns


def _report(dataset: Dataset, rules: Rules) -> None:
    finding = f"A run of an earlier release has trained a model on the columns of {dataset.name}."
    notice(f"{finding} {describe_other_rows(rules)}")
