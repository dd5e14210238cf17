"""The state of a job across sites, as a function of a log of events. All who read the log reach the same decisions.

A site has one or more processes. Each exchanges its shard with those that hold the same weights in the other sites.
A round takes one or more *attempts*. All members arrive, exchange copies of their updates, and vote. The last vote
commits the round. Any change of the members ends the attempt instead, and the round is tried again.
"""

import json
import re
import secrets
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, NamedTuple

from anabranch.sites.log.events import (
    NO_MEMORY,
    Admit,
    Answer,
    Arrive,
    Call,
    Cancel,
    Claim,
    Close,
    Drop,
    Enter,
    Event,
    Forget,
    Hello,
    JobJson,
    LinkEvent,
    Note,
    Request,
    Resume,
    Snapshot,
    Vote,
    encode,
    parse_event,
)
from anabranch.sites.log.pace import Effort, add_round
from anabranch.sites.log.polls import Noted, Poll, add_answer, add_note
from anabranch.sites.log.verdicts import FINISHED, Arrival, has_all_steps, parse_arrival, remember_norm, weigh_updates
from anabranch.sites.log.whole_steps import Repeat, plan_repeat

SITE_NAME = re.compile(r"[\w.@:/-]{1,100}")
REGULAR, ENDING, CLOSING = range(3)
"""The phases of a round. Training ends with any number of shortened rounds, and then one that closes the job."""

HASH_BITS = 32
"""The number of low bits in `Position.history` that are a hash."""

MAX_SITE_SIZE = 4096

_PROCESSES = re.compile(r"#[0-9a-f]*h?([sx])([1-9][0-9]{0,3})$")
_CENTRAL = re.compile(r"#[0-9a-f]*h")
_ID_BITS = 48  # as many as `make_token` has
_MAX_SITES = 1 << 16
_MAX_SETBACKS = 32


class Position(NamedTuple):
    """An identifier of a training state, by which the sites of a distributed job check that they hold the same state.

    The low bits of `origin` are the random ID of the job, and the others its generation. `round` counts its completed
    synchronization rounds. The low bits of `history` are a hash of the sites that took part in those rounds, and the
    others count the sites of the last round.
    """

    origin: int
    round: int
    history: int

    @property
    def sites(self) -> int:
        """The number of sites in the last round, or 0 if the state is from a release that did not record it."""
        count = self.history >> HASH_BITS
        return count if count < _MAX_SITES else 0

    @property
    def job_id(self) -> int:
        """The random ID of the job, which all its generations share."""
        return self.origin % (1 << _ID_BITS)

    @property
    def generation(self) -> int:
        """A number that rises whenever the job's plan is changed, or the job returns to a checkpoint."""
        return self.origin >> _ID_BITS

    def with_generation(self, generation: int) -> "Position":
        """Return this position in another `generation` of its job."""
        return self._replace(origin=generation << _ID_BITS | self.job_id)


class Origin(NamedTuple):
    """The origin of the weights of a job or a site. `origins.py` has the rules that depend on it.

    `base` is a hash of the trained model from which they began, or "" for random weights. `is_resumed` tells that they
    came to this coordinator as a saved state. `rollbacks` is their history, as in `rollbacks.py`.
    """

    base: str = ""
    is_resumed: bool = False
    rollbacks: str = ""


class Commit(NamedTuple):
    """The record of a completed synchronization round, in which the sites of a training job averaged their updates.

    `attempt` is the ID of the try that succeeded, since a round is repeated after a failure. `step` is the optimizer
    step of the round. `weights` maps each site's ID to its weight in the mean, and `dropped` maps the ID of each
    removed site to the reason for its removal. `arrivals` has the message with which each site began the round.
    `choice` has the strategy's settings for the following rounds as JSON, or is "" if they are fixed. `has_followers`
    tells that a newcomer was receiving the state or the rounds. `splits` is that of the `Job`.
    """

    attempt: str
    step: int
    weights: dict[str, float]
    dropped: dict[str, str]
    arrivals: dict[str, Arrival] = {}  # noqa: RUF012
    choice: str = ""
    has_followers: bool = False
    splits: bool = False

    @property
    def is_exact(self) -> bool:
        """Whether the round has averaged the gradients of one step."""
        return any(arrival.is_gradient for arrival in self.arrivals.values())

    @property
    def repeat(self) -> Repeat | None:
        """How the sites take the round's step again, or None if it counts."""
        return plan_repeat(self.arrivals, self.weights) if self.is_exact else None

    @property
    def is_void(self) -> bool:
        """Whether no site applies the round, because it lacks a sound part of its batch."""
        return self.repeat is not None

    @property
    def contributors(self) -> list[str]:
        """The IDs of the sites whose updates count."""
        return [] if self.is_void else [site for site, weight in self.weights.items() if weight]


