"""The text of a plan: its setting, table and notes. `print(plan)`, `anabranch plan` and the HTML report share it."""

from anabranch.planning.figures import MARGIN, PlanFigures, PlanRow, rank_row
from anabranch.planning.scripts import name_commands, wrap_command
from anabranch.utils.formatting import (
    COLUMNS,
    format_bit_rate,
    format_bytes,
    format_duration,
    format_large_count,
    format_three_digits,
    wrap_lines,
)
from anabranch.utils.tables import format_table

# Keep these figures equal to those in docs/validation.md.
EXPECTED_ERROR = (
    "Expected error: against published runs on GPUs, the median error is about 9% for memory, 15% for a dense model's "
    "step, and 25% for the step with experts or a long context. Badly tuned jobs took several times as long. See "
    "docs/validation.md."
)
UNKNOWN_CPU_ERROR = (
    "Expected error: the speeds of a CPU preset may be far from yours. Time a step and pass --step-seconds (in Python, "
    "step_seconds), or use `anabranch calibrate`. See docs/validation.md."
)
_NEAR_TIE = 0.05
_UNKNOWN = "-"
_HOUR, _DAY, _YEAR = 3600, 86400, 365.25 * 86400


def format_plan(plan: PlanFigures) -> str:
    """Return the text of `plan` in lines of 80 characters. The answer comes last, where a terminal still shows it."""
    setting = [line for sentence in describe_setting(plan) for line in wrap_lines(sentence, COLUMNS)]
    notes = [line for note in list_notes(plan) for line in wrap_lines(note, COLUMNS, "- ")]
    sentences = filter(None, (describe_best(plan), describe_penalty(plan), describe_alternative(plan)))
    conclusion = [line for sentence in sentences for line in wrap_lines(sentence, COLUMNS, rest="")]
    table = format_table(make_headers(plan), [make_cells(plan, row) for row in plan.rows], width=COLUMNS)
    headers, cells = make_loss_table(plan)
    losses = format_table(headers, cells, width=COLUMNS) if cells else []
    parts = setting, table, notes, format_commands(find_best(plan)), losses, conclusion
    return "\n\n".join("\n".join(part) for part in parts if part)


def format_commands(row: PlanRow | None) -> list[str]:
    """Return the commands of `row` as lines of a shell, each after a comment that says where it runs."""
    lines = []
    for name, command in name_commands(row.commands if row else ()).items():
        place = "on a machine that all sites can reach" if name == "coordinator" else name.replace("site-", "at site ")
        nodes = ", on each node, with FIRST_NODE set to the first" if "--nnodes" in command else ""
        lines += [f"# {'to train' if name == 'train' else place}{nodes}", *wrap_command(command, COLUMNS - 2)]
    return [*wrap_lines(f"commands for {row.strategy}", COLUMNS, "# ", rest="# "), *lines] if row and lines else []


def make_loss_table(plan: PlanFigures) -> tuple[list[str], list[list[str]]]:
    """Return the headers and the rows of the table of losses and costs. A plan of format 1 has no rows."""
    rows = [row for row in plan.rows if row.gpu_hours is not None]
    has_price = any(row.cost is not None for row in rows)
    hours = "process-hours" if plan.device == "CPU" else "GPU-hours"
    headers = ["strategy", "loss penalty", "time to equal loss", "range", hours, *(["cost"] if has_price else [])]
    return headers, [
        [
            row.strategy,
            _UNKNOWN if row.loss_penalty is None else f"{row.loss_penalty:+.1%}" if row.loss_penalty else "0",
            _format_time_to_loss(row.equal_loss_seconds) if row.equal_loss_range else _UNKNOWN,
            _format_range(row),
            *(_format_amount(amount or 0.0) for amount in (row.gpu_hours, *([row.cost] if has_price else []))),
        ]
        for row in rows
    ]


def _format_time_to_loss(seconds: float | None) -> str:
    return "never" if seconds is None else format_long_duration(seconds)


def _format_range(row: PlanRow) -> str:
    low, high = map(_format_time_to_loss, row.equal_loss_range or (None, None))
    return "" if low == high else f"{low.removesuffix(' ' + high.rpartition(' ')[2])} to {high}"


def _format_amount(amount: float) -> str:
    return f"{amount:,.0f}" if amount >= 100 else format_three_digits(amount)


def describe_setting(plan: PlanFigures) -> list[str]:
    """Return sentences that describe the model, the budget, the cluster and the workers."""
    unit = "tokens" if plan.sequence_length else "examples"
    batch = f"sequences of {plan.sequence_length:,} tokens" if plan.sequence_length else "examples"
    count = format_large_count(plan.parameters)
    name = "" if plan.model == count else f"{plan.model}, "
    sites = f" at {plan.sites:,} sites" if plan.sites > 1 else ""
    return [
        f"Model: {name}{count} parameters",
        f"Budget: {format_large_count(plan.tokens)} {unit} in {plan.steps:,} steps of {plan.global_batch:,} {batch}",
        f"Cluster: {plan.cluster}, {plan.devices:,} x {plan.device}{sites}",
        f"Link {plan.link}: {format_bit_rate(plan.bandwidth)}, latency {format_duration(plan.latency)}",
        f"Workers: {plan.workers:,}, each with {plan.layout}",
    ]


