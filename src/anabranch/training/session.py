"""A run made ready, and carried out in this process: what the commands and a Python program's `fit` share."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, TypeVar

import torch

from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Dataset, load, watched
from anabranch.errors import PeerLost, UsageError, flag
from anabranch.options.checks import check_before_launch
from anabranch.options.config import Config, World
from anabranch.records.folder import RunFolder
from anabranch.records.progress import Display
from anabranch.strategies import Staged, as_it_is
from anabranch.system import gpus
from anabranch.system.signals import StopFlag
from anabranch.system.started import started_ranks, torch_ranks
from anabranch.training.contended import told_of_others
from anabranch.training.data_servers import Read, as_they_are
from anabranch.training.run import ResolvedRun
from anabranch.training.trainer import Trainer
from anabranch.wording import counted, wrapped

COLUMNS = 80  # of a terminal


def with_world(config: Config) -> Config:
    """`config` with its world decided, and the number of workers that mpirun, srun or torchrun started, if one did.

    Raises:
        UsageError: the number of workers does not fit the world, an option the strategy, or there is no GPU where one
            was asked for.
    """
    if config.training.device == "cuda":
        gpus.check()
    world, workers = config.parallel.world, config.parallel.workers
    launched: World = "torch" if torch_ranks() else "mpi"
    started = torch_ranks() or started_ranks()
    check_before_launch(config)
    if world == "auto":
        world = launched if started else "single" if config.layout.ranks == 1 else "simulated"
    if world == "single" and config.layout.ranks > 1:
        others = {"server": config.layout.servers, "data server": config.parallel.data_servers}
        more = "".join(f" and {counted(count, kind)}" for kind, count in others.items() if count)
        raise UsageError(
            f"a single process is one worker, not {workers}{more}: use {flag('world')} simulated or {flag('world')} "
            "mpi."
        )
    if world == launched and started:
        workers = config.layout.workers_among(started)
    if launched == "mpi" and world != "mpi" and started > 1:
        raise UsageError(f"{started} ranks were started, each of which would run alone: use {flag('world')} mpi.")
    return config.changed(world=world, workers=workers)


def load_data(config: Config, display: Display) -> Dataset:
    """The data; `display` says what was read.

    Raises:
        UsageError, DataError: as `anabranch.data.load`.
    """
    options, looked_at = config.data, config.watched_fraction
    dataset = load(
        options.data,
        labels=options.labels,
        header=options.header,
        rules=config.run.rules,
        seed=config.training.seed,
        test_fraction=options.test_fraction,
        scale=options.scale,
        classes=options.classes,
        validation_fraction=0.0 if looked_at else options.validation_fraction,
        dtype=config.training.kept,
        narrow=True,
    )
    tell_data(dataset, display)
    return with_validation(dataset, config, display)


def with_validation(dataset: Dataset, config: Config, display: Display) -> Dataset:
    """`dataset` with the validation part that training is to look at, if it is; `display` says so.

    Raises:
        UsageError, DataError: as `anabranch.data.watched`.
    """
    if not (fraction := config.watched_fraction):
        return dataset
    found = watched(dataset, fraction, config.training.seed)
    display.say(
        f"{len(found.validation or ()):,} of the training examples are held out to choose when to stop, or which epoch "
        f"to keep; the result is measured on the {len(found.test):,} of the test part"
    )
    return found


def tell_data(dataset: Dataset, display: Display) -> None:
    """Say what was read: in a line, or in several of a terminal's width."""
    if dataset.preparation:
        for line in wrapped(dataset.preparation.says, COLUMNS):
            display.say(line)


@contextmanager
def at_work(
    run: ResolvedRun,
    folder: RunFolder | None,
    display: Display,
    *,
    leads: bool = True,
    staged: Staged = as_it_is,
    timed: bool = False,
    watched: bool = False,
    read: Read = as_they_are,
) -> Iterator[Trainer]:
    """This process's trainer. While it lasts the folder is this run's alone, and signals end it with a checkpoint.

    Args:
        run: to be trained.
        folder: of the run; None: nothing is written, so that a signal does what it does in any program.
        display: for its course; closed in the end.
        leads: whether this process speaks, and holds the folder, for all.
        staged: as `Trainer`'s.
        timed: as `Trainer`'s.
        watched: as `Trainer`'s, where the options do not ask for it.
        read: as `Trainer`'s.
    """
    torch.set_num_threads(run.threads)
    listening = StopFlag().listening(announce=leads) if folder else nullcontext(StopFlag())
    with _without_faint_numbers(), folder.held() if folder and leads else nullcontext(), listening as flag:
        watched = watched or run.config.run.test_each_epoch
        try:
            yield Trainer(run, folder, display, flag, staged, timed, watched, read)
        finally:
            display.close()


@contextmanager
def _without_faint_numbers() -> Iterator[None]:
    """Have this thread take numbers that are too small for all their digits for 0.

    Where gradients fade, these would halve the speed.
    """
    flushed = not bool(torch.tensor(1e-38) * 0.1)
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(flushed)


def train_here(
    run: ResolvedRun,
    folder: RunFolder | None,
    display: Display,
    world: SimulatedWorld | None = None,
    *,
    staged: Staged = as_it_is,
    watched: bool = False,
    read: Read = as_they_are,
) -> dict[str, Any]:
    """Train in this process, which holds all workers; return the summary.

    Args:
        run: to be trained.
        folder: as of `at_work`.
        display: likewise.
        world: in whose virtual time; by default in none.
        staged: as `Trainer`'s.
        watched: as `at_work`'s.
        read: as `Trainer`'s.

    Raises:
        AnabranchError: as `Trainer.run`.
    """
    at = at_work(run, folder, display, staged=staged, timed=world is not None, watched=watched, read=read)
    with at as trainer, told_of_others(run.threads, display):
        return first_result((world or SimulatedWorld(run.ranks)).run(trainer.run))


R = TypeVar("R")


def first_result(results: Sequence[R | None]) -> R:
    """The result of the first rank that has one.

    Raises:
        PeerLost: none has, for those that would are dead.
    """
    found = next((result for result in results if result is not None), None)
    if found is None:
        raise PeerLost(range(len(results)))
    return found
