"""`anabranch.compare`: converts keyword arguments to the options of a comparison, and its messages back to keywords."""

import dataclasses
import hashlib
import itertools
import os
import re
import reprlib
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, get_args, get_type_hints

import numpy as np
import pandas as pd
import torch
from rich.console import Console
from typeguard import TypeCheckError, check_type

from anabranch.errors import AnabranchError, DataError, Interrupted, UsageError, unknown_name
from anabranch.experiments.comparison.options import STRATEGIES, WORKERS, CompareArguments, default_config
from anabranch.experiments.comparison.result import Comparison, of_study
from anabranch.experiments.comparison.runner import TERMS, run_comparison, time_comparison
from anabranch.experiments.output import write_page
from anabranch.training.config.arguments import parse
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.utils.fields import to_stored_options
from anabranch.utils.files import make_folder, replacing
from anabranch.utils.option_names import to_standard_name, to_stored_name
from anabranch.utils.output import say
from anabranch.utils.status import logger, printing_status
from anabranch.utils.torch_modes import with_default_modes

STEM = "given-data"


@contextmanager
def as_options(data: Any, folder: Path, begun: Path) -> Iterator[dict[str, Any]]:
    """The options by which a run reads `data`. A copy in `folder` stays only if the file `begun` is there in the end.

    Raises:
        UsageError: they are of no known kind, or not those of the comparison in `folder`.
        DataError: they are no examples with a label each.
    """
    if isinstance(data, str | os.PathLike):
        yield {"data": os.fspath(data)}
        return
    content, options = _content(data)
    path = folder / f"{STEM}.{'npz' if isinstance(content, dict) else 'csv'}"
    made = not folder.exists()
    make_folder(folder)
    try:
        _store(content, path, same=begun.exists())
        yield {"data": str(path), **options}
    finally:
        if not begun.exists():
            with suppress(OSError):
                path.unlink(missing_ok=True)
                if made:
                    folder.rmdir()


def _content(data: Any) -> tuple[pd.DataFrame | dict[str, Any], dict[str, str]]:
    if isinstance(data, pd.DataFrame):
        return data, {"header": "yes"}
    if isinstance(data, np.ndarray | torch.Tensor):
        alone = _array(data, "x")
        if alone.dtype.kind not in "biuf":
            raise DataError(f"x holds values of type {alone.dtype}: give numbers, or a DataFrame.")
        return {"x": alone}, {"labels": "none"}
    if not isinstance(data, tuple | list) or len(data) != 2:
        raise UsageError(
            f"data of type {type(data).__name__} cannot be used: give a name, a path, an array x, (x, y) or a "
            f"DataFrame."
        )
    x, y = data[0] if isinstance(data[0], pd.DataFrame) else _array(data[0], "x"), _array(data[1], "y")
    if len(x) != len(y):
        raise DataError(f"x has {len(x)} examples and y has {len(y)} labels: give one label for each.")
    if pd.isna(y).any():
        raise DataError("y has missing labels: leave those examples out.")
    if not isinstance(x, pd.DataFrame) and x.dtype.kind in "biuf":
        return {"x": x, "y": y.astype(str) if y.dtype == object else y}, {}
    if x.ndim != 2 or y.size != len(y):
        raise DataError(
            f"x of shape {x.shape} and y of shape {y.shape} make no table: give a row and a label for each example."
        )
    table, name = pd.DataFrame(x), "label"
    while name in table.columns:
        name += "_"
    return table.assign(**{name: y.ravel()}), {"header": "yes", "labels": name}


def _array(values: Any, name: str) -> Any:
    with suppress(ValueError, TypeError):
        found = np.asarray(values.detach().cpu() if isinstance(values, torch.Tensor) else values)
        if found.ndim:
            return found
    raise DataError(f"{name} of type {type(values).__name__} is no dense array: give one with a row for each example.")


def _store(content: pd.DataFrame | dict[str, Any], path: Path, *, same: bool) -> None:
    with replacing(path) as partial:
        with partial.open("wb") as file:
            if isinstance(content, dict):
                np.savez(file, **content)
            else:
                content.to_csv(file, index=False)
        if same and not (path.exists() and _sum(path) == _sum(partial)):
            partial.unlink()
            raise UsageError(f"{path.parent} holds a comparison of other data: give the same, or another out.")


