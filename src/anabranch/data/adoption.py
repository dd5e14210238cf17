"""Data that are prepared as a stored run has them, or like those of another site that trains the same model.

That `Preparation` gives the columns, categories, scaling and classes. Nothing is fitted here.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from functools import cache
from typing import Any, get_type_hints

import torch

from anabranch.data.config import DataConfig
from anabranch.data.examples import Examples
from anabranch.data.labels import describe_classes, find_class_indices
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.preparation import Preparation
from anabranch.data.tables.columns import Column
from anabranch.data.tables.schema import FEATURE_TYPES, TableSchema
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.formatting import format_name_list
from anabranch.utils.notices import notice

_ZONE = re.compile(r"(?!dateutil)([\w+:-]+(/[\w+-]+){0,2})?", re.ASCII)  # pandas opens any file that follows dateutil/.
_MAX_CYCLES = 100
_MAX_RATIO = 30  # between the sizes of this site's values and the job's, before the user is warned
_SAMPLED_ROWS = 256
_get_hints: Callable[[Any], dict[str, Any]] = cache(get_type_hints)


def parse_shared_preparation(content: Mapping[str, Any]) -> Preparation:
    """Return the preparation that another site has published. Raise a `ValueError` if a type or size is wrong.

    It clips no value, since the limits would be those of the other site's rows.
    """
    from typeguard import TypeCheckError  # slow to import

    try:
        preparation = Preparation.from_json(json.loads(json.dumps(content)))
        _check_types(preparation)
    except (LookupError, TypeError, AttributeError, ArithmeticError, RuntimeError, TypeCheckError):
        raise ValueError("a field is missing or has the wrong type") from None
    for column in preparation.encoding:
        _check_sizes(column)
    table = preparation.table
    for each in filter(None, (*table.columns, table.target) if table else ()):
        if not _ZONE.fullmatch(each.zone):
            raise ValueError(f"the time zone of column {each.title[:60]!r} is a path")
    encoding = tuple(replace(x, number=x.number and replace(x.number, clip=False)) for x in preparation.encoding)
    return replace(preparation, encoding=encoding, is_shared=True)


def _check_types(value: Any) -> None:
    from typeguard import CollectionCheckStrategy, check_type

    if isinstance(value, tuple):
        for item in value:
            _check_types(item)
    elif isinstance(value, torch.Tensor) and (value.dim() > 1 or not value.isfinite().all()):
        raise ValueError("a scaling is not a list of finite numbers")
    elif is_dataclass(value):
        for name in (each.name for each in fields(value)):
            hint = _get_hints(type(value))[name]
            check_type(getattr(value, name), hint, collection_check_strategy=CollectionCheckStrategy.ALL_ITEMS)
            _check_types(getattr(value, name))


def _check_sizes(column: Column) -> None:
    has_slots = all(0 <= slot < len(column.categories) for slot in column.slots)
    cycles = (column.date.daily, column.date.yearly, len(column.date.weekdays)) if column.date else ()
    if not (has_slots and all(0 <= count <= _MAX_CYCLES for count in cycles)):
        raise ValueError(f"column {column.name[:60]!r} has too many inputs")


def read_like(config: DataConfig, shared: Preparation) -> DataConfig:
    """Return `config` for reading data with the columns and the kind of targets of the `shared` preparation."""
    schema = replace(config.schema, keep_unlabeled=config.schema.keep_unlabeled and shared.has_unlabeled)
    if not shared.is_shared:  # These are the data to which it was fitted.
        schema = replace(schema, columns=shared.columns, label_column=shared.label_column, table=shared.table)
        config = replace(config, schema=replace(schema, encoding=shared.encoding, is_training=True))
        if shared.targets or (shared.class_names and not config.regression):
            config = replace(config, problem="regression" if shared.targets else "classification")
        return config
    if shared.table:
        _check_column_options(config, shared.table)
    if shared.columns or shared.table:
        schema = replace(schema, columns=shared.columns, label_column=shared.label_column, table=shared.table)
        schema = replace(schema, encoding=shared.encoding)
    if not (shared.class_names or shared.targets):  # Any labels are these data's own.
        return replace(config, schema=schema)
    declared = config.declared_classes
    if config.classes not in (None, len(shared.class_names)) or (declared and set(declared) != set(shared.class_names)):
        classes = describe_classes(shared.class_names)
        raise UsageError(f"{flag('classes')} differs from the job, which has {classes}. Remove it to adopt those.")
    config = replace(config, classes=None, declared_classes=() if config.regression else shared.class_names)
    if shared.targets or config.declared_classes:
        config = replace(config, problem="regression" if shared.targets else "classification")
    return replace(config, schema=schema)


def _check_column_options(config: DataConfig, table: TableSchema) -> None:
    """Raise a `UsageError` if the user wants another use for a column than the job's `table` has."""
    schema = config.schema
    uses = {column.title: column.type if column.type in FEATURE_TYPES else "unused" for column in table.columns}
    wishes = {
        "ignore": (schema.ignored, "unused"),
        "categorical": (schema.categorical, "categorical"),
        "numeric": (schema.numeric, "numeric"),
        "target": ((config.labels or "",), "the target"),
    }
    conflicts = [
        f"{flag(option)} names the column '{name}', which is {uses[name]} in the model"
        for option, (names, use) in wishes.items()
        for name in names
        if uses.get(name, use) != use
    ]
    if conflicts:
        raise UsageError(
            f"{'; '.join(conflicts)}. Leave that out, since the job or the pretrained layers fix the inputs."
        )


