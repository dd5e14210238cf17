"""The rule by which `auto` chooses its settings, and the outer settings that suit a run. All functions are pure.

The rule takes the settings with the highest predicted speed-up over one site. That is the product of two factors.

- M sites need M / (1 + (M - 1) x) times fewer steps, where x is the share of an added site's work that is wasted. It
  grows with the period, the delay and the coarseness of the codec, and falls with the length of the run.
- A step takes longer by the processor time of the rounds, and by any part of a round that the delay does not hide.

The constants of x are fitted to small transformers in runs of 160 to 1,200 steps, with Muon on two and four sites, and
with AdamW on two. They rank settings, and promise no speed-up: a batch that is already large gains less.
`benchmarks/sites/auto_rule.py` compares the result with settings found by hand.

If the sites split each batch, their steps are up to M times as short, and they need 1 + (M - 1) x times as many for the
same loss. That x has constants of its own, fitted to runs of about 300 steps on two, four and eight sites with Muon and
AdamW. Two sites waste little up to a period of four steps, and more sites only up to a shorter one.

Such sites can instead average their gradients in every step. That wastes nothing, or little with four bits per value,
but at most the last backward pass hides the round. They take the finest codec that it nearly hides. They begin
that way, since only then do they all have one state of the optimizer. Only such steps give one site's result by
construction, so they are kept even if they take a little longer than local ones. A job that has named no strategy
never leaves them, and takes no codec that is coarser than its own arithmetic.

An outer momentum μ sums the updates of about 1 / (1 - μ) rounds. The published 0.9 suits many hundreds of long rounds.
In a shorter run it keeps pushing in outdated directions, and with a short period it compounds the inner momentum. So
that horizon grows with both the number of rounds and the period, up to the published one. The rate meanwhile falls from
1, which is plain averaging, to the best of Charles et al. 2025 (arXiv 2503.09799) for the number of sites. With
`carry` and Adam, short periods get plain averaging, unless the run is long enough for the published values.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import product
from typing import Any, NamedTuple

import torch

from anabranch.comm.compression import NONE, make_codec
from anabranch.optim.settings import ADAMS

PUBLISHED_MOMENTUM = 0.9
ASSUMED_BYTES_PER_SECOND = 2.5e6  # while no second site has been measured
NEAR_BYTES_PER_SECOND = 100e6  # assumed in its place if the round trip is that of a local network
_NEAR_SECONDS = 0.005
_ASSUMED_STEP_SECONDS = 1.0
_PUBLISHED_RATES = {8: 0.8, 2: 0.6, 1: 0.4}  # by the least number of sites
_PUBLISHED_PERIOD = 30
_LEAST_ROUNDS = 40
_SHORTEST_PERIOD = 8
_ROUNDS_WITHOUT_MOMENTUM = 20
_HORIZON_PER_ROUND = 0.01
_PLAIN_ADAMS = ("adam", "adamw")
_LONGEST_PLAIN_PERIOD = 48  # the longest at which we have seen Adam do better without an outer momentum
# The mean of several sites' updates is less noisy and shorter than each, so some optimizers gain from a longer step.
# At a rate of 2, a direction that all sites minimize within a round would oscillate for ever. Adam stays at 1.
# A lower rate gains a little if its own rate is high, but otherwise makes two sites learn more slowly than one.
_RATE_EXPONENT = 0.35
_MAX_RATES = {"muon": 1.7, "sgd": 1.3}

_COUNTS = (1, 2, 3, 4, 5, 6, 8, 10, 12, 16, 20, 24, 32, 40, 48, 64, 96, 128, 192, 256, 384, 512, 1024, 2048)
_CODECS = ("fp4", "1bit")
_EXACT_CODECS = (NONE, "bf16", "int8", "fp4")
_HALF_CODECS = (NONE, "bf16", "int8")  # They are about as fine as the rounding of half precision.
_EXACT_CODEC_LOSS = 0.015  # of the efficiency, with four bits per value on two to eight sites
_EXACT_MUON_LOSS = 0.2  # in its place with Muon, as measured on eight sites
_FINE_CODEC_LOSS = 0.01  # keeps a codec of eight bits out unless it saves some time
_EXACT_ALLOWANCE = 1.15  # Exact steps may take this much longer than local ones.
_LEAST_CODEC_SAVING = 0.03  # of a step, in waiting for the link. A codec changes the result, so less is not worth it.
_LEAST_COARSE_SAVING = 0.07  # in its place for four bits, which change the result more and take longer to encode
_LEAST_SAVED_SECONDS = 0.005  # Less is lost in the time that the threads need.
_TRIAL_ROUNDS = 6  # until the sites have measured their link, and have agreed on local steps
_TRIAL_SHARE = 0.05  # of the run, which those may cost
_NEGLIGIBLE_SECONDS = 0.02
_CHEAP_NEAR_SECONDS = 0.1  # If a near link is in fact as slow as Wi-Fi, such a round takes two seconds.
# Sites with different data keep exact steps while a round takes at most these seconds, or as long as this many steps.
_BEARABLE_SECONDS = 0.5
_BEARABLE_STEPS = 4
_MIN_ROUNDS = 4
_FITTED_STEPS = 240
_FADING_STEPS = 8  # in which training makes up for the error of one merge
_BATCH_ODDS = 0.05
WASTE_OF_BATCH = _BATCH_ODDS / (1 + _BATCH_ODDS)
"""The part of x that data parallelism has too, since a larger batch learns less from each example."""
_ADAM_BATCH_WASTE = 0.25  # In a short run, Adam gains less from a larger batch than Muon, also with allreduce.
_SPLIT_FITTED_STEPS = 300
_SPLIT_LEAST_WASTE = 0.02
_SPLIT_WASTE_PER_STEP = 0.01  # of the period, for two sites
_SPLIT_CHEAP_STEPS = 8  # Over the number of sites, this many steps of a period waste only half as much.
_SPLIT_SIGN_WASTE = {"muon": 0.03}  # of one bit per value, beside the longer period that its residual amounts to
# Whole runs on four and eight sites have wasted about this many times the fit of the shortest period.
_WHOLE_RUN_WASTE = 3
_ASSUMED_STEPS = 1000  # of a loop whose length is unknown
_LONG_RUN_STEPS = 10_000  # Nothing is known to improve beyond this.
_MARGIN = 1.1  # Rounds vary, and a short one does not make up for a long one.
# The time that a round takes from training. On a CPU, the codec and TLS also compete with the steps.
_SECONDS_PER_ROUND = 12e-3
_SECONDS_PER_VALUE = 8e-9
_OVERLAPPED_SECONDS_PER_VALUE = 1.5e-9  # in its place, and without those below, if the backward pass hides the rest
_CODEC_SECONDS_PER_VALUE = 12e-9
_SECONDS_PER_BYTE = 8e-9
_COORDINATOR_SECONDS = 0.3e-3  # for each process and other site, from `benchmarks/sites/coordinator_load.py`
_COORDINATOR_SHARE = 0.5  # The rest of its one core is for the heartbeats and for newcomers.
_PROBE_BYTES = 128 << 10
_MIN_PROBE_FRAGMENTS = 4
_MAX_PROBE_FRAGMENTS = 256


class Choice(NamedTuple):
    """The settings of `streaming-diloco` with `carry`, under the names of their options.

    A period of 0 stands for `allreduce`, which takes no local steps.
    """

    every: int
    fragments: int
    delay: int
    compress: str
    outer_learning_rate: float = 1.0
    outer_momentum: float = 0.0

    @property
    def is_exact(self) -> bool:
        """Whether the sites average their gradients in every step."""
        return not self.every

    @property
    def round_steps(self) -> float:
        """The mean number of steps from one round to the next."""
        return max(1, self.every) / self.fragments

    @property
    def flags(self) -> str:
        """The strategy with these settings, as it is written after `--strategy`."""
        if self.is_exact:
            return f"allreduce --compress {self.compress}"
        words = [f"--{name.replace('_', '-')} {value}".removesuffix(".0") for name, value in self._asdict().items()]
        return " ".join(["streaming-diloco", "--carry", *words])

    def summarize(self, *, is_split: bool) -> str:
        """Return the kind of steps without any flags, and for split batches its meaning for the result."""
        if self.is_exact and self.compress == "none":
            return "exact steps, which give the result of one machine" if is_split else "exact steps"
        period = "after each" if self.every == 1 else f"every {self.every:,} steps"
        local = f"local steps, which the sites merge {period}"
        kind = f"exact steps with compressed gradients ({self.compress})" if self.is_exact else local
        return f"{kind}. The result is close to that of one machine" if is_split else kind


class Conditions(NamedTuple):
    """The facts on which the choice depends.

    Attributes:
        weights: Number of trained weights.
        sites: Number of sites.
        step_seconds: Time of a step at the slowest site.
        latency: Seconds that a round takes apart from its bytes.
        bytes_per_second: Rate at which the slowest site sends in a round.
        steps: Length of the run, or 0 if it is unknown.
        optimizer: Name of the inner optimizer, or "" if it is unknown.
        processes: Number of processes that share the work of a round in the smallest site.
        is_on_cpu: Whether the steps run on the processors that also compress and send.
        all_processes: Number of processes of all sites, each of which the coordinator serves in every round.
        is_split: Whether the sites divide one batch. A factor on the inner rate then replaces the outer settings.
        work_scale: The measured processor time of a round, over the one that is assumed for a typical machine.
        may_be_exact: Whether the sites have the same weights and optimizer state, as exact steps need.
        must_be_exact: Whether the optimizer cannot take local steps.
        has_different_data: Whether the sites split different data, on which local steps may pull apart.
        overlap_seconds: The time of sending that the backward pass of an exact step hides, or 0 if it hides none.
        codecs: Those from which exact steps may choose, the finest first.
        has_center: Whether the coordinator's own site averages all chunks, so that its link limits a round.
    """

    weights: int
    sites: int
    step_seconds: float
    latency: float
    bytes_per_second: float
    steps: int = 0
    optimizer: str = ""
    processes: int = 1
    is_on_cpu: bool = False
    all_processes: int = 0
    is_split: bool = False
    work_scale: float = 1.0
    may_be_exact: bool = False
    must_be_exact: bool = False
    has_different_data: bool = False
    overlap_seconds: float = 0.0
    codecs: tuple[str, ...] = _EXACT_CODECS
    has_center: bool = False

    def count_bytes(self, choice: Choice) -> float:
        """Return the most bytes that a site sends in a round."""
        if self.has_center:
            return (self.sites - 1) * count_round_bytes(self.weights, 2, choice)
        return count_round_bytes(self.weights, self.sites, choice)

    def keeping_result(self, *, is_half: bool) -> "Conditions":
        """Return these conditions for a job that must end as one machine would, on which it `is_half` precision."""
        return self._replace(must_be_exact=True, codecs=_HALF_CODECS if is_half else (NONE,))

    def for_auto(self, *, must_be_exact: bool) -> "Conditions":
        """Return these conditions for a job whose user accepts a close result."""
        return self._replace(must_be_exact=must_be_exact, codecs=_EXACT_CODECS)


def choose(conditions: Conditions, given: Mapping[str, Any] | None = None) -> Choice:
    """Return the best settings for the `conditions`, among those that have the `given` values.

    A lone site gets the schedule of two, so that another can join it at any time.

    Example:
        >>> choose(Conditions(10**7, 2, step_seconds=1.0, latency=0.1, bytes_per_second=2.5e6, steps=1000))[:4]
        (4, 3, 1, 'fp4')
    """
    given = given or {}
    shared = conditions._replace(sites=max(2, conditions.sites))
    candidates = [*_iter_candidates(shared, given)]
    preferred = _list_affordable(shared, candidates) or _list_bearable(shared, given)
    best = max(preferred or candidates, key=partial(predict_speed_up, shared))
    if best.is_exact:
        return best
    sites = 1 if conditions.is_split else conditions.sites
    return with_outer_settings(best, sites, conditions.steps, conditions.optimizer, given)


def list_exact(conditions: Conditions, given: Mapping[str, Any]) -> list[Choice]:
    """Return the settings for exact steps that the `conditions` and the `given` values allow, the most exact first."""
    harmless = [name for name in conditions.codecs if _is_harmless(name, conditions)]
    choices = [Choice(0, 1, 0, name) for name in ([given["compress"]] if "compress" in given else harmless)]
    if conditions.must_be_exact:
        return choices
    is_allowed = conditions.may_be_exact and conditions.is_split and given.keys() <= {"compress"}
    return [each for each in choices if is_allowed and _count_bytes_per_value(each.compress) >= 0.5]


def _list_affordable(conditions: Conditions, candidates: Sequence[Choice]) -> list[Choice]:
    """Return the most exact of the `candidates` that is nearly as fast as local steps, if there is any."""
    exact = [each for each in candidates if each.is_exact and _is_harmless(each.compress, conditions)]
    if not exact:
        return []
    local = [each for each in candidates if not each.is_exact]
    rival = max(local or candidates, key=partial(predict_speed_up, conditions))
    longest = _EXACT_ALLOWANCE * predict_step_seconds(conditions, rival)
    affordable = [each for each in exact if predict_step_seconds(conditions, each) <= longest]
    if not affordable:
        return []
    slack = _LEAST_CODEC_SAVING * conditions.step_seconds
    wait = predict_wait(conditions, affordable[0]) + slack
    if conditions.overlap_seconds:  # A codec that the backward pass hides costs no time at all.
        wait = _predict_least_wait(conditions, affordable) + max(slack, _LEAST_SAVED_SECONDS)
    return [each for each in exact if predict_wait(conditions, each) <= wait][:1]


def _predict_least_wait(conditions: Conditions, choices: Sequence[Choice]) -> float:
    """Return the shortest wait of the exact `choices`, without a codec below eight bits that saves little."""
    least = predict_wait(conditions, choices[-1])
    fine = [predict_wait(conditions, each) for each in choices if _count_bytes_per_value(each.compress) >= 1]
    is_fine_enough = fine and fine[-1] <= least + _LEAST_COARSE_SAVING * conditions.step_seconds
    return fine[-1] if is_fine_enough else least


def _is_harmless(compress: str, conditions: Conditions) -> bool:
    return _predict_codec_loss(compress, conditions.optimizer) <= _EXACT_CODEC_LOSS


def _list_bearable(conditions: Conditions, given: Mapping[str, Any]) -> list[Choice]:
    """Return the exact steps that sites with different data should keep, although local ones would be faster."""
    if not conditions.has_different_data:
        return []
    longest = conditions.step_seconds + max(_BEARABLE_SECONDS, _BEARABLE_STEPS * conditions.step_seconds)
    return [each for each in list_exact(conditions, given) if predict_step_seconds(conditions, each) <= longest]


def guess_link(conditions: Conditions, round_trip: float) -> Conditions:
    """Return the `conditions` that a lone site expects with a second one, of which it knows only the `round_trip`."""
    return conditions._replace(
        sites=2,
        step_seconds=conditions.step_seconds or _ASSUMED_STEP_SECONDS,
        latency=round_trip,
        bytes_per_second=NEAR_BYTES_PER_SECOND if round_trip < _NEAR_SECONDS else ASSUMED_BYTES_PER_SECOND,
    )


def choose_trial(guess: Conditions, given: Mapping[str, Any]) -> Choice | None:
    """Return the exact steps with which to measure a link, or None if by a `guess` of it they would cost too much.

    A near link probably needs no codec later, so the trial has none either if that is cheap. Large gradients get the
    strongest codec that does the optimizer no harm, which for Muon is not `fp4`.
    """
    if not (choices := list_exact(guess, given)):
        return None
    seconds = _CHEAP_NEAR_SECONDS if guess.latency < _NEAR_SECONDS else _NEGLIGIBLE_SECONDS
    for each in choices:
        if count_round_bytes(guess.weights, 2, each) < seconds * guess.bytes_per_second:
            return each
    budget = _TRIAL_SHARE * (guess.steps or _ASSUMED_STEPS) * guess.step_seconds
    return choices[-1] if guess.must_be_exact or predict_trial_wait(guess, choices[-1]) < budget else None


def predict_trial_wait(conditions: Conditions, trial: Choice) -> float:
    """Return the seconds for which sites wait in all rounds of the settings with which they measure their link."""
    return _TRIAL_ROUNDS * predict_wait(conditions, trial)


def choose_probe(weights: int, given: Mapping[str, Any]) -> Choice:
    """Return the settings for the first rounds, whose messages measure a fast link and do not block a slow one."""
    compress = given.get("compress", _CODECS[0])
    delay = given.get("delay", 1)
    interval = max(1, delay)
    wanted = math.ceil(weights * _count_bytes_per_value(compress) / _PROBE_BYTES)
    wanted = min(max(wanted, _MIN_PROBE_FRAGMENTS), _MAX_PROBE_FRAGMENTS, weights)
    if "every" in given:  # Whatever the period is, the first rounds must come soon.
        wanted = min(given["every"] // interval, _MAX_PROBE_FRAGMENTS, weights)
    fragments = given.get("fragments", max(1, wanted))
    return with_outer_settings(
        Choice(given.get("every", fragments * interval), fragments, delay, compress), 1, 0, "", given
    )


def _iter_candidates(conditions: Conditions, given: Mapping[str, Any]) -> Iterator[Choice]:
    yield from list_exact(conditions, given)
    if conditions.must_be_exact:
        return
    shortest = given.get("fragments", 1) * max(1, given.get("delay", 1))
    longest = max(shortest, (conditions.steps or _ASSUMED_STEPS) // _MIN_ROUNDS)
    ranges: dict[str, Any] = {
        "every": [shortest * count for count in _COUNTS if shortest * count <= longest],
        "fragments": [count for count in _COUNTS if count <= conditions.weights],
        "compress": _CODECS,
    }
    for every, fragments, compress in product(*([given[name]] if name in given else x for name, x in ranges.items())):
        for delay in [given["delay"]] if "delay" in given else (0, *_COUNTS):
            if fragments * max(1, delay) > every:
                break
            yield (choice := Choice(every, fragments, delay, compress))
            if not predict_wait(conditions, choice):
                break


@lru_cache
def _count_bytes_per_value(compress: str) -> float:
    codec = make_codec(compress)
    values = 1 << 16
    return codec.size(values, torch.float32) / values if codec else torch.float32.itemsize


def count_round_bytes(weights: int, sites: int, choice: Choice) -> float:
    """Return the bytes that each of that many `sites` sends in a round, on average."""
    return 2 * (sites - 1) / sites * weights / choice.fragments * _count_bytes_per_value(choice.compress)


def predict_serving(sites: int, processes: int) -> float:
    """Return the coordinator's processor time for a round of that many `sites`, with that many `processes` in all."""
    return _COORDINATOR_SECONDS * processes * (sites - 1)


