"""The relay's part as the store of a job: it puts the sites' events in order, and passes their heartbeats on.

This module does no input or output. The server hands it the messages of each `Session`, and sends what it returns.
"""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

from anabranch.sites.log.debug import enable_if_requested, trace, trace_job
from anabranch.sites.log.events import (
    PROTOCOL,
    Admit,
    Answer,
    Arrive,
    Claim,
    Drop,
    Enter,
    Event,
    Forget,
    Hello,
    Note,
    Request,
    Vote,
    identify_site_event,
    parse_event,
)
from anabranch.sites.log.heartbeats import (
    Heartbeat,
    SiteStatus,
    choose_beat_seconds,
    compute_slack,
    get_rank,
    list_watched,
)
from anabranch.sites.log.job import Job, get_site, get_size, make_token
from anabranch.sites.transport.relay.messages import Malformed, parse_message

EXITED = "its process exited"

_RELAY = "relay"  # in place of the ID of a process

# With this limit on what sites can add to a job, it stays so small that they can restore it in one message.
_MAX_JOB_BYTES = 256 << 10
_GROWING = (Claim, Enter, Admit, Request, Answer, Note)
_MAX_TALLIES = 16
_ABSENT_SECONDS = 3.0  # after which a site without a connection is forgotten, unless it is a member
_SILENT_SECONDS = 10.0  # the same for one whose connection is open, unless its own timeout is longer
_encode = json.JSONEncoder(separators=(",", ":")).encode


@dataclass(eq=False)
class Session:
    """The control connection of the process with the ID `process`.

    Attributes:
        wake: Function that makes the server send the result of `Hub.make_answer`.
        abort: Function that closes the connection.
        definitions: The texts that the process has sent, by ID: its own definition, and that of the job. Only a
            site's first process sends more than the IDs.
        asked_at: The process's own time in its last heartbeat, until that has been answered.
        sent_job: The job that the process knows, or None before the first answer.
        sent_digest: The ID of the job's definition, once the process has its text.
    """

    process: str
    wake: Callable[[], None]
    abort: Callable[[], None]
    definitions: dict[str, str] = field(default_factory=dict)
    asked_at: float | None = None
    sent_job: Job | None = None
    sent_digest: str = ""


@dataclass
class _Site:
    """The hub's record of a site, beside that in the job.

    Attributes:
        tallies: The ranks that have sent each of the events for which all of the site's processes are needed.
        ending: Why the site is certain not to return, or "".
    """

    tallies: dict[bytes, set[int]] = field(default_factory=dict)
    ending: str = ""


