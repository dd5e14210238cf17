"""The parts of a `JobDefinition` that follow from a resolved run."""

import json
import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from anabranch.data import Preparation
from anabranch.data.tables.hidden_categories import hide_categories, hide_missing_words
from anabranch.errors import flag
from anabranch.hosted.site import HostedSite
from anabranch.job.checksums import project_values
from anabranch.job.joint_stopping import may_stop_early
from anabranch.job.shared_settings import list_strategy_values
from anabranch.migrations.data import find_stored_holdout
from anabranch.models.pretrained import PretrainedTokenizer
from anabranch.sites import (
    LOCAL,
    MAX_DEFINITION_BYTES,
    SPLIT_BATCHES,
    Property,
    Scalar,
    hash_text,
    shorten,
)
from anabranch.training.config.kinds import (
    BATCH_OPTIONS,
    HOLDOUT_OPTIONS,
    JOB_TOPICS,
    PUBLISHED_OPTIONS,
    SPLIT_OPTIONS,
    list_published,
)
from anabranch.training.config.schema import Config
from anabranch.training.language import load_tokenizer
from anabranch.training.run import ResolvedRun
from anabranch.utils.launch_info import is_hosted

_LENGTH = "the number of steps"
_INTERVAL = "the steps between evaluations"
_TOKENIZER = "the tokenizer"
_DATA = "the preparation of the data"
REMEDIES = {
    _INTERVAL: f"Sites that stop together need the same {flag('eval_every')}",
    _LENGTH: f"Sites with other data or batches need the same {flag('max_steps')}",
    _TOKENIZER: f"Copy the job's tokenizer to this site, and pass its folder as {flag('tokenizer')}",
    _DATA: "Pass the data as a file or as arrays, without options for their preparation, and a new run adopts the "
    f"job's. Or prepare them alike at all sites, and pass {flag('scale', 'none')}",
    "the parameter": f"Give all sites the same model, and {flag('dtype', 'float64')} to all or none",
    "the frozen": f"Give all sites the same pretrained model, and the same {flag('init_from')}",
}
"""Advice for the settings and properties whose names begin with these keys."""

_ALWAYS_PUBLISHED = ("optimizer", "learning_rate", "epochs", "units", "initial_std", "finetune_learning_rate")
_NEGLIGIBLE = 1e-6


def describe_options(
    run: ResolvedRun, steps_per_epoch: int | None = None, finetuning_steps: int | None = None
) -> dict[str, Scalar]:
    """Return the job's options in `run`, without the defaults, and without any path or name of code."""
    config = run.config
    defaults = Config()
    values = {name: value for name, value in _read_published(run).items() if name not in JOB_TOPICS["strategy"]}
    if run.finetuning:
        values["finetune_epoch_steps"] = config.finetuning.finetune_epoch_steps or finetuning_steps
    if config.training.epoch_limit is not None or may_stop_early(run.training.plan.stopping):
        values["epoch_steps"] = config.training.epoch_steps or steps_per_epoch
    if run.user_objects.optimizer is not None:
        values["optimizer"] = LOCAL
    if run.user_objects.scheduler is not None:
        values["schedule"] = LOCAL
    values |= {name: config[name] for name in HOLDOUT_OPTIONS}
    values["holdout"] = find_stored_holdout(config.data.holdout, config.data.reader, run.dataset.preparation)
    values = {name: x for name, x in values.items() if x != defaults[name] or name in _ALWAYS_PUBLISHED}
    if run.finetuning:  # An option that both strategies take, but with other defaults, is left to those.
        first, last = (list_strategy_values(phase.plan.strategy) for phase in (run.training, run.finetuning))
        both = set.intersection(*(set(each.takes) for each in config.all_capabilities))
        options = {
            name: x for name, x in (last | first).items() if name not in both or first.get(name) == last.get(name)
        }
        return values | options | _describe_batch(run)
    return values | list_strategy_values(run.training.plan.strategy) | _describe_batch(run)


def _read_published(run: ResolvedRun) -> dict[str, Any]:
    values = {name: get_job_value(run.config, name) for name in (*PUBLISHED_OPTIONS, "eval_every")}
    if not run.finetuning:  # The data may have no labels.
        values["finetune_epochs"] = 0
    return {name: values[name] for name in list_published(values)}


def get_job_value(config: Config, name: str) -> Any:
    """Return the option `name` of `config` as a definition has it."""
    value = config[name]
    if name == SPLIT_BATCHES:
        return bool(value)
    if name == "epochs":
        return config.training.epoch_limit
    if name in ("clip_norm", "finetune_clip_norm") and value == math.inf:
        return None
    if name == "tokenizer" and value and Path(value).is_absolute():
        return LOCAL
    if name == "model":
        model = config.model.description
        if model.kind in ("function", "object"):
            return LOCAL
        if model.kind == "hf" and Path(model.with_absolute_folder().name).is_absolute():
            return str(replace(model, name=LOCAL))
    return value


