"""The decisions of one process in a job across sites: when to join, exchange, vote, admit a site or drop one.

This code runs in a background thread, and touches no training state. Every loop here reads the latest state of the job
(`job.py`), and posts the events that are missing from it. No loop remembers what it has posted, so none needs to know
whether the store or a connection was lost meanwhile.
"""

import hashlib
import json
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple, TypeVar

import torch
from torch import Tensor

from anabranch.comm.long_link import LinkMeter, LongLink, read_connections
from anabranch.comm.membership.group import Connections, receive_state, run_in_background, send_state
from anabranch.comm.membership.job import REGULAR, Arrival, Job, Position, get_name, get_site, make_token
from anabranch.comm.membership.store_client import Coordinator, StoreClient
from anabranch.comm.processes import JOIN_SECONDS, read_join_seconds
from anabranch.comm.torch.group import LOOPBACK, find_route_address
from anabranch.errors import CommunicationError, UsageError
from anabranch.utils.formatting import format_count, format_name_list

T = TypeVar("T")
RoundFunction = Callable[[LongLink | None], Any]
"""A function that computes a round's result over the link to the other members, which is None if there are none.

It is called again if the round has to be repeated.
"""

_FIRST_CONTACT_SECONDS = 120.0
_DIAGNOSIS_SECONDS = 1.0  # After a connection has broken, the heartbeats get this long to show whose fault it is.
_SLOWEST_PREPARATION = 1e7  # elements per second that are copied and encoded before anything is sent
_MAX_FAILURES = 2
_TOLERANCE = 1e-3  # Different processors round differently, so the common weights may drift a little.


@dataclass(frozen=True)
class SiteSettings:
    """The settings with which one process takes part in a training job across several sites.

    A site is a group of processes that trains one copy of the model. A round is one exchange of the sites' updates.

    Attributes:
        coordinator: The location of the key-value store through which the sites find each other.
        site: ID of the site, NAME#TOKEN.
        shared_settings: Settings that must be equal on all sites, by the name under which an error reports them.
        min_replicas: Number of sites below which the job waits.
        deadline: Seconds that a round waits for a slow site, or None to wait as long as it makes progress.
        is_fixed: Whether the job takes no more than `min_replicas` sites.
        site_rank: Rank of this process within its site.
        site_size: Number of processes in the site.
        initial_sites: IDs of the sites that were started together with this one and hold the same state, including it.
        address: IP address at which the other sites reach this process. Default: the one that routes to the store.
    """

    coordinator: Coordinator
    site: str
    shared_settings: Mapping[str, str]
    min_replicas: int = 1
    deadline: float | None = None
    is_fixed: bool = False
    site_rank: int = 0
    site_size: int = 1
    initial_sites: Sequence[str] = ()
    address: str = ""


class Proposal(NamedTuple):
    """Everything that one process needs in order to take part in a synchronization round between sites.

    `arrival` tells the other sites the process's step and its weight in the mean. `exchange` is the function that sends
    its update and computes the round's result. `length` is the number of elements in the update, and `sample` has a few
    values of the model weights that all sites should share. A site whose step, `length` or `sample` differs from those
    of the other sites is removed from the job.
    """

    arrival: Arrival
    length: int
    sample: Sequence[float]
    exchange: RoundFunction


class Committed(NamedTuple):
    """The outcome of a successful synchronization round between sites.

    `result` is what the exchange of updates returned, and `job` is the job's shared state just after the round.
    """

    job: Job
    result: Any


class Received(NamedTuple):
    """The training state (`steps` and `tensors`) that this site has received from another site on joining `job`.

    `seconds` is the duration of the transfer.
    """

    job: Job
    steps: int
    tensors: dict[str, Tensor]
    seconds: float


class _Mismatches(Exception):
    """An error for sites whose step or weights disagree with the others. Its argument maps site index to reason."""


