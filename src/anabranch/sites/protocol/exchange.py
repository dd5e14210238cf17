"""The messages between the members in one attempt at a round: a header from each, and then their updates.

An update is multiplied by its site's weight, which follows from all headers. Waiting for those would cost half a round
trip. So a site whose weight has been steady assumes the same again, and sends its update right behind its header. If
any assumption turns out to be wrong, all sites exchange once more. No result is used before the headers are checked.
The weight of a gradient is the site's own count of examples or tokens, so it need not be steady.

A gradient may even leave before its header, while the backward pass runs. If it has changed since, the header names a
weight that cannot be right, so all sites exchange once more in that case too.
"""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from anabranch.sites.log.debug import trace
from anabranch.sites.log.job import REGULAR, Job
from anabranch.sites.log.verdicts import Arrival, Header, are_drifting, find_mismatches, parse_arrival, weigh_updates
from anabranch.sites.protocol.attachments import Attachment, start_attachments
from anabranch.sites.protocol.mesh import Mesh
from anabranch.sites.protocol.transfer import Mean
from anabranch.sites.system import Workers
from anabranch.sites.transport.client import JobClient
from anabranch.utils.torch_compat import profiled

RoundFunction = Callable[[Mesh | None, float], Any]
"""A function that computes a round's result over the links to the other members, which are None if there are none.

Its second argument is this site's weight in the mean, which is 0 if its update is left out. It is called again if the
round has to be repeated.
"""

_Outcome = tuple[Any, Mapping[str, Tensor]]  # the result and the attachments of one exchange
_WITHDRAWN = -1.0  # in place of the assumed weight of an update that has left too soon


class Proposal(NamedTuple):
    """Everything that one process needs in order to take part in a synchronization round between sites.

    `arrival` tells the other sites the site's step, and the weight and size of its update. `exchange` is the function
    that sends the update and computes the round's result. `length` is the number of elements in the update. `sample`
    has checksums of model weights that all sites should share, and `has_changed` tells that they have changed since the
    last round. A site whose step, `length` or `sample` differs from those of the other sites is removed from the job.

    `forward` returns what a newcomer needs of the result of `exchange`, or None if it cannot follow this round.
    `choice` is that of `Arrive`. The `attachments` travel beside the update, by name. If the samples drift apart,
    all sites call `refresh` after the exchange, and its tensors join the attachments that they have received.
    """

    arrival: Arrival
    length: int
    sample: Sequence[float]
    exchange: RoundFunction
    has_changed: bool = False
    forward: Callable[[Any], Mean | None] = lambda _: None
    choice: str | None = None
    attachments: Mapping[str, Attachment] = {}
    refresh: Callable[[Mesh], Mapping[str, Tensor]] | None = None


class Mismatches(RuntimeError):
    """An error for sites whose step or weights disagree with the others. Its argument maps site index to reason."""


class Ballot(NamedTuple):
    """The `result` of the exchange in an `attempt`, for which this process votes. `attached` has its attachments.

    The site has arrived, and the exchange has ended, at the times `began` and `ended`. Its update has left before that
    if it `is_early`. If it `is_repeated`, it was sent twice.
    """

    attempt: str
    result: Any
    attached: Mapping[str, Tensor]
    began: float
    ended: float
    is_early: bool = False
    is_repeated: bool = False


class EarlyExchange:
    """The first exchange of an `attempt` over `mesh`, which a site begins with an assumed `weight` before it arrives.

    Once it has started, it must send a whole update, whatever becomes of the step. The other sites count on that.

    Attributes:
        is_valid: Whether the update that it sends is that of the site's arrival.
        is_accepted: Whether its weight was right too, once the headers have shown that.
        closed: The event that is set when the site leaves its job.
    """

    def __init__(self, attempt: str, mesh: Mesh, weight: float, workers: Workers) -> None:
        self.attempt = attempt
        self.mesh = mesh
        self.weight = weight
        self.is_valid = False
        self.is_accepted: bool | None = None
        self.closed = workers.closed
        self.future: Future[Any] | None = None
        self._workers = workers

    def start(self, exchange: Callable[[], Any]) -> Future[Any]:
        """Call `exchange` in the background. It returns what the round's `RoundFunction` would."""
        self.future = self._workers.start(exchange)
        return self.future


