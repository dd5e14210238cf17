"""Helpers for resuming a stored run: checking its settings, and locating its data and checkpoints.

`train`, `fit`, `simulate` and `compare` all resume in the same two steps. `inherit_settings` fills in the settings that
the user left unset with the values that the original run chose. `find_changed_settings` then lists the settings that
still differ, and the caller rejects them.
"""

import math
import operator
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from anabranch.backup import find_backups
from anabranch.data import SOURCES
from anabranch.errors import UsageError, flag
from anabranch.migrations.config import had_other_scale
from anabranch.strategies.registry.catalogue import CATALOGUE
from anabranch.training.checkpoint.format import TIME_LIMIT, find_time_limited_checkpoint, reopen_checkpoint
from anabranch.training.config.checks import trains_by_steps
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX, ModelDescription, resolve_tokenizer_name
from anabranch.training.config.parallel import expand_custom_options
from anabranch.training.config.schema import OPTION_DECLARATIONS, STORED_FACTS, Config
from anabranch.training.config.tables import OPTIMIZER_FUNCTION, ReplacedOptimizer
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.fields import DefaultFloat, DefaultInt, DefaultStr
from anabranch.utils.files import path_exists
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice

_RESOLVED_AT_START = ("dtype", "matmul", "server")  # a run stores the value that "auto" was resolved to
_DATA_PATHS = ("data", "test_data")
_SEARCHED_PARENTS = 4  # number of parent directories of a run against which a relative data path is tried


def load_run_config(directory: RunDirectory) -> Config:
    """Return the settings of a stored run, with the current location of its data."""
    if not (path_exists(directory.config) and directory.config.is_file()):
        raise UsageError(
            f"No run found in {directory.path}: config.toml is missing. Pass a run directory to {flag('resume')}."
        )
    config = directory.read_config()
    for name in _DATA_PATHS:
        config = _relocate_data(config, name, directory.path)
    return config


def relocate_backups(stored: Config, directory: RunDirectory) -> Config:
    """Return the `stored` settings of the run in `directory`, with the current location of its backups."""
    if stored.run.backup is None:
        return stored
    return stored.with_options(backup=find_backups(stored.run.backup, stored.parallel.site, directory.path))


def inherit_settings[C: Config](config: C, stored: Config | Mapping[str, Any], names: Iterable[str]) -> C:
    """Return `config` with unset or "auto" options taken from `stored`, the config of the run being resumed.

    Only the options in `names` are copied. Choosing again could give a different value, because timings vary and
    defaults change between releases.
    """
    inherited = {name: stored[name] for name in names if _should_inherit(name, config[name])}
    if had_other_scale(inherited.get("reader"), config.data.scale):
        inherited["scale"] = stored["scale"]
    return config.with_options(**inherited)


def _should_inherit(name: str, value: Any) -> bool:
    if name in STORED_FACTS:
        return name == "reader" or value == "auto"
    if name == "gibbs_steps":
        return isinstance(value, DefaultInt)
    return (
        value is None
        or isinstance(value, DefaultFloat | DefaultStr)
        or (name in (*_RESOLVED_AT_START, "defaults", "allreduce") and value == "auto")
    )


def find_changed_settings(
    stored: Mapping[str, Any],
    requested: Mapping[str, Any],
    equivalences: Mapping[str, Callable[[Any, Any], bool]] | None = None,
) -> list[str]:
    """Return the names of the settings whose `requested` values differ from those `stored` by the original run.

    A missing value counts as None.

    Args:
        stored: Settings of the original run.
        requested: Settings requested for resuming it.
        equivalences: Predicates of (stored value, requested value) that replace `==` for some names.
    """
    is_same: dict[str, Callable[[Any, Any], bool]] = dict.fromkeys(requested, operator.eq)
    is_same.update(equivalences or {})
    return [name for name, value in requested.items() if not is_same[name](stored.get(name), value)]


