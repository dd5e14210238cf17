"""Conversion between a `Config` and TOML tables, for `config.toml`, user files and presets."""

import dataclasses
from pathlib import Path
from typing import Any

import tomli_w

from anabranch.errors import UsageError, unknown_name
from anabranch.migrations.config import FORMAT, upgrade_config
from anabranch.sites import is_relay_address
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX, ModelDescription
from anabranch.training.config.parallel import AUTOMATIC_SWITCHES
from anabranch.training.config.schema import GROUPS, Config
from anabranch.utils.fields import is_unset_switch
from anabranch.utils.option_names import resolve_alias
from anabranch.utils.toml import dump_dataclass, read_tables, update_dataclass

CUSTOM_TABLE = "strategy_options"
"""The table that holds the options of a user's strategy. It is written only if one of them is set."""

_PCD = {"persistent": True, "batch_size": 100, "momentum": 0.0, "weight_cost": 0.0, "bias_start": "data"}
_MELCHIOR: dict[str, dict[str, Any]] = {  # Follows PyDeep, the library of Melchior, Fischer & Wiskott 2016.
    "data": {"data": "mnist", "binarise": "threshold"},
    "model": {"model": "dbn:784-16", "initial_std": 0.2},
    "training": _PCD | {"epochs": 50, "learning_rate": 0.01, "centred": True, "likelihood_each": 5},
    "finetuning": {"finetune_epochs": 0},
}

PRESETS: dict[str, dict[str, Any]] = {
    "melchior": _MELCHIOR,
    "melchior-plain": _MELCHIOR | {"training": _MELCHIOR["training"] | {"centred": False}},
    # The RBM and data of Salakhutdinov & Murray 2008, with different training hyperparameters.
    "mnist-rbm": {
        "data": {"data": "mnist", "binarise": "sampled"},
        "model": {"model": "dbn:784-500"},
        "training": _PCD
        | {"centred": True, "gibbs_steps": 5, "weight_cost": 0.00005, "likelihood_each": 20}
        | {"epochs": 120, "learning_rate": 0.05, "schedule": "linear"},
        "finetuning": {"finetune_epochs": 0},
    },
    # De Filippo De Grazia, Stoianov & Zorzi 2012: 784-500-500-2000, minibatches of 125, 50 epochs a layer as in Hinton
    # & Salakhutdinov 2006, fine-tuning on one processor. The paper does not specify the fine-tuning method. It stops on
    # convergence, whereas this preset uses a fixed number of epochs. See docs/papers/degrazia2012.md.
    "degrazia": {
        "model": {"model": "dbn:784-500-500-2000"},
        "training": {"epochs": 50, "batch_size": 125, "tolerance": 0.003},
        "finetuning": {
            "finetune_epochs": 30,
            "finetune_batch_size": 125,
            "finetune_learning_rate": 0.3,
            "finetune_dropout": 0.2,
            "finetune_workers": "one",
        },
    },
}
_PAPERS_WITHOUT_PRESET = ("ma2014", "alowaisheq2015", "dean2012", "chilimbi2014", "coates2013", "dziwulski2016")


OPTIMIZER_FUNCTION = f"{PYTHON_OBJECT_PREFIX}function"


class ReplacedOptimizer(str):
    """The name of an optimizer that a user's function replaces. `config.toml` has `OPTIMIZER_FUNCTION` instead."""

    __slots__ = ()


def load_preset(name: str) -> Config:
    """Return the config of the preset `name`."""
    if name.lower() not in PRESETS:
        if page := next((each for each in _PAPERS_WITHOUT_PRESET if name.lower() in (each, each[:-4])), None):
            raise UsageError(f"There is no preset {name}. docs/papers/{page}.md has the command for that system.")
        raise unknown_name("preset", name, PRESETS)
    return apply_tables(Config(), PRESETS[name.lower()], f"preset {name}")


