"""Coates et al. 2013, "Deep learning with COTS HPC systems": one network for pictures on up to 64 GPUs.

The paper shares out locally connected networks: as we remember it by the picture's area, so that each GPU asks its
neighbours for the edges that it needs (`models/parallel/layout.py`). Ours are such networks on simulated machines.
What a step takes is timed without the mathematics, since a usual machine has no room for 11 billion weights; small
networks are trained, to see that the cut changes nothing. Nothing is fitted to the paper.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, Picture, whole
from anabranch.experiments.model_parallelism import Shared
from anabranch.experiments.paper import Repeats, Scope
from anabranch.experiments.papers.dean2012.model_parallelism import PICTURES
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec

WHERE = ("--cluster", "cots-2013", "--tasks-per-node", "4")
MACHINES, GPUS = 1000, 12
"""CPU machines, and the GPUs of three machines that did their work."""


def _network(name: str, folder: str, filters: int, paper: Mapping[int, float]) -> Shared:
    """Four layers of 192 rows, so that 64 GPUs have equal parts of each."""
    above = f"local{filters}@9p4"
    model = f"cnn:3x202x202-local{filters}@11-{above}-{above}-{above}-avg12-100"
    return Shared(name, folder, model, WHERE, (1, 2, 4, 8, 16, 32, 64), "GPU", 10, paper)


LARGEST = _network("11 billion weights", "weights-11e9", 34, {64: 47.0})
SMALLER = (
    _network("2.8 billion weights", "weights-3e9", 17, {}),
    _network("0.7 billion weights", "weights-7e8", 8, {}),
)

ON_MACHINES = Cell(
    "thousand-machines",
    ("split", "--model", PICTURES.model, *PICTURES.where, "--ranks", str(max(PICTURES.ranks))),
    8,
)
ON_GPUS = Cell("twelve-gpus", ("split", "--model", PICTURES.model, *WHERE, "--ranks", str(GPUS)), 2)

TRAINED = {"locally connected": "cnn:8x8-local4@3-max2-10", "fully connected": "mlp:64-100-100-10"}
RANKS = (1, 2, 4)
HOW = ("--data", "digits", "--epochs", "5", "--strategy", "allreduce", "--threads", "1")

NOTES = (
    "The paper's 47 times are remembered, not read: check them before you cite them.",
    "What a step takes is timed, not computed, on the simulated cluster cots-2013, whose speeds are assumed and not "
    "fitted. One GPU has memory without end there, so that the largest network can be compared with itself.",
    "The networks are ours: locally connected layers for pictures of 202 by 202 pixels, cut by rows.",
    f"The work of {GPUS} GPUs is that of so many machines of the simulated cluster distbelief-2012, in replicas of "
    f"{max(PICTURES.ranks)}, that compute as many examples a second.",
    "The networks that are trained are small, and learn 8 by 8 digits for five epochs.",
)


@dataclass(frozen=True)
class Coates2013:
    """The experiment."""

    title: str = "Coates et al. 2013, Deep learning with COTS HPC systems"
    cuts: tuple[str, ...] = ("the largest network alone, without those of 0.7 and 2.8 billion weights",)
    repeats: Repeats | None = None
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """All runs: networks on GPUs, the comparison with CPU machines, and what is trained."""
        timed = [one.cell for one in _timed(scope)]
        return [*timed, ON_MACHINES, ON_GPUS, *(trained(kind, ranks) for kind in TRAINED for ranks in RANKS)]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Speed-ups, the work of the paper's 1000 machines, errors, and a picture of the first."""
        tables = whole(lambda: [_speed_ups(outcomes, scope)], lambda: [_work(outcomes)], lambda: [_errors(outcomes)])
        pictures = whole(lambda: [_picture(outcomes, scope)])
        return Findings(tuple(tables), tuple(pictures), NOTES)


def trained(kind: str, ranks: int) -> Cell:
    """One worker, whose network so many ranks share: with its mathematics."""
    words = ("simulate", *WHERE, "--trace", "0", "--workers", "1", "--split", str(ranks), "--model", TRAINED[kind])
    return Cell(f"{kind.replace(' ', '-')}-{ranks}", (*words, *HOW), ranks)


def _timed(scope: Scope) -> tuple[Shared, ...]:
    return (LARGEST,) if scope.quick else (LARGEST, *SMALLER)


def _speed_ups(outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
    entries = [entry for one in _timed(scope) for entry in one.entries(outcomes)]
    return Comparison("Speed-up", "One network on several GPUs, against one", "times", tuple(entries), 1)


def _work(outcomes: Mapping[str, Outcome]) -> Comparison:
    """All steps have as many examples: a replica of machines that takes n times as long does an n-th of the work."""
    replica, gpus = (outcomes[cell.name].rows[0] for cell in (ON_MACHINES, ON_GPUS))
    machines = replica["ranks"] * replica["seconds"] / gpus["seconds"]
    entry = Entry(f"{GPUS} GPUs", "pictures, 1.7 billion weights", MACHINES, (machines,), "simulated")
    return Comparison("Work", f"CPU machines that do the work of {GPUS} GPUs", "machines", (entry,), 0)


def _errors(outcomes: Mapping[str, Outcome]) -> Comparison:
    entries = [
        Entry(
            "unsplit" if ranks == 1 else f"{ranks} ranks",
            kind,
            None,
            (100 * outcomes[trained(kind, ranks).name].rows[0]["test_error"],),
            "trained, ranks simulated",
        )
        for kind in TRAINED
        for ranks in RANKS
    ]
    return Comparison("Errors", "Test errors of small networks, however many ranks share them", "%", tuple(entries))


def _picture(outcomes: Mapping[str, Outcome], scope: Scope) -> Picture:
    lines = tuple(line for one in _timed(scope) for line in one.lines(outcomes))
    panel = ChartSpec(lines, Axis("GPUs", log=True), Axis("speed-up", log=True, from_zero=True))
    return Picture("speed-up", "One network on several GPUs, against one", (panel,))
