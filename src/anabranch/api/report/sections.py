"""Sections that several reports share: settings, time breakdown and staleness."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from anabranch.api.report.charts import build_bar_chart, render_chart
from anabranch.api.report.learning import build_time_charts
from anabranch.api.report.page import Chart, Section, Table
from anabranch.api.report.records import Json, Run
from anabranch.simulation.charts import staleness_chart, time_shares_chart
from anabranch.utils.charts import Axis, Series, format_value
from anabranch.utils.formatting import format_duration, format_link_usage, format_three_digits

ENVIRONMENT_LABELS = {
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
    "commit": "git commit of the working directory",
    "began": "start time",
}


def build_config_section(config: Mapping[str, Any], environment: Json | None, notes: Iterable[str] = ()) -> Section:
    """Build the section that lists a run's options and environment, preceded by `notes` about the data."""
    text = list(notes)
    if environment is None:
        text.append("The environment is unknown, because the version that created these results did not save it.")
    tables = [build_environment_table(environment)] if environment else []
    return Section("setup", "Configuration", tuple(text), (*tables, *build_option_tables(config)), dense=True)


def build_environment_table(environment: Json) -> Table:
    """Build a table of the software versions and hardware, omitting unknown values."""
    known = {ENVIRONMENT_LABELS.get(key, key): value for key, value in environment.items() if value is not None}
    return build_key_value_table("Environment", "item", known)


def build_option_tables(config: Mapping[str, Any]) -> list[Table]:
    """Build one table of options for each group in `config.toml`."""
    return [
        build_key_value_table(
            f"Options [{group}]",
            "option",
            {format_flag(name): value for name, value in options.items()},
        )
        for group, options in config.items()
    ]


def format_flag(name: str) -> str:
    """Return the command-line flag for an option's name in `config.toml`."""
    return f"--{name.replace('_', '-')}"


def build_key_value_table(caption: str, name_header: str, values: Mapping[str, Any]) -> Table:
    """Build a two-column table of names and values. Nested mappings are flattened to dotted names."""
    rows = tuple((name, format_option_value(value)) for name, value in _flatten(values))
    return Table(caption, (name_header, "value"), rows, words=True)


