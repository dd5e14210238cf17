"""The advice if fewer sites or `auto` would end sooner, by the rule in `sync/choice.py`, and the user's consent."""

import math
import statistics
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from anabranch.errors import StorageError, flag
from anabranch.hosted.site import HostedSite
from anabranch.sites import Arrival, Commit, Membership, fit_costs, get_name, get_size
from anabranch.strategies.sync.choice import (
    Choice,
    Conditions,
    choose,
    predict_run_waste,
    predict_speed_up,
    predict_step_seconds,
)
from anabranch.utils.formatting import format_bit_rate, format_bytes
from anabranch.utils.launch_info import HOST, is_hosted

_UNEQUAL_PACE = 0.75
_SPEED_STEP = 2
_COUNTS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)  # The rule cannot tell closer ones apart.
_CLEAR_GAIN = 1.3  # On the paced benchmark, the rule favors four sites over eight by a quarter too much.
_NEARLY_BEST = 1.05
_LASTING_SECONDS = 30.0
_LITTLE_GAIN = 0.5  # of the gain that the sites would have if their rounds were free
_WORTHWHILE = 1.1
_LASTING_ROUNDS = 5
_LOOK_SECONDS = 0.5


class Surplus(NamedTuple):
    """The sites that a job with split batches should `keep`, and those that it should `stop`, by name."""

    keep: list[str]
    stop: list[str]

    def describe(self, choice: Choice) -> str:
        """Return the advice for a job that has that `choice`."""
        sites = len(self.keep) + len(self.stop)
        cause = "Their rounds take too long for this link"
        if not choice.is_exact:
            cause = "Local steps on such small shares learn less, so the job may end sooner, but at a higher loss"
        surplus = ", ".join(self.stop) if len(self.stop) <= len(self.keep) else f"all but {', '.join(self.keep)}"
        return (
            f"{len(self.keep)} of these {sites} sites would probably reach the same loss sooner. {cause}. Stop "
            f"{surplus}. The job continues. A larger batch or a faster link can use more."
        )


def find_surplus(
    conditions: Conditions, choice: Choice, arrivals: Mapping[str, Arrival], given: Mapping[str, Any], least: int = 1
) -> Surplus | None:
    """Return which of the sites with these `arrivals` should stop, if any. The job needs at `least` that many.

    It keeps the fewest that are nearly the best. The sites split their batches with the present `choice`, and fewer
    would choose again, apart from the `given` options.
    """
    if conditions.has_different_data or not all(x.batch > 0 and x.step_seconds > 0 for x in arrivals.values()):
        return None
    # The fixed part of a step is too uncertain to count, so the steps of fewer sites are assumed too long.
    speeds = {site: each.batch / each.step_seconds for site, each in arrivals.items()}
    typical = statistics.median(speeds.values())
    # A host has the coordinator, and so may any first site. Of others with about the same speed, the oldest stay.
    first, *others = sorted(speeds, key=lambda site: get_name(site) != HOST)
    sites = [first, *sorted(others, key=lambda site: round(math.log(typical / speeds[site], _SPEED_STEP)))]

    def predict_seconds(count: int) -> float:
        share = sum(speeds[site] for site in sites[:count]) / sum(speeds.values())
        processes = sum(map(get_size, sites[:count]))
        fewer = conditions._replace(sites=count, step_seconds=conditions.step_seconds / share, all_processes=processes)
        return _predict_equal_step(fewer, choose(fewer, given)) if count > 1 else fewer.step_seconds

    def can_take_batch(count: int) -> bool:
        return sum(arrivals[site].max_share or 1 for site in sites[:count]) >= 1

    seconds = {x: predict_seconds(x) for x in _COUNTS if least <= x < len(sites) and can_take_batch(x)}
    longest = _predict_equal_step(conditions, choice) / _CLEAR_GAIN
    longest = min([longest, *(_NEARLY_BEST * each for each in seconds.values())])
    best = next((count for count, each in seconds.items() if each <= longest), 1)
    if best == 1:  # If one site is best, `GainMeter` measures that.
        return None
    names = list(map(get_name, sites))
    return Surplus(names[:best], names[best:])


