"""The state of a job across sites, as a function of a log of events. All who read the log reach the same decisions.

A site has one or more processes. Each exchanges its shard with the process of the same site rank in the other sites.
A round takes one or more *attempts*. All members arrive, exchange copies of their updates, and vote. The last vote
commits the round. Any change of the members ends the attempt instead, and the round is tried again:

    event     posted by                        effect
    arrive    each process of each member      says at which step it is, and with what weight it contributes
    vote      each process that has the mean   commits the round if it is the last vote
    drop      any process                      removes sites, or with none only starts another attempt
    enter     a site with the job's state      adds that site
    admit     the oldest member                adds a newcomer, to which that member then sends the state
    ready     each process of that newcomer    lets the next round begin
    claim     a site with a newer state        replaces the job, as at its start or after the store was lost

An event names the attempt that its sender knew, and is ignored in any other. So it is safe to post one twice.
"""

import json
import re
import secrets
import zlib
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

SITE_NAME = re.compile(r"[\w.@:/-]{1,100}")
REGULAR, ENDING, CLOSING = range(3)
"""The phases of a round. Training ends with any number of shortened rounds, and then one that closes the job."""

Event = dict[str, Any]

_KEYS = {"settings_hash": "terms", "site_size": "lanes"}  # Sites of earlier releases expect these keys for the fields.


class Position(NamedTuple):
    """An identifier of a training state, by which the sites of a distributed job check that they hold the same state.

    `origin` is the random ID of the job, `round` counts its completed synchronization rounds, and `history` is a hash
    of the sites that took part in those rounds.
    """

    origin: int
    round: int
    history: int


class Arrival(NamedTuple):
    """A process's message to the other sites that it is ready to synchronize at the optimizer step `step`.

    `phase` is `REGULAR` during training, `ENDING` in the shortened rounds at its end, and `CLOSING` in the round that
    closes the job. `weight` is the weight of the process's update in the mean, and 0 if it has no update.
    """

    step: int
    phase: int
    weight: float


class Commit(NamedTuple):
    """The record of a completed synchronization round, in which the sites of a training job averaged their updates.

    `attempt` is the ID of the try that succeeded, since a round is repeated after a failure. `step` is the optimizer
    step of the round. `weights` maps each site's ID to its weight in the mean, and `dropped` maps the ID of each
    removed site to the reason for its removal.
    """

    attempt: str
    step: int
    weights: dict[str, float]
    dropped: dict[str, str]


def make_token() -> str:
    """Return a random identifier."""
    return secrets.token_hex(6)


def get_site(process: str) -> str:
    """Return the ID of the site to which a process belongs. A process ID has the form SITE#RANK."""
    return process.rpartition("#")[0]


def get_name(member: str) -> str:
    """Return the NAME part of the site ID `member`, which has the form NAME#TOKEN."""
    return member.partition("#")[0]


