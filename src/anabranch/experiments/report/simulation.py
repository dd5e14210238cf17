"""The page of a simulation: one training on several numbers of workers, in the virtual time of a cluster."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from PIL import Image

from anabranch.experiments.report.charts import render_chart
from anabranch.experiments.report.learning import epoch_charts, test_error_charts, time_charts
from anabranch.experiments.report.page import BLUE, VERMILLION, YELLOW, Chart, Page, Picture, Section, Table, Tile
from anabranch.experiments.report.records import Json, Run, held_out, read_run
from anabranch.experiments.report.sections import pairs, setup_section, staleness_charts
from anabranch.simulation import charts
from anabranch.simulation.sweep import FINISHED, Row, base_workers, captions, place, relative
from anabranch.training.run_directory import SweepDirectory, read_json, read_toml
from anabranch.utils.charts import format_value
from anabranch.utils.formatting import counted, digits, seconds_text

WIDEST = 1072  # CSS pixels of the page


@dataclass(frozen=True)
class Sweep:
    """What a simulation's folder holds.

    Attributes:
        folder: of the simulation.
        rows: the figures of each number of workers, the least first.
        runs: those with the mathematics, as far as they are there.
        config: the options of all runs.
        cluster: its description.
        target: the test error (a fraction) to which times were measured.
        environment: versions and machine.
    """

    folder: Path
    rows: list[Row]
    runs: list[Run]
    config: Json
    cluster: Json
    target: float | None
    environment: Json | None


def is_simulation(folder: Path) -> bool:
    """Whether there is a simulation in `folder`."""
    return SweepDirectory(folder).results.is_file()


def read_sweep(folder: Path) -> Sweep:
    """Read the simulation in `folder`."""
    directory = SweepDirectory(folder)
    rows = relative(sorted(read_json(directory.results), key=lambda row: int(row["workers"])))
    runs = runs_of(folder)
    config = runs[0].config if runs else read_toml(directory.options)
    own = {"workers", "out"}  # what differs from run to run
    shared = {group: {k: v for k, v in options.items() if k not in own} for group, options in config.items()}
    kept = read_json(directory.conditions) or {}
    environment = read_json(directory.environment) or next((run.environment for run in runs), None)
    cluster = read_toml(directory.cluster)
    return Sweep(folder, rows, runs, shared, cluster, kept.get("target_error"), environment)


def runs_of(folder: Path) -> list[Run]:
    """The runs of a simulation, the least number of workers first."""
    paths = {int(run.path.name.removeprefix("workers-")): run.path for run in SweepDirectory(folder).find_runs()}
    return [read_run(paths[workers], counted(workers, "worker"), steps=False) for workers in sorted(paths)]


def simulation_page(sweep: Sweep) -> Page:
    """The page of a simulation."""
    found: list[Section | None] = [
        scaling_section(sweep),
        time_section(sweep),
        learning_section(sweep),
        staleness_section(sweep.rows),
        cluster_section(sweep.cluster),
        setup_section(sweep.config, sweep.environment),
    ]
    headline = verdict(sweep.rows)
    title = f"{headline} · {sweep.folder.resolve().name}"
    return Page(
        "Simulation", title, headline, lede(sweep), tiles(sweep), tuple(section for section in found if section)
    )


def verdict(rows: Sequence[Row]) -> str:
    """What came out, in a few words."""
    timed = [row for row in rows if row["speed_up"]]
    base = base_workers(rows)
    if not timed or base is None:
        return "No run came to its end"
    last, best = timed[-1], max(timed, key=lambda row: float(row["speed_up"]))
    if last["workers"] == base:
        return f"{seconds_text(last['seconds_per_epoch'])} an epoch of {counted(last['workers'], 'worker')}{on(last)}"
    if best["workers"] == base:
        slower = f"{last['workers']:,}{on(last)} go at {digits(last['speed_up'])} times its speed"
        return f"{counted(base, 'worker')} {'is' if base == 1 else 'are'} the fastest; {slower}"
    more = "" if best is last else f", {last['workers']:,}{on(last)} are {digits(last['speed_up'])} times"
    who = f"{best['workers']:,} workers{on(best)}"
    return f"{who} are {digits(best['speed_up'])} times as fast as {base:,}{more}"


def on(row: Row) -> str:
    """On how many nodes several workers were, such as " on 1 node"; nothing where the row does not tell."""
    return f" on {counted(row['nodes'], 'node')}" if "nodes" in row and row["workers"] > 1 else ""


def lede(sweep: Sweep) -> str:
    """What was done, in a sentence or two."""
    name = sweep.cluster.get("name", "a cluster")
    if not sweep.config:
        return f"Simulated workers in the virtual time of {name}."
    model, data = sweep.config["model"]["model"], sweep.config["data"]["data"]
    how = "" if sweep.runs else " Times alone: nothing was learnt."
    strategy, cluster = sweep.config["parallel"]["strategy"], place(sweep.rows, name)
    return f"{model} on {data} with {strategy}, in the virtual time of {cluster}.{how}"


def tiles(sweep: Sweep) -> tuple[Tile, ...]:
    """The key figures."""
    counts = ", ".join(str(row["workers"]) for row in sweep.rows)
    finished = sum(row["outcome"] == FINISHED for row in sweep.rows)
    found = [Tile("Numbers of workers", str(len(sweep.rows)), counts), Tile("Finished", str(finished), "of them")]
    timed = [row for row in sweep.rows if row["speed_up"]]
    if timed:
        last = timed[-1]
        on = f"on {counted(last['workers'], 'worker')}"
        found.append(Tile("Epoch", seconds_text(last["seconds_per_epoch"]), f"of virtual time {on}"))
        if last["efficiency"] is not None:
            found.append(Tile("Efficiency", f"{100 * last['efficiency']:.0f} %", on))
    errors = [row["test_error"] for row in sweep.rows if row.get("test_error") is not None]
    if errors:
        largest = f"the least; the largest {100 * max(errors):.2f} %"
        part = held_out(sweep.runs).capitalize()
        found.append(Tile(f"{part} error", f"{100 * min(errors):.2f} %", largest))
    return tuple(found)


def scaling_section(sweep: Sweep) -> Section:
    """Time, speed-up and efficiency."""
    rows = sweep.rows
    efficiency = charts.efficiency_chart(rows)
    specs = [charts.epoch_time_chart(rows), charts.speed_up_chart(rows), charts.traffic_chart(rows)]
    if efficiency.values:
        specs.insert(2, efficiency)
    text = [f"{line[:1].upper()}{line[1:]}." for line in captions(rows, sweep.target)]
    return Section("scaling", "How it scales", tuple(text), (*map(render_chart, specs), rows_table(sweep)))


def time_section(sweep: Sweep) -> Section:
    """What the time went to, and who did what when."""
    parts: list[Chart | Picture] = [render_chart(charts.time_shares_chart(sweep.rows))]
    path = sweep.folder / "timeline.png"
    text = []
    if path.is_file():
        parts.append(time_line(path))
        text = ["trace.json in the same folder has the time line for https://ui.perfetto.dev."]
    return Section("time", "What the time went to", tuple(text), tuple(parts))


def time_line(path: Path, of: str = "Of the run with the most workers that has one") -> Picture:
    """The picture that the simulation drew, `of` what."""
    note = f"{of}: computing blue, waiting yellow, communicating vermillion."
    alt = "Time line of the simulated ranks: what each of them does when, as coloured bars"
    colours = ("computing", BLUE), ("waiting", YELLOW), ("communicating", VERMILLION)
    return replace(drawn(path, "What each rank does when", note, alt), colours=colours)


def drawn(path: Path, title: str, note: str, alt: str) -> Picture:
    """A picture from a file, as wide as the page at most."""
    with Image.open(path) as image:
        width, height = image.size
    size = (min(width, WIDEST), round(height * min(1.0, WIDEST / width)))
    return Picture(title, note, alt, path.read_bytes(), size, wide=True, smooth=True)


def learning_section(sweep: Sweep) -> Section | None:
    """Errors against workers, epochs and virtual time; None where nothing was learnt."""
    if not sweep.runs:
        return None
    split = held_out(sweep.runs)
    specs = charts.error_chart(sweep.rows, split), charts.time_to_target_chart(sweep.rows, split, sweep.target or 0.0)
    parts = [render_chart(spec) for spec in specs if spec.values]
    parts += [*epoch_charts(sweep.runs), *test_error_charts(sweep.runs), *time_charts(sweep.runs)]
    return Section("learning", "How it learnt", (), tuple(parts))


def staleness_section(rows: Sequence[Row]) -> Section | None:
    """How late pushes came; None where the workers went in step."""
    parts = staleness_charts(charts.staleness_histograms(rows))
    return Section("staleness", "How stale it was", (), tuple(parts)) if parts else None


def cluster_section(cluster: Json) -> Section | None:
    """What the simulated cluster is made of; None where that is not known."""
    if not cluster:
        return None
    about = (" ".join(cluster["about"].split()),) if cluster.get("about") else ()
    groups: dict[str, Json] = {"cluster": {}}
    for name, value in cluster.items():
        if isinstance(value, dict):
            groups[name] = value
        elif name != "about":
            groups["cluster"][name] = value
    tables = [pairs(name, "what", values) for name, values in groups.items() if values]
    return Section("cluster", "The cluster", about, tuple(tables), dense=True)


def rows_table(sweep: Sweep) -> Table:
    """All figures of time."""
    columns: list[tuple[str, str, float]] = [
        ("nodes", "nodes", 1.0),
        ("epoch, s", "seconds_per_epoch", 1.0),
        ("speed-up", "speed_up", 1.0),
        ("efficiency, %", "efficiency", 100.0),
        ("MB/worker", "bytes_per_worker", 1e-6),
        ("computing, %", "computing", 100.0),
        ("waiting, %", "waiting", 100.0),
        ("communicating, %", "communicating", 100.0),
        ("error, %", "test_error", 100.0),
        ("s to target", "seconds_to_target", 1.0),
        ("mean staleness", "mean_staleness", 1.0),
    ]
    broken = any(row["outcome"] != FINISHED for row in sweep.rows)
    known = [column for column in columns if any(row.get(column[1]) is not None for row in sweep.rows)]
    rows = [
        (
            f"{row['workers']}{'*' if row['oversubscribed'] else ''}",
            *(format_value(_scaled(row.get(key), scale)) for _, key, scale in known),
            *([row["outcome"]] if broken else []),
        )
        for row in sweep.rows
    ]
    heads = ("workers", *(head for head, _, _ in known), *(["outcome"] if broken else []))
    return Table("All numbers of workers", heads, tuple(rows))


def _scaled(value: Any, scale: float) -> float | None:
    return None if value is None else scale * value