def _predict_equal_step(conditions: Conditions, choice: Choice) -> float:
    """Return the seconds in which sites with split batches learn as much as one site does in a step."""
    steps = 1 + (conditions.sites - 1) * predict_run_waste(conditions, choice)
    return steps * predict_step_seconds(conditions, choice)


class SurplusWatch:
    """The observer of a job that needs at `least` that many sites and has the `given` options."""

    def __init__(self, given: Mapping[str, Any], least: int) -> None:
        self._given = given
        self._least = least
        self.restart()

    def restart(self) -> None:
        """Forget what was found for other sites."""
        self._case: tuple[Conditions, Choice] | None = None
        self._surplus: Surplus | None = None
        self._seconds = 0.0  # with a surplus, less those without
        self._time: float | None = None
        self._has_advised = False

    def advise(self, conditions: Conditions, choice: Choice, arrivals: Mapping[str, Arrival], now: float) -> str:
        """Take a round. Return the advice, once, if a surplus has lasted, and otherwise ""."""
        if self._has_advised:
            return ""
        elapsed = 0.0 if self._time is None else now - self._time
        self._time = now
        self._seconds = max(0.0, self._seconds + (elapsed if self._surplus else -elapsed))
        if self._case != (conditions, choice):  # The search takes too long for every round.
            self._case = (conditions, choice)
            self._surplus = find_surplus(conditions, choice, arrivals, self._given, self._least)
        if self._surplus is None or self._seconds < _LASTING_SECONDS:
            return ""
        self._has_advised = True
        return self._surplus.describe(choice)


class SlowLink(NamedTuple):
    """The `text` on exact steps that gain little, and whether `auto` `helps`."""

    text: str
    helps: bool


def explain_slow_link(
    conditions: Conditions, auto: Conditions, choice: Choice, arrivals: Mapping[str, Arrival], given: Mapping[str, Any]
) -> SlowLink | None:
    """Return the advice if the rounds of the exact `choice` cost the sites with these `arrivals` most of their gain.

    `auto` has the `conditions` of the same job with that strategy.
    """
    costs = fit_costs(arrivals)
    if len(costs) < 2 or conditions.step_seconds <= 0:
        return None
    batch = sum(each.batch for each in arrivals.values())
    alone = min(cost.predict(batch) for cost in costs.values())
    free = alone / conditions.step_seconds
    exact = alone / predict_step_seconds(conditions, choice)
    if exact - 1 >= _LITTLE_GAIN * max(0.0, free - 1):
        return None
    faster = max(exact, alone / _predict_equal_step(auto, choose(auto, given)))
    text = (
        f"With exact steps, these {len(arrivals)} sites are {exact:.2f} times as fast as one machine, since each step "
        f"of {conditions.step_seconds:.2g} s needs {alone / exact - conditions.step_seconds:.2g} s more to exchange "
        f"{format_bytes(conditions.count_bytes(choice))} of gradients over the link."
    )
    if faster < _WORTHWHILE * max(1.0, exact):
        return SlowLink(
            f"{text} --strategy auto would give {faster:.2f}, so it does not help. A larger batch would gain more.",
            helps=False,
        )
    return SlowLink(f"{text} --strategy auto would give {faster:.2f}, with a close result instead.", helps=True)


