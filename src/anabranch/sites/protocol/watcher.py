"""The loop in which a process waits for its job, the cause of the wait, and the limit on every such wait."""

import threading
from collections.abc import Iterator

from anabranch.comm.processes import JOIN_SECONDS, read_join_seconds
from anabranch.errors import CommunicationError, CoordinatorSilent
from anabranch.sites.log.debug import trace
from anabranch.sites.log.heartbeats import EVALUATES
from anabranch.sites.log.job import Job, get_name, get_site
from anabranch.sites.protocol.admission import GRACE_TIMEOUTS, Admission
from anabranch.sites.protocol.links import Links
from anabranch.sites.system import WaitClock
from anabranch.sites.transport.client import JobClient
from anabranch.utils.formatting import format_count, format_name_list
from anabranch.utils.launch_info import is_hosted

_FIRST_CONTACT_SECONDS = 120.0
_LONG_PAUSE_SECONDS = 60.0
_ASK_HOST = "Ask the host whether its job has finished or was stopped, and check that this machine can reach it."
_START_COORDINATOR = (
    "Start it with `anabranch coordinator`, check that this machine can reach it, and use the address that it prints. "
    "That begins with https:// if it has keys."
)


class JobWatcher:
    """One process's watch over the job of `client`, until the event `closed` is set.

    Attributes:
        limit: Seconds without progress after which a wait is an error.
    """

    def __init__(self, client: JobClient, admission: Admission, links: Links, closed: threading.Event) -> None:
        self.limit = read_join_seconds()
        self._client = client
        self._admission = admission
        self._links = links
        self._closed = closed
        self._missing = ""
        self._progress_clock = 0.0
        self._evaluation_clock = 0.0

    @property
    def waiting_for(self) -> str:
        """A phrase for messages that names what blocks the site, such as the coordinator, or ""."""
        if self._client.is_unreachable:
            return describe_coordinator(self._client)
        return self._admission.waiting_for or self._missing or self._describe_absent()

    def list_stalled(self) -> list[str]:
        """Return the names of the other members whose training hangs."""
        return [get_name(site) for site in self._list_absent() if self._client.get_heartbeat(site).status.stalled]

    def _list_absent(self) -> list[str]:
        job = self._client.job
        return [site for site in job.list_absent() if site != get_site(self._client.process)] if job else []

    def _is_evaluating(self, site: str) -> bool:
        client = self._client
        is_current = not (client.is_unreachable or client.is_silent(site))  # A dead site keeps its last heartbeat.
        return is_current and client.get_heartbeat(site).status.activity == EVALUATES

    def _describe_absent(self) -> str:
        if stalled := self.list_stalled():
            return f"the stalled {'site' if len(stalled) == 1 else 'sites'} {format_name_list(stalled)}"
        is_long = self._client.is_busy and self.idle_seconds > min(_LONG_PAUSE_SECONDS, self.limit / 4)
        if not (is_long and (absent := self._list_absent())):
            return ""
        activity = self._client.get_heartbeat(absent[0]).status.activity or "has not finished its step"
        return f"the site {get_name(absent[0])}, which {activity}"

    @property
    def idle_seconds(self) -> float:
        """The time for which `follow` has seen no progress, without that in which it could not observe the others."""
        return self._client.clock - self._progress_clock

    @property
    def is_hung(self) -> bool:
        """Whether the job has been idle for half of the `limit`, although none of its absent members has evaluated."""
        return min(self.idle_seconds, self._client.clock - self._evaluation_clock) > self.limit / 2

    def follow(self) -> Iterator[Job]:
        """Yield the latest state of the job on each change, and at short intervals.

        Raise an error if the job makes no progress for too long. Any step, message or received byte is progress, so
        that neither a long round nor a large model ends a wait.
        """
        client = self._client
        job = None
        last_progress = None
        idle = WaitClock(client.system)
        client.refresh()
        try:
            while not self._closed.is_set():
                client.is_busy = True
                job = client.wait(job)
                if job is not None:
                    steps = [client.get_heartbeat(site).status.step for site in job.members]
                    progress = (job.position, steps, self._links.messages, self.list_received(job))
                    if progress != last_progress:
                        last_progress = progress
                        idle.restart()
                        self._progress_clock = client.clock
                    if any(map(self._is_evaluating, self._list_absent())):
                        idle.restart()
                        self._evaluation_clock = client.clock
                    yield job
                self.check_timeout(idle.read())
        finally:
            client.is_busy = False
        raise CommunicationError("This site has left the training job, and cannot synchronize. Restart it to rejoin.")

    def list_received(self, job: Job) -> list[int | None]:
        """Return how many bytes each newcomer has received, which shows that the transfers of `job` make progress."""
        return [self._client.get_heartbeat(site).status.received for site in job.transfers]

    def report_missing_sites(self, job: Job, missing: int, *, awaits_state: bool = False) -> None:
        """Tell the user and the coordinator that `job` needs `missing` more sites before training can continue.

        With `awaits_state`, the job also waits for sites that may hold a newer state than its own.
        """
        earlier = self._missing
        self._missing = ""
        if missing:
            names = format_name_list([get_name(member) for member in job.members])
            self._missing = f"{format_count(missing, 'more site')} besides {names}"
        elif awaits_state:
            seconds = GRACE_TIMEOUTS * self._client.timeout
            self._missing = f"the other sites, which may hold a newer state, for up to {seconds:.0f} s"
        if self._missing not in ("", earlier):
            trace(self._client.process, "waits for %s", self._missing)
        self._client.update_status(missing=missing)

    def check_timeout(self, seconds: float) -> None:
        """Raise an error if this site has waited too long. `seconds` is the time since the job last made progress."""
        check_wait(self._client, seconds, self.limit, self.waiting_for or "the other sites")


def check_wait(client: JobClient, seconds: float, limit: float, obstacle: str) -> None:
    """Raise an error if a wait of some `seconds` for the `obstacle` is too long."""
    # A coordinator that has never answered is more likely a wrong address than an outage.
    if client.job is None and seconds > min(limit, _FIRST_CONTACT_SECONDS):
        remedy = _ASK_HOST if is_hosted() else _START_COORDINATOR
        raise CoordinatorSilent(
            f"The coordinator at {client.coordinator} has not answered for {seconds:.0f} s"
            f"{_describe_problem(client)}. {remedy}"
        )
    if seconds > limit:
        raise CommunicationError(
            f"Waited {seconds:.0f} s for {obstacle}. Start the missing sites or "
            f"coordinator and restart this site, or set the environment variable {JOIN_SECONDS} to wait longer."
        )


def describe_coordinator(client: JobClient) -> str:
    """Return a phrase that names the coordinator of `client`, and why it cannot be reached, if that is known."""
    return f"the coordinator at {client.coordinator}{_describe_problem(client)}"


def _describe_problem(client: JobClient) -> str:
    return f" ({client.problem})" if client.problem else ""
