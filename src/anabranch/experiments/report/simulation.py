"""The HTML report of `anabranch simulate`: one training job at several worker counts on a simulated cluster."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from PIL import Image

from anabranch.api.report.charts import render_chart
from anabranch.api.report.learning import build_epoch_charts, build_test_error_charts, build_time_charts
from anabranch.api.report.page import BLUE, VERMILLION, YELLOW, Chart, Page, Picture, Section, Table, Tile
from anabranch.api.report.records import Json, Run, get_common_split, read_run
from anabranch.api.report.sections import build_config_section, build_key_value_table, build_staleness_charts
from anabranch.simulation import charts
from anabranch.simulation.sweep import (
    FINISHED,
    Row,
    add_speed_ups,
    describe_nodes,
    find_baseline_workers,
    is_slower_than_baseline,
    make_sweep_captions,
)
from anabranch.training.run_directory import SweepDirectory, read_json, read_options, read_toml
from anabranch.utils.formatting import format_count, format_duration, format_three_digits

MAX_IMAGE_WIDTH = 1072  # Width of the report's content, in CSS pixels.


@dataclass(frozen=True)
class Sweep:
    """The contents of a simulation's output directory.

    Attributes:
        folder: Path of the directory.
        rows: Metrics for each worker count, in ascending order of workers.
        runs: Training runs in the directory. A timing-only simulation has none.
        config: Options that all runs share.
        cluster: Description of the simulated cluster.
        target: Test error, as a fraction, for which the time to target was measured.
        environment: Software versions and hardware.
    """

    folder: Path
    rows: list[Row]
    runs: list[Run]
    config: Json
    cluster: Json
    target: float | None
    environment: Json | None


def is_simulation(folder: Path) -> bool:
    """Return whether `folder` contains the results of a simulation."""
    return SweepDirectory(folder).results.is_file()


def read_sweep(folder: Path) -> Sweep:
    """Read the simulation in `folder`."""
    directory = SweepDirectory(folder)
    rows = add_speed_ups(sorted(read_json(directory.results), key=lambda row: int(row["workers"])))
    runs = read_sweep_runs(folder)
    config = runs[0].config if runs else read_options(directory.options)
    per_run_options = {"workers", "out"}
    shared = {
        group: {k: v for k, v in options.items() if k not in per_run_options} for group, options in config.items()
    }
    conditions = read_json(directory.conditions) or {}
    environment = read_json(directory.environment) or next((run.environment for run in runs), None)
    cluster = read_toml(directory.cluster)
    return Sweep(folder, rows, runs, shared, cluster, conditions.get("target_error"), environment)


def read_sweep_runs(folder: Path) -> list[Run]:
    """Read the training runs of the simulation in `folder`, in ascending order of workers."""
    paths = {int(run.path.name.removeprefix("workers-")): run.path for run in SweepDirectory(folder).find_runs()}
    return [read_run(paths[workers], format_count(workers, "worker"), steps=False) for workers in sorted(paths)]


def build_simulation_page(sweep: Sweep) -> Page:
    """Build the report of a simulation."""
    sections: list[Section | None] = [
        build_scaling_section(sweep),
        build_time_section(sweep),
        build_learning_section(sweep),
        build_staleness_section(sweep.rows),
        build_cluster_section(sweep.cluster),
        build_config_section(sweep.config, sweep.environment),
    ]
    headline = format_headline(sweep.rows)
    title = f"{headline} · {sweep.folder.resolve().name}"
    return Page(
        "Simulation",
        title,
        headline,
        format_introduction(sweep),
        build_tiles(sweep),
        tuple(section for section in sections if section),
    )


def format_headline(rows: Sequence[Row]) -> str:
    """Return the report's headline, which states the best speed-up and the speed-up with the most workers."""
    timed = [row for row in rows if row["speed_up"]]
    base = find_baseline_workers(rows)
    if not timed or base is None:
        return "No run finished"
    last, best = timed[-1], max(timed, key=lambda row: float(row["speed_up"]))
    if last["workers"] == base:
        return (
            f"{format_duration(last['seconds_per_epoch'])} per epoch with "
            f"{format_count(base, 'worker')}{format_node_suffix(last)}"
        )
    largest = f"{format_three_digits(last['speed_up'])}× with {last['workers']:,} workers{format_node_suffix(last)}"
    if best["workers"] == base or is_slower_than_baseline(best):
        return f"Fastest with {format_count(base, 'worker')}; the speed-up is {largest}"
    more = "" if best is last else f"; {largest}"
    workers = f"{best['workers']:,} workers{format_node_suffix(best)}"
    return f"{format_three_digits(best['speed_up'])}× speed-up over {format_count(base, 'worker')} with {workers}{more}"