class Transfer(NamedTuple):
    """The transfer with that `name` from the member `sender` to a newcomer, which begins with `size` bytes per process.

    `round_trip` and `connections` describe its link, as in `Job`.
    """

    name: str
    sender: str
    size: int = 0
    round_trip: float = 0.0
    connections: int = 0


class Setback(NamedTuple):
    """The record of a site that has been removed from a job `times` times in a row, without completing a round.

    `reason` is that of the last removal, and `is_link` tells whether the cause was a failed link to another site.
    """

    times: int = 0
    reason: str = ""
    is_link: bool = False


def make_token() -> str:
    """Return a random identifier."""
    return secrets.token_hex(6)


def make_site_id(name: str, token: str, size: int = 1, *, is_sharded: bool = False, is_central: bool = False) -> str:
    """Return the ID of a site, which tells its `size` and whether its processes shard the model or each hold a copy.

    It also tells whether the site `is_central`, which means that it shares the coordinator's link.
    """
    processes = "" if size == 1 else f"{'s' if is_sharded else 'x'}{size}"
    return f"{name}#{token}{'h' if is_central else ''}{processes}"


def find_center(sites: Sequence[str]) -> int | None:
    """Return the index of the one of these `sites` that averages all chunks, or None if each averages its own.

    Two sites send the same bytes either way, and need one trip less without a center.
    """
    central = [number for number, site in enumerate(sites) if _CENTRAL.search(site)]
    return central[0] if central and len(sites) > 2 else None


@lru_cache(maxsize=1024)
def get_size(site: str) -> int:
    """Return the number of processes of the site with the ID `site`."""
    return min(int(match[2]), MAX_SITE_SIZE) if (match := _PROCESSES.search(site)) else 1


def is_sharded(site: str) -> bool:
    """Return whether the site with the ID `site` has several processes, each of which holds a part of the model."""
    return bool((match := _PROCESSES.search(site)) and match[1] == "s")


