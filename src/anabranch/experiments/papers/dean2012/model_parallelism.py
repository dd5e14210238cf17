"""Model-parallel speed-ups in Dean et al. 2012, for the paper's speech network and locally connected image networks.

Our copy of the paper does not describe its machines. The cluster distbelief-2012 has one fitted speed, chosen so that
the speech network matches the paper's speed-up on 8 machines. The speed-ups of the image networks follow from it.
"""

from collections.abc import Mapping

from anabranch.experiments.cell import Outcome
from anabranch.experiments.findings import Comparison, ResultFigure
from anabranch.experiments.model_parallelism import ScalingBenchmark
from anabranch.utils.charts import Axis, ChartSpec, Series

CLUSTER_ARGUMENTS = ("--cluster", "distbelief-2012", "--tasks-per-node", "1")


def _make_image_benchmark(
    name: str, folder: str, filters: int, paper: Mapping[int, float], remarks: Mapping[int, str]
) -> ScalingBenchmark:
    """Return a scaling benchmark on up to 81 machines for a three-layer, locally connected image network.

    Each layer's feature maps have 81 rows, which divide evenly over 3, 9, 27 and 81 machines.
    """
    above = f"local{filters}@9p4"
    model = f"cnn:3x180x180-local{filters}@20s2-{above}-{above}-avg9-100"
    return ScalingBenchmark(name, folder, model, CLUSTER_ARGUMENTS, (1, 3, 9, 27, 81), "machine", 8, paper, remarks)


SPEECH = ScalingBenchmark(
    "speech, 42 million weights",
    "shared-speech",
    "mlp:440-2560-2560-2560-2560-8192",
    CLUSTER_ARGUMENTS,
    (1, 2, 4, 8, 16, 32),
    "machine",
    5,
    {8: 2.2},
    {8: "2.2, used to fit the machine speed", 16: "slower than on 8", 32: "slower than on 8"},
)
IMAGE_MODEL = _make_image_benchmark("images, 1.7 billion weights", "shared-pictures", 36, {81: 12.0}, {81: "above 12"})
SMALL_IMAGE_MODEL = _make_image_benchmark("images, 0.13 billion weights", "shared-fewer-weights", 8, {}, {})
BENCHMARKS = (SPEECH, IMAGE_MODEL, SMALL_IMAGE_MODEL)


def build_speed_up_table(outcomes: Mapping[str, Outcome]) -> Comparison:
    """Build the table of model-parallel speed-ups for every network and machine count."""
    entries = [entry for benchmark in BENCHMARKS for entry in benchmark.entries(outcomes)]
    return Comparison("Model parallelism", "Speed-up of one replica on several machines", "times", tuple(entries), 1)


def build_speed_up_figure(outcomes: Mapping[str, Outcome]) -> ResultFigure:
    """Build the figure of model-parallel speed-up against the number of machines."""
    lines: list[Series] = [line for benchmark in BENCHMARKS for line in benchmark.lines(outcomes)]
    panel = ChartSpec(tuple(lines), Axis("machines per replica", log=True), Axis("speed-up", log=True, from_zero=True))
    return ResultFigure("model-parallelism", "Speed-up of one replica on several machines", (panel,))
