"""The HTML report that shows several training runs side by side."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.api.report.charts import build_bar_chart
from anabranch.api.report.learning import (
    build_learning_section,
    build_time_charts,
    strip_layer_sizes,
)
from anabranch.api.report.page import Chart, Page, Section, Table, Tile
from anabranch.api.report.records import Run, get_common_split, read_run
from anabranch.api.report.sections import build_staleness_charts, format_flag, format_option_value
from anabranch.errors import UsageError
from anabranch.experiments.report.simulation import is_simulation
from anabranch.experiments.report.sites import build_sites_section
from anabranch.training.listing import format_result
from anabranch.training.run_directory import RunDirectory, SweepDirectory
from anabranch.utils.charts import Axis, Series, format_value
from anabranch.utils.formatting import format_count, format_duration

IGNORED_OPTIONS = {("run", "out"), ("run", "checkpoint_seconds")}


@dataclass(frozen=True)
class Scores:
    """A held-out score for which lower is better, such as "test loss", with its `values` by the name of the run.

    `mismatch` names what keeps the values from being compared, such as "2 datasets", or is empty.
    """

    title: str
    values: Mapping[str, float]
    is_percent: bool
    mismatch: str

    def rank(self) -> list[str]:
        """Return the names of the runs from best to worst, or none if they cannot be compared."""
        return [] if self.mismatch else sorted(self.values, key=self.values.__getitem__)

    def format(self, name: str) -> str:
        """Format the score of the run `name`."""
        return f"{self.values[name]:.2f}%" if self.is_percent else format_value(self.values[name])

    def format_name(self, name: str) -> str:
        """Return `name`, or the number of runs that share its score, as the sites of one job do."""
        count = sum(value == self.values[name] for value in self.values.values())
        return name if count == 1 else f"{count} runs tied"


def read_runs(folders: Sequence[Path]) -> list[Run]:
    """Read the runs in `folders`. A simulation directory contributes all of its runs."""
    paths: list[Path] = []
    for folder in dict.fromkeys(folder.resolve() for folder in folders):
        sweep_runs = [run.path for run in SweepDirectory(folder).find_runs()]
        if RunDirectory(folder).is_run():
            paths.append(folder)
        elif is_simulation(folder) and sweep_runs:
            paths += sorted(sweep_runs, key=lambda path: int(path.name.partition("-")[2]))
        else:
            raise UsageError(
                f"No training run was found in {folder}. To report on several directories, pass only run "
                "directories of anabranch train or anabranch simulate."
            )
    return [read_run(path, name) for path, name in zip(paths, make_unique_names(paths), strict=True)]


def make_unique_names(paths: Sequence[Path]) -> list[str]:
    """Return a unique display name for each path, using as few trailing path components as possible."""
    for length in range(1, max(len(path.parts) for path in paths) + 1):
        suffixes = ["/".join(path.parts[-length:]) for path in paths]
        if len(set(suffixes)) == len(suffixes):
            return suffixes
    return [str(path) for path in paths]


def build_multi_run_page(runs: Sequence[Run]) -> Page:
    """Build the report that compares `runs`."""
    learning = build_learning_section(runs)
    scores = find_scores(runs)
    sections: list[Section | None] = [
        build_sites_section(runs, scores.title + (" (%)" if scores.is_percent else ""), scores.values),
        build_results_section(runs),
        learning,
        _section("time", "Time breakdown", [*build_time_charts(runs), *build_training_time_charts(runs)]),
        build_staleness_section(runs),
        build_differences_section(runs),
    ]
    headline = format_headline(runs)
    lede = f"{', '.join(run.name for run in runs[:-1])} and {runs[-1].name}." if len(runs) > 1 else runs[0].name
    return Page("Runs", headline, headline, lede, build_tiles(runs), tuple(section for section in sections if section))


def find_scores(runs: Sequence[Run]) -> Scores:
    """Return the first of error, mean absolute error and loss that any of `runs` has."""
    by_quantity: dict[str, dict[str, float]] = {"error": {}, "mean absolute error": {}, "loss": {}}
    for run in runs:
        summary = run.summary or {}
        if summary.get("test_error") is not None:
            by_quantity["error"][run.name] = 100 * summary["test_error"]
        elif (error := summary.get("regression", {}).get("mean_absolute_error")) is not None:
            by_quantity["mean absolute error"][run.name] = error
        elif summary.get("test_loss") is not None:
            by_quantity["loss"][run.name] = summary["test_loss"]
    quantity = next((name for name, values in by_quantity.items() if values), "error")
    values = by_quantity[quantity]
    scored = [run for run in runs if run.name in values]
    title = f"{get_common_split(scored or runs)} {quantity}"
    return Scores(title, values, is_percent=quantity == "error", mismatch=_find_mismatch(scored))


def _find_mismatch(runs: Sequence[Run]) -> str:
    for option, noun in (("data", "datasets"), ("target", "targets")):
        if (count := len({run.config["data"].get(option) for run in runs})) > 1:
            return f"{count} {noun}"
    # A pretrained model brings its own tokenizer, and its loss is per token.
    models = {run.config["model"]["model"] for run in runs}
    if len(models) > 1 and any(model.startswith("hf:") for model in models):
        return "models whose tokenizers may differ"
    return ""


def format_headline(runs: Sequence[Run]) -> str:
    """Return the report's headline, which names the run with the best score.

    If the runs are not comparable, the headline only counts them.
    """
    scores = find_scores(runs)
    if names := scores.rank():
        return f"Lowest {scores.title}: {scores.format(names[0])} ({scores.format_name(names[0])})"
    return format_count(len(runs), "run") + (f" on {scores.mismatch}" if scores.mismatch else "")


def build_tiles(runs: Sequence[Run]) -> tuple[Tile, ...]:
    """Build the summary tiles: number of runs, lowest and highest score, and shortest training time."""
    finished, scores = [run for run in runs if run.summary], find_scores(runs)
    summary_tiles = [Tile("Runs", str(len(runs)), f"{len(finished)} finished")]
    if names := scores.rank():
        for word, name in (("Lowest", names[0]), ("Highest", names[-1])):
            summary_tiles.append(Tile(f"{word} {scores.title}", scores.format(name), scores.format_name(name)))
    fastest = min(((run.summary["seconds"], run.name) for run in finished if run.summary), default=None)
    if fastest:
        summary_tiles.append(Tile("Shortest training time", format_duration(fastest[0]), fastest[1]))
    return tuple(summary_tiles)


def build_results_section(runs: Sequence[Run]) -> Section:
    """Build the section with a bar chart of the runs' scores and a table of their results."""
    charts, scores = [], find_scores(runs)
    if scores.values:
        series = [Series(scores.title, [*scores.values], [*scores.values.values()], neutral=True)]
        axes = Axis("run"), Axis(scores.title + (" (%)" if scores.is_percent else ""), from_zero=True)
        charts.append(build_bar_chart("test-errors", f"{scores.title.capitalize()} per run", "", series, *axes))
    text = (f"The scores are not ranked, because the runs use {scores.mismatch}.",) if scores.mismatch else ()
    return Section("results", "Results", text, (*charts, build_results_table(runs)))


