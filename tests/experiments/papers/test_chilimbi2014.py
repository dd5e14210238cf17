"""The cells of Chilimbi et al. 2014, and what is made of their outcomes."""

import pytest

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.chilimbi2014 import EPOCHS, MACHINES, SERVERS, WORKERS, Chilimbi2014
from anabranch.training.config.arguments import SimulateArguments, parse

PAPER = Chilimbi2014()


def test_the_cells_have_options_that_are_there() -> None:
    cells = [*PAPER.cells(Scope()), *PAPER.cells(Scope(quick=True))]
    assert len({cell.name for cell in cells}) == len(set(cells)) == 2 * 5 + 2 + len(SERVERS)
    for cell in cells:
        command, *words = cell.arguments
        counts, rest = extract_worker_counts(words)
        options = parse(rest, "anabranch", "", SimulateArguments)
        assert command == "simulate"
        assert counts == (list(WORKERS) if options.timing_only else [MACHINES])
        if "--warm-up" in words:
            assert float(words[words.index("--warm-up") + 1]) < int(words[words.index("--epochs") + 1])


def outcome_of(cell: Cell) -> Outcome:
    """Errors that fall to 0.4 %, and to 0.5 % in step, by another 0.01 for each seed; a quarter of the time with 4."""
    if cell.name.startswith("servers"):
        return Outcome(1.0, rows=[{"workers": n, "seconds_per_epoch": 8.0 / min(n, 4)} for n in WORKERS])
    last = (0.4 if cell.name.startswith("asynchronous") else 0.5) + 0.01 * int(cell.name[-1]) ** 2
    errors = [{"test_error": (last + EPOCHS - n) / 100} for n in range(1, EPOCHS + 1)]
    return Outcome(1.0, epochs={str(MACHINES): errors})


def test_tables_by_hand() -> None:
    outcomes = {cell.name: outcome_of(cell) for cell in PAPER.cells(Scope())}
    found = PAPER.findings(outcomes, Scope())
    errors, speed_ups = found.tables
    asynchronous, in_step, difference = errors.entries
    assert asynchronous.mean == pytest.approx(0.4 + 0.01 * (0 + 1 + 4 + 9 + 16) / 5)
    assert in_step.mean == pytest.approx(asynchronous.mean + 0.1)
    assert difference.ours == pytest.approx([-0.1] * 5)
    assert [entry.mean for entry in speed_ups.entries] == [1.0, 4.0, 4.0, 4.0] * len(SERVERS)
    assert [line.y[-1] for line in found.figures[0].panels[0].series] == pytest.approx([0.46, 0.56])


def test_the_interval_is_that_of_pairs() -> None:
    """Differences 0, 0.1 and 0.2: 0.1 ± 4.303 · 0.1 / √3."""
    scope = Scope(repeats=3)
    apart = {"asynchronous": (0.5, 0.5, 0.5), "in": (0.5, 0.4, 0.3)}
    outcomes = {cell.name: outcome_of(cell) for cell in PAPER.cells(scope)}
    for cell in PAPER.cells(scope)[:6]:
        last = apart[cell.name.split("-")[0]][int(cell.name[-1])]
        outcomes[cell.name] = Outcome(1.0, epochs={str(MACHINES): [{"test_error": last / 100}] * EPOCHS})
    assert PAPER.findings(outcomes, scope).tables[0].entries[2].note == "95 % interval: -0.15 to +0.35"
