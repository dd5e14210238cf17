"""The division of each batch among the sites of a job that splits its batches. All functions are pure.

Every site derives the same counts from a committed round, in which each has reported its present count and its time
for a step. Counts follow the examples per second. If a part of a step's time is fixed, one such division falls short,
and the next rounds continue it until all steps take equally long.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise

from anabranch.sites.log.verdicts import Arrival

_MAX_PIECES = 32  # Each count is another shape, for which `torch.compile` may compile.
_LEAST_GAIN = 1.05  # Steps vary by less than this without a cause.


def divide_equally(batch: int, sites: Sequence[str], least: int = 1) -> dict[str, int]:
    """Return the examples of each of the `sites`, whose speeds are not known. See `divide_batch`."""
    return _divide(batch, dict.fromkeys(sites, 1.0), least)


def divide_batch(batch: int, arrivals: Mapping[str, Arrival], least: int = 1) -> dict[str, int]:
    """Return the examples that each site takes in a step after a round.

    Args:
        batch: The examples of all sites together.
        arrivals: Those of the round, by site. A time of 0 is one that the site has yet to measure.
        least: The fewest examples that a site can train on. If the batch is too small, the newest sites get none.

    Example:
        >>> slow, fast = (Arrival(8, 0, 1, batch=24, step_seconds=seconds) for seconds in (2.0, 1.0))
        >>> divide_batch(48, {"east": slow, "west": fast})
        {'east': 16, 'west': 32}
    """
    counts = {site: int(arrival.batch) for site, arrival in arrivals.items()}
    seconds = {site: x.step_seconds for site, x in arrivals.items() if counts[site] > 0 and x.step_seconds > 0}
    # A site that has not measured its present count probably got that count to be as fast as the others.
    typical = statistics.fmean(seconds.values()) if seconds else 1.0
    known = {site: count / seconds.get(site, typical) for site, count in counts.items() if count > 0}
    speeds = {site: known.get(site) or statistics.fmean(known.values() or [1.0]) for site in counts}
    proposal = _divide(batch, speeds, least)
    is_valid = sum(counts.values()) == batch and all(counts[site] >= 0 for site in counts)
    if not is_valid or any(proposal[site] and not counts[site] for site in counts):
        return proposal
    if seconds.keys() != known.keys():
        return counts
    longest = max(count / speeds[site] for site, count in proposal.items())
    return proposal if max(seconds.values()) > _LEAST_GAIN * longest else counts


def locate_share(counts: Mapping[str, int], site: str) -> range:
    """Return the positions in a batch that belong to `site`, which are none if `counts` lacks it."""
    ends = dict(zip(counts, pairwise(accumulate(counts.values(), initial=0)), strict=True))
    return range(*ends.get(site, (0, 0)))


def _divide(batch: int, speeds: Mapping[str, float], least: int) -> dict[str, int]:
    """Return the counts with which the slowest site ends soonest. Each site gets a piece while there are any."""
    total = max(1, batch // max(least, math.ceil(batch / _MAX_PIECES)))
    pieces = {site: int(place < total) for place, site in enumerate(speeds)}
    for _ in range(total - sum(pieces.values())):
        pieces[min(pieces, key=lambda site: (pieces[site] + 1) / speeds[site])] += 1
    ends = [batch * end // total for end in accumulate(pieces.values(), initial=0)]
    return {site: stop - start for site, (start, stop) in zip(pieces, pairwise(ends), strict=True)}
