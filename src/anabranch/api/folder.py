"""The folder of a run that a program began: what was decided there, by which release, and on which cluster."""

from dataclasses import dataclass
from pathlib import Path

from safetensors import SafetensorError, safe_open
from torch import nn

from anabranch.errors import UsageError, flag
from anabranch.models.state import state_tensors
from anabranch.simulation.cluster import Cluster, to_toml
from anabranch.simulation.cluster.toml import is_kept
from anabranch.training.checkpoint import MODEL, numbered
from anabranch.training.config.schema import (
    GROUP_OF,
    TERMS,
    Config,
)
from anabranch.training.config.tables import stored_config
from anabranch.training.device import tell_moved
from anabranch.training.folder import RunFolder
from anabranch.utils.fields import Usual
from anabranch.utils.files import write_text
from anabranch.utils.notices import notice


def as_decided(config: Config) -> Config:
    """`config`, of a run that goes on, with what was decided when it began: a measurement may come out otherwise now.

    Raises:
        UsageError: its file was damaged.
    """
    saved = RunFolder(Path(config.run.out)).config if config.run.out is not None else None
    if saved is None or not saved.is_file():
        return config
    then = stored_config(saved)
    left = [name for name in TERMS if config[name] is None or isinstance(config[name], Usual)]
    left = [name for name in left if GROUP_OF[name] != "data" and name not in ("processes", "max_seconds")]
    left += [name for name in ("server", "dtype", "products") if config[name] == "auto"]
    return config.changed(**{name: then[name] for name in [*left, "rules"]}, steps="plain")


def run_folder(config: Config, cluster: Cluster | None = None, *, resume: bool) -> RunFolder | None:
    """The run's folder, made or found; None where nothing is to be written.

    Args:
        config: all options, resolved.
        cluster: in whose virtual time the run is; it is noted there.
        resume: whether the run in the folder may go on.

    Raises:
        UsageError: there is another run in it, or one on another cluster.
        CheckpointError: the description of its cluster is damaged.
    """
    if config.run.out is None:
        if resume:
            raise UsageError("a run goes on where its folder is: give out, too.")
        return None
    folder = RunFolder(Path(config.run.out))
    if resume and folder.config.is_file():
        folder.check_same(config)
        tell_moved(folder, config)
        _check_cluster(folder, cluster, augmented=config.data.augment is not None)
        folder.recover()
    else:
        folder.create(config)
        if cluster:
            write_text(folder.cluster, to_toml(cluster))
    return folder


def _check_cluster(folder: RunFolder, cluster: Cluster | None, *, augmented: bool) -> None:
    kept = folder.cluster.exists()
    same = is_kept(cluster, folder.cluster, augmented=augmented) if cluster and kept else not (cluster or kept)
    if not same:
        there = f"on another cluster (see {folder.cluster})" if kept else "on no cluster"
        raise UsageError(f"the run in {folder.path} is {there}: give cluster as it was then, or another {flag('out')}.")


@dataclass(frozen=True)
class Begun:
    """How a run that goes on began.

    Attributes:
        alone: the parameters of its loss are not trained.
        counted: its whole targets [n] number classes, whatever the network's output is.
    """

    alone: bool = False
    counted: bool = False


def as_begun(folder: RunFolder, module: nn.Module) -> Begun:
    """How the run in `folder` began, if there is one, with `module`.

    Raises:
        CheckpointError: the note of its data is damaged.
    """
    noted = folder.noted_data()
    return Begun(_names(folder) == set(state_tensors(module)), noted is not None and noted.sketch.classes > 0)


def _names(folder: RunFolder) -> set[str]:
    """Of the tensors that the run has stored last."""
    newest = [checkpoint / MODEL for checkpoint in numbered(folder.checkpoints)[-1:]]
    try:
        with safe_open(next(path for path in (*newest, folder.model) if path.is_file()), "pt") as file:
            return set(file.keys())
    except (StopIteration, OSError, SafetensorError):
        return set()  # nothing was stored; or it is damaged, which its reader tells


def tell_spread_targets() -> None:
    """Say what a run that keeps its targets learns."""
    notice(
        "this run began under release 0.1.0, whose loss compares every output with every target, so that the network "
        "learns their mean: a new run compares each with its own."
    )
