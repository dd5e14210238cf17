"""The page of `anabranch split`: how so many ranks are employed best, and who then holds what."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from anabranch.experiments.report.charts import lines, named_bars
from anabranch.experiments.report.page import GREEN, VIOLET, Chart, Page, Picture, Section, Table, Tile
from anabranch.experiments.report.records import Json
from anabranch.experiments.report.simulation import cluster_section, drawn, time_line
from anabranch.training.run_directory import read_json, read_toml, unreadable_error
from anabranch.utils.charts import Axis, Series, format_value
from anabranch.utils.formatting import counted, seconds_text

SHARES = "shares.json"


def is_sharing(folder: Path) -> bool:
    """Whether `anabranch split` has written into `folder`."""
    return (folder / SHARES).is_file()


def sharing_page(folder: Path) -> Page:
    """The page of what is there."""
    content, cluster = read_json(folder / SHARES), read_toml(folder / "cluster.toml")
    try:
        best = content["best"]
        headline = f"{best['way']}: {seconds_text(best['seconds'])} a step"
        processes, examples = counted(content["processes"], "rank"), f"{content['batch']:,} examples an update"
        lede = f"{content['model']} on {processes} of {cluster.get('name', 'a cluster')}, {examples}, in virtual time."
        sections = [ways_section(content), ranks_section(content["ranks"]), pictures_section(folder, content)]
    except (KeyError, TypeError) as error:
        raise unreadable_error(folder / SHARES) from error
    found = (*sections, cluster_section(cluster))
    title = f"{headline} · {folder.resolve().name}"
    return Page("Sharing", title, headline, lede, tiles(best), tuple(section for section in found if section))


def tiles(best: Json) -> tuple[Tile, ...]:
    """The key figures of the best way."""
    return (
        Tile("Replicas", format_value(best["replicas"]), "of the network"),
        Tile("Ranks", format_value(best["ranks"]), "of each replica"),
        Tile("A step", seconds_text(best["step"]), "in each replica"),
        Tile("Gradients", seconds_text(best["exchange"]), "to average over the replicas"),
        Tile("Weights", format_value(best["parameters"]), "of the rank that has the most"),
    )


def ways_section(content: Json) -> Section:
    """The ways that were simulated, the cheapest first."""
    ways = content["ways"]
    names = [way["way"] for way in ways]
    series = [
        Series("in each replica", names, [1e3 * way["step"] for way in ways]),
        Series("averaging gradients", names, [1e3 * way["exchange"] for way in ways]),
    ]
    note = "What others take at least was beyond the best before they were simulated."
    chart = named_bars(
        "way-times", "Time of a step", note, series, Axis("way"), Axis("time of a step, ms", from_zero=True)
    )
    return Section("ways", "Ways to employ all ranks", (f"{content['why']}.",), (chart,))


def ranks_section(rows: Sequence[Json]) -> Section:
    """One replica on more and more ranks."""
    rows = sorted(rows, key=lambda row: int(row["ranks"]))
    counts = [row["ranks"] for row in rows]
    ideal = Series("ideal", counts, [count / counts[0] for count in counts], reference=True)
    reached = Series("reached", counts, [row["speed_up"] for row in rows], neutral=True)
    x, y = Axis("ranks", ticks=tuple(counts)), Axis("speed-up", from_zero=True)
    heads = (
        "ranks",
        "time of a step",
        "weights of a rank",
        "MB sent",
        "computing, %",
        "waiting, %",
        "communicating, %",
    )
    figures = tuple(
        (
            format_value(row["ranks"]),
            seconds_text(row["seconds"]),
            format_value(row["parameters"]),
            format_value(row["sent"] / 1e6),
            *(format_value(round(100 * row[kind], 1)) for kind in ("computing", "waiting", "communicating")),
        )
        for row in rows
    )
    parts: list[Chart | Table] = [Table("One replica on several ranks", heads, figures)]
    if rows[1:]:
        parts.insert(0, lines("speed-up", "Speed-up", "The dashed line is the ideal.", [ideal, reached], x, y))
    return Section("ranks", "One replica on several ranks", (), tuple(parts))


def pictures_section(folder: Path, content: Json) -> Section | None:
    """Who holds what, and who waits for whom."""
    parts: list[Picture] = []
    if (path := folder / "parts.png").is_file():
        alt = "The layers of the network as bars, each divided among the ranks"
        picture = drawn(path, "Which rank holds what", f"{content['drawn']}.", alt)
        parts.append(replace(picture, colours=(("first ranks", VIOLET), ("last ranks", GREEN))))
    if (path := folder / "timeline.png").is_file():
        parts.append(time_line(path, f"Three steps of {content['drawn']}"))
    text = ("trace.json in the same folder has the time line for https://ui.perfetto.dev.",)
    return Section("parts", "Who holds what, and who waits for whom", text, tuple(parts)) if parts else None
