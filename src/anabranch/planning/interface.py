"""`anabranch.plan`, which predicts how long each strategy takes to train a model on a cluster."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from os import PathLike, fspath
from typing import Any

from anabranch.backup import check_address
from anabranch.errors import UsageError, flag, using_python_option_names
from anabranch.planning import notes
from anabranch.planning.alternatives import (
    describe_direct_path,
    describe_needless_sites,
    describe_one_worker,
    predict_site_speedup,
    time_largest_site,
)
from anabranch.planning.candidates import list_compared, parse_strategies
from anabranch.planning.commands import COORDINATOR, Job, name_model
from anabranch.planning.figures import PlanSite, rank_row
from anabranch.planning.homes import SiteRates, list_values, parse_price, parse_rate, repeat_for_sites
from anabranch.planning.machines import Machines, describe_machines
from anabranch.planning.measured_steps import read_measured_steps
from anabranch.planning.model_sources import profile_model
from anabranch.planning.operations import describe_operations
from anabranch.planning.planner import Outcome, Planner
from anabranch.planning.result import Plan
from anabranch.planning.search import list_searched
from anabranch.planning.sites import name_sites
from anabranch.planning.topology import RelayLink
from anabranch.planning.workers import find_slowest, find_smallest
from anabranch.simulation.cluster import Cluster, checks
from anabranch.sites import Coordinator, is_relay_address, parse_relay_address
from anabranch.strategies.registry.declaration import AUTO
from anabranch.strategies.registry.parser import ParsedStrategy, Strategies
from anabranch.training.resume import is_missing_path
from anabranch.utils.keywords import suggesting_keywords
from anabranch.utils.notices import notice
from anabranch.utils.status import logger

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
    sites: int | str | None = None,
    bandwidth: float | str | None = None,
    latency: float | str | None = None,
    sequence_length: int | None = None,
    global_batch: int | None = None,
    dtype: object = None,
    example: Any = None,
    step_seconds: float | str | Sequence[float] | None = None,
    step_batch_size: int | None = None,
    workers: int | None = None,
    tensor_parallel: int | None = None,
    pipeline_parallel: int | None = None,
    zero: int | None = None,
    microbatch: int | None = None,
    recompute: str | None = None,
    schedule: str | None = None,
    curves: bool = True,
    context_parallel: int | None = None,
    expert_parallel: int | None = None,
    comparison: Any = None,
    price: float | str | Sequence[float] | None = None,
    data: str | PathLike[str] | None = None,
    coordinator: str | None = None,
    coordinator_bandwidth: float | str | None = None,
    egress_price: float | None = None,
    upload: float | str | Sequence[float | str] | None = None,
    download: float | str | Sequence[float | str] | None = None,
    optimizer: str = "adamw",
    backup: str | PathLike[str] | None = None,
) -> Plan:
    """Predict the time, memory and loss of training a model on a cluster with each strategy, and give the commands.

    No weights or data are needed. The parallelism inside a worker is modeled analytically. Between workers, the code of
    each strategy runs for a few rounds on a simulated network, and the result is extrapolated to the whole budget.

    Args:
        model: "transformer:gpt2-small", "transformer:layers=32,hidden=4096", a parameter count such as "7B",
            "hf:NAME", a module, or a function that builds one.
        cluster: The name of a built-in cluster such as "h100", the path of a cluster file, or a `Cluster`.
        tokens: Budget in tokens, such as 20e9 or "20B", or in examples for a model without a sequence length.
        steps: Budget in optimizer steps, instead of `tokens`.
        strategies: Names with options, such as "diloco --every 100", or any other form that `compare` accepts.
            Default: those of `comparison`, or else allreduce with three codecs, the choice of `auto` for sites, and
            the best options that a search finds for DiLoCo and for Streaming DiLoCo. The rows are then in the order of
            the recommendation.
        nodes: Total number of nodes. Default: that of the cluster.
        gpus: Total number of GPUs, instead of `nodes`.
        gpu: Model of GPU that replaces the cluster's, such as "h200", "rtx4090" or "A100 40 GB". The links stay those
            of the cluster.
        sites: Number of sites among which the nodes are divided, or the GPUs of each site, as in "64xh100,16xa100". A
            built-in cluster, a cluster file or "cpu" may stand in place of a GPU's name.
        bandwidth: Bandwidth of a site, or of a node if there is one site, in bytes per second or as in "10Gbit/s".
        latency: One-way latency of the same link, in seconds or as in "50ms".
        sequence_length: Tokens per example.
        global_batch: Examples per step of all workers together. Default: 0.5M to 4M tokens, by the size of the model,
            and less if the budget of `tokens` is small, or 32 examples per device. On CPUs, 8 sequences per process.
        dtype: Type of the computation. With "bf16", "fp16" or "fp8", workers also send gradients in 16 bits. Default:
            "bf16-mixed", which sends them in float32, or "fp32" on CPUs and on GPUs without bfloat16.
        example: A batch of inputs, or its shape, on which to trace a module.
        step_seconds: Measured time of a step on one device, to use instead of the estimated compute time. Sites that
            differ in speed take one value each, as in [0.2, 0.4] or "0.2,0.4".
        step_batch_size: Examples in the measured step. Default: `microbatch`.
        workers: Number of workers, between which the strategy runs. Default: one per site. In one site, up to 8 groups
            of nodes (or GPUs of one node) that each hold the model. On CPUs, one process per node.
        tensor_parallel: Number of GPUs that split each layer. This and the next five options describe the inside of a
            worker. By default it is the fastest that `anabranch train` executes. Any of them but `microbatch` and
            `recompute` describes your own loop instead, and the rest of its layout is the fastest that fits.
        pipeline_parallel: Number of pipeline stages.
        zero: ZeRO stage, from 0 to 3.
        microbatch: Examples per forward and backward pass.
        recompute: Activations that are recomputed: "none", "selective" or "full".
        schedule: Pipeline schedule: "1f1b" or "gpipe".
        curves: Whether to find the utilization at other bandwidths, which takes most of the time.
        context_parallel: Number of GPUs that split each sequence, in your own loop.
        expert_parallel: Number of GPUs that split the experts of each layer, in your own loop.
        comparison: The directory or the result of `compare`. Its steps to the target replace the law for the loss.
        price: Price of one GPU for an hour, in any currency, or one for each site as in [0.4, 0.1].
        data: The training data, for the commands. It is not read.
        coordinator: The address at which the sites meet: "https://HOST:PORT" for a coordinator that relays all traffic,
            whose link and capacity then limit the job, or "HOST:PORT" for the direct path. Default: a relay.
        coordinator_bandwidth: Bandwidth of a relaying coordinator that is at none of the sites.
        egress_price: Price of a gigabyte that leaves a site or the coordinator, in the currency of `price`.
        upload: Rate at which a site sends, or one for each as in "40Mbit/s,10Mbit/s". It replaces `bandwidth`.
        download: Rate at which a site receives, or one for each. Default: at least `upload`.
        optimizer: The optimizer in the commands, "adamw" or "muon".
        backup: URL or directory, below which the commands give each site a backup.

    Returns:
        A plan with one row per strategy. The row of a strategy that cannot be planned gives the reason.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import anabranch
        >>> result = anabranch.plan("1B", "h100", gpus=64, tokens=20e9)  # doctest: +SKIP
        >>> hours = result["diloco"].total_seconds / 3600  # doctest: +SKIP
    """
    if isinstance(sites, str) and sites.strip().isdecimal():
        sites = int(sites)
    counts = {"nodes": nodes, "gpus": gpus, "workers": workers, "global_batch": global_batch, "microbatch": microbatch}
    counts |= {"tensor_parallel": tensor_parallel, "pipeline_parallel": pipeline_parallel}
    counts |= {"context_parallel": context_parallel, "expert_parallel": expert_parallel}
    _check_numbers(counts | ({} if isinstance(sites, str) else {"sites": sites}))
    prices = [parse_price("price", each, "a GPU-hour") for each in list_values(price)]
    egress_price = None if egress_price is None else parse_price("egress_price", egress_price, "a gigabyte")
    checks.check_name("optimizer", optimizer, ("adamw", "muon"))
    if backup is not None:
        check_address(backup := fspath(backup))
    relay = _find_relay(coordinator, coordinator_bandwidth)
    measured = None if comparison is None else read_measured_steps(comparison)
    if strategies is not None:
        named = parse_strategies(strategies)
    else:
        named = {label: parsed for label, (parsed, _) in list_compared(measured).items()} if measured else {}
    size = {"nodes": nodes, "gpus": gpus, "gpu": gpu, "workers": workers}
    machines = describe_machines(cluster, sites, size, {"bandwidth": bandwidth, "latency": latency})
    remarks = []
    if upload is not None or download is not None:
        rates = SiteRates.parse(upload, download, bandwidth, machines.cluster.nodes.sites)
        machines = describe_machines(cluster, sites, size, {"bandwidth": min(rates.usable), "latency": latency})
        relay = relay and replace(relay, headroom=max(rates.usable) / min(rates.usable))
        remarks += rates.describe_limit()
    site_prices = repeat_for_sites("price", prices, machines.cluster.nodes.sites)
    times = _parse_step_seconds(step_seconds)
    profile = profile_model(
        model,
        example,
        sequence_length=sequence_length,
        step_seconds=times[0] if times else None,
        step_batch_size=step_batch_size or (microbatch if times else None),
    )
    if (tokens is None) == (steps is None):
        raise UsageError(
            f"A plan needs one budget. Pass either {flag('tokens')} or {flag('steps')}. Language models "
            f"often train on 20 tokens per parameter, which is {flag('tokens', '20B')} for a 1B model."
        )
    budget = _parse_budget("steps" if tokens is None else "tokens", steps if tokens is None else tokens)
    name = str(dtype).removeprefix("torch.")
    layout = {"tensor": tensor_parallel, "pipeline": pipeline_parallel, "zero": zero, "microbatch": microbatch}
    layout |= {"context": context_parallel, "experts": expert_parallel}
    options = layout | {"recomputation": recompute, "schedule": schedule, "dtype": dtype and _DTYPES.get(name, name)}
    fixed = {key: value for key, value in options.items() if value is not None}
    model_name = name_model(model, profile)
    token_budget = None if tokens is None else budget
    shares, unequal = machines.divide(profile, times, global_batch, token_budget, fixed, for_train=bool(model_name))
    _, topology, _, step = find_slowest(shares)
    tokens_per_step = sum(share.batch for share in shares) * (profile.sequence_length or 1)
    num_steps = math.ceil(budget if tokens is None else budget / tokens_per_step)

    if topology.workers > _MANY_WORKERS:
        logger.info(f"Simulating {topology.workers:,} workers can take minutes. Fewer sites or workers are faster.")
    # On a GPU without bf16, the user's own loop gets fp16 by default.
    is_half = step.layout.value_bytes == 2 and (step.layout.dtype != "bf16" or name in ("bf16", "bfloat16"))
    path = None if data is None else fspath(data)
    if is_missing_path(path):
        notice(f"{path} does not exist on this machine. The commands need it on every machine that runs them.")
    job = Job(model_name or "", topology, num_steps, path, coordinator, is_half, is_unequal=unequal is not None)
    job = replace(job, optimizer=optimizer, backup=backup)
    if gpu and gpus is None and machines.cluster.nodes.sites > 1 and topology.size > 1:
        remarks.append(f"Each site has {topology.size} GPUs. For one each, list them as in --sites 1x{gpu},1x{gpu}.")
    remarks += notes.describe_replaced_gpu(machines.cluster) if gpu else ()
    if job.has_sites:
        job = replace(job, relay=relay)
    elif coordinator is not None:
        remarks.append("The coordinator is not used, because one command starts all workers.")
    if egress_price is not None and not job.has_sites and machines.cluster.nodes.sites == 1:
        remarks.append("The price of egress has no effect, because no traffic leaves the one site.")
    elif egress_price is not None and price is None:
        remarks.append("The cost is only that of the traffic, because no price of a GPU-hour was given.")
    worker_prices = tuple(site_prices[topology.get_site(worker)] for worker in range(len(shares)) if site_prices)
    planner = Planner(job, shares, fixed, unequal, measured, worker_prices, egress_price)
    groups = [{label: parsed} for label, parsed in named.items()] or [*map(parse_strategies, list_searched(num_steps))]
    if job.has_sites and not named:
        groups.append(parse_strategies([AUTO]))
    return _make_plan(planner, machines, groups, remarks, is_sorted=strategies is None, has_curves=curves)


def _make_plan(
    planner: Planner,
    machines: Machines,
    groups: Sequence[Mapping[str, ParsedStrategy]],
    remarks: Sequence[str],
    *,
    is_sorted: bool,
    has_curves: bool,
) -> Plan:
    """Plan the best variant of each of the `groups`. `remarks` are warnings about the options."""
    job, outcomes = planner.job, planner.choose_all(groups)
    lead, variants = min(zip(outcomes, groups, strict=True), key=lambda pair: rank_row(pair[0].row))
    if is_sorted:
        outcomes.sort(key=lambda outcome: rank_row(outcome.row))
    shares = lead.shares or planner.shares
    profile, topology, _, step = find_smallest(shares)
    gpu = topology.cluster.nodes.accelerator
    placeholders = notes.describe_placeholders(job) if any(each.row.commands for each in outcomes) else ()
    operations = dict(describe_operations(lead.row, shares if job.has_sites else ()))
    warnings = [*notes.list_warnings(planner, outcomes, lead), *machines.notes, *remarks, *placeholders]
    warnings += [text for text, is_warning in operations.items() if is_warning]
    others = [*operations, *notes.describe_outcomes(planner, outcomes, lead), *profile.notes]
    for share in shares if planner.unequal else shares[:1]:
        others += notes.describe_model(profile, share.step.layout, share.topology.cluster)
    others += [*notes.describe_relay(job), *notes.describe_connections(job)]
    if topology.workers > 1 and any(len(group) > 1 for group in groups):
        others.append(
            "A row with --every has the best options that were tried. To see others, list them in --strategies. In "
            "Python, that argument is strategies=."
        )
    others += notes.describe_assumptions(job)
    advice = [
        *describe_needless_sites(planner, variants, lead),
        *describe_direct_path(planner, variants, lead, outcomes),
    ]
    if is_sorted:  # One worker has no use for strategies that the user has named.
        advice += describe_one_worker(planner, lead)
    sites = _describe_sites(planner, lead, outcomes)
    alone = time_largest_site(planner)
    speedups = predict_site_speedup(planner, lead, alone) if alone and lead.row.total_seconds else None
    others += notes.describe_speedup(is_bound=speedups[1] is None) if speedups and not lead.row.shares else ()
    return Plan(
        model=profile.name,
        parameters=profile.parameters,
        cluster=machines.cluster.name,
        device=" and ".join(dict.fromkeys(site.device for site in sites)) or (gpu.name if gpu else "CPU"),
        devices=sum(share.topology.size for share in shares),
        sites=topology.cluster.nodes.sites,
        workers=topology.workers,
        layout=step.layout.describe(),
        dtype=step.layout.dtype,
        steps=job.steps,
        tokens=job.steps * planner.batch_tokens,
        global_batch=planner.batch,
        sequence_length=profile.sequence_length,
        compute_seconds=find_slowest(shares).step.seconds,
        link=topology.link_name,
        bandwidth=topology.link.bandwidth,
        latency=topology.link.latency,
        device_memory=gpu.memory if gpu else None,
        rows=tuple(planner.add_curve(outcome) if has_curves else outcome.row for outcome in outcomes),
        notes=tuple(dict.fromkeys([*warnings, *others])),
        unequal_sites=sites,
        alone_seconds=alone,
        site_speedup=speedups[1] if speedups else None,
        site_speedup_range=(speedups[0], speedups[2]) if speedups else None,
        advice=tuple(advice),
        warnings=tuple(warnings),
    )


def _describe_sites(planner: Planner, lead: Outcome, outcomes: Sequence[Outcome]) -> tuple[PlanSite, ...]:
    """Return the part of each site in the strategy `lead`, if the sites are unequal."""
    if planner.unequal is None:
        return ()
    shares = lead.shares or planner.shares
    buffers = (lead.row.strategy_bytes or 0.0) * find_smallest(shares).topology.size
    adds_batches = any(each.row.total_seconds and not each.row.shares for each in outcomes)
    names = name_sites([share.batch for share in shares], is_split=bool(lead.row.shares) and not adds_batches)
    return tuple(
        PlanSite(
            name,
            site.device,
            site.devices,
            nodes=share.topology.span,
            batch=share.batch,
            layout=share.step.layout.describe(),
            step_seconds=share.step.seconds,
            memory_bytes=share.reserve(buffers).total,
        )
        for name, site, share in zip(names, planner.unequal.sites, shares, strict=True)
    )


def _check_numbers(counts: Mapping[str, Any]) -> None:
    for name, count in counts.items():
        if count is not None and not (hasattr(count, "__index__") and count >= 1):
            raise UsageError(f"{flag(name)} must be an integer of at least 1, got {count!r}.")


def _find_relay(coordinator: str | None, bandwidth: float | str | None) -> RelayLink | None:
    """Check the coordinator's address, and return its link if it relays."""
    name = "coordinator_bandwidth"
    if coordinator is not None and not is_relay_address(coordinator):
        Coordinator.find(str(coordinator))
        if bandwidth is not None:
            raise UsageError(
                f"{flag(name)} applies only to a relay. Pass {flag('coordinator')} with https://HOST:PORT."
            )
        return None
    parse_relay_address(coordinator or COORDINATOR)
    return RelayLink(None if bandwidth is None else parse_rate(name, bandwidth))


def _parse_step_seconds(value: Any) -> list[float]:
    try:
        return [float(item) for item in list_values(value)]
    except (TypeError, ValueError):
        raise UsageError(
            f"{flag('step_seconds')} must be a number, or one for each site as in 0.2,0.4, but got {value!r}."
        ) from None


def _parse_budget(name: str, value: Any) -> float:
    text = str(value).strip().lower().replace(",", "")
    try:
        number = float(text[:-1]) * _MULTIPLIERS[text[-1]] if text[-1:] in _MULTIPLIERS else float(text)
    except ValueError:
        number = math.nan
    if not 1 <= number < math.inf:
        raise UsageError(f"The budget in {name} must be a number of at least 1, such as 20e9 or 20B, got {value!r}.")
    return number
