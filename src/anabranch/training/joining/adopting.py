"""The options with which a new site joins a job: those that it was given, and the job's for the rest."""

import math
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.sites import LOCAL, JobDefinition, format_difference
from anabranch.training.config.kinds import (
    BATCH_OPTIONS,
    HOLDOUT_OPTIONS,
    JOB_TOPICS,
    PUBLISHED_OPTIONS,
    list_published,
)
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.resolution import get_defaults_mode
from anabranch.training.config.schema import Config
from anabranch.training.joining.checking import check_not_a_path, check_options
from anabranch.training.joining.describing import get_job_value

# Other words may have the same effect here, as two copies of a tokenizer do. So the effect is compared later.
_COMPARED_BY_EFFECT = ("tokenizer", *JOB_TOPICS["preparation"])
_FOLDER = f"hf:{LOCAL}"


def read_job_options(definition: JobDefinition) -> dict[str, Any]:
    """Return all options of the job with that `definition`, including the defaults. Raise if any is not allowed."""
    check_options(definition.options)
    defaults = Config()
    options = {name: defaults[name] for name in (*PUBLISHED_OPTIONS, "eval_every")} | dict(definition.options)
    names = {*list_published(options), *(x for x in BATCH_OPTIONS if x in definition.settings)}
    return {name: value for name, value in options.items() if name in names}


def adopt_holdout(config: Config, given: Collection[str], definition: JobDefinition) -> dict[str, Any]:
    """Return the options with which the site of `config` holds out the rows that the job's first site does."""
    defaults = Config()
    unset = (name for name in HOLDOUT_OPTIONS if name not in given and config[name] == defaults[name])
    return {name: definition.options[name] for name in unset if name in definition.options}


def list_differences(config: Config, given: Collection[str], job: Mapping[str, Any]) -> dict[str, str]:
    """Return a phrase for each `given` option of `config` that has another value in the `job`."""
    values = {name: get_job_value(config, name) for name in job if name in given and job[name] != LOCAL}
    names = [name for name, value in values.items() if value not in (job[name], LOCAL)]
    if "model" in names and _may_be_same_model(config.model.description, ModelDescription.parse(job["model"])):
        names.remove("model")
    return {name: format_difference(flag(name), values[name], job[name]) for name in names}


def _may_be_same_model(own: ModelDescription, job: ModelDescription) -> bool:
    # A model of Hugging Face has many names. Its configuration and the origin of its weights are compared later.
    return own.kind == job.kind == "hf" or own.matches(job)


def adopt_options(
    config: Config, given: Collection[str], objects: Collection[str], job: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the options that the site of `config` takes from its `job`, or raise a `UsageError` for a conflict.

    The user has `given` some options. Those in `objects` are replaced by Python objects, and are not compared here.
    """
    differences = list_differences(config, set(given) - set(objects), job)
    if differences.keys() - set(_COMPARED_BY_EFFECT):
        them = "that option" if len(differences) == 1 else "these options"
        raise make_refusal(config, f"{'; '.join(differences.values())}. Leave out {them} to adopt the job's")
    adopted = {name: value for name, value in job.items() if name not in (*given, *objects)}
    _check_is_complete(config, adopted)
    if "model" in given and job["model"] != LOCAL:
        adopted |= _complete_model(config.model.description, ModelDescription.parse(job["model"]))
    model = ModelDescription.parse(adopted.get("model", config.model.model))
    if not model.has_activation_option:
        adopted.pop("activation", None)
    # Token ids need no tokenizer. If the site reads a text, the comparison of the vocabularies asks for it.
    if adopted.get("tokenizer") == LOCAL or not model.is_language_model:
        adopted.pop("tokenizer", None)
    if adopted.get("tokenizer"):
        check_not_a_path(adopted["tokenizer"], flag("tokenizer"))
    if model.kind == "hf" and "model" not in given:
        check_not_a_path(model.name, flag("model"))
    if job["epochs"] is None:  # The site's own default also gives way to `max_steps`.
        adopted.pop("epochs", None)
    # The default batch is the site's, and must not change because the learning rate is now set.
    adopted["defaults"] = "plain" if "optimizer" in objects else get_defaults_mode(config)
    for name in ("clip_norm", "finetune_clip_norm"):
        if adopted["defaults"] == "suited" and name in adopted and job[name] is None:
            adopted[name] = math.inf
    return adopted


def _complete_model(own: ModelDescription, job: ModelDescription) -> dict[str, str]:
    """Return the option `model` with the sizes that the site has left out."""
    if own.kind == job.kind == "hf":
        sizes = own.transformer.with_defaults(job.transformer)
        return {"model": str(replace(own, transformer=sizes))}
    return {"model": str(job)} if own.matches(job) else {}


def _check_is_complete(config: Config, adopted: Mapping[str, Any]) -> None:
    """Raise a `UsageError` if the site would have to adopt something that only its user may name."""
    model = adopted.get("model", "")
    if model.startswith(_FOLDER):
        example = flag("model", model.replace(LOCAL, "FOLDER"))
        raise make_refusal(config, f"the job's model is a local folder. Copy that to this site, and pass {example}")
    if model == LOCAL:
        raise make_refusal(
            config,
            "the job's model is a user's own code, which a job cannot make a site run. Copy that code to this site, "
            f"and pass {flag('model', 'MODULE:FUNCTION')}, or run the first site's script",
        )
    for name in ("optimizer", "schedule"):
        if adopted.get(name) == LOCAL:
            raise make_refusal(
                config, f"the job's {name} is a user's own code. Copy the first site's script, and run it here"
            )


def make_refusal(config: Config, problem: str) -> UsageError:
    """Return the error for a `problem` that keeps the site of `config` out of its job."""
    return UsageError(f"The site {config.parallel.site} cannot join {config.parallel.join}: {problem}.")
