"""The warnings that a committed round gives to the user of a site."""

import math
import re
from collections import Counter
from collections.abc import Iterator

from anabranch.sites.log.job import REGULAR, Commit, get_name
from anabranch.sites.log.verdicts import FINISHED, Arrival, are_identical
from anabranch.sites.log.whole_steps import UNCUT, list_faulty, list_misplaced, list_rejected
from anabranch.utils.formatting import format_count

_IDENTICAL_ROUNDS = 2  # One could be chance.
_DRIFTING_ROUNDS = 2
_RATE_TOLERANCE = 0.15
_MARK_TOLERANCE = 0.05  # The marks of two batches are about 1 apart, and half precision moves one by 0.005.


def list_misaligned(commit: Commit, site: str) -> list[str]:
    """Return the IDs of the sites that seem to have the data of `site`, but had another batch at the same place."""
    site_arrival = commit.arrivals[site]
    return [
        other
        for other, x in commit.arrivals.items()
        if site_arrival.batch_number
        and (x.data_size, x.data_id, x.batch_number)
        == (site_arrival.data_size, site_arrival.data_id, site_arrival.batch_number)
        and abs(x.batch_mark - site_arrival.batch_mark) > _MARK_TOLERANCE
    ]


def list_dropped(commit: Commit) -> dict[str, str]:
    """Return why sites have left the job before `commit`, by name."""
    return {get_name(site): reason for site, reason in commit.dropped.items() if site not in commit.weights}


def _have_drifted(one: Arrival, other: Arrival) -> bool:
    """Return whether two learning rates differ, and not only because they have begun at different values."""
    # A site that has skipped steps has yet to move its schedule.
    if not all(each.share == 1 and each.initial_rate > 0 for each in (one, other)):
        return False
    rates = (one.inner_rate, other.inner_rate)
    factors = (one.inner_rate / one.initial_rate, other.inner_rate / other.initial_rate)
    return not any(math.isclose(*pair, rel_tol=_RATE_TOLERANCE) for pair in (rates, factors))


class Remarks:
    """The observer of the rounds of the `site` with that ID."""

    def __init__(self, site: str) -> None:
        self._site = site
        self._streaks = dict[str, int]()
        self._has_reported_twin = False
        self._drifting_rounds = 0
        self._uncut = 0
        self._misplaced = Counter[str]()
        self._misaligned = Counter[str]()

    def iter_warnings(self, commit: Commit) -> Iterator[str]:
        """Yield a sentence for each site whose part in `commit` is missing, redundant or at another rate."""
        is_void = commit.is_void
        unsound = list_faulty(commit.arrivals, commit.weights)
        unsound += [] if is_void else list_rejected(commit.arrivals, commit.weights)
        rejected = dict.fromkeys(map(get_name, unsound), "that is not finite or far too large")
        for name, reason in (list_dropped(commit) | rejected).items():
            warning = f"The round at step {commit.step:,} has no update from the site {name}, because {reason}."
            if reason == FINISHED:
                warning += (
                    " The job continues without that finished site, and may forget its data. To end together, give "
                    "all sites the same number of epochs or steps."
                )
            if reason == FINISHED and not commit.splits:  # A loop that splits already has a prepared loader.
                warning += " With data of different sizes, a loop also needs replica.prepare or replica.batches."
            yield f"{warning} The step is taken again with its whole batch." if is_void else warning
        if is_void:
            return
        if any(arrival.role == UNCUT for arrival in commit.arrivals.values()):
            self._uncut += 1
            if self._uncut.bit_count() == 1:  # ever more rarely
                yield (
                    f"One site has computed the whole batch of step {commit.step:,}, because the gradient of a part "
                    f"was not finite or very large. That has slowed {format_count(self._uncut, 'step')} so far."
                )
        for name in map(get_name, list_misplaced(commit.arrivals)):
            self._misplaced[name] += 1
            if (count := self._misplaced[name]).bit_count() == 1:  # ever more rarely
                yield (
                    f"Step {commit.step:,} lacks the examples of the site {name}, whose loop has skipped a batch or "
                    f"accumulates differently. That has happened in {format_count(count, 'step')} so far."
                )
        yield from self._compare_batches(commit)
        if not self._has_reported_twin and (twin := self._find_twin(commit)):
            self._has_reported_twin = True
            yield (
                f"The sites {get_name(self._site)} and {get_name(twin)} send identical updates, so the second adds "
                "nothing. Give each its own data or seed, or take the batches from replica.prepare."
            )
        if self._drifting_rounds < _DRIFTING_ROUNDS:
            yield from self._compare_rates(commit)

    def _compare_batches(self, commit: Commit) -> Iterator[str]:
        for name in map(get_name, list_misaligned(commit, self._site)):
            self._misaligned[name] += 1
            if re.fullmatch("10*", str(count := self._misaligned[name])):  # ever more rarely
                yield (
                    f"The batches of this site and of {name} are not aligned at step {commit.step:,}, so the result "
                    "will differ from one machine's. They have other examples, which may include the test examples, or "
                    "the loader keeps an order or a random generator that Anabranch cannot see. Pass a plain "
                    f"DataLoader of the same data. This has happened in {format_count(count, 'round')} so far."
                )

    def _compare_rates(self, commit: Commit) -> Iterator[str]:
        local_arrival = commit.arrivals[self._site]
        other = next((site for site, each in commit.arrivals.items() if _have_drifted(local_arrival, each)), "")
        self._drifting_rounds = self._drifting_rounds + 1 if other else 0
        if self._drifting_rounds == _DRIFTING_ROUNDS:
            yield (
                f"The learning rates have drifted apart by step {commit.step:,}: {local_arrival.inner_rate:.3g} here, "
                f"and {commit.arrivals[other].inner_rate:.3g} at {get_name(other)}. The site with the lower one counts "
                "less. Pass the scheduler to spread, and base your own decisions on replica.mean."
            )

    def _find_twin(self, commit: Commit) -> str:
        local_arrival = commit.arrivals[self._site]
        if local_arrival.norm:
            self._streaks = {
                site: self._streaks.get(site, 0) + 1
                for site, arrival in commit.arrivals.items()
                if site != self._site and are_identical(local_arrival, arrival)
            }
        needed = _IDENTICAL_ROUNDS if local_arrival.phase == REGULAR else 1
        return next((site for site, rounds in self._streaks.items() if rounds >= needed), "")