def predict_wait(conditions: Conditions, choice: Choice) -> float:
    """Return the seconds for which training waits for each round."""
    sending = conditions.count_bytes(choice) / conditions.bytes_per_second
    if choice.is_exact:
        sending = max(0.0, sending - conditions.overlap_seconds / _MARGIN)
    serving = predict_serving(conditions.sites, conditions.all_processes) / _COORDINATOR_SHARE
    return max(0.0, _MARGIN * max(conditions.latency + sending, serving) - choice.delay * conditions.step_seconds)


def predict_work(conditions: Conditions, choice: Choice) -> float:
    """Return the seconds of processor time that each round takes from training."""
    per_value = _SECONDS_PER_VALUE
    if choice.is_exact and conditions.overlap_seconds:
        per_value = _OVERLAPPED_SECONDS_PER_VALUE
    elif conditions.is_on_cpu:
        per_value += _SECONDS_PER_BYTE * _count_bytes_per_value(choice.compress)
        per_value += 0.0 if choice.compress == NONE else _CODEC_SECONDS_PER_VALUE
    assumed = _SECONDS_PER_ROUND + per_value * conditions.weights / choice.fragments / conditions.processes
    return conditions.work_scale * assumed


def predict_step_seconds(conditions: Conditions, choice: Choice) -> float:
    """Return the mean time of a step, with its share of the rounds and of the last one, which sends all weights."""
    work = predict_work(conditions, choice)
    if choice.is_exact:
        return conditions.step_seconds + work + predict_wait(conditions, choice) / _MARGIN
    rounds = (work + predict_wait(conditions, choice)) * choice.fragments / choice.every
    last = predict_wait(conditions, Choice(1, 1, 0, choice.compress))
    return conditions.step_seconds + rounds + last / (conditions.steps or _ASSUMED_STEPS)


