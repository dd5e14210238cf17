"""The measurements behind `auto`, and the way in which a new choice reaches all sites.

Each commit has every site's times. From those, the oldest member proposes a choice with its next arrival, and the
commit of that round puts it in force. So no other site's arithmetic or history matters, and a newcomer learns of a
change from the rounds that it follows.

A gradient that leaves during the backward pass shows only that the link keeps up. So the sites measure their link with
a few rounds that send at the step. They do that again if they begin to wait longer, and otherwise only rarely.

Only a site that is alone changes its choice without a round, just before it copies its state for a newcomer.
"""

import json
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from anabranch.comm.compression import NONE, make_codec
from anabranch.errors import UsageError, flag
from anabranch.optim import FlatOptimizer
from anabranch.sites import (
    DIFFERENT_WEIGHTS,
    Arrival,
    Commit,
    Relay,
    get_size,
    has_different_data,
    make_definition_error,
    parse_choice,
)
from anabranch.strategies.multisite.advice import SurplusWatch, explain_no_gain
from anabranch.strategies.multisite.elastic_group import ElasticGroup
from anabranch.strategies.multisite.exact import TaskStepper
from anabranch.strategies.runtime.task import Task, get_roles
from anabranch.strategies.sync.carry import Chooser
from anabranch.strategies.sync.choice import (
    ASSUMED_BYTES_PER_SECOND,
    NEAR_BYTES_PER_SECOND,
    Choice,
    Conditions,
    choose,
    choose_probe,
    choose_trial,
    count_round_bytes,
    guess_link,
    list_exact,
    predict_speed_up,
    predict_wait,
    predict_work,
)
from anabranch.utils.formatting import format_bit_rate, format_count
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.notices import notice
from anabranch.utils.status import announce

# Exact steps cannot return, so they end only when they have cost this share of the run, or these seconds.
_REGRET_SHARE = 0.005
_MAX_REGRET_SECONDS = 60.0
# They end before the steps have been timed if each waits this long, and local ones would be this much faster.
_CLEAR_WAIT_SECONDS = 0.5
_CLEAR_GAIN = 1.5
_HANDLING_SECONDS = 0.005  # in which the threads at both ends pass on a message of any size
_PACKET_BYTES = 1500  # A smaller message arrives no sooner, so its time says little about the bandwidth.
_MEASURABLE_RATE = 1e9  # bytes per second. The time on a faster link is lost in that of the processors.
_FIRST_SAMPLES = 3
_RECENT_SAMPLES = 5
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
_EVALUATED_ROUNDS = 100  # A warning that the sites gain nothing must hold for most of these.
_SMALLER = 0.8
_TEXT_BYTES = 256
_SLOW_LINK = "because the link is too slow to wait for in every step"
_BUSY_PROCESSORS = "because a round in every step takes too much processor time"


class Sample(NamedTuple):
    """The part of the `Conditions` that one round shows."""

    step_seconds: float
    latency: float
    bytes_per_second: float


