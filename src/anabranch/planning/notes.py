"""The sentences that tell what a plan assumes and leaves out."""

import math
from collections.abc import Callable, Iterator, Sequence

from anabranch.comm.compression import NONE
from anabranch.comm.long_link import CONNECTIONS, MAX_CONNECTIONS
from anabranch.planning.batches import divide_into_passes
from anabranch.planning.candidates import SGD
from anabranch.planning.commands import COORDINATOR, DATA, MODEL, Job
from anabranch.planning.figures import MARGIN, NEAR_TIE
from anabranch.planning.loss import describe_large_batch
from anabranch.planning.planner import Outcome, Planner
from anabranch.planning.topology import RELAY_CAPACITY
from anabranch.planning.workers import find_slowest
from anabranch.simulation.cluster import Cluster
from anabranch.simulation.cluster.units import describe_implausible_values
from anabranch.simulation.parallelism import WorkerLayout
from anabranch.simulation.profiles import ModelProfile
from anabranch.sites import SITE_CONNECTIONS
from anabranch.strategies import Strategy
from anabranch.strategies.registry.declaration import declared_flags, get_capabilities, rule_of
from anabranch.utils.formatting import format_bit_rate, format_count
from anabranch.utils.launch_info import CENTRAL_SITE

_UNEVEN = 1.15
_COMMON_VOCABULARY = 50257


def list_warnings(planner: Planner, outcomes: Sequence[Outcome], lead: Outcome) -> Iterator[str]:
    """Yield what a user must know before following the recommendation `lead`, the most important first."""
    job, tokens = planner.job, planner.batch_tokens
    yield from describe_implausible_values({job.topology.link_key: job.topology.link})
    if planner.shares[0].profile.sequence_length and (warning := describe_large_batch(tokens, tokens * job.steps)):
        yield warning
    if planner.unequal and (lead.row.obstacle or lead.row.fits is False):
        yield from _describe_full_sites(outcomes)
    if not lead.shares:
        return
    if not lead.candidate.exact:
        yield from _describe_rounds(lead.row.strategy, lead.candidate.strategy, job.steps)
    yield from _describe_rounded_batch(planner, lead)
    if lead.command_gap:
        yield f"There are no commands for {lead.row.strategy}, because {lead.command_gap}."
    yield from _describe_substitutes(planner, lead)
    if not planner.unequal:
        return
    if any(share.step.layout.gpus > share.step.layout.data for share in lead.shares):
        yield "The layout of a site splits the model by more than rows, with which only equal sites can train."
    seconds = [share.step.seconds for share in lead.shares]
    if max(seconds) > _UNEVEN * min(seconds):
        yield (
            f"The batch cannot be divided evenly, so the step of site {seconds.index(max(seconds))} is "
            f"{max(seconds) / min(seconds):.2f} times as long as that of site {seconds.index(min(seconds))}. Another "
            "global batch may divide better."
        )


def _describe_rounded_batch(planner: Planner, outcome: Outcome) -> Iterator[str]:
    if not (outcome.row.shares and outcome.row.commands):
        return
    if (batch := math.prod(divide_into_passes(outcome.shares))) != planner.batch:
        yield (
            f"The commands of auto take {planner.job.count_split_steps(outcome.shares):,} steps with a batch of "
            f"{batch:,}, because site 0 cannot divide {planner.batch:,} into equal passes."
        )


def _describe_substitutes(planner: Planner, lead: Outcome) -> Iterator[str]:
    """Yield where the commands train in another precision, or with another vocabulary, than a user may expect."""
    gpus = [share.topology.cluster.nodes.accelerator for share in lead.shares if share.step.layout.dtype == "fp32"]
    if "dtype" not in planner.fixed and (gpu := next(filter(None, gpus), None)) and gpu.float16:
        yield f"The {gpu.name} has no bfloat16, so `train` uses float32. For your own loop, plan with --dtype fp16."
    sizes = lead.shares[0].profile.transformer
    if planner.job.has_count and sizes and sizes.vocabulary < _COMMON_VOCABULARY:
        yield (
            f"This count has {format_count(sizes.layers, 'layer')} and {sizes.vocabulary:,} token ids. More ids in the "
            "data make it larger and slower. A shape such as transformer:gpt2-small is exact."
        )


