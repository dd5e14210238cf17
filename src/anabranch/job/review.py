"""The measurements of a job's rounds, and the decision when its settings should be chosen again.

A gradient that leaves during the backward pass shows only that the link keeps up. So the sites measure their link with
a few rounds that send at the step. They do that again if they begin to wait longer, and otherwise only rarely.
"""

import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from anabranch.comm.compression import NONE
from anabranch.sites import (
    Arrival,
)
from anabranch.strategies.sync.choice import (
    ASSUMED_BYTES_PER_SECOND,
    Choice,
    Conditions,
    choose,
    count_round_bytes,
    predict_speed_up,
    predict_wait,
    predict_work,
)

# Exact steps cannot return, so they end only when they have cost this share of the run, or these seconds.
_REGRET_SHARE = 0.005
_MAX_REGRET_SECONDS = 60.0
# They end before the steps have been timed if each waits this long, and local ones would be this much faster.
_CLEAR_WAIT_SECONDS = 0.5
_CLEAR_GAIN = 1.5
_HANDLING_SECONDS = 0.005  # in which the threads at both ends pass on a message of any size
PACKET_BYTES = 1500  # A smaller message arrives no sooner, so its time says little about the bandwidth.
_FIRST_SAMPLES = 3
RECENT_SAMPLES = 5
_RECENT_SECONDS = 2.0  # A shorter disturbance changes nothing.
_REVIEW_SAMPLES = 16
_MAX_SAMPLES = 512
_URGENT_GAIN = 1.12
_LEAST_GAIN = 1.03
_RATE_MARGIN = 2  # Small messages make a link seem faster, so without it the codecs would alternate.
_OVERLAPPED_MARGIN = 1.3  # the least such margin, once there is a choice, if the backward pass hides the rounds
_TIMING_ERROR = 0.02  # seconds by which the sending of a round may seem too short
_TELLING_SECONDS = 0.05  # Two rounds that have each sent for this long measure a link.
_RECENT_OVERLAPS = 8
_LONGER_WAIT = 0.05  # of a step. Sites that wait this much longer than expected measure their link again.
_HIDDEN_ROUNDS = 256  # after which sites with a codec look whether their link has become faster
_SMALLER = 0.8


class Sample(NamedTuple):
    """The part of the `Conditions` that one round shows."""

    step_seconds: float
    latency: float
    bytes_per_second: float


def measure_round(
    arrivals: Sequence[Arrival], sent: float, *, is_relayed: bool, has_center: bool = False
) -> Sample | None:
    """Return what the `arrivals` tell of the round before them, in which the busiest site has `sent` that many bytes.

    An exact step without overlap waits for all of its round's processor time, which is no fault of the link.
    """
    # The site that began last has waited for nobody.
    total = min(each.round_seconds for each in arrivals)
    step_seconds = max(each.step_seconds for each in arrivals)
    if total <= 0 or step_seconds <= 0:
        return None
    if not sent:
        return Sample(step_seconds, total, ASSUMED_BYTES_PER_SECOND)
    one_way = sum(sorted(each.round_trip for each in arrivals)[-2:]) / 2
    vote = max(one_way, min(each.vote_seconds for each in arrivals))
    # More than two sites send the mean back, and Gloo sends only what its receiver has asked for.
    crossings = 1 + (len(arrivals) > 2) + (not is_relayed)
    trip = max(each.round_trip for each in arrivals) / 2 if has_center else one_way  # The data pass only one link.
    fixed = vote + crossings * (trip + _HANDLING_SECONDS)
    work = max(each.work_seconds if each.is_gradient and not each.overlap_seconds else 0.0 for each in arrivals)
    total = max(total - work, min(total, fixed))
    sending = max(total - fixed, total / 20)
    sending *= min(1, sent / PACKET_BYTES)
    return Sample(step_seconds, max(0.0, total - sending), sent / sending)


def estimate_round_trip(*answer_seconds: float) -> float:
    """Return the network's round trip between sites that the coordinator answers in those times.

    Even on loopback, the threads at both ends take some milliseconds, which must not make a link seem distant.
    """
    return sum(max(0.0, each - _HANDLING_SECONDS) for each in answer_seconds)


