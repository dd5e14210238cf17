"""The predictions for one strategy: its time, traffic and memory, and the bandwidth that it needs."""

import math
from collections.abc import Sequence
from dataclasses import replace

from anabranch.errors import UsageError, flag
from anabranch.planning.bandwidth import StepTimeCurve
from anabranch.planning.figures import TARGET_UTILIZATION, PlanRow
from anabranch.planning.loss import LossCost
from anabranch.planning.rounds import Cost, RoundSimulator
from anabranch.planning.workers import Share, find_smallest
from anabranch.simulation.profiles import ModelProfile
from anabranch.simulation.sweep import compute_speed_up
from anabranch.strategies.registry.declaration import get_capabilities

_UNLIMITED = 1e18  # bytes per second

# The least and the greatest factor on a predicted time.
# `benchmarks/predictions/published_plans.py` counts the runs inside them.
DENSE_ERROR = 0.75, 1.6
_UNUSUAL_ERROR = 0.55, 1.8  # with experts, frozen weights or a long context, or on CPUs
_MEASURED_ERROR = 0.8, 1.25
WAITING_ERROR = 0.5, 1.5
_LONG_CONTEXT = 8192


def make_plan_row(
    label: str, simulator: RoundSimulator, shares: Sequence[Share], steps: int, baseline: float, buffers: float
) -> PlanRow:
    """Predict a run of `steps` steps on the workers `shares`. `buffers` is the bytes that the strategy keeps on each.

    `baseline` is the seconds that one worker needs for the same examples.
    """
    topology, step = simulator.topology, simulator.step
    cost, gpu = simulator.measure_step(), topology.cluster.nodes.accelerator
    if topology.workers > 1 and cost.sent <= 0 and not get_capabilities(simulator.strategy).one_node:
        raise UsageError(
            f"It sent nothing in {simulator.count_steps()} steps. Give it an option {flag('every')} with the number "
            "of steps in a round."
        )
    utilization, memory = step.seconds / cost.seconds, find_smallest(shares).reserve(buffers)
    waiting = max(0.0, cost.seconds - step.seconds)
    errors = zip(_get_compute_error(simulator.profile, is_gpu=gpu is not None), WAITING_ERROR, strict=True)
    low, high = ((cost.seconds - waiting) * computing + waiting * sending for computing, sending in errors)
    return PlanRow(
        label,
        step_seconds=cost.seconds,
        total_seconds=steps * cost.seconds,
        utilization=utilization,
        mfu=_compute_mfu(shares, cost.seconds) if gpu else None,
        speedup=compute_speed_up(baseline, steps * cost.seconds),
        bytes_between_workers=steps * cost.sent,
        bytes_between_sites=steps * cost.between_sites,
        memory_bytes=memory.total,
        strategy_bytes=memory.reserved,
        fits=all(share.reserve(buffers).fits for share in shares) if gpu else None,
        memory_parts={
            "weights": memory.weights,
            "gradients": memory.gradients,
            "optimizer state": memory.optimizer,
            "activations": memory.activations,
            "strategy buffers": memory.reserved,
            "runtime and fragmentation": memory.overhead,
        },
        layout=find_smallest(shares).step.layout.describe(),
        step_range=(low, high),
    )


def _get_compute_error(profile: ModelProfile, *, is_gpu: bool) -> tuple[float, float]:
    if profile.measured_step:
        return _MEASURED_ERROR
    is_dense = not profile.experts and profile.trainable_parameters == profile.parameters
    return DENSE_ERROR if is_gpu and is_dense and (profile.sequence_length or 0) <= _LONG_CONTEXT else _UNUSUAL_ERROR


def _compute_mfu(shares: Sequence[Share], seconds: float) -> float | None:
    """Return the model FLOPs utilization of all workers together, if their common step takes `seconds`."""
    peak = 0.0  # in examples per second
    for _, _, batch, step in shares:
        if not step.flops_utilization:
            return None
        peak += batch / (step.seconds * step.flops_utilization)
    return sum(share.batch for share in shares) / seconds / peak


def add_loss_cost(row: PlanRow, cost: LossCost) -> PlanRow:
    """Return `row` with its loss penalty, and the time that it needs for equal loss."""
    assert row.total_seconds and row.step_seconds and row.step_range  # noqa: PT018
    total, errors = row.total_seconds, [seconds / row.step_seconds for seconds in row.step_range]

    def scale(factor: float | None, error: float = 1.0) -> float | None:
        return None if factor is None or factor == math.inf else factor * error * total

    return replace(
        row,
        loss_penalty=cost.penalty,
        equal_loss_seconds=scale(cost.factor),
        equal_loss_range=cost.bounds and (scale(cost.bounds[0], errors[0]), scale(cost.bounds[1], errors[1])),
        loss_gap=cost.gap or None,
        extrapolated_penalty=cost.extrapolated_penalty,
        token_allowance=cost.allowance,
        loss_basis=cost.basis or None,
        loss_penalty_range=cost.penalty_range,
    )


def add_curve(row: PlanRow, simulator: RoundSimulator, steps: int) -> PlanRow:
    """Return the `row` of a run of `steps` steps with the utilization at other bandwidths, if it sends anything."""
    if not (row.step_seconds and row.bytes_between_workers):
        return row
    cost = Cost(row.step_seconds, row.bytes_between_workers / steps, (row.bytes_between_sites or 0.0) / steps)
    topology, compute = simulator.topology, simulator.step.seconds
    bandwidth, target = topology.link.bandwidth, compute / TARGET_UTILIZATION
    if cost.between_sites:
        per_link = cost.between_sites / topology.cluster.nodes.sites
    else:
        per_link = cost.sent / (topology.workers * topology.span)
    curve = StepTimeCurve(
        lambda scale: simulator.measure_step(scale).seconds, cost.seconds, compute * bandwidth / per_link
    )
    slowness = curve.find_slowness(target)
    return replace(
        row,
        required_bandwidth=bandwidth / slowness if slowness else None,
        limit=None if slowness else _find_limit(simulator, target),
        curve=tuple((bandwidth / slowness, compute / seconds) for slowness, seconds in curve.sample()),
    )


def _find_limit(simulator: RoundSimulator, target: float) -> str:
    """Return what keeps a step above `target` seconds although the outermost link has unlimited bandwidth."""

    def is_fast_enough(keys: tuple[str, ...], **changes: float) -> bool:
        cluster = simulator.topology.cluster
        links = {key: replace(link, **changes) for key in keys if (link := getattr(cluster.network, key))}
        topology = replace(simulator.topology, cluster=replace(cluster, network=replace(cluster.network, **links)))
        return (
            replace(simulator, topology=topology).measure_step(_UNLIMITED / topology.link.bandwidth).seconds <= target
        )

    if simulator.topology.relay:
        direct = replace(simulator, topology=replace(simulator.topology, relay=None))
        if direct.measure_step(_UNLIMITED / direct.topology.link.bandwidth).seconds <= target:
            return "relay"
        return _find_limit(direct, target)
    keys = ("inside", "between", "between_sites")
    if is_fast_enough(keys, latency=0.0):
        return "latency"
    return "other links" if is_fast_enough(keys, latency=0.0, bandwidth=_UNLIMITED) else "computation"
