"""`anabranch train`: one run, in one process, in a simulated world, or on ranks of MPI or torch.distributed."""

import shlex
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from anabranch.comm.processes import PROCESSES
from anabranch.errors import UsageError
from anabranch.experiments.output import write_page
from anabranch.experiments.report.wanted import wanted
from anabranch.simulation.auto_split import for_ranks, is_open, shared_out
from anabranch.simulation.planner import agreed, decisions
from anabranch.strategies.catalogue import find
from anabranch.training.config.arguments import TrainArguments, as_config, parse
from anabranch.training.launch import (
    check_restarts,
    find_run_to_resume,
    make_launcher,
    run_with_restarts,
    train_in_this_process,
    use_current_processes,
    warn_of_unused_processes,
)
from anabranch.training.resume import load_run_config, resume_config
from anabranch.training.run_directory import RunDirectory
from anabranch.training.summary import answer, sentences
from anabranch.training.world import with_world
from anabranch.utils.launch_info import (
    own_rank,
    refuse_torchrun,
)
from anabranch.utils.notices import notice
from anabranch.utils.status import logger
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
    words = ["train", *given, "--backend", config.parallel.world]
    if start := make_launcher(config):
        check_restarts(options.max_restarts, starting=True)
        most = options.max_restarts or SURVIVING_RESTARTS * config.parallel.survive
        return run_with_restarts(start, words, most, options.resume)
    check_restarts(options.max_restarts, starting=False)
    if config.parallel.survive and config.parallel.world not in PROCESSES:
        notice("--survive has no effect in one process.")
    with watched() if config.parallel.survive and config.parallel.world in PROCESSES else nullcontext():
        train_in_this_process(
            config,
            _print_results,
            resume=options.resume is not None,
            overwrite=options.overwrite,
            test_each_epoch=wanted(),
            agree=agreed if undecided else None,
        )
    return 0


def _print_results(folder: RunDirectory, summary: dict[str, Any]) -> None:
    for line in sentences(summary, folder):
        logger.info(line)
    write_page(folder.path)
    if last := answer(summary):
        logger.info(last)
