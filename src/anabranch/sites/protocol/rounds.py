"""The decisions of one process in a job across sites: when to exchange, vote, send the state, or drop a site.

This code runs in a background thread, and touches no training state. Every loop here reads the latest state of the job
(`job.py`), and posts the events that are missing from it. No loop remembers what it has posted, so none needs to know
whether the store or a connection was lost meanwhile. Other sites are timed by the clock of `JobClient`, which stands
still while they cannot be observed.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, cast

import torch

from anabranch.comm.long_link import LinkMeter, LongLink
from anabranch.comm.processes import JOIN_SECONDS, read_join_seconds
from anabranch.errors import CommunicationError, CoordinatorSilent, UsageError
from anabranch.sites.log.events import Arrive, Call, Drop, Vote
from anabranch.sites.log.job import REGULAR, Job, Position, get_name, get_size, is_sharded
from anabranch.sites.log.verdicts import (
    Arrival,
    Header,
    choose_connected,
    find_mismatches,
    parse_arrival,
    weigh_updates,
)
from anabranch.sites.protocol.admission import GRACE_TIMEOUTS, Admission
from anabranch.sites.protocol.layout import Layout
from anabranch.sites.protocol.mesh import Mesh
from anabranch.sites.protocol.transfer import (
    NEAR_SECONDS,
    Feed,
    Intake,
    Mean,
    Replay,
    State,
    estimate_seconds,
    post_cancel,
)
from anabranch.sites.settings import SiteSettings
from anabranch.sites.system import Workers
from anabranch.sites.transport.base import BaseConnections, BasePeers
from anabranch.sites.transport.client import JobClient
from anabranch.sites.transport.direct.connections import Connections
from anabranch.sites.transport.direct.peers import Peers
from anabranch.sites.transport.direct.store_client import StoreClient
from anabranch.sites.transport.relay.tokens import Relay
from anabranch.utils.formatting import format_count, format_name_list

RoundFunction = Callable[[Mesh | None, float], Any]
"""A function that computes a round's result over the links to the other members, which are None if there are none.

