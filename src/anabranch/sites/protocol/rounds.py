"""The decisions of one process in a job across sites: when to arrive at a round, exchange, and vote.

This code runs in a background thread, and touches no training state. Every loop here reads the latest state of the job
(`log/job.py`), and posts the events that are missing from it. No loop remembers what it has posted, so none needs to
know whether the store or a connection was lost meanwhile. Other sites are timed by the clock of `JobClient`, which
stands still while they cannot be observed.
"""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from anabranch.comm.processes import read_join_seconds
from anabranch.sites.log.debug import trace
from anabranch.sites.log.events import NO_MEMORY, Arrive, Drop, Vote
from anabranch.sites.log.job import REGULAR, Job, Position
from anabranch.sites.log.verdicts import Arrival
from anabranch.sites.protocol.activity import ActivityWatch
from anabranch.sites.protocol.admission import Admission
from anabranch.sites.protocol.attachments import forward_attachments
from anabranch.sites.protocol.eviction import EvictionPolicy
from anabranch.sites.protocol.exchange import Ballot, EarlyExchange, Exchanger, Mismatches
from anabranch.sites.protocol.exchange import Proposal as Proposal
from anabranch.sites.protocol.exchange import RoundFunction as RoundFunction
from anabranch.sites.protocol.links import Connect, Links
from anabranch.sites.protocol.mesh import Mesh
from anabranch.sites.protocol.polling import Polling
from anabranch.sites.protocol.stalls import StallTimer
from anabranch.sites.protocol.state_transfer import Received, StateTransfer
from anabranch.sites.protocol.transfer import (
    Mean,
)
from anabranch.sites.protocol.watcher import JobWatcher
from anabranch.sites.settings import SiteSettings
from anabranch.sites.system import Workers
from anabranch.sites.transport.base import BasePeers
from anabranch.sites.transport.direct.connections import Connections
from anabranch.sites.transport.direct.peers import Peers
from anabranch.sites.transport.direct.store_client import StoreClient
from anabranch.sites.transport.relay.tokens import Relay
from anabranch.utils.memory import is_out_of_memory


class Committed(NamedTuple):
    """The outcome of a successful synchronization round between sites.

    `result` is what the exchange of updates returned, and `job` is the job's shared state just after the round.
    `attached` has the rows [sites, n] of each attachment.
    """

    job: Job
    result: Any
    attached: Mapping[str, Tensor] = {}


