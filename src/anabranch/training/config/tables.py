"""Options as the tables of a TOML file: a run's own `config.toml`, a person's file, and the presets of papers."""

import dataclasses
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError, unknown_name
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import GROUPS, Config, RunOptions, TrainingOptions
from anabranch.utils.fields import to_stored_options
from anabranch.utils.toml import dump_dataclass, read_tables, update_dataclass

_PCD = {"persistent": True, "batch_size": 100, "momentum": 0.0, "weight_cost": 0.0, "bias_start": "data"}
_MELCHIOR: dict[str, dict[str, Any]] = {  # as PyDeep, the library of Melchior, Fischer & Wiskott 2016, has it
    "data": {"data": "mnist", "binarise": "threshold"},
    "model": {"model": "dbn:784-16", "initial_std": 0.2},
    "training": _PCD | {"epochs": 50, "learning_rate": 0.01, "centred": True, "likelihood_each": 5},
    "finetuning": {"finetune_epochs": 0},
}

PRESETS: dict[str, dict[str, Any]] = {
    "melchior": _MELCHIOR,
    "melchior-plain": _MELCHIOR | {"training": _MELCHIOR["training"] | {"centred": False}},
    # The machine and data of Salakhutdinov & Murray 2008, by a recipe of our own.
    "mnist-rbm": {
        "data": {"data": "mnist", "binarise": "sampled"},
        "model": {"model": "dbn:784-500"},
        "training": _PCD
        | {"centred": True, "gibbs_steps": 5, "weight_cost": 0.00005, "likelihood_each": 20}
        | {"epochs": 120, "learning_rate": 0.05, "schedule": "linear"},
        "finetuning": {"finetune_epochs": 0},
    },
    # De Filippo De Grazia, Stoianov & Zorzi 2012: 784-500-500-2000, minibatches of 125, 50 epochs a layer as in Hinton
    # & Salakhutdinov 2006, fine-tuning on one processor. The paper leaves the fine-tuning's method open,
    # but ends it by the error, where ours has a fixed length; docs/degrazia2012.md says more.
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


STORED = Config(training=TrainingOptions(steps="plain", products="plain"), run=RunOptions(rules=1))
"""What options a run has that its `config.toml` does not name: those of release 0.1.0."""


def preset(name: str) -> Config:
    """The options of a paper's experiment."""
    if name not in PRESETS:
        raise unknown_name("preset", name, PRESETS)
    return updated(Config(), PRESETS[name], f"preset {name}")


def read_toml(path: Path, base: Config, *, with_out: bool = True) -> Config:
    """`base`, changed by a file of tables like those of a run's `config.toml`.

    If it is that of a run of release 0.1.0, which names all options that there were, it is read by the rules of then.
    Without `with_out` the file in a run's folder does not name that folder.

    Raises:
        UsageError: no such file, no TOML, or an option that does not exist or has the wrong type.
    """
    tables = read_tables(path, "configuration")
    whole = tables.keys() >= set(GROUPS)
    if whole and isinstance(own := tables["run"], dict) and "rules" not in own:
        base = updated(base, {"run": {"rules": STORED.run.rules}}, str(path))
    elif whole and isinstance(own, dict) and own["rules"] == 2 and "steps" not in tables["training"]:
        own["rules"] = 3  # what 2 meant before runs had such an option
    if whole:  # of a run before there was a choice, unless it says otherwise
        base = base.changed(products=STORED.training.products)
    if whole and isinstance(data := tables["data"], dict) and str(data.get("deal")).startswith("dirichlet"):
        base = base.changed(dirichlet_prior="uniform")  # the partition of runs that do not store this option
    if whole and not with_out and isinstance(tables["run"], dict) and path.with_name("environment.json").exists():
        tables["run"].pop("out", None)
    return updated(base, tables, str(path))


def stored_config(path: Path) -> Config:
    """The options of the run whose `config.toml` this is."""
    return read_toml(path, STORED)


def updated(config: Config, tables: dict[str, Any], source: str) -> Config:
    """Return `config` with the values of `tables`, after checking every name and type. Errors name `source`."""
    changes = {}
    for name, table in tables.items():
        if name not in GROUPS:
            raise unknown_name(f"table in {source}", name, GROUPS)
        values = to_stored_options(table) if isinstance(table, dict) else table
        changes[name] = update_dataclass(getattr(config, name), values, source, name)
    return dataclasses.replace(config, **changes)


def tables(config: Config) -> dict[str, dict[str, Any]]:
    """Return the tables of `config.toml`. Options that are None are left out."""
    return {name: dump_dataclass(getattr(config, name)) for name in GROUPS}


def with_usual(config: Config, model: str, target: str | None = None) -> Config:
    """`config` with the options of training that suit `model`, as `--model` has it, and a table with a `target`."""
    try:
        kind = ModelDescription.parse(model).kind
    except UsageError:
        return config  # whoever builds the model says what is wrong
    if target and kind == "mlp":
        return config.changed(scale="standard", schedule="cosine")
    return config.changed(**ARCHITECTURES[kind].training) if kind in ARCHITECTURES else config
