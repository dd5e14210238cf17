"""The meter of the time that a job with split batches gains over its fastest site alone.

That site's step on the whole batch follows from `log/shares.py`, less the share of a step that our own code takes.
It is compared with what a step really costs here, which includes the waits and the rounds. Evaluations and checkpoints
would take as long at one site, so they count on both sides.
"""

import statistics
from collections import deque
from collections.abc import Mapping

from anabranch.sites.log.gain import Gain, add_gains
from anabranch.sites.log.job import REGULAR, Commit, get_name
from anabranch.sites.log.shares import StepCost, fit_costs, predict_balanced_step
from anabranch.sites.log.verdicts import Arrival
from anabranch.utils.own_time import read_script_time

_RECENT_SECONDS = 30.0
_LEAST_ROUNDS = 12  # By then, the tuner has chosen or has explained a slow link.
_CLEAR_LOSS = 0.95  # The estimate is no better than this.
_ROUNDS_IN_STEPS = 2  # Up to this many steps for each round, the median step includes a round's work.
_TIMED_STEPS = 31
_SHORT_SECONDS = 0.02
_LEAST_PAUSE_SECONDS = 0.02  # Less is the jitter of our threads, and no evaluation or checkpoint.


class ScriptTimer:
    """The time of a site's steps without our own code, as the script would take them alone."""

    def __init__(self) -> None:
        self._durations = deque[float](maxlen=_TIMED_STEPS)
        self._update_shares = deque[float](maxlen=_TIMED_STEPS)
        self._examples = 0
        self._since = 0.0
        self._pass_end = 0.0

    def end_pass(self) -> None:
        """Note that the training thread has just ended a backward pass."""
        self._pass_end = read_script_time()

    def count_step(self, examples: int) -> None:
        """Count the step on that many `examples` that the training thread has just taken."""
        began = self._since
        self._since = read_script_time()
        if examples == self._examples:
            self._durations.append(self._since - began)
            if self._pass_end > began:
                self._update_shares.append((self._since - self._pass_end) / (self._since - began))
        else:
            self._durations.clear()
            self._update_shares.clear()
        self._examples = examples

    def estimate_update_share(self) -> float:
        """Return the fraction of a step that follows its last backward pass, or 0 if that is not known."""
        return statistics.median_low(self._update_shares or [0.0])

    def estimate(self) -> float:
        """Return the seconds of a step on the present number of examples, or 0 if they are not known."""
        typical = statistics.median_low(self._durations or [0.0])
        # Each round leaves the caches cold, which makes a short step several times as long as it is in a tight loop.
        return min(self._durations, default=0.0) if typical < _SHORT_SECONDS else typical