def measure_round(arrivals: Sequence[Arrival], sent: float, *, is_relayed: bool) -> Sample | None:
    """Return what the `arrivals` tell of the round before them, in which each site has `sent` that many bytes.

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
    fixed = vote + crossings * (one_way + _HANDLING_SECONDS)
    work = max(each.work_seconds if each.is_gradient and not each.overlap_seconds else 0.0 for each in arrivals)
    total = max(total - work, min(total, fixed))
    sending = max(total - fixed, total / 20)
    sending *= min(1, sent / _PACKET_BYTES)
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
        return max(_RECENT_SAMPLES, min(round(_RECENT_SECONDS / round_seconds), _MAX_SAMPLES // 4))

    def _predict_sending(self, bytes_per_second: float, current: Choice) -> float:
        return count_round_bytes(self.conditions.weights, self.conditions.sites, current) / bytes_per_second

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
        """Return local steps if an early `sample` of the `current` exact ones shows that any such are far too slow."""
        conditions = self._summarize([sample], current)
        if self.conditions.overlap_seconds:  # Each round that is measured costs what the backward pass would hide.
            self._samples = deque([sample], _MAX_SAMPLES)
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
        sent = count_round_bytes(self.conditions.weights, self.conditions.sites, current)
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
        self._sent = count_round_bytes(self.conditions.weights, self.conditions.sites, current)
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


class Tuner(Chooser):
    """The chooser of a site, which follows its measured steps and link. It is the site's `SiteChooser`.

    Args:
        task: The task that the site trains.
        sites: The other sites.
        weights: The number of weights in the whole model.
        optimizer: The name of the inner optimizer, or "" if it is not known.
        given: The options that the user has fixed.
    """

    is_fixed = False

    def __init__(self, task: Task, sites: ElasticGroup, weights: int, optimizer: str, given: Mapping[str, Any]) -> None:
        self._task = task
        self._sites = sites
        self._given = given
        self._stored = torch.zeros(1, 1, _TEXT_BYTES, dtype=torch.uint8, device="cpu")
        task.keep("choice", self._stored, scope="replicated")
        self.text = self._stored.numpy().tobytes().rstrip(b"\0").decode()
        self.proposal = self.text or None
        super().__init__(self._parse(self.text) if self.text else choose_probe(weights, given))
        unmeasured = Conditions(weights, 0, 0.0, 0.0, 0.0, optimizer=optimizer)
        self._review = Review(unmeasured._replace(is_on_cpu=task.objective.weights.is_cpu), given)
        self._members = set[str]()
        self._previous: Choice | None = None  # of the round whose times the next commit has
        self._said: Choice | None = None
        self._lacked_gain = deque[bool](maxlen=_EVALUATED_ROUNDS)
        self._surplus = SurplusWatch(given, sites.membership.settings.min_replicas)
        self._has_warned = False
        self._has_warned_of_data = False
        self._reason = ""  # for local steps, unless that is their speed
        self._times = (0.0, 0.0)  # for which the site had worked and waited at the last commit
        sites.follow_chooser(self)
        sites.exact.exchange.may_send_early = False

    def begin(self, optimizer: FlatOptimizer) -> None:
        """Let a new job take exact steps if it can. They are plain training for as long as the site is alone."""
        sites = self._sites
        task = self._task
        stepper = sites.exact.find_stepper(lambda: TaskStepper(task, sites, optimizer))
        conditions = self._review.conditions._replace(
            is_split=bool(task.shard.share),
            may_be_exact=stepper.suits_exact,
            must_be_exact=stepper.needs_exact,
        )
        self._review.conditions = conditions
        if not (task.steps or task.restored_tensors("choice")) and (choices := list_exact(conditions, self._given)):
            self._adopt(_to_text(choices[0]))
        sites.exact.switch(is_exact=self.choice.is_exact)

    def end_round(self) -> None:
        """Measure, and follow the choice of the round that has just been committed."""
        sites = self._sites
        if (commit := sites.membership.last) is None:
            return
        proposal = self._review_round(commit)
        self._previous = self.choice
        sites.exact.exchange.may_send_early = not self._review.is_measuring
        if commit.choice and commit.choice != self.text:
            self._adopt(commit.choice)
        if self._previous.is_exact and not self.choice.is_exact:
            proposal = None
            if len(commit.arrivals) > 1 and sites.membership.processes.rank == 0:
                reason = self._reason or _explain_cost(self._review.conditions, self._previous)
                remedy = "" if self._reason else " The strategy allreduce keeps exact steps, at a lower speed."
                announce(f"After step {commit.step:,}, the sites change from exact to local steps, {reason}.{remedy}")
        self._times = (sites.membership.read_work_time(), sites.membership.waited)
        self._warn_of_different_data()
        self.proposal = _to_text(proposal) if proposal else self.text or None
        is_settled = self.text and self._review.has_chosen and proposal in (None, self.choice)
        if is_settled and sites.membership.processes.rank == 0:
            self._report(commit)

    def _warn_of_different_data(self) -> None:
        if self._has_warned_of_data or self.choice.is_exact or not self._review.conditions.has_different_data:
            return
        self._has_warned_of_data = True
        if self._sites.membership.processes.rank == 0:
            notice(
                "The sites have different data and take local steps. If their data differ in kind, as with other "
                "classes, their updates pull apart and the result is worse than on the pooled data. To avoid that, "
                f"give all sites the same data, or take exact steps with {flag('strategy', 'allreduce')}."
            )

    def _adopt(self, text: str) -> None:
        """Put the choice in `text` in force, or for "" the local steps that measure a link."""
        sites = self._sites
        was_exact = self.choice.is_exact
        self.choice = self._parse(text) if text else choose_probe(self._review.conditions.weights, self._given)
        self.text = text
        self.proposal = text or None
        sites.exact.switch(is_exact=self.choice.is_exact)
        if was_exact and not self.choice.is_exact:
            self.on_local_steps()
        self._stored.copy_(torch.tensor(list(text.encode().ljust(_TEXT_BYTES, b"\0")), device="cpu"))
        for name in get_roles(self._task).list_names("residual") if was_exact else ():
            self._task.registered[name].zero_()  # A part of a gradient must not be added to the weights.

    def expect_newcomer(self) -> None:
        """If the site takes exact steps alone, choose those with which the next site can measure the link, if any."""
        sites = self._sites
        membership = sites.membership
        job = membership.job
        text = self.text
        if self.choice.is_exact and job and len(job.members) == 1 and membership.position.sites <= 1:
            newcomer = max((each["round_trip"] for each in job.candidates.values()), default=0)
            conditions = self._review.conditions._replace(steps=self._task.total_steps)
            guess = guess_link(conditions, estimate_round_trip(job.round_trip, newcomer))
            text = _to_text(trial) if (trial := choose_trial(guess, self._given)) else ""
        if (text := membership.processes.broadcast_text(text)) != self.text:
            self._adopt(text)

    def _review_round(self, commit: Commit) -> Choice | None:
        is_exact = self.choice.is_exact
        # Trainers agree on their length only after their strategies have started.
        conditions = self._review.conditions._replace(steps=self._task.total_steps)
        self._review.conditions = conditions._replace(
            may_be_exact=is_exact, has_different_data=has_different_data(commit.arrivals.values())
        )
        if is_exact and not conditions.must_be_exact and DIFFERENT_WEIGHTS in commit.dropped.values():
            self._reason = "because the same gradients have given them different weights"
            return choose_probe(conditions.weights, self._given)
        members = set(commit.arrivals)
        if members != self._members:
            self._members = members
            self._lacked_gain.clear()
            self._surplus.restart()
            sizes = [get_size(member) for member in members]
            self._review.restart(len(members), min(sizes), sum(sizes))
            return None
        if self._previous != self.choice:
            return None
        sent = count_round_bytes(self._review.conditions.weights, len(members), self.choice)
        is_relayed = isinstance(self._sites.membership.settings.coordinator, Relay)
        arrivals = list(commit.arrivals.values())
        if is_exact:
            self._review.add_overlap(min(each.overlap_seconds for each in arrivals))
        if is_exact and all(each.was_early for each in arrivals):
            if wait := min(each.round_seconds for each in arrivals):
                self._review.add_wait(wait, self.choice)
            return None
        longest = max(each.round_seconds for each in arrivals)  # A site that has sent early shows too short a round.
        arrivals = [each._replace(round_seconds=longest) if each.was_early else each for each in arrivals]
        is_untimed = is_exact and bool(sent) and not (self._review.has_chosen or any(x.step_seconds for x in arrivals))
        sample = measure_round(self._add_last_times(arrivals) if is_untimed else arrivals, sent, is_relayed=is_relayed)
        if sample and is_exact and not sent:  # The next site may be near.
            sample = sample._replace(bytes_per_second=NEAR_BYTES_PER_SECOND)
        if sample and (work := max(each.work_seconds for each in commit.arrivals.values())):
            self._review.add_work(work, self.choice)
        return (self._review.hurry if is_untimed else self._review.add)(sample, self.choice) if sample else None

    def _add_last_times(self, arrivals: Sequence[Arrival]) -> list[Arrival]:
        """Return `arrivals` that lack the time of a step with that of the last one here.

        Their round counts as no longer than this site's last wait, so that a single stall decides nothing.
        """
        membership = self._sites.membership
        worked = membership.read_work_time() - self._times[0]
        waited = membership.waited - self._times[1]
        round_seconds = min(waited, *(each.round_seconds for each in arrivals))
        step_seconds = worked + waited - round_seconds  # The rest of the wait was for a slower site.
        return [each._replace(step_seconds=step_seconds, round_seconds=round_seconds) for each in arrivals]

    def _parse(self, text: str) -> Choice:
        """Return the choice in `text`, which comes from another site."""
        values: dict[str, Any] = parse_choice(text)
        try:
            choice = Choice(**values)
            make_codec(choice.compress)
            is_valid = all(type(count) is int and 0 <= count < 1 << 31 for count in choice[:3])
            is_valid &= choice[:3] == (0, 1, 0) or 0 < choice.fragments * max(1, choice.delay) <= choice.every
            is_valid &= choice.outer_learning_rate > 0 and 0 <= choice.outer_momentum < 1
        except (TypeError, AttributeError, UsageError):
            is_valid = False
        if not (is_valid and len(text.encode()) <= _TEXT_BYTES):
            raise make_definition_error(f"its choice {text[:_TEXT_BYTES]!r} is invalid")
        if differing := [name for name, value in self._given.items() if getattr(choice, name) != value]:
            raise UsageError(
                f"{flag(differing[0], self._given[differing[0]])} conflicts with the state from which training "
                f"continues, which has {choice.flags}. Remove that option."
            )
        return choice

    def _report(self, commit: Commit) -> None:
        conditions = self._review.conditions
        is_plain = conditions.sites == 1 and self.choice.is_exact and self.choice.compress == NONE
        if self._said != self.choice and not (is_plain and self._said is None):
            verb = "has now chosen" if self._said else "has chosen"
            self._said = self.choice
            is_measured = count_round_bytes(conditions.weights, conditions.sites, self.choice) >= _PACKET_BYTES
            is_measured &= conditions.bytes_per_second < _MEASURABLE_RATE
            link = f" and an effective {format_bit_rate(conditions.bytes_per_second)}" if is_measured else ""
            flags = "" if is_hosted() else f" The settings are: --strategy {self.choice.flags}"
            chooser = "the job" if is_hosted() else "auto"
            announce(
                f"For {format_count(conditions.sites, 'site')} with steps of {conditions.step_seconds:.2g} s{link}, "
                f"{chooser} {verb} {self.choice.summarize(is_split=conditions.is_split)}.{flags}"
            )
        if commit.splits:  # `GainMeter` then measures the gain over one site.
            now = self._sites.membership.settings.system.now()
            if advice := self._surplus.advise(conditions, self.choice, commit.arrivals, now):
                notice(advice)
        elif not self._has_warned:
            self._warn_of_no_gain(commit)

    def _warn_of_no_gain(self, commit: Commit) -> None:
        warning = explain_no_gain(self._review.conditions, self.choice, commit.arrivals)
        self._lacked_gain.append(bool(warning))
        # Every long job has some slow rounds, as when another program starts.
        is_lasting = 2 * sum(self._lacked_gain) > max(len(self._lacked_gain), _RECENT_SAMPLES)
        if warning and is_lasting:
            self._has_warned = True
            notice(warning)


def _is_finer(choice: Choice, other: Choice) -> bool:
    """Return whether `choice` has exact steps that keep more bits of each value than the `other` does."""
    return choice.is_exact and count_round_bytes(1, 2, choice) > count_round_bytes(1, 2, other)


def _explain_cost(conditions: Conditions, exact: Choice) -> str:
    """Return the clause that says why those `exact` steps take too long."""
    is_measured = conditions.bytes_per_second > 0
    is_busy = is_measured and predict_work(conditions, exact) > predict_wait(conditions, exact)
    return _BUSY_PROCESSORS if is_busy else _SLOW_LINK


def _to_text(choice: Choice) -> str:
    return json.dumps(choice._asdict())
