"""The Python function `anabranch.compare`, which wraps the `anabranch compare` command.

It converts keyword arguments to command-line options, and the flags in messages back to keyword arguments.
"""

import hashlib
import itertools
import os
import re
import reprlib
import tempfile
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, get_args, get_type_hints

import numpy as np
import pandas as pd
import torch
from rich.console import Console
from torch import nn
from typeguard import TypeCheckError, check_type

from anabranch.api.inputs import FitInputs
from anabranch.api.options import build_fit_config
from anabranch.data import Source
from anabranch.data.program.loader import batch_size_of
from anabranch.data.tables.frames import features_of, is_frame
from anabranch.errors import (
    AnabranchError,
    DataError,
    Interrupted,
    UsageError,
    flag,
    unknown_name,
    using_python_option_names,
)
from anabranch.experiments.comparison.objects import ModelSource, RunObjects, names_language_model
from anabranch.experiments.comparison.options import STRATEGIES, WORKERS, CompareArguments, default_config
from anabranch.experiments.comparison.result import Comparison, make_comparison
from anabranch.experiments.comparison.runner import run_comparison, time_comparison
from anabranch.experiments.comparison.setup import TERMS, Setup, make_setup
from anabranch.experiments.comparison.terms import PER_RUN_OPTIONS
from anabranch.experiments.comparison.winner import find_fit_arguments
from anabranch.experiments.output import write_html_report
from anabranch.objectives import Loss
from anabranch.simulation.cluster.units import format_link_option
from anabranch.strategies.registry.declaration import rule_of
from anabranch.strategies.registry.parser import Strategies, list_strategies, split_keywords
from anabranch.training.build import call_without_weights
from anabranch.training.config.arguments import parse
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.utils.files import check_local_path, make_folder, replacing
from anabranch.utils.formatting import quote_csv_field, split_names
from anabranch.utils.notices import Notice
from anabranch.utils.option_names import resolve_alias
from anabranch.utils.output import print_plain
from anabranch.utils.platforms import delete_file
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
                delete_file(path, missing_ok=True)
                if created:
                    folder.rmdir()


def _with_declared_categories(settings: dict[str, Any], data: Any) -> dict[str, Any]:
    """Add a DataFrame's `category` columns of numbers to the option `categorical`, because a CSV file has no dtypes."""
    frame = features_of(data)
    if not is_frame(frame):
        return settings
    assigned = {option: split_names(settings.get(option, "")) for option in ("numeric", "ignore", "target", "labels")}
    names = [
        str(name)
        for name, dtype in frame.dtypes.items()
        if isinstance(dtype, pd.CategoricalDtype)
        and dtype.categories.dtype.kind in "iuf"
        and not any(str(name) in columns for columns in assigned.values())
    ]
    listed = dict.fromkeys([*split_names(settings.get("categorical", "")), *names])
    return settings | {"categorical": ",".join(map(quote_csv_field, listed))} if names else settings


def _to_storable(data: Any) -> tuple[pd.DataFrame | dict[str, Any], dict[str, str]]:
    if isinstance(data, pd.DataFrame):
        return data, {"header": "yes"}
    if isinstance(data, np.ndarray | torch.Tensor):
        features = _to_array(data, "x")
        if features.dtype.kind not in "biuf":
            raise DataError(f"x has the non-numeric dtype {features.dtype}. Pass a numeric array or a DataFrame.")
        return {"x": features}, {"labels": "none"}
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
            delete_file(partial)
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
    name: hint
    for group in set(GROUP_OF.values())
    for name, hint in get_type_hints(_HINTS[group]).items()
    if name != "custom_options"
} | _COMPARE_OPTIONS
_FLAG = r"(?<![\w/-])--(?P<name>[a-z][a-z-]*)(?: (?P<value>\d+(?:\.\d+)?|mpi|simulated|best|dbn|auto|time)\b)?"