def _compute_shortness(conditions: Conditions) -> float:
    """Return 1 for a run as short as the shortest that were fitted, and less for a longer one."""
    return _FITTED_STEPS / min(max(conditions.steps or _ASSUMED_STEPS, _FITTED_STEPS), _LONG_RUN_STEPS)


def _predict_codec_loss(compress: str, optimizer: str) -> float:
    """Return the share of their efficiency that exact steps lose to the codec `compress`."""
    if compress == NONE:
        return 0.0
    if _count_bytes_per_value(compress) >= 1:
        return _FINE_CODEC_LOSS
    return _EXACT_MUON_LOSS if optimizer == "muon" else _EXACT_CODEC_LOSS


def predict_waste(conditions: Conditions, choice: Choice) -> float:
    """Return the share of an added site's work that is wasted, of which `WASTE_OF_BATCH` is not due to the merges."""
    if choice.is_exact:
        return _predict_codec_loss(choice.compress, conditions.optimizer) / max(1, conditions.sites - 1)
    period = choice.every
    waste = _predict_delay_waste(conditions, choice)
    is_coarse = _count_bytes_per_value(choice.compress) < 0.5
    if is_coarse:
        # Much of an update waits in the residual for a round, and a run of few rounds never makes up for that.
        period = 2 * period + (0 if conditions.sites == 2 or conditions.is_split else 2)
        waste += 0.01 + 7 * min(1, max(0, choice.every - _FADING_STEPS) / (conditions.steps or _ASSUMED_STEPS))
    if conditions.is_split:
        waste -= _predict_delay_waste(
            conditions, choice._replace(delay=min(choice.delay, 1))
        )  # The fit had a delay of 1.
        waste += _SPLIT_SIGN_WASTE.get(conditions.optimizer, 0.0) if is_coarse else 0.0
        return waste + _predict_split_waste(conditions, period)
    odds = _BATCH_ODDS + 0.05 * math.pow(period * _compute_shortness(conditions), 0.9)
    return waste + odds / (1 + odds)


