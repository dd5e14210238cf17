"""The page of a comparison: strategies on equal terms, as `anabranch compare` has ranked them."""

from collections.abc import Sequence
from pathlib import Path
from statistics import mean, stdev

from anabranch.experiments.report.charts import lines, named_bars, render_chart
from anabranch.experiments.report.learning import epoch_axis
from anabranch.experiments.report.page import Chart, Page, Section, Table, Tile
from anabranch.experiments.report.records import Json
from anabranch.experiments.report.sections import environment_table, pairs
from anabranch.training.measure import Measure, measure_of
from anabranch.training.run_directory import read_json
from anabranch.utils.charts import Axis, ChartSpec, Series, thin_log_ticks
from anabranch.utils.formatting import counted

FASTER = "times as fast"


def is_comparison(folder: Path) -> bool:
    """Whether there is a finished comparison in `folder`."""
    return (folder / "comparison.json").is_file()


def comparison_page(folder: Path) -> Page:
    """The page of the comparison in `folder`."""
    comparison: Json = read_json(folder / "comparison.json")
    measure = measure_of(comparison["terms"].get("finetuning"))
    environment = folder / "environment.json"
    curves = [render_chart(spec) for spec in curve_charts(comparison, measure) if spec.series]
    sections = [
        Section("ranking", "Ranking", (), (*map(sheet, comparison["tables"]), *times_as_fast(comparison["tables"][0]))),
        Section("curves", "How they learnt", (), tuple(curves)),
        rates_section(comparison["trials"], measure),
        Section("notes", "What to know", tuple(comparison["notes"])),
        setup_section(comparison["terms"], read_json(environment) if environment.is_file() else None),
    ]
    verdict = comparison["verdict"].rstrip(".")
    filled = tuple(section for section in sections if section.text or section.parts)
    title = f"{verdict} · {folder.resolve().name}"
    return Page("Comparison", title, verdict, f"{comparison['heading']}.", tiles(comparison, measure), filled)


def tiles(comparison: Json, measure: Measure) -> tuple[Tile, ...]:
    """The key figures."""
    first = [place["name"] for place in comparison["ranking"] if place["place"] == comparison["ranking"][0]["place"]]
    runs = sum(len(result["runs"]) for result in comparison["results"].values())
    return (
        Tile("First place", ", ".join(first), "shared" if len(first) > 1 else ""),
        Tile("Target", measure.text(measure.sign * comparison[f"target_{measure.key}"]), f"test {measure.name}"),
        Tile("Contenders", str(len(comparison["results"]))),
        Tile("Runs that count", str(runs), f"{counted(comparison['terms']['seeds'], 'seed')} each"),
    )


def times_as_fast(ranking: Json) -> list[Chart]:
    """A bar for each contender that always reached the target, from the ranking's own column."""
    heads = ranking["heads"]
    column = heads.index(FASTER) if FASTER in heads else 0
    known = [(row[0], float(row[column])) for row in ranking["rows"] if column and row[column]]
    if not known:
        return []
    series = Series(FASTER, [name for name, _ in known], [times for _, times in known], neutral=True)
    note = "To the target; geometric mean over the seeds. Those that do not always reach it are left out."
    return [
        named_bars(
            "faster", "Times as fast as one process", note, [series], Axis("contender"), Axis(FASTER, from_zero=True)
        )
    ]


def curve_charts(comparison: Json, measure: Measure, *, log_y: bool = False) -> list[ChartSpec]:
    """Describe the mean test error over the seeds, against time and against epochs, from `comparison.json`."""
    by_time, by_epoch, key = [], [], f"{measure.key}s"
    for name, result in comparison["results"].items():
        runs = [run for run in result["runs"] if run[key]]
        if not runs:
            continue
        length = min(len(run[key]) for run in runs)
        errors = [[run[key][n] for run in runs] for n in range(length)]
        means, spread = zip(*(_mean_and_deviation(group, measure.scale) for group in errors), strict=True)
        by_time.append(Series(name, [mean(run["seconds"][n] for run in runs) for n in range(length)], means, spread))
        by_epoch.append(Series(name, list(runs[0].get("after_epochs", range(1, length + 1)))[:length], means, spread))
    title, note = f"Test {measure.name} against", "Means over the seeds, with their standard deviation."
    clock = Axis("virtual seconds" if comparison["terms"]["world"] == "simulated" else "seconds", log=True)
    epochs = Axis(f"epoch {measure.phase}", ticks=epoch_axis(by_epoch).ticks if by_epoch else ())
    error = Axis(f"test {measure.label}", log=log_y, from_zero=measure.proportion)
    return [
        ChartSpec(by_time, clock, error, name="against-time", title=f"{title} time", note=note),
        ChartSpec(by_epoch, epochs, error, name="against-epochs", title=f"{title} epochs", note=note),
    ]


def _mean_and_deviation(errors: Sequence[float | None], scale: float) -> tuple[float | None, float]:
    scaled = [scale * error for error in errors if error is not None]
    if len(scaled) < len(errors):  # an infinite error is stored as null
        return None, 0.0
    return mean(scaled), stdev(scaled) if len(scaled) > 1 else 0.0


def rates_section(trials: Json, measure: Measure) -> Section:
    """How the learning rates were found; empty where nobody had one to choose."""
    series = [
        Series(name, [one["learning_rate"] for one in known], [measure.scale * one[measure.key] for one in known])
        for name, tried in trials.items()
        if (known := sorted((o for o in tried if o[measure.key] is not None), key=lambda o: float(o["learning_rate"])))
    ]
    if not series:
        return Section("rates", "Learning rates")
    note = "On the examples that were held out from training, with one seed. A rate that diverged has no point."
    rates = sorted({float(rate) for one in series for rate in one.x})
    axes = (
        Axis("learning rate", log=True, ticks=thin_log_ticks(rates)),
        Axis(f"validation {measure.label}", from_zero=measure.proportion),
    )
    chart = lines(
        "rates-tried", f"{measure.name.capitalize()} of each learning rate that was tried", note, series, *axes
    )
    return Section("rates", "How the learning rates were found", (), (chart,))


def sheet(table: Json) -> Table:
    """One of the comparison's own tables."""
    heads: Sequence[str] = table["heads"]
    rows = tuple(tuple(cell or "–" for cell in row) for row in table["rows"])
    return Table(table["title"], (heads[0] or "contender", *heads[1:]), rows)


def setup_section(terms: Json, environment: Json | None) -> Section:
    """The terms that were equal, and the machine."""
    tables = [pairs("Terms", "what", {name: _in_words(value) for name, value in terms.items()})]
    if environment:
        tables.append(environment_table(environment))
    return Section("setup", "How it was set up", (), tuple(tables), dense=True)


def _in_words(value: object) -> object:
    """A list of words as a person would type it, and a cluster's description in one line."""
    if isinstance(value, dict) and value.get("about"):
        return value | {"about": " ".join(value["about"].split())}
    if isinstance(value, list) and all(isinstance(word, str) for word in value):
        return " ".join(value)
    return value