class Exchanger:
    """The exchanges of one process of the `site` with that ID, and what each tells about the next."""

    def __init__(self, site: str, client: JobClient, workers: Workers) -> None:
        self._site = site
        self._client = client
        self._workers = workers
        self._early: EarlyExchange | None = None
        self.forget()

    def forget(self) -> None:
        """Assume nothing about the next round, because the site's state has been replaced."""
        self._next_attempt = ""
        self._weights = list[float]()
        self._counts = (0.0, 0.0)
        self._seconds = (0.0, 0.0)
        self._was_early = False

    def add_times(self, proposal: Proposal) -> Proposal:
        """Return `proposal` with the times of the previous round."""
        round_trip = self._client.round_trip if self._client.job else 0.0
        total, vote, round_trip = (round(min(x, 1e9), 4) for x in (*self._seconds, round_trip))
        arrival = proposal.arrival._replace(round_seconds=total, vote_seconds=vote, round_trip=round_trip)
        return proposal._replace(arrival=arrival._replace(was_early=float(self._was_early)))

    def prepare_early(self, job: Job, mesh: Mesh, arrival: Arrival) -> EarlyExchange | None:
        """Return an exchange for the gradient of the coming `arrival`, or None if that must wait for its header."""
        if self._find_early(job) or not (weight := self._assume_weight(job, arrival)):
            return None
        mesh.has_followers = bool(job.last and job.last.has_followers)
        self._early = EarlyExchange(job.attempt, mesh, weight, self._workers)
        return self._early

    def _find_early(self, job: Job) -> EarlyExchange | None:
        early = self._early
        return early if early and early.future and early.attempt == job.attempt else None

    def run(self, job: Job, mesh: Mesh, proposal: Proposal) -> Ballot:
        """Exchange the update of `proposal` with the members of `job`, or raise `Mismatches`."""
        system = self._client.system
        began = system.now()
        is_alone = len(job.members) == 1
        exchange = partial(_run_exchange, None if is_alone else mesh, proposal)
        early = self._find_early(job) if proposal.arrival.is_gradient else None
        assumed = 0.0 if is_alone else self._assume_weight(job, proposal.arrival)
        if early:
            assumed = early.weight if early.is_valid else _WITHDRAWN
        headers = [Header(proposal.arrival, proposal.length, proposal.has_changed, proposal.sample, assumed)]
        first: Callable[[], _Outcome] | None = None
        if not is_alone:
            mesh.has_followers = bool(job.last and job.last.has_followers)
            usage = mesh.meter.read()
            wait_for_headers = _send_header(mesh, headers[0])
            if early:  # It has a thread already.
                first = self._continue_early(mesh, proposal, early)
            elif assumed:
                first = partial(self._wait_for, self._workers.start(partial(exchange, assumed)))
            with profiled("anabranch::headers"):
                headers = wait_for_headers()
            if not early:  # Otherwise the headers have waited behind the data.
                mesh.meter.discard_seconds(usage)
        # Updates of different steps or weights have no meaningful mean, and may not even have the same length.
        if mismatches := find_mismatches(headers):
            raise Mismatches(mismatches)
        weights = weigh_updates([header.arrival for header in headers], job.get_norm(headers[0].arrival))
        trace(self._client.process, "exchanges in attempt %s, with the weights %s", job.attempt, weights)
        weight = weights[job.members.index(self._site)]
        if early:
            early.is_accepted = assumed == weight
        outcome = first() if first else exchange(weight)
        is_repeated = any(x.assumed_weight not in (0, right) for x, right in zip(headers, weights, strict=True))
        if is_repeated:
            del outcome, first
            outcome = exchange(weight)
        if proposal.refresh and not is_alone and are_drifting(headers):
            outcome = outcome[0], {**outcome[1], **proposal.refresh(mesh)}
        return Ballot(job.attempt, *outcome, began, system.now(), early is not None, is_repeated)

    def _continue_early(self, mesh: Mesh, proposal: Proposal, early: EarlyExchange) -> Callable[[], _Outcome]:
        assert early.future is not None
        return _begin_exchange(mesh, proposal, early.weight, partial(self._wait_for, early.future))

    def _wait_for[T](self, future: Future[T]) -> T:
        self._client.system.wait([future])
        return future.result()

    def note_commit(self, job: Job, ballot: Ballot) -> None:
        """Learn from the round that `job` has just committed with this process's `ballot`."""
        assert job.last is not None
        # The first round of a group also makes its connections, and a transfer takes a part of the link.
        is_typical = ballot.attempt == self._next_attempt and not job.last.has_followers
        is_typical &= not (ballot.is_early and ballot.is_repeated)
        self._early = None
        self._was_early = ballot.is_early
        now = self._client.system.now()
        self._seconds = (now - ballot.began, now - ballot.ended) if is_typical else (0.0, 0.0)
        self._weights = [*self._weights[-1:], job.last.weights[self._site]]
        local_arrival = job.last.arrivals[self._site]
        self._counts = (local_arrival.items, local_arrival.terms)
        self._next_attempt = "" if job.attempt == job.group else job.attempt

    def _assume_weight(self, job: Job, arrival: Arrival) -> float:
        """Return the weight with which to send at once, or 0 to wait for the headers.

        Sites that both train on from their last round send equally long updates. Any other must wait, because Gloo
        ends a process that gets a longer message than it expects.
        """
        trains_on = job.attempt == self._next_attempt and arrival.phase == REGULAR
        if trains_on and arrival.is_gradient and job.last:
            expected = {site: x._replace(place=0) for site, x in (job.last.arrivals | {self._site: arrival}).items()}
            return weigh_updates(list(expected.values()), 0.0)[list(expected).index(self._site)]
        is_steady = len(set(self._weights)) == 1 and arrival.share == 1 and arrival.weight > 0
        return self._weights[0] if trains_on and is_steady and (arrival.items, arrival.terms) == self._counts else 0.0


