"""The arguments of the public loading functions reach their `DataConfig`."""

import inspect
from collections.abc import Callable
from dataclasses import fields

import pytest

from anabranch.data import as_dataset, load, load_unscaled
from anabranch.data.config import DataConfig


@pytest.mark.parametrize(
    ("function", "used_directly"),
    [
        (load, {"target", "name_or_path", "narrow", "find_ids", "test"}),
        (load_unscaled, {"name_or_path", "names", "columns", "label_column", "known", "test"}),
        (
            as_dataset,
            {
                "data",
                "test",
                "reload_each_epoch",
                "length",
                "as_pictures",
                "pool",
                "weights",
                "find_ids",
                "collate_fn",
                "columns",
                "any_targets",
            },
        ),
    ],
)
def test_every_loader_argument_has_a_data_config_field_of_the_same_name(
    function: Callable[..., object], used_directly: set[str]
) -> None:
    """`build_config` matches by name, so renaming a field would silently drop its option."""
    unmatched = set(inspect.signature(function).parameters) - {field.name for field in fields(DataConfig)}
    assert unmatched == used_directly | {"ignore", "sample_weight", "categorical_columns", "numeric_columns", "upgrade"}
