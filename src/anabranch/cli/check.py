"""`anabranch check`: say on one machine whether more machines would give the same result, and how much sooner."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from anabranch.cli.launcher_arguments import parse_launcher
from anabranch.hosted.check_report import CheckedJob, CheckReport
from anabranch.launcher.check import CheckFailed, run_check
from anabranch.launcher.command import check_command, check_strategy
from anabranch.launcher.verdict import (
    StepKind,
    describe_result,
    find_result,
    find_step_kind,
    may_begin,
    without_measurements,
)
from anabranch.planning.checked_job import predict_job
from anabranch.planning.homes import parse_rate
from anabranch.simulation.cluster import Link
from anabranch.simulation.cluster.units import parse_link_option
from anabranch.strategies.sync.choice import Choice
from anabranch.utils.command_options import plain_option
from anabranch.utils.formatting import format_bit_rate, format_long_duration, wrap_lines
from anabranch.utils.output import get_terminal_width, print_lines

DESCRIPTION = """\
COMMAND may be any that `anabranch host` takes. Its own loop computes a few batches whole and in parts, and is ended
before it saves anything. The exit code is 1 if `anabranch host` would not begin the job, and that of COMMAND
if it fails.
"""

_HINTS = dict.fromkeys(("--ping", "--rtt"), "Pass half of the ping to --latency, such as 20ms for a ping of 40 ms.")
_HINTS |= dict.fromkeys(
    ("--machines", "--sites", "--try-sites"), "Remove it. The answer has rows for two and for four machines."
)
_INTERNAL = ("measurements", "fingerprint", "sums")
_LOCAL = Link(0.0005, 1e9 / 8)
_HOME = Link(0.05, 20e6 / 8)
_WORTHWHILE = 1.1
_SLOWER_LINKS = [1.25**power for power in range(1, 26)]  # by these factors
_SHOWN_SPEEDUP = 0.005
_OUTRANKED = (
    "A slower link can rank higher, because the job gives up a little speed for a more exact result wherever its link "
    "allows that."
)


@dataclass(frozen=True)
class CheckOptions:
    """Options of `anabranch check`."""

    upload: str | None = plain_option("RATE")
    """Upload rate of each machine, such as 40Mbit/s. Default: a local network, and a home with 20Mbit/s."""
    latency: str | None = plain_option("TIME")
    """One-way latency between the machines, such as 15ms. Default: 50ms beside --upload."""
    strategy: str | None = plain_option("NAME")
    """Strategy with any options, as for `anabranch host`. Default: exact steps."""
    json: bool = False
    """Print the figures as JSON."""
    allow_other_steps: bool = False
    """Let optimizers step outside the job, as for `anabranch host`."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch check` with the command-line `arguments`, and return the exit code."""
    options, command = parse_launcher(CheckOptions, arguments, "anabranch check", DESCRIPTION, _HINTS)
    links = _choose_links(options)
    check_command(command, "anabranch check")
    if options.strategy not in (None, "auto", "allreduce"):
        check_strategy(str(options.strategy))
    try:
        report = run_check(
            command,
            times_steps=True,
            allows_other_steps=options.allow_other_steps,
            settings={"strategy": options.strategy},
        )
    except CheckFailed as failure:
        return failure.code
    report = without_measurements(report)
    rows = _predict(report, links)
    steps = find_step_kind(report.job)
    if rows and len(links) == 1 and steps != "local":
        steps = rows[0]["steps"]
    result = find_result(report, steps)
    if options.json:
        figures = {name: value for name, value in asdict(report).items() if name not in _INTERNAL}
        print(json.dumps({"result": result} | figures | {"predictions": rows}, indent=2))
    else:
        print_lines(_format_answer(report, rows, steps))
    return int(not may_begin(report))


def _choose_links(options: CheckOptions) -> dict[str, Link]:
    if options.upload is None and options.latency is None:
        return {"local network": _LOCAL, "home connection": _HOME}
    latency = _HOME.latency if options.latency is None else parse_link_option("latency", options.latency)
    return {
        "your link": Link(latency, _HOME.bandwidth if options.upload is None else parse_rate("upload", options.upload))
    }


def _keeps_exact(job: CheckedJob) -> bool:
    return job.keeps_result and not (job.refusal or job.alternates)


