"""The options of a comparison, shared by `anabranch compare` and `anabranch.compare`, and their validation."""

import dataclasses
import io
from contextlib import redirect_stderr
from typing import Annotated

import tyro

from anabranch.errors import UsageError, unknown_name
from anabranch.experiments.cell import Cell
from anabranch.experiments.comparison.terms import (
    Contender,
    Equal,
    check_own,
)
from anabranch.training.config.arguments import Arguments, SimulateArguments, as_config, parse
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.utils.launch import find_mpirun
from anabranch.utils.launch_info import started_ranks
from anabranch.utils.option_names import STANDARD_NAMES

STRATEGIES = "allreduce,averaging,downpour,easgd"
WORKERS = 4


@dataclasses.dataclass(frozen=True)
class CompareArguments(Arguments):
    """All options of `anabranch compare`: its own, and those of `anabranch train`."""

    strategies: Annotated[str, tyro.conf.arg(metavar="NAMES")] = STRATEGIES
    """Which, with commas between; each may have options of its own: "averaging --every 16,bmuf"."""
    cluster: Annotated[str, tyro.conf.arg(metavar="NAME|FILE.toml")] = "ethernet-25g"
    """Where they run, in virtual time: as in `anabranch simulate`."""
    tasks_per_node: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Workers on each node; as many as it has cores unless given."""
    seeds: int = 5
    """Runs of each strategy, with seeds 0, 1, 2 ..."""
    budget: int = 5
    """Learning rates that each strategy may try, around --learning-rate."""
    equal: Equal = "examples"
    """examples: all see as many. time: all have as long as one process needs for --epochs."""
    target_error: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """The race's goal (0.05 is 5 %); a tenth above one process's worst seed unless given."""
    timing_only: bool = False
    """Rank by predicted time, without training: no errors, no tuning, no seeds and no files."""
    jobs: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Simulated runs at the same time, each on one core; as many as this process may use unless given."""


def default_config() -> Config:
    """Return defaults that finish in minutes. Those of `train` would take hours over all rates and seeds."""
    config = Config()
    return config.changed(
        validation_fraction=0.1, model="mlp", workers=WORKERS, world="simulated", threads=1, epochs=10
    )


def check_options(options: CompareArguments) -> None:
    """Refuse the options of `anabranch train` that a comparison cannot honor, and values out of range."""
    world, target = options.parallel.world, options.target_error
    if started_ranks():
        raise UsageError("anabranch compare starts MPI by itself: start it without mpirun or srun.")
    if options.resume is not None:
        raise UsageError("anabranch compare resumes by itself: start it again with the same --out.")
    if options.training.patience is not None or options.training.keep == "best":
        raise UsageError("anabranch compare trains all for as long: leave out --patience and --keep best.")
    if options.run.max_seconds is not None:
        raise UsageError("anabranch compare trains all for as long: leave out --max-seconds, and give fewer --epochs.")
    if options.jobs is not None and options.jobs < 1:
        raise UsageError(f"--jobs must be 1 or more, not {options.jobs}.")
    if target is not None and not 0 < target < 1:
        raise UsageError(f"--target-error is a fraction between 0 and 1, not {target}: write 0.05 for 5 %.")
    if world not in ("simulated", "mpi"):
        raise UsageError(f"anabranch compare has no --world {world}: simulated or mpi.")
    usual = default_config()
    if options.parallel.strategy != usual.parallel.strategy:
        raise UsageError(f"anabranch compare has no --strategy: write --strategies {options.parallel.strategy},….")
    if options.training.seed != usual.training.seed:
        raise UsageError("anabranch compare has no --seed: --seeds says how many each strategy has, from 0 on.")
    if options.training.stop != "epochs":
        raise UsageError("anabranch compare gives all the same number of epochs: leave --stop out.")
    if options.parallel.split == "auto":
        raise UsageError("anabranch compare has no --split auto, which is for one strategy: give a number of ranks.")
    if options.parallel.workers < 2:
        raise UsageError(f"nothing is distributed on {options.parallel.workers} worker: give --workers 2 or more.")
    if world == "mpi":
        if (options.cluster, options.tasks_per_node) != (CompareArguments.cluster, CompareArguments.tasks_per_node):
            raise UsageError(
                "real processes run where they are: leave --cluster and --tasks-per-node out, or --world mpi."
            )
        find_mpirun()


def check_timing_options(options: CompareArguments) -> None:
    """Refuse options that cannot be combined with `--timing-only`."""
    for given, option, why in (
        (options.parallel.world == "mpi", "--world mpi", "is simulated"),
        (options.target_error is not None, "--target-error", "knows no errors"),
        (options.equal == "time", "--equal time", "gives all the same epochs"),
        (bool(options.run.out), "--out", "writes no files"),
    ):
        if given:
            raise UsageError(f"timing alone {why}: drop {option}, or --timing-only.")


def with_likelihood_ranking(options: CompareArguments) -> CompareArguments:
    """Return the options for a DBN without labels, which is ranked by its log-likelihood."""
    for given, option in (
        (options.target_error is not None, "--target-error"),
        (options.training.pretraining != "contrastive", "--pretraining"),
        (options.parallel.split != 1, "--split"),
    ):
        if given:
            raise UsageError(
                f"no labels are learnt, so the likelihoods of whole RBMs are compared: leave {option} out."
            )
    each = options.training.likelihood_each
    return options.changed(finetune_epochs=0, likelihood_each=1 if each is None else each)


def parse_cell_config(contender: Contender, cell: Cell) -> Config:
    """Return the settings of a cell, whose command line includes the strategy's own options."""
    check_own(contender.options, contender.name)
    first, *rest = cell.arguments
    kind = SimulateArguments if first == "simulate" else Arguments
    try:
        with redirect_stderr(io.StringIO()):  # tyro would speak of a command that nobody has typed
            return as_config(parse(rest, f"anabranch {first}", "", kind))
    except SystemExit:
        known = [name.replace("_", "-") for name in {*GROUP_OF, *STANDARD_NAMES.values()}]
        for word in contender.options:
            name = word[2:].partition("=")[0].replace("_", "-").removeprefix("no-")
            if word.startswith("--") and name not in known:
                raise unknown_name(f"option of {contender.strategy}", name, known) from None
        raise UsageError(
            f"'{contender.name}' has a wrong or missing value: see the options in  anabranch train --help"
        ) from None
