"""Process management for command-line runs: launching, restarting and shutting down the ranks."""

import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from anabranch.comm.base import Communicator
from anabranch.comm.processes import PROCESS_BACKENDS, load_backend
from anabranch.data import Preparation
from anabranch.errors import AnabranchError, DivergedError, Interrupted, PeerLost, RunLost, UsageError
from anabranch.strategies.parameter_server.membership import run_on_first_survivor
from anabranch.training.backend import make_backend
from anabranch.training.backup import backing_up
from anabranch.training.callbacks.progress import Display, StandbyDisplay, make_display
from anabranch.training.checkpoint.format import list_steps
from anabranch.training.config.arguments import TrainArguments
from anabranch.training.config.kinds import find_given_options
from anabranch.training.config.schema import Config
from anabranch.training.inputs.data import check_data_unchanged, load_data
from anabranch.training.inputs.vocabulary import fit_vocabulary
from anabranch.training.joining.joiner import Joiner
from anabranch.training.replica import describe_replica_ranks
from anabranch.training.resolve import resolve
from anabranch.training.resume import check_data_exists, check_same_workers, describe_finished, list_changeable
from anabranch.training.run import ResolvedRun, get_surviving_ranks
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.training.setup import open_run_directory, set_up
from anabranch.training.trainer import Trainer, survives_failures
from anabranch.training.world import count_process_cores
from anabranch.utils.formatting import format_name_list, shell_quote
from anabranch.utils.launch import ExitReport, has_mpirun, run_local, run_mpirun
from anabranch.utils.launch_info import (
    count_env_init_ranks,
    count_joinable_ranks,
    count_mpi_ranks,
    count_torchrun_ranks,
    count_unlaunched_slurm_tasks,
    is_launched_by_anabranch,
    is_restarted,
    may_be_restarted,
)
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped, printing_status

_ADVISED_STEPS = 4


def make_launcher(config: Config) -> Callable[[Sequence[str]], int] | None:
    """Return a function that launches the run's MPI or torch.distributed processes, or None if none are needed.

    The function takes the command-line arguments for the processes.
    """
    count = config.layout.processes
    multiplexed = count < config.layout.ranks
    if config.parallel.backend == "mpi" and not count_mpi_ranks() and count_joinable_ranks() < count:
        server_count, ranks_per_worker = config.layout.servers, config.layout.span
        first_data_server = config.layout.ranks - config.parallel.data_servers

        def describe_rank(rank: int) -> str:
            if multiplexed:
                return f"process {rank}"
            return (
                describe_replica_ranks([rank], ranks_per_worker, server_count)
                if rank < first_data_server
                else f"rank {rank} (a data server)"
            )

        return partial(
            run_mpirun,
            count,
            fault_tolerant=config.parallel.survive or (server_count > 0 and not multiplexed),
            describe_rank=describe_rank,
        )
    if config.parallel.backend == "torch" and max(1, count_torchrun_ranks()) < count:
        return partial(run_local, count)
    return None


def warn_of_unused_processes() -> None:
    """Warn if Slurm or another launcher provided processes that this run does not use, and explain how to use them."""
    if tasks := count_unlaunched_slurm_tasks():
        notice(
            f"This Slurm job has {tasks} tasks, but only one process is training. To use all of them, run: "
            "srun --mpi=pmix anabranch train …"
        )
    elif ranks := count_env_init_ranks():
        notice(
            f"Each of the {ranks} processes is training separately. To train together, run: "
            "torchrun -m anabranch train …"
        )


def run_with_restarts(
    start: Callable[[Sequence[str]], int], arguments: Sequence[str], max_restarts: int, resumed: str | None = None
) -> int:
    """Launch a run and return its exit code, restarting it up to `max_restarts` times if a process fails.

    `RunLost` is re-raised when the restarts are used up, or when the same process fails three times without a new
    checkpoint in between.

    Args:
        start: Function that launches the ranks with given command-line arguments.
        arguments: Command-line arguments of the first launch.
        max_restarts: Maximum number of restarts.
        resumed: Run directory that `arguments` resume, or None for a new run.
    """
    failures = Counter[object]()
    for number in range(1, max_restarts + 1):
        try:
            return start(arguments)
        except RunLost as lost:
            folder = resumed or lost.folder
            checkpoints = folder is not None and list_checkpoints(RunDirectory(Path(folder)).checkpoints)
            failures[failure := (lost.lost, checkpoints[-1] if checkpoints else None)] += 1
            if failures[failure] > 2:
                print(f"anabranch: {lost.lost} failed 3 times since the last checkpoint. Giving up.", file=sys.stderr)
                raise
            origin = "from the last checkpoint" if checkpoints else "from the beginning"
            print(f"anabranch: {lost.lost} failed. Restart {number} of {max_restarts}, {origin}.", file=sys.stderr)
            if lost.folder is not None and resumed is None:
                # The run directory holds all options. A resumed run keeps its arguments instead, because they may
                # override stored options such as the backend.
                arguments = ["train", "--resume", lost.folder]
    return start(arguments)