def _flatten(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in values.items():
        if isinstance(value, list) and value and isinstance(value[0], Mapping):
            value = {str(number): item for number, item in enumerate(value, 1)}
        if isinstance(value, Mapping):
            yield from ((f"{name}.{inner}", item) for inner, item in _flatten(value))
        else:
            yield name, value


def format_option_value(value: object) -> str:
    """Format an option's value for display."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return ", ".join(map(format_option_value, value)) or "none"
    return f"{value:g}" if isinstance(value, float) else str(value)


def build_time_section(run: Run) -> Section:
    """Build the report section that shows the time of each training phase and the error against time."""
    if not run.summary:
        note = "The time per task will be available when the run finishes."
        return Section("time", "Time breakdown", (note,), tuple(build_time_charts([run])))
    tasks = run.summary["tasks"]
    charts: list[Chart | Table] = [build_task_time_chart(run.summary), *build_time_charts([run])]
    if run.simulation_metrics:
        charts.append(render_chart(time_shares_chart([run.simulation_metrics])))
    text = tuple(
        f"Between sites, the first worker {format_link_usage(task['link'])} ({task['task']})."
        for task in tasks
        if "link" in task
    )
    return Section("time", "Time breakdown", text, (*charts, build_task_table(tasks)))


def build_task_time_chart(summary: Json) -> Chart:
    """Plot the time of each training phase, and the time that the process spent outside training."""
    names = [task["task"] for task in summary["tasks"]]
    seconds: list[float | None] = [round(task["seconds"], 3) for task in summary["tasks"]]
    earlier = summary.get("earlier_seconds", 0.0)
    overhead = summary.get("process_seconds", 0.0) + earlier - sum(task["seconds"] for task in summary["tasks"])
    if overhead > 0:
        names, seconds = [*names, "overhead"], [*seconds, round(overhead, 3)]
    note = "Overhead is setup, evaluation and file I/O. Data loading is not included."
    note += " The run was resumed, so the overhead covers only the time since the last resume." if earlier else ""
    series = [Series("seconds", names, seconds, neutral=True)]
    return build_bar_chart(
        "task-seconds", "Time per task", note, series, Axis("task"), Axis("time (s)", from_zero=True)
    )


def get_length_unit(tasks: Sequence[Json]) -> str:
    """Return the key of a run's length in the summaries of its `tasks`: "steps" if it counts them, or "epochs"."""
    return "steps" if all("steps" in task for task in tasks) else "epochs"


def build_task_table(tasks: Sequence[Json]) -> Table:
    """Build a table of the epochs, final metric, time and throughput of each training phase."""
    # Summaries without the key for the peak compared the dense-equivalent rate with a loop of dense matmuls.
    has_peak = any("peak_gflop_per_second" in task for task in tasks)
    rates = {"gflop_per_second": "GFLOP/s counting skipped zeros"}
    rates |= {"executed_gflop_per_second": "executed GFLOP/s"} if has_peak else {}
    share = "share of processor's peak" if has_peak else "speed relative to dense matmuls"
    headers = ("task", get_length_unit(tasks), "final metric", "time", "examples/s", *rates.values(), share)
    rows = [
        (
            task["task"],
            str(task[get_length_unit(tasks)]),
            f"{task['quantity']} {format_value(task['error'])}",
            format_duration(task["seconds"]),
            format_value(task["samples_per_second"] and round(task["samples_per_second"])),
            *(format_value(task.get(key)) for key in rates),
            _format_percent(task.get("fraction_of_limit")),
        )
        for task in tasks
    ]
    # Operations are counted only for some built-in models.
    end = None if any(task.get("gflop_per_second") for task in tasks) else -len(rates) - 1
    return Table("Training tasks", headers[:end], tuple(row[:end] for row in rows))


def _format_percent(fraction: float | None) -> str:
    return "–" if fraction is None else f"{format_three_digits(100 * fraction)}%"


def build_asynchrony_section(run: Run) -> Section | None:
    """Build the section on staleness and parameter traffic. Return None if training was synchronous."""
    if not run.traffic:
        return None
    charts = build_staleness_charts({task: stats["staleness"] for task, stats in run.traffic.items()})
    text = (
        "The staleness of a push is the number of other pushes that a parameter shard received since the worker "
        "fetched it.",
    )
    return Section("staleness", "Staleness", text, (*charts, build_traffic_table(run.traffic)))


def build_staleness_charts(histograms: Mapping[str, Mapping[str, int]]) -> list[Chart]:
    """Plot the named histograms of gradient staleness. Return an empty list if no gradients were pushed."""
    spec = staleness_chart(histograms)
    return [render_chart(spec)] if spec else []


def build_traffic_table(traffic: Mapping[str, Json]) -> Table:
    """Build a table of parameter server traffic, with statistics for each training phase.

    It lists pushes, fetches, example counts, waiting time and failed workers.
    """
    labels = {"computed": "examples computed", "applied": "examples applied", "lost": "examples lost"}
    if any("left_out" in stats["examples"] for stats in traffic.values()):  # A quorum ended epochs early.
        labels["left_out"] = "examples skipped"
    headers = ("task", "pushes", "fetches", *labels.values(), "worker waiting time", "MB/s", "failed workers")
    rows = [(task, *_format_traffic(stats, tuple(labels))) for task, stats in traffic.items()]
    return Table("Traffic per task", headers, tuple(rows))


def _format_traffic(traffic: Json, count_keys: Sequence[str]) -> Sequence[str]:
    counts: dict[str, Any] = traffic["examples"]
    waiting, rate = traffic.get("waiting"), traffic.get("bytes_per_second")
    return (
        format_value(traffic["pushes"]),
        format_value(traffic["fetches"]),
        *(format_value(counts.get(key, 0)) for key in count_keys),
        "–" if waiting is None else f"{100 * waiting:.1f}%",
        "–" if rate is None else format_value(rate / 1e6),
        ", ".join(map(str, traffic["dead_workers"])) or "none",
    )
