"""The runs that reproduce Coates et al. 2013, and the tables and figures built from their outcomes."""

import pytest
import shared_networks

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.coates2013 import RANKS, TRAINED, Coates2013, make_training_cell
from anabranch.simulation.cluster import load_cluster
from anabranch.training.config.arguments import SimulateArguments, parse


def test_quick_runs_are_a_subset_of_full_experiment() -> None:
    assert set(Coates2013().cells(Scope(quick=True))) < set(Coates2013().cells(Scope()))


def test_training_runs_of_a_network_differ_only_in_model_parallel_size() -> None:
    commands = set()
    for kind in TRAINED:
        for ranks in RANKS:
            command, *arguments = make_training_cell(kind, ranks).arguments
            assert command == "simulate"
            counts, rest = extract_worker_counts(arguments)
            options = parse(rest, "anabranch", "", SimulateArguments)
            assert (counts, options.parallel.model_parallel) == ([1], ranks)
            assert load_cluster(options.cluster).nodes.cores >= ranks
            at = arguments.index("--model-parallel")
            commands.add((*arguments[:at], *arguments[at + 2 :]))
    assert len(commands) == len(TRAINED)


def outcome_of(cell: Cell) -> Outcome:
    """Return a synthetic outcome. Training runs end with 10% test error."""
    if cell.arguments[0] == "split":
        return shared_networks.outcome_of(cell)
    return Outcome(1.0, rows=[{"workers": 1, "test_error": 0.1}])


def test_tables_report_speed_ups_and_errors_computed_from_run_results() -> None:
    paper = Coates2013()
    outcomes = {cell.name: outcome_of(cell) for cell in paper.cells(Scope())}
    speed_ups, work, errors = paper.findings(outcomes, Scope()).tables
    (largest,) = [one for one in speed_ups.entries if (one.label, one.series) == ("64 GPUs", "11 billion weights")]
    assert largest.mean == pytest.approx(64 / 1.5)
    # 81 machines take 100 / 81 * 1.5 s per step and 12 GPUs 100 / 12 * 1.5 s, so the GPUs equal 12 machines.
    assert work.entries[0].mean == pytest.approx(12)
    assert [entry.ours for entry in errors.entries] == [(10.0,)] * 6
    assert [entry.label for entry in errors.entries] == ["1 rank", "2 ranks", "4 ranks"] * 2


def test_speed_up_figure_has_one_curve_per_network() -> None:
    paper = Coates2013()
    for quick, curves in ((True, 1), (False, 3)):
        scope = Scope(quick=quick)
        outcomes = {cell.name: outcome_of(cell) for cell in paper.cells(scope)}
        (figure,) = paper.findings(outcomes, scope).figures
        assert len(figure.panels[0].series) == curves
