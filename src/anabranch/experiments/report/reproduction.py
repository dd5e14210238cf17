"""The HTML report of `anabranch reproduce`: a paper's published results next to the reproduced ones.

The paper's claims are defined here rather than with the experiments, so that stored results can be checked too, without
importing torch. Values to which a simulated cluster was fitted prove nothing, and times measured on other machines are
not comparable, so neither counts as a claim.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from anabranch.api.report.charts import render_chart
from anabranch.api.report.page import Chart, Finding, Page, Section, Table, Tile
from anabranch.api.report.records import Json
from anabranch.api.report.sections import build_environment_table
from anabranch.experiments.findings import chart_from_json
from anabranch.migrations.experiments import upgrade_label
from anabranch.training.run_directory import read_json
from anabranch.utils.charts import data_ticks, format_value
from anabranch.utils.formatting import format_count, format_duration, wrap_lines

REPRODUCED, NOT_REPRODUCED, NOT_EVALUATED = "reproduced", "not reproduced", "not evaluated"
TOLERANCE = 0.1  # Allowed difference, relative to the paper's value.
ACCURACY_TOLERANCE = (
    1.5  # Allowed difference in accuracy, in percentage points. A relative 10% would accept almost any accuracy.
)


UNIT_LABELS = {"times": "ratio", "bits a byte": "bits per byte"}
"""Display labels for the units stored in `results.json`."""

CheckResult = tuple[bool | None, str]
"""Whether a claim holds (None if the results cannot decide it), and an explanation."""

MISSING_RUNS: CheckResult = None, "The results do not include the runs needed to check this claim."


def check_relative_tolerance(rows: Sequence[Json]) -> CheckResult:
    """Check that each reproduced value is within the relative `TOLERANCE` of the paper's value."""
    rule = f"Within {100 * TOLERANCE:g}% of the paper's value"
    return _check_rows(rows, rule, lambda ours, paper: abs(ours - paper) / (abs(paper) or 1.0) - TOLERANCE)


def check_accuracy(rows: Sequence[Json]) -> CheckResult:
    """Check that each reproduced accuracy is within `ACCURACY_TOLERANCE` percentage points of the paper's value."""
    rule = f"Within {ACCURACY_TOLERANCE} percentage points of the paper's value"
    return _check_rows(rows, rule, lambda ours, paper: abs(ours - paper) - ACCURACY_TOLERANCE)


def check_log_likelihood(label: str, nats: float, rows: Sequence[Json]) -> CheckResult:
    """Check that the log-likelihood in the row named `label` is within `nats` of the reference value."""
    matching = [row for row in rows if row["label"] == label]
    return _check_rows(
        matching, f"Within {nats:g} nats of the reference", lambda ours, reference: abs(ours - reference) - nats
    )


def check_at_most(rows: Sequence[Json]) -> CheckResult:
    """Check that no reproduced value is above the paper's value."""
    return _check_rows(rows, "At most the paper's value", lambda ours, paper: ours - paper)


def check_at_least(rows: Sequence[Json]) -> CheckResult:
    """Check that no reproduced value is below the paper's value."""
    return _check_rows(rows, "At least the paper's value", lambda ours, paper: paper - ours)


def check_equal(rows: Sequence[Json]) -> CheckResult:
    """Check that each reproduced value equals the paper's value."""
    return _check_rows(rows, "Equal to the paper's value", lambda ours, paper: abs(ours - paper))


def check_order(low: str, high: str, rows: Sequence[Json]) -> CheckResult:
    """Check a paper's claim that the result labeled `low` is lower than the result labeled `high`.

    The difference must exceed the noise.

    The noise is the larger of the two results' standard deviations.
    """
    by_label = {row["label"]: row for row in rows if row["ours"] is not None}
    if low not in by_label or high not in by_label:
        return MISSING_RUNS
    pair = by_label[low], by_label[high]
    noise = max(row["deviation"] or 0.0 for row in pair)
    rule = f"Must be lower for “{low}” than for “{high}”"
    rule += f", by more than the standard deviation of {format_value(noise)}" if noise else ""
    return pair[1]["ours"] - pair[0]["ours"] > noise, f"{rule}. Results: {'; '.join(map(_describe_row, pair))}."


@dataclass(frozen=True)
class Claim:
    """A claim of a paper, and how to check it against the reproduced results.

    Attributes:
        text: Statement of the claim, as shown in the report.
        table: Name of the table in `results.json` that tests the claim.
        check: Function that checks the table's rows.
        series: Prefix of the series whose rows are checked. Default: all rows.
    """

    text: str
    table: str
    check: Callable[[Sequence[Json]], CheckResult] = check_relative_tolerance
    series: str = ""