def describe_speedup(*, is_bound: bool) -> Iterator[str]:
    """Yield what the speed-up over one site rests on."""
    reason = "One site alone has a smaller batch, and so needs fewer tokens for the same loss."
    if is_bound:
        yield (
            f"{reason} That or the strategy's loss is unknown here, so the speed-up is only a bound. To measure both, "
            "run `compare` with --epochs, and pass --comparison."
        )
    else:
        yield f"{reason} The speed-up allows for that, by a comparison or by the critical batch of Zhang et al. 2024."


def _describe_full_sites(outcomes: Sequence[Outcome]) -> Iterator[str]:
    """Yield which of the unequal sites lacks the memory for the first strategy that they could otherwise run."""
    for outcome in outcomes:
        full = [str(number) for number, share in enumerate(outcome.shares) if not share.step.fits]
        if full and not outcome.row.obstacle:
            yield f"{outcome.row.strategy} does not fit at site {', '.join(full)}. Plan again without that."
            return


def describe_outcomes(planner: Planner, outcomes: Sequence[Outcome], lead: Outcome) -> Iterator[str]:
    """Yield the notes on losses, layouts and commands. `lead` is the recommended strategy."""
    job, measured = planner.job, planner.measured
    yield from _describe_losses(planner, outcomes)
    if measured and (names := _group(outcomes, lambda x: x.candidate.is_measured and not x.row.loss_gap).get(True)):
        yield (
            f"For {names}, the steps to equal loss are those that `compare` measured against {measured.reference}, on "
            f"{format_count(measured.workers, 'worker')}. The range is over its seeds, and leaves out that steps are "
            "rounded up to an evaluation. Another model, batch or number of workers may need other steps."
        )
    if measured and (scores := _group(outcomes, _get_measured_score)):
        endings = "; ".join(f"{names} ended at {score}" for score, names in scores.items())
        yield (
            f"On {measured.model or 'the compared model'}, {endings}. A short run does not tell the loss penalty of "
            "this job. Plan without --comparison for that of published runs."
        )
    for outcome in outcomes:
        if outcome.simulator:
            yield from _describe_rounded_batch(planner, outcome)
            if not outcome.candidate.exact:
                yield from describe_strategy(outcome.row.strategy, outcome.simulator.strategy, job.steps)
            if outcome.row.layout != lead.row.layout:
                yield f"{outcome.row.strategy} has another layout: {outcome.row.layout}."
    if any(outcome.row.shares for outcome in outcomes):
        yield (
            "Under auto, the sites split each batch by their measured speeds, and choose their settings for the real "
            "link. Under any other strategy, each site adds a fixed batch from its own part of the data."
        )
    for gap, names in _group(outcomes, lambda each: each.command_gap).items():
        yield f"There are no commands for {names}, because {gap}."
    step = find_slowest(lead.shares or planner.shares).step
    if step.layout.autocast and job.topology.size > 1 and not planner.unequal:
        fastest = planner.choose_own_layout(max(outcome.row.strategy_bytes or 0.0 for outcome in outcomes))
        if fastest.fits and fastest.seconds < (1 - NEAR_TIE) * step.seconds:
            yield (
                f"The layout is the fastest that `train` executes. In your own loop with `spread`, a worker's step "
                f"would be {1 - fastest.seconds / step.seconds:.0%} shorter with {fastest.layout.describe()}."
            )


