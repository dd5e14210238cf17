"""The runs that reproduce Dziwulski 2016, and the tables and figures built from their outcomes."""

import pytest
from torch import nn

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.dziwulski2016 import FOUR_PART_ROUNDS, ROUNDS, Dziwulski2016, half_at_random
from anabranch.training.config.arguments import SimulateArguments, parse

PAPER = Dziwulski2016()


def test_quick_runs_are_a_subset_of_full_experiment() -> None:
    assert set(PAPER.cells(Scope(quick=True))) < set(PAPER.cells(Scope()))


def test_run_commands_parse_and_worker_counts_match_run_names() -> None:
    cells = PAPER.cells(Scope())
    assert len({cell.name for cell in cells}) == len(cells)
    for cell in cells:
        command, *arguments = cell.arguments
        counts, rest = extract_worker_counts(arguments)
        options = parse(rest, "anabranch", "", SimulateArguments)
        assert command == "simulate"
        workers = next((int(number) for number in ("2", "4") if f"-{number}" in cell.name), 1)
        assert counts == ([workers] if "allreduce" in cell.name or "averaging" in cell.name else [1])
        assert options.timing_only == cell.name.startswith("time")


def test_network_with_random_lower_layers_trains_only_its_upper_two_layers() -> None:
    linear = [layer for layer in half_at_random() if isinstance(layer, nn.Linear)]
    assert [layer.weight.requires_grad for layer in linear] == [False, False, True, True]


def outcome_of(cell: Cell) -> Outcome:
    """Return a synthetic outcome: an epoch takes 2 s, and lowers the error by half a point from 10%."""
    if cell.name.startswith("time"):
        return Outcome(1.0, rows=[{"workers": 2, "virtual_seconds": 2.0, "bytes_per_worker": 3e6}])
    count = FOUR_PART_ROUNDS if cell.name == "four-parts" else ROUNDS
    lines = [{"test_error": 0.1 - 0.005 * n, "figures": {"distance of copies": 0.25}} for n in range(count)]
    return Outcome(1.0, epochs={"1": lines})


def test_tables_report_time_to_target_or_state_that_it_was_not_reached() -> None:
    outcomes = {cell.name: outcome_of(cell) for cell in PAPER.cells(Scope())}
    findings = PAPER.findings(outcomes, Scope())
    errors, penalties, two, four = findings.tables
    not_reached = f"not reached in {ROUNDS} epochs; 2.0 s and 6 MB per epoch"
    assert [len(entry.ours) for entry in errors.entries] == [3] * 4
    assert errors.entries[0].mean == pytest.approx(5.5)
    assert {entry.note for entry in penalties.entries} == {"copy distance 0.25"}
    assert {(entry.ours, entry.note) for entry in two.entries} == {((), not_reached)}
    parts, pipeline = four.entries[:2]
    assert (parts.ours, parts.note) == ((22.0,), "11 epochs; 2.0 s and 6 MB per epoch")
    assert (pipeline.ours, pipeline.note) == ((), not_reached)
    assert len(findings.figures[0].panels[0].series) == 4
