"""The HTML report of `anabranch compare`, which ranks strategies under the same conditions."""

from collections.abc import Sequence
from pathlib import Path
from statistics import mean, stdev

from anabranch.api.report.charts import build_bar_chart, build_line_chart, render_chart
from anabranch.api.report.learning import build_epoch_axis
from anabranch.api.report.page import Chart, Page, Section, Table, Tile
from anabranch.api.report.records import Json
from anabranch.api.report.sections import build_environment_table, build_key_value_table
from anabranch.migrations.experiments import upgrade_comparison
from anabranch.training.measure import Measure, select_measure
from anabranch.training.run_directory import read_json
from anabranch.utils.charts import Axis, ChartSpec, Series, thin_log_ticks
from anabranch.utils.formatting import format_count

SPEED_UP = "speed-up"


SETTING_LABELS = {
    "contenders": "candidates",
    "place": "backend options",
    "rate": "learning rate",
    "budget": "learning rate trials",
    "validation": "validation fraction",
    "finetuning": "fine-tuning epochs",
    "max_steps": "steps",
    "by_loss": "ranked by loss",
    "first_rates": "first learning rates",
    "lengths": "length factors",
    "objects": "checksums of objects",
}
"""Display labels for the keys under "terms" in `comparison.json`."""


def is_comparison(folder: Path) -> bool:
    """Return whether `folder` contains a finished comparison."""
    return (folder / "comparison.json").is_file()


def build_comparison_page(folder: Path) -> Page:
    """Build the report of the comparison in `folder`."""
    comparison: Json = upgrade_comparison(read_json(folder / "comparison.json"))
    measure = select_measure(comparison["terms"].get("finetuning"), by_loss=comparison["terms"].get("by_loss", False))
    environment = folder / "environment.json"
    curves = [render_chart(spec) for spec in build_curve_specs(comparison, measure) if spec.series]
    sections = [
        Section(
            "ranking",
            "Ranking",
            (),
            (*map(convert_table, comparison["tables"]), *build_speed_up_charts(comparison["tables"][0])),
        ),
        Section("curves", "Learning curves", (), tuple(curves)),
        build_learning_rate_section(comparison["trials"], measure),
        Section("notes", "Notes", tuple(comparison["notes"])),
        build_settings_section(comparison["terms"], read_json(environment) if environment.is_file() else None),
    ]
    headline, _, details = comparison["verdict"].partition(". ")
    headline = headline.rstrip(".")
    non_empty = tuple(section for section in sections if section.text or section.parts)
    title = f"{headline} · {folder.resolve().name}"
    subtitle = f"{details} {comparison['heading']}. {comparison.get('setup', '')}".strip()
    return Page("Comparison", title, headline, subtitle, build_tiles(comparison, measure), non_empty)


def build_tiles(comparison: Json, measure: Measure) -> tuple[Tile, ...]:
    """Build the summary boxes at the top of a comparison report, such as the winner and the target error."""
    winners = [entry["name"] for entry in comparison["ranking"] if entry["place"] == comparison["ranking"][0]["place"]]
    n_runs = sum(len(result["runs"]) for result in comparison["results"].values())
    return (
        Tile("Ranked first", ", ".join(winners), "tied" if len(winners) > 1 else ""),
        Tile(
            "Target", measure.format_error(measure.sign * comparison[f"target_{measure.key}"]), f"test {measure.name}"
        ),
        Tile("Candidates", str(len(comparison["results"]))),
        Tile("Ranked runs", str(n_runs), f"{format_count(comparison['terms']['seeds'], 'seed')} per candidate"),
    )


def build_speed_up_charts(ranking: Json) -> list[Chart]:
    """Build the speed-up chart from the ranking table. Return an empty list if the table has no speed-ups."""
    headers = ranking["heads"]
    column = headers.index(SPEED_UP) if SPEED_UP in headers else 0
    speed_ups = [(row[0], float(row[column])) for row in ranking["rows"] if column and row[column]]
    if not speed_ups:
        return []
    series = Series(SPEED_UP, [name for name, _ in speed_ups], [value for _, value in speed_ups], neutral=True)
    note = (
        "Speed-up in time to reach the target, as the geometric mean over seeds. Candidates that missed the target "
        "with any seed are omitted."
    )
    axes = Axis("candidate"), Axis(SPEED_UP, from_zero=True)
    return [build_bar_chart("faster", "Speed-up over one process", note, [series], *axes)]