def renumber_classes(examples: Examples, own: Sequence[str], config: DataConfig, name: str) -> Examples:
    """Return `examples`, whose labels index the class names `own`, with indices of the declared classes instead."""
    declared = config.declared_classes
    if examples.labels is None or examples.has_targets:
        raise DataError(f"{name} has no class labels, but needs some of the {describe_classes(declared)}. Add them.")
    present = [label for label in torch.unique(examples.labels).tolist() if label >= 0]
    names = [own[label] if own else str(label) for label in present]
    indices = find_class_indices(names, declared)
    if unknown := [f"'{each}'" for each in names if each not in indices]:
        listed = f"the class{'es' if len(unknown) > 1 else ''} {format_name_list(unknown)}"
        if config.shared is None:
            raise DataError(f"{name} has {listed}, which {flag('classes')} does not list. List all classes there.")
        raise DataError(
            f"{name} has {listed}, but the job has only {describe_classes(declared)}. Remove those examples, or begin "
            f"a new job whose first site lists all classes in {flag('classes')}."
        )
    if present == [indices[each] for each in names]:
        return examples
    table = torch.zeros(max(present) + 1, dtype=torch.int64)
    table[present] = torch.tensor([indices[each] for each in names])
    return replace(examples, labels=table[examples.labels].where(examples.labels >= 0, examples.labels))


def check_width(width: int, expected: int, name: str, shared: Preparation) -> None:
    """Raise a `DataError` unless examples with `width` features suit `shared`, which has the `expected` number."""
    if width != expected:
        raise DataError(
            f"{name} has {width:,} features, but {shared.owner} data have {expected:,}. Provide the same ones."
        )


def warn_of_other_units(raw: Examples, shared: Preparation, name: str) -> None:
    """Give a notice if the `raw` values are so unlike those behind the `shared` scaling that their unit may differ."""
    if isinstance(raw, LazyExamples) or shared.scaling.ids:
        return
    sample = raw.take(torch.arange(0, len(raw), 1 + len(raw) // _SAMPLED_ROWS), torch.float64)
    sizes = sample.x.flatten(1).nan_to_num(0).abs().amax(0).tolist()
    pairs = zip(shared.encoding, sizes, strict=False)
    spans = [(f"column '{x.name}'", size, (x.number.low, x.number.high)) for x, size in pairs if x.number]
    if shared.scaling.span and not shared.encoding:
        spans.append(("the features", max(sizes), shared.scaling.span))
    if shared.targets and shared.targets.span and sample.y is not None:
        spans.append(("the target", float(sample.y.abs().max()), shared.targets.span))
    for subject, size, (low, high) in spans:
        job_size = max(abs(low), abs(high))
        # A sample of a skewed column may miss its large values, so only all features together can be too small.
        is_small = subject == "the features" and size * _MAX_RATIO < job_size
        if job_size and (size > _MAX_RATIO * job_size or is_small):
            notice(
                f"In {name}, the values of {subject} reach {size:.4g}, but the job's range from {low:.4g} to "
                f"{high:.4g}. They get the job's scaling, so check that all sites use the same unit."
            )
