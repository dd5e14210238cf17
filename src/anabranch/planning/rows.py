"""The predictions for one strategy: its time, traffic and memory, and the bandwidth that it needs."""

from dataclasses import replace

from anabranch.errors import UsageError, flag
from anabranch.planning.bandwidth import StepTimeCurve
from anabranch.planning.figures import TARGET_UTILIZATION, PlanRow
from anabranch.planning.rounds import Cost, RoundSimulator
from anabranch.simulation.sweep import compute_speed_up
from anabranch.strategies.registry.declaration import get_capabilities

_UNLIMITED = 1e18  # bytes per second


def make_plan_row(label: str, simulator: RoundSimulator, steps: int, baseline: float, buffers: float) -> PlanRow:
    """Predict a run of `steps` steps. `buffers` is the bytes per device that the strategy keeps.

    `baseline` is the seconds that one worker needs for the same examples.
    """
    topology, step = simulator.topology, simulator.step
    cost, gpu = simulator.measure_step(), topology.cluster.nodes.accelerator
    if topology.workers > 1 and cost.sent <= 0 and not get_capabilities(simulator.strategy).one_node:
        raise UsageError(
            f"It sent nothing in {simulator.count_steps()} steps. Give it an option {flag('every')} with the number "
            "of steps in a round."
        )
    utilization, memory = step.seconds / cost.seconds, replace(step.memory, reserved=buffers)
    return PlanRow(
        label,
        step_seconds=cost.seconds,
        total_seconds=steps * cost.seconds,
        utilization=utilization,
        mfu=step.flops_utilization * utilization if gpu and step.flops_utilization else None,
        speedup=compute_speed_up(baseline, steps * cost.seconds),
        bytes_between_workers=steps * cost.sent,
        bytes_between_sites=steps * cost.between_sites,
        memory_bytes=memory.total,
        strategy_bytes=buffers,
        fits=memory.fits if gpu else None,
        memory_parts={
            "weights": memory.weights,
            "gradients": memory.gradients,
            "optimizer state": memory.optimizer,
            "activations": memory.activations,
            "strategy buffers": buffers,
            "runtime and fragmentation": memory.overhead,
        },
        layout=step.layout.describe(),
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

    keys = ("inside", "between", "between_sites")
    if is_fast_enough(keys, latency=0.0):
        return "latency"
    return "other links" if is_fast_enough(keys, latency=0.0, bandwidth=_UNLIMITED) else "computation"