def predict_run_waste(conditions: Conditions, choice: Choice) -> float:
    """Return the waste of a whole run with split batches, which compares local steps fairly with exact ones."""
    waste = predict_waste(conditions, choice)
    if conditions.sites <= 2 or choice.is_exact:
        return waste
    # As a factor on a long period or delay too, it would keep exact steps on a link that is far too slow for them.
    return waste + (_WHOLE_RUN_WASTE - 1) * _predict_split_waste(conditions, 1)


def _predict_split_waste(conditions: Conditions, period: int) -> float:
    """Return the part of the waste of split batches that is due to the `period`."""
    steps = min(max(conditions.steps or _ASSUMED_STEPS, _FITTED_STEPS), _LONG_RUN_STEPS)
    scaled = period * math.sqrt(_SPLIT_FITTED_STEPS / steps)
    sites = max(2, conditions.sites)
    costly = scaled - min(scaled, _SPLIT_CHEAP_STEPS / sites) / 2
    return _SPLIT_LEAST_WASTE + _SPLIT_WASTE_PER_STEP * math.sqrt(sites / 2) * costly


def _predict_delay_waste(conditions: Conditions, choice: Choice) -> float:
    """Return the part of the waste that is due to the delay.

    During the delay, a site undoes some of its own noise, which the merge then removes a second time. That error fades
    in a long period, and builds up if the fragment is sent again at once. With Muon, the period matters much less.
    """
    scale = math.sqrt(_compute_shortness(conditions))
    odds = 0.03 * scale * math.pow(choice.delay, 1.8)
    build_up = 0.0
    if choice.delay and conditions.optimizer != "muon":
        odds *= min(1, _FADING_STEPS / choice.every)
        build_up = 0.2 * scale * (choice.delay - 1) * (choice.delay / choice.every) ** 2
    return odds / (1 + odds) + build_up