def resume_config(directory: RunDirectory, stored: Config, requested: Config) -> Config:
    """Return the config for `anabranch train --resume`: the `stored` config with the permitted changes applied.

    Only options that may change when a run is resumed are taken from `requested`.
    """
    has_function = isinstance(stored.training.optimizer, ReplacedOptimizer)
    if has_function or any(str(stored[name]).startswith(PYTHON_OBJECT_PREFIX) for name in OPTION_DECLARATIONS):
        raise UsageError(
            f"The run in {directory.path} uses Python objects that the command line cannot recreate. Resume it from "
            "Python, with anabranch.fit(..., out=..., resume=True)."
        )
    requested = adopt_changes(directory, requested, stored)
    check_same_settings(directory, requested, stored, may_change=True)
    out = requested.run.out
    if out != stored.run.out and Path(out or "") != directory.path:
        raise UsageError(
            f"{flag('out')} {out} cannot be combined with {flag('resume', directory.path)}, because a resumed run "
            f"writes to its original directory. Remove {flag('out')}."
        )
    resumable = [name for name, terms in OPTION_DECLARATIONS.items() if terms.resumable]
    changeable = list_changeable(directory, stored, requested)
    config = stored.with_options(**{name: requested[name] for name in (*resumable, *changeable)})
    if config["model_parallel"] == 1 and config["parallelism"] == stored["parallelism"] == "fsdp":
        config = config.with_options(parallelism=Config()["parallelism"])  # It would be rejected as having no effect.
    return config.with_options(
        **{name: requested[name] for name in _DATA_PATHS}, defaults=stored.training.defaults, out=str(directory.path)
    )


def list_changeable(directory: RunDirectory, stored: Config, requested: Config) -> list[str]:
    """Return the options of the plan that the run with the `stored` settings may change when it is resumed."""
    if stored.model.description.kind == "dbn" or directory.cluster.exists() or requested["balance"]:
        return []
    capabilities = requested.user_strategy or CATALOGUE.get(stored.parallel.strategy)
    if (capabilities and not trains_by_steps(capabilities)) or None in (stored["learning_rate"], stored["batch_size"]):
        return []
    has_function = isinstance(stored.training.optimizer, ReplacedOptimizer)  # That function sets the rate.
    has_fixed_batch = stored.parallel.split_batches and stored.parallel.join is None
    batch = [] if has_fixed_batch else ["batch_size", "accumulate"]
    return ["max_steps", "epochs", *batch, *([] if has_function else ["learning_rate"])]


def adopt_changes(directory: RunDirectory, requested: Config, stored: Config) -> Config:
    """Return `requested` with what the `stored` run has made of the same words, and a new seed as `order_seed`.

    The original seed stays, since it has also divided the data.
    """
    if (source := requested.model.init_from) and (stored.model.init_from or "").rpartition(":")[0] == source:
        requested = requested.with_options(init_from=stored.model.init_from)
    if stored.parallel.split_batches:
        requested = _adopt_split_batch(requested, stored)
    if requested.training.seed == stored.training.seed or not list_changeable(directory, stored, requested):
        return requested
    return requested.with_options(seed=stored.training.seed, order_seed=requested.training.seed)


def _adopt_split_batch(requested: Config, stored: Config) -> Config:
    """Return `requested` with the batch of the `stored` run, which splits it, unless the user changes that of a job.

    Only a new `accumulate` does so, because a `batch_size` alone is the way to save memory.
    """
    parallel = stored.parallel
    is_site = parallel.join is not None
    size = requested["batch_size"]
    if requested["accumulate"] == parallel.unused_accumulate:
        requested = requested.with_options(accumulate=stored["accumulate"])
    if size in (None, stored["batch_size"]):
        return requested
    if is_site and size != parallel.microbatch_size:
        if requested["accumulate"] != stored["accumulate"]:
            return requested.with_options(microbatch_size=parallel.microbatch_size and size)
        notice(
            f"The job splits its batches of {stored['batch_size'] * stored['accumulate']:,} examples, so "
            f"{flag('batch_size', size)} only limits what this site computes at once. To change the job's batch, pass "
            f"another {flag('accumulate')} too."
        )
    return requested.with_options(microbatch_size=size, batch_size=stored["batch_size"])


def keep_later_changes(directory: RunDirectory, requested: Config) -> Config:
    """Return `requested` without the values that a change of the plan has replaced, for a run that resumes by itself.

    A job's script still has the original options when it is started again.
    """
    stored = directory.read_config()
    replaced = [(name, old) for change in directory.read_changes() for name, (old, _) in change["options"].items()]
    names = sorted({name for name, old in replaced if old == requested[name] != stored[name]})
    if names:
        values = ", ".join(flag(name, stored[name]) for name in names)
        notice(f"The plan of this run was changed, so it continues with {values}. To undo that, use {flag('resume')}.")
    return requested.with_options(**{name: stored[name] for name in names})


