"""The run directory of `fit`: creating or reopening it, and the decisions that a resumed run must repeat."""

from dataclasses import dataclass
from pathlib import Path

from safetensors import SafetensorError, safe_open
from torch import nn

from anabranch.errors import UsageError, flag
from anabranch.models.state import state_tensors
from anabranch.simulation.cluster import Cluster, to_toml
from anabranch.simulation.cluster.toml import is_kept
from anabranch.training.config.schema import (
    GROUP_OF,
    TERMS,
    Config,
)
from anabranch.training.device import tell_moved
from anabranch.training.resume import check_same_settings, inherit_settings, recover_checkpoints
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import write_text
from anabranch.utils.notices import notice


def as_decided(config: Config) -> Config:
    """Return `config` with the decisions of the stored run that it resumes, if there is one."""
    if config.run.out is None or not (directory := RunDirectory(Path(config.run.out))).config.is_file():
        return config
    names = [name for name in TERMS if GROUP_OF[name] != "data" and name not in ("processes", "max_seconds")]
    return inherit_settings(config, directory.read_config(), names).changed(steps="plain")


def run_folder(config: Config, cluster: Cluster | None = None, *, resume: bool) -> RunDirectory | None:
    """Create or reopen the run directory. Return None if the run writes no files.

    Args:
        config: the resolved settings.
        cluster: the simulated cluster, whose description is stored with the run.
        resume: whether an existing run may be resumed.
    """
    if config.run.out is None:
        if resume:
            raise UsageError("a run goes on where its folder is: give out, too.")
        return None
    folder = RunDirectory(Path(config.run.out))
    if resume and folder.config.is_file():
        check_same_settings(folder, config)
        tell_moved(folder, config)
        _check_cluster(folder, cluster, augmented=config.data.augment is not None)
        recover_checkpoints(folder)
    else:
        folder.create(config)
        if cluster:
            write_text(folder.cluster, to_toml(cluster))
    return folder


def _check_cluster(folder: RunDirectory, cluster: Cluster | None, *, augmented: bool) -> None:
    stored = folder.cluster.exists()
    same = is_kept(cluster, folder.cluster, augmented=augmented) if cluster and stored else not (cluster or stored)
    if not same:
        there = f"on another cluster (see {folder.cluster})" if stored else "on no cluster"
        raise UsageError(f"the run in {folder.path} is {there}: give cluster as it was then, or another {flag('out')}.")


@dataclass(frozen=True)
class Begun:
    """Behavior of an earlier release that a resumed run must keep.

    Attributes:
        alone: the parameters of its loss are not trained.
        counted: its integer targets [n] are class indices, whatever the network's output is.
    """

    alone: bool = False
    counted: bool = False


def as_begun(folder: RunDirectory, module: nn.Module) -> Begun:
    """Infer how the run in `folder`, if there is one, has trained `module`."""
    note = folder.read_data_note()
    return Begun(_read_tensor_names(folder) == set(state_tensors(module)), note is not None and note.sketch.classes > 0)


def _read_tensor_names(folder: RunDirectory) -> set[str]:
    """Return the names of the tensors in the most recently stored model."""
    if (path := folder.find_newest_model()) is None:
        return set()
    try:
        with safe_open(path, "pt") as file:
            return set(file.keys())
    except (OSError, SafetensorError):
        return set()  # loading the model reports the damage


def tell_spread_targets() -> None:
    """Warn that a run from release 0.1.0 broadcasts its targets against its outputs."""
    notice(
        "this run began under release 0.1.0, whose loss compares every output with every target, so that the network "
        "learns their mean: a new run compares each with its own."
    )
