"""The sentences that tell which strategy to use, and how sure that is. All forms of a plan share them."""

import math
from collections.abc import Iterator

from anabranch.planning.figures import MARGIN, NEAR_TIE, PlanFigures, PlanRow, get_expected_seconds, rank_row
from anabranch.utils.formatting import capitalize_first, format_long_duration, format_three_digits

_MUCH_FASTER = 1.5
_TYPICAL_ERROR = 0.15  # of a step's time, see docs/reference/validation.md


def find_best(plan: PlanFigures) -> PlanRow | None:
    """Return the recommended row, which is the first by `rank_row` among those that may fit in memory."""
    return min(_list_usable(plan), key=rank_row, default=None)


def list_verdict(plan: PlanFigures) -> list[str]:
    """Return the sentences of the verdict. The first tells whether other sites help, or else what to use."""
    if (best := find_best(plan)) is None:
        if any(row.fits is False for row in plan.rows):
            return [f"No strategy fits in the memory of a {plan.device_kind}."]
        return ["No strategy could be planned."]
    others = [row for row in _list_usable(plan) if row is not best]
    sentences = [
        _describe_split(best) if best.shares else _describe_time(plan, best, others),
        *([f"These sites cannot run it, because {best.obstacle}."] if best.obstacle else []),
        *_describe_loss(best, others),
        *_describe_faster(best, others),
        # Of equal sites, only the relay keeps a strategy from running, and they can do without that.
        *_describe_allreduce(best, [row for row in others if not (row.obstacle and plan.unequal_sites)]),
    ]
    if plan.alone_seconds is None:
        return [*sentences, *plan.advice]
    ratio = plan.alone_seconds / get_expected_seconds(best)
    alone = f"{capitalize_first(_name_largest_site(plan))} would take {format_long_duration(plan.alone_seconds)}"
    if best.obstacle:
        return [*sentences, f"{alone}.", *plan.advice]
    speedup = ratio if plan.site_speedup is None else plan.site_speedup
    # A job that ends sooner is worth nothing if one site would reach its loss first.
    gain = min(speedup, ratio) if best.shares else speedup
    answer = _answer(plan, best, speedup, gain)
    if not best.shares:
        alone += f" for the same {_name_unit(plan)}"
        if plan.site_speedup:
            alone += (
                f", or {format_long_duration(speedup * get_expected_seconds(best))} to that loss with its own batch"
            )
    sentences.insert(1, f"{alone}.")
    if gain <= 1:
        return [answer, *sentences, "For the commands of one site, plan that site alone, as one worker.", *plan.advice]
    split = [_describe_split(row) for row in others if row.shares][:1]
    return [answer, *sentences, *split, *_describe_gain(plan), *plan.advice]


def _describe_split(row: PlanRow) -> str:
    *shares, last = (f"{share:.0%}" for share in row.shares)
    listed = "equally" if set(shares) == {last} else f"into {', '.join(shares)} and {last}"
    time = _format_time(row.total_seconds, _get_budget_range(row))
    return f"With auto, the sites split each batch {listed}, and end in {time}."


def _format_time(seconds: float | None, bounds: tuple[float | None, float | None] | None) -> str:
    text = format_range(bounds)
    return format_long_duration(seconds or 0.0) + (f" ({text})" if text else "")


def _name_unit(plan: PlanFigures) -> str:
    return "tokens" if plan.sequence_length else "examples"


def _answer(plan: PlanFigures, best: PlanRow, speedup: float, gain: float) -> str:
    """Return whether the other sites help. `speedup` is the best guess, and `gain` is that at equal loss."""
    low, high = plan.site_speedup_range or (None, speedup)
    is_one = (plan.sites if plan.sites > 1 else plan.workers) == 2
    if gain <= 1:
        path = " through the relay" if any("--token-file" in command for command in best.commands) else ""
        verb = f"{'is' if is_one else 'are'} {'probably ' if high > 1 else ''}not worth adding{path}"
    else:
        verb = ("helps" if is_one else "help") if low and low * gain / speedup > 1 else "may help"
    figure = f"at most {high:.2f}" if low is None else f"{speedup:.2f} ({low:.2f} to {high:.2f})"
    subject = "The other site" if is_one else "The other sites"
    if best.shares:
        return f"{subject} {verb}: the same job is {speedup:.2f} times as fast as on {_name_largest_site(plan)}."
    return f"{subject} {verb}: the job is {figure} times as fast as {_name_largest_site(plan)}."


