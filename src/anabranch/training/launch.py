"""Starting, restarting and ending the processes of a run that is described by command-line arguments."""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from anabranch.comm.base import Communicator
from anabranch.comm.processes import PROCESSES, processes
from anabranch.errors import AnabranchError, Interrupted, PeerLost, RunLost, UsageError
from anabranch.strategies.parameter_server.meeting import by_first
from anabranch.training.backend import make_backend
from anabranch.training.callbacks.progress import Display, Standby, make_display
from anabranch.training.config.arguments import TrainArguments
from anabranch.training.config.schema import Config
from anabranch.training.data import check_noted, load_data
from anabranch.training.replica import named
from anabranch.training.resolve import resolve
from anabranch.training.resume import check_data_exists, check_same_workers
from anabranch.training.run import ResolvedRun, living
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.training.setup import open_run_directory, set_up
from anabranch.training.trainer import Trainer, survives_failures
from anabranch.training.world import own_cores
from anabranch.utils.formatting import quoted
from anabranch.utils.launch import Report, has_mpirun, run_local, run_mpirun
from anabranch.utils.launch_info import (
    announced_ranks,
    idle_tasks,
    joinable_ranks,
    launched,
    may_be_restarted,
    restarted,
    started_ranks,
    torch_ranks,
)
from anabranch.utils.notices import notice
from anabranch.utils.option_names import standardize_arguments
from anabranch.utils.status import printing_status


def make_launcher(config: Config) -> Callable[[Sequence[str]], int] | None:
    """Return a function that starts the ranks with given arguments, or None if no processes need to be started."""
    count = config.layout.processes
    carried = count < config.layout.ranks
    if config.parallel.world == "mpi" and not started_ranks() and joinable_ranks() < count:
        serving, each = config.layout.servers, config.layout.span
        first = config.layout.ranks - config.parallel.data_servers

        def naming(rank: int) -> str:
            if carried:
                return f"process {rank}"
            return named([rank], each, serving) if rank < first else f"rank {rank}, a data server,"

        return partial(
            run_mpirun, count, surviving=config.parallel.survive or (serving > 0 and not carried), naming=naming
        )
    if config.parallel.world == "torch" and max(1, torch_ranks()) < count:
        return partial(run_local, count)
    return None


def warn_of_unused_processes() -> None:
    """Explain how to use the processes that a scheduler has provided."""
    if tasks := idle_tasks():
        notice(
            f"this job has {tasks} tasks, and one process trains: to use all, run  srun --mpi=pmix anabranch train …"
        )
    elif ranks := announced_ranks():
        notice(f"each of {ranks} processes trains alone: to join them, run  torchrun -m anabranch train …")


def run_with_restarts(
    start: Callable[[Sequence[str]], int], words: Sequence[str], most: int, resumed: str | None = None
) -> int:
    """Return `start(words)`, and resume the run at most `most` times if it loses a process.

    Args:
        start: starts the ranks, by the words of a command.
        words: of the first.
        most: restarts.
        resumed: the folder of the run that these words go on with, if they do.

    Raises:
        RunLost: once more, or always the same before the next checkpoint.
    """
    failures = Counter[object]()
    for number in range(1, most + 1):
        try:
            return start(words)
        except RunLost as lost:
            folder = resumed or lost.folder
            saved = folder is not None and list_checkpoints(RunDirectory(Path(folder)).checkpoints)
            failures[how := (lost.lost, saved[-1] if saved else None)] += 1
            if failures[how] > 2:
                print(
                    f"anabranch: {lost.lost} is lost a third time at the same place: no more restarts", file=sys.stderr
                )
                raise
            begin = "from the last checkpoint" if saved else "from the beginning"
            print(f"anabranch: {lost.lost} is lost: restart {number} of {most}, {begin}", file=sys.stderr)
            if lost.folder is not None and resumed is None:
                # All options are in the folder. Where a run was resumed the command alone may have them, its world too.
                words = ["train", "--resume", lost.folder]
    return start(words)


def check_restarts(most: int, *, starting: bool) -> None:
    """Refuse to restart what this command has not started.

    Args:
        most: restarts that were asked for.
        starting: whether it starts ranks.
    """
    if most < 0:
        raise UsageError(f"a run cannot be restarted {most} times: use --max-restarts 0 or more.")
    if most and not starting and not launched():
        raise UsageError(
            "--max-restarts is for ranks that this command starts, as with --workers 4 --world mpi, and here it starts "
            "none: leave it out; a run that was killed goes on with --resume."
        )


def find_run_to_resume(options: TrainArguments) -> str | None:
    """Return the folder of a run that resumes although `--resume` does not name it."""
    out = options.run.out
    if options.overwrite and (options.auto_resume or options.resume):
        raise UsageError("--overwrite begins a run anew, and does not go with resuming it: leave one out.")
    if out is None and options.resume is None and (options.auto_resume or options.overwrite):
        raise UsageError("--auto-resume and --overwrite are about the run's folder: give --out, too.")
    again = restarted() if options.overwrite else options.auto_resume or may_be_restarted()
    return out if again and out and options.resume is None and RunDirectory(Path(out)).config.is_file() else None


