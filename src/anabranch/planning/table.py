"""The text of a plan: its setting, table and notes. `print(plan)`, `anabranch plan` and the HTML report share it."""

from collections import Counter

from anabranch.planning.figures import PlanFigures, PlanRow
from anabranch.planning.scripts import list_invitations, name_commands, wrap_command, wrap_for_powershell
from anabranch.planning.verdict import find_best, format_range, list_verdict
from anabranch.utils.formatting import (
    COLUMNS,
    format_bit_rate,
    format_bytes,
    format_duration,
    format_large_count,
    format_long_duration,
    format_three_digits,
    wrap_lines,
)
from anabranch.utils.platforms import IS_WINDOWS
from anabranch.utils.tables import format_table

# Keep these figures equal to those in docs/reference/validation.md.
EXPECTED_ERROR = (
    "Expected error: against published runs on GPUs, the median error is about 9% for memory, 15% for a dense model's "
    "step, and 25% for the step with experts or a long context. Badly tuned jobs took several times as long. See "
    "docs/reference/validation.md."
)
UNKNOWN_CPU_ERROR = (
    "Expected error: the speeds of a CPU preset may be far from yours. Time a step and pass --step-seconds (in Python, "
    "step_seconds), or use `anabranch calibrate`. See docs/reference/validation.md."
)
_UNKNOWN = "-"


def format_plan(plan: PlanFigures) -> str:
    """Return the text of `plan` in lines of 80 characters. The answer comes last, where a terminal still shows it."""
    setting = [line for sentence in describe_setting(plan) for line in wrap_lines(sentence, COLUMNS)]
    notes = [line for note in list_notes(plan) for line in wrap_lines(note, COLUMNS, "- ")]
    conclusion = [line for sentence in list_verdict(plan) for line in wrap_lines(sentence, COLUMNS, rest="")]
    table = format_table(make_headers(plan), [make_cells(plan, row) for row in plan.rows], width=COLUMNS)
    headers, cells = make_loss_table(plan)
    losses = format_table(headers, cells, width=COLUMNS) if cells else []
    sites = format_table(*make_site_table(plan), left=(0, 1), width=COLUMNS) if plan.unequal_sites else []
    parts = setting, sites, table, notes, format_commands(find_best(plan)), losses, conclusion
    return "\n\n".join("\n".join(part) for part in parts if part)


def list_command_blocks(row: PlanRow | None) -> dict[str, list[str]]:
    """Return the commands of `row` as lines of a shell, by the place where they run."""
    commands = row.commands if row else ()
    blocks = {}
    if invitations := list_invitations(commands):
        blocks["at the coordinator, once, to make a token for each site"] = invitations
    for name, command in name_commands(commands).items():
        place = "on a machine that all sites can reach" if name == "coordinator" else name.replace("site-", "at site ")
        nodes = ", on each node, with FIRST_NODE set to the first" if "--nnodes" in command else ""
        blocks[f"{'to train' if name == 'train' else place}{nodes}"] = _wrap(command)
    return blocks | list_join_blocks(row)


def list_join_blocks(row: PlanRow | None) -> dict[str, list[str]]:
    """Return the other sites' commands of `join`, like `list_command_blocks`."""
    blocks = {}
    for site, command in enumerate(row.join_commands if row else (), 1):
        blocks[f"or only this at site {site}"] = _wrap(command)
    return blocks


def format_commands(row: PlanRow | None) -> list[str]:
    """Return the commands of `row` as lines of a shell, each after a comment that says where it runs."""
    lines = [line for place, block in list_command_blocks(row).items() for line in (f"# {place}", *block)]
    return [*wrap_lines(f"commands for {row.strategy}", COLUMNS, "# ", rest="# "), *lines] if row and lines else []