class SlowLinkWatch:
    """The observer of a job that keeps exact steps, and has the `given` options."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._given = given
        self._has_advised = False
        self.restart()

    def restart(self) -> None:
        """Forget the rounds of other sites."""
        self._rounds = 0

    def advise(
        self, conditions: Conditions, auto: Conditions, choice: Choice, arrivals: Mapping[str, Arrival]
    ) -> SlowLink | None:
        """Take a round after the link has been measured. Return the result of `explain_slow_link` once in a job."""
        self._rounds += 1
        # The sites need some rounds to settle their shares, and to show what the backward pass hides.
        if self._has_advised or self._rounds % _LASTING_ROUNDS:
            return None
        advice = explain_slow_link(conditions, auto, choice, arrivals, self._given)
        self._has_advised = advice is not None
        return advice


def explain_no_gain(conditions: Conditions, choice: Choice, arrivals: Mapping[str, Arrival]) -> str:
    """Return why the sites with these `arrivals` are not expected to beat the fastest of them, or "" if they are."""
    if len(arrivals) < 2 or not all(each.step_seconds > 0 for each in arrivals.values()):
        return ""
    has_batches = all(each.batch > 0 for each in arrivals.values())
    batches = {site: each.batch if has_batches else 1 for site, each in arrivals.items()}
    fastest = max(arrivals, key=lambda site: batches[site] / arrivals[site].step_seconds)
    slowest = max(arrivals, key=lambda site: arrivals[site].step_seconds)
    pace = arrivals[fastest].step_seconds / arrivals[slowest].step_seconds
    speed_up = predict_speed_up(conditions, choice, sum(batches.values()) / batches[fastest])
    if speed_up * pace > 1:
        return ""
    verdict = f"With these settings, site {get_name(fastest)} alone would probably finish sooner."
    if speed_up > 1 and pace < _UNEQUAL_PACE:
        return (
            f"{verdict} The steps of {get_name(slowest)} take {1 / pace:.1f} times as long. Give it a smaller batch, "
            f"about {pace:.0%} of its present one."
        )
    return (
        f"{verdict} Steps of {conditions.step_seconds:.2g} s are too short for a link with "
        f"{format_bit_rate(conditions.bytes_per_second)} and {conditions.latency:.2g} s of latency per round. A larger "
        "batch or a longer run would gain more."
    )


class Consent:
    """The consent as the site with that `membership` knows it. It `is_named` if the site was started with `auto`.

    `anabranch host --strategy auto` leaves a note in the host's folder. Only the oldest member's proposals count, which
    the host need not be. So it shows its consent to the others.
    """

    def __init__(self, membership: Membership, *, is_named: bool) -> None:
        self._membership = membership
        self._hosted = HostedSite.read() if is_hosted() else None
        self._is_named = is_named
        self._looks_at = 0.0

    @property
    def remedy(self) -> str:
        """The sentence that tells the user how to consent."""
        if self._hosted:
            return "To change the running job, run `anabranch host --strategy auto` in this folder."
        return f"To change to that, resume the job with {flag('strategy', 'auto')}."

    def is_mine_to_give(self, commit: Commit) -> bool:
        """Return whether this site's user decides on the strategy of the job that has made `commit`."""
        if self._hosted:
            return self._hosted.is_first
        return next(iter(commit.arrivals)) == self._membership.settings.site

    def is_given(self) -> bool:
        """Return whether the user of any member has consented."""
        board = self._membership.board
        if time.monotonic() >= self._looks_at:
            self._looks_at = time.monotonic() + _LOOK_SECONDS
            if self._is_named or self._read_note() == "auto":
                board.allow_auto()
        return board.is_auto_allowed()

    def remember(self) -> None:
        """Store that the job has changed, in case this site takes it over with an earlier checkpoint."""
        self._write_note("auto")

    def _read_note(self) -> str | None:
        note = self._hosted.read_consent() if self._hosted else None
        if note is None:  # The launcher learns from it that this job can change.
            self._write_note("exact")
        return note

    def _write_note(self, consent: Literal["exact", "auto"]) -> None:
        if self._hosted and self._membership.processes.rank == 0:
            with suppress(StorageError):  # A full disk is no reason to end a job.
                self._hosted.write_consent(consent)