def _describe_gain(plan: PlanFigures) -> Iterator[str]:
    """Yield what the smaller ones of unequal sites cost."""
    if not (plan.unequal_sites and plan.site_speedup):
        return
    largest = max(plan.unequal_sites, key=lambda site: site.batch / site.step_seconds)
    yield f"Together they use {plan.devices / largest.devices / plan.site_speedup:.2f} times its GPU-hours."
    if 1 - 1 / plan.site_speedup < _TYPICAL_ERROR:
        yield "So small a gain is within the plan's error."


def _name_largest_site(plan: PlanFigures) -> str:
    if not plan.unequal_sites:
        return "one site alone"
    rates = [site.batch / site.step_seconds for site in plan.unequal_sites]
    return f"site {rates.index(max(rates))} alone"


def get_time_range(row: PlanRow) -> tuple[float | None, float | None] | None:
    """Return the range of the time to equal loss, or without one, that of the time for the budget."""
    return row.equal_loss_range or _get_budget_range(row)


def _get_budget_range(row: PlanRow) -> tuple[float, float] | None:
    if not (row.step_range and row.step_seconds and row.total_seconds):
        return None
    low, high = (row.total_seconds * seconds / row.step_seconds for seconds in row.step_range)
    return low, high


def format_range(bounds: tuple[float | None, float | None] | None) -> str:
    """Format a range of seconds, in which None stands for never. A range without a width gives ""."""
    low, high = ("never" if seconds is None else format_long_duration(seconds) for seconds in bounds or (None, None))
    return "" if low == high else f"{low.removesuffix(' ' + high.rpartition(' ')[2])} to {high}"


def _list_usable(plan: PlanFigures) -> list[PlanRow]:
    return [row for row in plan.rows if not rank_row(row)[0]]


def _describe_time(plan: PlanFigures, best: PlanRow, others: list[PlanRow]) -> str:
    is_first_to_loss = best.equal_loss_seconds and any(row.equal_loss_seconds for row in others)
    time = _format_time(get_expected_seconds(best), get_time_range(best))
    if best.loss_basis and best.equal_loss_seconds:  # Its steps are known much better than its loss.
        name = "The choice of auto" if best.is_auto else best.strategy
        steps = format_long_duration(best.total_seconds or 0.0)
        return f"{name} finishes the steps in {steps}, and reaches equal loss after {time}."
    if is_first_to_loss:
        return f"{best.strategy} reaches equal loss first, in {time}."
    if best.equal_loss_seconds:
        return f"{best.strategy} reaches equal loss in {time}."
    total, speedup = best.total_seconds or 0.0, ""
    if best.speedup is not None and plan.workers > 1 and plan.alone_seconds is None:
        speedup = f", a speed-up of {format_three_digits(best.speedup)} on {plan.workers:,} workers against one"
    if best.equal_loss_range:  # Its range is about a loss that it may never reach.
        time = format_long_duration(total)
    first = " first," if others and total <= min(row.total_seconds or 0.0 for row in others) else ""
    return f"{best.strategy} finishes the steps{first} in {time}{speedup}."


def _describe_split_loss(row: PlanRow) -> Iterator[str]:
    if row.loss_penalty == 0:
        yield "The sites average their gradients in every step, so the loss is that of one site."
        return
    if row.loss_penalty_range:
        low, high = row.loss_penalty_range
        yield f"By our runs of tiny models, the loss ends {row.loss_penalty:.1%} higher ({low:+.1%} to {high:+.1%})."
    if row.equal_loss_seconds:
        yield f"Equal loss would take {format_long_duration(row.equal_loss_seconds)}."