class Hub:
    """The state of the job at a relay. `on_change` is called with each new state.

    Attributes:
        job: The job. Treat it as immutable.
        heartbeats: The heartbeats of all processes.
        suspect: The ID of the site whose lanes have last failed, or "".
        slowdown: The factor by which the heartbeats are rarer, because the relay is overloaded.
    """

    def __init__(self, on_change: Callable[[Job], None] = lambda _: None) -> None:
        enable_if_requested()
        self.job = Job()
        self.heartbeats: dict[str, Heartbeat] = {}
        self.suspect = ""
        self.slowdown = 1
        self._slack = 0.0
        self._encoded_job: tuple[Job | None, str] = (None, "")
        self._on_change = on_change
        self._sessions: dict[str, Session] = {}
        self._sites: dict[str, _Site] = {}
        # The statuses as they were sent, so that sites of a later release get fields that this one does not know.
        self._beats: dict[str, str] = {}
        self._definitions = dict[str, str]()
        self._ticked_at = time.monotonic()

    def connect(self, session: Session) -> None:
        """Add a `session`, which replaces any other of its process."""
        if earlier := self._sessions.get(session.process):
            earlier.abort()
        self._sessions[session.process] = session
        self._sites.setdefault(get_site(session.process), _Site()).ending = ""
        self.heartbeats.setdefault(session.process, Heartbeat(silence=-self._slack))

    def disconnect(self, session: Session) -> None:
        """Remove a `session` whose connection has ended. Its process may still connect again."""
        if self._sessions.get(session.process) is session:
            self.find_definition()  # This may be the last session that has it.
            del self._sessions[session.process]

    def receive(self, session: Session, text: str) -> bool:
        """Act on a message of `session`, and return whether its connection should stay open.

        Raise `Malformed` if the message is invalid, or speaks for another site.
        """
        message = parse_message(text)
        site = get_site(session.process)
        if self._sessions.get(session.process) is not session:
            return False
        if message["type"] == "beat":
            status = SiteStatus.from_json(message["status"])
            self.heartbeats[session.process].renew(status, self._slack)
            self._beats[session.process] = _encode({session.process: message["status"]})[1:-1]
            session.asked_at = status.time
            session.wake()
            if site not in self.job.roster and get_rank(session.process) == 0 and not self._sites[site].ending:
                self._apply(Hello(site=site, id=make_token()))
        elif message["type"] == "event":
            event = parse_event(message["event"])
            if event.author not in (None, site):
                raise Malformed("an event in the name of another site")
            if self._count(event, session.process) >= message["size"]:
                self._apply(event)
        elif message["type"] == "settings":
            session.definitions = dict([*list(session.definitions.items())[-1:], (message["digest"], message["text"])])
        else:
            self._sites[site].ending = EXITED
        return bool(message["type"] != "bye")

    def make_answer(self, session: Session) -> str:
        """Return the message with all that is new for `session`, or "" if there is nothing to send."""
        job = self.job
        answer: dict[str, Any] = {}
        encoded = []  # entries that many sessions get, and that are encoded only once
        if session.asked_at is None and session.sent_job is None:  # The first answer also gives the round trip.
            return ""
        if session.sent_job is not job:
            session.sent_job = job
            if self._encoded_job[0] is not job:
                self._encoded_job = (job, _encode(job.to_json()))
            encoded.append(f'"job":{self._encoded_job[1]}')
            answer["protocol"] = PROTOCOL
        if session.sent_digest != job.definition and (text := self.find_definition()):
            session.sent_digest = job.definition
            if job.definition not in session.definitions:
                answer["settings"] = (job.definition, text)
        if session.asked_at is not None:
            sites = list(dict.fromkeys([*job.roster, *job.members]))
            # A process that has not been here since a restart is not absent, and gets its whole timeout to return.
            watched = list_watched(session.process, sites)
            known = [process for process in watched if process in self._beats]
            answer["echo"] = session.asked_at
            answer["slowdown"] = self.slowdown
            encoded.append('"beats":{' + ",".join(self._beats[process] for process in known) + "}")
            answer["absent"] = [get_site(process) for process in known if process not in self._sessions]
            answer["endings"] = {site: each.ending for site, each in self._sites.items() if each.ending}
            answer["suspect"] = self.suspect
            session.asked_at = None
        return ",".join([_encode(answer)[:-1], *encoded]) + "}" if answer else ""

    def expel(self, site: str, reason: str) -> None:
        """Remove the site with the ID `site` from the job at once."""
        self._sites.setdefault(site, _Site()).ending = reason
        if site in self.job.members:
            self._apply(Drop(attempt=self.job.attempt, sites={site: reason}, id=make_token()))
        self._apply(Forget(site=site))

    def excuse(self, count: int) -> None:
        """Let a job that has been started begin without `count` of the sites for which it waits."""
        if self.job.attempt and self.job.excused < count:
            self.job = replace(self.job, excused=count)  # The sites get it with the answers to their heartbeats.
            self._on_change(self.job)

    def tick(self) -> None:
        """Advance the silence of the heartbeats, and forget the sites that have gone. Call this regularly."""
        now = time.monotonic()
        elapsed = min(now - self._ticked_at, 1.0)  # A pause of this process says nothing about the sites.
        self._ticked_at = now
        self._slack = compute_slack(choose_beat_seconds(self.list_sizes(), self.slowdown))
        for process in [f"{site}#0" for site in self.job.members]:
            self.heartbeats.setdefault(process, Heartbeat())  # A restored job names sites that have not connected.
        for heartbeat in self.heartbeats.values():
            heartbeat.silence += elapsed
        for site in [*self.job.roster, *self.job.candidates]:
            if site not in self.job.members and self._has_gone(site):
                self._apply(Forget(site=site))
        present = {*self.job.members, *self.job.roster, *map(get_site, self._sessions)}
        self._sites = {site: each for site, each in self._sites.items() if site in present}
        self.heartbeats = {process: each for process, each in self.heartbeats.items() if get_site(process) in present}
        self._beats = {process: each for process, each in self._beats.items() if process in self.heartbeats}

    def list_sizes(self) -> list[int]:
        """Return the number of processes of each site that is here."""
        return list(map(get_size, self._sites))

    def list_departed(self) -> list[str]:
        """Return the IDs of the members that have exited or lost their connection, and have not been dropped yet.

        Only another site can drop them, so the last members of a job stay in it until a site returns.
        """
        return [site for site in self.job.members if self._has_departed(site)]

    def find_definition(self) -> str | None:
        """Return the text of the job's definition, if any process has sent it."""
        digest = self.job.definition
        for texts in chain([self._definitions], (session.definitions for session in self._sessions.values())):
            if texts.get(digest):
                self._definitions = {digest: texts[digest]}  # It must outlast the job's sites.
                return texts[digest]
        return None

    def _has_departed(self, site: str) -> bool:
        if self._sites.get(site, _Site()).ending:
            return True
        process = f"{site}#0"
        heartbeat = self.heartbeats.get(process, Heartbeat())
        # A site that has not been here since a restart may be about to connect.
        return heartbeat.beats > 0 and process not in self._sessions and heartbeat.silence > _ABSENT_SECONDS

    def _has_gone(self, site: str) -> bool:
        if (heartbeat := self.heartbeats.get(f"{site}#0")) is None or self._sites.get(site, _Site()).ending:
            return True
        if f"{site}#0" not in self._sessions:
            return heartbeat.silence > _ABSENT_SECONDS
        return heartbeat.silence > max(_SILENT_SECONDS, heartbeat.status.timeout or 0)

    def _count(self, event: Event, process: str) -> int:
        """Add `process` to those of its site that have sent `event`, and return their number."""
        tallies = self._sites[get_site(process)].tallies
        key = identify_site_event(event)
        ranks = tallies.pop(key, set())
        ranks.add(get_rank(process))
        tallies[key] = ranks
        if len(tallies) > _MAX_TALLIES:
            del tallies[next(iter(tallies))]
        return len(ranks)

    def _apply(self, event: Event) -> None:
        job = self.job.apply(event)
        if job == self.job:
            trace(_RELAY, "ignores %r", event)
            return
        if isinstance(event, _GROWING) and len(job.to_log()) > max(_MAX_JOB_BYTES, len(self.job.to_log())):
            raise Malformed("an event that makes the job too large")
        trace(_RELAY, "applies %r", event)
        trace_job(_RELAY, job)
        # Nobody waits for a single arrival or vote, so those travel with the next answer to a heartbeat.
        is_urgent = job.attempt != self.job.attempt or not isinstance(event, Arrive | Vote)
        self.job = job
        self._on_change(job)
        for session in self._sessions.values() if is_urgent else ():
            session.wake()