def _rename_fields(stored: Config, requested: Config) -> Config:
    """Return `stored` with the fields of a user's strategy under their names in `requested`.

    They differ if an option has taken a field's name since the run started.
    """
    if not stored.parallel.custom_options:
        return stored
    names: dict[str, str] = {}
    current = dict(requested.parallel.custom_options or ())
    for name in requested.parallel.explicit_strategy_options():
        for takes in (each.takes for each in requested.all_capabilities if name in each.takes):
            names |= {other: name for other, field in takes.items() if field == takes[name] and other not in current}
    return replace(stored, parallel=stored.parallel.rename_custom_options(names))


def check_same_settings(
    directory: RunDirectory, requested: Config, stored: Config | None = None, *, may_change: bool = False
) -> None:
    """Raise if resuming with the `requested` settings would change the run's result.

    `stored` holds the original settings, and defaults to the run's `config.toml`. With `may_change`, the options of
    `list_changeable` may differ.
    """
    stored = _rename_fields(stored or directory.read_config(), requested)
    fixed = [name for name, terms in OPTION_DECLARATIONS.items() if not terms.resumable]
    equivalences: dict[str, Callable[[Any, Any], bool]] = {
        "data": _is_same_data,
        # A language model's run may lack the path of its test file.
        "test_data": lambda old, new: (old is None) == (new is None) or stored.model.description.is_language_model,
        "model": _is_same_model,
        "tokenizer": partial(_is_same_tokenizer, directory),
        "optimizer": lambda old, new: old == new or all(isinstance(each, ReplacedOptimizer) for each in (old, new)),
        **dict.fromkeys(_RESOLVED_AT_START, _is_same_or_auto),
    }
    old, new = (
        expand_custom_options({name: config[name] for name in fixed}) | {"epochs": config.training.epoch_limit}
        for config in (stored, requested)
    )
    old, new = dict.fromkeys(new) | old, dict.fromkeys(old) | new  # a custom strategy's options are absent unless set
    changeable = list_changeable(directory, stored, requested) if may_change else []
    for name in find_changed_settings(old, {k: x for k, x in new.items() if k not in changeable}, equivalences):
        before, after = (_format_setting(settings[name]) for settings in (old, new))
        started = f"without {flag(name)}" if before is None else f"with {flag(name)} {before}"
        resumed = "without it. Pass it again" if after is None else f"with {after}. Remove the option"
        raise UsageError(
            f"The run in {directory.path} was started {started}, and cannot be resumed {resumed}, or start a new run."
        )


def _format_setting(value: Any) -> Any:
    return OPTIMIZER_FUNCTION if isinstance(value, ReplacedOptimizer) else value


def _is_same_data(stored: Any, requested: Any) -> bool:
    # Files can move. Their content is compared when they are loaded.
    return stored == requested or (is_data_path(str(stored)) and is_data_path(str(requested)))


def _is_same_model(stored: Any, requested: Any) -> bool:
    # The user may repeat a plain "dbn", although the run has stored the name with its layer sizes.
    return stored == requested or ModelDescription.parse(requested).matches(ModelDescription.parse(stored))


def _is_same_tokenizer(directory: RunDirectory, stored: Any, requested: Any) -> bool:
    if stored == requested or None in (stored, requested):
        return bool(stored == requested)
    return resolve_tokenizer_name(str(directory.find_tokenizer(requested))) in (
        stored,
        directory.find_tokenizer(stored),
    )


def _is_same_or_auto(stored: Any, requested: Any) -> bool:
    return requested in (stored, "auto")


def check_same_workers(directory: RunDirectory, config: Config) -> None:
    """Raise if a run is resumed with a different number of workers, as when the launcher starts fewer ranks."""
    stored, requested = directory.read_config().parallel.workers, config.parallel.workers
    if stored != requested:
        raise UsageError(
            f"The run in {directory.path} was started with {format_count(stored, 'worker')}, and cannot be resumed "
            f"with {requested}. Use the same number of workers, or start a new run."
        )