CLAIMS: dict[str, tuple[Claim, ...]] = {
    "De Filippo De Grazia, Stoianov & Zorzi 2012": (
        Claim(
            "Low test error after a fixed number of epochs (our preset was selected by test error)",
            "Figure 1, error",
            check_at_most,
        ),
        Claim("Low test error after convergence", "Figure 2a, error", check_at_most),
        Claim(
            "40 workers have a higher error than one", "Figure 1, error", partial(check_order, "1 worker", "40 workers")
        ),
        Claim("Time to convergence", "Figure 2a, time"),
    ),
    "Alowaisheq & Dhami 2015": (
        Claim(
            "Accuracy of sequential training (used to select our initial weights)",
            "Table 1",
            check_accuracy,
            "sequential",
        ),
        Claim("Accuracy of parallel training", "Table 1", check_accuracy, "parallel"),
        Claim("Time saved by parallel training", "Table 2"),
    ),
    "Douillard et al. 2025": (
        Claim("Training time at 1 Gbit/s (we knew the first value when choosing our assumptions)", "Table 1, hours"),
        Claim("Network traffic", "Table 1, terabits"),
        Claim(
            "Lower loss than data-parallel training (on our tiny model)",
            "Loss",
            partial(check_order, "streaming", "data-parallel"),
        ),
    ),
    "Douillard et al. 2026": (
        Claim("Goodput with 2 to 16 learners", "Table 1", check_relative_tolerance, "predicted"),
    ),
    "Ma 2014": (
        Claim("Speed-up on two nodes", "Table 1, speed-up"),
        Claim("Speed-up with two tasks per node", "Table 2, speed-up"),
        Claim("32 cores are slower than 16", "Table 2, speed-up", partial(check_order, "32 cores", "16 cores")),
    ),
    "Dean et al. 2012": (
        Claim("Ranking of the methods by time to target", "Order", check_equal),
        Claim("81 machines speed up the image model 12 times or more", "Model parallelism", check_at_least, "images"),
        Claim(
            "The speech model slows down beyond 8 machines",
            "Model parallelism",
            partial(check_order, "16 machines", "8 machines"),
            "speech",
        ),
    ),
    "Coates et al. 2013": (Claim("12 GPUs do the work of 1,000 CPU machines", "Work"),),
    "Chilimbi et al. 2014": (
        Claim(
            "Asynchronous training has a lower error than synchronous training",
            "Errors",
            partial(check_order, "asynchronous", "synchronous"),
        ),
    ),
    "Melchior, Fischer & Wiskott 2016": tuple(
        Claim(
            f"Log-likelihood of the {machine} RBM on {images}, as in PyDeep's example",
            "Likelihood",
            partial(check_log_likelihood, machine, nats),
            series,
        )
        for series, images in (("MNIST", "MNIST"), ("inverted", "inverted MNIST"))
        for machine, nats in (("centred", 2), ("plain", 3))
    ),
    "Dziwulski 2016": (),  # The paper reports no experiment.
}
"""Claims by prefix of the paper's title. For any other paper, each table with published values is one claim."""


def evaluate_claims(results: Json) -> list[Finding]:
    """Check each of the paper's claims against `results`, and return one finding per claim."""
    tables = {table["name"]: table for table in results["tables"]}
    published = [table for table in tables.values() if any(row["paper"] is not None for row in table["entries"])]
    default_claims = tuple(Claim(table["title"], table["name"]) for table in published)
    findings = []
    for claim in next(
        (claims for prefix, claims in CLAIMS.items() if results["paper"].startswith(prefix)), default_claims
    ):
        rows = label_entries(tables[claim.table]) if claim.table in tables else []
        holds, explanation = claim.check([row for row in rows if row["series"].startswith(claim.series)])
        outcome = NOT_EVALUATED if holds is None else REPRODUCED if holds else NOT_REPRODUCED
        findings.append(Finding(outcome, claim.text, f"{explanation} See “{claim.table}”." if rows else explanation))
    return findings


