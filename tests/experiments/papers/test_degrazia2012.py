"""The runs that reproduce De Filippo De Grazia et al. 2012, and the tables and figures built from their outcomes."""

import math
from pathlib import Path
from typing import Any

import pytest

from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Findings, format_markdown_table
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.degrazia2012.cells import LAYERS, fit_power_law_exponent
from anabranch.experiments.papers.degrazia2012.experiment import FULL, QUICK
from anabranch.experiments.results import save_result_figure
from anabranch.training.config.arguments import Arguments, SimulateArguments, as_config, parse
from anabranch.training.config.schema import Config

PAPER = PAPERS["degrazia2012"]
SHARES = (2.0, 1.0, 5.0)  # virtual seconds per epoch of each layer on one worker
EPOCHS = (3, 2, 6)  # epochs until convergence; quick mode stops at 6
ERRORS = {"fixed-1": 0.0125, "fixed-40": 0.0197, "recipe": 0.0135}


def config_of(cell: Cell) -> Config:
    command, *arguments = cell.arguments
    if command == "train":
        return as_config(parse(arguments, "anabranch train", "", Arguments))
    at = arguments.index("--workers")  # In a sweep this is a list, which the command parses separately.
    return as_config(parse([*arguments[:at], *arguments[at + 2 :]], "anabranch simulate", "", SimulateArguments))


def outcome_of(cell: Cell) -> Outcome:
    """Return a plausible synthetic outcome for `cell`."""
    workers = cell.arguments[cell.arguments.index("--workers") + 1]
    if cell.arguments[0] == "simulate":
        counts = workers.split(",")
        return Outcome(1.0, rows=[{"workers": int(n), "tasks": timed(int(n))} for n in counts])
    layers = 1 if cell.name.startswith("first-layer") else 3
    tasks: list[dict[str, Any]] = [
        {"task": layer, "epochs": epochs, "error": 5.0, "seconds": epochs * 4.0 / int(workers)}
        for layer, epochs in zip(LAYERS[:layers], EPOCHS, strict=False)
    ]
    error = next((error for name, error in ERRORS.items() if cell.name.startswith(name)), 0.014)
    tasks.append({"task": "fine-tuning", "epochs": 5, "error": 0.1, "seconds": 9.0})
    return Outcome(1.0, summary={"test_error": error, "dtype": "float32", "tasks": tasks})


def timed(workers: int) -> list[dict[str, Any]]:
    return [
        {"task": layer, "epochs": 5, "virtual_seconds": 5 * share / workers}
        for layer, share in zip(LAYERS, SHARES, strict=True)
    ]


@pytest.fixture(scope="module")
def findings() -> Findings:
    cells = PAPER.cells(Scope(quick=True))
    return PAPER.findings({cell.name: outcome_of(cell) for cell in cells}, Scope(quick=True))


def table(findings: Findings, name: str) -> Comparison:
    (match,) = [candidate for candidate in findings.tables if candidate.name == name]
    return match


def ours(findings: Findings, name: str) -> list[tuple[float, ...]]:
    return [entry.ours for entry in table(findings, name).entries]


@pytest.mark.parametrize("quick", [True, False])
def test_runs_have_unique_names_and_arguments(quick: bool) -> None:
    cells = PAPER.cells(Scope(quick=quick))
    assert len({cell.name for cell in cells}) == len({cell.arguments for cell in cells}) == len(cells)
    assert all(set(cell.name) <= set("abcdefghijklmnopqrstuvwxyz0123456789-.") for cell in cells)
    assert all(cell.cost > 0 for cell in cells)


def test_full_experiment_uses_the_papers_settings() -> None:
    cells = {cell.name: cell for cell in PAPER.cells(Scope())}
    configs = {name: config_of(cells[name]) for name in ("fixed-40-network-4", "convergence-8-network-0", "time")}
    config = configs["fixed-40-network-4"]
    assert (config.parallel.workers, config.training.seed, config.training.epochs, config.training.batch_size) == (
        40,
        4,
        50,
        125,
    )
    assert (config.model.model, config.finetuning.finetune_workers) == ("dbn:784-500-500-2000", "one")
    assert configs["convergence-8-network-0"].training.stop == "convergence"
    assert configs["convergence-8-network-0"].training.tolerance == 0.003
    assert configs["time"].training.dtype == "float64"
    assert len([name for name in cells if name.startswith("fixed")]) == 7 * 5
    assert len([name for name in cells if name.startswith("convergence")]) == 7 * 5


@pytest.mark.parametrize("quick", [True, False])
def test_run_commands_parse_and_train_on_mnist(quick: bool) -> None:
    of_each_kind = {cell.name.rsplit("-network-")[0]: cell for cell in PAPER.cells(Scope(quick=quick))}
    for cell in of_each_kind.values():
        config = config_of(cell)
        assert config.data.data == "mnist"
        assert config.run.out is None