def build_results_table(runs: Sequence[Run]) -> Table:
    """Build a table with the main settings and results of each run."""
    scores = find_scores(runs)
    headers = (
        "run",
        scores.title if scores.values else "result",
        "training time",
        "model",
        "data",
        "strategy",
        "workers",
        "backend",
        "examples/s",
    )
    return Table("Results per run", headers, tuple(_row(run, scores) for run in runs))


def _row(run: Run, scores: Scores) -> tuple[str, ...]:
    summary, parallel = run.summary, run.config["parallel"]
    other_result = format_result(summary) if summary else ""
    return (
        run.name,
        scores.format(run.name) if run.name in scores.values else other_result or "–",
        format_duration(summary["seconds"]) if summary else "not finished",
        run.config["model"]["model"],
        run.config["data"]["data"],
        run.strategy,
        str(summary["workers"] if summary else parallel["workers"]),
        parallel["backend"],
        format_value(summary["samples_per_second"] and round(summary["samples_per_second"])) if summary else "–",
    )


def build_training_time_charts(runs: Sequence[Run]) -> list[Chart]:
    """Plot the training time of each finished run as a bar that is stacked by training phase."""
    finished = [(run.name, run.summary) for run in runs if run.summary]
    if not finished:
        return []
    tasks = list(dict.fromkeys(strip_layer_sizes(task["task"]) for _, summary in finished for task in summary["tasks"]))
    run_names = [name for name, _ in finished]
    series = [
        Series(
            task,
            run_names,
            [sum(t["seconds"] for t in s["tasks"] if strip_layer_sizes(t["task"]) == task) for _, s in finished],
            neutral=len(tasks) == 1,
        )
        for task in tasks
    ]
    axes = Axis("run"), Axis("time (s)", from_zero=True)
    return [build_bar_chart("seconds", "Training time", "", series, *axes)]


def build_staleness_section(runs: Sequence[Run]) -> Section | None:
    """Build the report section on gradient staleness, or return None if no run trained asynchronously.

    It shows the last asynchronous training phase of each run.
    """
    last = {run.name: list(run.traffic.values())[-1]["staleness"] for run in runs if run.traffic}
    return _section("staleness", "Staleness", build_staleness_charts(last))


def build_differences_section(runs: Sequence[Run]) -> Section:
    """Build the section that lists the options whose values differ between the runs."""
    flat_configs: list[Mapping[tuple[str, str], Any]] = [
        {(group, name): value for group, options in run.config.items() for name, value in options.items()}
        for run in runs
    ]
    keys = [
        key for key in dict.fromkeys(key for config in flat_configs for key in config) if key not in IGNORED_OPTIONS
    ]
    differing = [key for key in keys if len({repr(config.get(key)) for config in flat_configs}) > 1]
    if not differing:
        return Section("options", "Differences in options", ("All runs have the same options.",))
    headers = ("option", *(run.name for run in runs))
    rows = [
        (
            format_flag(name),
            *(format_option_value(config.get((group, name), "–")) for config in flat_configs),
        )
        for group, name in differing
    ]
    return Section("options", "Differences in options", (), (Table("Options that differ", headers, tuple(rows)),))


def _section(name: str, title: str, charts: Sequence[Chart]) -> Section | None:
    return Section(name, title, (), tuple(charts)) if charts else None