@dataclass
class _Transfer:
    """An exchange or a state transfer that runs in the background, with the times at which it began and failed."""

    connections: Connections
    future: Future[Any]
    since: float = field(default_factory=time.monotonic)
    failed_at: float | None = None

    def find_failure(self, timeout: float) -> str:
        """Return why the transfer has failed, or an empty string if it has not.

        It counts as failed if no data has arrived for `timeout` seconds. An error that is not a network error is
        raised.
        """
        now = time.monotonic()
        if not self.future.done():
            return "no data arrived" if now - max(self.since, self.connections.active_at) > timeout else ""
        if not isinstance(error := self.future.exception(), RuntimeError | UsageError):
            self.future.result()
            return ""
        self.failed_at = self.failed_at or now
        return str(error).splitlines()[0] if now - self.failed_at > _DIAGNOSIS_SECONDS else ""

    @property
    def has_result(self) -> bool:
        return self.future.done() and self.future.exception() is None


class RoundProtocol:
    """One process's part in the protocol by which sites join a job, synchronize in rounds and remove failed sites.

    A site is a group of processes that trains one copy of the model, and a round is one exchange of the sites' updates.
    Only one blocking method may run at a time.

    Attributes:
        position: The identifier of the training state that the site holds.
        max_bytes: Size of the largest training state that this process accepts from another site.
        is_outside: Whether the site waits to be admitted.
        waiting_for: A phrase for messages that names what blocks the site, such as the coordinator, or "".
    """

    def __init__(self, settings: SiteSettings, position: Position) -> None:
        self.settings = settings
        self.position = position
        self.max_bytes = 0
        self.is_outside = False
        self.waiting_for = ""
        self.meter = LinkMeter()
        self._site = settings.site
        self._process = f"{settings.site}#{settings.site_rank}"
        self._limit = read_join_seconds()
        self._connections_asked = read_connections() or 0
        text = json.dumps(
            dict(settings.shared_settings) | {"the number of processes per site": str(settings.site_size)}
        )
        self._shared_settings = json.loads(text)
        self._settings_hash = hashlib.sha256(text.encode()).hexdigest()[:16]
        self.address = settings.address or find_route_address([settings.coordinator.host]) or LOOPBACK
        self.client = StoreClient(settings.coordinator, self._process, (self._settings_hash, text))
        self.client.listen(self.address)
        self._known: Job | None = None  # the job as it last was with this site as a member
        self._connections: Connections | None = None
        self._transfers: list[_Transfer] = []
        self._has_seen_job = False
        self._failed_receives = 0
        self._progress_at = time.monotonic()
        self._is_closed = False

    def close(self) -> None:
        """Leave the job, and close all connections to the other sites."""
        self._is_closed = True
        self.client.close()
        for transfer in self._transfers:
            transfer.connections.close()
        # A thread that leaves Gloo while the interpreter exits would abort it.
        wait([transfer.future for transfer in self._transfers], self.client.timeout)
        self._transfers = []
        self._connections = None

    def update_status(self, **status: object) -> None:
        """Add the entries `status` to this process's heartbeat, which the other sites and the coordinator read."""
        self.client.status = self.client.status | status

    def wait_for_members_to_finish(self, members: Sequence[str]) -> None:
        """Wait until the sites with the IDs `members` have seen that the job has ended, or until a timeout.

        This process may host the job's store, so it must not exit while they still read from it.
        """
        client = self.client
        deadline = time.monotonic() + self.client.timeout
        self.update_status(finished=True)
        while time.monotonic() < deadline and client.unreachable_seconds < 1 + 3 * client.round_trip and client.job:
            processes = [process for member in members for process in client.job.list_processes(member)]
            heartbeats = [client.heartbeats[process] for process in processes if process in client.heartbeats]
            if all(
                heartbeat.status.get("finished") or heartbeat.has_exited or heartbeat.silence > 2
                for heartbeat in heartbeats
            ):
                return
            time.sleep(0.02)

    def list_waiting(self, job: Job) -> list[str]:
        """Return the IDs of the sites that have asked to join `job`, are not yet members, and still send heartbeats."""
        heartbeats = self.client.heartbeats
        sites = sorted({get_site(process) for process in job.roster} - set(job.members))
        return [
            site
            for site in sites
            if all(
                (heartbeat := heartbeats.get(process))
                and heartbeat.status.get("waits") == job.settings_hash
                and heartbeat.silence < 1
                for process in job.list_processes(site)
            )
            and not self._explain_failure(job, site)
        ]

    def wait_for_admission(self) -> Job | Received:
        """Block until this site (the processes that train one model copy) has been accepted into the training job.

        Return the `Job`, which lists the members, if the site can continue from its own weights. If it had to download
        the step count and the weights from another site, return them as a `Received`.
        """
        for job in self._follow():
            if self._request_membership(job) == "member":
                self._drop_failed(job)
                return job
            if job.receiver == self._site and (received := self._receive(job)):
                return received
        raise AssertionError

    def run_round(self, proposal: Proposal) -> Committed | Received | None:
        """Exchange model updates with the other sites once, and return the outcome when all of them have finished.

        `proposal` describes this process's update and has the function that exchanges it. Return `Committed` on
        success. If the other sites have removed this one, rejoin and return their training state as `Received`, or
        return None if this site is already ending its training.
        """
        attempt = None
        transfer = None
        voted = None
        arrived = set[str]()
        since = time.monotonic()
        for job in self._follow():
            if voted and job.last and (job.last.attempt, job.position.round) == (voted[0], self.position.round + 1):
                self._known = job
                return Committed(job, voted[1])
            if job.attempt != attempt:
                attempt = job.attempt
                transfer = None
            if self._connections and self._connections.name != job.group:
                self._connections.close()
                self._connections = None
            if (place := self._request_membership(job, is_ending=proposal.arrival.phase != REGULAR)) != "member":
                if place == "outside" and proposal.arrival.phase != REGULAR:
                    return None
                if job.receiver == self._site and (received := self._receive(job)):
                    return received
                since = time.monotonic()
                continue
            if self._process not in job.arrivals:
                self._post(job, "arrive", process=self._process, arrival=proposal.arrival)
            arrived |= set(job.members) - set(job.list_absent())
            since = time.monotonic() if job.receiver else since
            if self._drop_failed(job) or self._drop_slow(job, arrived | {self._site}, since) or job.receiver:
                continue
            if transfer is None and (proposal.arrival.phase != REGULAR or self._has_enough_sites(job)):
                transfer = self._start_exchange(job, proposal)
            if transfer and transfer.has_result:
                voted = job.attempt, transfer.future.result()
                if self._process not in job.votes:
                    self._post(job, "vote", process=self._process)
            elif transfer:
                self._supervise_exchange(job, transfer, proposal.length)
        raise AssertionError

    def serve_newcomers(self, steps: int, tensors: Mapping[str, Tensor], ended: threading.Event) -> list[str]:
        """Admit the sites that wait to join, send each the training state (`steps`, `tensors`), and return their IDs.

        Only the first process of this site decides on admissions. Its other processes send their shards of the state to
        each admitted site, until the event `ended` is set.
        """
        transfer = None
        tried = list[str]()
        admitted = list[str]()
        for job in self._follow():
            if transfer and transfer.connections.name != job.transfer:
                transfer.connections.close()
                transfer = None
                admitted = [site for site in tried if site in job.ready]
            is_sender = job.members[:1] == [self._site] and job.position == self.position
            if is_sender and job.receiver:
                if transfer is None:
                    tried.append(job.receiver)
                    transfer = self._start(self._connect_pair(job, 0), lambda link: send_state(link, steps, tensors))
                if not self._drop_failed(job) and transfer.find_failure(2 * self.client.timeout):
                    self._post(job, "drop", sites={job.receiver: "its transfer failed"})
            elif self.settings.site_rank == 0:
                waiting = [site for site in self.list_waiting(job) if site not in tried]
                if not (is_sender and waiting and len(job.members) < self._max_members) or self.waiting_for:
                    return admitted
                status = self.client.heartbeats[job.list_processes(waiting[0])[0]].status
                link = {name: status.get(name, 0) for name in ("round_trip", "connections")}
                self._post(job, "admit", site=waiting[0], limit=self._max_members, **link)
            if ended.is_set():
                break
        if transfer:
            transfer.connections.close()
        return admitted

    @property
    def _max_members(self) -> int:
        return self.settings.min_replicas if self.settings.is_fixed else sys.maxsize

    @property
    def _link(self) -> dict[str, float]:
        return {"round_trip": self.client.round_trip, "connections": self._connections_asked}

    def _follow(self) -> Iterator[Job]:
        """Yield the latest `Job` (members and progress of the training job) on each change, and at short intervals.

        Raise an error if the job makes no progress for too long.
        """
        client = self.client
        job = None
        progress = None
        client.is_busy = True
        self._progress_at = time.monotonic()
        self.waiting_for = ""
        client.refresh()
        try:
            while not self._is_closed:
                job = client.wait(job)
                if job is None or client.unreachable_seconds > 2 + 3 * min(client.round_trip, 1):
                    self.waiting_for = f"the coordinator at {client.coordinator}"
                elif self.waiting_for.startswith("the coordinator"):
                    self.waiting_for = ""
                if job is not None:
                    steps = [client.heartbeats[p].status.get("step") for p in job.roster if p in client.heartbeats]
                    if progress != (
                        progress := (job.position, steps, [t.connections.active_at for t in self._transfers])
                    ):
                        self._progress_at = time.monotonic()
                    yield job
                self.check_timeout(time.monotonic() - self._progress_at)
        finally:
            client.is_busy = False
        raise CommunicationError("This site has left the training job, and cannot synchronize. Restart it to rejoin.")

    def check_timeout(self, seconds: float) -> None:
        """Raise an error if this site has waited too long. `seconds` is the time since the job last made progress."""
        if self.client.job is None and seconds > min(self._limit, _FIRST_CONTACT_SECONDS):
            raise UsageError(
                f"The coordinator at {self.client.coordinator} has not answered for {seconds:.0f} s. Start it with "
                "`anabranch coordinator --listen ADDRESS`, and check that this machine can reach that address."
            )
        if seconds > self._limit:
            raise CommunicationError(
                f"Waited {seconds:.0f} s for {self.waiting_for or 'the other sites'}. Start the missing sites or "
                f"coordinator and restart this site, or set the environment variable {JOIN_SECONDS} to wait longer."
            )

    def _post(self, job: Job, kind: str, /, **content: object) -> None:
        self.client.post({"kind": kind, "attempt": job.attempt, "id": make_token(), **content})

    def _request_membership(self, job: Job, *, is_ending: bool = False) -> Literal["member", "pending", "outside"]:
        """Ask for this site to become a member of `job` if it is not one, and return its membership status.

        The status is "member", "pending" while a request is unanswered, or "outside" if a member must first admit the
        site and send it the training state. A site whose training `is_ending` does not ask to be admitted.
        """
        place = self._choose_request(job, is_ending=is_ending)
        if place == "outside":
            self.waiting_for = "the end of the current round, at which this site is admitted"
        elif self.is_outside:
            self.waiting_for = ""
        self.is_outside = place == "outside"
        waits = self._settings_hash if place == "outside" and not is_ending else ""
        if waits != self.client.status.get("waits"):
            self.update_status(waits=waits, **self._link)
        self._has_seen_job |= bool(job.members)
        return place

    def _choose_request(self, job: Job, *, is_ending: bool) -> Literal["member", "pending", "outside"]:
        position = self.position
        is_member = self._site in job.members
        is_same_job = position.origin == job.position.origin
        is_current = job.position == position
        if job.receiver == self._site:
            return "outside"
        if is_member and is_current and job.settings_hash == self._settings_hash:
            self._known = job
            return "member"
        if job.last and self._has_missed_end(job):
            if is_ending:
                return "outside"
            raise CommunicationError(
                f"The job at {self.client.coordinator} has finished at step {job.last.step:,} without this site. Take "
                "the model from a site that finished it. To train again, restart the coordinator."
            )
        may_replace = job.position.round == 0 or (is_same_job and job.settings_hash == self._settings_hash)
        may_replace &= not (job.last and len(job.members) >= self._max_members)
        if not job.members or (position.round > job.position.round and may_replace):
            self._claim(job)
        elif is_member:
            self._post(job, "drop", sites={self._site: "it holds another state"})
        elif self._drop_failed(job) or not self._may_join(job):
            pass
        elif is_current and self._site not in job.dropped:
            self._post(job, "enter", site=self._site, limit=self._max_members, **self._link)
        else:
            return "outside"
        return "pending"

    def _has_missed_end(self, job: Job) -> bool:
        """Return whether this site belonged to `job`, but the other sites have finished it without this one."""
        if not (job.is_finished and job.last and self.position.round < job.position.round):
            return False
        if self._has_seen_job or self.position.origin == job.position.origin:
            return True
        # Without a saved state, only its settings show a site's job. One that was there at the end wants a new run.
        was_there = get_name(self._site) in map(get_name, job.last.weights)
        return self.position.round == 0 and job.settings_hash == self._settings_hash and not was_there

    def _claim(self, job: Job) -> None:
        """Post a request to restart `job` from this site's training state.

        A site does this if the job has no members, or if its own state is newer than the job's.
        """
        known = self._known if self._known and self._known.position == self.position else None
        members = [*(known.ready if known else self.settings.initial_sites), self._site]
        if job.settings_hash == self._settings_hash:  # Each of those sites finds out whether it has this state.
            members += job.ready
        claimed = replace(
            Job(round_trip=known.round_trip, connections=known.connections, last=known.last) if known else Job(),
            settings_hash=self._settings_hash,
            position=self.position,
            members=list(dict.fromkeys(members)),
            site_size=self.settings.site_size,
        )
        self._post(job, "claim", job=claimed.to_json(), **self._link)

    def _may_join(self, job: Job) -> bool:
        """Return whether nothing prevents this process's site from joining the training job `job`.

        A site cannot join if its settings differ from the job's, its checkpoint is from another job, its name is taken,
        or the job is full. In those cases, raise a `UsageError` if heartbeats show that the conflicting members are
        alive. Otherwise return False, so that the caller can retry after dead members have been removed.
        """
        same_name = [member for member in job.members if get_name(member) == get_name(self._site)]
        witnesses = job.members
        problem = None
        if job.settings_hash != self._settings_hash:
            problem = self._describe_difference(self.client.get_shared_settings(job.settings_hash))
        elif self.position.origin != job.position.origin and self.position.round and job.position.round:
            problem = "it holds the state of another job. Use another coordinator, or start this site without resuming"
        elif same_name:
            witnesses = same_name
            problem = "a running site has the same name. Give each site a name of its own"
        elif len(job.members) >= self._max_members:
            problem = f"the job has its {len(job.members)} sites, and its strategy cannot take more. Use diloco instead"
        heartbeats = [self.client.heartbeats.get(job.list_processes(member)[0]) for member in witnesses]
        if problem and all(heartbeat and heartbeat.beats > 2 and not heartbeat.silence for heartbeat in heartbeats):
            raise UsageError(f"The site {get_name(self._site)} cannot join {self.client.coordinator}: {problem}.")
        return problem is None

    def _describe_difference(self, text: str | None) -> str:
        try:
            job_settings = dict(json.loads(text or ""))
        except (ValueError, TypeError, RecursionError):
            return "" if text is None else "the job's settings cannot be read. Use the same version of Anabranch"
        names = [
            name
            for name in job_settings | self._shared_settings
            if job_settings.get(name) != self._shared_settings.get(name)
        ]
        parts = [
            f"{n} is {self._shared_settings.get(n, 'unset')} here, but {job_settings.get(n, 'unset')} in the job"
            for n in names
        ]
        more = f" ({len(parts) - 3} more differences)" if len(parts) > 3 else ""
        return f"{'; '.join(parts[:3])}{more}. Give all sites the same model, strategy and options"

    def _explain_failure(self, job: Job, site: str) -> str:
        return next(filter(None, map(self.client.explain_failure, job.list_processes(site))), "")

    def _drop_failed(self, job: Job) -> bool:
        """Ask to remove sites that have exited or stopped sending heartbeats from `job`. Return True if any have."""
        others = (member for member in job.members if member != self._site)
        if failed := {member: reason for member in others if (reason := self._explain_failure(job, member))}:
            self._post(job, "drop", sites=failed)
        return bool(failed)

    def _drop_slow(self, job: Job, arrived: set[str], since: float) -> bool:
        """Ask to remove the member sites that are too late for the current round, and return whether this was asked.

        `arrived` has the IDs of the sites that have reached the round, and `since` is the time at which the wait began.
        No site is removed if fewer than `min_replicas` would remain.
        """
        now = time.monotonic()
        deadline = self.settings.deadline
        is_late = deadline is not None and now - since > deadline + job.transfer_seconds
        slow = [member for member in job.members if member not in arrived]
        if not (slow and (is_late or now - self._progress_at > self._limit / 2)):
            return False
        if len(job.members) - len(slow) < self.settings.min_replicas:
            return False
        self._post(job, "drop", sites=dict.fromkeys(slow, "it missed the deadline"))
        return True

    def _has_enough_sites(self, job: Job) -> bool:
        """Return whether `job` has at least `min_replicas` sites, and report it if some are missing.

        Sites that wait to be admitted count too, since they join after the current round.
        """
        if (missing := self.settings.min_replicas - len(job.members) - len(self.list_waiting(job))) > 0:
            self.report_missing_sites(job, missing)
        elif self.client.status.get("missing"):
            self.report_missing_sites(job, 0)
        return missing <= 0

    def report_missing_sites(self, job: Job, missing: int) -> None:
        """Tell the user and the coordinator that `job` needs `missing` more sites before training can continue."""
        names = format_name_list([get_name(member) for member in job.ready])
        self.waiting_for = f"{format_count(missing, 'more site')} besides {names}" if missing else ""
        if missing != self.client.status.get("missing"):
            self.update_status(missing=missing)

    def _start(self, connections: Connections, work: Callable[[LongLink], T]) -> _Transfer:
        future = run_in_background(lambda: work(connections.open(self.meter)))
        return self._watch(_Transfer(connections, future))

    def _watch(self, transfer: _Transfer) -> _Transfer:
        transfer.future.add_done_callback(lambda _: self.client.wake_waiters())
        self._transfers = [*(each for each in self._transfers if not each.future.done()), transfer]
        return transfer

    def _connect_pair(self, job: Job, rank: int) -> Connections:
        return Connections(self.client, job, job.transfer, self.settings.site_rank, rank, 2, self.address)

    def _start_exchange(self, job: Job, proposal: Proposal) -> _Transfer:
        if self._connections is None:
            rank = job.members.index(self._site)
            size = len(job.members)
            self._connections = Connections(
                self.client, job, job.group, self.settings.site_rank, rank, size, self.address
            )
        if len(job.members) == 1:
            return self._watch(_Transfer(self._connections, run_in_background(lambda: proposal.exchange(None))))

        def exchange(link: LongLink) -> Any:
            header = [proposal.arrival.step, -proposal.arrival.phase, proposal.length, *proposal.sample]
            if mismatches := _find_mismatches(
                link.gather_small(torch.tensor(header, dtype=torch.float64, device="cpu"))
            ):
                raise _Mismatches(mismatches)
            return proposal.exchange(link)

        return self._start(self._connections, exchange)

    def _supervise_exchange(self, job: Job, transfer: _Transfer, length: int) -> None:
        """Check the running exchange of updates (`transfer`), and ask to repeat the round if it has failed.

        Also ask to remove any site whose step or weights differ from the others', or the newest site if connecting
        fails repeatedly. `length` is the number of elements in the update, which extends the timeout.
        """
        error = transfer.future.exception() if transfer.future.done() else None
        if isinstance(error, _Mismatches):
            self._post(job, "drop", sites={job.members[rank]: reason for rank, reason in error.args[0].items()})
            return
        if error and len(job.members) == 1:
            raise error
        if job.list_absent():
            transfer.since = time.monotonic()
        # A silent site is found first, so what is left is a link that fails between two sites.
        timeout = self.client.timeout * (1.5 + job.failures) + length / _SLOWEST_PREPARATION
        if len(job.members) > 1 and transfer.find_failure(timeout):
            is_hopeless = job.failures >= _MAX_FAILURES
            self._post(job, "drop", sites={job.members[-1]: "the sites could not connect"} if is_hopeless else {})

    def _receive(self, admitted: Job) -> Received | None:
        """Receive the training state from the job's oldest member site, and return it, or None if the transfer fails.

        `admitted` is the job's shared state at the moment when this site was admitted.
        """
        began = time.monotonic()
        connections = self._connect_pair(admitted, 1)
        transfer = self._start(connections, lambda link: receive_state(link, self.max_bytes))
        problem = ""
        self.update_status(waits="")
        self.is_outside = False
        self.waiting_for = ""
        try:
            for job in self._follow():
                if job.transfer != admitted.transfer:
                    break
                if transfer.has_result:
                    seconds = time.monotonic() - began
                    self._post(job, "ready", transfer=job.transfer, process=self._process, seconds=seconds)
                elif not self._drop_failed(job) and (problem := transfer.find_failure(1.5 * self.client.timeout)):
                    self._post(job, "drop", sites={self._site: "its transfer failed"})
        finally:
            connections.close()
            self.client.is_busy = True
        if transfer.has_result and self._site in job.ready and job.position == admitted.position:
            self._known = job
            self._failed_receives = 0
            steps, tensors = transfer.future.result()
            return Received(job, steps, tensors, time.monotonic() - began)
        self._failed_receives += bool(problem or transfer.failed_at) and admitted.members[0] in job.members
        if self._failed_receives > _MAX_FAILURES:
            raise CommunicationError(
                f"The training state from the site {get_name(admitted.members[0])} does not arrive "
                f"({problem or 'no link'}). Check that the sites can reach each other on all TCP ports. This site "
                f"listens at {self.address}; set GLOO_SOCKET_IFNAME to use another network interface."
            )
        return None


def _find_mismatches(headers: Tensor) -> dict[int, str]:
    """Find the sites that disagree with the others about the round, and return a reason for each by its index.

    `headers` has a row for each site: its step, its negated phase (regular, ending or closing), the length of its
    update, and a sample of the model weights that all sites should share.
    """
    keys = [tuple(row) for row in headers[:, :2].tolist()]
    leading = headers[keys.index(max(keys))]  # the oldest of those who train on for longest
    scale = _TOLERANCE * float(leading[3:].abs().max())
    reasons = {}
    for rank, row in enumerate(headers):
        if not torch.equal(row[:3], leading[:3]):
            reasons[rank] = "its training has ended" if row[1] < leading[1] else "it is at another step"
        elif ((row[3:] - leading[3:]).abs() > scale).any():
            reasons[rank] = "its common weights differ"
    return reasons


Lane = RoundProtocol  # deprecated
