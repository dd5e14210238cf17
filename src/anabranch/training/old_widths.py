"""Support for models whose input width was chosen for the way in which earlier releases encoded a table."""

import warnings
from collections.abc import Callable
from contextlib import suppress

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from anabranch.data import Dataset
from anabranch.data.legacy.rules import TYPED_RULES, UNTYPED_RULES
from anabranch.data.sources import has_column_types
from anabranch.errors import DataError, UsageError, flag
from anabranch.objectives.numerics import FLOAT32
from anabranch.training.build import build_unchecked_model
from anabranch.training.config.schema import Config
from anabranch.training.inspection.model_checks import run_trial_forward, trial_rows
from anabranch.utils.global_state import exclusive
from anabranch.utils.notices import Notice, notice


def match_model_width(
    dataset: Dataset, config: Config, reload: Callable[[Config], Dataset], module: nn.Module | None = None
) -> Dataset:
    """Return `dataset`, or the same table under earlier rules if the model accepts only their encoding.

    The choice is not stored as an option: a resumed run makes it again, and data.json records its result.

    Args:
        dataset: The data, loaded with `config`.
        config: Options of the run.
        reload: Function that loads the data with other options.
        module: The user's module, if the model was not given by name.
    """
    description = config.model.description
    is_fixed = module is not None or description.kind == "function" or (description.is_built_in and description.sizes)
    if not (is_fixed and has_column_types(dataset)) or config.model.units == "mixed":
        return dataset
    if module is None and description.kind == "function":
        module = build_unchecked_model(config.model, config.training.seed, FLOAT32)

    def accepts(data: Dataset) -> bool:
        return description.sizes[0] == data.train.width if module is None else _can_run(module, data)

    if accepts(dataset):
        return dataset
    for rules in (TYPED_RULES, UNTYPED_RULES):
        older = None
        # If this fails too, the model's own error is the one to report.
        with suppress(UsageError, DataError), exclusive(warnings.catch_warnings(record=True)) as caught:
            warnings.simplefilter("always", Notice)
            older = reload(config.with_options(rules=rules))
        if older is None or older.train.width == dataset.train.width or not accepts(older):
            continue
        notice(
            f"The model takes {older.train.width} inputs, but the column types of {dataset.name} give "
            f"{dataset.train.width}. The table is read again as in earlier releases ({flag('rules', rules)}). To use "
            f"the current rules, give the model {dataset.train.width} inputs."
        )
        for warning in caught:
            if warning.category is Notice:
                notice(str(warning.message))
        return older
    return dataset


def _can_run(module: nn.Module, dataset: Dataset) -> bool:
    parameter = next(module.parameters(), torch.empty(0))
    if any(map(is_lazy, module.parameters())):  # A trial pass would initialize it.
        return True
    try:
        run_trial_forward(module, dataset.train.take(trial_rows(dataset.train), parameter.dtype))
    except Exception:  # User code may raise anything.
        return False
    return True