Its second argument is this site's weight in the mean, which is 0 if its update is left out. It is called again if the
round has to be repeated.
"""

_FIRST_CONTACT_SECONDS = 120.0
_DIAGNOSIS_SECONDS = 1.0  # After a connection has broken, the heartbeats get this long to show whose fault it is.
_MAX_FAILURES = 2
_LEAST_HOLD_SECONDS = 5.0


class Proposal(NamedTuple):
    """Everything that one process needs in order to take part in a synchronization round between sites.

    `arrival` tells the other sites the site's step, and the weight and size of its update. `exchange` is the function
    that sends the update and computes the round's result. `length` is the number of elements in the update. `sample`
    has checksums of model weights that all sites should share, and `has_changed` tells that they have changed since the
    last round. A site whose step, `length` or `sample` differs from those of the other sites is removed from the job.

    `forward` returns what a newcomer needs of the result of `exchange`, or None if it cannot follow this round.
    """

    arrival: Arrival
    length: int
    sample: Sequence[float]
    exchange: RoundFunction
    has_changed: bool = False
    forward: Callable[[Any], Mean | None] = lambda _: None


class Committed(NamedTuple):
    """The outcome of a successful synchronization round between sites.

    `result` is what the exchange of updates returned, and `job` is the job's shared state just after the round.
    """

    job: Job
    result: Any


class Received(NamedTuple):
    """The `state` of `job` that this site has received from another, in the transfer with the name `transfer`.

    `sender` is the ID of that site, and `seconds` the duration of the transfer.
    """

    job: Job
    state: State
    transfer: str
    sender: str
    seconds: float


class _Mismatches(Exception):
    """An error for sites whose step or weights disagree with the others. Its argument maps site index to reason."""


class _Transfer:
    """An exchange or a reception over `connections` that runs in the background, timed by `client`'s clock.

    It also counts as active while one of the `partners` shows progress.
    """

    def __init__(self, connections: Mesh, future: Future[Any], client: JobClient, partners: Sequence[str] = ()) -> None:
        self.connections = connections
        self._partners = partners
        self.future = future
        self._client = client
        self._messages = connections.messages
        self._marks: list[object] = []
        self._failed_at: float | None = None
        self.restart_timer()
        future.add_done_callback(lambda _: client.wake())

    def restart_timer(self) -> None:
        """Count the transfer as active until now."""
        self._active_at = self._client.clock

    @property
    def has_result(self) -> bool:
        return self.future.done() and self.future.exception() is None

    def measure_stall(self) -> float:
        """Return the seconds since any of the connected sites made progress, as their heartbeats tell.

        Preparing data is progress too, so no timeout depends on the size of a model.
        """
        client = self._client
        connections = self.connections
        is_preparing = not (self.future.done() or connections.is_waiting)
        if is_preparing or self._messages != connections.messages:
            self._messages = connections.messages
            client.update_status(progress=client.system.now())
            self.restart_timer()
        marks = [each.status.progress for site in self._partners for each in client.list_heartbeats(site)]
        if self._marks != marks:
            self._marks = marks
            self.restart_timer()
        return client.clock - self._active_at

    def has_failed(self, timeout: float) -> bool:
        """Return whether a connection has broken, or no site has made progress for `timeout` seconds.

        An error that is not a network error is raised.
        """
        now = self._client.clock
        if not self.future.done():
            return self.measure_stall() > timeout
        if not isinstance(self.future.exception(), RuntimeError | UsageError | _Mismatches):
            self.future.result()
            return False
        if self._failed_at is None:
            self._failed_at = now
        return now - self._failed_at > _DIAGNOSIS_SECONDS


class RoundProtocol:
    """One process's part in the protocol by which sites join a job, synchronize in rounds and remove failed sites.

    A site is a group of processes that trains one copy of the model, and a round is one exchange of the sites' updates.
    Only one blocking method may run at a time.

    Attributes:
        admission: The site's standing in the job, and the identifier of its training state.
        max_bytes: Size of the largest training state that this process accepts from another site.
        layout: The part of the flat weights that this process holds, or None if it can meet only equal sites.
        is_late: Whether the members have trained on while this site was receiving their state.
    """

    def __init__(self, settings: SiteSettings, position: Position) -> None:
        self.settings = settings
        self.max_bytes = 0
        self.meter = LinkMeter()
        self._site = settings.site
        self._system = settings.system
        self._limit = read_join_seconds()
        self._workers = Workers(self._system, keeps_error=False)
        self.layout: Layout | None = None
        self.is_late = False
        self._connections: Mesh | None = None
        self._feed: Feed | None = None
        self._intake: Intake | None = None
        self._missing = ""
        self._progress_clock = 0.0
        self._peers, self._make_connections = _open_path(settings, self._workers)
        self.client = self._peers.client
        self.admission = Admission(settings, position, self._peers)
        self.client.on_poll = self._poll
        self._entered_at: dict[tuple[str, int], float] = {}  # by a member and the times that it was removed before
        self.client.update_status(has_deadline=settings.deadline is not None)

    @property
    def position(self) -> Position:
        """The identifier of the training state that the site holds."""
        return self.admission.position

    @property
    def address(self) -> str:
        """The IP address at which the other sites reach this process."""
        return self._peers.host

    @property
    def waiting_for(self) -> str:
        """A phrase for messages that names what blocks the site, such as the coordinator, or ""."""
        if self.client.is_unreachable:
            return f"the coordinator at {self.client.coordinator}{self._describe_problem()}"
        return self.admission.waiting_for or self._missing

    def close(self) -> None:
        """Leave the job, and close all connections to the other sites."""
        self._workers.closed.set()
        self.client.close()
        self._peers.close()
        for each in (self._connections, self._feed, self._intake):
            if each:
                each.close()
        self._workers.close(
            self.client.timeout
        )  # A thread that leaves Gloo while the interpreter exits would abort it.

    def wait_for_members_to_finish(self, members: Sequence[str]) -> None:
        """Wait until the sites with the IDs `members` have seen that the job has ended, or until a timeout.

        This process may host the job's store, so it must not exit while they still read from it.
        """
        client = self.client
        deadline = self._system.now() + client.timeout
        client.update_status(finished=True)
        while self._system.now() < deadline and client.unreachable_seconds < 1 + 3 * client.round_trip:
            heartbeats = [client.get_heartbeat(member) for member in members if not self._peers.explain_failure(member)]
            if all(each.status.finished or each.silence > 2 or each.status.is_empty for each in heartbeats):
                return
            self._workers.closed.wait(0.02)

    def list_waiting(self, job: Job) -> list[str]:
        """Return the IDs of the live sites that have asked to be admitted to `job`, and that reach its members."""
        return self.admission.list_waiting(job)

    def wait_for_admission(self, cancelled: threading.Event) -> Job | Received | None:
        """Block until this site (the processes that train one model copy) has been accepted into the training job.

        Return the `Job`, which lists the members, if the site can continue from its own weights. If it had to download
        the step count and the weights from another site, return them as a `Received`. Return None once the event
        `cancelled` is set.
        """
        self.admission.discard_unused()
        for job in self._follow():
            if cancelled.is_set():
                self.admission.withdraw()
                break
            if self.admission.request(job) == "member":
                self._drop_failed(job)
                return job
            self.report_missing_sites(job, 0)
            if self._site in job.transfers and (received := self._receive(job)):
                return received
        return None

    def run_round(self, proposal: Proposal) -> Committed | Received | None:
        """Exchange model updates with the other sites once, and return the outcome when all of them have finished.

        `proposal` describes this process's update and has the function that exchanges it. Return `Committed` on
        success. If the other sites have removed this one, rejoin and return their training state as `Received`, or
        return None if this site is already ending its training.
        """
        is_ending = proposal.arrival.phase != REGULAR
        attempt = None
        transfer = None
        voted = None
        arrived = {self._site}
        since = self.client.clock
        held_since = None
        self.admission.discard_unused()
        for job in self._follow():
            if voted and job.last and (job.last.attempt, job.position.round) == (voted[0], self.position.round + 1):
                self.admission.hold(job)
                self.admission.withdraw()
                if feed := self._get_feed():
                    feed.add(job, None if is_ending else proposal.forward(voted[1]))
                return Committed(job, voted[1])
            if job.attempt != attempt:
                attempt = job.attempt
                transfer = None
            if self._connections and self._connections.name != job.group:
                self._connections.close()
                self._connections = None
            if (place := self.admission.request(job, is_ending=is_ending)) != "member":
                self.report_missing_sites(job, 0)
                if place == "outside" and is_ending:
                    return None
                if self._site in job.transfers and (received := self._receive(job)):
                    return received
                since = self.client.clock
                continue
            if self._site not in job.arrivals and self.settings.site_rank == 0:
                self.client.post(Arrive(attempt=job.attempt, site=self._site, arrival=proposal.arrival))
            arrived |= job.arrivals.keys()
            if self._drop_failed(job):
                continue
            if transfer is None and (job.transfers or self._get_feed()):
                held_since = self.client.clock if held_since is None else held_since
                if self._awaits_newcomer(job, self.client.clock - held_since):
                    self.client.update_status(progress=self._system.now())  # The others may have begun to exchange.
                    since = self.client.clock
                    continue
            if transfer is None and (is_ending or self._has_enough_sites(job)):
                transfer = self._start_exchange(job, proposal)
            if transfer is None:
                since = self.client.clock
            elif transfer.has_result:
                voted = job.attempt, transfer.future.result()
                if self._site not in job.votes:
                    vote = Vote(attempt=job.attempt, site=self._site)
                    self.client.post_together(vote, self.settings.site_size)
            elif not self._drop_slow(job, arrived, since):
                self._supervise_exchange(job, transfer)
        raise AssertionError

    @property
    def is_sending(self) -> bool:
        """Whether this process sends the state or the rounds to a newcomer."""
        return self._get_feed() is not None

    def choose_newcomer(self, *, is_idle: bool) -> str:
        """Return the ID of the waiting site to which this one should send the state now, or "" for none.

        The members take turns, but one that `is_idle`, because it waits for more sites itself, takes any.
        """
        job = self.client.job
        if job is None or self._site not in job.members or self.is_sending or self.client.is_unreachable:
            return ""
        if len(job.members) + len(job.transfers) >= self.settings.max_members:
            return ""
        return next((site for site in self.list_waiting(job) if is_idle or job.choose_sender(site) == self._site), "")

    def prepare_feed(self, name: str, receiver: str, state: State) -> Callable[[], None]:
        """Copy `state`, and return the function that begins to send it to `receiver`, in the transfer `name`."""
        if self._feed:
            self._feed.close()
        feed = Feed(name, receiver, state, self.position, self.settings, self._peers)
        self._feed = feed
        return partial(feed.start, self._workers, partial(self._connect_pair, receiver=receiver))

    def use_message(self, job: Job) -> None:
        """Record that the state or the round that was last received has brought this site to that of `job`."""
        assert self._intake is not None
        self.admission.adopt(job, has_contributed=False)
        self._intake.advance(self.client.job, job.position)

    def wait_for_replay(self) -> Replay | None:
        """Return the next round that the job has committed since the state that this site has received.

        If there is none, enter the job. Return None once the site is a member, or its transfer has failed.
        """
        intake = self._intake
        assert intake is not None
        reception = _Transfer(intake.mesh, intake.future, self.client)
        for job in self._follow():
            if not self._is_receiving(job, intake.mesh.name):
                self._connect_early(job)
                break
            if reception.has_result:
                self.is_late = True
                intake.report(job)
                self.admission.withdraw()
                return cast(Replay, reception.future.result())
            place = "pending"
            if job.position == self.position:
                reception.restart_timer()
                statuses = [self.client.get_heartbeat(member).status for member in job.members]
                has_moved = any((status.step or 0) > (self.client.status.step or 0) for status in statuses)
                self.is_late |= has_moved and intake.seconds > NEAR_SECONDS
                # Entering makes the members begin their exchange again, so the site first tries the next round.
                is_exchanging = all(status.exchanges == job.attempt for status in statuses)
                if is_exchanging and intake.missed_round is None:
                    intake.missed_round = job.position.round
                if not is_exchanging or intake.missed_round != job.position.round:
                    place = self.admission.request(job, has_caught_up=True)
            intake.report(job, is_able=place != "outside")
            self._supervise_reception(job, reception)
        self.admission.withdraw()
        return None

    def stop_receiving(self) -> None:
        """End the transfer to this site."""
        if self._intake:
            self._intake.close()

    def has_lost(self, received: Received) -> bool:
        """Return whether the transfer that has brought the state `received` has ended since."""
        return not (self.client.job and self._is_receiving(self.client.job, received.transfer))

    def list_received(self, job: Job) -> list[object]:
        """Return how many bytes each newcomer has received, which shows that the transfers of `job` make progress."""
        return [self.client.get_heartbeat(site).status.received for site in job.transfers]

    def report_missing_sites(self, job: Job, missing: int, *, awaits_state: bool = False) -> None:
        """Tell the user and the coordinator that `job` needs `missing` more sites before training can continue.

        With `awaits_state`, the job also waits for sites that may hold a newer state than its own.
        """
        self._missing = ""
        if missing:
            names = format_name_list([get_name(member) for member in job.members])
            self._missing = f"{format_count(missing, 'more site')} besides {names}"
        elif awaits_state:
            seconds = GRACE_TIMEOUTS * self.client.timeout
            self._missing = f"the other sites, which may hold a newer state, for up to {seconds:.0f} s"
        self.client.update_status(missing=missing)

    def check_timeout(self, seconds: float) -> None:
        """Raise an error if this site has waited too long. `seconds` is the time since the job last made progress."""
        if self.client.job is None and seconds > min(self._limit, _FIRST_CONTACT_SECONDS):
            raise CoordinatorSilent(
                f"The coordinator at {self.client.coordinator} has not answered for {seconds:.0f} s"
                f"{self._describe_problem()}. Start it with `anabranch coordinator`, check that this machine can reach "
                "it, and use the address that it prints. That begins with https:// if it has keys."
            )
        if seconds > self._limit:
            raise CommunicationError(
                f"Waited {seconds:.0f} s for {self.waiting_for or 'the other sites'}. Start the missing sites or "
                f"coordinator and restart this site, or set the environment variable {JOIN_SECONDS} to wait longer."
            )

    def _describe_problem(self) -> str:
        return f" ({problem})" if (problem := self.client.problem) else ""

    def _poll(self, elapsed: float) -> None:
        self._peers.poll(elapsed)
        self.admission.defend()
        if (feed := self._feed) and (job := self.client.job):
            feed.poll(job)

    def _follow(self) -> Iterator[Job]:
        """Yield the latest `Job` (members and progress of the training job) on each change, and at short intervals.

        Raise an error if the job makes no progress for too long.
        """
        client = self.client
        job = None
        progress = None
        progress_at = self._system.now()
        client.refresh()
        try:
            while not self._workers.closed.is_set():
                client.is_busy = True
                job = client.wait(job)
                if job is not None:
                    steps = [client.get_heartbeat(site).status.step for site in job.members]
                    messages = self._connections.messages if self._connections else 0
                    if progress != (progress := (job.position, steps, messages, self.list_received(job))):
                        progress_at = self._system.now()
                        self._progress_clock = client.clock
                    yield job
                self.check_timeout(self._system.now() - progress_at)
        finally:
            client.is_busy = False
        raise CommunicationError("This site has left the training job, and cannot synchronize. Restart it to rejoin.")

    def _has_enough_sites(self, job: Job) -> bool:
        """Return whether `job` has the sites that it needs for a round, and report it if some are missing.

        Sites that wait to be admitted count too, since they join after the current round. They do not count while
        another receives the state, because too few members would then train on for as long as that takes. Nor does
        one count that has loaded the job's state meanwhile, because it is about to enter with an update for this round.
        """
        waiting = [site for site in self.list_waiting(job) if not self.admission.may_enter(job, site)]
        present = [*job.members, *waiting]
        counted = job.members if job.transfers else present
        missing = max(0, self.settings.min_replicas - len(counted))
        awaits_state = not missing and self.admission.awaits_newer_state(job, present)
        self.report_missing_sites(job, missing, awaits_state=awaits_state)
        return not (missing or awaits_state)

    # Dropping sites.

    def _drop_failed(self, job: Job) -> bool:
        """Ask to remove sites that have exited or stopped sending heartbeats from `job`. Return True if any have."""
        others = (member for member in job.members if member != self._site)
        if failed := {member: reason for member in others if (reason := self._peers.explain_failure(member))}:
            self.client.post(Drop(attempt=job.attempt, sites=failed))
        return bool(failed)

    def _drop_slow(self, job: Job, arrived: set[str], since: float) -> bool:
        """Call the members that are late for the current round, and return whether this has asked to remove any.

        `arrived` has the IDs of the sites that have reached the round, and `since` is the time at which the wait began.
        A site is removed if it does not answer the call, unless fewer than `min_replicas` would remain.
        """
        client = self.client
        deadline = self.settings.deadline
        slow = [member for member in job.members if member not in arrived]
        stays = [(member, job.get_setback(member).times) for member in job.members]
        self._entered_at = {stay: self._entered_at.get(stay, client.clock) for stay in stays}
        if client.clock - self._progress_clock <= self._limit / 2:
            if deadline is None or not slow or (overdue := client.clock - since - deadline) <= 0:
                return False
            if not job.due_step and self.settings.site_rank == 0:
                client.post(Call(attempt=job.attempt, site=self._site))
            slow = [member for member in slow if not self._may_answer(job, member, overdue, deadline)]
        if not slow or len(job.members) - len(slow) < self.settings.min_replicas:
            return False
        self.client.post(Drop(attempt=job.attempt, sites=dict.fromkeys(slow, "it missed the deadline")))
        return True

    def _may_answer(self, job: Job, member: str, overdue: float, deadline: float) -> bool:
        """Return whether to wait on for `member`, which has been `overdue` for some seconds after the `deadline`."""
        client = self.client
        status = client.get_heartbeat(member).status
        # A site that has entered while this one was waiting could not answer any sooner.
        overdue = min(overdue, client.clock - self._entered_at[member, job.get_setback(member).times])
        if job.due_step and status.skips_to == job.due_step:  # It has answered, and must only keep moving.
            overdue = min(overdue, client.clock - self._progress_clock)
        step_seconds = status.step_seconds
        if step_seconds is None:  # It is in its first step.
            step_seconds = client.timeout / 4
        return overdue <= max(deadline, client.timeout / 2) + 2 * step_seconds

    def _drop_unreachable(self, job: Job) -> bool:
        """Return whether members of `job` have lost a link, and if so, ask to keep the most that reach each other."""
        peers = self._peers
        if not self._has_misses(job, is_certain=True):
            return False
        # Links that broke at the same time are not found at the same time, so doubtful ones count too.
        outsiders = [site for site in peers.list_fellows() if site not in job.members]
        misses = {site: peers.list_misses(site) for site in [*job.members, *outsiders]}
        connected = choose_connected(job.members, outsiders, misses)
        reasons = dict[str, str]()
        for member in job.members:
            for other in job.members:
                is_broken = other in misses[member] or member in misses[other]
                if member not in connected and other in connected and is_broken:
                    reasons.setdefault(member, peers.describe_link(member, other))
        self.client.post(Drop(attempt=job.attempt, sites=reasons, is_link=True))
        return True

    def _has_misses(self, job: Job, *, is_certain: bool) -> bool:
        misses = (self._peers.list_misses(member, is_certain=is_certain) for member in job.members)
        return any(site in job.members for sites in misses for site in sites)

    # The exchange of updates.

    def _connect(self, job: Job) -> Mesh:
        """Return the connections between the members of `job`, and begin to establish them if they are new."""
        if self._connections is None or self._connections.name != job.group:
            if self._connections:
                self._connections.close()
            self._connections = self._make_mesh(job, job.group, job.members)
            self._connections.meter = self.meter
            if len(job.members) > 1:
                self._connections.start()
        return self._connections

    def _make_mesh(self, job: Job, name: str, sites: Sequence[str]) -> Mesh:
        kinds = {(get_size(site), is_sharded(site)) for site in sites}
        if len(kinds) > 1 and self.layout is None:
            raise UsageError(
                "The sites differ in size, but this one's weights are not the rows of its trained parameters. Give all "
                "sites the same number of processes."
            )
        # Copies of a model divide a transfer in any case, since the sender's copies may each hold a part of a mean.
        has_copies = name != job.group and any(size > 1 and not has_shards for size, has_shards in kinds)
        layout = self.layout if len(kinds) > 1 or has_copies else None
        return Mesh(name, sites, self.settings, layout, partial(self._make_connections, job, name), self._workers)

    def _start_exchange(self, job: Job, proposal: Proposal) -> _Transfer:
        connections = self._connect(job)
        own_header = Header(proposal.arrival, proposal.length, proposal.has_changed, proposal.sample)

        def exchange() -> Any:
            mesh = connections if len(job.members) > 1 else None
            headers = mesh.map(lambda route: _gather_headers(route.link, own_header))[0] if mesh else [own_header]
            if mismatches := find_mismatches(headers):
                raise _Mismatches(mismatches)
            weights = weigh_updates([header.arrival for header in headers], job.norm)
            return proposal.exchange(mesh, weights[job.members.index(self._site)])

        self.client.update_status(exchanges=job.attempt)
        return _Transfer(connections, self._workers.start(exchange), self.client, job.members)

    def _supervise_exchange(self, job: Job, transfer: _Transfer) -> None:
        """Check the running exchange of updates (`transfer`), and ask to repeat the round if it has failed.

        Also ask to remove any site whose step or weights differ from the others', or whose links have failed.
        """
        error = transfer.future.exception() if transfer.future.done() else None
        if isinstance(error, _Mismatches):
            self.client.post(
                Drop(attempt=job.attempt, sites={job.members[rank]: reason for rank, reason in error.args[0].items()})
            )
            return
        if len(job.members) == 1:
            if error:
                raise error
            return
        if job.list_absent():
            transfer.restart_timer()
        # On a link that is full, plain pings can fail while data still arrives.
        if transfer.measure_stall() > self.client.timeout / 2 and self._drop_unreachable(job):
            return
        if not transfer.has_failed(self.client.timeout * (1.5 + job.failures)):
            return
        is_link = self._has_misses(job, is_certain=False)
        if is_link or job.failures < _MAX_FAILURES:
            self.client.post(Drop(attempt=job.attempt, sites={}, is_link=is_link))
        else:  # All sites answer, and only the connections for the data fail.
            suspect = self._peers.choose_suspect(job.members)
            other = next(member for member in job.members if member != suspect)
            self.client.post(
                Drop(attempt=job.attempt, sites={suspect: self._peers.describe_link(suspect, other)}, is_link=True)
            )

    # The transfer of the state to a newcomer.

    def _get_feed(self) -> Feed | None:
        return None if self._feed is None or self._feed.is_closed else self._feed

    def _awaits_newcomer(self, job: Job, waited: float) -> bool:
        """Return whether the round, which has `waited` for some seconds, should wait on for a site to catch up."""
        if (feed := self._get_feed()) and feed.needs_wait(job, waited):
            return True
        is_near = any(estimate_seconds(self.client, job, site) <= NEAR_SECONDS for site in job.transfers)
        return is_near and waited < max(self.client.timeout, _LEAST_HOLD_SECONDS)

    def _connect_pair(self, job: Job, receiver: str) -> Mesh:
        transfer = job.transfers[receiver]
        link = replace(job, round_trip=transfer.round_trip, connections=transfer.connections)
        mesh = self._make_mesh(link, transfer.name, [transfer.sender, receiver])
        mesh.start()
        return mesh

    def _connect_early(self, job: Job) -> None:
        """Connect the members of `job` while they train, unless another site is about to change them again."""
        if job.last and self._site in job.members and all(site in job.members for site in self._peers.list_fellows()):
            self._connect(job)

    def _is_receiving(self, job: Job, name: str) -> bool:
        return self._site in job.transfers and job.transfers[self._site].name == name

    def _supervise_reception(self, job: Job, reception: _Transfer) -> None:
        """Ask to end the transfer to this site if its sender has failed, or if `reception` is stuck."""
        transfer = job.transfers[self._site]
        if self._peers.explain_failure(transfer.sender):
            post_cancel(self.client, transfer.name, "its transfer failed")
        elif reception.has_failed(1.5 * self.client.timeout):
            reason = self._peers.describe_link(transfer.sender, self._site)
            post_cancel(self.client, transfer.name, reason, is_link=True)

    def _receive(self, admitted: Job) -> Received | None:
        """Receive the training state from the member that has admitted this site. Return None if the transfer fails.

        `admitted` is the job's shared state at the moment when this site was admitted.
        """
        transfer = admitted.transfers[self._site]
        intake = self._intake
        if intake is None or intake.mesh.name != transfer.name:
            self.stop_receiving()
            intake = Intake(self._connect_pair(admitted, self._site), self.max_bytes, self.client, self._workers)
            self._intake = intake
            self.is_late = False
        if intake.is_closed:
            post_cancel(self.client, transfer.name, "its transfer failed")
            return None
        began = self._system.now()
        reception = _Transfer(intake.mesh, intake.future, self.client)
        self.admission.withdraw()
        for job in self._follow():
            if not self._is_receiving(job, transfer.name):
                break
            intake.report(job)
            if reception.has_result:
                state, position = reception.future.result()
                seconds = self._system.now() - began
                return Received(replace(job, position=position), state, transfer.name, transfer.sender, seconds)
            self._supervise_reception(job, reception)
        intake.close()
        return None


def _open_path(
    settings: SiteSettings, workers: Workers
) -> tuple[BasePeers, Callable[[Job, str, Sequence[str]], BaseConnections]]:
    """Begin to connect to the coordinator. Return the other sites, and a function that makes connections to them.

    That function takes the job, the name of the connections, and the IDs of the processes.
    """
    coordinator = settings.coordinator
    process = f"{settings.site}#{settings.site_rank}"
    shared_settings = (settings.digest, settings.published)
    if isinstance(coordinator, Relay):  # Only this path needs aiohttp.
        from anabranch.sites.transport.relay.client import RelayClient, RelayPeers
        from anabranch.sites.transport.relay.link import RelayConnections

        relay_client = RelayClient(coordinator, process, shared_settings)
        return RelayPeers(relay_client), partial(RelayConnections, relay_client)
    client = StoreClient(coordinator, process, shared_settings, settings.system)
    try:
        peers = Peers(client, settings.network, settings.address or coordinator.host)
    except BaseException:
        client.close()
        raise
    return peers, partial(Connections, peers, workers)


def _gather_headers(link: LongLink, own: Header) -> list[Header]:
    """Send the header `own` to the other sites over `link`, and return the headers of all sites."""
    row = torch.tensor([*own.arrival, own.length, own.has_changed, *own.sample], dtype=torch.float64, device="cpu")
    headers = []
    for values in link.gather_small(row).tolist():
        arrival = parse_arrival(values[: len(own.arrival)])
        length, has_changed, *sample = values[len(own.arrival) :]
        headers.append(Header(arrival, int(length), bool(has_changed), sample))
    return headers


Lane = RoundProtocol  # deprecated
