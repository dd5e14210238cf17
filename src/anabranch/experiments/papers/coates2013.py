"""Coates et al. 2013, "Deep learning with COTS HPC systems": one image model partitioned over up to 64 GPUs.

The paper trains a billion weights on 3 GPU servers, and 11 billion on 16. This experiment simulates locally connected
networks of such sizes, partitioned by image rows (`models/parallel/layout.py`). Steps are timed without computing them,
because 11 billion weights do not fit on a typical machine. Small networks are also trained, to show that partitioning
does not change the test error. No parameter is fitted to the paper.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, ResultFigure, collect_available
from anabranch.experiments.model_parallelism import ScalingBenchmark
from anabranch.experiments.paper import Repeats, Scope
from anabranch.experiments.papers.dean2012.model_parallelism import IMAGE_MODEL
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec

CLUSTER_ARGUMENTS = ("--cluster", "cots-2013", "--tasks-per-node", "4")
MACHINES, GPUS = 1000, 12
"""Number of CPU machines, and of GPUs (in three servers) that matched them. Sources: docs/papers/coates2013.md."""


def _make_benchmark(name: str, folder: str, filters: int) -> ScalingBenchmark:
    """Return a scaling benchmark on up to 64 GPUs for a four-layer, locally connected image network.

    Each layer's feature maps have 192 rows, which divide evenly over 64 GPUs.
    """
    above = f"local{filters}@9p4"
    model = f"cnn:3x202x202-local{filters}@11-{above}-{above}-{above}-avg12-100"
    return ScalingBenchmark(name, folder, model, CLUSTER_ARGUMENTS, (1, 2, 4, 8, 16, 32, 64), "GPU", 10)


LARGEST = _make_benchmark("11 billion weights", "weights-11e9", 34)
SMALLER = (
    _make_benchmark("2.8 billion weights", "weights-3e9", 17),
    _make_benchmark("0.7 billion weights", "weights-7e8", 8),
)

ON_MACHINES = Cell(
    "thousand-machines",
    ("split", "--model", IMAGE_MODEL.model, *IMAGE_MODEL.cluster_arguments, "--ranks", str(max(IMAGE_MODEL.ranks))),
    8,
)
ON_GPUS = Cell("twelve-gpus", ("split", "--model", IMAGE_MODEL.model, *CLUSTER_ARGUMENTS, "--ranks", str(GPUS)), 2)

TRAINED = {"locally connected": "cnn:8x8-local4@3-max2-10", "fully connected": "mlp:64-100-100-10"}
RANKS = (1, 2, 4)
TRAINING_ARGUMENTS = ("--data", "digits", "--epochs", "5", "--strategy", "allreduce", "--threads", "1")

NOTES = (
    "Step times come from timing-only simulations of the cluster cots-2013, whose speeds are assumed, not fitted. "
    "Simulated GPUs have unlimited memory, so the largest network also has a single-GPU baseline.",
    "We chose the networks: locally connected layers for images of 202x202 pixels, partitioned by rows.",
    f"The CPU equivalent of {GPUS} GPUs is the number of machines of the simulated cluster distbelief-2012, in "
    f"replicas of {max(IMAGE_MODEL.ranks)}, that process the same number of examples per second.",
    "The trained networks are small and run for five epochs on 8x8 digits.",
)


@dataclass(frozen=True)
class Coates2013:
    """Reproduction of Coates et al. 2013: model-parallel speed-ups on a simulated GPU cluster."""

    title: str = "Coates et al. 2013, Deep learning with COTS HPC systems"
    quick_differences: tuple[str, ...] = ("only the largest network, without those of 0.7 and 2.8 billion weights",)
    repeats: Repeats | None = None
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """Return the runs that reproduce the paper's timings on GPUs and CPUs, and those that train small networks."""
        timed = [benchmark.cell for benchmark in _select_benchmarks(scope)]
        return [*timed, ON_MACHINES, ON_GPUS, *(make_training_cell(kind, ranks) for kind in TRAINED for ranks in RANKS)]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Build the tables of speed-ups, equivalent CPU machines and test errors, and the speed-up figure."""
        tables = collect_available(
            lambda: [_build_speed_up_table(outcomes, scope)],
            lambda: [_build_cpu_equivalent_table(outcomes)],
            lambda: [_build_error_table(outcomes)],
        )
        figures = collect_available(lambda: [_build_speed_up_figure(outcomes, scope)])
        return Findings(tuple(tables), tuple(figures), NOTES)


def make_training_cell(kind: str, ranks: int) -> Cell:
    """Return the run that trains a small network of type `kind`, partitioned over `ranks` ranks."""
    arguments = (
        "simulate",
        *CLUSTER_ARGUMENTS,
        "--trace",
        "0",
        "--workers",
        "1",
        "--model-parallel",
        str(ranks),
        "--model",
        TRAINED[kind],
    )
    return Cell(f"{kind.replace(' ', '-')}-{ranks}", (*arguments, *TRAINING_ARGUMENTS), ranks)


def _select_benchmarks(scope: Scope) -> tuple[ScalingBenchmark, ...]:
    return (LARGEST,) if scope.quick else (LARGEST, *SMALLER)


def _build_speed_up_table(outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
    entries = [entry for benchmark in _select_benchmarks(scope) for entry in benchmark.entries(outcomes)]
    return Comparison("Speed-up", "Model-parallel speed-up over one GPU", "times", tuple(entries), 1)


def _build_cpu_equivalent_table(outcomes: Mapping[str, Outcome]) -> Comparison:
    """Build the table of how many CPU machines match the throughput of 12 GPUs.

    All steps use the same batch size, so throughput is inversely proportional to the step time.
    """
    replica, gpus = (outcomes[cell.name].rows[0] for cell in (ON_MACHINES, ON_GPUS))
    machines = replica["ranks"] * replica["seconds"] / gpus["seconds"]
    entry = Entry(f"{GPUS} GPUs", "images, 1.7 billion weights", MACHINES, (machines,), "simulated")
    return Comparison("Work", f"CPU machines with the throughput of {GPUS} GPUs", "machines", (entry,), 0)


def _build_error_table(outcomes: Mapping[str, Outcome]) -> Comparison:
    entries = [
        Entry(
            "1 rank" if ranks == 1 else f"{ranks} ranks",
            kind,
            None,
            (100 * outcomes[make_training_cell(kind, ranks).name].rows[0]["test_error"],),
            "trained, ranks simulated",
        )
        for kind in TRAINED
        for ranks in RANKS
    ]
    return Comparison("Errors", "Test error of small networks by number of ranks", "%", tuple(entries))


def _build_speed_up_figure(outcomes: Mapping[str, Outcome], scope: Scope) -> ResultFigure:
    lines = tuple(line for benchmark in _select_benchmarks(scope) for line in benchmark.lines(outcomes))
    panel = ChartSpec(lines, Axis("GPUs", log=True), Axis("speed-up", log=True, from_zero=True))
    return ResultFigure("speed-up", "Model-parallel speed-up over one GPU", (panel,))
