"""A run carried out: alone, on simulated workers, or as one rank of MPI or torch.distributed."""

import json
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar, cast

import torch

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.multiplexed import CarriedWorld
from anabranch.comm.simulated import SimulatedWorld
from anabranch.comm.tensors import gather_all, share_text
from anabranch.errors import PeerLost
from anabranch.strategies import Staged, as_it_is
from anabranch.strategies.parameter_server.meeting import together
from anabranch.training.config.schema import Config
from anabranch.training.data_servers import Read, as_they_are
from anabranch.training.device import measured_rates
from anabranch.training.folder import RunFolder
from anabranch.training.progress import Display, Standby
from anabranch.training.run import ResolvedRun
from anabranch.training.trainer import Trainer
from anabranch.training.world import agreed, check_same_options, check_shared, with_server
from anabranch.utils.cores import LoadWatch, using_threads
from anabranch.utils.environment import processor
from anabranch.utils.signals import StopFlag

# Threads on cores that other programs use, too: they wait for each other, and a run may take ten times as long.


_AFTER = 5.0  # seconds of training
_MUCH = 0.25  # of the cores' time
_SHORT_WAITS = {"GOMP_SPINCOUNT", "OMP_WAIT_POLICY"}
"""Environment variables, by which a person may have the threads of torch leave a core while they wait."""


@contextmanager
def warning_of_contention(threads: int, display: Display) -> Iterator[None]:
    """Say so while it lasts, where this process alone trains, on several `threads`."""
    if threads == 1 or _SHORT_WAITS & set(os.environ):
        yield
        return
    watch = LoadWatch()

    def look() -> None:
        if (share := watch.share()) > _MUCH:
            display.say(
                f"other programs have {100 * share:.0f} % of the cores: {threads} threads wait for each other;\n"
                "  --threads 1 may be ten times as fast beside them"
            )

    timer = threading.Timer(_AFTER, look)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


World = Communicator | SimulatedWorld | CarriedWorld
R = TypeVar("R")
Folder = TypeVar("Folder", bound=RunFolder | None)


def set_up(
    config: Config,
    comm: Communicator | None,
    display: Display,
    resolved: Callable[[Config], ResolvedRun],
    folder_of: Callable[[ResolvedRun], Folder],
    expected_error: type[Exception] = Exception,
) -> tuple[ResolvedRun, Folder]:
    """The run and its folder, on every rank. Collective.

    First by the first rank alone, which may have to download the data, decides dtype and device, and makes the folder.

    Args:
        config: all options, their world decided.
        comm: of all ranks; None where this process holds them all.
        display: of this rank.
        resolved: loads the data, and resolves the run.
        folder_of: makes the run's folder, or finds it, if it has one.
        expected_error: type of the exceptions that are raised on all ranks if one rank raises them.

    Raises:
        Exception: as `agreed`.
    """

    def with_folder(run: ResolvedRun) -> tuple[ResolvedRun, Folder]:
        if (folder := folder_of(run)) is not None:
            folder.update_time_limit(run.config.run.max_seconds)
        return run, folder

    if comm is None:
        return with_folder(resolved(config))
    check_same_options(config, comm)
    config = _with_common_dtype(with_server(config, comm, display), comm, display)
    first = agreed(comm, lambda: None if comm.rank else resolved(config), expected_error)
    if config.training.products == "auto":
        products = share_products(comm, first.numerics.products if first else "")
        if first and products != first.numerics.products:
            display.say(f"matrix products: {products}, because a rank has no fused multiply-add")
            numerics = replace(first.numerics, products=products)
            first = replace(first, config=first.config.changed(products=products), numerics=numerics)
    ready = agreed(comm, lambda: with_folder(first) if first else None, expected_error)
    decided, path = json.loads(share_text(comm, json.dumps(_decisions(*ready) if ready else None)))
    if path is not None:
        check_shared(Path(path), comm)
    run = agreed(comm, lambda: ready[0] if ready else resolved(config.changed(**decided)), expected_error)
    return run, cast(Folder, None if path is None else RunFolder(Path(path)))


def share_products(comm: Communicator, products: str) -> str:
    """Return rank 0's automatic choice of matmul backends, without `tiled` if that is slow on any rank. Collective."""
    products = share_text(comm, products)
    if "tiled" not in products:
        return products
    from anabranch.kernels.machine import has_fma  # imports Numba

    if all(gather_all(comm, has_fma())):
        return products
    names = products.replace("tiled", "torch").split(",")
    return names[0] if len(set(names)) == 1 else ",".join(names)


