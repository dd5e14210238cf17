"""Tables and figures that compare the results of De Filippo De Grazia, Stoianov & Zorzi 2012 with the reproduction.

All worker counts are simulated in one process. Test errors come from real training, and times are simulated on the
cluster padova-2012. Rows that were measured on this machine are labeled as such.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import mean

from anabranch.experiments.cell import Outcome
from anabranch.experiments.findings import Comparison, Entry, ResultFigure, collect_available, compute_means_and_stds
from anabranch.experiments.papers.degrazia2012 import cells as cells
from anabranch.experiments.papers.degrazia2012.cells import (
    EPOCHS,
    LAYERS,
    MAX_WORKERS,
    ExperimentSize,
    fit_power_law_exponent,
    get_layer_epochs,
    get_test_error_percent,
    reconstruction_errors,
    virtual_seconds,
    wall_seconds,
)
from anabranch.utils.charts import Axis, ChartSpec, Series
from anabranch.utils.formatting import format_count

FIXED_ERROR, FIXED_SECONDS = {1: 1.14, MAX_WORKERS: 1.62}, {1: 16_500.0, MAX_WORKERS: 900.0}
CONVERGED_ERROR, CONVERGED_SECONDS = {1: 1.25, MAX_WORKERS: 1.57}, {1: 6_700.0, MAX_WORKERS: 1_100.0}
EXPONENT = -0.86  # Power-law exponent of time against workers in the paper's Figure 1.
TRAINED, SIMULATED, MEASURED = "trained, workers simulated", "simulated, padova-2012", "measured on this machine"
NEAR = 0.1  # Acceptable increase in test error over one worker, in percentage points.


def build_figure_1_tables(outcomes: Mapping[str, Outcome], extent: ExperimentSize) -> list[Comparison]:
    """Build the test error and time tables for the paper's Figure 1 (fixed number of epochs)."""
    seconds = virtual_seconds(outcomes["time"])
    errors = [
        Entry(format_count(n, "worker"), "error", FIXED_ERROR.get(n), fixed_errors(outcomes, extent, n), TRAINED)
        for n in extent.counts
    ]
    times = [
        Entry(format_count(n, "worker"), "time", FIXED_SECONDS.get(n), (EPOCHS * sum(seconds[n]),), SIMULATED)
        for n in extent.counts
    ]
    epochs = f"{extent.epochs} epochs per layer"
    return [
        Comparison("Figure 1, error", f"Test error after {epochs}", "%", tuple(errors)),
        Comparison("Figure 1, time", f"Pretraining time, {EPOCHS} epochs per layer", "s", tuple(times), digits=0),
    ]


def build_figure_2_tables(outcomes: Mapping[str, Outcome], extent: ExperimentSize) -> list[Comparison]:
    """Build the tables for the paper's Figure 2 (training until convergence): test error, time and epochs."""
    seconds, errors, times, by_layer, epochs = virtual_seconds(outcomes["time"]), [], [], [], []
    for n in extent.convergence_counts:
        runs = get_convergence_outcomes(outcomes, extent, n)
        test_errors = tuple(get_test_error_percent(run) for run in runs)
        errors.append(Entry(format_count(n, "worker"), "error", CONVERGED_ERROR.get(n), test_errors, TRAINED))
        layer_seconds = [[c * s for c, s in zip(get_layer_epochs(run), seconds[n], strict=True)] for run in runs]
        times.append(
            Entry(
                format_count(n, "worker"), "time", CONVERGED_SECONDS.get(n), tuple(map(sum, layer_seconds)), SIMULATED
            )
        )
        for index, layer in enumerate(LAYERS):
            label = "" if index else format_count(n, "worker")
            by_layer.append(
                Entry(label, layer, None, tuple(run_seconds[index] for run_seconds in layer_seconds), SIMULATED)
            )
            lengths = tuple(float(get_layer_epochs(run)[index]) for run in runs)
            epochs.append(Entry(label, layer, None, lengths, TRAINED))
    return [
        Comparison("Figure 2a, error", "Test error after convergence", "%", tuple(errors)),
        Comparison("Figure 2a, time", "Pretraining until convergence", "s", tuple(times), digits=0),
        Comparison("Figure 2b", "Pretraining until convergence, by layer", "s", tuple(by_layer), digits=0),
        Comparison("Figure 2b, epochs", "Epochs until convergence, by layer", "epochs", tuple(epochs), digits=1),
    ]


