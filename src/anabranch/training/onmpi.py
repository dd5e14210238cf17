"""A run on MPI, whose ranks are processes of their own: how all come to the same run, and one rank's part of it."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar, cast

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.errors import AnabranchError, UsageError
from anabranch.options.config import Config
from anabranch.records.folder import RunFolder
from anabranch.records.progress import Display
from anabranch.training.ready import make_ready
from anabranch.training.run import ResolvedRun
from anabranch.training.session import at_work

R = TypeVar("R")
Folder = TypeVar("Folder", bound=RunFolder | None)


def set_up(
    config: Config,
    comm: Communicator,
    display: Display,
    resolved: Callable[[Config], ResolvedRun],
    folder_of: Callable[[ResolvedRun], Folder],
    foreseen: type[Exception] = Exception,
) -> tuple[ResolvedRun, Folder]:
    """The run and its folder, on every rank. Collective.

    First by the first rank alone, which may have to download the data, decides dtype and device, and makes the folder.

    Args:
        config: all options, their world and server decided.
        comm: of all ranks.
        display: of this rank.
        resolved: loads the data, and resolves the run.
        folder_of: makes the run's folder, or finds it, if it has one.
        foreseen: what all are told of when it is raised on one.

    Raises:
        Exception: as `agreed`.
    """
    if config.training.dtype != "auto":
        make_ready(config.training.dtype, display)  # while the first rank loads the data

    def first() -> tuple[ResolvedRun, Folder] | None:
        return None if comm.rank else ((run := resolved(config)), folder_of(run))

    ready = agreed(comm, first, foreseen)
    dtype, device, path = json.loads(share_text(comm, json.dumps(_decisions(*ready) if ready else None)))
    run = agreed(comm, lambda: ready[0] if ready else resolved(config.changed(dtype=dtype, device=device)), foreseen)
    return run, cast(Folder, None if path is None else RunFolder(Path(path)))


def _decisions(run: ResolvedRun, folder: RunFolder | None) -> tuple[str, str, str | None]:
    """The dtype, the device, and where the run's folder is."""
    training = run.config.training
    return training.dtype, training.device, None if folder is None else str(folder.path)


def train_on_mpi(
    run: ResolvedRun, folder: RunFolder | None, display: Display, comm: Communicator
) -> dict[str, Any] | None:
    """Train as one rank of `comm`; the summary at rank 0, None elsewhere.

    Raises:
        AnabranchError: as `Trainer.run`.
    """
    comm.barrier()  # the clock of rank 0 must not run while the others load the data
    with at_work(run, folder, display, leads=comm.rank == 0) as trainer:
        return trainer.run(comm)


def agreed(comm: Communicator, work: Callable[[], R], foreseen: type[Exception] = Exception) -> R:
    """What `work` returns on this rank. Collective.

    Raises:
        Exception: on the first rank to fail, what it raised.
        UsageError: on the others, its sentence.
    """
    result, failure, own = None, "", Exception()
    try:
        result = work()
    except foreseen as error:  # of a user's own data set or module, too: the other ranks must not wait for ever
        sentence = error.marked if isinstance(error, AnabranchError) else str(error)
        own, failure = error, json.dumps([sentence or type(error).__name__, getattr(error, "exit_code", 1)])
    told = comm.gather(failure)
    first = next(((rank, text) for rank, text in enumerate(told or []) if text), None)
    found = json.loads(share_text(comm, json.dumps(first)))
    if found is None:
        return result  # type: ignore[return-value]
    rank, text = found
    if rank == comm.rank:
        raise own
    sentence, code = json.loads(text)
    theirs = UsageError(f"{sentence} (rank {rank})")
    theirs.exit_code, theirs.of_rank = code, rank
    raise theirs
