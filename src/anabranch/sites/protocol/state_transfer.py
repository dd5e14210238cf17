"""One process's decisions in the transfers of the state: whom to serve, when to wait, and when it has caught up.

`transfer.py` moves the bytes.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import NamedTuple, cast

from torch import Tensor

from anabranch.sites.log.debug import trace
from anabranch.sites.log.job import Job
from anabranch.sites.protocol.admission import Admission
from anabranch.sites.protocol.links import Links
from anabranch.sites.protocol.stalls import StallTimer
from anabranch.sites.protocol.transfer import (
    NEAR_SECONDS,
    Mean,
    Replay,
    State,
    StateReceiver,
    StateSender,
    estimate_seconds,
    post_cancel,
)
from anabranch.sites.protocol.watcher import JobWatcher
from anabranch.sites.settings import SiteSettings
from anabranch.sites.system import Workers
from anabranch.sites.transport.base import BasePeers

_LEAST_HOLD_SECONDS = 5.0
_HELD_STEPS = 3
_FAILED = "its transfer failed"


class Received(NamedTuple):
    """The `state` of `job` that this site has received from another, in the transfer with the name `transfer`.

    `sender` is the ID of that site, and `seconds` the duration of the transfer.
    """

    job: Job
    state: State
    transfer: str
    sender: str
    seconds: float


class StateTransfer:
    """One process's part in sending the job's state to a newcomer, and in receiving it. `workers` start its threads.

    Attributes:
        max_bytes: Size of the largest training state that this process accepts from another site.
        own_tensors: The tensors of this process's own state, by name.
        is_late: Whether this process has seen the members train on while it was receiving their state.
        replays_slowly: Whether it must run a step of its own for each round that it follows.
    """

    def __init__(
        self,
        settings: SiteSettings,
        peers: BasePeers,
        admission: Admission,
        links: Links,
        watcher: JobWatcher,
        workers: Workers,
    ) -> None:
        self.max_bytes = 0
        self.own_tensors: Mapping[str, Tensor] = {}
        self.is_late = False
        self.replays_slowly = False
        self._settings = settings
        self._site = settings.site
        self._peers = peers
        self._client = peers.client
        self._admission = admission
        self._links = links
        self._watcher = watcher
        self._workers = workers
        self._sender: StateSender | None = None
        self._receiver: StateReceiver | None = None

    def close(self) -> None:
        """End the transfers from and to this site."""
        if self._sender:
            self._sender.close()
        self.stop_receiving()
        self.own_tensors = {}

    # Sending.

    @property
    def is_sending(self) -> bool:
        """Whether this process sends the state or the rounds to a newcomer."""
        return self._get_open_sender() is not None

    def choose_newcomer(self, *, is_idle: bool) -> str:
        """Return the ID of the waiting site to which this one should send the state now, or "" for none.

        The members take turns, but one that `is_idle`, because it waits for more sites itself, takes any.
        """
        job = self._client.job
        if job is None or self._site not in job.members or self.is_sending or self._client.is_unreachable:
            return ""
        for site in self._admission.list_waiting(job):
            if is_idle or job.choose_sender(site) == self._site:
                return site
        return ""

    def prepare_sender(self, name: str, receiver: str, state: State) -> Callable[[], None]:
        """Copy `state`, and return the function that begins to send it to `receiver`, in the transfer `name`."""
        if self._sender:
            self._sender.close()
        sender = StateSender(name, receiver, state, self._admission.position, self._settings, self._peers)
        self._sender = sender
        trace(self._client.process, "has copied its state of step %d for %s", state.steps, receiver)
        return partial(sender.start, self._workers, partial(self._links.connect_pair, receiver=receiver))

    def stop_sending(self, reason: str) -> None:
        """End the transfer from this process for that `reason`, and free its copy of the state."""
        if sender := self._get_open_sender():
            sender.cancel(reason)

    def forward_round(self, job: Job, make_mean: Callable[[], Mean | None]) -> None:
        """Pass the round that `job` has just committed on to this process's newcomer, if it has one."""
        if sender := self._get_open_sender():
            sender.add(job, make_mean())

    def poll(self) -> None:
        """End the transfer from this process if the job has ended it, or its receiver has failed. Call it regularly."""
        sender = self._sender
        job = self._client.job
        if sender and job:
            sender.poll(job)

    def awaits_newcomer(self, job: Job, waited: float) -> bool:
        """Return whether the round, which has `waited` for some seconds, should wait on for a site to catch up."""
        sender = self._get_open_sender()
        if sender and sender.needs_wait(job, waited):
            return True
        # With short rounds, a newcomer would always be one behind. Its estimate may be wrong, so the wait is limited.
        is_near = any(estimate_seconds(self._client, job, site) <= NEAR_SECONDS for site in job.transfers)
        steps = [_HELD_STEPS * each.step_seconds for each in job.arrivals.values() if each.is_gradient]
        return is_near and waited < max(self._client.timeout, _LEAST_HOLD_SECONDS, *steps)

    def _get_open_sender(self) -> StateSender | None:
        sender = self._sender
        if sender is None or sender.is_closed:
            return None
        return sender

    # Receiving.

    def receive(self, admitted: Job) -> Received | None:
        """Receive the training state, if a member has `admitted` this site. Return None if not, or if that fails."""
        transfer = admitted.transfers.get(self._site)
        if transfer is None:
            return None
        receiver = self._receiver
        if receiver is None or receiver.mesh.name != transfer.name:
            self.stop_receiving()
            mesh = self._links.connect_pair(admitted, self._site)
            receiver = StateReceiver(mesh, self.max_bytes, self._client, self._workers, self.own_tensors)
            self._receiver = receiver
            self.is_late = False
        if receiver.is_closed:  # This process has given the transfer up, but the sender does not know that yet.
            post_cancel(self._client, transfer.name, _FAILED)
            return None
        began = self._settings.system.now()
        reception = StallTimer(receiver.mesh, receiver.future, self._client)
        self._admission.withdraw()
        for job in self._watcher.follow():
            if not self._is_receiving(job, transfer.name):
                break
            receiver.report(job)
            if reception.has_result:
                state, position = reception.future.result()
                seconds = self._settings.system.now() - began
                return Received(replace(job, position=position), state, transfer.name, transfer.sender, seconds)
            self._supervise_reception(job, reception)
        receiver.close()
        return None

    def use_message(self, job: Job) -> None:
        """Record that the state or the round that was last received has brought this site to that of `job`."""
        assert self._receiver is not None
        trace(self._client.process, "has received the job up to round %d", job.position.round)
        self._admission.adopt(job, has_contributed=False)
        self._receiver.advance(self._client.job, job.position)

    def wait_for_replay(self) -> Replay | None:
        """Return the next round that the job has committed since the state that this site has received.

        If there is none, enter the job. Return None once the site is a member, or its transfer has failed.
        """
        receiver = self._receiver
        assert receiver is not None
        reception = StallTimer(receiver.mesh, receiver.future, self._client)
        replay = None
        for job in self._watcher.follow():
            if not self._is_receiving(job, receiver.mesh.name):
                self._connect_early(job)
                break
            if reception.has_result:
                self.is_late = True
                receiver.report(job, needs_wait=self.replays_slowly)
                replay = cast(Replay, reception.future.result())
                break
            is_able = True
            if job.position == self._admission.position:
                reception.restart()  # Nothing is sent until the next round is committed.
                is_able = self._try_to_enter(job, receiver)
            receiver.report(job, is_able=is_able, needs_wait=self.replays_slowly)
            self._supervise_reception(job, reception)
        self._admission.withdraw()
        return replay

    def stop_receiving(self) -> None:
        """End the transfer to this site."""
        if self._receiver:
            self._receiver.close()

    def has_lost(self, received: Received) -> bool:
        """Return whether the transfer that has brought the state `received` has ended since."""
        job = self._client.job
        return job is None or not self._is_receiving(job, received.transfer)

    def _try_to_enter(self, job: Job, receiver: StateReceiver) -> bool:
        """Ask to enter `job`, whose state this site holds. Return False if something keeps the site outside."""
        statuses = [self._client.get_heartbeat(member).status for member in job.members]
        own_step = self._client.status.step or 0
        has_moved = any((status.step or 0) > own_step for status in statuses)
        if has_moved and receiver.seconds > NEAR_SECONDS:
            self.is_late = True
        # Entering makes the members begin their exchange again, so the site first tries the next round.
        if all(status.exchanges == job.attempt for status in statuses):
            if receiver.missed_round is None:
                receiver.missed_round = job.position.round
            if receiver.missed_round == job.position.round:
                return True
        return self._admission.request(job, has_caught_up=True) != "outside"

    def _connect_early(self, job: Job) -> None:
        """Connect the members of `job` while they train, unless another site is about to change them again."""
        if job.last and self._site in job.members and all(site in job.members for site in self._peers.list_fellows()):
            self._links.connect_members(job)

    def _is_receiving(self, job: Job, name: str) -> bool:
        return self._site in job.transfers and job.transfers[self._site].name == name

    def _supervise_reception(self, job: Job, reception: StallTimer) -> None:
        """Ask to end the transfer to this site if its sender has failed, or if `reception` is stuck."""
        transfer = job.transfers[self._site]
        if self._peers.explain_failure(transfer.sender):
            post_cancel(self._client, transfer.name, _FAILED)
        elif reception.has_failed(1.5 * self._client.timeout):  # A failed sender is found first, within one timeout.
            if reception.future.done():
                trace(self._client.process, "%s ends with %r", transfer.name, reception.future.exception())
            reason = self._peers.describe_link(transfer.sender, self._site)
            post_cancel(self._client, transfer.name, reason, is_link=True)