def _with_common_dtype(config: Config, comm: Communicator, display: Display) -> Config:
    """Resolve dtype auto to float32 if the ranks' processors differ and bfloat16 is slow on any of them. Collective."""
    if config.training.dtype != "auto" or config.training.device != "cpu":
        return config
    if len(set(gather_all(comm, processor()))) == 1:
        return config
    with using_threads(1):
        choices = gather_all(comm, measured_rates().choice)
    if "float32" not in choices:
        return config
    display.say(f"dtype auto: float32 (bfloat16 is not faster on rank {choices.index('float32')})")
    return config.changed(dtype="float32")


def _decisions(run: ResolvedRun, folder: RunFolder | None) -> tuple[dict[str, str], str | None]:
    """What was measured or found on the first rank's machine, and where the run's folder is."""
    decided = {name: run.config[name] for name in ("dtype", "device", "products")}
    return decided, None if folder is None else str(folder.path)


def drive(
    run: ResolvedRun,
    folder: RunFolder | None,
    display: Display,
    where: Communicator | SimulatedWorld | None = None,
    *,
    staged: Staged = as_it_is,
    watched: bool = False,
    read: Read = as_they_are,
) -> dict[str, Any]:
    """Train; return the summary, which is empty in all processes but the first.

    Meanwhile the folder is this run's alone, and signals end it with a checkpoint.

    Args:
        run: to be trained.
        folder: of the run; None: nothing is written, so that a signal does what it does in any program.
        display: for its course; closed in the end.
        where: the ranks of which this process is one; or the world in whose virtual time it holds them all. By default
            it holds them all, and nothing has a price.
        staged: as `Trainer`'s.
        watched: as `Trainer`'s, where the options do not ask for it.
        read: as `Trainer`'s.

    Raises:
        AnabranchError: as `Trainer.run`.
    """
    world, comm = (where, None) if isinstance(where, SimulatedWorld) else (None, where)
    watched, surviving = watched or run.config.run.test_each_epoch, survives(run.config, comm)
    listening = StopFlag().listening(announce=not (comm and comm.rank)) if folder else nullcontext(StopFlag())

    def train(alive: Communicator | None) -> dict[str, Any]:
        leads, shown, now = not (alive and alive.rank), display, run
        if alive and comm and alive.size < comm.size:
            shown = display.speak() if leads and isinstance(display, Standby) else display
            shown.say(
                f"{comm.size - alive.size} of {comm.size} processes lost: the rest go on from the last checkpoint"
            )
            now = replace(run, config=run.config.changed(processes=alive.size))
        ranks: World = alive or world or SimulatedWorld(run.ranks)
        if alive:
            alive.barrier()  # the clock of rank 0 must not run while the others load the data
            if surviving or alive.size < run.ranks:  # a death breaks off all that goes through one communicator
                ranks = CarriedWorld(alive, run.ranks)
        with folder.held() if folder and leads else nullcontext(), closing(shown):
            trainer = Trainer(now, folder, shown, stop, staged, world is not None, watched, read)
            results = on_ranks(trainer.run, ranks, run.threads, shown)
        return (results[0] or {}) if alive else first_result(results)

    with listening as stop:
        return together(comm, train) if comm and surviving else train(comm)


def survives(config: Config, comm: Communicator | None) -> bool:
    """Whether the processes of `comm` take over the workers of one that dies."""
    return config.parallel.survive and comm is not None and Feature.FAILURES in comm.provides


def on_ranks(program: Callable[[Communicator], R], where: World, threads: int, display: Display) -> list[R]:
    """What `program` returns on the ranks that this process holds: all of a simulated world, some, or its own."""
    with using_threads(threads), _without_faint_numbers():
        if isinstance(where, CarriedWorld):
            return where.run(program)
        if not isinstance(where, SimulatedWorld):
            return [program(where)]
        with warning_of_contention(threads, display):
            return where.run(program)


@contextmanager
def _without_faint_numbers() -> Iterator[None]:
    """Have this thread take numbers that are too small for all their digits for 0.

    Where gradients fade, these would halve the speed.
    """
    flushed = not bool(torch.tensor(1e-38, dtype=torch.float32, device="cpu") * 0.1)
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(flushed)


def first_result(results: Sequence[R | None]) -> R:
    """The result of the first rank that has one.

    Raises:
        PeerLost: none has, for those that would are dead.
    """
    found = next((result for result in results if result is not None), None)
    if found is None:
        raise PeerLost(range(len(results)))
    return found