class Review:
    """The decision when to choose again, from the samples since the last change. The `given` options stay fixed.

    Attributes:
        conditions: Those of the last decision.
    """

    def __init__(self, conditions: Conditions, given: Mapping[str, Any]) -> None:
        self.conditions = conditions
        self._given = given
        self._samples = deque[Sample](maxlen=_MAX_SAMPLES)
        self._work_scales = deque[float](maxlen=_REVIEW_SAMPLES)
        self._overlaps = deque[float](maxlen=_RECENT_OVERLAPS)
        self._waits = list[float]()  # in the rounds that have left early since the last decision
        self.restart(conditions.sites, conditions.processes, conditions.all_processes)

    def restart(self, sites: int, processes: int, all_processes: int = 0) -> None:
        """Choose as soon as some rounds of these new sites have been measured."""
        self.conditions = self.conditions._replace(sites=sites, processes=processes, all_processes=all_processes)
        self.has_chosen = False
        self._patience = _REVIEW_SAMPLES
        self._sent = 0.0  # bytes in each round before the last decision
        self._hidden_latency = 0.0
        self._regret = 0.0  # the seconds that local steps would have saved since exact ones were last better
        self._is_due = False  # whether the link must be measured again
        self._usual_wait = 0.0  # one that a measurement has not shortened
        self._samples.clear()
        self._waits.clear()

    @property
    def is_measuring(self) -> bool:
        """Whether a decision waits for samples, which only rounds that send at the step give."""
        return not self.has_chosen or self._is_due or self._regret > 0

    def add_overlap(self, seconds: float) -> None:
        """Take the time of sending that the last backward pass could hide at all sites."""
        self._overlaps.append(seconds)
        self.conditions = self.conditions._replace(overlap_seconds=statistics.median_high(self._overlaps))

    def add_wait(self, seconds: float, current: Choice) -> None:
        """Take the wait for a round with the `current` choice, whose gradients have left during the backward pass."""
        conditions = self.conditions
        self._waits.append(seconds)
        if self.is_measuring or len(self._waits) < (count := self._count_recent(conditions.step_seconds)):
            return
        wait = statistics.median_low(self._waits[-count:])
        self._usual_wait = min(self._usual_wait, wait)
        expected = max(predict_wait(conditions, current), self._usual_wait)
        is_slower = wait > expected + max(_LONGER_WAIT * conditions.step_seconds, _TIMING_ERROR)
        is_old = len(self._waits) >= max(_HIDDEN_ROUNDS, count)
        if is_slower or (is_old and current.compress != NONE and "compress" not in self._given):
            self._is_due = True
            self._usual_wait = wait
            self._sent = 0.0
            self._samples.clear()
        if is_slower or is_old:
            self._waits.clear()

    def _count_recent(self, round_seconds: float) -> int:
        return max(RECENT_SAMPLES, min(round(_RECENT_SECONDS / round_seconds), _MAX_SAMPLES // 4))

    def _predict_sending(self, bytes_per_second: float, current: Choice) -> float:
        return self.conditions.count_bytes(current) / bytes_per_second

    def add_work(self, seconds: float, current: Choice) -> None:
        """Take the processor time of a round with the `current` choice."""
        self._work_scales.append(seconds / predict_work(self.conditions._replace(work_scale=1.0), current))

    def add(self, sample: Sample, current: Choice) -> Choice | None:
        """Take the `sample` of a round with the `current` choice. Return the choice to make now, if any."""
        samples = self._samples
        samples.append(sample)
        if self.is_measuring:
            sending = min(self._predict_sending(each.bytes_per_second, current) for each in samples)
            is_telling = self.conditions.overlap_seconds and sending >= _TELLING_SECONDS
            if len(samples) < (2 if is_telling else _FIRST_SAMPLES):
                return None
            return self._decide(samples, current, _LEAST_GAIN if self._is_due else 0.0)
        count = self._count_recent(max(sample.step_seconds * current.round_steps, sample.latency))
        if len(samples) < count:
            return None
        recent = list(samples)[-count:]
        if predict_speed_up(self._summarize(recent, current), current) * _URGENT_GAIN < predict_speed_up(
            self.conditions, current
        ):
            # If a bolder choice keeps failing, it is tried ever more rarely.
            self._patience = min(2 * self._patience, _MAX_SAMPLES)
            return self._decide(recent, current, _LEAST_GAIN)
        return self._decide(samples, current, _LEAST_GAIN) if len(samples) >= max(self._patience, 3 * count) else None

    def hurry(self, sample: Sample, current: Choice) -> Choice | None:
        """Return local steps if an early `sample` of the `current` exact ones shows that any such are far too slow.

        The sample does not help to choose a codec, since the first rounds also touch their memory for the first time.
        """
        conditions = self._summarize([sample], current)
        exact = choose(conditions._replace(must_be_exact=True), self._given)
        if predict_wait(conditions, exact) < _CLEAR_WAIT_SECONDS:
            return None
        best = choose(conditions, self._given)
        if predict_speed_up(conditions, best) < _CLEAR_GAIN * predict_speed_up(conditions, exact):
            return None
        self.conditions = conditions
        self._samples.clear()
        return best

    def _summarize(self, samples: Sequence[Sample], current: Choice) -> Conditions:
        """Return the conditions that the `samples` of rounds with the `current` choice show.

        A sample blames the bandwidth for jitter and busy processors too. That would lead to ever smaller messages, so
        the time that smaller ones have not saved counts as latency.
        """
        median = Sample(*map(statistics.median_low, zip(*samples, strict=True)))
        if len(samples) == 2:  # A stall can only lengthen a round.
            median = median._replace(bytes_per_second=max(each.bytes_per_second for each in samples))
        sent = self.conditions.count_bytes(current)
        if self._sent:
            sending = sent / median.bytes_per_second
            hidden = max(0.0, sending - sent / self.conditions.bytes_per_second)
            if sent > _SMALLER * self._sent:
                hidden = min(hidden, self._hidden_latency)
            median = median._replace(latency=median.latency + hidden, bytes_per_second=sent / (sending - hidden))
        work_scale = statistics.median_low(self._work_scales or [self.conditions.work_scale])
        return self.conditions._replace(work_scale=work_scale, **median._asdict())

    def _decide(self, samples: Sequence[Sample], current: Choice, least_gain: float) -> Choice | None:
        self.conditions = self._summarize(samples, current)
        self._hidden_latency = self.conditions.latency - statistics.median_low(each.latency for each in samples)
        self._sent = self.conditions.count_bytes(current)
        margin = self._find_margin(current)
        self.has_chosen = True
        self._is_due = False
        rounds = len(samples)
        self._samples.clear()
        self._waits.clear()
        best = choose(self.conditions, self._given)
        shared = self.conditions._replace(sites=max(2, self.conditions.sites))
        if current.is_exact:
            best = self._hesitate(shared, best, rounds)
        if _is_finer(best, current):  # It is chosen for its result, not its speed.
            slower = self.conditions._replace(bytes_per_second=self.conditions.bytes_per_second / margin)
            if _is_finer(cautious := choose(slower, self._given), current):
                return cautious
        if self.conditions.sites == 1 and best.is_exact and _is_finer(current, best):
            return None  # Alone, a codec only rounds. A site chooses one in time when it expects a newcomer.
        return best if predict_speed_up(shared, best) > least_gain * predict_speed_up(shared, current) else None

    def _find_margin(self, current: Choice) -> float:
        """Return the factor by which the link must exceed what a finer codec than the `current` one needs."""
        sending = self._predict_sending(self.conditions.bytes_per_second, current)
        if not (self.conditions.overlap_seconds and sending):
            return _RATE_MARGIN
        margin = min(_RATE_MARGIN, 1 + _TIMING_ERROR / sending)
        return max(margin, _OVERLAPPED_MARGIN) if self.has_chosen else margin

    def _hesitate(self, conditions: Conditions, best: Choice, rounds: int) -> Choice:
        """Return the `best` choice after that many exact `rounds`, unless it would end them for a brief disturbance."""
        exact = choose(conditions._replace(must_be_exact=True), self._given)
        gain = predict_speed_up(conditions, best) / predict_speed_up(conditions, exact)
        self._regret = self._regret + rounds * conditions.step_seconds * (gain - 1) if gain > _LEAST_GAIN else 0.0
        if self._regret < min(
            _MAX_REGRET_SECONDS, _REGRET_SHARE * (conditions.steps or 1000) * conditions.step_seconds
        ):
            return exact
        self._regret = 0.0
        return best


def _is_finer(choice: Choice, other: Choice) -> bool:
    """Return whether `choice` has exact steps that keep more bits of each value than the `other` does."""
    return choice.is_exact and count_round_bytes(1, 2, choice) > count_round_bytes(1, 2, other)