@with_default_modes
def compare(
    data: Any = "digits",
    strategies: Strategies = STRATEGIES,
    *,
    model: ModelSource | None = None,
    test: Source | None = None,
    validation: Source | None = None,
    loss: Loss | None = None,
    workers: int = WORKERS,
    out: str | os.PathLike[str] | None = None,
    progress: bool = True,
    **options: Any,
) -> Comparison:
    """Tune several strategies with the same budget and rank them, as `anabranch compare` does.

    Each strategy tunes its learning rate on a validation set and then trains with several seeds. Strategies are ranked
    by the time they need to reach a target test error, or a target test loss if the model has no error rate. A single
    process is always included as the baseline. By default the runs are simulated on a virtual cluster.

    With Python objects, such as a module, a loss or a strategy object, the runs execute one after another in this
    process. Otherwise each run is a process of its own.

    Args:
        data: Training data of any kind that `fit` accepts.
        strategies: A list of strategy names, classes and objects, or a dict that maps labels to them. A name may be
            followed by its own command-line options, as in `"averaging --every 16"`. A name or a class may be paired
            with keywords, as in `("averaging", {"every": 16})`. An object gets the comparison's optimizer
            settings, unless it was created with a `rule`. Its learning rate is tuned in either case.
        model: A function without arguments that builds the module, a module, or a model name. The function is called
            with the global RNGs set to each seed. Only copies of the module are trained. Default: "mlp".
        test: Test data, as in `fit`.
        validation: Data on which learning rates are tuned. Default: `validation_fraction` of the training set.
        loss: Loss function, as in `fit`.
        workers: Number of workers for each strategy. With the option `sites`, the default is one per site.
        out: Output directory. Repeating a call with the same directory resumes it. Default: a new directory in `runs`.
        progress: Whether to print progress.
        **options: Any other option of `anabranch compare`, such as `epochs=5` or `cluster="ethernet-1g"`, and these
            arguments of `fit`: `optimizer`, `scheduler`, `collate_fn`, `metrics`, `cache`, `steps_per_epoch`,
            `class_weight` and `sample_weight`. Tuning scales all rates of an `optimizer` function by one factor. With
            `timing_only=True`, strategies are ranked by predicted run time, without training or writing results.

    Returns:
        The ranking and a recommendation. Print it to see both. Its `fit_arguments` method returns the winner.

    Raises:
        UsageError: An option is invalid, or `out` holds a different comparison.
        DataError: The data cannot be used.
        Interrupted: The comparison was stopped, for example by Ctrl-C. Finished runs are kept.
        AnabranchError: A training run failed.

    Example:
        >>> import anabranch
        >>> from torch import nn
        >>> strategies = ["allreduce", anabranch.strategies.DiLoCo(every=4)]
        >>> result = anabranch.compare(
        ...     "digits", strategies, model=lambda: nn.Linear(64, 10), epochs=1, timing_only=True, progress=False
        ... )
        >>> sorted(row.strategy for row in result.ranking)
        ['DiLoCo(every=4)', 'allreduce', 'one process']
    """
    if isinstance(data, nn.Module) or (callable(data) and not hasattr(data, "__getitem__")):
        raise UsageError(
            f"The first argument of compare is the data, but got {type(data).__name__}. Pass the model by keyword: "
            "compare(data, strategies, model=...)."
        )
    entries = [split_keywords(entry)[0] for _, entry in list_strategies(strategies)]
    to_python = partial(_in_python, strategies=",".join(entry for entry in entries if isinstance(entry, str)))
    arguments = _take_objects(
        options := {name: resolve_alias(name, x) for name, x in options.items()} | {"test": test, "loss": loss}
    )
    settings = _convert_options({"workers": workers, "out": out, **options})
    has_objects = (
        bool(arguments)
        or validation is not None
        or not (isinstance(model, str | None) and _is_storable(data) and all(isinstance(x, str) for x in entries))
    )
    settings |= {"model": model} if isinstance(model, str) else {}
    console = Console(force_jupyter=False, quiet=not progress)
    check_local_path(out or "", flag("out"))
    folder = None if settings.get("timing_only") else Path(settings.get("out") or _default_folder())

    def show_status(text: str) -> None:
        print_plain(console, to_python(text))

    try:
        with ExitStack() as stack:
            stack.enter_context(printing_status(show_status))
            stack.enter_context(_showing_notices_once())
            objects = None
            # An array of token ids may map a huge file, so it is not stored for other processes.
            if has_objects or (names_language_model(model) and isinstance(data, np.ndarray | torch.Tensor)):
                arguments["data"] = os.fspath(data) if isinstance(data, os.PathLike) else data
                model = _make_arguments(settings).model.model if model is None else model
                objects = RunObjects(model, validation, arguments)
                command = _make_object_arguments(objects.inputs, entries, settings)
            else:
                store = folder or Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
                settings = _with_declared_categories(settings, data)
                command = _make_arguments(
                    stack.enter_context(staged_data_options(data, store, store / TERMS)) | settings
                )

            def run() -> Comparison:
                return _compare(make_setup(command, folder, strategies, objects), folder, console)

            return call_without_weights(run) if folder is None and objects is None else run()
    except AnabranchError as error:
        resume_hint = f"Stopped. Finished runs are kept. To resume, repeat the call with out={str(folder)!r}."
        error.args = (resume_hint if isinstance(error, Interrupted) and folder else to_python(error.in_python()),)
        raise


@contextmanager
def _showing_notices_once() -> Iterator[None]:
    """Return a context in which a notice is shown only once, although every run issues it."""
    show, shown = warnings.showwarning, set[str]()

    def show_once(message: Warning | str, category: type[Warning], *details: Any) -> None:
        if not (issubclass(category, Notice) and str(message) in shown):
            shown.add(str(message))
            show(message, category, *details)

    warnings.showwarning = show_once  # type: ignore[assignment]
    try:
        yield
    finally:
        warnings.showwarning = show


