"""All links of one process to the processes of some other sites: one link if the sites are alike, or one per cell."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from anabranch.comm.long_link import LinkMeter, LongLink
from anabranch.sites.protocol.layout import Cell, Layout, pair_ranks
from anabranch.sites.settings import SiteSettings
from anabranch.sites.system import Workers
from anabranch.sites.transport.base import BaseConnections

T = TypeVar("T")


class Route:
    """One open `link` of a `Mesh`, which carries a `cell` of the `layout`, or everything if those are None.

    A process of the last site has one link that `is_primary`, for data that are not divided.
    """

    def __init__(self, link: LongLink, cell: Cell | None, layout: Layout | None, *, is_primary: bool) -> None:
        self.link = link
        self.is_primary = is_primary
        self._cell = cell
        self._layout = layout

    def locate(self, span: range | None, length: int) -> list[slice]:
        """Return the slices that this link carries of a flat tensor, which has that `length` and covers `span`."""
        if self._layout is None or self._cell is None or span is None:
            return [slice(0, length)] if self.is_primary else []
        return self._layout.locate(self._cell, span)


class Mesh:
    """The links with the `name` between this process and the other `sites`. `connect` makes that for some processes.

    With a `layout`, each link carries one cell. `workers` start the threads that use the links at the same time.

    Attributes:
        meter: The record of the traffic.
        has_followers: Whether a newcomer was receiving the rounds at the last commit. All sites agree on it.
    """

    def __init__(
        self,
        name: str,
        sites: Sequence[str],
        settings: SiteSettings,
        layout: Layout | None,
        connect: Callable[[Sequence[str]], BaseConnections],
        workers: Workers,
    ) -> None:
        self.name = name
        self.sites = list(sites)
        self.layout = layout
        self.meter = LinkMeter()
        self.has_followers = False
        self._system = settings.system
        self._workers = workers
        paired = pair_ranks(sites, settings.site, settings.site_rank)
        self._cells = layout.find_cells(sites) if layout else dict.fromkeys(paired)
        self._links = {
            ranks: connect([f"{site}#{rank}" for site, rank in zip(sites, ranks, strict=True)]) for ranks in self._cells
        }

    @property
    def messages(self) -> int:
        """The number of messages that have been sent or received."""
        return sum(each.messages for each in self._links.values())

    @property
    def is_waiting(self) -> bool:
        """Whether a thread waits for another site."""
        return any(each.is_waiting for each in self._links.values())

    def start(self) -> None:
        """Begin to establish the links in the background. Every process of the sites must call this."""
        for each in self._links.values():
            each.start()

    def close(self) -> None:
        """Close the links, which makes every pending wait raise a `LinkError`."""
        for each in self._links.values():
            each.close()

    def map(self, function: Callable[[Route], T]) -> list[T]:
        """Call `function` for all links at the same time, and return its results."""

        def run(ranks: tuple[int, ...]) -> T:
            link = self._links[ranks].open(self.meter)
            is_primary = ranks == pair_ranks(self.sites, self.sites[-1], ranks[-1])[0]
            return function(Route(link, self._cells[ranks], self.layout, is_primary=is_primary))

        if len(self._links) == 1:
            return [run(*self._links)]
        futures = [self._workers.start(partial(run, ranks)) for ranks in self._links]
        self._system.wait(futures)
        return [future.result() for future in futures]
