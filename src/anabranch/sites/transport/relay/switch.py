"""The forwarding of frames between the lanes of the sites.

A frame is taken only once the previous one has been passed on. So a slow receiver slows its senders down, and the
relay holds no more than the buffers of each connection.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from anabranch.sites.log.heartbeats import get_rank
from anabranch.sites.log.job import Job, get_site
from anabranch.sites.transport.relay.messages import SIGNAL_FRAME, Malformed, parse_frame


class End(NamedTuple):
    """One site's connection in a lane, with the functions that `send` a frame to it, and that `abort` it."""

    send: Callable[[bytes | memoryview], Awaitable[None]]
    abort: Callable[[], None]


@dataclass(eq=False)
class Lane:
    """One connection from each of the `sites`, from processes that exchange the same weights.

    Attributes:
        key: The name of the connections, the ranks and the number.
        ends: The connections, by site.
        sent: The bytes that each site has sent.
        blocked: The number of frames that wait for each site to take them.
    """

    sites: list[str]
    ends: dict[str, End] = field(default_factory=dict)
    sent: Counter[str] = field(default_factory=Counter)
    blocked: Counter[str] = field(default_factory=Counter)
    key: tuple[str, str, int] = ("", "", 0)

    @property
    def is_complete(self) -> bool:
        """Whether all sites have connected."""
        return len(self.ends) == len(self.sites)


def list_sites(job: Job, name: str) -> list[str]:
    """Return the IDs of the sites that the connections `name` join in `job`, or none if it does not use them."""
    for receiver, transfer in job.transfers.items():
        if name == transfer.name:
            return [transfer.sender, receiver]
    return job.participants if name == job.group else []


def find_suspect(lanes: Sequence[Lane]) -> str:
    """Return the site at which `lanes` have probably stalled.

    That is one which has not connected, or else one which takes no frames, or else the one which has sent the least.
    """

    def rate(site: str) -> tuple[int, int, int]:
        missing = sum(site not in lane.ends for lane in lanes)
        return missing, sum(lane.blocked[site] for lane in lanes), -sum(lane.sent[site] for lane in lanes)

    return max(reversed(lanes[0].sites), key=rate)


class Switch:
    """The lanes at a relay. `blame` is called with the ID of the site at which lanes have failed, or with "".

    Attributes:
        relayed_bytes: The size of all frames that have been forwarded.
    """

    def __init__(self, blame: Callable[[str], None]) -> None:
        self.relayed_bytes = 0
        self._blame = blame
        self._followed: object = None
        self._lanes: dict[tuple[str, str, int], Lane] = {}

    def follow(self, job: Job) -> None:
        """Close the lanes that `job` no longer uses, even if one of their sites is frozen."""
        unused = []
        if self._followed != (uses := (job.group, job.members, job.transfers)):
            self._followed = uses
            unused = [lane for key, lane in self._lanes.items() if lane.sites != list_sites(job, key[0])]
        if not job.failures:
            self._blame("")
        elif failed := [lane for lane in unused if lane.sites == job.members]:
            self._blame(find_suspect(failed))
        for lane in unused:
            self._close(lane)

    async def attach(self, job: Job, name: str, number: int, process: str, end: End, ranks: str = "") -> Lane | None:
        """Add the connection `end` of `process` to lane `number` of the connections `name`, and return the lane.

        `ranks` lists the rank of the lane's process in each site. Default: that of `process` in all.
        Once it is complete, all its sites get a `SIGNAL_FRAME`. Return None if `job` has no place for the connection.
        """
        site = get_site(process)
        sites = list_sites(job, name)
        rank = str(get_rank(process))
        ranks = ranks or ",".join([rank] * len(sites))
        key = (name, ranks, number)
        is_listed = (site, rank) in zip(sites, ranks.split(","), strict=False)
        if not is_listed or (key in self._lanes and self._lanes[key].is_complete):
            return None
        lane = self._lanes.setdefault(key, Lane(list(sites), key=key))
        if earlier := lane.ends.get(site):
            earlier.abort()
        lane.ends[site] = end
        for each in list(lane.ends.values()) if lane.is_complete else ():
            with suppress(ConnectionError):
                await each.send(SIGNAL_FRAME)
        return lane

    def detach(self, lane: Lane, site: str, end: End) -> None:
        """Remove the connection `end` of `site`, which has ended. If frames may have been lost, close the lane."""
        if lane.ends.get(site) is not end or self._lanes.get(lane.key) is not lane:
            return
        if lane.is_complete:
            self._blame(site)
            self._close(lane)
            return
        del lane.ends[site]
        if not lane.ends:
            self._close(lane)

    async def forward(self, lane: Lane, site: str, frame: bytes | memoryview) -> None:
        """Pass on a `frame` that `site` has sent in `lane`, and wait until its receiver can take more."""
        header = parse_frame(frame, len(lane.sites))
        if lane.sites[header.source] != site:
            raise Malformed("a frame in the name of another site")
        if not lane.is_complete:
            raise Malformed("a frame before all sites have connected")
        self.relayed_bytes += len(frame)
        target = lane.sites[header.target]
        lane.sent[site] += len(frame)
        lane.blocked[target] += 1
        with suppress(ConnectionError):  # The end of the receiver's connection closes the lane.
            await lane.ends[target].send(frame)
        lane.blocked[target] -= 1

    def _close(self, lane: Lane) -> None:
        self._lanes.pop(lane.key, None)
        for end in lane.ends.values():
            end.abort()
