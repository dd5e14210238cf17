"""The Python function `anabranch.compare`, which wraps the `anabranch compare` command.

It converts keyword arguments to command-line options, and the flags in messages back to keyword arguments.
"""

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
from anabranch.experiments.comparison.result import Comparison, make_comparison
from anabranch.experiments.comparison.runner import TERMS, run_comparison, time_comparison
from anabranch.experiments.output import write_html_report
from anabranch.training.config.arguments import parse
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.utils.fields import to_stored_options
from anabranch.utils.files import make_folder, replacing
from anabranch.utils.option_names import to_standard_name, to_stored_name
from anabranch.utils.output import print_plain
from anabranch.utils.status import logger, printing_status
from anabranch.utils.torch_modes import with_default_modes

STEM = "given-data"


@contextmanager
def staged_data_options(data: Any, folder: Path, marker: Path) -> Iterator[dict[str, Any]]:
    """Make `data` available to training subprocesses, and yield the options with which they load it.

    In-memory data is first saved to a file in `folder`.

    `marker` is the file whose existence shows that a comparison has started. If it exists on entry, the data must equal
    the stored copy. If it does not exist on exit, the copy is deleted.
    """
    if isinstance(data, str | os.PathLike):
        yield {"data": os.fspath(data)}
        return
    content, options = _to_storable(data)
    path = folder / f"{STEM}.{'npz' if isinstance(content, dict) else 'csv'}"
    created = not folder.exists()
    make_folder(folder)
    try:
        _store(content, path, must_match=marker.exists())
        yield {"data": str(path), **options}
    finally:
        if not marker.exists():
            with suppress(OSError):
                path.unlink(missing_ok=True)
                if created:
                    folder.rmdir()


def _to_storable(data: Any) -> tuple[pd.DataFrame | dict[str, Any], dict[str, str]]:
    if isinstance(data, pd.DataFrame):
        return data, {"header": "yes"}
    if isinstance(data, np.ndarray | torch.Tensor):
        features = _to_array(data, "x")
        if features.dtype.kind not in "biuf":
            raise DataError(f"x has the non-numeric dtype {features.dtype}. Pass a numeric array or a DataFrame.")
        return {"x": features}, {"labels": "none"}
    if not isinstance(data, tuple | list) or len(data) != 2:
        raise UsageError(
            f"Unsupported data type {type(data).__name__}. Pass a dataset name, a path, an array x, a pair (x, y) or a "
            "DataFrame."
        )
    x, y = data[0] if isinstance(data[0], pd.DataFrame) else _to_array(data[0], "x"), _to_array(data[1], "y")
    if len(x) != len(y):
        raise DataError(f"x has {len(x)} examples, but y has {len(y)} labels. Pass one label per example.")
    if pd.isna(y).any():
        raise DataError("y has missing labels. Remove the unlabeled examples.")
    if not isinstance(x, pd.DataFrame) and x.dtype.kind in "biuf":
        return {"x": x, "y": y.astype(str) if y.dtype == object else y}, {}
    if x.ndim != 2 or y.size != len(y):
        raise DataError(
            f"Cannot build a table from x of shape {x.shape} and y of shape {y.shape}. Pass a 2-D x with one row per "
            "example, and a 1-D y with one label per example."
        )
    table, name = pd.DataFrame(x), "label"
    while name in table.columns:
        name += "_"
    return table.assign(**{name: y.ravel()}), {"header": "yes", "labels": name}


def _to_array(values: Any, name: str) -> Any:
    with suppress(ValueError, TypeError):
        array = np.asarray(values.detach().cpu() if isinstance(values, torch.Tensor) else values)
        if array.ndim:
            return array
    raise DataError(
        f"Cannot convert {name} of type {type(values).__name__} to a dense array. Pass one row per example."
    )


def _store(content: pd.DataFrame | dict[str, Any], path: Path, *, must_match: bool) -> None:
    with replacing(path) as partial:
        with partial.open("wb") as file:
            if isinstance(content, dict):
                np.savez(file, **content)
            else:
                content.to_csv(file, index=False)
        if must_match and not (path.exists() and _hash_file(path) == _hash_file(partial)):
            partial.unlink()
            raise UsageError(
                f"{path.parent} holds a comparison on different data. Pass the same data to resume it, or set `out` to "
                "another directory."
            )


def _hash_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