def check_restarts(max_restarts: int, *, starting: bool) -> None:
    """Raise if `--max-restarts` is negative, or if this command does not launch the processes to be restarted.

    `starting` is whether this command launches the ranks itself.
    """
    if max_restarts < 0:
        raise UsageError(f"--max-restarts must be at least 0, got {max_restarts}.")
    if max_restarts and not starting and not is_launched_by_anabranch():
        raise UsageError(
            "--max-restarts applies only when this command launches the processes, as with --workers 4 --backend mpi. "
            "Remove it, and use --resume to continue a run that was killed."
        )


def find_run_to_resume(options: TrainArguments) -> str | None:
    """Return the `--out` directory if it holds a run that should resume automatically, otherwise None.

    A run resumes automatically with `--auto-resume`, or when its job is restarted.
    """
    out = options.run.out
    if options.overwrite and (options.auto_resume or options.resume):
        raise UsageError("--overwrite cannot be combined with --resume or --auto-resume. Remove one of them.")
    if out is None and options.resume is None and (options.auto_resume or options.overwrite):
        raise UsageError("--auto-resume and --overwrite need a run directory. Specify one with --out.")
    should_resume = is_restarted() if options.overwrite else options.auto_resume or may_be_restarted()
    return (
        out if should_resume and out and options.resume is None and RunDirectory(Path(out)).config.is_file() else None
    )


def use_current_processes(config: Config, arguments: Sequence[str]) -> Config:
    """Adapt a resumed run's `config` to the current launch, which may have another backend or process count.

    Options that appear in the command-line `arguments` are kept.
    """
    flags = {argument.partition("=")[0] for argument in arguments}
    started = count_mpi_ranks() or count_torchrun_ranks()
    single_process = config.parallel.backend not in PROCESS_BACKENDS
    if "--processes" not in flags and (started or single_process):
        config = config.with_options(processes=None)
    reselect_backend = started or (
        "--processes" in flags and (single_process or config.parallel.processes == 1 or not has_mpirun())
    )
    return (
        config.with_options(backend="auto")
        if reselect_backend and "--backend" not in flags and config.layout.ranks > 1
        else config
    )


def train_in_this_process(
    config: Config,
    report: Callable[[RunDirectory, dict[str, Any]], None],
    *,
    resume: bool,
    overwrite: bool,
    test_each_epoch: bool,
    agree: Callable[[Config, Communicator], Config] | None = None,
    step: int | None = None,
    named: Collection[str] = (),
    waits_for_job: bool = False,
) -> None:
    """Connect to the run's other processes, if there are any, and run this process's share of the training.

    Args:
        config: Run configuration, with the backend already resolved.
        report: Function that logs the results, given the run directory and the summary. It is called on one rank.
        resume: Whether to resume the run in the output directory.
        overwrite: Whether to replace an existing run in the output directory.
        test_each_epoch: Whether to measure the test error after each epoch, if no other rank has to wait for it.
        agree: Collective function that makes the settings that each process chose locally identical on all.
        step: The step of the checkpoint to which a resumed run returns. Default: it continues from the newest.
        named: The options that the user has named, which a site does not adopt from its job.
        waits_for_job: Whether a site only joins a job that another has defined.
    """
    backend = config.parallel.backend
    comm = load_backend(backend).join(config.layout.processes) if backend in PROCESS_BACKENDS else None
    joiner = Joiner(
        partial(load_and_resolve, cores=count_process_cores(comm), resume=resume),
        named if resume else find_given_options(config, named),
        resumed=RunDirectory(Path(config.run.out or "")) if resume else None,
        waits_for_job=waits_for_job,
    )
    with closing(joiner):
        run, folder = set_up(
            agree(config, comm) if comm and agree else config,
            comm,
            joiner,
            partial(open_run_directory, resume=resume, overwrite=overwrite),
            AnabranchError,  # Any other exception aborts all ranks and reports its location.
            step,
        )
        _train_and_report(run, folder, comm, report, resume=resume, test_each_epoch=test_each_epoch)


