"""Runs for Ma 2014: the strategies, their options, the core counts and the command lines."""

from collections.abc import Mapping
from dataclasses import dataclass

from anabranch.experiments.cell import Cell

CORES = (4, 8, 12, 16, 20, 24, 28, 32)
OTHER_CORES = (8, 16, 20, 24, 32)
CONTROL_CORES = (8, 16, 32)
SHARED_CORES = (1, 2, *CORES)
NODES, TASKS = "two nodes", "two tasks a node"

TARGET = 0.1  # Test error at 90% accuracy.
MEASURED_EPOCHS = 3
NETWORK: tuple[str, ...] = ("--data", "mnist", "--model", "dbn:784-500", "--batch-size", "20", "--threads", "1")
CLUSTER = ("--cluster", "ccr-2014", "--trace", "0")
LEARNING: tuple[str, ...] = ("--target-error", str(TARGET), "--epochs", "1", "--finetune-batch-size", "20")
LEARNING += ("--finetune-schedule", "constant", "--checkpoint-seconds", "60")
HASHED, RATE = ("--shards", "hashed"), ("--finetune-learning-rate", "0.3")
PLAIN, MOMENTUM = (("--momentum", number, "--finetune-momentum", number) for number in ("0", "0.9"))


@dataclass(frozen=True)
class Method:
    """A training strategy in the Ma 2014 reproduction, with its options and the core counts at which it runs.

    Attributes:
        name: Display name, from which the names of the stored runs are derived.
        strategy: Value of `--strategy`.
        options: Command-line arguments in addition to the common ones.
        passes: Fine-tuning epochs, keyed by node layout and then by the largest core count they apply to. Each is
            one or two more than preliminary runs needed.
        cores: Core counts in the full experiment.
        quick_cores: Core counts in the quick version.
    """

    name: str
    strategy: str
    options: tuple[str, ...]
    passes: Mapping[str, Mapping[int, int]]
    cores: tuple[int, ...] = OTHER_CORES
    quick_cores: tuple[int, ...] = (16, 32)


PUT_PASSES = {
    NODES: {4: 2, 8: 3, 12: 4, 16: 5, 28: 8, 32: 11},
    TASKS: {4: 2, 8: 3, 12: 4, 16: 5, 20: 6, 24: 7, 32: 10},
}
MA = Method(
    "fetch-put, drawn",
    "fetch-put",
    (*HASHED, *RATE, "--draw", "reconstruction"),
    PUT_PASSES,
    CORES,
    (4, 16, 32),
)
"""Ma's method, which samples binary reconstructions as in Algorithm 1. The other methods use probabilities."""
EASGD = ("easgd", (*HASHED, "--every", "10", *RATE))
OTHERS = (
    Method("allreduce, momentum 0.9", "allreduce", (*RATE, *MOMENTUM), {TASKS: {32: 2}}),
    Method("allreduce", "allreduce", (*RATE, *PLAIN), {TASKS: {8: 2, 16: 3, 20: 4, 24: 5, 32: 6}}),
    Method("easgd, every 10, momentum 0.9", EASGD[0], (*EASGD[1], *MOMENTUM), {TASKS: {32: 2}}),
    Method("easgd, every 10", EASGD[0], (*EASGD[1], *PLAIN), {TASKS: {8: 3, 16: 5, 32: 8}}, CONTROL_CORES),
    Method("fetch-put, momentum 0.9", "fetch-put", (*HASHED, *RATE, *MOMENTUM), {TASKS: {16: 3, 32: 4}}, CONTROL_CORES),
    Method("fetch-put", "fetch-put", (*HASHED, *RATE), {TASKS: {8: 3, 20: 5, 24: 6, 32: 10}}),
)
"""Alternatives to Ma's method, each with momentum 0.9 and without. The fastest in preliminary runs comes first."""


def make_training_cell(method: Method, layout: str, cores: int) -> Cell:
    """Return the run that trains with `method` on `cores` cores until it reaches 90% accuracy.

    `layout` places the processes either on two nodes or at two per node.
    """
    nodes = 2 if layout == NODES else -(-cores // 2)
    name = f"{method.name.replace(', ', '-').replace(' ', '-')}-{cores}-on-{nodes}"
    placement = (*CLUSTER, "--workers", str(cores), "--tasks-per-node", str(-(-cores // nodes)))
    passes = next(passes for max_cores, passes in method.passes[layout].items() if cores <= max_cores)
    training = ("--strategy", method.strategy, *method.options, "--finetune-epochs", str(passes))
    return Cell(name, ("simulate", *placement, *NETWORK, *LEARNING, *training), 1 + passes)


def make_timing_cell() -> Cell:
    """Return the run that simulates the time of one epoch on 1 to 32 cores, without training."""
    counts = ",".join(map(str, SHARED_CORES))
    placement = (*CLUSTER, "--workers", counts, "--tasks-per-node", "2", "--timing-only")
    training = ("--strategy", MA.strategy, *HASHED, "--epochs", "1", "--finetune-epochs", "0")
    return Cell("iterations-simulated", ("simulate", *placement, *NETWORK, *training), 4)


def make_measured_cell(workers: int) -> Cell:
    """Return the run that times a few pretraining epochs with `workers` workers on this machine."""
    placement = ("--backend", "mpi" if workers > 1 else "single", "--workers", str(workers))
    training = ("--strategy", MA.strategy, *HASHED, "--epochs", str(MEASURED_EPOCHS), "--finetune-epochs", "0")
    return Cell(f"iterations-measured-{workers}", ("train", *placement, *NETWORK, *training), 2, exclusive=True)


def get_core_counts(method: Method, layout: str, quick: bool) -> tuple[int, ...]:
    """Return the numbers of CPU cores on which to run the training `method`.

    `layout` selects how the cores are spread over nodes.
    """
    if not quick:
        return method.cores
    return method.quick_cores if layout == TASKS else (method.quick_cores[0], method.quick_cores[-1])


def select_other_methods(quick: bool) -> tuple[Method, ...]:
    """Return the training methods to compare with Ma's algorithm.

    With `quick`, return only the fastest method, with and without momentum.
    """
    return OTHERS[:2] if quick else OTHERS