def describe_settings(run: ResolvedRun, total_steps: int, epoch_steps: int = 0) -> dict[str, str]:
    """Return the values of the training options that must be equal at all sites."""
    names = (*JOB_TOPICS["optimizer"], *JOB_TOPICS["schedule"], "epochs", "max_steps", "penalty", "seed")
    values = {name: get_job_value(run.config, name) for name in names}
    if may_stop_early(run.training.plan.stopping):
        values |= {name: run.config[name] for name in JOB_TOPICS["stopping"]}
        values[_INTERVAL] = run.config.training.eval_every or run.config.training.epoch_steps or epoch_steps
    of_dbn = {*JOB_TOPICS["layers"], *JOB_TOPICS["fine-tuning"]} - {"finetune_epoch_steps"}
    values |= {name: value for name, value in _read_published(run).items() if name in of_dbn}
    if run.config.training.epoch_limit is not None:
        values[_LENGTH] = total_steps
    return {name: str(value).removesuffix(".0") for name, value in values.items()}


def _describe_batch(run: ResolvedRun) -> dict[str, Scalar]:
    return {name: run.config[name] for name in (SPLIT_OPTIONS if run.finetuning else BATCH_OPTIONS)}


def describe_properties(run: ResolvedRun) -> dict[str, Property]:
    """Return what gives the weights of `run` their meaning, as far as that is known before its model is built."""
    model = run.model
    preparation = run.dataset.preparation
    properties = dict[str, Property]()
    if model.kind not in ("function", "object", "hf"):
        properties["the model"] = shorten(str(model))
    if model.is_built_in:
        properties |= {name: run.config[name] for name in ("activation", "outputs")}
    if model.is_language_model:
        tokenizer = load_tokenizer(model, run.config.data.tokenizer)
        if isinstance(tokenizer, PretrainedTokenizer):
            digest = hash_text(json.dumps(sorted(tokenizer.inner.get_vocab().items())))
            properties[_TOKENIZER] = f"a vocabulary of {len(tokenizer):,} tokens with the hash {digest}"
        elif not (preparation and preparation.text and preparation.text.token_files):  # Ids do not tell their origin.
            properties[_TOKENIZER] = "plain bytes"
    elif preparation:
        properties |= _describe_data(_hide(preparation), has_classes=run.user_objects.classifies)
    if model.is_built_in and (shape := run.dataset.shape):
        properties["the shape of an example"] = " x ".join(map(str, shape))
    return properties


def _describe_data(preparation: Preparation, *, has_classes: bool) -> dict[str, Property]:
    properties = dict[str, Property]()
    for topic, values in preparation.describe_meaning().items():
        if topic == "classes" and not has_classes:
            continue
        leaves = list(_list_leaves(values))
        numbers = torch.tensor([x for x in leaves if not isinstance(x, str)], dtype=torch.float64, device="cpu")
        names = [x for x in leaves if isinstance(x, str)]
        properties[f"{_DATA} (names in the {topic})"] = shorten(json.dumps(names))
        # On a logarithmic scale, a small factor counts as much as a large one.
        properties[f"{_DATA} ({topic})"] = project_values((numbers / _NEGLIGIBLE).asinh(), 0).tolist()
    return properties


def _list_leaves(value: Any) -> Iterator[str | float]:
    if isinstance(value, dict | list | tuple):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _list_leaves(each)
    elif value is not None:
        yield value


def _hide(preparation: Preparation) -> Preparation:
    """Return `preparation` without the names of its categories, if this site hosts a job that sends nothing."""
    salt = HostedSite.read().salt if is_hosted() else ""
    if not salt:
        return preparation
    table = preparation.table and hide_missing_words(preparation.table, salt)
    return replace(preparation, encoding=hide_categories(preparation.encoding, salt), table=table)


def describe_preparation(run: ResolvedRun, *, is_own: bool = False) -> dict[str, Any] | None:
    """Return the preparation of the data as other sites adopt it, or None if there is none or it is too large.

    The site's copy, which `is_own`, keeps the names that it must not publish.
    """
    preparation = run.dataset.preparation
    if preparation is None or run.model.is_language_model:
        return None
    preparation = replace(preparation, description="", notes=(), is_shared=False)  # The notes name this site's files.
    content = _hide(preparation).as_json()
    if len(json.dumps(json.dumps(content))) > MAX_DEFINITION_BYTES // 2:  # A relay gets it as text inside JSON.
        return None
    return preparation.as_json() if is_own else content
