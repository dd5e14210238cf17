"""`anabranch train`: one run, in one process, in a simulated world, or on ranks of MPI or torch.distributed."""

import shlex
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from anabranch.cli.sharing import for_ranks, is_open, shared_out
from anabranch.comm.base import Communicator
from anabranch.comm.processes import PROCESSES, processes
from anabranch.errors import AnabranchError, Interrupted, PeerLost, RunLost, UsageError
from anabranch.experiments.output import write_page
from anabranch.experiments.report.wanted import wanted
from anabranch.simulation.planner import agreed, decisions
from anabranch.strategies.catalogue import find
from anabranch.strategies.parameter_server.meeting import by_first
from anabranch.training.backend import make_backend
from anabranch.training.callbacks.progress import Display, Standby, make_display
from anabranch.training.config.arguments import TrainArguments, as_config, parse
from anabranch.training.config.schema import Config
from anabranch.training.data import check_noted, load_data
from anabranch.training.replica import named
from anabranch.training.resolve import resolve
from anabranch.training.resume import check_data_exists, check_same_workers, load_run_config, resume_config
from anabranch.training.run import ResolvedRun, living
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.training.setup import open_run_directory, set_up
from anabranch.training.summary import answer, sentences
from anabranch.training.trainer import Trainer, survives_failures
from anabranch.training.world import own_cores, with_world
from anabranch.utils.formatting import quoted
from anabranch.utils.launch import Report, has_mpirun, run_local, run_mpirun
from anabranch.utils.launch_info import (
    announced_ranks,
    idle_tasks,
    joinable_ranks,
    launched,
    may_be_restarted,
    own_rank,
    refuse_torchrun,
    restarted,
    started_ranks,
    torch_ranks,
)
from anabranch.utils.notices import notice
from anabranch.utils.status import printing_status
from anabranch.utils.watchdog import watched


def restarting(
    start: Callable[[Sequence[str]], int], words: Sequence[str], most: int, resumed: str | None = None
) -> int:
    """What `start` returns of a command's `words`; a run that has lost a process is resumed, at most so many times.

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


SURVIVING_RESTARTS = 3  # for deaths that the others cannot outlive: at the start, or on another MPI
DESCRIPTION = "Train a model and evaluate it. These are all options."
SHORT_HELP = """\
Train a model and evaluate it. The options that most people need:

  --data NAME|PATH       digits, mnist, a table (.csv), or a folder of pictures
  --target COLUMN        what to predict: classes or numbers
  --ignore COLUMNS       what not to learn from, with commas between
  --model NAME           dbn, or mlp with --target; cnn; sizes: mlp:784-500-10
  --epochs N             passes over the data (20)
  --learning-rate RATE   or --lr; chosen for you unless given
  --batch-size N         likewise
  --max-seconds S        a time limit, for a first try; or --sample 0.1
  --workers N            simulated, unless --world mpi or torch
  --processes N          that carry the workers; the result stays the same
  --strategy NAME        how workers learn together: averaging, allreduce, …
  --out DIR              the run's folder (runs/DATA-MODEL-DATE)
  --resume DIR           go on with a run that was stopped or killed

Examples:

  anabranch train
  anabranch train --data houses.csv --target price --out runs/houses
  anabranch train --data mnist --model cnn --device cuda
  anabranch train --workers 8 --strategy averaging --every 16
  anabranch train --workers 4 --world mpi --max-restarts 3
  mpirun -n 4 anabranch train --strategy allreduce
  torchrun --nproc-per-node 4 -m anabranch train