def _train_and_report(
    run: ResolvedRun,
    folder: RunDirectory,
    comm: Communicator | None,
    report: Callable[[RunDirectory, dict[str, Any]], None],
    *,
    resume: bool,
    test_each_epoch: bool,
) -> None:
    is_leader = comm is None or comm.rank == 0
    display: Display = make_display() if is_leader else StandbyDisplay()

    def show_report(display: Display, summary: dict[str, Any]) -> None:
        with printing_status(display.print_status):
            report(folder, summary)

    if resume and (finished := folder.read_summary()):
        with backing_up(run, folder, comm):  # Its last upload may have failed.
            if is_leader:
                show_report(display, finished)
                # The message comes last, where it is not overlooked, and leaves stdout as the first run printed it.
                sys.stdout.flush()
                with printing_status(partial(print, file=sys.stderr)):
                    log_wrapped(describe_finished(folder, is_joining=not run.may_start_job))
        return
    test_each_epoch = test_each_epoch and comm is None and run.model.is_built_in and run.model_parallel_size == 1
    try:
        with (
            adding_resume_command(folder),
            advising_return(folder, run.config),
            printing_status(display.print_status),
            backing_up(run, folder, comm) as watched,
        ):
            summary = Trainer(watched, make_backend(comm), folder, display, test_each_epoch=test_each_epoch).train()
    except Interrupted as error:
        if comm:
            error.agreed = not comm.failed()  # MPI_Finalize would wait for failed ranks.
        raise
    if comm and survives_failures(run.config, comm):
        run_on_first_survivor(comm, lambda: show_report(make_display(), folder.read_summary() or {}))
        ExitReport(0).send()
        load_backend("mpi").leave()  # Exit without MPI_Finalize, which would wait for failed ranks.
    if summary:
        show_report(display, summary)
    if comm and run.servers and comm.size == run.ranks:
        exit_without_failed_ranks(comm, run)


def load_and_resolve(config: Config, shared: Preparation | None = None, *, cores: int, resume: bool) -> ResolvedRun:
    """Load the dataset and resolve the run's settings. When resuming, check that data and workers are unchanged.

    A new site passes the preparation of the data that is `shared` in its job.
    """
    folder = RunDirectory(Path(config.run.out or ""))
    if resume:
        check_same_workers(folder, config)
        check_data_exists(config)
        config = config.with_options(tokenizer=folder.find_tokenizer(config.data.tokenizer))
    config = fit_vocabulary(config, config.data.data)
    dataset = load_data(config, folder.read_data_record() if resume else None, shared)
    if resume:  # Report changed data before `resolve` blames the model for the mismatch.
        check_data_unchanged(dataset, folder)
    return resolve(config, dataset, cores)


@contextmanager
def adding_resume_command(folder: RunDirectory) -> Iterator[None]:
    """Append the resume command to the error message if the block is interrupted or a rank fails."""
    try:
        yield
    except PeerLost as lost:
        checkpoints = list_checkpoints(folder.checkpoints)
        checkpoint_status = (
            f"The last checkpoint is {checkpoints[-1]}"
            if checkpoints
            else "There is no checkpoint yet, so it will start over"
        )
        message = (
            f"The run stopped because {lost.who} failed. {checkpoint_status}. "
            f"Resume with: anabranch train --resume {shell_quote(folder.path)}"
        )
        error = RunLost(lost.who, message, str(folder.path))
        error.of_rank = min(lost.ranks, default=None)
        raise error from lost
    except Interrupted as error:
        reason = str(error).rstrip(".")
        raise Interrupted(
            error.exit_code - 128, f"{reason}. Resume with: anabranch train --resume {shell_quote(folder.path)}"
        ) from error


@contextmanager
def advising_return(folder: RunDirectory, config: Config) -> Iterator[None]:
    """If the run of `config` diverges in the block, add the command that returns to a checkpoint to the error."""
    try:
        yield
    except DivergedError as error:
        if (steps := list(list_steps(folder))) and "learning_rate" in list_changeable(folder, config, config):
            listed = format_name_list([*map(str, steps[-_ADVISED_STEPS:])])
            command = f"anabranch train --resume {shell_quote(folder.path)}:STEP --learning-rate RATE"
            error.args = (f"{error.marked} To return to one ({listed}), run: {command}",)
        raise


def exit_without_failed_ranks(comm: Communicator, run: ResolvedRun) -> None:
    """Exit cleanly after training, skipping `MPI_Finalize` if any rank has failed.

    This first reports to the launcher that the run has finished. `MPI_Finalize` would wait for the failed rank.
    """
    survivors = get_surviving_ranks(run, comm, run.server_ranks)
    if survivors.rank == 0:
        ExitReport(0).send()  # This overrides the exit code that mpirun returns when ranks have died.
    survivors.barrier()  # mpirun may kill the other ranks as soon as one exits.
    if comm.failed():
        load_backend(run.config.parallel.backend).leave()