def label_entries(table: Json) -> list[Json]:
    """Return a result table's rows as dicts, each with its label and the table's unit and source filled in.

    A row without a label takes the label of the previous row.
    """
    rows: list[Json] = []
    shared = {"unit": table["unit"], "source": table.get("source", "paper")}
    for entry in table["entries"]:
        label = upgrade_label(entry["label"]) or (rows[-1]["label"] if rows else "all")
        rows.append(entry | {"label": label, "series": upgrade_label(entry["series"])} | shared)
    return rows


def _check_rows(rows: Sequence[Json], rule: str, excess: Callable[[float, float], float]) -> CheckResult:
    """Check that the reproduced values in `rows` agree with the paper's, and return (passed, explanation).

    A row passes if `excess(reproduced, published) <= 0`.

    A row fails if it has no reproduced value because the run missed its target.
    """
    published = [row for row in rows if row["paper"] is not None]
    if not published:
        return MISSING_RUNS
    excesses = [
        float("inf") if row["ours"] is None else round(excess(row["ours"], row["paper"]), 9) for row in published
    ]
    n_passed, worst = sum(amount <= 0 for amount in excesses), published[excesses.index(max(excesses))]
    example = f"{'Worst case' if published[1:] else 'Result'}: {_describe_row(worst)}"
    return n_passed == len(published), f"{rule}: {n_passed} of {len(published)}. {example}."


def _describe_row(row: Json) -> str:
    value, unit = format_value(row["ours"]), row["unit"]
    special_formats = {"place": f"place {value}", "times": f"{value}×", "%": f"{value}%"}
    ours = special_formats.get(unit, f"{value} {UNIT_LABELS.get(unit, unit)}")
    paper = "" if row["paper"] is None else f" ({row['source']}: {format_value(row['paper'])})"
    return f"{row['label']}, {'target not reached' if row['ours'] is None else ours}{paper}"


def is_reproduction(folder: Path) -> bool:
    """Return whether `folder` contains the results of `anabranch reproduce`."""
    return (folder / "results.json").is_file()


def read_results(folder: Path) -> Json:
    """Read `results.json` from `folder`."""
    content: Json = read_json(folder / "results.json")
    return content


def build_reproduction_page(results: Json) -> Page:
    """Build the report of a reproduction from the content of its `results.json`."""
    notes = Section("notes", "Notes", tuple(results["notes"]))
    findings = evaluate_claims(results)
    headline = format_headline(findings, shorter=bool(results["left_out"]))
    sections = (
        build_findings_section(findings),
        build_figures_section(results),
        build_tables_section(results),
        notes,
        build_commands_section(results),
    )
    shown_sections = tuple(section for section in sections if section.text or section.parts)
    return Page(
        "Reproduction",
        f"{headline} · {results['paper']}",
        headline,
        f"{results['paper']}. {format_introduction(results)}",
        build_tiles(results),
        shown_sections,
    )


def format_headline(findings: Sequence[Finding], *, shorter: bool) -> str:
    """Return the report's headline, which counts how many of the paper's claims were reproduced.

    `shorter` says whether a reduced version of the experiment was run.
    """
    if not findings:
        return "Nothing to reproduce: the paper has no results"
    outcomes = [item.outcome for item in findings]
    counts = [(outcomes.count(item), item) for item in (REPRODUCED, NOT_REPRODUCED, NOT_EVALUATED) if item in outcomes]
    (count, first), suffix = counts[0], " in a reduced experiment" if shorter else ""
    if len(counts) == 1:
        return f"{first.capitalize()}{suffix}: {count} of {format_count(count, 'finding')}"
    return ", ".join(
        [f"{format_count(count, 'finding')} {first}{suffix}", *(f"{n} {outcome}" for n, outcome in counts[1:])]
    )


def format_verdict(results: Json, width: int) -> list[str]:
    """Return lines of `width` columns that say which of the paper's claims `results` reproduce and which not."""
    findings = evaluate_claims(results)
    lines = wrap_lines(f"Verdict: {format_headline(findings, shorter=bool(results['left_out']))}.", width)
    indent = 4 + max((len(finding.outcome) for finding in findings), default=0)
    for finding in findings:
        reason = f" {finding.reason}" if finding.outcome == NOT_REPRODUCED else ""
        lines += wrap_lines(f"{finding.claim}.{reason}", width, f"  {finding.outcome}".ljust(indent), " " * indent)
    caveats = []
    if missing := results.get("missing"):
        caveats.append(f"This verdict is provisional, with {format_count(len(missing), 'run')} still to finish.")
    if findings and results["left_out"]:
        option = "--quick" if results["quick"] else "--repeats"
        caveats.append(f"The full experiment may give another verdict. To run it, remove {option}.")
    return lines + wrap_lines(" ".join(caveats), width, rest="")