def _compare(setup: Setup, folder: Path | None, console: Console) -> Comparison:
    if folder is None:
        return replace(time_comparison(setup), arguments=find_fit_arguments(setup, None))
    study = run_comparison(setup, folder, console)
    logger.info(f"Results are in {folder}")
    write_html_report(folder)
    result = make_comparison(study, folder)
    rates = {name: outcome.rate for name, outcome in study.results.items()}
    return replace(
        result, answer=_in_python(result.answer, ",".join(rates)), arguments=find_fit_arguments(setup, rates)
    )


def _take_objects(options: dict[str, Any]) -> dict[str, Any]:
    """Remove the arguments that no command line can express from `options`, and return them as `FitInputs` fields."""
    names = ["test", "loss", "scheduler", "collate_fn", "metrics", "cache", "steps_per_epoch"]
    names += [name for name in ("optimizer", "class_weight", "sample_weight") if not isinstance(options.get(name), str)]
    taken = {"weights" if name == "sample_weight" else name: options.pop(name, None) for name in names}
    if not (taken.get("optimizer") is None or callable(taken["optimizer"])):
        raise UsageError(
            f"Unsupported optimizer type {type(taken['optimizer']).__name__}. Every run needs its own optimizer, so "
            "pass a name, or a function such as lambda model: torch.optim.AdamW(model.parameters())."
        )
    return {name: value for name, value in taken.items() if value is not None and value is not False}


def _is_storable(data: Any) -> bool:
    """Return whether `data` is a name, a path, or arrays or a table that can be saved for other processes."""
    if isinstance(data, tuple | list):
        return len(data) == 2 and not isinstance(data[0], Mapping | tuple)
    return isinstance(data, str | os.PathLike | pd.DataFrame | np.ndarray | torch.Tensor)


def _make_object_arguments(
    inputs: FitInputs, strategies: Sequence[Any], settings: Mapping[str, Any]
) -> CompareArguments:
    """Return the options of a comparison whose runs use the Python objects `inputs`."""
    described = {name: value for name, value in inputs.to_options().items() if value is not None}
    described.pop("test_data", None)  # The comparison identifies `test` by a checksum, like the other objects.
    # The runs take turns, so each may use all cores, as in `fit`.
    defaults: dict[str, Any] = {"threads": None, "batch_size": batch_size_of(inputs.data)}
    if inputs.scheduler is not None:
        defaults |= {"schedule": "constant", "warm_up": 0}  # A named model may have a schedule of its own.
    command = _make_arguments({**defaults, **settings, **described})
    # Reject what `fit` rejects. Its learning rate is the only one, but here it is the first of the search.
    shared = {name: value for name, value in settings.items() if name in GROUP_OF and name not in PER_RUN_OPTIONS}
    with using_python_option_names():
        build_fit_config(inputs, {"target": None} | shared)
        for strategy in strategies if inputs.optimizer is not None else ():
            if rule_of(strategy) and not isinstance(strategy, type):
                build_fit_config(replace(inputs, strategy=strategy), {"target": None})
    return command


def _default_folder() -> Path:
    base = time.strftime("runs/comparison-%Y%m%d-%H%M%S")
    return next(path for n in itertools.count() if not (path := Path(f"{base}-{n}" if n else base)).exists())


def _convert_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the options that are None, and convert the others to the types of the command line."""
    for name in options.keys() - _TYPES.keys():
        raise unknown_name("option", name, _TYPES)
    return {name: _convert_value(name, value) for name, value in options.items() if value is not None}


def _convert_value(name: str, original: Any) -> Any:
    value, hint = original, _TYPES[name]
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    elif isinstance(value, np.generic):
        value = value.item()
    elif isinstance(value, list | tuple) and all(isinstance(item, str) for item in value):
        value = ",".join(value)
    if name in ("bandwidth", "latency") and type(value) in (int, float):
        value = format_link_option(name, value)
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
    first = ("preset", "config", "model", "target")
    sources = [f"--{name}={settings[name]}" for name in first if name in settings]
    start = parse(sources, "anabranch compare", "", CompareArguments, default_config())
    changed = start.with_options(**{name: value for name, value in settings.items() if name not in _COMPARE_OPTIONS})
    return replace(changed, **{name: value for name, value in settings.items() if name in _COMPARE_OPTIONS})


def _in_python(message: str, strategies: str) -> str:
    """Reword an error `message` for Python callers, replacing command-line flags with keyword arguments.

    Flags in per-strategy options and in quoted commands are left unchanged.
    """
    verbatim = [re.escape(" ".join(strategy.split())) for strategy in strategies.split(",") if "--" in strategy]
    pattern = "|".join([*verbatim, "[Ii]ts command was.*", _FLAG])
    return re.sub(pattern, _flag_to_keyword, message).replace("anabranch compare", "anabranch.compare")


def _flag_to_keyword(match: re.Match[str]) -> str:
    name, value = (match["name"] or "").replace("-", "_"), match["value"]
    if name not in _TYPES:
        return match[0]
    return name if value is None else f"{name}={value if value[0].isdigit() else repr(value)}"