def predict_speed_up(conditions: Conditions, choice: Choice, worth: float | None = None) -> float:
    """Return how many times as fast as one of them the sites reach a loss.

    `worth` is the sum of their batches over the batch of that one. Default: they are equal.
    """
    worth = worth or conditions.sites
    waste = (predict_run_waste if conditions.may_be_exact else predict_waste)(conditions, choice)
    # A plan leaves this out, since it has a law for the size of the batch.
    if conditions.optimizer in _PLAIN_ADAMS and not conditions.is_split:
        waste += _ADAM_BATCH_WASTE * math.sqrt(_compute_shortness(conditions))
    fewer_steps = worth / (1 + (worth - 1) * waste)
    return fewer_steps * conditions.step_seconds / predict_step_seconds(conditions, choice)


def with_outer_settings(choice: Choice, sites: int, steps: int, optimizer: str, given: Mapping[str, Any]) -> Choice:
    """Return `choice` with the outer settings for its schedule, unless they are `given`. See `Conditions`."""
    # SGD has its own high momentum, and an outer one is unstable if the updates are late or coarse.
    is_timely = 4 * choice.delay <= choice.every and _count_bytes_per_value(choice.compress) >= 0.5
    momentum = 0.0
    if is_timely and sites > 1 and optimizer in ADAMS and "outer_learning_rate" not in given:
        momentum = choose_outer_settings(steps // choice.every, sites, choice.every)[1]
    if optimizer in _PLAIN_ADAMS and choice.every <= _LONGEST_PLAIN_PERIOD and momentum < PUBLISHED_MOMENTUM:
        momentum = 0.0
    momentum = given.get("outer_momentum", momentum)
    rate = _choose_outer_rate(momentum, sites)
    if choice.delay <= 2 or is_timely:
        longest = min(sites**_RATE_EXPONENT, _MAX_RATES.get(optimizer, 1))
        rate += (longest - 1) * (1 - momentum / PUBLISHED_MOMENTUM) ** 2
    return choice._replace(
        outer_learning_rate=given.get("outer_learning_rate", round(rate, 2)), outer_momentum=momentum
    )


def choose_period(steps: int, fragments: int | None, delay: int | None) -> int:
    """Return the longest period that gives a run of DiLoCo with that many `steps` enough rounds."""
    return max(steps // _LEAST_ROUNDS, _SHORTEST_PERIOD, (fragments or 1) * (delay or 1), (delay or 0) + 1)


def get_published_rate(sites: int) -> float:
    """Return the best outer learning rate of Charles et al. 2025, which goes with `PUBLISHED_MOMENTUM`."""
    return next(rate for least, rate in _PUBLISHED_RATES.items() if sites >= least)


def choose_outer_settings(rounds: int, sites: int, every: int = _PUBLISHED_PERIOD) -> tuple[float, float]:
    """Return the outer learning rate and the outer momentum of DiLoCo, for `rounds` of `every` steps.

    Example:
        >>> [choose_outer_settings(rounds, sites=2) for rounds in (10, 50, 5000)]
        [(1.0, 0.0), (0.9, 0.23), (0.6, 0.9)]
        >>> choose_outer_settings(5000, sites=2, every=2)
        (0.93, 0.17)
    """
    by_rounds = _HORIZON_PER_ROUND * max(0, rounds - _ROUNDS_WITHOUT_MOMENTUM)
    by_period = max(every / 10, (every / 10) ** 2)  # The published period gets the published horizon.
    momentum = min(PUBLISHED_MOMENTUM, 1 - 1 / (1 + min(by_rounds, by_period)))
    return round(_choose_outer_rate(momentum, sites), 2), round(momentum, 2)


def _choose_outer_rate(momentum: float, sites: int) -> float:
    return 1 - (1 - get_published_rate(sites)) * momentum / PUBLISHED_MOMENTUM