class RoundProtocol:
    """One process's part in the protocol by which sites join a job and synchronize in rounds.

    A site is a group of processes that trains one copy of the model, and a round is one exchange of the sites' updates.
    Only one blocking method may run at a time, including those of `transfer`.

    Attributes:
        client: The process's copy of the job and of the heartbeats.
        admission: The site's standing in the job, and the identifier of its training state.
        links: The connections for the data.
        watcher: What the site waits for, and for how long it may.
        transfer: The transfers of the state from and to this process.
        exchanger: The exchanges of the updates.
        polling: The agreements beside the rounds.
        activity: Whether training advances.
    """

    def __init__(self, settings: SiteSettings, position: Position) -> None:
        self.settings = settings
        self._site = settings.site
        self._system = settings.system
        read_join_seconds()  # An invalid value must be an error before any thread has started.
        self._workers = Workers(self._system, keeps_error=False)
        self._peers, connect = _open_path(settings, self._workers)
        self.client = self._peers.client
        self.client.update_status(max_share=settings.max_share)  # Whoever sees the site's position must see this.
        self.admission = Admission(settings, position, self._peers)
        self.links = Links(settings, connect, self._workers)
        self.watcher = JobWatcher(self.client, self.admission, self.links, self._workers.closed)
        self.transfer = StateTransfer(settings, self._peers, self.admission, self.links, self.watcher, self._workers)
        self.exchanger = Exchanger(self._site, self.client, self._workers)
        self.polling = Polling(self._peers, self._workers.closed)
        self.activity = ActivityWatch(self.client)
        self._eviction = EvictionPolicy(settings, self._peers, self.watcher)
        self._failed_attempt = ""  # the last whose failure was logged
        self._retried_attempt = ""  # the last that has failed for the memory that a transfer took
        self._client_seconds = 0.0  # the processor time of the client's thread
        self._round_client_seconds = 0.0  # the part of that within rounds
        self._system.keep_threads()
        self.client.on_poll = self._poll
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
    def background_seconds(self) -> float:
        """The processor time that the rounds have taken outside the training thread."""
        return self._system.thread_seconds + self._round_client_seconds

    def close(self) -> None:
        """Leave the job, and close all connections to the other sites."""
        self._workers.closed.set()
        self._system.release_threads()
        self.client.close()
        self._peers.close()
        self.links.close()
        self.transfer.close()
        # A thread that leaves Gloo while the interpreter exits would abort it.
        self._workers.close(self.client.timeout)

    def connect_early(self, job: Job) -> None:
        """Open the links for the first round of `job` during its steps. Gloo's cannot, as they time out unanswered."""
        if isinstance(self.settings.coordinator, Relay):
            self.links.connect_members(job)

    def prepare_early(self, arrival: Arrival) -> EarlyExchange | None:
        """Return an exchange that may begin before the site's `arrival`, if the same members train on."""
        job = self.client.job
        mesh = self.links.members
        is_steady = job and mesh and mesh.name == job.group and len(job.members) > 1 and job.position == self.position
        return self.exchanger.prepare_early(job, mesh, arrival) if job and mesh and is_steady else None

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

    def exchange_after_end(self, exchange: Callable[[Mesh], Any]) -> Any:
        """Return the result of `exchange` over the links of the closing round, or None if they fail.

        A finished job has no attempts, so nothing is repeated.
        """
        if (mesh := self.links.members) is None:
            return None
        timer = StallTimer(mesh, self._workers.start(partial(exchange, mesh)), self.client, mesh.sites)
        while not timer.has_result:
            if timer.has_failed(2 * self.client.timeout) or self.client.unreachable_seconds > self.client.timeout:
                return None
            if self._workers.closed.wait(0.01):
                return None
        return timer.future.result()

    def wait_for_admission(self, cancelled: threading.Event) -> Job | Received | None:
        """Block until this site (the processes that train one model copy) has been accepted into the training job.

        Return the `Job`, which lists the members, if the site can continue from its own weights. If it had to download
        the step count and the weights from another site, return them as a `Received`. Return None once the event
        `cancelled` is set.
        """
        self.admission.discard_unused()
        for job in self.watcher.follow():
            if cancelled.is_set():
                self.admission.withdraw()
                break
            if self.admission.request(job) == "member":
                self._eviction.drop_failed(job)
                return job
            self.watcher.report_missing_sites(job, 0)
            if received := self.transfer.receive(job):
                return received
        return None

    def run_round(self, proposal: Proposal) -> Committed | Received | None:
        """Exchange model updates with the other sites once, and return the outcome when all of them have finished.

        `proposal` describes this process's update and has the function that exchanges it. Return `Committed` on
        success. If the other sites have removed this one, rejoin and return their training state as `Received`, or
        return None if this site is already ending its training.
        """
        began = self._client_seconds
        try:
            return self._run_round(self.exchanger.add_times(proposal))
        finally:
            self._round_client_seconds += self._client_seconds - began

    def _run_round(self, proposal: Proposal) -> Committed | Received | None:
        is_ending = proposal.arrival.phase != REGULAR
        attempt = None
        exchange = None
        ballot = None
        arrived = {self._site}  # in any attempt, so that a new attempt does not make a punctual site look slow
        waiting_since = self.client.clock  # Only a wait for the members' updates counts toward the deadline.
        held_since = None
        self.admission.discard_unused()
        for job in self.watcher.follow():
            if ballot and self._is_committed(job, ballot):
                return self._finish_round(job, proposal, ballot)
            if job.attempt != attempt:
                attempt = job.attempt
                exchange = None
            self.links.close_outdated(job)
            place = self.admission.request(job, is_ending=is_ending)
            if place != "member":
                self.watcher.report_missing_sites(job, 0)
                if place == "outside" and is_ending:
                    return None
                if received := self.transfer.receive(job):
                    return received
                waiting_since = self.client.clock
                continue
            if self._site not in job.arrivals and self.settings.site_rank == 0:
                self.client.post(
                    Arrive(attempt=job.attempt, site=self._site, arrival=proposal.arrival, choice=proposal.choice)
                )
            arrived |= job.arrivals.keys()
            if self._eviction.drop_failed(job):
                continue
            if exchange is None and (job.transfers or self.transfer.is_sending):
                if held_since is None:
                    held_since = self.client.clock
                if self.transfer.awaits_newcomer(job, self.client.clock - held_since):
                    self.client.update_status(progress=self._system.now())  # The others may have begun to exchange.
                    waiting_since = self.client.clock
                    continue
            # A site that is ending waits for no missing site, since none could still add to its training.
            if exchange is None and (is_ending or self._has_enough_sites(job)):
                exchange = self._start_exchange(job, proposal)
            if exchange is None:
                waiting_since = self.client.clock
            elif exchange.has_result:
                ballot = exchange.future.result()
                if self._site not in job.votes:
                    self.client.post_together(Vote(attempt=job.attempt, site=self._site), self.settings.site_size)
            elif not self._eviction.drop_slow(job, arrived, waiting_since):
                self._supervise_exchange(job, exchange)
        raise AssertionError

    def _poll(self, elapsed: float) -> None:
        self._client_seconds = time.thread_time()
        self._peers.poll(elapsed)
        self.admission.defend()
        self.transfer.poll()
        self.activity.poll()

    def _is_committed(self, job: Job, ballot: Ballot) -> bool:
        """Return whether the last round of `job` is the attempt of `ballot`. Any other may have had another mean."""
        is_next_round = job.position.round == self.position.round + 1
        return is_next_round and job.last is not None and job.last.attempt == ballot.attempt

    def _finish_round(self, job: Job, proposal: Proposal, ballot: Ballot) -> Committed:
        def make_mean() -> Mean | None:
            if proposal.arrival.phase != REGULAR:  # A newcomer cannot follow the last rounds.
                return None
            mean = proposal.forward(ballot.result)
            return mean and forward_attachments(mean, proposal.attachments, ballot.attached)

        trace(self.client.process, "takes the mean of the committed round %d", job.position.round)
        self.exchanger.note_commit(job, ballot)
        if job.last and len(job.last.weights) > 1:
            # A send ends in the socket's buffer. Only the commit shows that the others have the update.
            self.links.meter.add_seconds(self._system.now() - ballot.ended)
        self.admission.hold(job)
        self.admission.withdraw()
        self.transfer.forward_round(job, make_mean)
        return Committed(job, ballot.result, ballot.attached)

    def _has_enough_sites(self, job: Job) -> bool:
        """Return whether `job` has the sites that it needs for a round, and report it if some are missing.

        Sites that wait to be admitted count too, since they join after the current round. They do not count while
        another receives the state, because too few members would then train on for as long as that takes. Nor does
        one count that has loaded the job's state meanwhile, because it is about to enter with an update for this round.
        """
        waiting = [site for site in self.admission.list_waiting(job) if not self.admission.may_enter(job, site)]
        present = [*job.members, *waiting]
        counted = len(present)
        if job.transfers:
            counted = len(job.members)
        missing = max(0, self.settings.min_sites - counted - len(job.early_finishers))
        awaits_state = not missing and self.admission.awaits_newer_state(job, present)
        self.watcher.report_missing_sites(job, missing, awaits_state=awaits_state)
        return not (missing or awaits_state)

    def _start_exchange(self, job: Job, proposal: Proposal) -> StallTimer:
        mesh = self.links.connect_members(job)
        self.client.update_status(exchanges=job.attempt)
        future = self._workers.start(partial(self.exchanger.run, job, mesh, proposal))
        return StallTimer(mesh, future, self.client, job.members)

    def _supervise_exchange(self, job: Job, exchange: StallTimer) -> None:
        """Check the running `exchange` of updates, and ask to repeat the round if it has failed.

        Also ask to remove any site whose step or weights differ from the others', or whose links have failed.
        """
        error = None
        if exchange.future.done():
            error = exchange.future.exception()
        if isinstance(error, Mismatches):
            reasons = {job.members[index]: reason for index, reason in error.args[0].items()}
            self.client.post(Drop(attempt=job.attempt, sites=reasons))
            return
        if error and is_out_of_memory(error) and self.transfer.is_sending:  # Without its copy, the round may fit.
            self.transfer.stop_sending(NO_MEMORY)
            self.admission.warn_of_memory()
            self._retried_attempt = job.attempt
        if job.attempt == self._retried_attempt:
            self.client.post(Drop(attempt=job.attempt, sites={}))
            return
        if len(job.members) == 1:
            if error:  # No link is involved, so another attempt would fail in the same way.
                raise error
            return
        if job.list_absent():  # The exchange cannot advance while a member still trains.
            exchange.restart()
        # On a link that is full, plain pings can fail while data still arrives.
        if exchange.measure_stall() > self.client.timeout / 2 and self._eviction.drop_unreachable(job):
            return
        # A failed site is found first, within one timeout. Each further attempt gets longer, in case the link is slow.
        if exchange.has_failed(self.client.timeout * (1.5 + job.failures)):
            if job.attempt != self._failed_attempt:
                self._failed_attempt = job.attempt
                trace(self.client.process, "gives up attempt %s: %s", job.attempt, error or "no data arrive")
            self._eviction.retry_or_drop_suspect(job)


def _open_path(settings: SiteSettings, workers: Workers) -> tuple[BasePeers, Connect]:
    """Begin to connect to the coordinator. Return the other sites, and a function that makes connections to them."""
    coordinator = settings.coordinator
    process = f"{settings.site}#{settings.site_rank}"
    shared_settings = (settings.definition.id, settings.published)
    if isinstance(coordinator, Relay):  # Only this path needs aiohttp.
        from anabranch.sites.transport.relay.client import RelayClient, RelayPeers
        from anabranch.sites.transport.relay.link import RelayConnections

        relay_client = RelayClient(coordinator, process, shared_settings, settings.system)
        return RelayPeers(relay_client), partial(RelayConnections, relay_client)
    client = StoreClient(coordinator, process, shared_settings, settings.system)
    try:
        peers = Peers(client, settings.network, settings.address or coordinator.host)
    except BaseException:
        client.close()
        raise
    return peers, partial(Connections, peers, workers)