def build_findings_section(findings: Sequence[Finding]) -> Section:
    """Build the section that lists each of the paper's claims and whether it was reproduced."""
    text = (
        "The findings and their criteria were chosen by Anabranch, and the checks are not significance tests. Values "
        "to which a simulated cluster was fitted are excluded."
    )
    return Section("findings", "Findings", (text,) if findings else (), tuple(findings))


def format_introduction(results: Json) -> str:
    """Return the report's introduction, which says whether the experiment was reduced or is unfinished."""
    missing = (
        f" Not finished: {format_count(len(results['missing']), 'run')} remaining." if results.get("missing") else ""
    )
    if results["left_out"]:
        return f"A reduced version of the paper's experiment: {'; '.join(results['left_out'])}.{missing}"
    return f"A rerun of the paper's experiment, compared with the {_get_source(results)}'s values.{missing}"


def _get_source(results: Json) -> str:
    return next((table["source"] for table in results["tables"] if "source" in table), "paper")


def build_tiles(results: Json) -> tuple[Tile, ...]:
    """Build the summary tiles: the numbers of measured values, runs, and tables and figures."""
    entries = [entry for table in results["tables"] for entry in table["entries"]]
    n_compared = sum(entry["difference"] is not None for entry in entries)
    seconds = sum(cell["seconds"] for cell in results["cells"])
    return (
        Tile(
            "Values measured",
            str(sum(entry["ours"] is not None for entry in entries)),
            f"{n_compared} compared with the {_get_source(results)}",
        ),
        Tile("Runs", str(len(results["cells"])), f"{format_duration(seconds)} in total"),
        Tile("Tables and figures", str(len(results["tables"]) + len(results["pictures"]))),
    )


def build_figures_section(results: Json) -> Section:
    """Build the section that redraws the paper's figures, with one chart per panel."""
    charts = [
        build_panel_chart(f"{picture['name']}-{number}", picture["title"], panel)
        for picture in results["pictures"]
        for number, panel in enumerate(picture["panels"], 1)
    ]
    text = ("Gray lines with open markers show the paper's values.",)
    has_published = any(line["paper"] for p in results["pictures"] for panel in p["panels"] for line in panel["lines"])
    return Section("figures", "Figures", text if has_published else (), tuple(charts))


def build_panel_chart(name: str, title: str, panel: Json) -> Chart:
    """Build the chart of one figure panel stored in `results.json`."""
    spec = chart_from_json(panel)
    series_name = f", {spec.series[0].name}" if len(spec.series) == 1 else ""
    note = f"{spec.y.title[:1].upper()}{spec.y.title[1:]} vs. {spec.x.title}{series_name}."
    return render_chart(replace(spec, x=replace(spec.x, ticks=data_ticks(spec)), name=name, title=title, note=note))


def build_tables_section(results: Json) -> Section:
    """Build the section with the tables of published and reproduced values."""
    return Section("tables", "Tables", (), tuple(convert_table(table) for table in results["tables"]))


def convert_table(table: Json) -> Table:
    """Convert a table in `results.json` to a report table of published and reproduced values.

    Empty columns are left out.
    """
    unit, source = UNIT_LABELS.get(table["unit"], table["unit"]), table.get("source", "paper")
    headers = ("", "series", f"{source} ({unit})", f"ours ({unit})", "std", "runs", "diff", "note")
    rows = [
        (
            entry["label"],
            entry["series"],
            *(format_value(entry[key]) for key in ("paper", "ours", "deviation")),
            str(len(entry["runs"])),
            "–" if entry["difference"] is None else f"{entry['difference']:+,.4g}",
            entry["note"],
        )
        for entry in label_entries(table)
    ]
    used = [n for n in range(len(headers)) if n in (0, 3) or any(row[n] not in ("", "–") for row in rows)]
    return Table(
        f"{table['name']}. {table['title']}",
        tuple(headers[n] or "case" for n in used),
        tuple(tuple(row[n] for n in used) for row in rows),
    )


def build_commands_section(results: Json) -> Section:
    """Build the section that lists the environment and the command of each run."""
    rows = tuple((run["name"], run["command"], format_duration(run["seconds"])) for run in results["cells"])
    headers = ("run", "command", "time")
    commands = Table(format_count(len(rows), "run"), headers, rows, words=True)
    return Section("setup", "Configuration", (), (build_environment_table(results["environment"]), commands))