def read_toml(path: Path, base: Config, *, with_out: bool = True) -> Config:
    """Return `base` updated with the options in a TOML file that has the format of `config.toml`.

    A file that has all tables is taken to be a stored run. If `with_out` is false, it is the pattern for a new run,
    which does not get what belongs to that one.
    """
    tables = _read_current_tables(path)
    is_stored_run = all(isinstance(tables.get(name), dict) for name in GROUPS)
    if is_stored_run and not with_out:
        tables["data"].pop("reader", None)
        if path.with_name("environment.json").exists():
            tables["run"].pop("out", None)
        if is_relay_address(tables["parallel"].get("join")):
            tables["parallel"].pop("site", None)  # The name came from that run's token.
    if is_stored_run and with_out and tables["training"].get("optimizer") == OPTIMIZER_FUNCTION:
        del tables["training"]["optimizer"]
        config = apply_tables(base, tables, str(path))
        unused = with_model_defaults(base, config.model.model).training.optimizer
        return config.with_options(optimizer=ReplacedOptimizer(unused))
    return apply_tables(base, tables, str(path))


def _read_current_tables(path: Path) -> dict[str, Any]:
    try:
        return upgrade_config(read_tables(path, "configuration"))
    except ValueError as error:
        raise UsageError(f"{path} {error}. Upgrade it.") from error


def list_file_options(path: Path) -> set[str]:
    """Return the names of the options that the valid TOML file at `path` sets."""
    tables = _read_current_tables(path)
    return {name for group in GROUPS for name in tables.get(group, {})}


def apply_tables(config: Config, tables: dict[str, Any], source: str) -> Config:
    """Return `config` updated from the parsed TOML sections `tables`, after validating option names and types.

    `source` identifies the origin of the values in error messages.
    """
    changes = {}
    for name, table in tables.items():
        if name == CUSTOM_TABLE:
            continue
        if name not in GROUPS:
            raise unknown_name(f"table in {source}", name, (*GROUPS, CUSTOM_TABLE))
        values = {key: resolve_alias(key, x) for key, x in table.items()} if isinstance(table, dict) else table
        changes[name] = update_dataclass(getattr(config, name), values, source, name)
    if CUSTOM_TABLE in tables:
        custom = tables[CUSTOM_TABLE]
        if not (isinstance(custom, dict) and all(isinstance(value, int | float | str) for value in custom.values())):
            raise UsageError(f"{source}: [{CUSTOM_TABLE}] must be a table of numbers, booleans and text, not {custom}.")
        changes["parallel"] = changes.get("parallel", config.parallel).with_custom_options(custom)
    return dataclasses.replace(config, **changes)


def to_toml_tables(config: Config) -> dict[str, dict[str, Any]]:
    """Return `config` as the tables of `config.toml`, omitting options that are None."""
    tables = {name: dump_dataclass(getattr(config, name)) for name in GROUPS}
    if config.training.epoch_limit is None:
        del tables["training"]["epochs"]  # a stored value would count as a limit
    if isinstance(config.training.optimizer, ReplacedOptimizer):
        tables["training"]["optimizer"] = OPTIMIZER_FUNCTION
    # A stored false would turn off a switch that is automatic.
    for name in AUTOMATIC_SWITCHES:
        if is_unset_switch(tables["parallel"][name]):
            del tables["parallel"][name]
    custom = tables["parallel"].pop("custom_options", None)
    return tables | ({CUSTOM_TABLE: dict(custom)} if custom else {})


def to_toml(config: Config) -> str:
    """Return the text of `config.toml`."""
    return tomli_w.dumps({"format": FORMAT, **to_toml_tables(config)})


def with_model_defaults(config: Config, model: str, target: str | None = None) -> Config:
    """Return `config` with the default training options for the architecture `model`, such as "lenet5".

    An MLP gets different defaults if a `target` column is set.
    """
    try:
        description = ModelDescription.parse(model)
    except UsageError:
        return config  # The error is reported when the model is built.
    if target and description.kind == "mlp":
        return config.with_options(scale="robust", schedule="cosine")
    return config.with_options(**description.training_defaults)
