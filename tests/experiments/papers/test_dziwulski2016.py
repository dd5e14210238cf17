"""The cells of Dziwulski 2016, and what is made of their outcomes."""

import pytest
from torch import nn

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.dziwulski2016 import FOUR_PART_ROUNDS, ROUNDS, Dziwulski2016, half_at_random
from anabranch.training.config.arguments import SimulateArguments, parse

PAPER = Dziwulski2016()


def test_the_quick_form_is_part_of_the_full_one() -> None:
    assert set(PAPER.cells(Scope(quick=True))) < set(PAPER.cells(Scope()))


def test_the_cells_have_options_that_are_there() -> None:
    cells = PAPER.cells(Scope())
    assert len({cell.name for cell in cells}) == len(cells)
    for cell in cells:
        command, *words = cell.arguments
        counts, rest = extract_worker_counts(words)
        options = parse(rest, "anabranch", "", SimulateArguments)
        assert command == "simulate"
        together = next((int(number) for number in ("2", "4") if f"-{number}" in cell.name), 1)
        assert counts == ([together] if "allreduce" in cell.name or "averaging" in cell.name else [1])
        assert options.timing_only == cell.name.startswith("time")


def test_the_lower_half_stays_as_it_was_drawn() -> None:
    linear = [layer for layer in half_at_random() if isinstance(layer, nn.Linear)]
    assert [layer.weight.requires_grad for layer in linear] == [False, False, True, True]


def outcome_of(cell: Cell) -> Outcome:
    """Errors that fall from 10 % by half a point a pass; a pass of two seconds."""
    if cell.name.startswith("time"):
        return Outcome(1.0, rows=[{"workers": 2, "virtual_seconds": 2.0, "bytes_per_worker": 3e6}])
    count = FOUR_PART_ROUNDS if cell.name == "four-parts" else ROUNDS
    lines = [{"test_error": 0.1 - 0.005 * n, "figures": {"distance of copies": 0.25}} for n in range(count)]
    return Outcome(1.0, epochs={"1": lines})


def test_tables_by_hand() -> None:
    outcomes = {cell.name: outcome_of(cell) for cell in PAPER.cells(Scope())}
    found = PAPER.findings(outcomes, Scope())
    errors, penalties, two, four = found.tables
    assert [len(entry.ours) for entry in errors.entries] == [3] * 4
    assert errors.entries[0].mean == pytest.approx(5.5)
    assert {entry.note for entry in penalties.entries} == {"copies 0.25 apart"}
    assert {(entry.ours, entry.note) for entry in two.entries} == {((), f"not in {ROUNDS} x 2.0 s, 6 MB a pass")}
    parts, pipeline = four.entries[:2]
    assert (parts.ours, parts.note) == ((22.0,), "11 x 2.0 s, 6 MB a pass")
    assert (pipeline.ours, pipeline.note) == ((), f"not in {ROUNDS} x 2.0 s, 6 MB a pass")
    assert len(found.figures[0].panels[0].series) == 4
