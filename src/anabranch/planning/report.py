"""The HTML report of `anabranch plan`: the time, traffic and memory of each strategy on a cluster."""

import math
from pathlib import Path

from anabranch.api.report.charts import build_bar_chart, build_line_chart, mark_limit
from anabranch.api.report.page import Code, Page, Section, Table, Tile
from anabranch.planning import table
from anabranch.planning.result import PLAN_FILE, Plan
from anabranch.planning.scripts import name_folders
from anabranch.planning.verdict import find_best, format_range, list_verdict
from anabranch.training.run_directory import unreadable_error
from anabranch.utils.charts import Axis, Series
from anabranch.utils.formatting import (
    capitalize_first,
    format_bit_rate,
    format_bytes,
    format_long_duration,
    format_three_digits,
)

GIGABITS_PER_BYTE = 8e-9

_ASSUMPTIONS = "Assumptions and accuracy"


def is_plan(folder: Path) -> bool:
    """Return whether `folder` contains the output of `anabranch plan`."""
    return (folder / PLAN_FILE).is_file()


def is_plan_report(path: Path) -> bool:
    """Return whether the file `path` is the HTML report of a plan."""
    content = path.read_bytes() if path.is_file() else b""
    return b'name="generator" content="anabranch' in content and f">{_ASSUMPTIONS}</h2>".encode() in content


def build_plan_page(folder: Path) -> Page:
    """Build the report of the plan in `folder`."""
    plan = Plan.load(folder)
    try:
        headline, *reasons = list_verdict(plan)
        headline, _, figure = headline.partition(": ")
        headline = headline.removesuffix(".")
        lede = " ".join([capitalize_first(figure), *reasons]).strip()
        sections = (
            _build_table_section(plan),
            Section("job", "The job", tuple(f"{sentence}." for sentence in table.describe_setting(plan))),
            _build_bandwidth_section(plan),
            _build_memory_section(plan),
            _build_commands_section(plan),
            Section("assumptions", _ASSUMPTIONS, tuple(table.list_notes(plan))),
        )
        tiles = _build_tiles(plan)
    except (AttributeError, TypeError, ValueError) as error:
        raise unreadable_error(folder / PLAN_FILE, "Run `anabranch plan` again.") from error
    return Page("Plan", f"{headline} · {folder.resolve().name}", headline, lede, tiles, tuple(filter(None, sections)))


def _build_tiles(plan: Plan) -> tuple[Tile, ...]:
    if (best := find_best(plan)) is None:
        return ()
    name, step, total, utilization, _, memory, *_ = table.make_cells(plan, best)
    if best.shares:  # The table has the settings that it chooses.
        name = "auto, with split batches"
    capacity = f"of {format_bytes(plan.device_memory)}" if plan.device_memory else ""
    return (
        *(
            [Tile("Time to equal loss", format_long_duration(seconds), name)]
            if (seconds := best.equal_loss_seconds)
            else []
        ),
        Tile("Total time", total, "for the budget" if seconds else name),
        Tile("Step time", step, format_range(best.step_range) or f"{plan.steps:,} steps"),
        Tile("Utilization", utilization, f"at {format_bit_rate(plan.bandwidth)}"),
        Tile(f"Memory per {plan.device_kind}", memory, capacity),
    )


def _build_table_section(plan: Plan) -> Section:
    headers = [header.replace("util.", "utilization") for header in table.make_headers(plan)]
    rows = tuple(
        (
            *table.make_cells(plan, row),
            "-" if row.speedup is None else format_three_digits(row.speedup),
            "-" if row.mfu is None else table.format_share(row.mfu),
        )
        for row in plan.rows
    )
    text = (
        "Every strategy takes the same steps, but equal steps do not mean equal loss. Measure the loss with "
        "`anabranch compare` on a smaller model. The speed-up is over one worker with the same budget. MFU is the "
        "model's FLOP/s divided by the peak of all devices."
    )
    tables = [Table("Predictions", (*headers, "speed-up", "MFU"), rows)]
    headers, cells = table.make_loss_table(plan)
    losses = [Table("Loss and cost", tuple(headers), tuple(map(tuple, cells)))] if cells else []
    if plan.unequal_sites:
        headers, cells = table.make_site_table(plan)
        tables.append(Table("Sites", tuple(headers), tuple(map(tuple, cells))))
    return Section("strategies", "Strategies", (text,), (*losses, *tables))


def _build_commands_section(plan: Plan) -> Section | None:
    if not ((best := find_best(plan)) and best.commands):
        return None
    name = "auto with split batches" if best.shares else best.strategy
    text = (
        f"These run {name}. The directory `{name_folders(plan)[best.strategy]}` has them as scripts, also for "
        "Slurm. The other strategies have directories beside it."
    )
    blocks = (Code(capitalize_first(place), tuple(lines)) for place, lines in table.list_command_blocks(best).items())
    return Section("commands", "Commands", (text,), tuple(blocks))


def _build_bandwidth_section(plan: Plan) -> Section | None:
    series = [
        Series(
            row.strategy,
            [GIGABITS_PER_BYTE * bandwidth for bandwidth, _ in row.curve],
            [100 * utilization for _, utilization in row.curve],
        )
        for row in plan.rows
        if row.curve
    ]
    if not series:
        return None
    positions = sorted({float(x) for curve in series for x in curve.x})
    target = [100 * plan.target_utilization] * len(positions)
    series.append(Series(f"{plan.target_utilization:.0%}", positions, target, reference=True, markers=False))
    if math.isfinite(gigabits := GIGABITS_PER_BYTE * plan.bandwidth):
        name = f"your link, {format_bit_rate(plan.bandwidth)}"
        series.append(Series(name, [gigabits, gigabits], [0, 100], reference=True, markers=False))
    note = f"The cluster has {format_bit_rate(plan.bandwidth)} {plan.link}. The latency is the same at all points."
    x, y = Axis(f"bandwidth {plan.link} (Gbit/s)", log=True), Axis("utilization (%)", from_zero=True)
    chart = build_line_chart("utilization", "Utilization against bandwidth", note, series, x, y)
    return Section("bandwidth", "Bandwidth", (), (chart,))


def _build_memory_section(plan: Plan) -> Section | None:
    rows = [row for row in plan.rows if row.memory_parts]
    names, kind = [row.strategy for row in rows], plan.device_kind
    parts = dict.fromkeys(part for row in rows for part, size in row.memory_parts.items() if size)
    if not parts:
        return None
    series = [Series(part, names, [row.memory_parts.get(part, 0.0) / 1e9 for row in rows]) for part in parts]
    note = f"A {kind} has {table.format_capacity(plan.device_memory)}." if plan.device_memory else ""
    if "FSDP" in plan.layout:
        note += " Beside its shard, the weights include the blocks that FSDP has gathered and their 16-bit copies."
    x, y = Axis("strategy"), Axis("memory (GB)", from_zero=True)
    chart = build_bar_chart("memory-parts", f"Memory per {kind}", note, series, x, y)
    if plan.device_memory:
        mark_limit(chart, plan.device_memory / 1e9, f"{kind} memory")
    return Section("memory", "Memory", (), (chart,))