_HINTS = get_type_hints(CompareArguments)
_COMPARE_OPTIONS = {name: hint for name, hint in _HINTS.items() if name not in get_type_hints(Config)}
_TYPES = {
    name: hint for group in set(GROUP_OF.values()) for name, hint in get_type_hints(_HINTS[group]).items()
} | _COMPARE_OPTIONS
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
    """Tune several strategies with the same budget and rank them, as `anabranch compare` does.

    Each strategy tunes its learning rate on a validation set and then trains with several seeds. Strategies are ranked
    by the time they need to reach a target test error. A single process is always included as the baseline. By default
    the runs are simulated on a virtual cluster.

    Args:
        data: A dataset name, a path, a pair of arrays `(x, y)`, an unlabeled array `x`, or a DataFrame. Arrays and
            DataFrames are copied to the output directory.
        strategies: Strategy names, each optionally followed by its own command-line options, such as `["allreduce",
            "averaging --every 16"]`.
        workers: Number of workers for each strategy.
        out: Output directory. Repeating a call with the same directory resumes it. Default: a new directory in `runs`.
        **options: Any other option of `anabranch compare`, such as `epochs=5` or `cluster="ethernet-1g"`. With
            `timing_only=True`, strategies are ranked by predicted run time, without training or writing results.

    Returns:
        The ranking and a recommendation. Print it to see both.

    Raises:
        UsageError: An option is invalid, or `out` holds a different comparison.
        DataError: The data cannot be used.
        Interrupted: The comparison was stopped, for example by Ctrl-C. Finished runs are kept.
        AnabranchError: A training run failed.

    Example:
        >>> import anabranch
        >>> strategies = ["allreduce", "averaging"]
        >>> result = anabranch.compare("digits", strategies, workers=4, timing_only=True)  # doctest: +SKIP
        >>> sorted(row.strategy for row in result.ranking)  # doctest: +SKIP
        ['allreduce', 'averaging', 'one process']
    """
    settings = _convert_options(
        {"strategies": strategies, "workers": workers, "out": out, **to_stored_options(options)}
    )
    to_python = partial(_in_python, strategies=settings.get("strategies", ""))
    console, folder = Console(force_jupyter=False), Path(settings.get("out") or _default_folder())

    def show_status(text: str) -> None:
        print_plain(console, to_python(text))

    try:
        if settings.get("timing_only"):
            with (
                tempfile.TemporaryDirectory() as temporary,
                staged_data_options(data, Path(temporary), Path(temporary, TERMS)) as data_options,
                printing_status(show_status),
            ):
                return time_comparison(_make_arguments(data_options | settings))
        with staged_data_options(data, folder, folder / TERMS) as data_options, printing_status(show_status):
            study = run_comparison(_make_arguments(data_options | settings), folder, console)
    except AnabranchError as error:
        resumes = isinstance(error, Interrupted) and not settings.get("timing_only")
        resume_hint = f"Stopped. Finished runs are kept. To resume, repeat the call with out={str(folder)!r}."
        error.args = (resume_hint if resumes else to_python(error.in_python()),)
        raise
    with printing_status(show_status):
        logger.info(f"Results are in {folder}")
        write_html_report(folder)
    return make_comparison(study, folder)


def _default_folder() -> Path:
    base = time.strftime("runs/comparison-%Y%m%d-%H%M%S")
    return next(path for n in itertools.count() if not (path := Path(f"{base}-{n}" if n else base)).exists())


def _convert_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the options that are None, and convert the others to the types of the command line."""
    for name in options.keys() - _TYPES.keys():
        raise unknown_name("option", name, map(to_standard_name, _TYPES))
    return {name: _convert_value(name, value) for name, value in options.items() if value is not None}


def _convert_value(name: str, original: Any) -> Any:
    value, hint = original, _TYPES[name]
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
    raise UsageError(f"{name} must be {_describe_type(hint)}, got {reprlib.repr(original)}.")


def _describe_type(hint: Any) -> str:
    if kinds := get_args(hint):
        return " or ".join(_describe_type(kind) for kind in kinds if kind is not type(None))
    return {int: "an integer", float: "a number", bool: "True or False", str: "a string"}.get(hint, repr(hint))


def _make_arguments(settings: Mapping[str, Any]) -> CompareArguments:
    # These options determine the defaults of the others, so they are parsed first.
    sources = [f"--{name}={settings[name]}" for name in ("preset", "config", "model", "target") if name in settings]
    start = parse(sources, "anabranch compare", "", CompareArguments, default_config())
    changed = start.with_options(**{name: value for name, value in settings.items() if name not in _COMPARE_OPTIONS})
    return dataclasses.replace(changed, **{name: value for name, value in settings.items() if name in _COMPARE_OPTIONS})


def _in_python(message: str, strategies: str) -> str:
    """Reword an error `message` for Python callers, replacing command-line flags with keyword arguments.

    Flags in per-strategy options and in quoted commands are left unchanged.
    """
    verbatim = [re.escape(" ".join(strategy.split())) for strategy in strategies.split(",") if "--" in strategy]
    pattern = "|".join([*verbatim, "[Ii]ts command was.*", _FLAG])
    return re.sub(pattern, _flag_to_keyword, message).replace("anabranch compare", "anabranch.compare")


def _flag_to_keyword(match: re.Match[str]) -> str:
    name, value = (match["name"] or "").replace("-", "_"), match["value"]
    if to_stored_name(name) not in _TYPES:
        return match[0]
    return name if value is None else f"{name}={value if value[0].isdigit() else repr(value)}"