def build_follow_up_tables(outcomes: Mapping[str, Outcome], extent: ExperimentSize) -> list[Comparison]:
    """Build the tables of the first layer's epochs to convergence and final error, by batch size and worker count."""
    epochs, errors = [], []
    for batch, n in list_follow_up_settings(extent):
        runs = [outcomes[cells.make_first_layer_cell(extent, batch, n, seed).name] for seed in range(extent.repeats)]
        label, series = f"{batch} x {n} = {batch * n}", format_count(n, "worker")
        epochs.append(Entry(label, series, None, tuple(float(get_layer_epochs(run)[0]) for run in runs), TRAINED))
        errors.append(Entry(label, series, None, tuple(reconstruction_errors(run)[0] for run in runs), TRAINED))
    title = "First layer, batch size x workers"
    return [
        Comparison("Follow-up, epochs", f"{title}: epochs until convergence", "epochs", tuple(epochs), digits=1),
        Comparison("Follow-up, error", f"{title}: final reconstruction error", "squared error", tuple(errors)),
    ]


def build_exponent_table(tables: Mapping[str, Comparison], extent: ExperimentSize) -> Comparison:
    """Build a table of scaling exponents, by fitting power laws to the times and epoch counts in `tables`."""
    entries = []
    for name, counts, paper in (("Figure 1", extent.counts, EXPONENT), ("Figure 2a", extent.convergence_counts, None)):
        means = [mean(entry.ours) for entry in tables[f"{name}, time"].entries]
        entries.append(
            Entry(f"{name}: time against workers", "", paper, (fit_power_law_exponent(counts, means),), SIMULATED)
        )
    means = [mean(entry.ours) for entry in tables["Follow-up, epochs"].entries]
    global_batches = [batch * n for batch, n in list_follow_up_settings(extent)]
    label = "Follow-up: epochs against batch size x workers"
    entries.append(Entry(label, "", None, (fit_power_law_exponent(global_batches, means),), TRAINED))
    return Comparison("Exponents", "Power laws fitted by least squares on log-log axes", "power", tuple(entries))


def build_two_worker_tables(outcomes: Mapping[str, Outcome], *, measured: bool) -> list[Comparison]:
    """Build the tables of the speed-up of two workers: simulated, and also timed with MPI if `measured` is set."""
    virtual = {n: sum(seconds) for n, seconds in virtual_seconds(outcomes["time"]).items()}
    simulated = Entry("2 workers", "the paper's cluster", None, (virtual[1] / virtual[2],), SIMULATED)
    tables, ratios = [], [simulated]
    if measured:
        wall = {n: wall_seconds(outcomes[cells.make_mpi_cell(n).name]) for n in (1, 2)}
        epoch = [Entry(format_count(n, "worker"), "this machine", None, (wall[n],), MEASURED) for n in (1, 2)]
        tables.append(Comparison("Measured", "Time per epoch of all layers with MPI, float32", "s", tuple(epoch)))
        first = Entry("2 workers", "this machine, MPI", None, (wall[1] / wall[2],), MEASURED)
        ratios = [first, replace(simulated, label="")]
    return [*tables, Comparison("Two workers", "Speed-up over one worker", "times", tuple(ratios))]


