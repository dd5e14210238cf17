"""A tiny paper with two short runs and a simulation. As a script, this module runs `anabranch reproduce`."""

import io
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console

from anabranch.experiments import catalogue
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, ResultFigure, collect_available
from anabranch.experiments.paper import Repeats, Scope
from anabranch.experiments.runner import ExperimentProgress, Runner
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series
from anabranch.utils.signals import StopFlag

OPTIONS = ("--data", "digits", "--threads", "1", "--batch-size", "50", "--seed", "1", "--checkpoint-seconds", "0")
SHORT = ("--epochs", "2", "--model", "mlp")
EPOCHS = 20
TRIES = Repeats(2, "tries")
LONG = ("--epochs", str(EPOCHS), "--model", "slow_net:net")  # slow_net.py is in this directory


def make_cells(*, long: bool = False, dtype: Precision = "float32", measured: bool = True) -> list[Cell]:
    single = ("train", "--backend", "single", "--dtype", dtype, *OPTIONS, "--test-each-epoch")
    runs = [Cell("short", (*single, *SHORT), 1), Cell("other", (*single, *(LONG if long else SHORT)), 5)]
    if measured:  # nothing is timed, but this run is scheduled exclusively like a timed one
        sweep = ("simulate", "--workers", "1,2", "--trace", "0", *OPTIONS, *SHORT)
        runs.append(Cell("many", sweep, 3, exclusive=True))
    return runs


@dataclass(frozen=True)
class Tiny:
    title: str = "Nobody 1999, A tiny paper"
    quick_differences: tuple[str, ...] = ("nearly everything",)
    repeats: Repeats | None = TRIES
    fixed_dtype: Precision | None = None

    def cells(self, scope: Scope) -> list[Cell]:
        runs = make_cells(long=not scope.quick, dtype=scope.dtype, measured=scope.measured)
        return [cell for cell in runs if scope.repeats != 1 or cell.name != "other"]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        errors = collect_available(lambda: [100 * line["test_error"] for line in outcomes["short"].epochs["1"]])
        if not errors:
            return Findings((), ())
        table = Comparison("Table 1", "Errors", "%", (Entry("all", "ours", 9.0, tuple(errors), "measured"),))
        line = Series("ours", (1.0, 2.0), tuple(errors))
        return Findings(
            (table,),
            (
                ResultFigure(
                    "figure-1", "Errors", (ChartSpec((line,), Axis("epoch"), Axis("error, %", from_zero=True)),)
                ),
            ),
            ("A note.",),
        )


@dataclass(frozen=True)
class CompletedRuns:
    """Directory, outcomes and console output of the completed quick version of the tiny paper."""

    folder: Path
    outcomes: Mapping[str, Outcome]
    output: str


def run_quick(folder: Path) -> CompletedRuns:
    run, output = make_runner(folder)
    return CompletedRuns(folder, run.run(make_cells()), output.getvalue())


def make_runner(folder: Path, flag: StopFlag | None = None) -> tuple[Runner, io.StringIO]:
    output = io.StringIO()
    return Runner(folder, 2, ExperimentProgress(Console(file=output, width=200)), flag or StopFlag()), output


catalogue.PAPERS["tiny"] = Tiny()

if __name__ == "__main__":
    from anabranch.cli.main import main

    sys.exit(main(["reproduce", *sys.argv[1:]]))
