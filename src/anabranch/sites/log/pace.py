"""The contribution of each site to a job, and the batch sizes with which all would take equally long."""

import statistics
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from anabranch.sites.definition import SPLIT_BATCHES
from anabranch.sites.log.gain import describe_gain, read_gain
from anabranch.sites.log.verdicts import Arrival

_STRETCHES = 7
_MAX_SITES = 64
_IMBALANCE = 1.15  # Steps vary by less than this without a cause.


class Effort(NamedTuple):
    """The work of a site over some rounds.

    `rounds` counts each round by the share of its steps that the site took, and `examples` and `seconds` sum that share
    times the batch size and the time of a step. `batch` is the latest batch size, or 0 if it is not known.
    """

    rounds: float = 0.0
    examples: float = 0.0
    seconds: float = 0.0
    batch: float = 0.0


def add_round(efforts: Mapping[str, Effort], arrivals: Mapping[str, Arrival]) -> dict[str, Effort]:
    """Return the `efforts` of the sites after a round with these `arrivals`. Both are by name."""
    totals = {name: effort for name, effort in efforts.items() if name not in arrivals}
    for name, arrival in arrivals.items():
        rounds, examples, seconds, _ = efforts.get(name, Effort())
        share = arrival.share
        totals[name] = Effort(
            rounds + share, examples + share * arrival.batch, seconds + share * arrival.step_seconds, arrival.batch
        )
    return dict(list(totals.items())[-_MAX_SITES:])


def compute_shares(efforts: Mapping[str, Effort]) -> dict[str, float]:
    """Return each site's share of all examples, or of all steps if a batch size is not known."""
    has_batches = all(effort.batch for effort in efforts.values())
    amounts = {name: effort.examples if has_batches else effort.rounds for name, effort in efforts.items()}
    total = sum(amounts.values())
    return {name: amount / total for name, amount in amounts.items()} if total > 0 else {}


def suggest_batches(efforts: Mapping[str, Effort]) -> dict[str, int]:
    """Return batch sizes with which each site's steps take as long as the fastest site's, or none if they do."""
    if not all(1e-9 < x < 1e18 for effort in efforts.values() for x in effort):
        return {}
    rates = {name: effort.examples / effort.seconds for name, effort in efforts.items()}
    times = {name: efforts[name].batch / rate for name, rate in rates.items()}
    if not times or max(times.values()) < _IMBALANCE * min(times.values()):
        return {}
    seconds = times[max(rates, key=rates.__getitem__)]
    batches = {name: max(1, round(rate * seconds)) for name, rate in sorted(rates.items())}
    return {} if all(batch == efforts[name].batch for name, batch in batches.items()) else batches


def read_efforts(membership: Sequence[Mapping[str, Any]]) -> dict[str, Effort]:
    """Return the work of each site in all rounds of a `membership` log."""
    efforts = dict[str, Effort]()
    for entry in membership:
        work = {name: entry["work"][name] for name in entry["contributors"]} if "work" in entry else {}
        count = entry.get("rounds", 1)
        arrivals = {
            name: Arrival(0, 0, 1, share=count * x[0], batch=x[1], step_seconds=x[2]) for name, x in work.items()
        }
        efforts = add_round(efforts, arrivals)
    return efforts


def describe_shares(shares: Mapping[str, float], unit: str) -> str:
    """Return a sentence on the sites' `shares` of the `unit`, such as "tokens", by their names."""
    listed = ", ".join(f"{share:.0%} at {name}" for name, share in sorted(shares.items()))
    return f"Shares of the {unit}: {listed}."


def describe_balance(membership: Sequence[Mapping[str, Any]], unit: str) -> str:
    """Return sentences on each site's share of the `unit`, such as "tokens", in a `membership` log, or "" for none.

    If the batch size of a site is not known, they count batches instead. They end with what the sites have gained.
    """
    efforts = read_efforts(membership)
    if len(shares := compute_shares(efforts)) < 2:
        return ""
    if any(SPLIT_BATCHES in entry for entry in membership):
        # A site that has joined late knows only the rounds since then.
        start = membership[0].get("step") if membership[0].get("kind") == "join" else 0
        unit += f" since step {start:,}" if start else ""
        return f"{describe_shares(shares, unit)} {describe_gain(read_gain(membership))}".rstrip()
    has_batches = all(effort.batch for effort in efforts.values())
    if not has_batches:
        unit = "batches"
    sentences = [describe_shares(shares, unit), describe_batches(suggest_batches(efforts))]
    if gain := measure_gain(membership, has_batches=has_batches):
        verdict = "That is an upper bound: the loss gains less from a larger batch, and in a short run perhaps nothing"
        if gain <= 1:
            verdict = "That site alone would probably finish sooner"
        sentences.append(
            f"Together the sites trained on {gain:.2f} times as many {unit} per second as the fastest one computes. "
            f"{verdict}."
        )
    return " ".join(filter(None, sentences))


def measure_gain(membership: Sequence[Mapping[str, Any]], *, has_batches: bool = True) -> float | None:
    """Return the throughput of all sites over that of the fastest without waits, or None if the log cannot tell.

    It is the median over stretches of rounds, so that a stop or the wait for the first sites does not count.
    Without `has_batches`, all batches count as equal.
    """
    intervals = list[tuple[float, float]]()  # the seconds that the fastest site would need, and those that passed
    for before, entry in pairwise(membership):
        work = [entry["work"][name] for name in entry["contributors"]] if "work" in entry else []
        if not has_batches:
            work = [(share, 1, seconds) for share, _, seconds in work]
        if len(work) > 1 and entry["parent"] == before.get("id") and all(x[1] > 0 and x[2] > 0 for x in work):
            examples = (entry["step"] - before["step"]) * sum(share * batch for share, batch, _ in work)
            best_rate = max(batch / seconds for _, batch, seconds in work)
            intervals.append((examples / best_rate, entry["time"] - before["time"]))
    gains = []
    for number in range(_STRETCHES):
        stretch = intervals[number * len(intervals) // _STRETCHES : (number + 1) * len(intervals) // _STRETCHES]
        if (seconds := sum(passed for _, passed in stretch)) > 0:
            gains.append(sum(needed for needed, _ in stretch) / seconds)
    return statistics.median(gains) if len(gains) == _STRETCHES else None


def describe_batches(batches: Mapping[str, int]) -> str:
    """Return a sentence on the result of `suggest_batches`, or "" if that is empty."""
    sizes = ", ".join(f"{batch:,} at {name}" for name, batch in batches.items())
    return f"The sites' steps would take equally long with batches of {sizes}." if batches else ""
