"""The page of a reproduction: a paper's tables and figures, its own numbers beside ours."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from anabranch.experiments.findings import chart_from_json
from anabranch.experiments.report.charts import render_chart
from anabranch.experiments.report.page import Chart, Finding, Page, Section, Table, Tile
from anabranch.experiments.report.records import Json
from anabranch.experiments.report.sections import environment_table
from anabranch.training.run_directory import read_json
from anabranch.utils.charts import data_ticks, format_value
from anabranch.utils.formatting import counted, seconds_text

# What each paper found, and whether the tables of a `results.json` bear it out.
#
# The claims are here and not with the experiments, so that stored results are judged too, and without torch. Figures to
# which a cluster was fitted prove nothing, and seconds of other machines cannot be compared: neither is a claim.


REPRODUCED, NOT_REPRODUCED, NOT_JUDGED = "reproduced", "not reproduced", "not judged"
TOLERANCE = 0.1  # of the paper's figure
POINTS = 1.5  # of an accuracy, a tenth of which would let nearly anything pass

Judgement = tuple[bool | None, str]
"""Whether it holds (None: the rows cannot tell), and why."""

LACKING: Judgement = None, "These results lack the runs for it."


def near(rows: Sequence[Json]) -> Judgement:
    """Each figure is about the paper's."""
    rule = f"Within {100 * TOLERANCE:g} % of the paper's figure"
    return _each(rows, rule, lambda ours, paper: abs(ours - paper) / (abs(paper) or 1.0) - TOLERANCE)


def near_in_points(rows: Sequence[Json]) -> Judgement:
    """Each accuracy is about the paper's."""
    return _each(rows, f"Within {POINTS} points of the paper's figure", lambda ours, paper: abs(ours - paper) - POINTS)


def near_in_nats(label: str, nats: float, rows: Sequence[Json]) -> Judgement:
    """The log-likelihood in the row with this `label` is about that of the reference."""
    own = [row for row in rows if row["label"] == label]
    return _each(own, f"Within {nats:g} nats of the reference", lambda ours, theirs: abs(ours - theirs) - nats)


def at_most(rows: Sequence[Json]) -> Judgement:
    """No figure is above the paper's."""
    return _each(rows, "At most the paper's figure", lambda ours, paper: ours - paper)


def at_least(rows: Sequence[Json]) -> Judgement:
    """No figure is below the paper's."""
    return _each(rows, "At least the paper's figure", lambda ours, paper: paper - ours)


def equal(rows: Sequence[Json]) -> Judgement:
    """Each figure is the paper's."""
    return _each(rows, "Equal to the paper's", lambda ours, paper: abs(ours - paper))


def ordered(low: str, high: str, rows: Sequence[Json]) -> Judgement:
    """The row with the label `low` has a smaller figure than that with `high`, beyond their deviations."""
    known = {row["label"]: row for row in rows if row["ours"] is not None}
    if low not in known or high not in known:
        return LACKING
    pair = known[low], known[high]
    noise = max(row["deviation"] or 0.0 for row in pair)
    rule = f"Must be lower for “{low}” than for “{high}”"
    rule += f", by more than the runs' deviation of {format_value(noise)}" if noise else ""
    return pair[1]["ours"] - pair[0]["ours"] > noise, f"{rule}. Found: {'; '.join(map(_told, pair))}."


@dataclass(frozen=True)
class Claim:
    """What a paper found, the name of the table that tests it, by which rule, and how the rows' series begins."""

    text: str
    table: str
    rule: Callable[[Sequence[Json]], Judgement] = near
    series: str = ""