@dataclass
class Job:
    """The state of a multi-site training job, which every process computes from the same log of events.

    The member sites synchronize in rounds. An attempt is one try at a round, which is repeated if it fails or the
    members change. A round is committed once all members have its result. A job without members waits for a site to
    start it.

    Attributes:
        attempt: ID of the current attempt.
        group: ID of the connections between the members. They are reused after a successful round.
        settings_hash: Hash of the settings that all sites must share.
        position: Identity of the training state that the members hold.
        members: IDs of the sites, the oldest first.
        site_size: Number of processes of each site.
        round_trip: Longest round trip of a member to the store, in seconds.
        connections: Number of connections to each peer that a member has asked for, or 0.
        last: The latest committed round.
        is_finished: Whether that round has closed the job.
        expected: Number of sites that the job had before all of them stopped, until it commits another round.
        failures: Number of attempts in a row that failed although all members were alive.
        dropped: Why sites were removed since the last commit, by ID.
        receiver: ID of the member to which the oldest member is sending the state, or "".
        transfer: ID of the connections for that transfer.
        received: The receiver's processes that have their part of the state.
        transfer_seconds: Time that transfers have taken since the last commit.
        arrivals: The message of each process that is ready to synchronize in this attempt.
        votes: The processes that have finished averaging the updates in this attempt.
        addresses: What Gloo needs to connect, by the ID of the connections and a key.
        roster: The processes that have a heartbeat in the store, members or not.
    """

    attempt: str = ""
    group: str = ""
    settings_hash: str = ""
    position: Position = Position(0, 0, 0)  # noqa: RUF009
    members: list[str] = field(default_factory=list)
    site_size: int = 1
    round_trip: float = 0.0
    connections: int = 0
    last: Commit | None = None
    is_finished: bool = False
    expected: int = 0
    failures: int = 0
    dropped: dict[str, str] = field(default_factory=dict)
    receiver: str = ""
    transfer: str = ""
    received: list[str] = field(default_factory=list)
    transfer_seconds: float = 0.0
    arrivals: dict[str, Arrival] = field(default_factory=dict)
    votes: list[str] = field(default_factory=list)
    addresses: dict[str, dict[str, str]] = field(default_factory=dict)
    roster: list[str] = field(default_factory=list)

    @classmethod
    def from_log(cls, log: bytes) -> "Job":
        """Return the job that results from the events in `log`, one per line. Other lines are ignored."""
        job = cls()
        for line in log.splitlines():
            with suppress(ValueError, TypeError, KeyError, IndexError, AttributeError, RecursionError):
                job = job._apply(json.loads(line))
        return job

    def to_log(self) -> bytes:
        """Return a log of a single snapshot event, from which `from_log` restores this job."""
        return encode({"kind": "snapshot", "job": self.to_json()})

    def to_json(self) -> dict[str, Any]:
        """Return the job's fields as a JSON-serializable dictionary, under the key names that other sites expect."""
        return {_KEYS.get(name, name): value for name, value in asdict(self).items()}

    def list_processes(self, member: str) -> list[str]:
        """Return the IDs of the processes of the site with the ID `member`."""
        return [f"{member}#{rank}" for rank in range(self.site_size)]

    def list_absent(self) -> list[str]:
        """Return the IDs of the member sites in which some process is not yet ready for the current synchronization."""
        return [member for member in self.members if not self.arrivals.keys() >= set(self.list_processes(member))]

    @property
    def ready(self) -> list[str]:
        """The IDs of the member sites that hold the training state, except one that is still receiving it."""
        return [member for member in self.members if member != self.receiver]

    def _apply(self, event: Event) -> "Job":
        kind = event["kind"]
        if kind == "snapshot":
            return _parse_job(event["job"])
        if kind in ("hello", "forget"):
            others = [process for process in self.roster if process != event["process"]]
            return replace(self, roster=[*others, str(event["process"])] if kind == "hello" else others)
        if kind == "address":
            if event["group"] in (self.group, self.transfer):
                self.addresses.setdefault(event["group"], {})[str(event["key"])] = str(event["value"])
            return self
        if event["attempt"] != self.attempt:
            return self
        if kind == "arrive":
            self.arrivals[str(event["process"])] = _parse_arrival(event["arrival"])
        elif kind == "vote":
            self.votes = sorted({*self.votes, str(event["process"])})
            if not self.list_absent() and self.arrivals.keys() <= set(self.votes):
                return self._commit()
        elif kind == "ready" and event["transfer"] == self.transfer:
            self.received = sorted({*self.received, str(event["process"])})
            if len(self.received) == self.site_size:
                seconds = self.transfer_seconds + float(event["seconds"])
                return replace(self, receiver="", transfer="", transfer_seconds=seconds)
        elif kind == "claim":
            claimed = _parse_job(event["job"])
            is_abandoned = (
                self.last and not (self.members or self.is_finished) and self.settings_hash == claimed.settings_hash
            )
            expected = len(self.last.weights) if self.last and is_abandoned else self.expected
            return replace(claimed, roster=self.roster, expected=expected)._retry(event)
        elif kind == "drop":
            return self._drop({str(member): str(reason) for member, reason in event["sites"].items()})._retry(event)
        elif kind in ("enter", "admit") and event["site"] not in self.members and len(self.members) < event["limit"]:
            job = replace(self, members=[*self.members, str(event["site"])])
            if kind == "admit":
                job = replace(job, receiver=str(event["site"]), transfer=f"transfer {event['id']}", received=[])
            return job._retry(event)
        return self

    def _drop(self, reasons: dict[str, str]) -> "Job":
        job = self
        if self.receiver and reasons.keys() & {self.members[0], self.receiver}:
            reasons = {self.receiver: "its transfer failed"} | reasons
            job = replace(job, receiver="", transfer="")
        members = [member for member in self.members if member not in reasons]
        failures = 0 if reasons else self.failures + 1
        return replace(job, members=members, dropped=self.dropped | reasons, failures=failures)

    def _retry(self, event: Event) -> "Job":
        """Return a copy of the job in which the current synchronization round starts over, because of the log `event`.

        The new attempt takes the ID of `event`. It uses new connections, so that no message of the old attempt arrives.
        """
        return replace(
            self,
            attempt=str(event["id"]),
            group=str(event["id"]),
            round_trip=max(self.round_trip, float(event.get("round_trip", 0))),
            connections=max(self.connections, int(event.get("connections", 0))),
            arrivals={},
            votes=[],
            addresses={self.transfer: self.addresses.get(self.transfer, {})},
        )

    def _commit(self) -> "Job":
        arrivals = {member: self.arrivals[self.list_processes(member)[0]] for member in self.members}
        step, phase, *_ = arrivals[self.members[0]]
        last = Commit(
            self.attempt, step, {member: arrival.weight for member, arrival in arrivals.items()}, self.dropped
        )
        origin, number, history = self.position
        return replace(
            self,
            attempt=f"{self.group}.{number + 1}",
            position=Position(origin, number + 1, zlib.crc32(json.dumps(last).encode(), history)),
            members=[] if phase == CLOSING else self.members,
            last=last,
            is_finished=phase == CLOSING,
            expected=0,
            failures=0,
            dropped={},
            transfer_seconds=0.0,
            arrivals={},
            votes=[],
            addresses={},
        )


def encode(event: Event) -> bytes:
    """Return `event` as one line of JSON, the form in which it is appended to the job's event log."""
    return json.dumps(event, separators=(",", ":")).encode() + b"\n"


def _parse_arrival(values: list[Any]) -> Arrival:
    step, phase, weight = values
    return Arrival(int(step), int(phase), float(weight))


def _parse_job(content: dict[str, Any]) -> Job:
    names = {key: name for name, key in _KEYS.items()}
    job = Job(**{names.get(key, key): value for key, value in content.items()})
    job.position = Position(*map(int, job.position))
    job.last = job.last and Commit(*job.last)
    job.arrivals = {process: _parse_arrival(list(values)) for process, values in job.arrivals.items()}
    return job
