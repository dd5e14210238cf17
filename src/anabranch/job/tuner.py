"""The choice of a job's settings, and the way in which a new choice reaches all sites.

Each commit has every site's times. From those, the oldest member proposes a choice with its next arrival, and the
commit of that round puts it in force. So no other site's arithmetic or history matters, and a newcomer learns of a
change from the rounds that it follows.

A job whose user has named no strategy keeps exact steps, and chooses at most a fine codec. Its choice says so. Thus
every checkpoint and every newcomer has that fact, and one round can lift it if the user consents to `auto`.

Only a site that is alone changes its choice without a round, just before it copies its state for a newcomer.
"""

import json
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from anabranch.comm.compression import NONE, make_codec
from anabranch.errors import UsageError, flag
from anabranch.job.advice import Consent, SlowLinkWatch, SurplusWatch, explain_no_gain
from anabranch.job.contribution import Stepper
from anabranch.job.elastic_group import ElasticGroup
from anabranch.job.review import PACKET_BYTES, RECENT_SAMPLES, Review, estimate_round_trip, measure_round
from anabranch.sites import (
    DIFFERENT_WEIGHTS,
    KEEPS_EXACT,
    Arrival,
    Commit,
    Relay,
    find_center,
    get_size,
    has_different_data,
    make_definition_error,
    parse_choice,
)
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.carry import Chooser
from anabranch.strategies.sync.choice import (
    NEAR_BYTES_PER_SECOND,
    Choice,
    Conditions,
    choose_probe,
    choose_trial,
    guess_link,
    list_exact,
    predict_wait,
    predict_work,
)
from anabranch.utils.formatting import format_bit_rate, format_count
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.notices import notice
from anabranch.utils.status import announce

_MEASURABLE_RATE = 1e9  # bytes per second. The time on a faster link is lost in that of the processors.
_EVALUATED_ROUNDS = 100  # A warning that the sites gain nothing must hold for most of these.
_TEXT_BYTES = 256
_SLOW_LINK = "because the link is too slow to wait for in every step"
_BUSY_PROCESSORS = "because a round in every step takes too much processor time"