CLAIMS: dict[str, tuple[Claim, ...]] = {
    "De Filippo De Grazia, Stoianov & Zorzi 2012": (
        Claim(
            "Low test errors after a fixed number of epochs (our preset was chosen by test error)",
            "Figure 1, error",
            at_most,
        ),
        Claim("Low test errors after convergence", "Figure 2a, error", at_most),
        Claim("40 workers err more than one", "Figure 1, error", partial(ordered, "1 worker", "40 workers")),
        Claim("The times until convergence", "Figure 2a, time"),
    ),
    "Alowaisheq & Dhami 2015": (
        Claim(
            "The sequential accuracy, by which our initial weights were chosen", "Table 1", near_in_points, "sequential"
        ),
        Claim("The parallel accuracy", "Table 1", near_in_points, "parallel"),
        Claim("The time that parallel training saves", "Table 2"),
    ),
    "Douillard et al. 2025": (
        Claim("The hours at 1 Gbit/s (our assumptions were chosen knowing the first)", "Table 1, hours"),
        Claim("The traffic", "Table 1, terabits"),
        Claim(
            "A lower loss than data-parallel (on our tiny model)",
            "Loss",
            partial(ordered, "streaming", "data-parallel"),
        ),
    ),
    "Douillard et al. 2026": (Claim("The goodput of 2 to 16 learners", "Table 1", near, "foretold"),),
    "Ma 2014": (
        Claim("The speed-ups on two nodes", "Table 1, speed-up"),
        Claim("The speed-ups with two tasks a node", "Table 2, speed-up"),
        Claim("32 cores are slower than 16", "Table 2, speed-up", partial(ordered, "32 cores", "16 cores")),
    ),
    "Dean et al. 2012": (
        Claim("The order of the methods, by their time to the target", "Order", equal),
        Claim("81 machines speed up the image model 12 times or more", "Model parallelism", at_least, "pictures"),
        Claim(
            "The speech model slows down beyond 8 machines",
            "Model parallelism",
            partial(ordered, "16 machines", "8 machines"),
            "speech",
        ),
    ),
    "Coates et al. 2013": (
        Claim("The speed-up on 64 GPUs (the paper's figure is remembered)", "Speed-up"),
        Claim("12 GPUs do the work of 1,000 CPU machines", "Work"),
    ),
    "Chilimbi et al. 2014": (
        Claim(
            "Asynchronous training errs less than training in step",
            "Errors",
            partial(ordered, "asynchronous", "in step"),
        ),
    ),
    "Melchior, Fischer & Wiskott 2016": tuple(
        Claim(
            f"The {machine} machine's likelihood of {images}, as in PyDeep's example",
            "Likelihood",
            partial(near_in_nats, machine, nats),
            series,
        )
        for series, images in (("MNIST", "MNIST"), ("inverted", "inverted MNIST"))
        for machine, nats in (("centred", 2), ("plain", 3))
    ),
    "Dziwulski 2016": (),  # it has no experiment
}
"""By how a paper's title begins. Of any other paper, each table with figures of its own is a claim."""


def judged(results: Json) -> list[Finding]:
    """Each claim of the paper, with what came of it."""
    tables = {table["name"]: table for table in results["tables"]}
    theirs = [table for table in tables.values() if any(row["paper"] is not None for row in table["entries"])]
    usual = tuple(Claim(table["title"], table["name"]) for table in theirs)
    found = []
    for claim in next((claims for start, claims in CLAIMS.items() if results["paper"].startswith(start)), usual):
        rows = labelled(tables[claim.table]) if claim.table in tables else []
        holds, why = claim.rule([row for row in rows if row["series"].startswith(claim.series)])
        outcome = NOT_JUDGED if holds is None else REPRODUCED if holds else NOT_REPRODUCED
        found.append(Finding(outcome, claim.text, f"{why} See “{claim.table}”." if rows else why))
    return found


def labelled(table: Json) -> list[Json]:
    """The entries of a table, each with its unit and a label: one without belongs to that of the row above."""
    rows: list[Json] = []
    shared = {"unit": table["unit"], "source": table.get("source", "paper")}
    for one in table["entries"]:
        rows.append(one | {"label": one["label"] or (rows[-1]["label"] if rows else "all")} | shared)
    return rows


def _each(rows: Sequence[Json], rule: str, excess: Callable[[float, float], float]) -> Judgement:
    """Whether no row has an `excess` over what is allowed. A run that never got to its target has."""
    theirs = [row for row in rows if row["paper"] is not None]
    if not theirs:
        return LACKING
    beyond = [float("inf") if row["ours"] is None else round(excess(row["ours"], row["paper"]), 9) for row in theirs]
    good, worst = sum(amount <= 0 for amount in beyond), theirs[beyond.index(max(beyond))]
    return good == len(
        theirs
    ), f"{rule}: {good} of {len(theirs)}. {'Worst' if theirs[1:] else 'Found'}: {_told(worst)}."


def _told(row: Json) -> str:
    ours = (
        f"place {format_value(row['ours'])}" if row["unit"] == "place" else f"{format_value(row['ours'])} {row['unit']}"
    )
    paper = "" if row["paper"] is None else f" ({row['source']}: {format_value(row['paper'])})"
    return f"{row['label']}, {'target not reached' if row['ours'] is None else ours}{paper}"


def is_reproduction(folder: Path) -> bool:
    """Whether there is a reproduction in `folder`."""
    return (folder / "results.json").is_file()


def read_results(folder: Path) -> Json:
    """The results in `folder`."""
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
    """Render one stored panel of a figure."""
    spec = chart_from_json(panel)
    only = f", {spec.series[0].name}" if len(spec.series) == 1 else ""
    note = f"{spec.y.title[:1].upper()}{spec.y.title[1:]} against {spec.x.title}{only}."
    return render_chart(replace(spec, x=replace(spec.x, ticks=data_ticks(spec)), name=name, title=title, note=note))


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
            *(format_value(one[key]) for key in ("paper", "ours", "deviation")),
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
