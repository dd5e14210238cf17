"""Douillard et al. 2025 and 2026: Table 1 of each, and what the methods cost a small transformer in loss."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from anabranch.experiments.cell import MODULE, Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, Picture, whole
from anabranch.experiments.paper import Repeats, Scope
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series

Methods = Mapping[str, dict[str, Any]]
SEEDS = Repeats(3, "seeds")
_LOSS = (
    "The transformer has half a million weights, and learns the bytes of Python's standard library on 4 simulated "
    "sites "
    "(1 Gbit/s, 50 ms). All methods have one learning rate, which was chosen for allreduce, and H = 16."
)


def _cell(label: str, function: str, cost: float, **arguments: Any) -> Cell:
    name = re.sub(r"\W+", "-", f"{function} {label}".lower())
    return Cell(name, (MODULE, f"{__package__}.trials", function, json.dumps(arguments)), cost)


def _trained(methods: Methods, scope: Scope) -> dict[str, list[Cell]]:
    seeds, epochs = range(scope.repeats or (1 if scope.quick else SEEDS.count)), 8 if scope.quick else 32
    return {
        label: [_cell(f"{label} {epochs} {seed}", "loss", epochs, **how, epochs=epochs, seed=seed) for seed in seeds]
        for label, how in methods.items()
    }


def _losses(methods: Methods, outcomes: Mapping[str, Outcome], scope: Scope) -> list[Comparison]:
    def entries(key: str) -> tuple[Entry, ...]:
        return tuple(
            Entry(label, "transformer", None, tuple(outcomes[cell.name].rows[0][key] for cell in cells), "trained")
            for label, cells in _trained(methods, scope).items()
        )

    return [
        Comparison("Loss", "Of held-out text, after equally many examples", "bits a byte", entries("bits"), 3),
        Comparison("Time", "Of that training, in virtual time", "s", entries("seconds"), 1),
    ]


def _method(name: str, **options: Any) -> dict[str, Any]:
    return {"name": name, "options": options}


_BILLION = {"weights": 10**9, "steps": 24_000, "step_seconds": 0.67 * 3600 / 24_000}
_TIMED = {
    "data-parallel": _method("allreduce", compress="bf16"),
    "DiLoCo": _method("diloco", every=100, compress="bf16"),
    "streaming": _method("streaming-diloco", every=100, fragments=8, delay=1),
}
_TABLE_2025 = {"hours": (109.0, None, 0.88), "terabits": (441.0, None, 1.10)}
_TRAINED_2025 = {
    "data-parallel": _method("allreduce"),
    "DiLoCo": _method("diloco", every=16, outer_learning_rate=0.4),
    "streaming": _method("streaming-diloco", every=16),
}


@dataclass(frozen=True)
class Douillard2025:
    """The experiment."""

    title: str = "Douillard et al. 2025, Streaming DiLoCo with overlapping communication"
    cuts: tuple[str, ...] = ("the transformer makes 256 steps in place of 1,024, with one seed",)
    repeats: Repeats | None = SEEDS
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """A billion weights, timed; and the transformer."""
        return [*self._timed(), *(cell for cells in _trained(_TRAINED_2025, scope).values() for cell in cells)]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Hours, traffic and losses."""

        def table(unit: str) -> Comparison:
            rows = zip(_TIMED, _TABLE_2025[unit], self._timed(), strict=True)
            entries = (
                Entry(a, "1 Gbit/s", b, (outcomes[cell.name].rows[0][unit],), "simulated") for a, b, cell in rows
            )
            return Comparison(f"Table 1, {unit}", f"The {unit} for a billion weights", unit, tuple(entries))

        tables = whole(lambda: list(map(table, _TABLE_2025)), lambda: _losses(_TRAINED_2025, outcomes, scope))
        notes = (
            "From the paper are the 0.67 hours of computing, two replicas, H, the 8 fragments and τ. We assume 24,000 "
            "steps and gradients of 16 bits, which we chose knowing its 109 hours.",
            "The paper's column says terabytes. We read terabits: 441 terabytes would take 980 hours at 1 Gbit/s.",
            _LOSS,
        )
        return Findings(tuple(tables), (), notes)

    def _timed(self) -> list[Cell]:
        return [_cell(label, "hours", 1, **how, **_BILLION) for label, how in _TIMED.items()]


