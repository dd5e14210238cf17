"""The options of a comparison, shared by `anabranch compare` and `anabranch.compare`, and their validation."""

import dataclasses
import math
from collections.abc import Sequence
from typing import Annotated

import tyro

from anabranch.api.inputs import FitInputs
from anabranch.errors import UsageError, flag
from anabranch.experiments.comparison.terms import (
    Candidate,
    Equal,
    check_candidate_options,
)
from anabranch.planning.topology import resize_cluster
from anabranch.simulation.cluster import Cluster, customize_cluster
from anabranch.training.config.arguments import (
    Arguments,
    ClusterArguments,
    SimulateArguments,
    as_config,
    parse,
)
from anabranch.training.config.schema import Config
from anabranch.utils import gpus
from anabranch.utils.command_options import ArgumentError
from anabranch.utils.fields import DefaultInt
from anabranch.utils.launch import find_mpirun
from anabranch.utils.launch_info import count_mpi_ranks

STRATEGIES = "allreduce,averaging,downpour,easgd"
SYNCHRONOUS_STRATEGIES = "allreduce,averaging,diloco"
"""The default strategies where asynchronous ones do not apply: by steps, with a torch optimizer or a language model."""
WORKERS: int = DefaultInt(4)


@dataclasses.dataclass(frozen=True)
class CompareArguments(ClusterArguments):
    """All options of `anabranch compare`, including the training options that it shares with `anabranch train`."""

    strategies: Annotated[str, tyro.conf.arg(metavar="NAMES")] = STRATEGIES
    """Comma-separated strategies to compare. Each may have its own options: "averaging --every 16,bmuf"."""
    seeds: int = 5
    """Number of runs per strategy, with seeds 0, 1, 2 and so on."""
    budget: int = 5
    """Number of learning rates to try per strategy, around --learning-rate."""
    equal: Equal = "examples"
    """Training budget. examples: every strategy trains on the same number of examples.
    time: every strategy gets the time that one process needs for --epochs."""
    target_error: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Test error to reach, as a fraction (0.05 is 5%).
    Default: 1.1 times the final error of one process with its worst seed."""
    target_loss: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Test loss to reach. With it, classifiers are ranked by their loss too.
    Default: slightly above the final loss of one process with its worst seed."""
    timing_only: bool = False
    """Rank by predicted run time only. Nothing is trained or tuned, and no files are written."""
    jobs: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of simulated runs to execute in parallel, on one core each. Default: all available cores."""
    sites: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of sites, among which the nodes and the workers are divided equally.
    --workers then defaults to one per site. Default: the cluster's sites."""

    def make_cluster(self) -> Cluster:
        """Load the simulated cluster, with the changes that the options make to it."""
        if self.sites is None:
            return customize_cluster(self.cluster, **self.cluster_changes)
        cluster = customize_cluster(self.cluster, threads_per_worker=self.threads_per_worker)
        link = {"bandwidth": self.bandwidth, "latency": self.latency}
        return resize_cluster(cluster, self.nodes, None, self.sites, link)


def default_config() -> Config:
    """Return the default options of `anabranch compare`, chosen so that a comparison finishes in minutes.

    The defaults of `anabranch train` would take hours.
    """
    config = Config()
    return config.with_options(
        validation_fraction=0.1, model="mlp", workers=WORKERS, backend="simulated", threads=1, epochs=DefaultInt(10)
    )


def check_options(options: CompareArguments) -> None:
    """Reject out-of-range values, and the options of `anabranch train` that a comparison does not support."""
    backend, target = options.parallel.backend, options.target_error
    if count_mpi_ranks():
        raise UsageError("anabranch compare launches MPI itself. Run it without mpirun or srun.")
    if options.resume is not None:
        raise UsageError("anabranch compare does not take --resume. To resume, run it again with the same --out.")
    if options.training.patience is not None or options.training.keep == "best":
        raise UsageError(
            "anabranch compare does not support early stopping, because all strategies get the same training budget. "
            "Remove --patience and --keep best."
        )
    if options.run.max_seconds is not None:
        raise UsageError(
            "anabranch compare does not support a time limit, because all strategies get the same training budget. "
            "Remove --max-seconds, and lower --epochs instead."
        )
    if options.jobs is not None and options.jobs < 1:
        raise UsageError(f"--jobs must be at least 1, got {options.jobs}.")
    if target is not None and not 0 < target < 1:
        raise UsageError(f"--target-error must be a fraction between 0 and 1, got {target}. Write 0.05 for 5%.")
    if options.target_loss is not None and target is not None:
        raise UsageError("--target-loss cannot be combined with --target-error. Remove one of them.")
    if options.target_loss is not None and not math.isfinite(options.target_loss):
        raise UsageError(f"--target-loss must be a finite number, got {options.target_loss}.")
    if options.training.max_steps is not None and options.training.batch_size is None:
        raise UsageError(
            "--max-steps needs --batch-size in a comparison, because the default batch size depends on the strategy "
            "and all strategies must train on the same number of examples. Set --batch-size."
        )
    if backend not in ("simulated", "mpi"):
        raise UsageError(
            f"anabranch compare does not support --backend {backend}. Use --backend simulated or --backend mpi."
        )
    defaults = default_config()
    if options.parallel.strategy != defaults.parallel.strategy:
        raise UsageError(
            f"anabranch compare does not take --strategy. Use --strategies {options.parallel.strategy},... instead."
        )
    if options.training.seed != defaults.training.seed:
        raise UsageError(
            "anabranch compare does not take --seed. Use --seeds to set how many seeds each strategy is trained with."
        )
    if options.training.stop != "epochs":
        raise UsageError("anabranch compare trains all strategies for a fixed number of epochs. Remove --stop.")
    if options.parallel.model_parallel == "auto":
        raise UsageError(
            "anabranch compare does not support --model-parallel auto, because automatic planning works only with the "
            "allreduce strategy. Set --model-parallel to the number of ranks per worker."
        )
    for name in ("sites", "nodes") if options.sites is not None else ():
        if (count := getattr(options, name)) is not None and count < 1:
            raise UsageError(f"--{name} must be at least 1, got {count}.")
    if options.parallel.workers < 2:
        raise UsageError(f"A comparison needs at least 2 workers, got {options.parallel.workers}. Increase --workers.")
    if backend == "mpi":
        if (options.cluster, options.tasks_per_node) != (CompareArguments.cluster, CompareArguments.tasks_per_node):
            raise UsageError(
                "--cluster and --tasks-per-node apply only to simulation. Remove them, or remove --backend mpi."
            )
        for name in (*options.cluster_changes, *(["sites"] if options.sites is not None else [])):
            raise UsageError(f"{flag(name)} applies only to simulation. Remove it, or remove --backend mpi.")
        find_mpirun()


