"""`anabranch.plan`, which predicts how long each strategy takes to train a model on a cluster."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from os import PathLike
from typing import Any

from anabranch.errors import AnabranchError, UsageError, flag, using_python_option_names
from anabranch.optim import Rule
from anabranch.planning.figures import PlanRow
from anabranch.planning.model_sources import profile_model
from anabranch.planning.result import Plan
from anabranch.planning.rounds import RoundSimulator
from anabranch.planning.rows import make_plan_row
from anabranch.planning.topology import Topology, replace_gpu, resize_cluster
from anabranch.planning.workers import divide_cluster, make_room
from anabranch.simulation.cluster import Cluster, customize_cluster
from anabranch.simulation.cluster.units import describe_implausible_values
from anabranch.simulation.parallelism.worker import ModeledWorker
from anabranch.strategies import PostLocal, Strategy
from anabranch.strategies.declaration import declared_flags, get_capabilities, rule_of
from anabranch.strategies.parser import ParsedStrategy, Strategies, list_strategies, parse_strategy, repeated_strategy
from anabranch.utils.fields import DefaultFalse
from anabranch.utils.keywords import suggesting_keywords
from anabranch.utils.status import logger

DEFAULT_STRATEGIES = ("allreduce", "allreduce --compress powersgd", "diloco", "streaming-diloco")
_RULE = Rule("adamw", learning_rate=1e-3)
_SGD = Rule("sgd")
_LOCAL_STEPS = PostLocal.every  # For strategies that by default synchronize once per epoch.
_DTYPES = {"float64": "fp64", "float32": "fp32", "bfloat16": "bf16", "bf16-mixed": "bf16", "float16": "fp16"}
_MANY_WORKERS = 32
_MULTIPLIERS = {"k": 1e3, "m": 1e6, "b": 1e9, "g": 1e9, "t": 1e12}


@suggesting_keywords()
@using_python_option_names()
def plan(
    model: Any,
    cluster: str | PathLike[str] | Cluster,
    *,
    tokens: float | str | None = None,
    steps: int | str | None = None,
    strategies: Strategies | None = None,
    nodes: int | None = None,
    gpus: int | None = None,
    gpu: str | None = None,
    sites: int | None = None,
    bandwidth: float | str | None = None,
    latency: float | str | None = None,
    sequence_length: int | None = None,
    global_batch: int | None = None,
    dtype: object = None,
    example: Any = None,
    step_seconds: float | None = None,
    step_batch_size: int | None = None,
    workers: int | None = None,
    tensor_parallel: int | None = None,
    pipeline_parallel: int | None = None,
    zero: int | None = None,
    microbatch: int | None = None,
    recompute: str | None = None,
    schedule: str | None = None,
    curves: bool = True,
) -> Plan:
    """Predict the time, traffic and memory of training a model on a cluster, for each of several strategies.

    No weights or data are needed. The parallelism inside a worker is modeled analytically. Between workers, the code of
    each strategy runs for a few rounds on a simulated network, and the result is extrapolated to the whole budget.

    Args:
        model: A parameter count such as "7B", "transformer:layers=32,hidden=4096", "hf:NAME", a module, or a function
            that builds one.
        cluster: The name of a built-in cluster such as "h100", the path of a cluster file, or a `Cluster`.
        tokens: Budget in tokens, such as 20e9 or "20B", or in examples for a model without a sequence length.
        steps: Budget in optimizer steps, instead of `tokens`.
        strategies: Names with options, such as "diloco --every 100", or any other form that `compare` accepts.
            Default: allreduce without and with PowerSGD, DiLoCo and Streaming DiLoCo.
        nodes: Total number of nodes. Default: that of the cluster.
        gpus: Total number of GPUs, instead of `nodes`.
        gpu: Model of GPU that replaces the cluster's, such as "h200", "rtx4090" or "A100 40 GB". The links stay those
            of the cluster.
        sites: Number of sites among which the nodes are divided.
        bandwidth: Bandwidth of a site, or of a node if there is one site, in bytes per second or as in "10Gbit/s".
        latency: One-way latency of the same link, in seconds or as in "50ms".
        sequence_length: Tokens per example.
        global_batch: Examples per step of all workers together. Default: 0.5M to 4M tokens, by the size of the model,
            or 32 examples per device. On CPUs, 8 sequences per process.
        dtype: Type of the computation and the gradients. Default: "bf16", or "fp16" on older GPUs, or "fp32" on CPUs.
        example: A batch of inputs, or its shape, on which to trace a module.
        step_seconds: Measured time of a step on one device, to use instead of the estimated compute time.
        step_batch_size: Examples in the measured step. Default: `microbatch`.
        workers: Number of workers, between which the strategy runs. Default: one per site. In one site, up to 8 groups
            of nodes (or GPUs of one node) that each hold the model. On CPUs, one process per node.
        tensor_parallel: Number of GPUs that split each layer. This and the next five options describe the inside of a
            worker. Their defaults give the fastest layout that fits.
        pipeline_parallel: Number of pipeline stages.
        zero: ZeRO stage, from 0 to 3.
        microbatch: Examples per forward and backward pass.
        recompute: Activations that are recomputed: "none", "selective" or "full".
        schedule: Pipeline schedule: "1f1b" or "gpipe".
        curves: Whether to find the utilization at other bandwidths, which takes most of the time.

    Returns:
        A plan with one row per strategy. The row of a strategy that cannot be planned gives the reason.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import anabranch
        >>> result = anabranch.plan("1B", "h100", gpus=64, tokens=20e9)  # doctest: +SKIP
        >>> hours = result["diloco"].total_seconds / 3600  # doctest: +SKIP
    """
    counts = {"nodes": nodes, "gpus": gpus, "sites": sites, "workers": workers, "global_batch": global_batch}
    for name, count in (counts | {"tensor_parallel": tensor_parallel, "pipeline_parallel": pipeline_parallel}).items():
        if count is not None and not (count >= 1 and hasattr(count, "__index__")):
            raise UsageError(f"{flag(name)} must be an integer of at least 1, got {count!r}.")
    candidates = _parse_strategies(DEFAULT_STRATEGIES if strategies is None else strategies)
    described = customize_cluster(cluster if isinstance(cluster, Cluster) else str(cluster))
    if gpu is not None:
        described = replace_gpu(described, gpu)
    hardware = resize_cluster(described, nodes, gpus, sites, {"bandwidth": bandwidth, "latency": latency})
    device = hardware.nodes.accelerator
    measured_batch = step_batch_size or (microbatch if step_seconds is not None else None)
    profile = profile_model(
        model, example, sequence_length=sequence_length, step_seconds=step_seconds, step_batch_size=measured_batch
    )
    if (tokens is None) == (steps is None):
        raise UsageError(
            f"A plan needs one budget. Pass either {flag('tokens')} or {flag('steps', verbatim=True)}. Language models "
            f"often train on 20 tokens per parameter, which is {flag('tokens', '20B')} for a 1B model."
        )
    budget = _parse_budget("steps" if tokens is None else "tokens", steps if tokens is None else tokens)
    name = str(dtype).removeprefix("torch.")
    layout = {"tensor": tensor_parallel, "pipeline": pipeline_parallel, "zero": zero, "microbatch": microbatch}
    options = layout | {"recomputation": recompute, "schedule": schedule, "dtype": dtype and _DTYPES.get(name, name)}
    fixed = {key: value for key, value in options.items() if value is not None}
    topology, batch, step = divide_cluster(profile, hardware, workers, global_batch, fixed)
    tokens_per_step = batch * (profile.sequence_length or 1)
    num_steps = math.ceil(budget if tokens is None else budget / tokens_per_step)

    if topology.workers > _MANY_WORKERS:
        logger.info(f"Simulating {topology.workers:,} workers can take minutes. Fewer sites or workers are faster.")
    rows: dict[str, PlanRow] = {}
    simulators, buffers = {}, {}
    worker = ModeledWorker(hardware, step.layout, batch // topology.workers)
    for label, parsed in candidates.items():
        strategy = _create_strategy(parsed, on_gpus=device is not None)
        with _record_failure(label, rows):
            _check_plannable(strategy)
            simulators[label] = simulator = RoundSimulator(strategy, profile, topology, worker)
            buffers[label] = simulator.measure_memory() / topology.size
    baseline = num_steps * topology.workers * step.seconds  # One worker alone needs no room for a strategy.
    step = make_room(profile, topology, batch, fixed, step, buffers.values())
    notes = [*profile.notes, *(_describe_replaced_gpu(hardware) if gpu else ()), *_describe_assumptions(topology)]
    if hardware.nodes.sites > 1 and not described.network.between_sites and None in (bandwidth, latency):
        notes.append(f"{hardware.name} has no link between sites, so its defaults are those of h100-sites.")
    for label, size in buffers.items():
        logger.info(f"Planning {label}")
        with _record_failure(label, rows):
            simulator = replace(simulators[label], worker=replace(worker, layout=step.layout))
            rows[label] = make_plan_row(label, simulator, num_steps, baseline, size, curves=curves)
            notes += _describe_strategy(label, simulators[label].strategy, num_steps)
    return Plan(
        model=profile.name,
        parameters=profile.parameters,
        cluster=hardware.name,
        device=device.name if device else "CPU",
        devices=topology.workers * topology.size,
        sites=hardware.nodes.sites,
        workers=topology.workers,
        layout=step.layout.describe(),
        dtype=step.layout.dtype,
        steps=num_steps,
        tokens=num_steps * tokens_per_step,
        global_batch=batch,
        sequence_length=profile.sequence_length,
        compute_seconds=step.seconds,
        link=topology.link_name,
        bandwidth=topology.link.bandwidth,
        latency=topology.link.latency,
        device_memory=device.memory if device else None,
        rows=tuple(rows[label] for label in candidates),
        notes=tuple(notes),
    )


def _parse_budget(name: str, value: Any) -> float:
    text = str(value).strip().lower().replace(",", "")
    try:
        number = float(text[:-1]) * _MULTIPLIERS[text[-1]] if text[-1:] in _MULTIPLIERS else float(text)
    except ValueError:
        number = math.nan
    if not 1 <= number < math.inf:
        raise UsageError(f"The budget in {name} must be a number of at least 1, such as 20e9 or 20B, got {value!r}.")
    return number


def _parse_strategies(strategies: Strategies) -> dict[str, ParsedStrategy]:
    labeled = {}
    for label, entry in list_strategies(strategies):
        parsed = parse_strategy(entry)
        parsed.reject_others()
        if (name := label or parsed.label) in labeled:
            raise repeated_strategy(name, strategies)
        labeled[name] = parsed
    return labeled


def _create_strategy(parsed: ParsedStrategy, *, on_gpus: bool) -> Strategy:
    try:
        strategy = parsed.make(_RULE)
    except UsageError:  # Some strategies support only SGD. Any other error is raised again.
        strategy = parsed.make(_SGD)
    adapted: Strategy = _adapt_defaults(strategy, on_gpus=on_gpus)
    return adapted


def _adapt_defaults(strategy: Any, *, on_gpus: bool) -> Any:
    """Return `strategy` with the options that suit a long run without epochs."""
    capabilities, flags = get_capabilities(strategy), declared_flags(type(strategy))
    exchange = capabilities.exchange
    if exchange.content == "weights" and exchange.round_length == "epoch" and flags.get("every") == "every":
        return replace(strategy, every=_LOCAL_STEPS)
    if on_gpus and capabilities.averages_gradients and "overlap" in flags and not _is_set(strategy.overlap):
        can_overlap = not (exchange.needs_full_model or capabilities.balances or capabilities.sends_activations)
        return replace(strategy, overlap=can_overlap)
    return replace(strategy, local_after=0) if exchange.synchronous_epochs != 0 and "local_after" in flags else strategy


def _is_set(switch: object) -> bool:
    return not isinstance(switch, DefaultFalse)


def _check_plannable(strategy: Strategy) -> None:
    capabilities = get_capabilities(strategy)
    if capabilities.minimises:
        raise UsageError("The length of its line search depends on the loss, which a plan does not compute.")
    if capabilities.parts is not None:
        raise UsageError("It trains groups of layers separately, which needs the model itself. Use simulate.")
    if capabilities.sends_activations:
        raise UsageError("It sends activations, which needs the model itself. Use simulate, or --push gradients.")
    if capabilities.balances:
        raise UsageError("It divides the examples by worker speed, which needs the data. Use simulate.")
    if capabilities.kind is not None and not capabilities.prefetchable:
        raise UsageError("Its batches are a fraction of the data, which a plan does not have. Use simulate.")


@contextmanager
def _record_failure(label: str, rows: dict[str, PlanRow]) -> Iterator[None]:
    try:
        yield
    except AnabranchError as error:
        rows[label] = PlanRow(label, reason=str(error))


def _describe_replaced_gpu(cluster: Cluster) -> Iterator[str]:
    gpu, inside = cluster.nodes.accelerator, cluster.network.inside.bandwidth
    assert gpu is not None
    yield f"Only the GPU was changed, to {gpu.name}. The links and the GPUs per node are those of {cluster.name}."
    supported = gpu.nvlink_bandwidth or gpu.pcie_bandwidth
    if supported and supported < inside and cluster.nodes.accelerators > 1:
        yield (
            f"The link within a node has {inside / 1e9:,.0f} GB/s, but this GPU supports {supported / 1e9:,.0f} GB/s, "
            "so the plan is optimistic. Choose a cluster with such links, or set [network.inside] in a cluster file."
        )


def _describe_assumptions(topology: Topology) -> Iterator[str]:
    yield from describe_implausible_values({topology.link_key: topology.link})
    yield "Equal steps do not mean equal loss. Use `compare` to measure what a strategy costs in accuracy."
    yield (
        "The inside of a worker is modeled, not executed. Between workers, each strategy's code ran for a few rounds. "
        "Start-up, evaluation, checkpoints and data loading are not included."
    )
    if topology.cluster.nodes.accelerator:
        yield (
            "The optimizer is AdamW. Gradients are sent in the training dtype, during the backward pass unless "
            "--no-overlap is set, and weights and outer updates in float32 unless they are compressed. Compression "
            "runs at the GPUs' memory bandwidth, and a strategy's buffers are sharded over the GPUs of a worker."
        )
    if topology.span > 1 and topology.cluster.nodes.sites == 1:
        yield "Other bandwidths apply only between workers. The nodes inside a worker keep the cluster's bandwidth."
    if topology.workers == 1:
        yield "There is one worker, so the strategies have nothing to send."
    for law in topology.cluster.stragglers:
        if not (ranks := topology.find_slowed_ranks(law)):
            yield f"The straggler law '{law.law}' affects none of the workers."
        else:
            yield (
                f"The straggler law '{law.law}' affects {len(ranks):,} of {topology.workers:,} workers, with all their "
                "nodes. Utilization is relative to a worker without it, so the delay counts as computation."
            )
    if topology.cluster.failures:
        yield f"The failures of {topology.cluster.name} are ignored. Use `simulate` to study them."


def _describe_strategy(label: str, strategy: Strategy, steps: int) -> Iterator[str]:
    capabilities, flags = get_capabilities(strategy), declared_flags(type(strategy))
    if capabilities.exchange.content and "local_after" in flags:
        yield f"{label} is planned in its second phase, local SGD. Its first phase costs as much as allreduce."
    if capabilities.served:
        yield f"{label} needs the hardware of one more worker for each parameter server, which is not counted."
    if rule_of(strategy) is _SGD:
        yield f"{label} does not support AdamW with these options, but is priced like the others."
    every = None if "push_every" in flags else capabilities.exchange.round_length  # the notes are about --every
    if isinstance(every, int) and 1 < every <= steps and "every" not in label:
        yield f"{label} synchronizes every {every:,} steps (--every)."
    if isinstance(every, int) and every > steps:
        yield f"{label} synchronizes every {every:,} steps, so a run of {steps:,} takes longer than predicted."
