"""The meshes of one process: that between the members, which lasts over many rounds, and one for each transfer."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from anabranch.comm.long_link import LinkMeter
from anabranch.errors import UsageError
from anabranch.sites.log.job import Job, get_size, is_sharded
from anabranch.sites.protocol.layout import Layout
from anabranch.sites.protocol.mesh import Mesh
from anabranch.sites.settings import SiteSettings
from anabranch.sites.system import Workers
from anabranch.sites.transport.base import BaseConnections

Connect = Callable[[Job, str, Sequence[str]], BaseConnections]
"""A function that takes the job, a name and the IDs of some processes, and returns connections between those."""


class Links:
    """The maker of one process's meshes, which owns the one between the members. `workers` start their threads.

    Attributes:
        layout: The part of the flat weights that this process holds, or None if it can meet only equal sites.
        meter: The record of the traffic between the members.
    """

    def __init__(self, settings: SiteSettings, connect: Connect, workers: Workers) -> None:
        self.layout: Layout | None = None
        self.meter = LinkMeter()
        self._settings = settings
        self._connect = connect
        self._workers = workers
        self._members: Mesh | None = None

    @property
    def messages(self) -> int:
        """The number of messages that have passed between this process and the present members."""
        if self._members is None:
            return 0
        return self._members.messages

    @property
    def members(self) -> Mesh | None:
        """The mesh of the last round, if it is still open."""
        return self._members

    def close(self) -> None:
        """Close the mesh between the members."""
        if self._members:
            self._members.close()

    def close_outdated(self, job: Job) -> None:
        """Close the mesh of an earlier group of `job`, which ends any exchange that still waits on it."""
        if self._members and self._members.name != job.group:
            self._members.close()
            self._members = None

    def connect_members(self, job: Job) -> Mesh:
        """Return the mesh between the members of `job`, and begin to establish it if it is new."""
        self.close_outdated(job)
        if self._members is None:
            self._members = self._make_mesh(job, job.group, job.members)
            self._members.meter = self.meter
            if len(job.members) > 1:
                self._members.start()
        return self._members

    def connect_pair(self, job: Job, receiver: str) -> Mesh:
        """Begin to establish the mesh of the transfer to `receiver`, and return it. The caller must close it."""
        transfer = job.transfers[receiver]
        link = replace(job, round_trip=transfer.round_trip, connections=transfer.connections)
        mesh = self._make_mesh(link, transfer.name, [transfer.sender, receiver])
        mesh.start()
        return mesh

    def _make_mesh(self, job: Job, name: str, sites: Sequence[str]) -> Mesh:
        kinds = {(get_size(site), is_sharded(site)) for site in sites}
        are_unequal = len(kinds) > 1
        if are_unequal and self.layout is None:
            raise UsageError(
                "The sites differ in size, but this one's weights are not the rows of its trained parameters. Give all "
                "sites the same number of processes."
            )
        # Copies of a model divide a transfer in any case, since the sender's copies may each hold a part of a mean.
        is_transfer = name != job.group
        has_copies = any(size > 1 and not has_shards for size, has_shards in kinds)
        layout = None
        if are_unequal or (is_transfer and has_copies):
            layout = self.layout
        return Mesh(name, sites, self._settings, layout, partial(self._connect, job, name), self._workers)