def make_site_table(plan: PlanFigures) -> tuple[list[str], list[list[str]]]:
    """Return the headers and the rows of the table of unequal sites."""
    shares = best.shares if (best := find_best(plan)) else ()
    part = "share" if shares else "data"
    return ["site", "devices", "nodes", "batch", part, "step time", f"memory per {plan.device_kind}"], [
        [
            str(number),
            f"{site.devices:,} x {site.device}",
            f"{site.nodes:,}",
            f"{round(shares[number] * plan.global_batch) if shares else site.batch:,}",
            f"{shares[number]:.0%}" if shares else site.name,
            format_long_duration(site.step_seconds),
            format_bytes(site.memory_bytes),
        ]
        for number, site in enumerate(plan.unequal_sites)
    ]


def make_loss_table(plan: PlanFigures) -> tuple[list[str], list[list[str]]]:
    """Return the headers and the rows of the table of losses and costs. A plan of format 1 has no rows."""
    rows = [row for row in plan.rows if row.gpu_hours is not None]
    has_price = any(row.cost is not None for row in rows)
    hours = "process-hours" if plan.device == "CPU" else "GPU-hours"
    headers = ["strategy", "loss penalty", "time to equal loss", "range", hours, *(["cost"] if has_price else [])]
    return headers, [
        [
            label_row(row),
            format_penalty(row),
            format_time_to_loss(row),
            format_range(row.equal_loss_range),
            *(format_amount(amount or 0.0) for amount in (row.gpu_hours, *([row.cost] if has_price else []))),
        ]
        for row in rows
    ]


def label_row(row: PlanRow) -> str:
    """Return the strategy of `row`, with what keeps it from running, or that `auto` would choose it."""
    remark = "does not fit" if row.fits is False else "cannot run" if row.obstacle else "auto" if row.is_auto else ""
    return f"{row.strategy} ({remark})" if remark else row.strategy


def format_penalty(row: PlanRow) -> str:
    """Format the loss penalty of `row`. An extrapolated one gets a question mark, and a rough one a tilde."""
    if row.loss_basis:
        return f"~{row.loss_penalty:+.1%}"
    if row.extrapolated_penalty is not None:
        return f"{row.extrapolated_penalty:+.1%}?"
    return _UNKNOWN if row.loss_penalty is None else f"{row.loss_penalty:+.1%}" if row.loss_penalty else "0"


def format_time_to_loss(row: PlanRow) -> str:
    """Format the time to equal loss of `row`."""
    if not row.equal_loss_range:
        return _UNKNOWN
    return "never" if row.equal_loss_seconds is None else format_long_duration(row.equal_loss_seconds)


def format_amount(amount: float) -> str:
    """Format hours or money, with at least three digits."""
    return f"{amount:,.0f}" if amount >= 100 else format_three_digits(amount)


def format_devices(plan: PlanFigures) -> str:
    """Return the number of devices of each kind, and that of the sites if there are several."""
    counts = Counter[str]()
    for site in plan.unequal_sites:
        counts[site.device] += site.devices
    devices = " and ".join(f"{count:,} x {name}" for name, count in (counts or {plan.device: plan.devices}).items())
    return devices + (f" at {plan.sites:,} sites" if plan.sites > 1 else "")


def describe_setting(plan: PlanFigures) -> list[str]:
    """Return sentences that describe the model, the budget, the cluster and the workers."""
    unit = "tokens" if plan.sequence_length else "examples"
    batch = f"sequences of {plan.sequence_length:,} tokens" if plan.sequence_length else "examples"
    count = format_large_count(plan.parameters)
    name = "" if plan.model == count else f"{plan.model}, "
    layouts = [f"site {number} with {site.layout}" for number, site in enumerate(plan.unequal_sites)]
    is_preset_misleading = plan.cluster in ("h100", "h100-sites") and "H100" not in plan.device
    cluster = "" if is_preset_misleading else f"{plan.cluster}, "
    return [
        f"Model: {name}{count} parameters",
        f"Budget: {format_large_count(plan.tokens)} {unit} in {plan.steps:,} steps of {plan.global_batch:,} {batch}",
        f"Cluster: {cluster}{format_devices(plan)}",
        f"Link {plan.link}: {format_bit_rate(plan.bandwidth)}, latency {format_duration(plan.latency)}",
        f"Workers: {plan.workers:,}, {'; '.join(layouts) or f'each with {plan.layout}'}",
    ]