def test_improved_training_settings_keep_the_papers_epoch_count() -> None:
    """They set their own batch size and worker count."""
    cells = {cell.name: cell for cell in PAPER.cells(Scope())}
    preset = config_of(cells["fixed-40-network-0"])
    for recipe in FULL.recipes:
        config = config_of(cells[f"recipe-{recipe.slug}-network-0"])
        assert config.training.batch_size == recipe.batch
        assert (config.training.epochs, config.finetuning) == (preset.training.epochs, preset.finetuning)
        assert config.parallel.workers == recipe.workers
    assert [recipe.workers for recipe in FULL.recipes] == [40, 40, 40, 1]
    assert set(QUICK.recipes) <= set(FULL.recipes)


def test_only_mpi_timing_measurements_get_exclusive_use_of_the_machine() -> None:
    exclusive = [cell for cell in PAPER.cells(Scope()) if cell.exclusive]
    assert [config_of(cell).parallel.backend for cell in exclusive] == ["mpi", "mpi"]
    assert [config_of(cell).parallel.workers for cell in exclusive] == [1, 2]


@pytest.mark.parametrize("quick", [True, False])
def test_dtype_option_applies_to_accuracy_runs_but_not_to_timing_runs(quick: bool) -> None:
    for plain, mixed in zip(PAPER.cells(Scope(quick)), PAPER.cells(Scope(quick, dtype="bf16-mixed")), strict=True):
        changes = [pair for pair in zip(plain.arguments, mixed.arguments, strict=True) if len(set(pair)) > 1]
        assert (plain.name, plain.cost, plain.exclusive) == (mixed.name, mixed.cost, mixed.exclusive)
        trains = plain.arguments[0] == "train" and not plain.exclusive
        assert changes == ([("float32", "bf16-mixed")] if trains else [])


def test_experiment_command_line_stays_stable_so_that_stored_results_can_be_found() -> None:
    """Stored results are identified by their command line."""
    (cell,) = (one for one in PAPER.cells(Scope(dtype="bf16-mixed")) if one.name == "fixed-40-network-0")
    assert cell.command == (
        "anabranch train --data mnist --preset degrazia --backend simulated --dtype bf16-mixed --threads 1 "
        "--checkpoint-seconds 60 --finetune-epochs 30 --seed 0 --workers 40 --epochs 50"
    )


def test_power_law_fit_returns_the_least_squares_exponent() -> None:
    """The logarithms are (0, 1, 2) and (0, -1, -1), with covariance -1 and variance 2."""
    assert math.isclose(fit_power_law_exponent([1, math.e, math.e**2], [1, 1 / math.e, 1 / math.e]), -0.5)
    assert math.isclose(fit_power_law_exponent([1, 10, 100], [5, 0.5, 0.05]), -1)


def test_figure_1_tables_list_our_errors_and_times_next_to_the_published_ones(findings: Findings) -> None:
    assert ours(findings, "Figure 1, error") == [(1.25,), (1.97,)]
    assert [entry.paper for entry in table(findings, "Figure 1, error").entries] == [1.14, 1.62]
    assert ours(findings, "Figure 1, time") == [(400,), (10,)]  # 50 · 8 s, shared by the workers
    assert [entry.paper for entry in table(findings, "Figure 1, time").entries] == [16_500, 900]


def test_time_to_convergence_is_the_sum_of_the_training_times_of_all_layers(findings: Findings) -> None:
    on_forty = sum([3 * (2 / 40), 2 * (1 / 40), 6 * (5 / 40)])  # 0.95; `sum` rounds differently since Python 3.12
    assert ours(findings, "Figure 2a, time") == [(38,), (on_forty,)]  # 3 · 2 + 2 · 1 + 6 · 5
    assert ours(findings, "Figure 2b")[:3] == [(6,), (2,), (30,)]
    assert ours(findings, "Figure 2b, epochs")[3:] == [(3,), (2,), (6,)]
    assert "2 of 10 layers reached the limit of 6 epochs" in findings.notes[-1]


def test_batch_size_table_shows_the_global_batch_size_in_its_row_labels(findings: Findings) -> None:
    labels = [entry.label for entry in table(findings, "Follow-up, epochs").entries]
    assert labels == ["100 x 1 = 100", "400 x 1 = 400", "100 x 4 = 400", "400 x 4 = 1600"]
    assert set(ours(findings, "Follow-up, epochs")) == {(3,)}


