"""The runs that reproduce Chilimbi et al. 2014, and the tables and figures built from their outcomes."""

import pytest

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.chilimbi2014 import EPOCHS, MACHINES, SERVERS, WORKERS, Chilimbi2014
from anabranch.training.config.arguments import SimulateArguments, parse

PAPER = Chilimbi2014()


def test_run_commands_parse_and_have_unique_names() -> None:
    cells = [*PAPER.cells(Scope()), *PAPER.cells(Scope(quick=True))]
    assert len({cell.name for cell in cells}) == len(set(cells)) == 2 * 5 + 2 + len(SERVERS)
    for cell in cells:
        command, *arguments = cell.arguments
        counts, rest = extract_worker_counts(arguments)
        options = parse(rest, "anabranch", "", SimulateArguments)
        assert command == "simulate"
        assert counts == (list(WORKERS) if options.timing_only else [MACHINES])
        if "--warm-up" in arguments:
            assert float(arguments[arguments.index("--warm-up") + 1]) < int(arguments[arguments.index("--epochs") + 1])


def outcome_of(cell: Cell) -> Outcome:
    """Return a synthetic outcome.

    The error falls to 0.4% (asynchronous) or 0.5% (synchronous), plus 0.01 * seed ** 2. The speed-up is capped at 4.
    """
    if cell.name.startswith("servers"):
        return Outcome(1.0, rows=[{"workers": n, "seconds_per_epoch": 8.0 / min(n, 4)} for n in WORKERS])
    last = (0.4 if cell.name.startswith("asynchronous") else 0.5) + 0.01 * int(cell.name[-1]) ** 2
    errors = [{"test_error": (last + EPOCHS - n) / 100} for n in range(1, EPOCHS + 1)]
    return Outcome(1.0, epochs={str(MACHINES): errors})


def test_tables_report_errors_and_speed_ups_computed_from_run_results() -> None:
    outcomes = {cell.name: outcome_of(cell) for cell in PAPER.cells(Scope())}
    findings = PAPER.findings(outcomes, Scope())
    errors, speed_ups = findings.tables
    asynchronous, synchronous, difference = errors.entries
    assert asynchronous.mean == pytest.approx(0.4 + 0.01 * (0 + 1 + 4 + 9 + 16) / 5)
    assert synchronous.mean == pytest.approx(asynchronous.mean + 0.1)
    assert difference.ours == pytest.approx([-0.1] * 5)
    assert [entry.mean for entry in speed_ups.entries] == [1.0, 4.0, 4.0, 4.0] * len(SERVERS)
    assert [line.y[-1] for line in findings.figures[0].panels[0].series] == pytest.approx([0.46, 0.56])


def test_confidence_interval_of_error_difference_is_paired_by_seed() -> None:
    """The differences are 0, 0.1 and 0.2, so the interval is 0.1 ± 4.303 · 0.1 / √3."""
    scope = Scope(repeats=3)
    final_errors = {"asynchronous": (0.5, 0.5, 0.5), "in": (0.5, 0.4, 0.3)}
    outcomes = {cell.name: outcome_of(cell) for cell in PAPER.cells(scope)}
    for cell in PAPER.cells(scope)[:6]:
        last = final_errors[cell.name.split("-")[0]][int(cell.name[-1])]
        outcomes[cell.name] = Outcome(1.0, epochs={str(MACHINES): [{"test_error": last / 100}] * EPOCHS})
    assert PAPER.findings(outcomes, scope).tables[0].entries[2].note == "95% CI: -0.15 to +0.35"
