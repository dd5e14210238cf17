"""The timer that tells a slow exchange or transfer from one that is stuck."""

from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

from anabranch.sites.protocol.mesh import Mesh
from anabranch.sites.transport.base import LinkError
from anabranch.sites.transport.client import JobClient

_DIAGNOSIS_SECONDS = 1.0  # After a connection has broken, the heartbeats get this long to show whose fault it is.


class StallTimer:
    """A timer for the work behind `future`, which uses `mesh` in the background. It follows the clock of `client`.

    The work also counts as active while one of the sites `partners` shows progress.
    """

    def __init__(self, mesh: Mesh, future: Future[Any], client: JobClient, partners: Sequence[str] = ()) -> None:
        self.future = future
        self._mesh = mesh
        self._partners = partners
        self._client = client
        self._messages = mesh.messages
        self._marks: list[float | None] = []
        self._failed_at: float | None = None
        self.restart()
        future.add_done_callback(lambda _: client.wake())

    def restart(self) -> None:
        """Count the work as active until now."""
        self._active_at = self._client.clock

    @property
    def has_result(self) -> bool:
        """Whether the work has ended without an error."""
        return self.future.done() and self.future.exception() is None

    def measure_stall(self) -> float:
        """Return the seconds since any of the connected sites made progress, as their heartbeats tell.

        Preparing data is progress too, so no timeout depends on the size of a model.
        """
        client = self._client
        is_preparing = not (self.future.done() or self._mesh.is_waiting)
        if is_preparing or self._messages != self._mesh.messages:
            self._messages = self._mesh.messages
            client.update_status(progress=client.system.now())
            self.restart()
        marks = [each.status.progress for site in self._partners for each in client.list_heartbeats(site)]
        if self._marks != marks:
            self._marks = marks
            self.restart()
        return client.clock - self._active_at

    def has_failed(self, timeout: float) -> bool:
        """Return whether a connection has broken, or no site has made progress for `timeout` seconds.

        Any error but a `LinkError` is the site's own, and is raised.
        """
        now = self._client.clock
        if not self.future.done():
            return self.measure_stall() > timeout + self._client.slack
        if not isinstance(self.future.exception(), LinkError):
            self.future.result()
            return False
        if self._failed_at is None:
            self._failed_at = now
        return now - self._failed_at > _DIAGNOSIS_SECONDS + self._client.slack
