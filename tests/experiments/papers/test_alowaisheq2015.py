"""The runs that reproduce Alowaisheq & Dhami 2015, and the tables and figures built from their outcomes."""

import pytest

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.alowaisheq2015 import EPOCHS, Alowaisheq2015
from anabranch.training.config.arguments import Arguments, SimulateArguments, parse


@pytest.mark.parametrize("quick", [False, True])
def test_run_commands_parse_and_use_the_papers_settings(quick: bool) -> None:
    cells = Alowaisheq2015().cells(Scope(quick=quick))
    assert len({cell.name for cell in cells}) == len(cells) == (2 * (1 + 2 + 1) if quick else 10 * (1 + 3 + 4)) + 2
    assert not any("/" in cell.name for cell in cells)
    of_each_kind = {cell.name.rsplit("-split-")[0]: cell for cell in cells}  # Parsing is slow.
    for cell in of_each_kind.values():
        command, *rest = cell.arguments
        if command == "simulate":
            counts, rest = extract_worker_counts(rest)
            assert len(counts) == 1
        options = parse(rest, "anabranch", "", SimulateArguments if command == "simulate" else Arguments)
        assert options.training.epochs == (40 if quick else 100)  # One round is five of the paper's epochs.
        assert options.training.penalty == 0.6987
        assert options.data.test_fraction == 0.3
        assert cell.exclusive == cell.name.startswith("timed")


def outcome_of(cell: Cell) -> Outcome:
    """Return a synthetic outcome.

    Accuracy is 50%, plus one point per 50 epochs and one per split index. An epoch takes one second per worker.
    """
    rounds = int(cell.arguments[cell.arguments.index("--epochs") + 1])
    workers = cell.arguments[cell.arguments.index("--workers") + 1] if "--workers" in cell.arguments else "1"
    split = int(cell.arguments[cell.arguments.index("--seed") + 1])
    lines = []
    for number in range(1, rounds + 1):
        error = 0.5 - number / 1000 - 0.01 * split
        lines.append({"test_error": error, "seconds": number * 5.0, "virtual_clock": number * int(workers) * 5.0})
    return Outcome(1.0, epochs={workers: lines})


def test_tables_report_accuracy_and_timing_computed_from_run_results() -> None:
    paper = Alowaisheq2015()
    outcomes = {cell.name: outcome_of(cell) for cell in paper.cells(Scope(quick=True))}
    accuracy, variants, seconds = paper.findings(outcomes, Scope(quick=True)).tables
    assert [(entry.label, entry.series, entry.paper) for entry in accuracy.entries] == [
        ("100 epochs", "sequential", 80.67),
        ("", "parallel (2)", 84.06),
        ("", "parallel (4)", 84.06),
        ("200 epochs", "sequential", 86.89),
        ("", "parallel (2)", 87.28),
        ("", "parallel (4)", 87.28),
    ]
    assert accuracy.entries[0].ours == pytest.approx((52.0, 53.0))
    assert accuracy.entries[3].ours == pytest.approx((54.0, 55.0))
    assert [entry.series for entry in variants.entries] == ["weights from 0 to 1"] * 2
    measured, two, four = seconds.entries[:3]
    assert (measured.note, two.note) == ("measured on MPI", "simulated")
    assert measured.ours == (1.0,)
    assert (two.ours, four.ours) == ((2.0, 2.0), (4.0, 4.0))
    assert two.paper == pytest.approx(211 / 244)


@pytest.mark.parametrize("quick", [False, True])
def test_without_mpi_tables_keep_simulated_rows_and_omit_measured_rows(quick: bool) -> None:
    paper, scope = Alowaisheq2015(), Scope(quick, measured=False)
    cells, all_cells = paper.cells(scope), paper.cells(Scope(quick))
    assert [cell.name for cell in all_cells if cell not in cells] == ["timed-1", "timed-2"]
    with_mpi = paper.findings({cell.name: outcome_of(cell) for cell in all_cells}, Scope(quick))
    without = paper.findings({cell.name: outcome_of(cell) for cell in cells}, scope)
    assert without.tables[:2] == with_mpi.tables[:2]
    assert without.figures == with_mpi.figures
    entries, before = without.tables[2].entries, with_mpi.tables[2].entries
    assert [entry.ours for entry in entries] == [entry.ours for entry in before if entry.note == "simulated"]
    labels = [entry.label for entry in before if entry.label]
    assert [entry.label for entry in entries if entry.label] == labels
    assert (entries[0].label, entries[0].series) == ("100 epochs", "parallel (2)")


def test_lowering_the_repeat_count_reduces_the_number_of_train_test_splits() -> None:
    paper, scope = Alowaisheq2015(), Scope(repeats=3)
    subset = paper.cells(scope)
    left_out = {cell.name for cell in paper.cells(Scope())} - {cell.name for cell in subset}
    assert {name.rsplit("-", 1)[1] for name in left_out} == set("3456789")
    findings = paper.findings({cell.name: outcome_of(cell) for cell in subset}, scope)
    assert {len(entry.ours) for table in findings.tables for entry in table.entries if "MPI" not in entry.note} == {3}


def test_figures_have_one_curve_per_series() -> None:
    paper = Alowaisheq2015()
    outcomes = {cell.name: outcome_of(cell) for cell in paper.cells(Scope())}
    figure, times = paper.findings(outcomes, Scope()).figures
    (panel,) = figure.panels
    assert [line.name for line in panel.series] == [
        "paper, sequential",
        "paper, parallel",
        "sequential",
        "parallel (2)",
        "parallel (4)",
        "parallel (8)",
    ]
    assert all(line.x == EPOCHS for line in panel.series)
    assert all(len(line.x) == len(line.y) for panel in times.panels for line in panel.series)
