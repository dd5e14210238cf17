"""`anabranch train`: one run, in one process, in a simulated world, or on ranks of MPI or torch.distributed."""

import shlex
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from anabranch.comm.base import Communicator
from anabranch.comm.processes import PROCESSES, processes
from anabranch.errors import AnabranchError, Interrupted, UsageError
from anabranch.experiments.output import write_page
from anabranch.experiments.report.wanted import wanted
from anabranch.simulation.auto_split import for_ranks, is_open, shared_out
from anabranch.simulation.planner import agreed, decisions
from anabranch.strategies.catalogue import find
from anabranch.strategies.parameter_server.meeting import by_first
from anabranch.training.backend import make_backend
from anabranch.training.callbacks.progress import Display, Standby, make_display
from anabranch.training.config.arguments import TrainArguments, as_config, parse
from anabranch.training.config.schema import Config
from anabranch.training.launch import (
    adding_resume_command,
    check_restarts,
    find_run_to_resume,
    leave_without_failed_ranks,
    load_and_resolve,
    make_launcher,
    run_with_restarts,
    use_current_processes,
    warn_of_unused_processes,
)
from anabranch.training.resume import load_run_config, resume_config
from anabranch.training.run_directory import RunDirectory
from anabranch.training.setup import open_run_directory, set_up
from anabranch.training.summary import answer, sentences
from anabranch.training.trainer import Trainer, survives_failures
from anabranch.training.world import own_cores, with_world
from anabranch.utils.launch import Report
from anabranch.utils.launch_info import (
    own_rank,
    refuse_torchrun,
)
from anabranch.utils.notices import notice
from anabranch.utils.status import printing_status
from anabranch.utils.watchdog import watched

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
    if folder_to_resume := find_run_to_resume(options):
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
        config = use_current_processes(config, arguments)
    elif undecided:
        config = shared_out(config, options.cluster)
    if config.parallel.world == "mpi":
        refuse_torchrun(shlex.join(["anabranch", "train", *arguments]))
    chosen, config = config.parallel.world != "auto", with_world(config)
    if not chosen and config.parallel.world not in PROCESSES:
        warn_of_unused_processes()
    given = for_ranks(arguments, config) if undecided else arguments
    words = ["train", *given, "--world", config.parallel.world]
    if start := make_launcher(config):
        check_restarts(options.max_restarts, starting=True)
        most = options.max_restarts or SURVIVING_RESTARTS * config.parallel.survive
        return run_with_restarts(start, words, most, options.resume)
    check_restarts(options.max_restarts, starting=False)
    if config.parallel.survive and config.parallel.world not in PROCESSES:
        notice("--survive has no effect in one process.")
    with watched() if config.parallel.survive and config.parallel.world in PROCESSES else nullcontext():
        return _run(config, resume=options.resume is not None, overwrite=options.overwrite, undecided=undecided)


def _run(config: Config, *, resume: bool, overwrite: bool, undecided: bool) -> int:
    """Train in this process: all ranks, or one of many."""
    world = config.parallel.world
    comm = processes(world).join(config.layout.processes) if world in PROCESSES else None
    leads = comm is None or comm.rank == 0
    display: Display = make_display() if leads else Standby()
    run, folder = set_up(
        agreed(config, comm) if comm and undecided else config,
        comm,
        partial(load_and_resolve, cores=own_cores(comm), resume=resume),
        partial(open_run_directory, resume=resume, overwrite=overwrite),
        AnabranchError,  # what is not foreseen ends all ranks in `main`, which says where it happened
    )
    if resume and (finished := folder.read_summary()):
        return _report(folder, finished, display) if leads else 0
    charted = wanted() and comm is None and run.model.layered and run.span == 1  # ranks would wait for the test
    try:
        with adding_resume_command(folder), printing_status(display.say):
            summary = Trainer(run, make_backend(comm), folder, display, test_each_epoch=charted).train()
    except Interrupted as error:
        if comm:
            error.agreed = not comm.failed()  # with dead ranks nobody can end by itself: MPI would wait for them
        raise
    if comm and survives_failures(run.config, comm):
        _end_with_the_living(comm, folder)
    code = _report(folder, summary, display) if summary else 0
    if comm and run.servers and comm.size == run.ranks:
        leave_without_failed_ranks(comm, run)
    return code


def _end_with_the_living(comm: Communicator, folder: RunDirectory) -> None:
    """Report, and leave without MPI's own end, which would wait for whoever has died until then. Does not return."""
    by_first(comm, lambda: _report(folder, folder.read_summary() or {}, make_display()))
    Report(0).tell()
    processes("mpi").leave()


def _report(folder: RunDirectory, summary: dict[str, Any], display: Display) -> int:
    for line in sentences(summary, folder):
        display.say(line)
    write_page(folder.path, display.say)
    if last := answer(summary):
        display.say(last)
    return 0