def _run_exchange(mesh: Mesh | None, proposal: Proposal, weight: float) -> _Outcome:
    return _begin_exchange(mesh, proposal, weight, partial(proposal.exchange, mesh, weight))()


def _begin_exchange(
    mesh: Mesh | None, proposal: Proposal, weight: float, average: Callable[[], Any]
) -> Callable[[], _Outcome]:
    """Begin to send the attachments. Return a function that waits for the `average` of the updates, and for those."""
    attached, request = start_attachments(mesh, proposal.attachments, weight)

    def finish() -> _Outcome:
        with profiled("anabranch::average"):
            result = average()
        request.wait()
        return result, attached

    return finish


def _send_header(mesh: Mesh, own: Header) -> Callable[[], list[Header]]:
    """Begin to send the header `own` to the other sites. Return a function that waits for the headers of all sites."""
    numbers = [*own.arrival, own.length, own.has_changed, own.assumed_weight]
    exact = np.array(numbers, np.float64).view(np.float32)
    with np.errstate(over="ignore"):
        sample = np.array(own.sample, np.float32)  # It is most of the header.
    row = torch.from_numpy(np.concatenate([exact, sample]))
    gatherings = mesh.map(lambda route: route.link.start_small_gather(row))

    def wait() -> list[Header]:
        for _, request in gatherings:
            request.wait()
        rows = gatherings[0][0].numpy()
        fields = rows[:, : len(exact)].copy().view(np.float64).tolist()
        return [
            Header(parse_arrival(arrival), int(length), bool(has_changed), sums, assumed)
            for (*arrival, length, has_changed, assumed), sums in zip(
                fields, rows[:, len(exact) :].tolist(), strict=True
            )
        ]

    return wait