def test_table_lists_the_fitted_scaling_exponents_next_to_the_published_one(findings: Findings) -> None:
    exponents = [value for (value,) in ours(findings, "Exponents")]
    assert exponents == [pytest.approx(-1), pytest.approx(-1), pytest.approx(0)]
    assert [entry.paper for entry in table(findings, "Exponents").entries] == [-0.86, None, None]


def test_two_worker_table_shows_measured_and_simulated_speed_up(findings: Findings) -> None:
    assert ours(findings, "Measured") == [(12,), (6,)]  # 4 s per epoch and layer, divided among the workers
    assert ours(findings, "Two workers") == [(2,), (2,)]
    assert "measured" in table(findings, "Two workers").entries[0].note
    assert "simulated" in table(findings, "Two workers").entries[1].note


def test_without_mpi_tables_keep_simulated_rows_and_omit_measured_rows(findings: Findings) -> None:
    scope = Scope(quick=True, measured=False)
    cells = PAPER.cells(scope)
    left_out = set(PAPER.cells(Scope(quick=True))) - set(cells)
    assert {cell.name for cell in left_out} == {"measured-1", "measured-2"}
    without_mpi = PAPER.findings({cell.name: outcome_of(cell) for cell in cells}, scope)
    changed = [one for one in findings.tables if one not in without_mpi.tables]
    assert [one.name for one in changed] == ["Measured", "Two workers"]
    (entry,) = table(without_mpi, "Two workers").entries
    assert (entry.label, entry.series, entry.ours) == ("2 workers", "the paper's cluster", (2,))
    assert (without_mpi.figures, without_mpi.notes) == (findings.figures, findings.notes)


def test_table_reports_the_error_increase_relative_to_one_worker(findings: Findings) -> None:
    preset, recipe = table(findings, "Improved recipe, loss").entries
    assert (preset.label, preset.note) == ("preset, 40 workers", "more than 0.1 points")
    assert preset.ours == pytest.approx((0.72,))
    assert recipe.ours == pytest.approx((0.1,))
    assert (recipe.label, recipe.note) == (QUICK.recipes[0].label, "within 0.1 points")
    assert ours(findings, "Improved recipe, time") == [(8,), (0.2,), (0.2,)]


def test_missing_value_leaves_markdown_cell_empty(findings: Findings) -> None:
    lines = format_markdown_table(table(findings, "Figure 1, error")).splitlines()
    assert lines[4].startswith("| 1 worker | error | 1.14 | 1.25 |  | 1 | +0.11 | trained")
    lines = format_markdown_table(table(findings, "Figure 2b, epochs")).splitlines()
    assert lines[4].startswith("| 1 worker | layer 1 (784-500) |  | 3.0 |  | 1 |  | trained")


def test_full_experiment_reports_std_over_five_networks() -> None:
    cells = PAPER.cells(Scope())
    outcomes = {cell.name: outcome_of(cell) for cell in cells}
    assert not outcomes["fixed-1-network-0"].epochs
    full = PAPER.findings(outcomes, Scope())
    rows = table(full, "Figure 1, error").format_rows()[1]
    assert rows[0][:6] == ["1 worker", "error", "1.14", "1.25", "0.00", "5"]
    assert not [note for note in full.notes if "reached the limit of" in note]


def test_lowering_the_repeat_count_reduces_the_number_of_trained_networks() -> None:
    all_cells = PAPER.cells(Scope())
    subset = PAPER.cells(Scope(repeats=4))
    assert [cell for cell in all_cells if cell not in subset] == [
        cell for cell in all_cells if cell.name.endswith("network-4")
    ]
    scope = Scope(repeats=1)
    reduced = PAPER.findings({cell.name: outcome_of(cell) for cell in PAPER.cells(scope)}, scope)
    assert len(PAPER.cells(scope)) == 7 + 7 + 4 + 9 + 1 + 4 + 2  # both criteria, recipes, follow-up, times, measured
    assert {len(values) for values in ours(reduced, "Figure 1, error") + ours(reduced, "Follow-up, epochs")} == {1}


def test_notes_state_the_training_dtype(findings: Findings) -> None:
    assert "Training precision: float32 (9 runs)." in findings.notes


def test_all_figures_can_be_saved(findings: Findings, tmp_path: Path) -> None:
    names = [figure.name for figure in findings.figures]
    assert names == ["figure-1", "figure-2a", "figure-2b", "follow-up", "improved-recipe"]
    for figure in findings.figures:
        assert all(path.exists() for path in save_result_figure(figure, tmp_path))


def test_quick_mode_has_fewer_runs_and_states_how_it_differs_from_the_full_experiment() -> None:
    assert "one network instead of five" in PAPER.quick_differences
    assert len(PAPER.cells(Scope(quick=True))) < len(PAPER.cells(Scope())) / 5