def _describe_losses(planner: Planner, outcomes: Sequence[Outcome]) -> Iterator[str]:
    remedy = " Measure the steps to equal loss with `compare`, and pass --comparison (in Python, comparison=)."
    for gap, names in _group(outcomes, lambda each: each.row.loss_gap).items():
        yield f"The loss of {names} is not predicted, because {gap}.{'' if planner.measured else remedy}"
    if any(outcome.row.extrapolated_penalty is not None for outcome in outcomes):
        yield "A loss penalty with a question mark is extrapolated."
    for basis, names in _group(outcomes, lambda each: each.row.loss_basis).items():
        yield f"The loss of {names}, marked with ~, follows the rule of `auto`. It rests on {basis}."
    if any((row.loss_penalty and not row.loss_basis) or row.extrapolated_penalty for row, *_ in outcomes):
        equal = " Those runs had equal sites." if planner.unequal else ""
        yield (
            f"The loss penalty is that of published, tuned runs, whose outer settings the commands carry.{equal} A "
            f"range allows for {100 * MARGIN:g} point more or less, and for the error of the step time. The commands "
            "run the budget, not the extra steps."
        )


def _get_measured_score(outcome: Outcome) -> str:
    compared = outcome.candidate.compared
    return compared.outcome if compared and outcome.candidate.is_measured else ""


def _group(outcomes: Sequence[Outcome], get_value: Callable[[Outcome], object]) -> dict[object, str]:
    """Return the labels of the planned outcomes that have each value, leaving out empty values."""
    planned = [each for each in outcomes if each.simulator]
    values = dict.fromkeys(filter(None, map(get_value, planned)))
    return {x: ", ".join(each.row.strategy for each in planned if get_value(each) == x) for x in values}


def describe_replaced_gpu(cluster: Cluster) -> Iterator[str]:
    """Yield what stays the same when the GPU of `cluster` is replaced."""
    gpu, inside = cluster.nodes.accelerator, cluster.network.inside.bandwidth
    assert gpu is not None
    yield f"Only the GPU was changed, to {gpu.name}. The links and the GPUs per node are those of {cluster.name}."
    supported = gpu.nvlink_bandwidth or gpu.pcie_bandwidth
    if supported and supported < inside and cluster.nodes.accelerators > 1:
        yield (
            f"The link within a node has {inside / 1e9:,.0f} GB/s, but this GPU supports {supported / 1e9:,.0f} GB/s, "
            "so the plan is optimistic. Choose a cluster with such links, or set [network.inside] in a cluster file."
        )


