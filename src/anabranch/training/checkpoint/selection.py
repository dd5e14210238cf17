"""Choosing the checkpoint from which a run resumes: the newest one whose files match their checksums."""

import json
from pathlib import Path

from anabranch.comm.base import Communicator
from anabranch.comm.costs import Account
from anabranch.comm.tensors import all_gather_object, broadcast_text
from anabranch.errors import CheckpointError
from anabranch.training.checkpoint.format import DAMAGED_SUFFIX, find_damage, read_state
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.files import storage_error
from anabranch.utils.notices import notice
from anabranch.utils.platforms import delete_tree, rename


def select_checkpoint(run: RunDirectory, comm: Communicator | None = None) -> Path | None:
    """Return the newest intact checkpoint of `run`, or None if it has no checkpoints. Collective.

    The ranks of `comm` divide the files, so that each is hashed once. Rank 0 must hold the run's lock. It renames
    newer, damaged checkpoints to `*.damaged`, with a warning.

    Raises:
        CheckpointError: All checkpoints are damaged, or the newest one of a finished run is.
    """
    # Rank 0 lists for all, because a network file system may show other ranks an outdated directory.
    listing = json.dumps([[path.name for path in list_checkpoints(run.checkpoints)], run.summary.exists()])
    names, is_finished = json.loads(broadcast_text(comm, listing) if comm else listing)
    damaged: dict[Path, str] = {}
    for name in reversed(names):
        checkpoint: Path = run.checkpoints / name
        if damage := _find_damage_together(checkpoint, comm):
            damaged[checkpoint] = damage
            continue
        if damaged and is_finished:
            raise CheckpointError(
                f"{_describe(damaged)} Restore the damaged files from a backup. Or delete each damaged checkpoint, to "
                f"resume from checkpoint {name}."
            )
        if damaged and (comm is None or comm.rank == 0):
            for path in damaged:
                _set_aside(path)
            notice(
                f"{_describe(damaged)} Resuming from checkpoint {name}. The damaged files stay in *{DAMAGED_SUFFIX} "
                "until the next checkpoint is complete."
            )
        return checkpoint
    if damaged:
        raise CheckpointError(
            f"{_describe(damaged)} The run has no intact checkpoint. Restore one from a backup, or delete "
            f"{run.checkpoints} to resume without a checkpoint."
        )
    return None


def _find_damage_together(checkpoint: Path, comm: Communicator | None) -> str:
    if comm is None:
        return find_damage(checkpoint)
    damage = find_damage(checkpoint, lambda name: _choose_rank(name, comm.size) == comm.rank)
    return next(filter(None, all_gather_object(comm, damage)), "")


def _choose_rank(file: str, ranks: int) -> int:
    """Return the rank that hashes `file`. A rank gets its own file, which it can then load from its page cache."""
    number = Path(file).stem.removeprefix("rank-")
    return int(number) % ranks if number.isdecimal() else ranks - 1  # Rank 0 has the largest file already.


def _describe(damaged: dict[Path, str]) -> str:
    return " ".join(f"Checkpoint {path} is damaged ({damage})." for path, damage in damaged.items())


def _set_aside(checkpoint: Path) -> None:
    renamed = checkpoint.with_suffix(DAMAGED_SUFFIX)
    try:
        delete_tree(renamed, ignore_errors=True)
        rename(checkpoint, renamed)
    except OSError as error:
        raise storage_error(renamed, error) from error


def load_virtual_times(folder: Path) -> list[Account]:
    """Select the checkpoint in `folder` for a simulated cluster, and load each rank's breakdown of elapsed time.

    Return [] if there is no checkpoint, or if it has no simulated times.
    """
    if not list_checkpoints(folder):
        return []
    run = RunDirectory(folder.parent)
    with run.lock():
        checkpoint = select_checkpoint(run)
    accounts = read_state(checkpoint)["progress"].get("world") if checkpoint else None
    return [Account(*account) for account in accounts or []]
