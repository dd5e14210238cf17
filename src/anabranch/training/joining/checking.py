"""The checks that the options in a job's definition are only data.

A job must not make a site import a module, or read or write a path. So a site takes only the `PUBLISHED_OPTIONS`, and
of models and strategies only those that are built in or are named like a model on the hub.
"""

import os
import re
from collections.abc import Mapping

from anabranch.errors import UsageError
from anabranch.job.shared_settings import list_site_strategies
from anabranch.sites import LOCAL, Scalar, make_definition_error
from anabranch.strategies.registry.declaration import AUTO
from anabranch.training.config.kinds import HOLDOUT_OPTIONS, PUBLISHED_OPTIONS, SPLIT_OPTIONS
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config, group_options
from anabranch.training.config.tables import apply_tables

_HUB_NAME = re.compile(r"\w[\w.-]{0,95}(/\w[\w.-]{0,95})?", re.ASCII)
_MAY_BE_LOCAL = ("model", "tokenizer", "optimizer", "schedule")
_MAX_LAYERS = 1000  # Even a model without weights takes time and memory for each layer.


def check_options(options: Mapping[str, Scalar]) -> None:
    """Raise a `UsageError` unless a site may adopt the `options` of a definition."""
    for name, value in options.items():
        if name not in (*PUBLISHED_OPTIONS, *SPLIT_OPTIONS, *HOLDOUT_OPTIONS, "eval_every"):
            raise make_definition_error(f"it sets {name!r}, which is not an option of a job")
        if (value == LOCAL and name in _MAY_BE_LOCAL) or (value is None and name == "epochs"):
            continue
        try:
            apply_tables(Config(), group_options({name: value}), "the job")
        except UsageError:
            raise make_definition_error(f"its option {name} has the invalid value {value!r}") from None
    for strategy in (options.get("strategy"), options.get("finetune_strategy", AUTO)):
        if strategy not in list_site_strategies():
            raise make_definition_error(f"its strategy {strategy!r} is not a built-in one for sites")
    if (tokenizer := options.get("tokenizer")) not in (None, LOCAL) and not _HUB_NAME.fullmatch(str(tokenizer)):
        raise make_definition_error(f"its tokenizer {tokenizer!r} is a path")
    if (model := options.get("model")) != LOCAL:
        _check_model(str(model))


def _check_model(text: str) -> None:
    try:
        model = ModelDescription.parse(text)
    except UsageError:
        raise make_definition_error(f"its model {text!r} is unknown") from None
    if not (model.is_built_in or model.is_language_model):
        raise make_definition_error(f"its model {text!r} is a module that this site would have to import")
    if model.kind == "hf" and model.name != LOCAL and not _HUB_NAME.fullmatch(model.name):
        raise make_definition_error(f"its model {text!r} is a path")
    if (model.shape.layers if model.shape else model.transformer.layers or 0) > _MAX_LAYERS:
        raise make_definition_error(f"its model has more than {_MAX_LAYERS:,} layers")


def check_not_a_path(name: str, option: str) -> None:
    """Raise a `UsageError` if the hub `name` that the site is about to adopt would open a file of its own instead."""
    if os.path.lexists(name):
        raise UsageError(
            f"The job names {name} on the Hugging Face hub, but here that is also a path, which a job cannot make a "
            f"site read. To use that folder, name it in {option}. Otherwise start in another directory."
        )
