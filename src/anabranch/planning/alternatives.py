"""Other ways to run a planned job that may be sooner: at its largest site, with fewer sites, or without the relay."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from anabranch.errors import UsageError
from anabranch.planning.figures import NEAR_TIE, get_expected_seconds, rank_row
from anabranch.planning.loss import has_batch_law, predict_batch_factors
from anabranch.planning.planner import Outcome, Planner
from anabranch.planning.rows import WAITING_ERROR
from anabranch.planning.topology import Topology
from anabranch.planning.workers import Share, find_layout, find_slowest
from anabranch.strategies.registry.parser import ParsedStrategy
from anabranch.utils.formatting import format_long_duration

_LEAST_GAIN = 0.01
_NEIGHBORS = 2


def time_largest_site(planner: Planner) -> float | None:
    """Return the seconds in which the fastest site would train on the whole budget, or None if it is the only one."""
    job = planner.job
    if job.topology.cluster.nodes.sites == 1 and not job.has_sites:
        return None
    share = min(planner.shares, key=lambda share: share.step.seconds / share.batch)
    workers = -(-share.topology.workers // share.topology.ends)
    seconds = share.step.seconds / (share.batch * workers)  # per example
    if workers == 1 or share.topology.cluster.nodes.accelerator:
        times = _time_one_worker(planner, share, workers)
        seconds = min([*times, seconds] if workers == 1 else times, default=seconds)
    return job.steps * planner.batch * seconds


def predict_site_speedup(planner: Planner, lead: Outcome, alone: float) -> tuple[float | None, float | None, float]:
    """Return the lowest, expected and highest speed-up of `lead` over a site whose budget takes `alone` seconds.

    With added batches, only the last is known unless both the strategy's loss and the return of the larger batch are.
    The error of the compute model is left out, since one site has it too.
    """
    row, cost = lead.row, lead.candidate.cost
    assert row.total_seconds and row.utilization  # noqa: PT018
    batch = _list_batch_factors(planner)
    waiting = max(0.0, 1 - row.utilization)
    fastest, slowest = (row.total_seconds * (1 - waiting + waiting * error) for error in WAITING_ERROR)
    if row.shares:
        return alone / slowest, alone / row.total_seconds, alone / fastest
    fewest, most = cost.bounds or (1.0, math.inf)
    highest = alone / (fastest * fewest * (batch[0] if batch else 1))
    if not (batch and cost.factor):
        return None, None, highest
    return alone / (slowest * most * batch[2]), alone / (row.total_seconds * cost.factor * batch[1]), highest


def _list_batch_factors(planner: Planner) -> list[float]:
    """Return the lowest, expected and highest factor on the tokens that the batch of all sites costs, if known."""
    measured, batch = planner.measured, planner.batch_tokens
    has_law = has_batch_law(planner.shares[0].profile, batch * planner.job.steps)
    # A small model's return does not carry over, but costs that were measured against one process include it already.
    if measured and measured.batch_factors and (not has_law or set(measured.batch_factors) == {1.0}):
        scale = (planner.worth - 1) / max(1, measured.workers - 1)
        return [1 + (factor - 1) * (scale if factor > 1 else min(1, scale)) for factor in measured.batch_factors]
    return predict_batch_factors(batch / planner.worth, batch, batch * planner.job.steps) if has_law else []


def _time_one_worker(planner: Planner, share: Share, workers: int) -> list[float]:
    """Return the seconds per example if that many `workers` like `share` become one, for each batch that fits."""
    site = Topology(share.topology.cluster, 1, workers * share.topology.size)
    per_device = max(1, round(planner.batch / site.size))
    # A slightly different batch may divide into better microbatches. The search for another layout is slow.
    reach = min(_NEIGHBORS, per_device // 4) if share.step.layout.autocast else 0
    times = []
    for count in range(per_device - reach, per_device + reach + 1):
        batch = count * site.size
        with suppress(UsageError):  # The user's own layout may not suit the whole site.
            alone = find_layout(share.profile, site, batch, planner.fixed, for_train=bool(planner.job.model))
            if alone.fits:
                times.append(alone.seconds / batch)
    return times


def describe_one_worker(planner: Planner, lead: Outcome) -> Iterator[str]:
    """Yield how much sooner a job in one data center would be with the model sharded over all of its GPUs."""
    job = planner.job
    nodes = job.topology.cluster.nodes
    if nodes.sites > 1 or job.has_sites or job.topology.workers == 1 or not nodes.accelerator or rank_row(lead.row)[0]:
        return
    times = _time_one_worker(planner, planner.shares[0], job.topology.workers)
    seconds = job.steps * planner.batch * min(times, default=math.inf)
    if (1 + NEAR_TIE) * seconds < get_expected_seconds(lead.row):
        yield (
            f"One worker that spans all GPUs would take only {format_long_duration(seconds)}. Plan it with "
            "--workers 1, or workers=1 in Python."
        )


def describe_needless_sites(planner: Planner, variants: Mapping[str, ParsedStrategy], lead: Outcome) -> Iterator[str]:
    """Yield which of three or more unequal sites are not worth adding, trying the slowest first."""
    sites, shares, row = planner.unequal, lead.shares, lead.row
    if sites is None or any(rank_row(row)[:2]):
        return
    variants = variants if row.is_auto else {row.strategy: lead.candidate.parsed}
    numbers, needless = list(range(len(shares))), []
    while len(numbers) > 2:  # The verdict always compares the job with one site.
        weakest = min(range(len(shares)), key=lambda index: shares[index].batch / shares[index].step.seconds)
        sites = sites.remove(weakest)
        shares = sites.balance(planner.batch, is_exact=False)
        steps = math.ceil(planner.job.steps * planner.batch / sum(share.batch for share in shares))
        job = replace(planner.job, topology=find_slowest(shares).topology, steps=steps)
        without = replace(planner, job=job, shares=shares, unequal=sites, prices=()).choose(variants)
        if rank_row(without.row)[0] or get_expected_seconds(without.row) > (1 + _LEAST_GAIN) * get_expected_seconds(
            row
        ):
            break
        needless.append(str(numbers.pop(weakest)))
        row = without.row
    if needless:
        *others, last = sorted(needless, key=int)
        subject = f"Sites {', '.join(others)} and {last} are" if others else f"Site {last} is"
        seconds = format_long_duration(get_expected_seconds(row))
        yield f"{subject} not worth adding: the others take {seconds} on their own."


def describe_direct_path(
    planner: Planner, variants: Mapping[str, ParsedStrategy], lead: Outcome, outcomes: Sequence[Outcome]
) -> Iterator[str]:
    """Yield how much sooner the job would be without the relay. `variants` are those among which `lead` has won."""
    if planner.job.relay is None or lead.row.total_seconds is None or lead.row.obstacle:
        return
    direct = replace(planner, job=replace(planner.job, relay=None))
    rows = [direct.choose(variants).row]
    if not planner.unequal:  # The rows that the relay cannot carry have their times on the direct path.
        rows += [
            replace(each.row, obstacle=None) for each in outcomes if each.row.obstacle and each.row.loss_penalty == 0
        ]
    best = min(rows, key=rank_row)
    if (1 + NEAR_TIE) * (seconds := get_expected_seconds(best)) < get_expected_seconds(lead.row):
        name = "it" if best.strategy == lead.row.strategy or best.is_auto else best.strategy.split()[0]
        yield (
            f"The relay limits this job: {name} would take {format_long_duration(seconds)} on the direct path, which "
            "needs a private network or a VPN."
        )
