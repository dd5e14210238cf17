"""The page of a reproduction: a paper's tables and figures, its own numbers beside ours."""

from collections.abc import Sequence
from pathlib import Path

from anabranch.experiments.report.charts import Axis, Series, apart, lines, shown
from anabranch.experiments.report.claims import NOT_JUDGED, NOT_REPRODUCED, REPRODUCED, judged, labelled
from anabranch.experiments.report.page import Chart, Finding, Page, Section, Table, Tile
from anabranch.experiments.report.records import Json, read_json
from anabranch.experiments.report.setup import environment_table
from anabranch.utils.formatting import counted, seconds_text

FEW_PLACES = 8  # that are all named on the axis


def is_reproduction(folder: Path) -> bool:
    """Whether there is a reproduction in `folder`."""
    return (folder / "results.json").is_file()


def read_results(folder: Path) -> Json:
    """The results in `folder`.

    Raises:
        CheckpointError: the file is damaged.
    """
    content: Json = read_json(folder / "results.json")
    return content


def reproduction_page(results: Json) -> Page:
    """The page of a reproduction."""
    notes = Section("notes", "What to know", tuple(results["notes"]))
    findings = judged(results)
    headline = verdict(findings, shorter=bool(results["left_out"]))
    sections = (
        findings_section(findings),
        figures_section(results),
        tables_section(results),
        notes,
        cells_section(results),
    )
    shown_sections = tuple(section for section in sections if section.text or section.parts)
    return Page(
        "Reproduction",
        f"{headline} · {results['paper']}",
        headline,
        f"{results['paper']}. {lede(results)}",
        tiles(results),
        shown_sections,
    )


def verdict(findings: Sequence[Finding], *, shorter: bool) -> str:
    """What came of the paper's findings, in a few words."""
    if not findings:
        return "Nothing to reproduce: the paper has no results"
    outcomes = [one.outcome for one in findings]
    counts = [(outcomes.count(one), one) for one in (REPRODUCED, NOT_REPRODUCED, NOT_JUDGED) if one in outcomes]
    (count, first), form = counts[0], " in a shorter form" if shorter else ""
    if len(counts) == 1:
        return f"{first.capitalize()}{form}: {'the one finding' if count == 1 else f'{count} of {count} findings'}"
    return ", ".join([f"{counted(count, 'finding')} {first}{form}", *(f"{n} {outcome}" for n, outcome in counts[1:])])


def findings_section(findings: Sequence[Finding]) -> Section:
    """Each finding of the paper, and whether it was reproduced."""
    text = (
        "The choice of findings and their rules is Anabranch's, and no test of significance. Figures to which a "
        "simulated cluster was fitted do not count."
    )
    return Section("findings", "Findings", (text,) if findings else (), tuple(findings))


def lede(results: Json) -> str:
    """What was done."""
    missing = f" Not finished: {counted(len(results['missing']), 'run')} to go." if results.get("missing") else ""
    if results["left_out"]:
        return f"The paper's experiment in a shorter form: {'; '.join(results['left_out'])}.{missing}"
    whose = "its own" if _source(results) == "paper" else _source(results)
    return f"The paper's experiment, run again: {whose} numbers beside ours.{missing}"


def _source(results: Json) -> str:
    return next((table["source"] for table in results["tables"] if "source" in table), "paper")


def tiles(results: Json) -> tuple[Tile, ...]:
    """The key figures."""
    entries = [entry for table in results["tables"] for entry in table["entries"]]
    both = sum(entry["difference"] is not None for entry in entries)
    seconds = sum(cell["seconds"] for cell in results["cells"])
    return (
        Tile(
            "Figures of ours",
            str(sum(entry["ours"] is not None for entry in entries)),
            f"{both} beside the {_source(results)}'s",
        ),
        Tile("Runs", str(len(results["cells"])), f"{seconds_text(seconds)} in all"),
        Tile("Tables and figures", str(len(results["tables"]) + len(results["pictures"]))),
    )


def figures_section(results: Json) -> Section:
    """The paper's figures, drawn again: a chart for each panel."""
    charts = [
        panel_chart(f"{picture['name']}-{number}", picture["title"], panel)
        for picture in results["pictures"]
        for number, panel in enumerate(picture["panels"], 1)
    ]
    text = ("Grey and open are the paper's own numbers.",)
    paper = any(line["paper"] for p in results["pictures"] for panel in p["panels"] for line in panel["lines"])
    return Section("figures", "Figures", text if paper else (), tuple(charts))


def panel_chart(name: str, title: str, panel: Json) -> Chart:
    """One pair of axes of a figure."""
    series = [
        Series(line["name"], line["x"], line["y"], line["spread"] or (), reference=line["paper"])
        for line in panel["lines"]
    ]
    places = sorted({x for line in panel["lines"] for x in line["x"]})
    ticks = apart(places) if panel["log_x"] else places if len(places) <= FEW_PLACES else []
    x = Axis(panel["x"], log=panel["log_x"], ticks=tuple(ticks))
    y = Axis(panel["y"], log=panel["log_y"], from_zero=panel["from_zero"])
    alone = f", {series[0].name}" if len(series) == 1 else ""
    return lines(name, title, f"{panel['y'][:1].upper()}{panel['y'][1:]} against {panel['x']}{alone}.", series, x, y)


def tables_section(results: Json) -> Section:
    """The paper's tables, with ours."""
    return Section("tables", "Tables", (), tuple(comparison(table) for table in results["tables"]))


def comparison(table: Json) -> Table:
    """One table of the paper's, with ours."""
    unit, source = table["unit"], table.get("source", "paper")
    heads = ("", "series", f"{source}, {unit}", f"ours, {unit}", "deviation", "runs", "difference", "how")
    rows = [
        (
            one["label"],
            one["series"],
            *(shown(one[key]) for key in ("paper", "ours", "deviation")),
            str(len(one["runs"])),
            "–" if one["difference"] is None else f"{one['difference']:+,.4g}",
            one["note"],
        )
        for one in labelled(table)
    ]
    used = [n for n in range(len(heads)) if n in (0, 3) or any(row[n] not in ("", "–") for row in rows)]
    return Table(
        f"{table['name']}. {table['title']}",
        tuple(heads[n] or "what" for n in used),
        tuple(tuple(row[n] for n in used) for row in rows),
    )


def cells_section(results: Json) -> Section:
    """The commands that were run, and where."""
    rows = tuple((cell["name"], cell["command"], seconds_text(cell["seconds"])) for cell in results["cells"])
    heads = ("run", "command", "time")
    commands = Table(counted(len(rows), "run"), heads, rows, words=True)
    return Section("setup", "How it was set up", (), (environment_table(results["environment"]), commands))
