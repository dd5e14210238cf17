"""Model-parallel scaling benchmarks for paper reproductions: step times and speed-ups by number of ranks."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Entry
from anabranch.utils.charts import Series
from anabranch.utils.formatting import format_count


@dataclass(frozen=True)
class ScalingBenchmark:
    """A benchmark that simulates one network's model-parallel training step for several numbers of ranks.

    Attributes:
        name: Display name in tables and figures.
        folder: Name of the cell's directory.
        model: Value of `--model`.
        cluster_arguments: Command-line arguments that select the cluster and the ranks per node.
        ranks: Rank counts to time, starting with 1.
        unit: Noun for a rank in row labels, such as "machine".
        cost: Relative duration of the cell. See `Cell.cost`.
        paper: Speed-ups reported by the paper, keyed by rank count.
        paper_remarks: Qualitative statements of the paper, keyed by rank count.
    """

    name: str
    folder: str
    model: str
    cluster_arguments: tuple[str, ...]
    ranks: tuple[int, ...]
    unit: str
    cost: float = 1.0
    paper: Mapping[int, float] = field(default_factory=dict)
    paper_remarks: Mapping[int, str] = field(default_factory=dict)

    @property
    def cell(self) -> Cell:
        """The `anabranch split` command that times this benchmark's network at every rank count."""
        counts = ",".join(map(str, self.ranks))
        return Cell(
            self.folder, ("split", "--model", self.model, *self.cluster_arguments, "--ranks", counts), self.cost
        )

    def entries(self, outcomes: Mapping[str, Outcome]) -> list[Entry]:
        """Return the benchmark's result table rows: the simulated and published speed-up at each rank count.

        The single-rank baseline has no row.
        """
        return [
            Entry(
                format_count(ranks, self.unit),
                self.name,
                self.paper.get(ranks),
                (speed_up,),
                f"simulated; paper: {self.paper_remarks[ranks]}" if ranks in self.paper_remarks else "simulated",
            )
            for ranks, speed_up in self._speed_ups(outcomes).items()
            if ranks > 1
        ]

    def lines(self, outcomes: Mapping[str, Outcome]) -> list[Series]:
        """Return the benchmark's speed-up curves for a chart: the paper's, if available, and the simulated one."""
        speed_ups = self._speed_ups(outcomes)
        paper = Series(f"{self.name}, paper", tuple(self.paper), tuple(self.paper.values()), reference=True)
        return [*([paper] if self.paper else []), Series(self.name, tuple(speed_ups), tuple(speed_ups.values()))]

    def _speed_ups(self, outcomes: Mapping[str, Outcome]) -> dict[int, float]:
        return {row["ranks"]: row["speed_up"] for row in outcomes[self.folder].rows}