def make_headers(plan: PlanFigures) -> list[str]:
    """Return the header of each column."""
    traffic = f"between {'sites' if plan.sites > 1 else 'workers'}"
    memory, bandwidth = f"memory per {get_device_kind(plan)}", f"bandwidth for {plan.target_utilization:.0%}"
    return ["strategy", "step time", "total time", "util.", traffic, memory, "fits", bandwidth]


def make_cells(plan: PlanFigures, row: PlanRow) -> list[str]:
    """Return the cells of `row`, in the order of `make_headers`."""
    sent = row.bytes_between_sites if plan.sites > 1 else row.bytes_between_workers
    return [
        row.strategy,
        _UNKNOWN if row.step_seconds is None else format_long_duration(row.step_seconds),
        _UNKNOWN if row.total_seconds is None else format_long_duration(row.total_seconds),
        _UNKNOWN if row.utilization is None else format_share(row.utilization),
        _UNKNOWN if sent is None else format_bytes(sent),
        _UNKNOWN if row.memory_bytes is None else format_bytes(row.memory_bytes),
        _UNKNOWN if row.fits is None else "yes" if row.fits else "NO",
        _format_required_bandwidth(row),
    ]


def find_best(plan: PlanFigures) -> PlanRow | None:
    """Return the row that reaches equal loss first, or else the fastest, among those that may fit in memory."""
    rows = [row for row in plan.rows if row.total_seconds is not None and row.fits is not False]
    return min(rows, key=rank_row, default=None)


def describe_best(plan: PlanFigures) -> str:
    """Return a sentence that names the strategy of `find_best`."""
    row = find_best(plan)
    if row is None or row.total_seconds is None:
        if any(row.fits is False for row in plan.rows):
            return f"No strategy fits in the memory of a {get_device_kind(plan)}."
        return "No strategy could be planned."
    if row.equal_loss_seconds and sum(other.equal_loss_seconds is not None for other in plan.rows) > 1:
        return f"{row.strategy} reaches equal loss first, in {format_long_duration(row.equal_loss_seconds)}."
    speedup = ""
    if row.speedup is not None and plan.workers > 1:
        speedup = f", a speed-up of {format_three_digits(row.speedup)} on {plan.workers:,} workers against one"
    others = [other.total_seconds or 0.0 for other in plan.rows if other is not row and not rank_row(other)[0]]
    first = " first," if others and row.total_seconds <= min(others) else ""
    return f"{row.strategy} finishes the steps{first} in {format_long_duration(row.total_seconds)}{speedup}."


def describe_penalty(plan: PlanFigures) -> str:
    """Return a sentence on the predicted loss of the strategy of `find_best`, with its uncertainty, or ""."""
    if (best := find_best(plan)) is None or not (penalty := best.loss_penalty):
        return ""
    return f"At equal steps, its loss is {penalty - MARGIN:+.1%} to {penalty + MARGIN:+.1%} against data parallelism."


def describe_alternative(plan: PlanFigures) -> str:
    """Return a sentence on a faster strategy of unknown loss, or on plain allreduce if it is nearly as good, or ""."""
    if (best := find_best(plan)) is None:
        return ""
    seconds, rows = rank_row(best)[2], [row for row in plan.rows if row is not best and not rank_row(row)[0]]
    unknown = min((row for row in rows if not row.equal_loss_range), key=rank_row, default=None)
    if unknown and (1 + _NEAR_TIE) * (total := rank_row(unknown)[2]) < seconds:
        return f"{unknown.strategy} finishes the steps in {format_long_duration(total)}, but its loss is unknown."
    plain = next((row for row in rows if row.strategy == "allreduce"), None)
    if (
        best.strategy == "allreduce"
        and rows
        and seconds <= (1 + _NEAR_TIE) * min(row.total_seconds or 0 for row in rows)
    ):
        return f"Plain allreduce is within {_NEAR_TIE:.0%} of the fastest, so another strategy gains little."
    if plain is None or rank_row(plain)[2] > (1 + _NEAR_TIE) * seconds:
        return ""
    return f"Plain allreduce is within {_NEAR_TIE:.0%} of that, so there is little to gain from another strategy."


def list_notes(plan: PlanFigures) -> list[str]:
    """Return what the table leaves unsaid: the gaps in it, the meaning of utilization, assumptions and accuracy."""
    notes = [f"{row.strategy} was not planned: {row.reason}" for row in plan.rows if row.reason]
    causes = {"latency": "the latency", "other links": "another link", "computation": "the strategy's own computation"}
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
        notes.append(f"A {get_device_kind(plan)} has {format_capacity(plan.device_memory)}.")
    return [*notes, utilization, *plan.notes, UNKNOWN_CPU_ERROR if plan.device == "CPU" else EXPECTED_ERROR]


def get_device_kind(plan: PlanFigures) -> str:
    """Return "CPU" or "GPU"."""
    return "CPU" if plan.device == "CPU" else "GPU"


def format_long_duration(seconds: float) -> str:
    """Format a duration of up to years, such as '45.6 ms', '3.20 h' or '12.3 days'."""
    for least, scale, unit in ((1000 * _DAY, _YEAR, "years"), (2 * _DAY, _DAY, "days"), (_HOUR, _HOUR, "h")):
        if seconds >= least:
            return f"{format_three_digits(seconds / scale)} {unit}"
    return f"{format_three_digits(seconds / 60)} min" if seconds >= 600 else format_duration(seconds)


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
