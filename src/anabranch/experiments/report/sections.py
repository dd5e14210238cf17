"""Sections that several reports share: settings, time breakdown and staleness."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from anabranch.experiments.report.charts import named_bars, render_chart
from anabranch.experiments.report.learning import time_charts
from anabranch.experiments.report.page import Chart, Section, Table
from anabranch.experiments.report.records import Json, Run
from anabranch.simulation.charts import staleness_chart, time_shares_chart
from anabranch.utils.charts import Axis, Series, format_value
from anabranch.utils.formatting import digits, seconds_text

NAMES = {
    "anabranch": "Anabranch",
    "python": "Python",
    "torch": "PyTorch",
    "numpy": "NumPy",
    "numba": "Numba",
    "mpi4py": "mpi4py",
    "mpi": "MPI library",
    "system": "system",
    "machine": "architecture",
    "processor": "processor",
    "host": "host",
    "cores": "cores",
    "commit": "git commit of the folder",
    "began": "began",
}


def setup_section(config: Mapping[str, Any], environment: Json | None, notes: Iterable[str] = ()) -> Section:
    """Options and environment; and what was to be said of the data."""
    text = list(notes)
    if environment is None:
        text.append("Versions and machine are not known: this was made by an earlier version, which kept none.")
    tables = [environment_table(environment)] if environment else []
    return Section("setup", "How it was set up", tuple(text), (*tables, *option_tables(config)), dense=True)


def environment_table(environment: Json) -> Table:
    """Versions and machine, where they are known."""
    known = {NAMES.get(key, key): value for key, value in environment.items() if value is not None}
    return pairs("Environment", "what", known)


def option_tables(config: Mapping[str, Any]) -> list[Table]:
    """All options, as `config.toml` has them, a table for each group."""
    return [
        pairs(f"Options, [{group}]", "option", {f"--{name.replace('_', '-')}": v for name, v in options.items()})
        for group, options in config.items()
    ]


def pairs(caption: str, what: str, values: Mapping[str, Any]) -> Table:
    """Names and values, those of tables inside with dots between the names."""
    rows = tuple((name, written(value)) for name, value in _flat(values))
    return Table(caption, (what, "value"), rows, words=True)


def _flat(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in values.items():
        if isinstance(value, list) and value and isinstance(value[0], Mapping):
            value = {str(number): one for number, one in enumerate(value, 1)}
        if isinstance(value, Mapping):
            yield from ((f"{name}.{inner}", one) for inner, one in _flat(value))
        else:
            yield name, value


def written(value: object) -> str:
    """An option's value, as a person reads it."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return ", ".join(map(written, value)) or "none"
    return f"{value:g}" if isinstance(value, float) else str(value)


def time_section(run: Run) -> Section:
    """Where the seconds of a run went."""
    if not run.summary:
        text = ("The run has not ended: the times of its tasks are not known yet.",)
        return Section("time", "Where the time went", text, tuple(time_charts([run])))
    tasks = run.summary["tasks"]
    charts: list[Chart | Table] = [task_seconds(run.summary), *time_charts([run])]
    if run.row:
        charts.append(render_chart(time_shares_chart([run.row])))
    return Section("time", "Where the time went", (), (*charts, task_table(tasks)))


def task_seconds(summary: Json) -> Chart:
    """The seconds of each task, and of what else the process did."""
    names = [task["task"] for task in summary["tasks"]]
    seconds: list[float | None] = [round(task["seconds"], 3) for task in summary["tasks"]]
    earlier = summary.get("earlier_seconds", 0.0)
    rest = summary.get("process_seconds", 0.0) + earlier - sum(task["seconds"] for task in summary["tasks"])
    if rest > 0:
        names, seconds = [*names, "beside training"], [*seconds, round(rest, 3)]
    note = "Beside training are the set-up, evaluation, and files; loading the data is not counted."
    note += " The run was resumed: this is of its last process." if earlier else ""
    series = [Series("seconds", names, seconds, neutral=True)]
    return named_bars(
        "task-seconds", "Seconds of each task", note, series, Axis("task"), Axis("seconds", from_zero=True)
    )


def task_table(tasks: Sequence[Json]) -> Table:
    """What each task did, and how fast."""
    heads = ("task", "epochs", "error at the end", "time", "examples/s", "GFLOP/s", "of the matrix products' limit")
    rows = [
        (
            task["task"],
            str(task["epochs"]),
            f"{task['quantity']} {format_value(task['error'])}",
            seconds_text(task["seconds"]),
            format_value(task["samples_per_second"] and round(task["samples_per_second"])),
            format_value(task.get("gflop_per_second")),
            _share(task.get("fraction_of_limit")),
        )
        for task in tasks
    ]
    return Table("The tasks of the run", heads, tuple(rows))


def _share(fraction: float | None) -> str:
    return "–" if fraction is None else f"{digits(100 * fraction)} %"


def asynchrony_section(run: Run) -> Section | None:
    """What asynchronous work came to; None where the workers went in step."""
    if not run.traffic:
        return None
    charts = staleness_charts({task: one["staleness"] for task, one in run.traffic.items()})
    text = (
        "Staleness is the number of pushes that a shard of the parameters has seen since the fetch from which a push "
        "was computed.",
    )
    return Section("staleness", "How stale it was", text, (*charts, traffic_table(run.traffic)))


def staleness_charts(histograms: Mapping[str, Mapping[str, int]]) -> list[Chart]:
    """Render the staleness chart of named histograms; return an empty list if nothing was pushed."""
    spec = staleness_chart(histograms)
    return [render_chart(spec)] if spec else []


def traffic_table(traffic: Mapping[str, Json]) -> Table:
    """Fetches, pushes, and what became of each example."""
    ended = any("left_out" in one["examples"] for one in traffic.values())  # by a quorum
    fates = ("computed", "applied", "lost", *(("left_out",) if ended else ()))
    told = (fate.replace("_", " ") for fate in fates)
    heads = ("task", "pushes", "fetches", *told, "workers waited", "MB/s", "dead workers")
    rows = [(task, *_figures(one, fates)) for task, one in traffic.items()]
    return Table("Examples, pushes and traffic of each task", heads, tuple(rows))


def _figures(traffic: Json, fates: Sequence[str]) -> Sequence[str]:
    used: dict[str, Any] = traffic["examples"]
    waiting, rate = traffic.get("waiting"), traffic.get("bytes_per_second")
    return (
        format_value(traffic["pushes"]),
        format_value(traffic["fetches"]),
        *(format_value(used.get(fate, 0)) for fate in fates),
        "–" if waiting is None else f"{100 * waiting:.1f} %",
        "–" if rate is None else format_value(rate / 1e6),
        ", ".join(map(str, traffic["dead_workers"])) or "none",
    )