def use_current_processes(config: Config, arguments: Sequence[str]) -> Config:
    """Make a resumed run use the processes that are present or requested now, not those that it began on."""
    said, started = (
        {word.partition("=")[0] for word in standardize_arguments(arguments)},
        started_ranks() or torch_ranks(),
    )
    alone = config.parallel.world not in PROCESSES
    if "--processes" not in said and (started or alone):
        config = config.changed(processes=None)
    moved = started or ("--processes" in said and (alone or config.parallel.processes == 1 or not has_mpirun()))
    return config.changed(world="auto") if moved and "--backend" not in said and config.layout.ranks > 1 else config


def train_in_this_process(
    config: Config,
    report: Callable[[RunDirectory, dict[str, Any]], None],
    *,
    resume: bool,
    overwrite: bool,
    test_each_epoch: bool,
    agree: Callable[[Config, Communicator], Config] | None = None,
) -> None:
    """Train the ranks of this process, after joining the other processes if there are any.

    Args:
        config: The settings, with the backend decided.
        report: Logs the results, given the run directory and the summary. It is called on one rank.
        resume: Whether to resume the run in `config`'s directory.
        overwrite: Whether to replace a run that is already there.
        test_each_epoch: Whether to measure the test error after each epoch, if no other rank has to wait for it.
        agree: Makes settings that each process has chosen by itself the same on all. Collective.
    """
    world = config.parallel.world
    comm = processes(world).join(config.layout.processes) if world in PROCESSES else None
    is_leader = comm is None or comm.rank == 0
    display: Display = make_display() if is_leader else Standby()
    run, folder = set_up(
        agree(config, comm) if comm and agree else config,
        comm,
        partial(load_and_resolve, cores=own_cores(comm), resume=resume),
        partial(open_run_directory, resume=resume, overwrite=overwrite),
        AnabranchError,  # any other exception aborts all ranks, with its location
    )

    def report_on(display: Display, summary: dict[str, Any]) -> None:
        with printing_status(display.say):
            report(folder, summary)

    if resume and (finished := folder.read_summary()):
        if is_leader:
            report_on(display, finished)
        return
    test_each_epoch = test_each_epoch and comm is None and run.model.layered and run.span == 1
    try:
        with adding_resume_command(folder), printing_status(display.say):
            summary = Trainer(run, make_backend(comm), folder, display, test_each_epoch=test_each_epoch).train()
    except Interrupted as error:
        if comm:
            error.agreed = not comm.failed()  # MPI_Finalize would wait for failed ranks
        raise
    if comm and survives_failures(run.config, comm):
        by_first(comm, lambda: report_on(make_display(), folder.read_summary() or {}))
        Report(0).tell()
        processes("mpi").leave()  # exits without MPI_Finalize, which would wait for failed ranks
    if summary:
        report_on(display, summary)
    if comm and run.servers and comm.size == run.ranks:
        leave_without_failed_ranks(comm, run)


def load_and_resolve(config: Config, cores: int, *, resume: bool) -> ResolvedRun:
    """Load the data and resolve the run. A resumed run must have the data that it began with."""
    folder = RunDirectory(Path(config.run.out or ""))
    if resume:
        check_same_workers(folder, config)
        check_data_exists(config)
    dataset = load_data(config, folder.read_data_note() if resume else None)
    if resume:  # before the model is found not to fit them
        check_noted(dataset, folder)
    return resolve(config, dataset, cores)


@contextmanager
def adding_resume_command(folder: RunDirectory) -> Iterator[None]:
    """Add the command that resumes the run to the message of an interruption, or of a rank's death."""
    try:
        yield
    except PeerLost as lost:
        saved = list_checkpoints(folder.checkpoints)
        last = f"the last checkpoint is {saved[-1]}" if saved else "there is no checkpoint yet, so that it begins anew"
        sentence = (
            f"{lost.who} is lost, without which the others cannot go on: start "
            f"again with  anabranch train --resume {quoted(folder.path)}  ({last})."
        )
        error = RunLost(lost.who, sentence, str(folder.path))
        error.of_rank = min(lost.ranks, default=None)
        raise error from lost
    except Interrupted as error:
        where = str(error).rstrip(".")
        raise Interrupted(
            error.exit_code - 128, f"{where}: go on with  anabranch train --resume {quoted(folder.path)}"
        ) from error


def leave_without_failed_ranks(comm: Communicator, run: ResolvedRun) -> None:
    """Report success although a worker has failed, and skip `MPI_Finalize`, which would wait for it."""
    alive = living(run, comm, run.serving)
    if alive.rank == 0:
        Report(0).tell()  # whatever mpirun says of ranks that died
    alive.barrier()  # what the first that leaves does to the others is mpirun's affair
    if comm.failed():
        processes(run.config.parallel.world).leave()
