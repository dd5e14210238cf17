"""The time that the sites of a job with split batches gain over the fastest of them alone."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from anabranch.utils.formatting import format_time_span

_LIMITS = "This estimate leaves out the start, and is too high if they share a machine's cores."
_ASSUMPTION = "It assumes that a pass on half the examples takes half the time."


class Gain(NamedTuple):
    """The `seconds` that some rounds of several sites took, and those that they `saved`, which may be negative.

    `fastest` is the name of the site with which they are compared. The gain `is_bound` if no site knew the
    fixed part of a step. It is then too high, unless a smaller batch suits the caches better.
    """

    seconds: float = 0.0
    saved: float = 0.0
    fastest: str = ""
    is_bound: bool = False

    @property
    def speed_up(self) -> float:
        """The speed-up of the sites over the fastest one alone."""
        return max(0.0, 1 + self.saved / self.seconds) if self.seconds else 1.0


def add_gains(gains: Iterable[Gain]) -> Gain:
    """Return the sum of the `gains`, which is compared with the fastest site of the last."""
    seconds = 0.0
    saved = 0.0
    bound_seconds = 0.0
    fastest = ""
    for gain in gains:
        seconds += gain.seconds
        saved += gain.saved
        bound_seconds += gain.seconds if gain.is_bound else 0.0
        fastest = gain.fastest
    return Gain(seconds, saved, fastest, 2 * bound_seconds > seconds)


def read_gain(membership: Sequence[Mapping[str, Any]]) -> Gain:
    """Return the gain in all rounds of a `membership` log."""
    return add_gains(Gain(**entry["gain"]) for entry in membership if "gain" in entry)


def describe_gain(gain: Gain, *, is_running: bool = False) -> str:
    """Return a sentence on `gain`, or "" if there were no rounds of several sites."""
    if not gain.seconds:
        return ""
    bound = "roughly " if gain.is_bound else ""
    verb = "saved" if gain.saved >= 0 else "lost"
    comparison = f"{bound}{gain.speed_up:.2f} times as fast as {gain.fastest} alone"
    time = format_time_span(abs(gain.saved))
    if abs(gain.saved) < 1:
        time = "less than a second"
    elif gain.saved > 0 and not is_running:
        time = f"{bound}{time}"
    if is_running:
        return f"The sites are on average {comparison}, and have {verb} {time} so far."
    assumption = f" {_ASSUMPTION}" if gain.is_bound and gain.saved > 0 else ""
    return f"The sites were {comparison}, and {verb} {time}. {_LIMITS}{assumption}"