CHIPS = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
_BETWEEN = [365 * 86_400 / chips for chips in CHIPS]  # seconds between failures, of which a chip has one a year
_RIGID, _ELASTIC = (72, 57, 38, 27, 18), (88, 80, 69, 58, 40)
_TABLE_2026 = {
    "rigid": (1, _RIGID),
    "1 learner": (1, _ELASTIC),
    "2 learners": (2, (94, 88, 80, 70, 54)),
    "4 learners": (4, (96, 93, 89, 82, 73)),
    "8 learners": (8, (98, 96, 94, 88, 80)),
    "16 learners": (16, (99, 98, 96, 93, 86)),
}
_TRAINED_2026 = {
    "data-parallel": _method("allreduce"),
    "decoupled": _method("decoupled-diloco", every=16),
    "decoupled, one away for 3 s": _method("decoupled-diloco", every=16) | {"away": 3.0},
    "asynchronous local SGD": _method("async-local", every=16, outer_learning_rate=0.4),
}


def fitted_pause(row: tuple[int, ...]) -> int:
    """The whole seconds c of a failure for which goodput = m / (m + c) comes nearest to a row of one learner."""
    return min(
        range(1, 200), key=lambda c: sum((100 * m / (m + c) - g) ** 2 for m, g in zip(_BETWEEN, row, strict=True))
    )


@dataclass(frozen=True)
class Douillard2026:
    """The experiment."""

    title: str = "Douillard et al. 2026, Decoupled DiLoCo for resilient distributed pre-training"
    cuts: tuple[str, ...] = (*Douillard2025.cuts, "a goodput is that of 8,000 steps in place of 80,000")
    repeats: Repeats | None = SEEDS
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """A row of the table each; and the transformer."""
        trained = _trained(_TRAINED_2026, scope).values()
        return [*(self._row(label, scope) for label in _TABLE_2026), *(cell for cells in trained for cell in cells)]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Goodputs and losses."""

        def ours(label: str) -> tuple[float, ...]:
            return tuple(row["goodput"] for row in outcomes[self._row(label, scope).name].rows)

        def table() -> list[Comparison]:
            entries = [
                Entry(f"{label}, {chips:,} chips", "foretold" if learners > 1 else "fitted", paper, (own,), "simulated")
                for label, (learners, row) in _TABLE_2026.items()
                for chips, paper, own in zip(CHIPS, row, ours(label), strict=True)
            ]
            return [Comparison("Table 1", "Goodput, where a chip fails once a year", "%", tuple(entries), 0)]

        def picture() -> list[Picture]:
            shown, millions = ("1 learner", "4 learners", "16 learners"), tuple(chips / 1e6 for chips in CHIPS)
            lines = [Series(label, millions, ours(label)) for label in shown]
            lines += [Series(f"{label}, paper", millions, _TABLE_2026[label][1], reference=True) for label in shown]
            chart = ChartSpec(tuple(lines), Axis("million chips"), Axis("goodput, %", from_zero=True))
            return [Picture("goodput", "Goodput under failures", (chart,))]

        fit = (
            f"A failure stops its learner for {fitted_pause(_ELASTIC)} s, fitted to the row of 1 learner "
            f"({fitted_pause(_RIGID)} s to the rigid one). The other rows follow from running the strategy, with steps "
            "of 2 s and free messages. The paper's slices, which stay away for longer, are not modelled."
        )
        tables = whole(table, lambda: _losses(_TRAINED_2026, outcomes, scope))
        return Findings(tuple(tables), tuple(whole(picture)), (fit, _LOSS))

    def _row(self, label: str, scope: Scope) -> Cell:
        pause, steps = fitted_pause(_RIGID if label == "rigid" else _ELASTIC), 8000 if scope.quick else 80_000
        how = {"learners": _TABLE_2026[label][0], "between": _BETWEEN, "pause": pause, "steps": steps}
        return _cell(f"{label} {steps}", "goodput", steps / 2000, **how)