def format_node_suffix(row: Row) -> str:
    """Return a suffix such as " on 2 nodes", or "" if the row has a single worker or no node count."""
    return f" on {format_count(row['nodes'], 'node')}" if "nodes" in row and row["workers"] > 1 else ""


def format_introduction(sweep: Sweep) -> str:
    """Return the report's introduction, which names the model, dataset, strategy and cluster."""
    name = sweep.cluster.get("name", "a cluster")
    if not sweep.config:
        return f"Simulated training on {name}. All times are virtual."
    model, data = sweep.config["model"]["model"], sweep.config["data"]["data"]
    timing_note = "" if sweep.runs else " This was a timing-only simulation, so no model was trained."
    strategy, cluster = sweep.config["parallel"]["strategy"], describe_nodes(sweep.rows, name)
    return (
        f"Simulated training of {model} on {data}, using {strategy} on {cluster}. All times are virtual.{timing_note}"
    )


def build_tiles(sweep: Sweep) -> tuple[Tile, ...]:
    """Build the summary tiles: finished runs, time per epoch, total time, efficiency and error."""
    finished = sum(row["outcome"] == FINISHED for row in sweep.rows)
    counts = ", ".join(str(row["workers"]) for row in sweep.rows)
    summary_tiles = [Tile("Finished runs", f"{finished} of {len(sweep.rows)}", f"workers: {counts}")]
    timed = [row for row in sweep.rows if row["speed_up"]]
    if timed:
        last = timed[-1]
        with_workers = f"with {format_count(last['workers'], 'worker')}"
        summary_tiles.append(
            Tile("Time per epoch", format_duration(last["seconds_per_epoch"]), f"virtual time {with_workers}")
        )
        if total := last.get("virtual_seconds"):
            summary_tiles.append(Tile("Total time", format_duration(total), f"virtual time {with_workers}"))
        if last["efficiency"] is not None:
            summary_tiles.append(Tile("Parallel efficiency", f"{100 * last['efficiency']:.0f}%", with_workers))
    errors = [row["test_error"] for row in sweep.rows if row.get("test_error") is not None]
    if errors:
        highest = f"highest: {100 * max(errors):.2f}%"
        summary_tiles.append(Tile(f"Lowest {get_common_split(sweep.runs)} error", f"{100 * min(errors):.2f}%", highest))
    return tuple(summary_tiles)


def build_scaling_section(sweep: Sweep) -> Section:
    """Build the section that plots time per epoch, speed-up, efficiency and traffic against the worker count."""
    rows = sweep.rows
    efficiency = charts.efficiency_chart(rows)
    specs = [charts.epoch_time_chart(rows), charts.speed_up_chart(rows), charts.traffic_chart(rows)]
    if efficiency.values:
        specs.insert(2, efficiency)
    text = [f"{line[:1].upper()}{line[1:].rstrip('.')}." for line in make_sweep_captions(rows, sweep.target)]
    return Section("scaling", "Scaling", tuple(text), (*map(render_chart, specs), build_results_table(sweep)))


def build_time_section(sweep: Sweep) -> Section:
    """Build the section with the shares of computing, waiting and communicating, and the timeline of the ranks."""
    parts: list[Chart | Picture] = [render_chart(charts.time_shares_chart(sweep.rows))]
    path = sweep.folder / "timeline.png"
    text = []
    if path.is_file():
        parts.append(load_timeline(path))
        text = ["To explore the timeline, open trace.json from the same directory at https://ui.perfetto.dev."]
    return Section("time", "Time breakdown", tuple(text), tuple(parts))