Then:  anabranch evaluate RUN,  anabranch predict RUN new.csv
All options follow with --help; -h ends here.
"""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    if {"-h", "--help"} & set(arguments) and own_rank() == 0:
        print(SHORT_HELP, flush=True)
    if "-h" in arguments:
        return 0
    options = parse(arguments, "anabranch train", DESCRIPTION, TrainArguments)
    if folder_to_resume := _to_resume(options):
        arguments = [*(word for word in arguments if word != "--overwrite"), f"--resume={folder_to_resume}"]
        options = parse(arguments, "anabranch train", DESCRIPTION, TrainArguments)
    config = as_config(options)
    if config["sample"] is not None and not any("sample" in find(name).takes for name in config.strategy_names):
        config = config.changed(sample=None, subsample=config["sample"])
    undecided = is_open(config)
    if options.cluster is not None and not undecided:
        raise UsageError(
            "--cluster has the prices for --split auto, and nothing else here asks for them: leave it out."
        )
    if (
        options.resume is None and not options.overwrite and config.run.out and own_rank() == 0
    ):  # which makes the folder
        RunDirectory(Path(config.run.out)).check_free()
    if options.resume is not None:
        folder = RunDirectory(Path(options.resume))
        saved = load_run_config(folder)
        config = resume_config(folder, saved, config.changed(**decisions(saved)) if undecided else config)
        config = _where_it_is_now(config, arguments)
    elif undecided:
        config = shared_out(config, options.cluster)
    if config.parallel.world == "mpi":
        refuse_torchrun(shlex.join(["anabranch", "train", *arguments]))
    chosen, config = config.parallel.world != "auto", with_world(config)
    if not chosen and config.parallel.world not in PROCESSES:
        _tell_unjoined()
    given = for_ranks(arguments, config) if undecided else arguments
    words = ["train", *given, "--world", config.parallel.world]
    if start := _launcher(config):
        check_restarts(options.max_restarts, starting=True)
        most = options.max_restarts or SURVIVING_RESTARTS * config.parallel.survive
        return restarting(start, words, most, options.resume)
    check_restarts(options.max_restarts, starting=False)
    if config.parallel.survive and config.parallel.world not in PROCESSES:
        notice("--survive has no effect in one process.")
    with watched() if config.parallel.survive and config.parallel.world in PROCESSES else nullcontext():
        return _run(config, resume=options.resume is not None, overwrite=options.overwrite, undecided=undecided)


def _to_resume(options: TrainArguments) -> str | None:
    """The folder of a run that goes on although --resume does not name it."""
    out = options.run.out
    if options.overwrite and (options.auto_resume or options.resume):
        raise UsageError("--overwrite begins a run anew, and does not go with resuming it: leave one out.")
    if out is None and options.resume is None and (options.auto_resume or options.overwrite):
        raise UsageError("--auto-resume and --overwrite are about the run's folder: give --out, too.")
    again = restarted() if options.overwrite else options.auto_resume or may_be_restarted()
    return out if again and out and options.resume is None and RunDirectory(Path(out)).config.is_file() else None


def _where_it_is_now(config: Config, arguments: Sequence[str]) -> Config:
    """Of a resumed run: the processes that were started or asked for now count, and not those that it began on."""
    said, started = {word.partition("=")[0] for word in arguments}, started_ranks() or torch_ranks()
    alone = config.parallel.world not in PROCESSES
    if "--processes" not in said and (started or alone):
        config = config.changed(processes=None)
    moved = started or ("--processes" in said and (alone or config.parallel.processes == 1 or not has_mpirun()))
    return config.changed(world="auto") if moved and "--world" not in said and config.layout.ranks > 1 else config


def _tell_unjoined() -> None:
    """Say how to use the processes that a scheduler has provided."""
    if tasks := idle_tasks():
        notice(
            f"this job has {tasks} tasks, and one process trains: to use all, run  srun --mpi=pmix anabranch train …"
        )
    elif ranks := announced_ranks():
        notice(f"each of {ranks} processes trains alone: to join them, run  torchrun -m anabranch train …")


def _launcher(config: Config) -> Callable[[Sequence[str]], int] | None:
    """What starts the ranks of a run by a command's words; None where it is one process, or they have been started."""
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


def _run(config: Config, *, resume: bool, overwrite: bool, undecided: bool) -> int:
    """Train in this process: all ranks, or one of many."""
    world = config.parallel.world
    comm = processes(world).join(config.layout.processes) if world in PROCESSES else None
    leads = comm is None or comm.rank == 0
    display: Display = make_display() if leads else Standby()
    run, folder = set_up(
        agreed(config, comm) if comm and undecided else config,
        comm,
        partial(_resolved, cores=own_cores(comm), resume=resume),
        partial(open_run_directory, resume=resume, overwrite=overwrite),
        AnabranchError,  # what is not foreseen ends all ranks in `main`, which says where it happened
    )
    if resume and (finished := folder.read_summary()):
        return _report(folder, finished, display) if leads else 0
    charted = wanted() and comm is None and run.model.layered and run.span == 1  # ranks would wait for the test
    try:
        with saying_how_to_go_on(folder), printing_status(display.say):
            summary = Trainer(run, make_backend(comm), folder, display, test_each_epoch=charted).train()
    except Interrupted as error:
        if comm:
            error.agreed = not comm.failed()  # with dead ranks nobody can end by itself: MPI would wait for them
        raise
    if comm and survives_failures(run.config, comm):
        _end_with_the_living(comm, folder)
    code = _report(folder, summary, display) if summary else 0
    if comm and run.servers and comm.size == run.ranks:
        _outlive_the_dead(comm, run)
    return code


@contextmanager
def saying_how_to_go_on(folder: RunDirectory) -> Iterator[None]:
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


def _resolved(config: Config, cores: int, *, resume: bool) -> ResolvedRun:
    """The run that the options alone describe."""
    folder = RunDirectory(Path(config.run.out or ""))
    if resume:
        check_same_workers(folder, config)
        check_data_exists(config)
    dataset = load_data(config, folder.read_data_note() if resume else None)
    if resume:  # before the model is found not to fit them
        check_noted(dataset, folder)
    return resolve(config, dataset, cores)


def _end_with_the_living(comm: Communicator, folder: RunDirectory) -> None:
    """Report, and leave without MPI's own end, which would wait for whoever has died until then. Does not return."""
    by_first(comm, lambda: _report(folder, folder.read_summary() or {}, make_display()))
    Report(0).tell()
    processes("mpi").leave()


def _outlive_the_dead(comm: Communicator, run: ResolvedRun) -> None:
    """End well although a worker has died: mpirun would say otherwise, and MPI's own end would wait for the dead."""
    alive = living(run, comm, run.serving)
    if alive.rank == 0:
        Report(0).tell()  # whatever mpirun says of ranks that died
    alive.barrier()  # what the first that leaves does to the others is mpirun's affair
    if comm.failed():
        processes(run.config.parallel.world).leave()


def _report(folder: RunDirectory, summary: dict[str, Any], display: Display) -> int:
    for line in sentences(summary, folder):
        display.say(line)
    write_page(folder.path, display.say)
    if last := answer(summary):
        display.say(last)
    return 0