def check_object_options(options: CompareArguments, inputs: FitInputs) -> None:
    """Reject the options that do not work with the Python objects `inputs`, whose runs execute in this process."""
    if options.parallel.backend == "mpi" or (options.jobs or 1) > 1:
        option = "--backend mpi" if options.parallel.backend == "mpi" else f"--jobs {options.jobs}"
        raise UsageError(
            f"{option} cannot be combined with Python objects such as a module, a loss or a strategy object, because "
            "they cannot be passed to other processes. Remove it, or pass only names, such as 'module:function'."
        )
    if options.training.device != "cpu" and inputs.module is not None and gpus.count():
        raise UsageError(
            "Your own module cannot be compared on a GPU, because it is timed on the CPU. Remove --device."
        )
    if options.run.track or options.run.tensorboard != Config().run.tensorboard:
        raise UsageError("Runs with Python objects keep no logs. Remove --track and --tensorboard.")
    if inputs.scheduler is not None and options.equal == "time":
        raise UsageError("--equal time cannot be combined with a scheduler, whose length is fixed. Remove one of them.")
    if inputs.scheduler is not None and options.training.batch_size is None:
        raise UsageError(
            "A scheduler needs --batch-size in a comparison, because the default batch size, and with it the number of "
            "steps, depends on the strategy. Set --batch-size."
        )


def check_timing_options(options: CompareArguments) -> None:
    """Reject options that cannot be combined with `--timing-only`."""
    for is_set, option, reason in (
        (options.parallel.backend == "mpi", "--backend mpi", "always simulates"),
        (options.target_error is not None, "--target-error", "measures no errors"),
        (options.target_loss is not None, "--target-loss", "measures no losses"),
        (options.equal == "time", "--equal time", "uses the same epochs for all strategies"),
        (bool(options.run.out), "--out", "writes no files"),
    ):
        if is_set:
            raise UsageError(f"{option} cannot be combined with --timing-only, which {reason}. Remove one of them.")


def with_likelihood_ranking(options: CompareArguments) -> CompareArguments:
    """Return `options` adjusted to rank strategies by log-likelihood instead of test error.

    A DBN without fine-tuning needs this, because it has no classifier.
    """
    for is_set, option in (
        (options.target_error is not None, "--target-error"),
        (options.target_loss is not None, "--target-loss"),
        (options.training.pretraining != "contrastive", "--pretraining"),
        (options.parallel.model_parallel != 1, "--model-parallel"),
    ):
        if is_set:
            raise UsageError(
                f"{option} is not supported for a DBN without fine-tuning, because such a comparison ranks "
                f"strategies by the log-likelihood of unsharded RBMs. Remove {option}."
            )
    interval = options.training.likelihood_each
    return options.with_options(finetune_epochs=0, likelihood_each=1 if interval is None else interval)


def parse_run_config(candidate: Candidate, command_line: Sequence[str]) -> Config:
    """Parse the `command_line` of a run of the strategy `candidate` into a `Config`.

    The command line includes the strategy's own options.
    """
    check_candidate_options(candidate.options, candidate.name)
    command, *arguments = command_line
    kind = SimulateArguments if command == "simulate" else Arguments
    strategy_class = (
        candidate.user_strategy if candidate.options and isinstance(candidate.user_strategy, type) else None
    )
    try:
        return as_config(parse(arguments, "anabranch train", "", kind, takes_data=False, strategy_class=strategy_class))
    except ArgumentError as error:
        raise UsageError(f"Cannot parse the strategy '{candidate.name}'. {error.marked}") from None