def make_headers(plan: PlanFigures) -> list[str]:
    """Return the header of each column."""
    traffic = f"between {'sites' if plan.sites > 1 else 'workers'}"
    memory, bandwidth = f"memory per {plan.device_kind}", f"bandwidth for {plan.target_utilization:.0%}"
    return ["strategy", "step time", "total time", "util.", traffic, memory, "fits", bandwidth]


def make_cells(plan: PlanFigures, row: PlanRow) -> list[str]:
    """Return the cells of `row`, in the order of `make_headers`."""
    sent = row.bytes_between_sites if plan.sites > 1 else row.bytes_between_workers
    return [
        row.strategy if row.fits is False else label_row(row),
        _UNKNOWN if row.step_seconds is None else format_long_duration(row.step_seconds),
        _UNKNOWN if row.total_seconds is None else format_long_duration(row.total_seconds),
        _UNKNOWN if row.utilization is None else format_share(row.utilization),
        _UNKNOWN if sent is None else format_bytes(sent),
        _UNKNOWN if row.memory_bytes is None else format_bytes(row.memory_bytes),
        _UNKNOWN if row.fits is None else "yes" if row.fits else "NO",
        _format_required_bandwidth(row),
    ]


def list_notes(plan: PlanFigures) -> list[str]:
    """Return what the table leaves unsaid: the gaps in it, the meaning of utilization, assumptions and accuracy."""
    notes = [f"{row.strategy} was not planned: {row.reason}" for row in plan.rows if row.reason]
    causes = {"latency": "the latency", "other links": "another link", "computation": "the strategy's own computation"}
    causes["relay"] = "the coordinator"
    for limit, cause in causes.items():
        if names := [row.strategy for row in plan.rows if row.limit == limit]:
            notes.append(
                f"No bandwidth gives {plan.target_utilization:.0%} with {', '.join(names)}: {cause} limits it."
            )
    utilization = (
        f"Utilization (util.) is the step time of a worker alone, {format_duration(plan.compute_seconds)}, divided by "
        "the step time with the strategy. Traffic is the total of the whole run. Equal loss is that of data "
        "parallelism after the budget."
    )
    if plan.device_memory:
        place = " of the site with the least memory, whose figures the rows have," if plan.unequal_sites else ""
        notes.append(f"A {plan.device_kind}{place} has {format_capacity(plan.device_memory)}.")
    for row in plan.rows:
        if row.break_even and row.break_even > 1:
            factor = format_three_digits(row.break_even)
            notes.append(f"{row.strategy} breaks even with the best row of known loss at {factor} times the tokens.")
    return [*notes, utilization, *plan.notes, UNKNOWN_CPU_ERROR if plan.device == "CPU" else EXPECTED_ERROR]


def format_share(fraction: float) -> str:
    """Format a fraction as a percentage with one decimal."""
    return "<0.1%" if 0 < fraction < 0.0005 else "100%" if 0.9995 <= fraction < 1.0005 else f"{fraction:.1%}"


def format_capacity(size: float) -> str:
    """Format a device's memory in GB, like the table, and in GiB, which data sheets call GB."""
    return f"{format_bytes(size)} ({size / 2**30:.3g} GiB)"


def _format_required_bandwidth(row: PlanRow) -> str:
    if row.required_bandwidth is None:
        return "never" if row.limit else _UNKNOWN
    return format_bit_rate(row.required_bandwidth) if row.required_bandwidth else "any"


def _wrap(command: str) -> list[str]:
    is_for_windows = IS_WINDOWS and "torchrun " not in command
    return wrap_for_powershell(command, COLUMNS - 2) if is_for_windows else wrap_command(command, COLUMNS - 2)