def list_processes(site: str) -> list[str]:
    """Return the IDs of the processes of the site with the ID `site`."""
    return [f"{site}#{rank}" for rank in range(get_size(site))]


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
        definition: ID of the `JobDefinition`, whose text the coordinator keeps beside the log.
        position: Identity of the training state that the members hold.
        origin: Where their weights come from.
        members: IDs of the sites, the oldest first.
        round_trip: Longest round trip of a member to the store, in seconds.
        connections: Number of connections to each peer that a member has asked for, or 0.
        last: The latest committed round.
        is_finished: Whether that round has closed the job.
        norm: The size of the recent updates, against which the next ones are checked.
        lineage: ID that changes whenever the job is started or resumed from the state of one site.
        expected: Number of sites that the job had before it was resumed, for as long as it waits for them.
        awaited: The names of those sites, if they are known.
        lost_rounds: Number of rounds by which the resumed state is behind the job's, until it commits another round.
        failures: Number of attempts in a row that failed without a known cause.
        dropped: Why sites were removed since the last commit, by ID.
        setbacks: The sites that have not completed a round since they were removed, by name.
        candidates: The sites that reach all members and wait for admission, each with the properties of its link.
        transfers: The transfers of the state, by the ID of their receiver.
        efforts: The work of each site since the job was started or resumed, by name.
        due_step: The step of the current round if a member has called for it, and otherwise 0.
        arrivals: The message of each member that is ready to synchronize in this attempt.
        votes: The members that have finished averaging the updates in this attempt.
        choice: The strategy's settings that the oldest member has last proposed. Only a commit puts them in force.
        roster: The sites that have heartbeats in the store, members or not, each with the ID of its `Hello`.
        polls: The latest polls, by topic.
        notes: Those that a site may have yet to read, by topic.
        start_sites: Number of sites for which the first round waits.
        excused: Number of those that have told the coordinator not to wait for them.
        splits: Whether the sites divide each batch.
    """

    attempt: str = ""
    group: str = ""
    settings_hash: str = ""
    definition: str = ""
    position: Position = Position(0, 0, 0)  # noqa: RUF009
    origin: Origin = Origin()  # noqa: RUF009
    members: list[str] = field(default_factory=list)
    round_trip: float = 0.0
    connections: int = 0
    last: Commit | None = None
    is_finished: bool = False
    norm: float = 0.0
    lineage: str = ""
    expected: int = 0
    awaited: list[str] = field(default_factory=list)
    lost_rounds: int = 0
    failures: int = 0
    dropped: dict[str, str] = field(default_factory=dict)
    setbacks: dict[str, Setback] = field(default_factory=dict)
    candidates: dict[str, dict[str, float]] = field(default_factory=dict)
    transfers: dict[str, Transfer] = field(default_factory=dict)
    efforts: dict[str, Effort] = field(default_factory=dict)
    due_step: int = 0
    arrivals: dict[str, Arrival] = field(default_factory=dict)
    votes: list[str] = field(default_factory=list)
    roster: dict[str, str] = field(default_factory=dict)
    choice: str = ""
    polls: dict[str, Poll] = field(default_factory=dict)
    notes: dict[str, Noted] = field(default_factory=dict)
    start_sites: int = 1
    excused: int = 0
    splits: bool = False

    @classmethod
    def from_log(cls, log: bytes, start: "Job | None" = None) -> "Job":
        """Return the job that results from the events in `log`, one per line. Other lines are ignored.

        `start` is the job before those events. Default: none has been started.
        """
        job = start or cls()
        for line in log.splitlines():
            with suppress(ValueError, TypeError, LookupError, ArithmeticError, AttributeError, RecursionError):
                job = job.apply(parse_event(json.loads(line)))
        return job

    def to_log(self) -> bytes:
        """Return a log of a single snapshot event, from which `from_log` restores this job."""
        return encode(Snapshot(job=self.to_json()).to_json())

    def to_json(self) -> JobJson:
        """Return the job's fields as a JSON-serializable dictionary."""
        return JobJson(dict(vars(self)))

    def list_absent(self) -> list[str]:
        """Return the IDs of the member sites that are not yet ready for the current synchronization."""
        return [member for member in self.members if member not in self.arrivals]

    @property
    def participants(self) -> list[str]:
        """The IDs of the members, or of the sites that have finished the job together."""
        return list(self.last.weights) if self.is_finished and self.last else self.members

    @property
    def early_finishers(self) -> dict[str, Setback]:
        """The sites that have ended their training before the others, by name. Nobody waits for them to return."""
        present = set(map(get_name, self.members))
        return {name: each for name, each in self.setbacks.items() if each.reason == FINISHED and name not in present}

    @property
    def has_progress(self) -> bool:
        """Whether the job has completed rounds that would be lost if it began again from untrained weights."""
        return self.position.round > 0 and not self.is_finished

    def get_norm(self, arrival: Arrival) -> float:
        """Return the size of the recent updates of the weights that `arrival` changes, or 0 if there were none."""
        kinds = {(each.task, each.is_gradient) for each in self.last.arrivals.values()} if self.last else set()
        return self.norm if kinds <= {(arrival.task, arrival.is_gradient)} else 0.0

    def get_setback(self, site: str) -> Setback:
        """Return how often and why sites with the name of `site` have been removed since one completed a round."""
        return self.setbacks.get(get_name(site), Setback())

    def choose_sender(self, candidate: str) -> str:
        """Return the member that should send the state to `candidate`, or "" if all are sending.

        The first candidate gets the oldest that is free, and another after each failure of a link or of its sender.
        """
        busy = {transfer.sender for transfer in self.transfers.values()}
        free = [member for member in self.members if member not in busy]
        setback = self.get_setback(candidate)
        needs_another = setback.is_link or setback.reason == NO_MEMORY
        turn = [*self.candidates, candidate].index(candidate) + (setback.times if needs_another else 0)
        return free[turn % len(free)] if free else ""

    def apply(self, event: Event) -> "Job":
        """Return the job after `event`. One that is outdated, or whose sender may not post it, changes nothing."""
        match event:
            case Snapshot():
                return parse_job(event.job)
            case Hello():
                return replace(self, roster=self.roster | {event.site: event.id})
            case Forget():
                return self._forget(event.site)
            case Cancel():
                receivers = [site for site, transfer in self.transfers.items() if transfer.name == event.transfer]
                return self._remove(dict.fromkeys(receivers, event.reason), is_link=event.is_link)
            case Answer():
                return replace(self, polls=add_answer(self.polls, event, self.participants))
            case Close() if event.topic in self.polls:
                return replace(self, polls=self.polls | {event.topic: self.polls[event.topic]._replace(is_closed=True)})
            case Note() if event.site in self.participants:
                return replace(self, notes=add_note(self.notes, event))
            # A newcomer has checked its links to the members of one group, and must check them again for the next.
            case Request(group=self.group) if self._is_newcomer(event.site):
                link = {"round_trip": event.round_trip, "connections": float(event.connections)}
                return replace(self, candidates=self.candidates | {event.site: link})
            case Admit(group=self.group) if self._is_newcomer(event.site):
                return self._admit(event)
            # The others count only in the attempt that their sender knew, so a commit and a drop exclude each other.
            case Arrive(attempt=self.attempt) if event.site in self.members:
                choice = (event.choice or "") if event.site == self.members[0] else self.choice
                arrivals = self.arrivals | {event.site: event.arrival}
                return replace(self, arrivals=arrivals, choice=choice)._commit_if_complete()
            case Vote(attempt=self.attempt) if event.site in self.members:
                return replace(self, votes=sorted({*self.votes, event.site}))._commit_if_complete()
            case Call(attempt=self.attempt) if event.site in self.arrivals:
                return replace(self, due_step=self.arrivals[event.site].step)
            case Claim(attempt=self.attempt):
                job = replace(parse_job(event.job), transfers={}, candidates={}, due_step=0, roster=self.roster)
                return job._include_link(event)._retry(event)
            case Resume(attempt=self.attempt):
                return replace(self, expected=0)
            case Drop(attempt=self.attempt):
                return self._drop(event)
            case Enter(attempt=self.attempt) if not self._has_namesake(event.site):
                # The other candidates have yet to show that they reach the new member.
                job = replace(self, members=[*self.members, event.site], candidates={})
                job = replace(job, transfers=_without(self.transfers, event.site))
                return job._include_link(event)._retry(event)
        return self

    def _is_newcomer(self, site: str) -> bool:
        return site not in self.transfers and site not in self.members

    def _forget(self, site: str) -> "Job":
        return replace(
            self,
            roster=_without(self.roster, site),
            candidates=_without(self.candidates, site),
            transfers=_without(self.transfers, site),
        )

    def _admit(self, event: Admit) -> "Job":
        site = event.site
        # A sender holds a copy of the state and a backlog for its receiver, so it serves one at a time.
        is_busy = any(transfer.sender == event.sender for transfer in self.transfers.values())
        if is_busy or event.sender not in self.members or site not in self.candidates:
            return self
        if self._has_namesake(site):
            return self
        link = self.candidates[site]
        round_trip = max(self.round_trip, link["round_trip"])
        connections = max(self.connections, int(link["connections"]))
        transfer = Transfer(event.transfer, event.sender, event.size, round_trip, connections)
        return replace(self, transfers=self.transfers | {site: transfer}, candidates=_without(self.candidates, site))

    def _drop(self, event: Drop) -> "Job":
        reasons = {member: event.sites[member] for member in self.members if member in event.sites}
        is_link = bool(event.is_link)
        failures = self.failures + 1
        if reasons or is_link:  # Only failures without a known cause lead to the removal of a suspect.
            failures = 0
        return replace(self._remove(reasons, is_link=is_link), failures=failures)._retry(event)

    def _has_namesake(self, site: str) -> bool:
        return get_name(site) in map(get_name, self.members)

    def _remove(self, reasons: dict[str, str], *, is_link: bool) -> "Job":
        """Return the job without the members and the receivers in `reasons`, and without their transfers."""
        setbacks = dict(self.setbacks)
        for site, reason in reasons.items():
            times = setbacks.pop(get_name(site), Setback()).times
            setbacks[get_name(site)] = Setback(times + 1, reason, is_link)
        return replace(
            self,
            members=[member for member in self.members if member not in reasons],
            transfers={site: each for site, each in self.transfers.items() if not reasons.keys() & {site, each.sender}},
            setbacks=dict(list(setbacks.items())[-_MAX_SETBACKS:]),
            dropped=self.dropped | reasons,
        )

    def _include_link(self, event: LinkEvent) -> "Job":
        """Return the job with connections that also suit the link of the sender of `event`."""
        round_trip = max(self.round_trip, event.round_trip)
        return replace(self, round_trip=round_trip, connections=max(self.connections, event.connections))

    def _retry(self, event: Event) -> "Job":
        """Return a copy of the job in which the current synchronization round starts over, because of the log `event`.

        The new attempt takes the ID of `event`. It uses new connections, so that no message of the old attempt arrives.
        """
        return replace(self, attempt=event.id, group=event.id, arrivals={}, votes=[])

    def _commit_if_complete(self) -> "Job":
        if self.list_absent() or len(self.votes) < len(self.members):
            return self
        arrivals = [self.arrivals[member] for member in self.members]
        weights = weigh_updates(arrivals, self.get_norm(arrivals[0]))
        accepted = [arrival for arrival, weight in zip(arrivals, weights, strict=True) if weight]
        by_site = dict(zip(self.members, weights, strict=True))
        messages = dict(zip(self.members, arrivals, strict=True))
        has_newcomer = bool(self.transfers)
        last = Commit(
            self.attempt, arrivals[0].step, by_site, self.dropped, messages, self.choice, has_newcomer, self.splits
        )
        contributions = {get_name(site): last.arrivals[site] for site in last.contributors}
        origin, number, history = self.position
        digest = zlib.crc32(json.dumps(last).encode(), history % (1 << HASH_BITS))
        is_finished = arrivals[0].phase == CLOSING
        names = set(map(get_name, self.members))
        # The relay sends the whole job after each round, so a note stays only until all sites have trained with it.
        may_lack_notes = bool(self.transfers or self.candidates) or not all(map(has_all_steps, arrivals))
        return replace(
            self,
            attempt=f"{self.group}.{number + 1}",
            position=Position(origin, number + 1, len(self.members) << HASH_BITS | digest),
            members=[] if is_finished else self.members,
            last=last,
            is_finished=is_finished,
            norm=remember_norm(self.get_norm(arrivals[0]), accepted),
            expected=0,
            awaited=[],
            lost_rounds=0,
            failures=0,
            dropped={},
            setbacks={name: setback for name, setback in self.setbacks.items() if name not in names},
            transfers={} if is_finished else self.transfers,
            efforts=self.efforts if is_finished else add_round(self.efforts, contributions),
            due_step=0,
            arrivals={},
            votes=[],
            polls={topic: poll for topic, poll in self.polls.items() if poll.step >= last.step},
            notes={topic: note for topic, note in self.notes.items() if may_lack_notes or note.step >= last.step},
        )


def _without(entries: dict[str, Any], key: str) -> dict[str, Any]:
    return {name: value for name, value in entries.items() if name != key}


def parse_commit(values: Sequence[Any]) -> Commit:
    """Return the commit with these `values`, after a round trip through JSON."""
    commit = Commit(*values)
    return commit._replace(arrivals={site: parse_arrival(each) for site, each in commit.arrivals.items()})


def parse_job(content: dict[str, Any]) -> Job:
    """Return the job whose `Job.to_json` is `content`, after a round trip through JSON."""
    job = Job(**content)
    job.position = Position(*map(int, job.position))
    job.origin = Origin(*job.origin)
    job.last = job.last and parse_commit(job.last)
    job.transfers = {site: Transfer(*values) for site, values in job.transfers.items()}
    job.polls = {topic: Poll(*values) for topic, values in job.polls.items()}
    job.notes = {topic: Noted(*values) for topic, values in job.notes.items()}
    job.efforts = {name: Effort(*values) for name, values in job.efforts.items()}
    job.setbacks = {name: Setback(*values) for name, values in job.setbacks.items()}
    job.arrivals = {member: parse_arrival(values) for member, values in job.arrivals.items()}
    return job
