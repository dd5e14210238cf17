"""The runs that reproduce Ma 2014, and the tables and figures built from their outcomes."""

from collections.abc import Collection
from pathlib import Path

import pytest

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Findings, format_markdown_table
from anabranch.experiments.paper import PLAIN_DEFAULTS, Scope
from anabranch.experiments.papers.ma2014.experiment import TABLES, Ma2014
from anabranch.experiments.papers.ma2014.runs import MA, NODES, OTHERS, TASKS, make_training_cell
from anabranch.experiments.results import save_result_figure
from anabranch.simulation.cluster import load_cluster
from anabranch.strategies import CATALOGUE
from anabranch.training.config.arguments import Arguments, SimulateArguments, as_config, parse
from anabranch.training.config.resolution import resolve_defaults

NEVER = "fetch-put-drawn-32-on-16"


@pytest.mark.parametrize("quick", [False, True])
def test_run_commands_parse_and_fit_on_the_cluster(quick: bool) -> None:
    cells = Ma2014().cells(Scope(quick=quick))
    # One core, both tables (which share the 4-core run), the other strategies, and three fixed-work timing runs.
    assert len(cells) == (1 + 3 + 2 - 1 + 2 * 2 + 3 if quick else 1 + 8 + 8 - 1 + 4 * 5 + 2 * 3 + 3)
    assert len({cell.name for cell in cells}) == len(cells)
    assert not any("/" in cell.name for cell in cells)
    for cell in cells if quick else set(cells) - set(Ma2014().cells(Scope(quick=True))):
        command, *rest = cell.arguments
        if command == "simulate":
            counts, rest = extract_worker_counts(rest)
            simulation = parse(rest, "anabranch", "", SimulateArguments)
            nodes = load_cluster(simulation.cluster).nodes
            assert -(-max(counts) // (simulation.tasks_per_node or 1)) <= nodes.count
            assert (simulation.target_error is None) == simulation.timing_only
        options = parse(rest, "anabranch", "", SimulateArguments if command == "simulate" else Arguments)
        assert options.parallel.strategy in CATALOGUE
        assert (options.model.model, options.training.batch_size) == ("dbn:784-500", 20)
        assert cell.exclusive == cell.name.startswith("iterations-measured")


def test_compared_strategies_use_same_learning_rate_and_batch_size() -> None:
    """Momentum appears in a method's name, and every method with momentum also runs without it."""
    arguments = {method.name: make_training_cell(method, TASKS, 16).arguments for method in (MA, *OTHERS)}
    parsed = {
        name: parse([*extract_worker_counts(a[1:])[1], *PLAIN_DEFAULTS], "", "", SimulateArguments)
        for name, a in arguments.items()
    }
    for name, options in parsed.items():
        assert options.finetuning.finetune_learning_rate == parsed[MA.name].finetuning.finetune_learning_rate == 0.3
        assert options.training.batch_size == options.finetuning.finetune_batch_size == 20
        momentum = 0.9 if name.endswith("momentum 0.9") else 0.0
        assert (options.training.momentum, options.finetuning.finetune_momentum) in {(momentum, momentum), (None, None)}
        assert options.training.draw == ("reconstruction" if name == MA.name else None)
    assert parsed[MA.name].training.momentum is None  # The default is no momentum:
    assert resolve_defaults(as_config(parsed[MA.name]), 1000).training.momentum == 0
    assert {name.partition(", momentum")[0] for name in arguments if "momentum" in name} == set(arguments) - {
        name for name in arguments if "momentum" in name or name == MA.name
    }


def test_quick_runs_are_a_subset_of_full_experiment() -> None:
    assert set(Ma2014().cells(Scope(quick=True))) < set(Ma2014().cells(Scope()))


def test_core_count_sweep_fixes_either_node_count_or_ranks_per_node() -> None:
    def tasks(fixed: str, cores: int) -> str:
        arguments = make_training_cell(MA, fixed, cores).arguments
        return arguments[arguments.index("--tasks-per-node") + 1]

    assert [tasks(NODES, cores) for cores in (4, 8, 32)] == ["2", "4", "16"]
    assert [tasks(TASKS, cores) for cores in (4, 8, 32)] == ["2", "2", "2"]
    assert make_training_cell(MA, NODES, 4) == make_training_cell(MA, TASKS, 4)


def outcome_of(cell: Cell, never: Collection[str]) -> Outcome:
    """Return a synthetic outcome: n cores reach the target in 80 / n s, unless the run is listed in `never`."""
    if cell.name.startswith("iterations-measured"):
        return Outcome(1.0, summary={"tasks": [{"seconds": 30.0 if cell.name.endswith("1") else 20.0}]})
    counts, _ = extract_worker_counts(cell.arguments[1:])
    if cell.name == "iterations-simulated":
        return Outcome(1.0, rows=[{"workers": n, "virtual_seconds": 50.0 + 50.0 / n} for n in counts])
    (cores,) = counts
    errors = [0.3, 0.2] if cell.name in never else [0.2, 0.1, 0.05]
    lines = [{"error": 40.0}] + [{"test_error": error} for error in errors]  # contrastive divergence has no labels
    row = {"workers": cores, "seconds_to_target": None if cell.name in never else 80.0 / cores}
    return Outcome(1.0, rows=[row], epochs={str(cores): lines})


def findings(
    *, quick: bool, measured: bool = True, never: Collection[str] = (NEVER,)
) -> tuple[dict[str, Comparison], Findings]:
    paper, scope = Ma2014(), Scope(quick, measured=measured)
    results = paper.findings({cell.name: outcome_of(cell, never) for cell in paper.cells(scope)}, scope)
    return {table.name: table for table in results.tables}, results


def test_tables_report_time_to_target_and_speed_up_for_each_core_count() -> None:
    tables, _ = findings(quick=False)
    seconds, speed_ups = tables["Table 1"].entries, tables["Table 1, speed-up"].entries
    assert [one.label for one in seconds] == [f"{cores} cores" for cores in TABLES[NODES]]
    assert (seconds[0].paper, seconds[0].ours, seconds[0].note) == (1413, (20.0,), "simulated, reached in epoch 2")
    assert [one.ours for one in speed_ups] == [(4.0,), (8.0,), (12.0,), (16.0,), (20.0,), (24.0,), (28.0,), (32.0,)]
    assert speed_ups[-1].paper == 6.0152
    assert tables["Table 2"].entries[0].ours == (20.0,)


def test_run_that_misses_target_accuracy_has_no_time_in_tables_or_figures() -> None:
    tables, results = findings(quick=False)
    last = tables["Table 2"].entries[-1]
    assert (last.paper, last.ours, last.note) == (856, (), "simulated, 80.0% after epoch 2")
    assert tables["Table 2, speed-up"].entries[-1].ours == ()
    assert (
        "| 32 cores | fetch-put, drawn | 856.00 |  |  |  |  | simulated, 80.0% after epoch 2 |"
        in format_markdown_table(tables["Table 2"])
    )
    figures = {figure.name: figure for figure in results.figures}
    paper, ours = figures["fixed-tasks-per-node"].panels[-1].series
    assert (paper.x[-1], ours.x[-1]) == (32, 28)


def test_speed_ups_are_omitted_when_single_core_run_misses_target(tmp_path: Path) -> None:
    tables, results = findings(quick=True, never=("fetch-put-drawn-1-on-1",))
    assert [one.ours for one in tables["Table 2, speed-up"].entries] == [(), (), ()]
    assert not any(line.x for line in results.figures[-1].panels[1].series)
    for figure in results.figures[-2:]:
        assert save_result_figure(figure, tmp_path)


def test_table_reports_measured_and_simulated_speed_up_per_core_count() -> None:
    tables, results = findings(quick=True)
    measured, one, two = tables["Cores vs speed-up"].entries[:3]
    assert (measured.ours, measured.note) == ((1.5,), "measured on MPI, this machine")
    assert (one.ours, two.label) == ((1.0,), "2 cores")
    assert two.ours == pytest.approx((100 / 75,))
    (times,) = results.figures[0].panels[0].series
    assert (times.x[0], times.y[0]) == (1, 100 * 100.0)  # one epoch was simulated


def test_without_mpi_tables_keep_simulated_rows_and_omit_measured_rows() -> None:
    left_out = set(Ma2014().cells(Scope())) - set(Ma2014().cells(Scope(measured=False)))
    assert {cell.name for cell in left_out} == {"iterations-measured-1", "iterations-measured-2"}
    (with_mpi, complete), (without, reduced) = findings(quick=True), findings(quick=True, measured=False)
    assert without["Cores vs speed-up"].entries == with_mpi["Cores vs speed-up"].entries[1:]
    assert [line.name for line in complete.figures[0].panels[1].series][2:] == ["measured on MPI"]
    assert reduced.figures[0].panels[1].series == complete.figures[0].panels[1].series[:2]
    assert (reduced.tables[1:], reduced.figures[1:]) == (complete.tables[1:], complete.figures[1:])


def test_strategies_absent_from_the_paper_are_reported_without_reference_values() -> None:
    tables, results = findings(quick=False)
    entries = tables["Beyond 20 cores"].entries
    assert list(dict.fromkeys(one.series for one in entries)) == [method.name for method in OTHERS]
    assert all(one.paper is None for one in entries)
    assert results.figures[-1].name == "beyond-20-cores"
    lines = results.figures[-1].panels[1].series
    assert lines[1].name == OTHERS[0].name
    assert lines[1].y == (8.0, 16.0, 20.0, 24.0, 32.0)
