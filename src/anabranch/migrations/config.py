"""`config.toml` before it had a format number, and the definitions of jobs, which hold the same options.

Up to 0.8, the option `rules` selected how a run read its data and chose its defaults:

    rules      1       3, 4   5     6     7     8     9
    release    0.1.0   0.1    0.2   0.3   0.4   0.5   0.6 to 0.8
"""

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any, Literal

from anabranch.migrations.options import upgrade_options, upgrade_value

Tables = dict[str, Any]
Rules = Literal[1, 2, 3, 4, 5, 6, 7, 8, 9]
"""The values of `rules` in a stored `config.toml`."""
CURRENT_RULES: Rules = 9
"""The last of them."""

FORMAT = 1
_GROUPS = ("data", "model", "training", "finetuning", "parallel", "run")
_ARRAY_SUFFIXES = (".npz", ".npy", ".mat", ".h5", ".hdf5", ".hdf", ".pt", ".pth", ".safetensors")
_DILOCO = {  # the defaults of the papers, which runs did not store
    "diloco": {"every": 500, "outer_learning_rate": 0.7, "outer_momentum": 0.9},
    "streaming-diloco": {"every": 100, "outer_learning_rate": 0.4, "outer_momentum": 0.9},
}


def upgrade_config(stored: Tables) -> Tables:
    """Return the tables of a `config.toml` of any release, or of a user's file like it, without a format number.

    Values of the wrong type are left to the caller's checks. Raise a `ValueError` if the format is newer.
    """
    tables = dict(stored)
    if "format" in tables:
        if (number := tables.pop("format")) != FORMAT:
            raise ValueError(f"has format {number}, which needs a newer release of Anabranch")
        return tables
    groups = [name for name in _GROUPS if isinstance(tables.get(name), dict)]
    tables |= {name: upgrade_options(tables[name]) for name in groups}
    if len(groups) == len(_GROUPS):  # Only a run's own file has all tables.
        _write_out_defaults(tables, _find_rules(tables))
    elif "run" in groups and (rules := tables["run"].pop("rules", None)) in range(1, CURRENT_RULES) and rules != 2:
        tables["data"] = {"holdout": find_holdout(rules), **tables.get("data", {})}
    return tables


def _find_rules(tables: Tables) -> int:
    rules = tables["run"].pop("rules", 1)
    if rules != 2:
        return rules if isinstance(rules, int) else CURRENT_RULES
    # Up to 0.2, each release stored its own rules as 2. The options that it lacks show which it was.
    if "defaults" not in tables["training"]:
        return 3
    return 5 if "log_target" in tables["data"] else 4


def find_holdout(rules: int, data: str = "") -> str:
    """Return the way in which a run with these `rules` has chosen the test rows of its `data`."""
    if rules <= 5 or PurePath(data).suffix.lower() in _ARRAY_SUFFIXES:
        return "random"
    return "stratified" if rules < CURRENT_RULES else "content"


def _write_out_defaults(tables: Tables, rules: int) -> None:
    data, training, parallel = tables["data"], tables["training"], tables["parallel"]
    data.setdefault("holdout", find_holdout(rules, str(data.get("data"))))
    data.setdefault("reader", rules)
    if rules == 1 or "defaults" not in training:
        training["defaults"] = "plain"
    training.setdefault("matmul", "plain")
    if training.get("device") == "cuda" and parallel.get("backend") in ("mpi", "torch"):
        parallel.setdefault("allreduce", "ordered")
    if str(data.get("partition")).startswith("dirichlet"):
        parallel.setdefault("dirichlet_prior", "uniform")
    for name, value in _DILOCO.get(str(parallel.get("strategy")), {}).items():
        if rules <= (7 if name == "every" else 6):
            parallel.setdefault(name, value)
    if parallel.get("join") and parallel.get("order_site"):  # The job had left this to its second site.
        parallel.setdefault("split_batches", True)
    if parallel.get("join") and parallel.get("strategy") == "allreduce":  # Only a fixed number of sites had these.
        parallel.pop("overlap", None)
        if str(parallel.get("compress")).startswith("powersgd"):
            del parallel["compress"]


def had_other_scale(reader: int | None, scale: str) -> bool:
    """Return whether a run with this `reader` got another default than the `scale` of a repeated call."""
    return reader is not None and reader <= 4 and scale == "robust"


def upgrade_definition(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job's definition of format 1 as one of format 2. Its options and settings must be dictionaries."""
    options = upgrade_options(content["options"])
    preparation = content["preparation"]
    rules = options.pop("rules", CURRENT_RULES)
    options["holdout"] = find_holdout(rules if isinstance(rules, int) else CURRENT_RULES)
    if isinstance(preparation, dict) and not (preparation.get("kind") == "table" and "table" in preparation):
        options["holdout"] = "random"
    settings = {name: upgrade_value(name.split(" ")[0], value) for name, value in content["settings"].items()}
    return {**content, "format": 2, "options": options, "settings": settings}