class GainMeter:
    """The observer of the rounds of the `site` with that ID.

    Attributes:
        total: The gain in all of its rounds.
        script: The timer of its steps, if they run on the processor.
        stall: The seconds for which it has waited for newcomers, until the next gain counts them.
    """

    def __init__(self, site: str) -> None:
        self._site = site
        self.total = Gain()
        self.script = ScriptTimer()
        self.stall = 0.0
        self._previous: tuple[int, float, float] | None = None  # the step, the time and the waits at the last round
        self._members = list[str]()
        self._recent = deque[Gain]()
        self._recent_seconds = 0.0
        self._hindering_seconds = 0.0  # for which this site's steps have held the others up
        self._has_warned = False

    def restart(self) -> None:
        """Leave out the time since the last round, in which the site has not trained."""
        self._previous = None

    def add_round(self, commit: Commit, now: float, waited: float, *, has_newcomer: bool = False) -> Gain | None:
        """Return the gain since the previous round, if it is known. The site has `waited` that many seconds in all.

        A round `has_newcomer` if a site was catching up during it, or has joined with it.
        """
        previous = self._previous
        self._previous = (commit.step, now, waited)
        has_changed = list(commit.arrivals) != self._members
        if previous and has_newcomer and (has_changed or len(self._members) == 1):  # Other rounds count their waits.
            self.stall += waited - previous[2]
        if has_changed:  # That round has waited for a failure to show, or for a newcomer.
            self._members = list(commit.arrivals)
            self._recent.clear()
            self._recent_seconds = 0.0
            self._hindering_seconds = 0.0
            return None
        own = commit.arrivals[self._site]
        costs = fit_costs(commit.arrivals)
        is_timed = all(site in costs for site, arrival in commit.arrivals.items() if arrival.batch)
        if not (previous and commit.splits and len(self._members) > 1 and costs and is_timed):
            return None
        steps = commit.step - previous[0]
        if steps <= 0 or own.phase != REGULAR:
            return None
        batch = sum(arrival.batch for arrival in commit.arrivals.values())
        fastest = min(costs, key=lambda site: costs[site].predict(batch))
        seconds = now - previous[1]
        work = own.work_seconds if steps > _ROUNDS_IN_STEPS else 0.0
        cost = steps * own.step_seconds + waited - previous[2] + work
        if seconds - cost < _LEAST_PAUSE_SECONDS:
            cost = seconds
        alone = costs[fastest].predict(batch) * self._find_script_share(own)
        if not costs[fastest].fixed:  # At least the clipping and the update take no longer for the whole batch.
            alone *= 1 - self.script.estimate_update_share() * (1 - commit.arrivals[fastest].batch / batch)
        # The medians of the steps lag behind a machine that becomes faster.
        best_speed_up = costs[fastest].predict(batch) / predict_balanced_step(batch, list(costs.values()))
        saved = min(steps * alone - cost, (best_speed_up - 1) * seconds)
        gain = Gain(round(seconds, 4), round(saved, 4), get_name(fastest), not costs[fastest].fixed)
        self._remember(gain)
        self._hindering_seconds = self._hindering_seconds + seconds if self._hinders(commit, costs, batch) else 0.0
        gain = gain._replace(seconds=round(seconds + self.stall, 4), saved=round(saved - self.stall, 4))
        self.stall = 0.0
        self.total = add_gains([self.total, gain])._replace(is_bound=gain.is_bound)
        return gain

    def _find_script_share(self, own: Arrival) -> float:
        """Return the fraction of the `own` step that is not our cost. All sites' steps are about equally long."""
        if not own.step_seconds:
            return 1.0
        seconds = self.script.estimate() or own.step_seconds - (own.work_seconds if own.is_gradient else 0.0)
        return min(1.0, max(0.0, seconds / own.step_seconds))

    def _remember(self, gain: Gain) -> None:
        self._recent.append(gain)
        self._recent_seconds += gain.seconds
        while len(self._recent) > _LEAST_ROUNDS and self._recent_seconds - self._recent[0].seconds > _RECENT_SECONDS:
            self._recent_seconds -= self._recent.popleft().seconds

    def _hinders(self, commit: Commit, costs: Mapping[str, StepCost], batch: float) -> bool:
        others = [cost for site, cost in costs.items() if site != self._site]
        own_seconds = commit.arrivals[self._site].step_seconds
        return bool(others) and predict_balanced_step(batch, others) < _CLEAR_LOSS * own_seconds

    def silence(self) -> None:
        """Give no warning from now on."""
        self._has_warned = True

    def take_warning(self) -> str:
        """Return a warning, once, if the job has lately been slower than it would be with fewer sites, or else ""."""
        if self._has_warned or self._recent_seconds < _RECENT_SECONDS or len(self._recent) < _LEAST_ROUNDS:
            return ""
        recent = add_gains(self._recent)
        warning = ""
        is_usual = 2 * sum(gain.saved < 0 for gain in self._recent) > len(self._recent)  # unlike a single stall
        if recent.speed_up < _CLEAR_LOSS and is_usual:
            subject = "The other sites make" if recent.fastest == get_name(self._site) else "This site makes"
            warning = (
                f"{subject} the job slower: it runs at {recent.speed_up:.0%} of the speed of {recent.fastest} alone. "
                "The steps are too short for the link, or gain too little from a smaller batch. Stop all sites but "
                f"{recent.fastest}, or start a job with a larger batch."
            )
        elif self._hindering_seconds > _RECENT_SECONDS:
            warning = (
                "This site makes the job slower: its step takes longer than the others would need for the whole "
                "batch. Stop it, and they continue."
            )
        self._has_warned = bool(warning)
        return warning