def build_recipe_tables(outcomes: Mapping[str, Outcome], extent: ExperimentSize) -> list[Comparison]:
    """Build the tables that compare variations of the training settings by test error and time per epoch.

    One table shows the increase in test error over a single worker.
    """
    baseline, seconds = fixed_errors(outcomes, extent, 1), virtual_seconds(outcomes["time"])
    errors_by_recipe = {
        f"preset, {format_count(n, 'worker')}": fixed_errors(outcomes, extent, n) for n in (1, MAX_WORKERS)
    }
    virtual = dict(zip(errors_by_recipe, (sum(seconds[n]) for n in (1, MAX_WORKERS)), strict=True))
    for recipe in extent.recipes:
        runs = [outcomes[cells.make_recipe_cell(extent, recipe, seed).name] for seed in range(extent.networks)]
        errors_by_recipe[recipe.label] = tuple(get_test_error_percent(run) for run in runs)
        virtual[recipe.label] = sum(
            virtual_seconds(outcomes[cells.make_recipe_timing_cell(recipe).name])[recipe.workers]
        )
    errors = [Entry(name, "error", None, ours, TRAINED) for name, ours in errors_by_recipe.items()]
    increases = {
        name: tuple(error - baseline_error for error, baseline_error in zip(ours, baseline, strict=True))
        for name, ours in errors_by_recipe.items()
    }
    del increases["preset, 1 worker"]
    above = [
        Entry(name, "error", None, increase, _describe_increase(mean(increase))) for name, increase in increases.items()
    ]
    times = [Entry(name, "time", None, (virtual[name],), SIMULATED) for name in errors_by_recipe]
    title = f"{MAX_WORKERS} workers unless stated, {extent.epochs} epochs per layer"
    return [
        Comparison("Improved recipe, error", f"Test error, {title}", "%", tuple(errors)),
        Comparison(
            "Improved recipe, loss", f"Test error increase over the preset on 1 worker, {title}", "points", tuple(above)
        ),
        Comparison("Improved recipe, time", "Time per epoch of all layers", "s", tuple(times), digits=1),
    ]


def fixed_errors(outcomes: Mapping[str, Outcome], extent: ExperimentSize, workers: int) -> tuple[float, ...]:
    """Return the test errors in percent of the fixed-epoch runs on `workers` workers, one per seed."""
    runs = (outcomes[cells.make_fixed_epochs_cell(extent, workers, seed).name] for seed in range(extent.networks))
    return tuple(get_test_error_percent(run) for run in runs)


def get_convergence_outcomes(outcomes: Mapping[str, Outcome], extent: ExperimentSize, workers: int) -> list[Outcome]:
    """Return the outcome of each network that was trained until convergence on `workers` workers."""
    return [outcomes[cells.make_convergence_cell(extent, workers, seed).name] for seed in range(extent.networks)]


def list_follow_up_settings(extent: ExperimentSize) -> list[tuple[int, int]]:
    """Return the (batch size, worker count) pairs for the follow-up study of how fast the first layer converges."""
    return [(batch, n) for n in extent.follow_up_counts for batch in extent.batches]


def _describe_increase(gap: float) -> str:
    # Round first: in floating point, 1.35 - 1.25 is slightly more than 0.1.
    return f"within {NEAR} points" if round(gap, 6) <= NEAR else f"more than {NEAR} points"


ERROR, SECONDS = "test error (%)", "pretraining time (simulated seconds)"


def build_figures(tables: Mapping[str, Comparison], extent: ExperimentSize) -> tuple[ResultFigure, ...]:
    """Build every figure whose data is available in `tables`.

    The figures are the paper's Figures 1, 2a and 2b, the follow-up study, and the variations of the training settings.
    """
    paper_1, paper_2 = (FIXED_ERROR, FIXED_SECONDS), (CONVERGED_ERROR, CONVERGED_SECONDS)
    title_1 = f"Test error and pretraining time with {extent.epochs} epochs per layer"
    title_2 = "Test error and pretraining time when training until convergence"
    return tuple(
        collect_available(
            lambda: [_build_error_and_time_figure("figure-1", title_1, tables, "Figure 1", extent.counts, paper_1)],
            lambda: [
                _build_error_and_time_figure(
                    "figure-2a", title_2, tables, "Figure 2a", extent.convergence_counts, paper_2
                )
            ],
            lambda: [_build_layer_figure(tables, extent)],
            lambda: [_build_follow_up_figure(tables, extent)],
            lambda: [_build_recipe_figure(tables)],
        )
    )