def check_resumable(directory: RunDirectory) -> None:
    """Raise if another process is training the run, and warn if there is no checkpoint to resume from."""
    if not directory.summary.exists():
        with directory.lock():
            pass
    if not list_checkpoints(directory.checkpoints):
        outcome = "training starts again from the beginning"
        if directory.membership.is_file():
            outcome = "this site takes the state of another. If none has one, training starts again"
        notice(f"The run in {directory.path} has no checkpoint, so {outcome}.")


def describe_finished(directory: RunDirectory, *, is_joining: bool = False) -> str:
    """Return the message for a command that has found its run finished. `is_joining` tells that it is `join`."""
    text = f"The run in {directory.path} had already finished, so nothing is trained."
    if not is_joining:
        return text
    return (
        f"{text} If the job is extended, repeat this command once its first site has started. To join a new job, "
        f"{describe_fresh_start(directory.read_config())}."
    )


def describe_fresh_start(config: Config) -> str:
    """Return a phrase that tells how the site of `config` leaves its stored run behind."""
    return f"pass a new {flag('out')}" + (f" and a new {flag('backup')}" if config.run.backup else "")


def update_time_limit(directory: RunDirectory, seconds: float | None) -> None:
    """Change the time limit of a resumed run to `seconds`.

    If the new limit is longer, training continues from where the old limit stopped it. This reopens the first task that
    the old limit ended.

    Later tasks are discarded, because they were trained on that task's output. Call this before any rank reads a
    checkpoint. Every step can be repeated after a crash.
    """
    if not directory.config.exists():
        return
    stored = directory.read_config()
    old, new = (math.inf if limit is None else limit for limit in (stored.run.max_seconds, seconds))
    if new == old:
        return
    limit_checkpoint = find_time_limited_checkpoint(directory.checkpoints, old)
    if limit_checkpoint is None and (summary := directory.read_summary()):
        if new > old and any(task.get(TIME_LIMIT) for task in summary["tasks"]):
            notice(
                f"The run in {directory.path} cannot continue: the checkpoint at its time limit is missing or damaged. "
                "Start a new run."
            )
        return
    if (
        limit_checkpoint and new < old
    ):  # keep the stored limit, which identifies the checkpoint at which the task was stopped
        return
    with directory.lock():
        if limit_checkpoint:
            directory.delete_results()
            reopen_checkpoint(limit_checkpoint)
        directory.write_config(stored.with_options(max_seconds=None if new == math.inf else new))


def is_data_path(data: str) -> bool:
    """Return whether `data` names a file or folder, rather than a built-in dataset or a Python object."""
    return data not in SOURCES and not data.startswith(PYTHON_OBJECT_PREFIX)


def is_data_missing(config: Config) -> bool:
    """Return whether the settings name a data path that does not exist."""
    return is_missing_path(config.data.data)


def is_missing_path(data: str | None) -> bool:
    """Return whether `data` names a file or folder that does not exist."""
    return data is not None and is_data_path(data) and not _exists(Path(data))


def check_data_exists(config: Config) -> None:
    """Raise if the data of a stored run are no longer at the stored path."""
    for name in _DATA_PATHS:
        if is_missing_path(config[name]):
            raise UsageError(
                f"The run's {name.replace('_', ' ')} are no longer at {config[name]}. Pass their new location with "
                f"{flag(name)} PATH."
            )


def _relocate_data(config: Config, name: str, run_path: Path) -> Config:
    """Search near the run directory if the path in option `name` is gone, and return `config` with the path found.

    The stored path is tried relative to the run and its parents, and then the file name alone in and beside the run.
    """
    if not is_missing_path(data := config[name]):
        return config
    bases = [run_path, *run_path.absolute().parents[:_SEARCHED_PARENTS]]
    candidates = [base / data for base in bases if not Path(data).is_absolute()]
    candidates += [base / Path(data).name for base in bases[:2]]
    location = next(filter(_exists, candidates), None)
    if location is None:
        return config
    notice(f"{data} does not exist. Reading the data for {run_path} from {location} instead.")
    return config.with_options(**{name: str(location)})


def _exists(path: Path) -> bool:
    try:
        return path.expanduser().exists()
    except (OSError, RuntimeError):
        return False
