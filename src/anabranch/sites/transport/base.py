"""The interfaces through which the protocol reaches the other sites, either directly or through the relay.

The direct path implements them in `direct/peers.py` and `direct/connections.py`, and the relay in `relay/client.py` and
`relay/link.py`.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from anabranch.comm.long_link import LinkMeter, LongLink
from anabranch.sites.log.heartbeats import get_rank
from anabranch.sites.log.job import get_site, get_size
from anabranch.sites.transport.client import JobClient

SITE_CONNECTIONS = 128
"""The number of connections for data that the processes of a site divide. More would not fill a link any better."""


class LinkError(RuntimeError):
    """A connection to another site that has broken or was closed. Any other error in an exchange is the site's own."""


class BasePeers(ABC):
    """One process's view of the other sites of a job, which it finds in the heartbeats of `client`.

    The defaults describe sites without links of their own, which reach each other whenever they reach the coordinator.

    Attributes:
        site: The ID of this process's site.
        host: The IP address that this process offers, or "" if it accepts no connections.
        remedy: A sentence of advice, without its period, for a site that cannot exchange data with the others.
    """

    remedy: str

    def __init__(self, client: JobClient) -> None:
        self.client = client
        self.site = get_site(client.process)
        self.host = ""

    def close(self) -> None:  # noqa: B027
        """Close this process's ports, if it has any."""

    def poll(self, elapsed: float) -> None:  # noqa: B027
        """Follow a new reading of the heartbeats. `elapsed` is the advance of the client's clock since the last."""

    def list_fellows(self) -> list[str]:
        """Return the IDs of the other live sites that have the same shared settings as this one, members or not."""
        client = self.client
        sites = [site for site in (client.job.roster if client.job else ()) if site != self.site]
        return [
            site
            for site in sites
            if (heartbeat := client.get_heartbeat(site)).is_live
            and heartbeat.status.settings == client.status.settings
            and not (heartbeat.status.finished or self.explain_failure(site))
        ]

    def reaches(self, site: str) -> bool:  # noqa: ARG002
        """Return whether this process can connect to the site with the ID `site`."""
        return True

    def is_reached_by(self, site: str) -> bool:  # noqa: ARG002
        """Return whether `site` can connect to this process, which is not a member."""
        return True

    def list_misses(self, site: str, *, is_certain: bool = False) -> list[str]:  # noqa: ARG002
        """Return the sites that `site` has not reached for half a timeout, or with `is_certain` for a whole one."""
        return []

    def choose_suspect(self, members: Sequence[str]) -> str:
        """Return the one of the `members` to drop if their exchanges keep failing, although all answer."""
        return members[-1]

    def explain_failure(self, site: str) -> str:
        """Return the reason why the site with the ID `site` counts as failed, or an empty string if it is alive."""
        return "it fell silent" if self.client.is_silent(site) else ""

    @abstractmethod
    def describe_link(self, one: str, other: str) -> str:
        """Return a phrase that names the two sites, and why they cannot exchange data, if that is known."""


class BaseConnections(ABC):
    """The connections over which this process exchanges data with its peers at the other sites of a training job.

    `processes` has the ID of one process of each site, including this `process`. With them, `name` is unique to these
    connections in the job. Another thread may close them, which makes every pending wait raise a `LinkError`.

    Attributes:
        sites: The IDs of the connected sites.
        ranks: The ranks of the connected processes in their sites, as text.
        messages: The number of messages that have been sent or received.
    """

    def __init__(self, name: str, processes: Sequence[str], process: str) -> None:
        self.name = name
        self.processes = list(processes)
        self.sites = list(map(get_site, processes))
        self.ranks = ",".join(str(get_rank(each)) for each in processes)
        self.messages = 0
        self._site = get_site(process)
        self._waits: list[None] = []

    @abstractmethod
    def start(self) -> None:
        """Begin to establish the connections in the background. Every one of the sites must call this."""

    @abstractmethod
    def open(self, meter: LinkMeter) -> LongLink:
        """Return the link over the connections that `start` has begun. Its traffic is counted in `meter`."""

    @abstractmethod
    def close(self) -> None:
        """Close the connections, including those that are still being established."""

    def divide_count(self, count: int) -> int:
        """Return this link's part of `count` connections, within the site's budget. Each has at least one."""
        sizes = list(map(get_size, self.sites))
        return -(-min(count * min(sizes), SITE_CONNECTIONS) // max(sizes))

    def rank(self) -> int:
        """Return the number of this site among the connected sites."""
        return self.sites.index(self._site)

    def size(self) -> int:
        """Return the number of connected sites, including this one."""
        return len(self.sites)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the calling thread as waiting for another site, for the duration of the context."""
        self._waits.append(None)
        try:
            yield
        finally:
            self._waits.pop()

    @property
    def is_waiting(self) -> bool:
        """Whether a thread waits for another site. If none does, a lack of messages says nothing about the link."""
        return bool(self._waits)