class Tuner(Chooser):
    """The chooser of a site, which follows its measured steps and link.

    Args:
        task: The task that the site trains.
        sites: The other sites.
        stepper: What would take its exact steps.
        weights: The number of weights in the whole model.
        optimizer: The name of the inner optimizer, or "" if it is not known.
        given: The options that the user has fixed.

    Attributes:
        text: The choice in force as JSON, or "" for the local steps that measure a link.
        proposal: The choice that this site proposes for the rounds after its next, or None.
        keeps_exact: Whether the job must not take local steps or a coarse codec.
    """

    is_fixed = False

    def __init__(
        self, task: Task, sites: ElasticGroup, stepper: Stepper, weights: int, optimizer: str, given: Mapping[str, Any]
    ) -> None:
        self._task = task
        self._sites = sites
        self._given = given
        self._needs_exact = stepper.needs_exact
        self.has_common_end = sites.loop.has_common_end
        conditions = Conditions(weights, 0, 0.0, 0.0, 0.0, optimizer=optimizer)._replace(
            is_on_cpu=task.objective.weights.is_cpu,
            is_split=bool(task.shard.share),
            may_be_exact=stepper.suits_auto,
        )
        self._review = Review(conditions, given)
        self._stored = torch.zeros(1, 1, _TEXT_BYTES, dtype=torch.uint8, device="cpu")
        task.keep("choice", self._stored, scope="replicated")
        has_stored = bool(task.restored_tensors("choice"))
        self._adopt(self._stored.numpy().tobytes().rstrip(b"\0").decode() if has_stored else self._choose_first())
        self._consent = Consent(sites.membership, is_named=not sites.loop.keeps_exact)
        self._slow_link = SlowLinkWatch(given)
        self._members = set[str]()
        self._previous: Choice | None = None  # of the round whose times the next commit has
        self._said: Choice | None = None
        self._lacked_gain = deque[bool](maxlen=_EVALUATED_ROUNDS)
        self._surplus = SurplusWatch(given, sites.membership.settings.min_sites)
        self._has_warned = False
        self._has_warned_of_data = False
        self._reason = ""  # for local steps, unless that is their speed
        self._times = (0.0, 0.0)  # for which the site had worked and waited at the last commit

    @property
    def is_measuring(self) -> bool:
        """Whether the next gradient must wait for its step, so that its round measures the link."""
        return self._review.is_measuring

    @property
    def likely_codec(self) -> str:
        """The coarsest codec that the job's exact steps may come to use."""
        return str(self._given.get("compress", self._review.conditions.codecs[-1]))

    def _choose_first(self) -> str:
        """Return the choice of a task that has stored none. Exact steps are plain training while the site is alone."""
        self.keeps_exact = self._sites.loop.keeps_exact
        self._limit_choices()
        choices = list_exact(self._review.conditions, self._given)
        # Only at the start are the sites of auto sure to have one state of the optimizer.
        if choices and (self.keeps_exact or not self._task.steps):
            return self._to_text(choices[0])
        return ""

    def _limit_choices(self) -> None:
        conditions = self._review.conditions
        if self.keeps_exact:
            conditions = conditions.keeping_result(is_half=self._sites.loop.is_half_precision())
        else:
            conditions = conditions.for_auto(must_be_exact=self._needs_exact)
        self._review.conditions = conditions

    def _to_text(self, choice: Choice, *, is_free: bool = False) -> str:
        marker = {KEEPS_EXACT: True} if self.keeps_exact and not is_free else {}
        return json.dumps(choice._asdict() | marker)

    def end_round(self) -> None:
        """Measure, and follow the choice of the round that has just been committed."""
        sites = self._sites
        if (commit := sites.membership.last) is None:
            return
        self._limit_choices()
        proposal = self._review_round(commit)
        self._previous = self.choice
        kept_exact = self.keeps_exact
        if commit.choice and commit.choice != self.text:
            self._adopt(commit.choice)
        if kept_exact and not self.keeps_exact:
            self._begin_auto(commit)
        if self._previous.is_exact and not self.choice.is_exact:
            proposal = None
            if len(commit.arrivals) > 1 and sites.membership.processes.rank == 0:
                reason = self._reason or _explain_cost(self._review.conditions, self._previous)
                announce(f"After step {commit.step:,}, the sites change from exact to local steps, {reason}.")
        self._times = (sites.membership.read_work_time(), sites.membership.waited)
        self._warn_of_different_data()
        self.proposal = self._to_text(proposal) if proposal else self.text or None
        if self.keeps_exact and self._consent.is_given():
            self.proposal = self._to_text(self.choice, is_free=True)
        is_settled = self.text and self._review.has_chosen and proposal in (None, self.choice)
        if is_settled and sites.membership.processes.rank == 0:
            self._report(commit)

    def _begin_auto(self, commit: Commit) -> None:
        """Choose again, now that the round of `commit` has allowed all that `auto` may do."""
        self._members = set()
        self._review.has_chosen = False  # The present choice is not yet that of auto.
        self._said = None
        self._consent.remember()
        if self._sites.membership.processes.rank == 0:
            announce(
                f"After step {commit.step:,}, the job changes to the strategy auto, so its result may be only close to "
                "that of one machine."
            )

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
        self.keeps_exact = bool(parse_choice(text).get(KEEPS_EXACT))
        self.choice = self._parse(text) if text else choose_probe(self._review.conditions.weights, self._given)
        self.text = text
        self.proposal = text or None
        self._stored.copy_(torch.tensor(list(text.encode().ljust(_TEXT_BYTES, b"\0")), device="cpu"))
        self._limit_choices()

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
            text = self._to_text(trial) if (trial := choose_trial(guess, self._given)) else ""
        if (text := membership.processes.broadcast_text(text)) != self.text:
            self._adopt(text)

    def _review_round(self, commit: Commit) -> Choice | None:
        is_exact = self.choice.is_exact
        # Trainers agree on their length only after their strategies have started.
        conditions = self._review.conditions._replace(steps=self._task.total_steps)
        has_center = find_center(list(commit.arrivals)) is not None
        self._review.conditions = conditions._replace(
            may_be_exact=is_exact,
            has_different_data=has_different_data(commit.arrivals.values()),
            has_center=has_center,
        )
        if is_exact and not conditions.must_be_exact and DIFFERENT_WEIGHTS in self._sites.drop_reasons:
            self._reason = "because the same gradients have given them different weights"
            return choose_probe(conditions.weights, self._given)
        members = set(commit.arrivals)
        if members != self._members:
            self._members = members
            self._lacked_gain.clear()
            self._surplus.restart()
            self._slow_link.restart()
            sizes = [get_size(member) for member in members]
            self._review.restart(len(members), min(sizes), sum(sizes))
            return None
        if self._previous != self.choice:
            return None
        sent = self._review.conditions.count_bytes(self.choice)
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
        arrivals = self._add_last_times(arrivals) if is_untimed else arrivals
        sample = measure_round(arrivals, sent, is_relayed=is_relayed, has_center=has_center)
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
        keeps_exact = values.pop(KEEPS_EXACT, False)
        try:
            choice = Choice(**values)
            make_codec(choice.compress)
            is_valid = all(type(count) is int and 0 <= count < 1 << 31 for count in choice[:3])
            is_valid &= choice[:3] == (0, 1, 0) or 0 < choice.fragments * max(1, choice.delay) <= choice.every
            is_valid &= choice.is_exact or not keeps_exact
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
        is_alone = conditions.sites == 1 and self.choice.is_exact  # Its codec is only a trial for the next site.
        is_expected = self._said is None and (is_alone or (self.keeps_exact and self.choice.compress == NONE))
        if self._said != self.choice and not is_expected:
            verb = "has now chosen" if self._said else "has chosen"
            self._said = self.choice
            is_measured = conditions.count_bytes(self.choice) >= PACKET_BYTES
            is_measured &= conditions.bytes_per_second < _MEASURABLE_RATE
            link = f" and an effective {format_bit_rate(conditions.bytes_per_second)}" if is_measured else ""
            flags = "" if is_hosted() or self.keeps_exact else f" The settings are: --strategy {self.choice.flags}"
            chooser = "the job" if is_hosted() or self.keeps_exact else "auto"
            announce(
                f"For {format_count(conditions.sites, 'site')} with steps of {conditions.step_seconds:.2g} s{link}, "
                f"{chooser} {verb} {self.choice.summarize(is_split=conditions.is_split)}.{flags}"
            )
        if self.keeps_exact:
            self._report_slow_link(commit)
        if commit.splits:  # `GainMeter` then measures the gain over one site.
            now = self._sites.membership.settings.system.now()
            if advice := self._surplus.advise(conditions, self.choice, commit.arrivals, now):
                notice(advice)
        elif not self._has_warned:
            self._warn_of_no_gain(commit)

    def _report_slow_link(self, commit: Commit) -> None:
        membership = self._sites.membership
        conditions = self._review.conditions
        auto = conditions.for_auto(must_be_exact=self._needs_exact)
        if advice := self._slow_link.advise(conditions, auto, self.choice, commit.arrivals):
            membership.gain.silence()  # It would say the same again.
            if self._consent.is_mine_to_give(commit):
                announce(f"{advice.text} {self._consent.remedy}" if advice.helps else advice.text)
            elif is_hosted():
                announce(f"{advice.text} Only the host can change that.")

    def _warn_of_no_gain(self, commit: Commit) -> None:
        warning = explain_no_gain(self._review.conditions, self.choice, commit.arrivals)
        self._lacked_gain.append(bool(warning))
        # Every long job has some slow rounds, as when another program starts.
        is_lasting = 2 * sum(self._lacked_gain) > max(len(self._lacked_gain), RECENT_SAMPLES)
        if warning and is_lasting:
            self._has_warned = True
            notice(warning)


def _explain_cost(conditions: Conditions, exact: Choice) -> str:
    """Return the clause that says why those `exact` steps take too long."""
    is_measured = conditions.bytes_per_second > 0
    is_busy = is_measured and predict_work(conditions, exact) > predict_wait(conditions, exact)
    return _BUSY_PROCESSORS if is_busy else _SLOW_LINK