def _build_error_and_time_figure(
    name: str,
    title: str,
    tables: Mapping[str, Comparison],
    figure: str,
    counts: Sequence[int],
    paper: tuple[Mapping[int, float], Mapping[int, float]],
) -> ResultFigure:
    errors, seconds = (
        (
            Series("paper", tuple(published), tuple(published.values()), reference=True),
            _build_series("ours", counts, tables[table].entries),
        )
        for published, table in zip(paper, (f"{figure}, error", f"{figure}, time"), strict=True)
    )
    panels = (
        ChartSpec(errors, Axis("workers", log=True), Axis(ERROR, from_zero=True)),
        ChartSpec(seconds, Axis("workers", log=True), Axis(SECONDS, log=True, from_zero=True)),
    )
    return ResultFigure(name, title, panels)


def _build_layer_figure(tables: Mapping[str, Comparison], extent: ExperimentSize) -> ResultFigure:
    seconds, epochs = (
        tuple(_build_series(layer, extent.convergence_counts, _select_entries(tables[name], layer)) for layer in LAYERS)
        for name in ("Figure 2b", "Figure 2b, epochs")
    )
    panels = (
        ChartSpec(seconds, Axis("workers", log=True), Axis(SECONDS, log=True, from_zero=True)),
        ChartSpec(epochs, Axis("workers", log=True), Axis("epochs", from_zero=True)),
    )
    return ResultFigure("figure-2b", "Time and epochs until convergence, by layer", panels)


def _build_follow_up_figure(tables: Mapping[str, Comparison], extent: ExperimentSize) -> ResultFigure:
    def lines(table: Comparison) -> tuple[Series, ...]:
        series = []
        for n in extent.follow_up_counts:
            global_batches = [batch * workers for batch, workers in list_follow_up_settings(extent) if workers == n]
            series.append(
                _build_series(
                    format_count(n, "worker"), global_batches, _select_entries(table, format_count(n, "worker"))
                )
            )
        return tuple(series)

    x, epochs, errors = "batch size x workers", tables["Follow-up, epochs"], tables["Follow-up, error"]
    panels = (
        ChartSpec(lines(epochs), Axis(x, log=True), Axis("epochs until convergence", from_zero=True)),
        ChartSpec(lines(errors), Axis(x, log=True), Axis("final reconstruction error", from_zero=True)),
    )
    return ResultFigure("follow-up", "Convergence of the first layer against batch size x workers", panels)


def _build_recipe_figure(tables: Mapping[str, Comparison]) -> ResultFigure:
    errors, times = tables["Improved recipe, error"], tables["Improved recipe, time"]
    lines = [
        _build_series(entry.label, time.ours, (entry,))
        for entry, time in zip(errors.entries, times.entries, strict=True)
    ]
    panel = ChartSpec(
        tuple(lines), Axis("time per epoch of all layers (simulated seconds)", log=True), Axis(ERROR, from_zero=True)
    )
    return ResultFigure("improved-recipe", "Test error against time for each recipe", (panel,))


def _select_entries(table: Comparison, name: str) -> list[Entry]:
    return [entry for entry in table.entries if entry.series == name]


def _build_series(name: str, x: Sequence[float], entries: Sequence[Entry]) -> Series:
    return Series(name, tuple(x), *compute_means_and_stds([entry.ours for entry in entries]))