def describe_assumptions(job: Job) -> Iterator[str]:
    """Yield the assumptions that hold for all strategies."""
    topology = job.topology
    if job.optimizer == "muon":
        yield "Muon is priced like AdamW. It needs less memory, a little more time per step, and usually fewer steps."
    yield (
        "The inside of a worker is modeled, not executed. Between workers, each strategy's code ran for a few rounds. "
        "Start-up, evaluation, checkpoints and data loading are not included."
    )
    if topology.cluster.nodes.accelerator:
        sent = "gradients in 16 bits and the rest in float32" if job.has_half_gradients else "float32"
        codec = "on the CPUs" if job.has_sites else "at the GPUs' memory bandwidth"
        yield (
            f"Workers send {sent} unless it is compressed. Compression runs {codec}, and a strategy's buffers are "
            "sharded over the GPUs of a worker."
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


def describe_strategy(label: str, strategy: Strategy, steps: int) -> Iterator[str]:
    """Yield the period and the codec of a strategy unless its label has them, and what is assumed about it."""
    capabilities, flags = get_capabilities(strategy), declared_flags(type(strategy))
    if capabilities.exchange.content and "local_after" in flags:
        yield f"{label} is planned in its second phase, local SGD. Its first phase costs as much as allreduce."
    if capabilities.served:
        yield f"{label} needs the hardware of one more worker for each parameter server, which is not counted."
    if rule_of(strategy) is SGD:
        yield f"{label} does not support AdamW with these options, but is priced like the others."
    if (codec := capabilities.exchange.codec) != NONE and "compress" in flags and "compress" not in label:
        yield f"{label} compresses its messages with {codec} (--compress)."
    every = None if "push_every" in flags else capabilities.exchange.round_length  # the notes are about --every
    if isinstance(every, int) and 1 < every <= steps and "every" not in label:
        yield f"{label} synchronizes every {every:,} steps (--every)."
    yield from _describe_rounds(label, strategy, steps)


def _describe_rounds(label: str, strategy: Strategy, steps: int) -> Iterator[str]:
    exchange = get_capabilities(strategy).exchange
    every = None if "push_every" in declared_flags(type(strategy)) else exchange.round_length
    rounds = exchange.rate_rounds(steps)
    if isinstance(every, int) and rounds == "less than one":
        yield f"{label} synchronizes every {every:,} steps, so a run of {steps:,} takes longer than predicted."
    elif isinstance(every, int) and rounds == "few":
        yield f"{label} has only {format_count(steps // every, 'round')}, which may cost much loss. Lower --every."


def describe_model(profile: ModelProfile, layout: WorkerLayout, cluster: Cluster) -> Iterator[str]:
    """Yield what is assumed about experts, long contexts, precision and GPUs that no measurement has checked."""
    if profile.experts:
        yield f"Each of the {profile.experts} experts is assumed to get equally many tokens. Imbalance is not modeled."
    if layout.context > 1:
        yield "Context parallelism is priced as an allgather of keys and values that computation does not hide."
    if layout.dtype == "fp8":
        yield "Only matmuls run in fp8. The cost of scaling is not modeled."
    if profile.trainable_parameters < profile.parameters:
        yield "Frozen weights are priced like the others. Quantization and offloading are not modeled."
    has_blocks = profile.transformer or any(layer.is_block for layer in profile.layers)
    if layout.recomputation == "selective" and not has_blocks:
        yield f"{profile.name} has no repeated blocks, so selective recomputation has no effect."
    if (gpu := cluster.nodes.accelerator) and gpu.name.startswith(("B200", "MI300", "RTX 5")):
        yield f"No measurement on the {gpu.name} has checked the efficiencies, which are those of older NVIDIA GPUs."


def describe_connections(job: Job) -> Iterator[str]:
    """Yield how the transport fills a long link."""
    chosen, needed = job.count_connections()
    if not chosen or job.relay:
        return
    text = (
        "Between sites our transport replaces NCCL and Gloo's collectives. A TCP connection carries 4 MB per round trip"
    )
    most = min(MAX_CONNECTIONS, -(-SITE_CONNECTIONS // job.topology.size))
    if needed > most:
        yield f"{text}, which even {most} per process cannot fill this link with. Enlarge the TCP buffers."
    elif needed > chosen:
        yield f"{text}, so each process needs {needed} to each site ({CONNECTIONS}). Packet loss is not modeled."
    else:
        yield f"{text}, and each process opens {min(chosen, most)} to each site. Packet loss is not modeled."


def describe_placeholders(job: Job) -> Iterator[str]:
    """Yield what the user must fill in before the commands run."""
    missing = []
    if job.data is None:
        missing.append(f"{DATA} (--data, or data= in Python)")
    if job.model == MODEL:
        missing.append(MODEL)
    if job.coordinator is None and job.has_sites:
        missing.append(f"{COORDINATOR} (--coordinator, or coordinator=)")
    if missing:
        yield f"The commands have placeholders for you to fill in: {', '.join(missing)}."


def describe_relay(job: Job) -> Iterator[str]:
    """Yield what the times assume about a coordinator that relays."""
    if job.relay is None:
        return
    topology = job.topology
    left = job.relay.limit(topology.link, topology.workers, topology.ends)
    place = "at one of the sites, whose link it shares (see --coordinator-bandwidth)"
    if job.relay.bandwidth is not None:
        place = f"on a link of its own, with {format_bit_rate(job.relay.bandwidth)}"
    yield (
        f"The coordinator is {place}. It receives and sends {2 * (topology.workers - 1)} updates per round, at up to "
        f"{format_bit_rate(RELAY_CAPACITY)} on one core. That leaves each worker an effective "
        f"{format_bit_rate(left.bandwidth)}. The latency is that from a site to the coordinator, as "
        "`anabranch doctor --join` measures it."
    )
    if job.relay.bandwidth is None and topology.workers > 2:
        yield f"Set {CENTRAL_SITE}=1 for the site on the coordinator's machine, so that it averages for all."
