"""The runs that reproduce Dean et al. 2012, their warm start, and the tables and figures built from their outcomes."""

from collections.abc import Iterator

import pytest
import shared_networks
import torch

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.dean2012 import warm_start
from anabranch.experiments.papers.dean2012.experiment import (
    ADAGRAD,
    METHODS,
    ORDER,
    SANDBLASTER,
    TARGET,
    Dean2012,
    make_training_cell,
)
from anabranch.experiments.papers.dean2012.model_parallelism import BENCHMARKS
from anabranch.simulation.cluster import load_cluster
from anabranch.training.config.arguments import SimulateArguments, parse

NEVER = "sandblaster-l-bfgs-16"


@pytest.fixture
def on_digits(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make the warm start train a smaller network on the built-in digits dataset."""
    monkeypatch.setattr(warm_start, "DATA", "digits")
    monkeypatch.setattr(warm_start, "SIZES", (64, 20, 10))
    monkeypatch.setattr(warm_start, "EPOCHS", 20)
    warm_start._train_warm_start.cache_clear()
    yield
    warm_start._train_warm_start.cache_clear()


@pytest.mark.usefixtures("on_digits")
def test_warm_start_returns_independent_networks_with_identical_weights() -> None:
    one, other = warm_start.network(), warm_start.network()
    warm_start._train_warm_start.cache_clear()
    elsewhere = warm_start.network()  # Trained again, as in another process.
    weights = [torch.cat([p.flatten() for p in network.parameters()]) for network in (one, other, elsewhere)]
    assert torch.equal(weights[0], weights[1])
    assert torch.equal(weights[0], weights[2])
    with torch.no_grad():
        next(one.parameters()).zero_()
    assert next(other.parameters()).any()


@pytest.mark.parametrize("quick", [False, True])
def test_run_commands_parse_and_fit_on_the_cluster(quick: bool) -> None:
    cells = Dean2012().cells(Scope(quick=quick))
    assert len({cell.name for cell in cells}) == len(cells)
    assert {make_training_cell(method, machines).name for _, method, machines in ORDER} <= {cell.name for cell in cells}
    benchmarks = {one.cell for one in BENCHMARKS}
    assert benchmarks < set(cells)
    for cell in set(cells) - benchmarks:
        command, *rest = cell.arguments
        assert command == "simulate"
        (machines,), rest = extract_worker_counts(rest)
        options = parse(rest, "anabranch", "", SimulateArguments)
        servers = int((options.parallel.server.partition(":")[2]) or 0)
        assert machines + servers <= load_cluster(options.cluster).nodes.count
        assert (options.tasks_per_node, options.target_error) == (1, TARGET)
        assert options.model.model == "anabranch.experiments.papers.dean2012.warm_start:network"
        assert not options.parallel.warm_start  # The model is already warm-started.
        plain = options.training.optimizer == "sgd" and options.parallel.strategy != "sandblaster"
        assert options.training.momentum == (0 if plain else None)


def test_quick_runs_are_a_subset_of_full_experiment() -> None:
    assert set(Dean2012().cells(Scope(quick=True))) < set(Dean2012().cells(Scope()))


def test_heterogeneous_cluster_slows_each_node_by_the_expected_factor() -> None:
    laws = [law for law in load_cluster("mixed-speeds").stragglers if law.nodes]
    slower = {node: law.factor for law in laws for node in law.nodes}
    assert len(slower) == sum(len(law.nodes) for law in laws) == 66
    assert [slower.get(node, 1.0) for node in range(8)] == [1, 1.5, 1, 2, 1, 1.5, 1, 2]


def outcome_of(cell: Cell) -> Outcome:
    """Return a synthetic outcome: an epoch takes 100 / n s on n machines. All but `NEVER` reach the target."""
    if cell.arguments[0] == "split":
        return shared_networks.outcome_of(cell)
    (machines,), _ = extract_worker_counts(cell.arguments[1:])
    errors = [0.2, 0.1, 0.05] if cell.name == NEVER else [0.1, TARGET, 0.02]
    lines = [{"virtual_clock": 100 * n / machines, "test_error": error} for n, error in enumerate(errors, 1)]
    row = {"workers": machines, "seconds_to_target": None if cell.name == NEVER else 200 / machines}
    return Outcome(1.0, rows=[row], epochs={str(machines): lines})


def test_tables_report_strategy_ranking_and_time_to_target_from_run_results() -> None:
    paper = Dean2012()
    outcomes = {cell.name: outcome_of(cell) for cell in paper.cells(Scope())}
    order, times, shared = paper.findings(outcomes, Scope()).tables
    assert [entry.paper for entry in order.entries] == [1, 2, 3, 4, 5]
    # The methods use 16, 64, 4, 4 and 1 machines. Equal times share a place.
    assert [entry.ours for entry in order.entries] == [(2,), (1,), (3,), (3,), (5,)]
    assert order.entries[0].note == "simulated, 12.5 s"
    assert [entry.series for entry in times.entries] == [one.name for one in METHODS for _ in one.machines]
    never = next(entry for entry in times.entries if not entry.ours)
    assert (never.series, never.label) == (SANDBLASTER.name, "16 machines")
    assert never.note == "simulated, 5.0% after epoch 3"
    known = {(entry.series.split(",")[0], entry.label): entry.paper for entry in shared.entries if entry.paper}
    assert known == {("speech", "8 machines"): 2.2, ("images", "81 machines"): 12}


def test_figures_have_expected_curves_and_omit_runs_that_miss_the_target() -> None:
    paper, scope = Dean2012(), Scope(quick=True)
    outcomes = {cell.name: outcome_of(cell) for cell in paper.cells(scope)}
    curves, machines, shared = (figure.panels[0].series for figure in paper.findings(outcomes, scope).figures)
    assert [line.name for line in shared if not line.reference] == [one.name for one in BENCHMARKS]
    assert [line.name for line in curves][::4] == ["SGD, 1 machine", "Downpour, Adagrad, 16 machines"]
    assert (curves[0].x, curves[0].y) == ((100, 200, 300), (10, 4, 2))
    reached = {line.name: line.x for line in machines}
    assert reached[ADAGRAD.name] == ADAGRAD.quick_machines
    assert reached[SANDBLASTER.name] == tuple(n for n in SANDBLASTER.quick_machines if n != 16)
