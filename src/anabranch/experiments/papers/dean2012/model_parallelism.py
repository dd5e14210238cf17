"""What one replica gains from several machines: the paper's speech network, and locally connected ones for pictures.

Their machines are not in what we have of the paper. Those of distbelief-2012 have one fitted speed, by which the speech
network is as fast on 8 of them as in the paper; what pictures gain follows from it.
"""

from collections.abc import Mapping

from anabranch.experiments.cell import Outcome
from anabranch.experiments.findings import Comparison, Picture
from anabranch.experiments.model_parallelism import Shared
from anabranch.utils.charts import Axis, ChartSpec, Series

WHERE = ("--cluster", "distbelief-2012", "--tasks-per-node", "1")


def _pictures(name: str, folder: str, filters: int, paper: Mapping[int, float], said: Mapping[int, str]) -> Shared:
    """Three layers of 81 rows, so that 3, 9, 27 and 81 machines have equal parts of each."""
    above = f"local{filters}@9p4"
    model = f"cnn:3x180x180-local{filters}@20s2-{above}-{above}-avg9-100"
    return Shared(name, folder, model, WHERE, (1, 3, 9, 27, 81), "machine", 8, paper, said)


SPEECH = Shared(
    "speech, 42 million weights",
    "shared-speech",
    "mlp:440-2560-2560-2560-2560-8192",
    WHERE,
    (1, 2, 4, 8, 16, 32),
    "machine",
    5,
    {8: 2.2},
    {8: "2.2, to which the machines' speed is fitted", 16: "slower than on 8", 32: "slower than on 8"},
)
PICTURES = _pictures("pictures, 1.7 billion weights", "shared-pictures", 36, {81: 12.0}, {81: "above 12"})
FEWER = _pictures("pictures, 0.13 billion weights", "shared-fewer-weights", 8, {}, {})
SHARED = (SPEECH, PICTURES, FEWER)


def speed_ups(outcomes: Mapping[str, Outcome]) -> Comparison:
    """Of all networks on all numbers of machines."""
    entries = [entry for one in SHARED for entry in one.entries(outcomes)]
    return Comparison("Model parallelism", "Speed-up of one replica on several machines", "times", tuple(entries), 1)


def picture(outcomes: Mapping[str, Outcome]) -> Picture:
    """Speed-up against machines."""
    lines: list[Series] = [line for one in SHARED for line in one.lines(outcomes)]
    panel = ChartSpec(
        tuple(lines), Axis("machines of one replica", log=True), Axis("speed-up", log=True, from_zero=True)
    )
    return Picture("model-parallelism", "Speed-up of one replica on several machines", (panel,))