def _predict(report: CheckReport, links: dict[str, Link]) -> list[dict[str, Any]]:
    """Return a row for each link and number of machines, with the job's own strategy and with `auto`."""
    auto = replace(report.job, strategy="auto")
    job = report.job if _keeps_exact(report.job) else auto
    rows = []
    for name, link in links.items():
        for share in report.shares[1:]:
            alone = report.shares[0]
            seconds, choice = predict_job(job, alone, share, link)
            row: dict[str, Any] = {"link": name, "bytes_per_second": link.bandwidth, "latency": link.latency}
            row |= {"machines": share.machines, "sites": share.sites, "step_seconds": seconds}
            row |= {"speedup": alone.seconds / seconds, "steps": _name_steps(choice), "strategy": choice.flags}
            row |= {"compress": choice.compress}
            seconds, choice = predict_job(auto, alone, share, link)
            row |= {"auto_speedup": alone.seconds / seconds, "auto_steps": _name_steps(choice)}
            slower = [Link(link.latency, link.bandwidth / factor) for factor in _SLOWER_LINKS]
            if len(links) > 1:  # Otherwise the user may compare this answer with that for any other link.
                slower = [each for each in links.values() if each.bandwidth < link.bandwidth]
            speedups = (alone.seconds / predict_job(job, alone, share, each).step_seconds for each in slower)
            is_outranked = any(each > row["speedup"] + _SHOWN_SPEEDUP for each in speedups)
            rows.append(row | {"note": _OUTRANKED if is_outranked else ""})
    return rows


def _name_steps(choice: Choice) -> StepKind:
    if not choice.is_exact:
        return "local"
    return "exact" if choice.compress == "none" else "compressed"


def _format_answer(report: CheckReport, rows: Sequence[dict[str, Any]], steps: StepKind) -> list[str]:
    def wrap(*paragraphs: str) -> list[str]:
        return [line for text in paragraphs for line in wrap_lines(text, min(get_terminal_width(), 100), rest="")]

    verdict, *details = describe_result(report, steps)
    if report.refusal:
        return wrap(verdict, *details)
    if not rows:
        untimed = [] if report.verdict == "unchecked" else ["The program ended or saved before its steps were timed."]
        return wrap(verdict, *details, *untimed)
    head = [verdict] if report.verdict == "different" else [verdict, _describe_gain(report.job, rows[0])]
    table = _format_table(report, rows, is_wide=True)
    if max(map(len, table)) > get_terminal_width():
        table = _format_table(report, rows, is_wide=False)
    return [
        *wrap(*head),
        "",
        *wrap(*details),
        "",
        *table,
        "",
        *wrap(_describe_rows(report, rows)),
    ]


def _is_changed_by_splitting(report: CheckReport) -> bool:
    return report.verdict == "different" and not report.unruled_difference


def _describe_gain(job: CheckedJob, row: dict[str, Any]) -> str:
    link = row["link"] if row["link"].startswith("your") else f"a {row['link']}"
    steps = "" if row["steps"] == "exact" else f", with {row['steps']} steps"
    text = f"Two machines would be {row['speedup']:.1f} times as fast on {link}{steps}."
    if row["speedup"] < _WORTHWHILE:
        text = f"A second machine would not end it sooner on {link}."
    if _keeps_exact(job) and row["auto_speedup"] >= _WORTHWHILE * max(1.0, row["speedup"]):
        text += f" With --strategy auto, two would be {row['auto_speedup']:.1f} times as fast, with a close result."
    return text


def _format_table(report: CheckReport, rows: Sequence[dict[str, Any]], *, is_wide: bool) -> list[str]:
    def format_time(step_seconds: float) -> str:
        return format_long_duration(step_seconds * (report.job.steps or 1))

    time = f"{report.job.steps:,} steps" if report.job.steps else "a step"
    table = [["link", "machines", time, "sooner", "steps", "auto"], ["", "1", format_time(report.shares[0].seconds)]]
    table[1] += ["", "", ""]
    for row in rows:
        link = f"{row['link']}, {format_bit_rate(row['bytes_per_second'])}, {row['latency'] * 1000:g} ms"
        is_first = row["machines"] == rows[0]["machines"]
        figures = (str(row["machines"]), format_time(row["step_seconds"]), f"{row['speedup']:.2f}x")
        steps = row["steps"]
        if steps == "compressed":
            steps = f"compressed ({row['compress']})" if is_wide else row["compress"]
        table.append([link if is_first else "", *figures, steps, f"{row['auto_speedup']:.2f}x"])
    if not _keeps_exact(report.job):  # The rows are already those of auto.
        table = [row[:-1] for row in table]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return [
        "  ".join(f"{cell:{side}{width}}" for cell, side, width in zip(row, "<>>><>", widths, strict=False)).rstrip()
        for row in table
    ]


def _describe_rows(report: CheckReport, rows: Sequence[dict[str, Any]]) -> str:
    sentences = ["The times leave out the start and any evaluation."]
    if _is_changed_by_splitting(report):
        sentences.append("They are for split batches, which change this result.")
    sentences += dict.fromkeys(row["note"] for row in rows if row["note"])
    if idle := [row for row in rows if row["sites"] < row["machines"]]:
        sentences.append(f"A batch has parts for only {idle[0]['sites']} machines.")
    if _keeps_exact(report.job):
        sentences.append("The last column is for --strategy auto, whose result is only close.")
    elif report.job.strategy != "auto":
        own = f", and not for the program's {report.job.strategy}" if report.job.strategy else ""
        sentences.append(f"The table is for --strategy auto{own}.")
    return " ".join(sentences)