def build_curve_specs(comparison: Json, measure: Measure, *, log_y: bool = False) -> list[ChartSpec]:
    """Return the chart specs of the test metric, averaged over seeds, against time and against epochs."""
    by_time, by_epoch, key = [], [], f"{measure.key}s"
    for name, result in comparison["results"].items():
        runs = [run for run in result["runs"] if run[key]]
        if not runs:
            continue
        length = min(len(run[key]) for run in runs)
        errors = [[run[key][n] for run in runs] for n in range(length)]
        means, spread = zip(*(_mean_and_deviation(group, measure.scale) for group in errors), strict=True)
        by_time.append(Series(name, [mean(run["seconds"][n] for run in runs) for n in range(length)], means, spread))
        positions = runs[0].get("steps") or runs[0].get("after_epochs", range(1, length + 1))
        by_epoch.append(Series(name, list(positions)[:length], means, spread))
    title, note = f"Test {measure.name} vs.", "Mean and standard deviation over seeds."
    time_axis = Axis("virtual time (s)" if comparison["terms"]["backend"] == "simulated" else "time (s)", log=True)
    epochs = Axis(f"epoch {measure.phase}", ticks=build_epoch_axis(by_epoch).ticks if by_epoch else ())
    unit = "epochs"
    if any("steps" in run for result in comparison["results"].values() for run in result["runs"]):
        epochs, unit = Axis("step"), "steps"
    error = Axis(f"test {measure.label}", log=log_y, from_zero=measure.proportion)
    return [
        ChartSpec(by_time, time_axis, error, name="against-time", title=f"{title} time", note=note),
        ChartSpec(by_epoch, epochs, error, name="against-epochs", title=f"{title} {unit}", note=note),
    ]


def _mean_and_deviation(errors: Sequence[float | None], scale: float) -> tuple[float | None, float]:
    scaled = [scale * error for error in errors if error is not None]
    if len(scaled) < len(errors):  # An infinite error is stored as null.
        return None, 0.0
    return mean(scaled), stdev(scaled) if len(scaled) > 1 else 0.0


def build_learning_rate_section(trials: Json, measure: Measure) -> Section:
    """Build the report section on the learning rate search. It is empty if no strategy has a valid tuning result."""
    series = [
        Series(name, [trial["learning_rate"] for trial in valid], [measure.scale * t[measure.key] for t in valid])
        for name, tried in trials.items()
        if (valid := sorted((t for t in tried if t[measure.key] is not None), key=lambda t: float(t["learning_rate"])))
    ]
    if not series:
        return Section("rates", "Learning rate search")
    note = "Measured on the validation set with one seed. Learning rates that diverged are omitted."
    rates = sorted({float(rate) for curve in series for rate in curve.x})
    axes = (
        Axis("learning rate", log=True, ticks=thin_log_ticks(rates)),
        Axis(f"validation {measure.label}", from_zero=measure.proportion),
    )
    chart = build_line_chart("rates-tried", f"Validation {measure.name} by learning rate", note, series, *axes)
    return Section("rates", "Learning rate search", (), (chart,))


def convert_table(table: Json) -> Table:
    """Convert a table stored in `comparison.json` to a report table."""
    headers = table["heads"]
    rows = tuple(tuple(cell or "–" for cell in row) for row in table["rows"])
    return Table(table["title"], (headers[0] or "candidate", *headers[1:]), rows)


def build_settings_section(config: Json, environment: Json | None) -> Section:
    """Build the section that lists the comparison's settings and the software and hardware environment."""
    settings = {SETTING_LABELS.get(name, name): _to_single_line(value) for name, value in config.items()}
    tables = [build_key_value_table("Comparison settings", "setting", settings)]
    if environment:
        tables.append(build_environment_table(environment))
    return Section("setup", "Configuration", (), tuple(tables), dense=True)


def _to_single_line(value: object) -> object:
    """Format a setting's value so that it displays on one line.

    A list of command-line arguments is joined, and the line breaks in a cluster's description are removed.
    """
    if isinstance(value, dict) and value.get("about"):
        return value | {"about": " ".join(value["about"].split())}
    if isinstance(value, list) and all(isinstance(argument, str) for argument in value):
        return " ".join(value)
    return value
