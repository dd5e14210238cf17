"""One network on several ranks, as papers measured it: the cell that times a step, and what the ranks gain."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Entry
from anabranch.utils.charts import Series
from anabranch.utils.formatting import counted


@dataclass(frozen=True)
class Shared:
    """A network whose step is timed in virtual time on some numbers of ranks: `anabranch split`.

    Attributes:
        name: in tables and pictures.
        folder: of its cell.
        model: as of `--model`.
        where: the cluster, and how many ranks each of its nodes has.
        ranks: how many share it, from 1 on.
        unit: what a rank is, such as "machine".
        cost: of the cell, as of `Cell`.
        paper: speed-ups that the paper has, by ranks.
        said: what else it says of them, by ranks.
    """

    name: str
    folder: str
    model: str
    where: tuple[str, ...]
    ranks: tuple[int, ...]
    unit: str
    cost: float = 1.0
    paper: Mapping[int, float] = field(default_factory=dict)
    said: Mapping[int, str] = field(default_factory=dict)

    @property
    def cell(self) -> Cell:
        """All numbers of ranks."""
        counts = ",".join(map(str, self.ranks))
        return Cell(self.folder, ("split", "--model", self.model, *self.where, "--ranks", counts), self.cost)

    def entries(self, outcomes: Mapping[str, Outcome]) -> list[Entry]:
        """A row for each number of ranks but one, which all are compared with."""
        return [
            Entry(
                counted(ranks, self.unit),
                self.name,
                self.paper.get(ranks),
                (speed_up,),
                f"simulated; the paper: {self.said[ranks]}" if ranks in self.said else "simulated",
            )
            for ranks, speed_up in self._speed_ups(outcomes).items()
            if ranks > 1
        ]

    def lines(self, outcomes: Mapping[str, Outcome]) -> list[Series]:
        """Speed-up against ranks: the paper's, if it has any, and ours."""
        found = self._speed_ups(outcomes)
        paper = Series(f"{self.name}, paper", tuple(self.paper), tuple(self.paper.values()), reference=True)
        return [*[paper] * bool(self.paper), Series(self.name, tuple(found), tuple(found.values()))]

    def _speed_ups(self, outcomes: Mapping[str, Outcome]) -> dict[int, float]:
        return {row["ranks"]: row["speed_up"] for row in outcomes[self.folder].rows}
