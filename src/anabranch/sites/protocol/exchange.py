"""The messages between the members in one attempt at a round: a header from each, and then their updates.

An update is multiplied by its site's weight, which follows from all headers. Waiting for those would cost half a round
trip. So a site whose weight has been steady assumes the same again, and sends its update right behind its header. If
any assumption turns out to be wrong, all sites exchange once more. No result is used before the headers are checked.
The weight of a gradient is the site's own count of examples or tokens, so it need not be steady.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from anabranch.sites.log.debug import trace
from anabranch.sites.log.job import REGULAR, Job
from anabranch.sites.log.verdicts import Arrival, Header, find_mismatches, parse_arrival, weigh_updates
from anabranch.sites.protocol.mesh import Mesh
from anabranch.sites.protocol.transfer import Mean
from anabranch.sites.system import Workers
from anabranch.sites.transport.client import JobClient

RoundFunction = Callable[[Mesh | None, float], Any]
"""A function that computes a round's result over the links to the other members, which are None if there are none.

Its second argument is this site's weight in the mean, which is 0 if its update is left out. It is called again if the
round has to be repeated.
"""


class Proposal(NamedTuple):
    """Everything that one process needs in order to take part in a synchronization round between sites.

    `arrival` tells the other sites the site's step, and the weight and size of its update. `exchange` is the function
    that sends the update and computes the round's result. `length` is the number of elements in the update. `sample`
    has checksums of model weights that all sites should share, and `has_changed` tells that they have changed since the
    last round. A site whose step, `length` or `sample` differs from those of the other sites is removed from the job.

    `forward` returns what a newcomer needs of the result of `exchange`, or None if it cannot follow this round.
    `choice` is that of `Arrive`.
    """

    arrival: Arrival
    length: int
    sample: Sequence[float]
    exchange: RoundFunction
    has_changed: bool = False
    forward: Callable[[Any], Mean | None] = lambda _: None
    choice: str | None = None


class Mismatches(RuntimeError):
    """An error for sites whose step or weights disagree with the others. Its argument maps site index to reason."""


class Ballot(NamedTuple):
    """The `result` of the exchange in an `attempt`, for which this process votes.

    The exchange `began` and `ended` at those times.
    """

    attempt: str
    result: Any
    began: float
    ended: float


class Exchanger:
    """The exchanges of one process of the `site` with that ID, and what each tells about the next."""

    def __init__(self, site: str, client: JobClient, workers: Workers) -> None:
        self._site = site
        self._client = client
        self._workers = workers
        self.forget()

    def forget(self) -> None:
        """Assume nothing about the next round, because the site's state has been replaced."""
        self._next_attempt = ""
        self._weights = list[float]()
        self._counts = (0.0, 0.0)
        self._seconds = (0.0, 0.0)

    def add_times(self, proposal: Proposal) -> Proposal:
        """Return `proposal` with the times of the previous round."""
        round_trip = self._client.round_trip if self._client.job else 0.0
        total, vote, round_trip = (round(min(x, 1e9), 4) for x in (*self._seconds, round_trip))
        arrival = proposal.arrival._replace(round_seconds=total, vote_seconds=vote, round_trip=round_trip)
        return proposal._replace(arrival=arrival)

    def run(self, job: Job, mesh: Mesh, proposal: Proposal) -> Ballot:
        """Exchange the update of `proposal` with the members of `job`, or raise `Mismatches`."""
        system = self._client.system
        began = system.now()
        is_alone = len(job.members) == 1
        exchange = partial(proposal.exchange, None if is_alone else mesh)
        assumed = 0.0 if is_alone else self._assume_weight(job, proposal.arrival)
        headers = [Header(proposal.arrival, proposal.length, proposal.has_changed, proposal.sample, assumed)]
        early = None
        if not is_alone:
            mesh.has_followers = bool(job.last and job.last.has_followers)
            usage = mesh.meter.read()
            wait_for_headers = _send_header(mesh, headers[0])
            if assumed:
                early = self._workers.start(partial(exchange, assumed))
            headers = wait_for_headers()
            mesh.meter.discard_seconds(usage)
        # Updates of different steps or weights have no meaningful mean, and may not even have the same length.
        if mismatches := find_mismatches(headers):
            raise Mismatches(mismatches)
        weights = weigh_updates([header.arrival for header in headers], job.get_norm(headers[0].arrival))
        trace(self._client.process, "exchanges in attempt %s, with the weights %s", job.attempt, weights)
        weight = weights[job.members.index(self._site)]
        if early:
            system.wait([early])
        result = early.result() if early else exchange(weight)
        if any(header.assumed_weight not in (0, right) for header, right in zip(headers, weights, strict=True)):
            del result, early
            result = exchange(weight)
        return Ballot(job.attempt, result, began, system.now())

    def note_commit(self, job: Job, ballot: Ballot) -> None:
        """Learn from the round that `job` has just committed with this process's `ballot`."""
        assert job.last is not None
        # The first round of a group also makes its connections, and a transfer takes a part of the link.
        is_typical = ballot.attempt == self._next_attempt and not job.last.has_followers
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


def _send_header(mesh: Mesh, own: Header) -> Callable[[], list[Header]]:
    """Begin to send the header `own` to the other sites. Return a function that waits for the headers of all sites."""
    numbers = [*own.arrival, own.length, own.has_changed, own.assumed_weight]
    exact = torch.tensor(numbers, dtype=torch.float64, device="cpu").view(torch.float32)
    sample = torch.tensor(own.sample, dtype=torch.float64, device="cpu").float()  # It is most of the header.
    row = torch.cat([exact, sample])
    gatherings = mesh.map(lambda route: route.link.start_small_gather(row))

    def wait() -> list[Header]:
        for _, request in gatherings:
            request.wait()
        rows = gatherings[0][0]
        fields = rows[:, : len(exact)].clone().view(torch.float64).tolist()
        return [
            Header(parse_arrival(arrival), int(length), bool(has_changed), sums, assumed)
            for (*arrival, length, has_changed, assumed), sums in zip(
                fields, rows[:, len(exact) :].tolist(), strict=True
            )
        ]

    return wait