def load_timeline(path: Path, subject: str = "The traced run with the most workers") -> Picture:
    """Load the timeline image at `path`. Its caption begins with `subject`."""
    note = f"{subject}. Blue is computing, yellow is waiting and orange is communicating."
    alt = "Timeline with one row of colored bars for each simulated rank"
    colors = ("computing", BLUE), ("waiting", YELLOW), ("communicating", VERMILLION)
    return replace(load_picture(path, "Timeline per rank", note, alt), colors=colors)


def load_picture(path: Path, title: str, note: str, alt: str) -> Picture:
    """Load the image at `path`, and limit its display size to the width of the report."""
    with Image.open(path) as image:
        width, height = image.size
    size = (min(width, MAX_IMAGE_WIDTH), round(height * min(1.0, MAX_IMAGE_WIDTH / width)))
    return Picture(title, note, alt, path.read_bytes(), size, wide=True, smooth=True)


def build_learning_section(sweep: Sweep) -> Section | None:
    """Build the section that plots errors against workers, epochs and time. Return None if no model was trained."""
    if not sweep.runs:
        return None
    split = get_common_split(sweep.runs)
    specs = charts.error_chart(sweep.rows, split), charts.time_to_target_chart(sweep.rows, split, sweep.target or 0.0)
    parts = [render_chart(spec) for spec in specs if spec.values]
    parts += [*build_epoch_charts(sweep.runs), *build_test_error_charts(sweep.runs), *build_time_charts(sweep.runs)]
    return Section("learning", "Learning curves", (), tuple(parts))


def build_staleness_section(rows: Sequence[Row]) -> Section | None:
    """Build the section with the staleness histograms. Return None if training was synchronous."""
    parts = build_staleness_charts(charts.staleness_histograms(rows))
    return Section("staleness", "Staleness", (), tuple(parts)) if parts else None


def build_cluster_section(cluster: Json) -> Section | None:
    """Build the section that lists the simulated cluster's settings. Return None if `cluster` is empty."""
    if not cluster:
        return None
    about = (" ".join(cluster["about"].split()),) if cluster.get("about") else ()
    groups: dict[str, Json] = {"cluster": {}}
    for name, value in cluster.items():
        if isinstance(value, dict):
            groups[name] = value
        elif name != "about":
            groups["cluster"][name] = value
    tables = [build_key_value_table(name, "setting", values) for name, values in groups.items() if values]
    return Section("cluster", "Simulated cluster", about, tuple(tables), dense=True)


def build_results_table(sweep: Sweep) -> Table:
    """Build the table of simulation results, with one row per worker count."""
    columns: list[tuple[str, str, Callable[[float], str]]] = [
        ("nodes", "nodes", str),
        ("time per epoch", "seconds_per_epoch", format_duration),
        ("speed-up", "speed_up", "{:,.2f}".format),
        ("efficiency", "efficiency", "{:.1%}".format),
        ("MB sent per worker", "bytes_per_worker", lambda size: f"{size / 1e6:,.2f}"),
        ("computing", "computing", "{:.1%}".format),
        ("waiting", "waiting", "{:.1%}".format),
        ("communicating", "communicating", "{:.1%}".format),
        (f"{get_common_split(sweep.runs)} error", "test_error", "{:.2%}".format),
        ("time to target", "seconds_to_target", format_duration),
        ("mean staleness", "mean_staleness", "{:.2f}".format),
    ]
    any_aborted = any(row["outcome"] != FINISHED for row in sweep.rows)
    available = [column for column in columns if any(row.get(column[1]) is not None for row in sweep.rows)]
    rows = [
        (
            f"{row['workers']}{'*' if row['oversubscribed'] else ''}",
            *("–" if row.get(key) is None else formatter(row[key]) for _, key, formatter in available),
            *([row["outcome"]] if any_aborted else []),
        )
        for row in sweep.rows
    ]
    headers = ("workers", *(header for header, _, _ in available), *(["outcome"] if any_aborted else []))
    return Table("Results by worker count", headers, tuple(rows))
