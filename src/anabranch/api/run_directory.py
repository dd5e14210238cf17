"""The run directory of `fit`: creating or reopening it, and restoring the settings of a resumed run."""

from collections.abc import Collection
from pathlib import Path

from anabranch.errors import UsageError, flag
from anabranch.simulation.cluster import Cluster, to_toml
from anabranch.simulation.cluster.toml import matches_saved_cluster
from anabranch.training.config.kinds import PUBLISHED_OPTIONS
from anabranch.training.config.resolution import SHORT_RUN_STRATEGY
from anabranch.training.config.schema import (
    GROUP_OF,
    OPTION_DECLARATIONS,
    STORED_FACTS,
    Config,
)
from anabranch.training.device import warn_if_device_changed
from anabranch.training.resume import (
    adopt_changes,
    check_resumable,
    check_same_settings,
    inherit_settings,
    list_changeable,
    relocate_backups,
)
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.fields import DefaultInt
from anabranch.utils.files import write_text

_PLACEMENT = "# tasks_per_node = "  # A comment, so that the stored file remains a valid cluster file.


def inherit_stored_settings(config: Config, given: Collection[str] = PUBLISHED_OPTIONS) -> Config:
    """Return `config` with its automatic settings replaced by the values that the resumed run used.

    If the run directory holds no run, return `config` unchanged. A site also keeps the job's options that are not
    `given`, since it may have adopted them.
    """
    if config.run.out is None or not (directory := RunDirectory(Path(config.run.out))).config.is_file():
        return config
    stored = relocate_backups(directory.read_config(), directory)
    excluded = {"processes", "max_seconds"}
    if stored.parallel.join is not None:
        adopted = [name for name in PUBLISHED_OPTIONS if name not in given]
        config = config.with_options(**{name: stored[name] for name in adopted})
    if stored.parallel.strategy != SHORT_RUN_STRATEGY:  # The default never stands for another one.
        excluded.add("strategy")
    names = [name for name in OPTION_DECLARATIONS if GROUP_OF[name] != "data" and name not in excluded]
    names += STORED_FACTS
    omitted = [name for name in ("accumulate", "seed") if isinstance(config[name], DefaultInt)]
    config = config.with_options(**{name: stored[name] for name in omitted})
    config = adopt_changes(directory, inherit_settings(config, stored, names), stored)
    is_limited = stored.training.epoch_limit is not None and list_changeable(directory, stored, config)
    if is_limited and isinstance(config.training.epochs, DefaultInt):  # Omitting it is no wish for another length.
        config = config.with_options(epochs=int(stored.training.epochs))
    return config.with_options(defaults="plain", strategy=str(config.parallel.strategy))


def open_fit_directory(
    config: Config, cluster: Cluster | None = None, tasks_per_node: int | None = None, *, resume: bool
) -> RunDirectory | None:
    """Create or reopen the run directory. Return None if the run writes no files.

    Args:
        config: Resolved configuration.
        cluster: Simulated cluster, whose description is stored with the run.
        tasks_per_node: Number of ranks on each node of `cluster`, which is stored with it.
        resume: Whether an existing run may be resumed.
    """
    if config.run.out is None:
        if resume:
            raise UsageError(
                "resume=True requires out=DIRECTORY. Pass the directory of the run that you want to resume."
            )
        return None
    folder = RunDirectory(Path(config.run.out))
    if resume and folder.config.is_file():
        check_same_settings(folder, config, may_change=True)
        warn_if_device_changed(folder, config)
        _check_cluster(folder, cluster, augmented=config.data.augment is not None)
        if cluster:
            _check_placement(folder, tasks_per_node)
        check_resumable(folder)
    else:
        folder.create(config)
        if cluster:
            placement = f"{_PLACEMENT}{tasks_per_node}\n" if tasks_per_node else ""
            write_text(folder.cluster, placement + to_toml(cluster))
    return folder


def _check_placement(folder: RunDirectory, tasks_per_node: int | None) -> None:
    first_line = folder.cluster.read_text(encoding="utf-8").partition("\n")[0]
    stored = first_line.removeprefix(_PLACEMENT) if first_line.startswith(_PLACEMENT) else "None"
    if stored != str(tasks_per_node):
        raise UsageError(
            f"The run in {folder.path} was started with tasks_per_node={stored}, not {tasks_per_node}. Resume it with "
            f"the same value, or choose another {flag('out')}."
        )


def _check_cluster(folder: RunDirectory, cluster: Cluster | None, *, augmented: bool) -> None:
    stored = folder.cluster.exists()
    same = (
        matches_saved_cluster(cluster, folder.cluster, augmented=augmented)
        if cluster and stored
        else not (cluster or stored)
    )
    if not same:
        origin = f"on a different simulated cluster (see {folder.cluster})" if stored else "without a simulated cluster"
        raise UsageError(
            f"The run in {folder.path} was started {origin}. Resume it with the same cluster argument, or choose "
            f"another {flag('out')}."
        )