def _sum(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


_HINTS = get_type_hints(CompareArguments)
_OWN = {name: hint for name, hint in _HINTS.items() if name not in get_type_hints(Config)}
_TYPES = {name: hint for group in set(GROUP_OF.values()) for name, hint in get_type_hints(_HINTS[group]).items()} | _OWN
_FLAG = r"(?<![\w/-])--(?P<name>[a-z][a-z-]*)(?: (?P<value>\d+(?:\.\d+)?|mpi|simulated|best|dbn|auto|time)\b)?"


@with_default_modes
def compare(
    data: Any = "digits",
    strategies: str | Sequence[str] = STRATEGIES,
    *,
    workers: int = WORKERS,
    out: str | os.PathLike[str] | None = None,
    **options: Any,
) -> Comparison:
    """Tune strategies with the same budget and rank them, as `anabranch compare` does.

    Args:
        data: a data set's name, a path, arrays `(x, y)` or `x`, or a DataFrame. The last two are copied into the
            folder.
        strategies: names, each perhaps with options of its own: `["allreduce", "averaging --every 16"]`.
        workers: of each strategy. One process always takes part as well.
        out: the folder; a new one in `runs` unless given. The same call with the same folder resumes.
        **options: those of the command, such as `epochs=5`, `cluster="ethernet-1g"` or `timing_only=True`.

    Raises:
        UsageError: an option is wrong, or another comparison is in `out`.
        DataError: the data cannot be used.
        Interrupted: by Ctrl-C; finished runs are kept.
        AnabranchError: a run failed.
    """
    given = _convert_options({"strategies": strategies, "workers": workers, "out": out, **to_stored_options(options)})
    spell = partial(_in_python, strategies=given.get("strategies", ""))
    console, folder = Console(force_jupyter=False), Path(given.get("out") or _default_folder())

    def tell(text: str) -> None:
        say(console, spell(text))

    try:
        if given.get("timing_only"):
            with (
                tempfile.TemporaryDirectory() as place,
                as_options(data, Path(place), Path(place, TERMS)) as read,
                printing_status(tell),
            ):
                return time_comparison(_make_arguments(read | given))
        with as_options(data, folder, folder / TERMS) as read, printing_status(tell):
            study = run_comparison(_make_arguments(read | given), folder, console)
    except AnabranchError as error:
        resumes = isinstance(error, Interrupted) and not given.get("timing_only")
        again = f"stopped; finished runs are kept: go on by the same call with out={str(folder)!r}."
        error.args = (again if resumes else spell(error.in_python()),)
        raise
    with printing_status(tell):
        logger.info(f"results in {folder}")
        write_page(folder)
    return of_study(study, folder)


def _default_folder() -> Path:
    base = time.strftime("runs/comparison-%Y%m%d-%H%M%S")
    return next(path for n in itertools.count() if not (path := Path(f"{base}-{n}" if n else base)).exists())


def _convert_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the options that are None, and convert the others to the types of the command line."""
    for name in options.keys() - _TYPES.keys():
        raise unknown_name("option", name, map(to_standard_name, _TYPES))
    return {name: _convert_value(name, value) for name, value in options.items() if value is not None}


def _convert_value(name: str, given: Any) -> Any:
    value, hint = given, _TYPES[name]
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    elif isinstance(value, np.generic):
        value = value.item()
    elif isinstance(value, list | tuple) and all(isinstance(item, str) for item in value):
        value = ",".join(value)
    kinds = get_args(hint) or (hint,)
    with suppress(TypeCheckError):
        check_type(value, hint)
        if bool in kinds or not isinstance(value, bool):  # to Python a bool is an int
            return float(value) if type(value) is int and float in kinds and int not in kinds else value
    raise UsageError(f"{name}={reprlib.repr(given)} does not fit: give {_describe_type(hint)}.")


def _describe_type(hint: Any) -> str:
    if kinds := get_args(hint):
        return " or ".join(_describe_type(kind) for kind in kinds if kind is not type(None))
    return {int: "a whole number", float: "a number", bool: "True or False", str: "text, as to the command"}.get(
        hint, repr(hint)
    )


def _make_arguments(given: Mapping[str, Any]) -> CompareArguments:
    sources = [
        f"--{name}={given[name]}" for name in ("preset", "config", "model", "target") if name in given
    ]  # of defaults
    start = parse(sources, "anabranch compare", "", CompareArguments, default_config())
    changed = start.changed(**{name: value for name, value in given.items() if name not in _OWN})
    return dataclasses.replace(changed, **{name: value for name, value in given.items() if name in _OWN})


def _in_python(sentence: str, strategies: str) -> str:
    """Replace flags by keyword names, except in a strategy's own options and in a quoted command."""
    kept = [re.escape(" ".join(one.split())) for one in strategies.split(",") if "--" in one]
    pattern = "|".join([*kept, "its command was .*", _FLAG])
    return re.sub(pattern, _keyword, sentence).replace("anabranch compare", "anabranch.compare")


def _keyword(match: re.Match[str]) -> str:
    name, value = (match["name"] or "").replace("-", "_"), match["value"]
    if to_stored_name(name) not in _TYPES:
        return match[0]
    return name if value is None else f"{name}={value if value[0].isdigit() else repr(value)}"
