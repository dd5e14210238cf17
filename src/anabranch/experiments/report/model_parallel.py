"""The HTML report of `anabranch split`: the fastest parallel plan for a number of ranks, and its partitioning."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from anabranch.api.report.charts import build_bar_chart, build_line_chart
from anabranch.api.report.page import GREEN, VIOLET, Chart, Page, Picture, Section, Table, Tile
from anabranch.api.report.records import Json
from anabranch.experiments.report.simulation import build_cluster_section, load_picture, load_timeline
from anabranch.training.run_directory import read_json, read_toml, unreadable_error
from anabranch.utils.charts import Axis, Series, format_value
from anabranch.utils.formatting import format_count, format_duration

PLANS_FILE = "shares.json"


def is_split_study(folder: Path) -> bool:
    """Return whether `folder` contains the output of `anabranch split`."""
    return (folder / PLANS_FILE).is_file()


def build_model_parallel_page(folder: Path) -> Page:
    """Build the report of the `anabranch split` results in `folder`."""
    content, cluster = read_json(folder / PLANS_FILE), read_toml(folder / "cluster.toml")
    try:
        best = content["best"]
        headline = f"Fastest plan: {best['way']}, {format_duration(best['seconds'])} per step"
        processes, examples = format_count(content["processes"], "rank"), f"{content['batch']:,} examples per update"
        lede = f"Simulated {content['model']} on {processes} of {cluster.get('name', 'a cluster')}, with {examples}."
        sections = [
            build_plans_section(content),
            build_ranks_section(content["ranks"]),
            build_partition_section(folder, content),
        ]
    except (KeyError, TypeError) as error:
        raise unreadable_error(folder / PLANS_FILE) from error
    all_sections = (*sections, build_cluster_section(cluster))
    title = f"{headline} · {folder.resolve().name}"
    return Page(
        "Model parallelism",
        title,
        headline,
        lede,
        build_tiles(best),
        tuple(section for section in all_sections if section),
    )


def build_tiles(best: Json) -> tuple[Tile, ...]:
    """Build the summary tiles of the fastest parallel plan."""
    return (
        Tile("Replicas", format_value(best["replicas"]), "of the model"),
        Tile("Ranks", format_value(best["ranks"]), "per replica"),
        Tile("Step time", format_duration(best["step"]), "within a replica"),
        Tile(
            "Gradient averaging",
            format_duration(best["exchange"]) if best["replicas"] > 1 else "none",
            "across replicas",
        ),
        Tile("Parameters", format_value(best["parameters"]), "in the largest shard"),
    )


def build_plans_section(content: Json) -> Section:
    """Build the section that shows the step time of each simulated parallel plan, fastest first."""
    plans = content["ways"]
    names = [plan["way"] for plan in plans]
    series = [
        Series("step within a replica", names, [1e3 * plan["step"] for plan in plans]),
        Series("gradient averaging", names, [1e3 * plan["exchange"] for plan in plans]),
    ]
    note = "Other plans were not simulated, because a lower bound on their time exceeded the time of the best plan."
    chart = build_bar_chart(
        "way-times", "Time per step", note, series, Axis("plan"), Axis("time per step (ms)", from_zero=True)
    )
    return Section("ways", "Parallel plans", (f"{content['why'].rstrip('.')}.",), (chart,))


def build_ranks_section(rows: Sequence[Json]) -> Section:
    """Build the section that shows how one model replica scales with its number of ranks."""
    rows = sorted(rows, key=lambda row: int(row["ranks"]))
    counts = [row["ranks"] for row in rows]
    ideal = Series("ideal", counts, [count / counts[0] for count in counts], reference=True)
    simulated = Series("simulated", counts, [row["speed_up"] for row in rows], neutral=True)
    x, y = Axis("ranks", ticks=tuple(counts)), Axis("speed-up", from_zero=True)
    headers = (
        "ranks",
        "time per step",
        "parameters per rank",
        "MB sent",
        "computing (%)",
        "waiting (%)",
        "communicating (%)",
    )
    table_rows = tuple(
        (
            format_value(row["ranks"]),
            format_duration(row["seconds"]),
            format_value(row["parameters"]),
            format_value(row["sent"] / 1e6),
            *(format_value(round(100 * row[kind], 1)) for kind in ("computing", "waiting", "communicating")),
        )
        for row in rows
    )
    parts: list[Chart | Table] = [Table("Results by number of ranks", headers, table_rows)]
    if rows[1:]:
        parts.insert(
            0, build_line_chart("speed-up", "Speed-up", "The dashed line is linear speed-up.", [ideal, simulated], x, y)
        )
    return Section("ranks", "Scaling of one replica", (), tuple(parts))


def build_partition_section(folder: Path, content: Json) -> Section | None:
    """Build the section with the partitioning plot and the timeline. Return None if neither image exists."""
    parts: list[Picture] = []
    if (path := folder / "parts.png").is_file():
        alt = "The layers of the network as bars, each divided among the ranks"
        picture = load_picture(path, "Partitioning of the layers", f"{content['drawn']}.", alt)
        parts.append(replace(picture, colors=(("first ranks", VIOLET), ("last ranks", GREEN))))
    if (path := folder / "timeline.png").is_file():
        parts.append(load_timeline(path, f"Three steps of {content['drawn']}"))
    text = ("To explore the timeline, open trace.json from the same directory at https://ui.perfetto.dev.",)
    return Section("parts", "Partitioning and timeline", text, tuple(parts)) if parts else None