def _describe_loss(best: PlanRow, others: list[PlanRow]) -> Iterator[str]:
    if best.shares and best.equal_loss_range:
        yield from _describe_split_loss(best)
    elif best.loss_basis:
        yield f"Its loss penalty rests on {best.loss_basis}."
    elif penalty := best.loss_penalty:
        bounds = f"{penalty - MARGIN:+.1%} to {penalty + MARGIN:+.1%}"
        yield f"At equal steps, its loss is {bounds} against data parallelism."
    if best.extrapolated_penalty is not None:
        yield f"Its loss penalty of {best.extrapolated_penalty:+.1%} is extrapolated, because {best.loss_gap}."
    elif best.loss_gap:
        yield f"Its loss is unknown, because {best.loss_gap}. `anabranch compare` measures it."
    known = [row for row in others if row.equal_loss_seconds and not (row.obstacle or row.loss_basis)]
    if best.break_even and known:
        rival = min(known, key=rank_row)
        yield (
            f"It could need {format_three_digits(best.break_even)} times the tokens, and still match {rival.strategy}, "
            f"which takes {format_long_duration(get_expected_seconds(rival))}."
        )


def _describe_faster(best: PlanRow, others: list[PlanRow]) -> Iterator[str]:
    """Yield why a strategy that takes the steps sooner is not the recommended one."""
    total = best.total_seconds or 0.0
    faster = [
        row
        for row in others
        if (_MUCH_FASTER if row.equal_loss_seconds else 1 + NEAR_TIE) * (row.total_seconds or 0.0) < total
        and not row.obstacle
    ]
    if not faster:
        return
    row = min(faster, key=lambda row: ("diloco" not in row.strategy.lower(), row.total_seconds))
    seconds = row.total_seconds or 0.0
    start = f"{row.strategy} finishes the steps in {format_long_duration(seconds)}, but"
    if row.equal_loss_seconds:
        yield f"{start} needs {format_three_digits(row.equal_loss_seconds / seconds)} times the tokens for equal loss."
    elif row.loss_penalty:
        yield f"{start} more tokens are not expected to make up for its loss penalty of {row.loss_penalty:+.1%}."
    else:
        penalty = row.extrapolated_penalty
        doubt = "its loss is unknown" if penalty is None else f"its loss penalty of {penalty:+.1%} is extrapolated"
        margin = format_three_digits(get_expected_seconds(best) / seconds)
        yield f"{start} {doubt}. It wins if it needs less than {margin} times the tokens."


def _describe_allreduce(best: PlanRow, others: list[PlanRow]) -> Iterator[str]:
    """Yield whether data parallelism, which risks no loss, may be as good as the recommended strategy."""
    seconds = get_expected_seconds(best)
    if best.strategy == "allreduce":
        if others and seconds <= (1 + NEAR_TIE) * min(row.total_seconds or 0.0 for row in others):
            yield f"Plain allreduce is within {NEAR_TIE:.0%} of the fastest, so another strategy gains little."
        return
    exact = [row for row in others if row.loss_penalty == 0 or row.strategy == "allreduce"]
    plain = [row for row in exact if row.strategy == "allreduce" and not row.obstacle]
    if plain and get_expected_seconds(plain[0]) <= (1 + NEAR_TIE) * seconds:
        yield f"Plain allreduce is within {NEAR_TIE:.0%} of that, so there is little to gain from another strategy."
    elif exact and best.loss_penalty != 0 and (bounds := get_time_range(best)):
        rival = min(exact, key=get_expected_seconds)
        time = format_long_duration(get_expected_seconds(rival)) + (" on the direct path" if rival.obstacle else "")
        if (bounds[0] or 0.0) <= get_expected_seconds(rival) <= (bounds[1] or math.inf):
            yield f"That range includes {rival.strategy}, which takes {time} and risks no loss."
