"""The events of a job's log, and the form in which they are sent. `Job.apply` gives each one its effect.

Most events name the `attempt` or the `group` of connections that their sender knew, and are ignored in any other. So it
is safe to post one twice. The log speaks only of sites, so its size does not depend on the number of their processes.

`Job.apply` reads every field, unless the field's description names another reader.
"""

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, NewType

from anabranch.sites.log.verdicts import Arrival, parse_arrival

PROTOCOL = 10
"""The version of the protocol. Sites and relays with different versions refuse each other."""

# Sites compare the reasons that others have sent with these texts, so they are part of the protocol.
TOO_SLOW = "it cannot catch up with the rounds, which takes more than"
"""The start of the reason for which a transfer ends if the link is too slow. The bandwidth follows."""
OTHER_DATA = "it had other data in the checkpoint from which the job has resumed"
"""The reason for which a member turns a new site away, which may have been meant to begin another job."""
NO_MEMORY = "the member that should send it the state lacks the memory for a copy"
"""The reason for which a member turns a newcomer away, which another member or a later try may serve."""
OTHER_STATE = "it holds another state"
"""The reason with which a member drops itself, because its state is not the job's."""

JobJson = NewType("JobJson", dict[str, Any])
"""The result of `Job.to_json`."""


@dataclass(frozen=True, kw_only=True)
class Event:
    """An entry of a job's log. `kind` names its class in JSON.

    Attributes:
        id: A random ID, which the client adds to each copy that it sends. It names the attempt that the event begins.
    """

    kind: ClassVar[str]
    id: str = field(default="", repr=False)

    @property
    def author(self) -> str | None:
        """The ID of the only site that may send this event, or None if any may. The relay checks it."""
        return None

    def to_json(self) -> dict[str, Any]:
        """Return the event as it is sent, without the fields that are not set."""
        content = {name: value for name, value in vars(self).items() if value is not None}
        if not self.id:
            del content["id"]
        return {"kind": self.kind} | content


@dataclass(frozen=True, kw_only=True)
class _SiteEvent(Event):
    """An event that speaks for the `site` with that ID."""

    site: str

    @property
    def author(self) -> str:
        return self.site


@dataclass(frozen=True, kw_only=True)
class LinkEvent(Event):
    """An event that describes its sender's link, from which all members choose the same number of connections.

    Attributes:
        round_trip: Seconds in which the coordinator answers the sender.
        connections: The number of connections to each peer that the sender's user has asked for, or 0.
    """

    round_trip: float = 0.0
    connections: int = 0


# The roster of the sites that have heartbeats.


@dataclass(frozen=True, kw_only=True)
class Hello(Event):
    """Makes the others read the heartbeats of `site`. `StoreClient` posts it, or the relay's `Hub`.

    Attributes:
        replaces: The ID of the site's earlier hello, if its processes must count their common events again. Only
            `identify_event` reads it, so that this hello does not pass for a repetition.
    """

    kind = "hello"
    site: str
    replaces: str | None = None


@dataclass(frozen=True, kw_only=True)
class Forget(Event):
    """Removes a failed `site` that is not a member from the roster. `Peers` posts it, or the relay's `Hub`."""

    kind = "forget"
    site: str


# A round.


@dataclass(frozen=True, kw_only=True)
class Arrive(_SiteEvent):
    """Says at which step a member is ready to exchange, and how large its update is. `RoundProtocol` posts it.

    Attributes:
        choice: The strategy's settings for the following rounds, as JSON. Only the oldest member's count.
    """

    kind = "arrive"
    attempt: str
    arrival: Arrival
    choice: str | None = None


@dataclass(frozen=True, kw_only=True)
class Vote(_SiteEvent):
    """Says that all processes of a member have the mean. The last one commits the round. `RoundProtocol` posts it."""

    kind = "vote"
    attempt: str


@dataclass(frozen=True, kw_only=True)
class Call(_SiteEvent):
    """Has the other members end their round at the step of `site`. `EvictionPolicy` posts it after the deadline."""

    kind = "call"
    attempt: str


@dataclass(frozen=True, kw_only=True)
class Drop(Event):
    """Removes members, and begins another attempt. `EvictionPolicy`, `RoundProtocol`, `Admission` and `Hub` post it.

    Attributes:
        sites: The reason for each member to remove, by ID. If there is none, the round is only repeated.
        is_link: Whether the cause is a failed link, and not a failed site. Not set means False.
    """

    kind = "drop"
    attempt: str
    sites: dict[str, str]
    is_link: bool | None = None


# A poll.


@dataclass(frozen=True, kw_only=True)
class Answer(_SiteEvent):
    """Adds a site's `values` to the poll on `topic` at `step`. They are numbers as text. `Polling` posts it."""

    kind = "answer"
    topic: str
    step: int
    values: dict[str, str]


@dataclass(frozen=True, kw_only=True)
class Close(Event):
    """Ends the poll on `topic` without the sites that have not answered. `Polling` posts it."""

    kind = "close"
    topic: str


@dataclass(frozen=True, kw_only=True)
class Note(_SiteEvent):
    """Gives all sites a text on `topic`, in short `pieces`, for the steps after `step`. `Polling` posts it."""

    kind = "note"
    topic: str
    step: int
    pieces: list[str]


# A newcomer.


@dataclass(frozen=True, kw_only=True)
class Request(_SiteEvent, LinkEvent):
    """Makes a newcomer that reaches all members a candidate for a transfer. Its `Admission` posts it.

    Attributes:
        turn: How often the site has been removed. Only `identify_event` reads it, so that all processes of the site
            must ask again after a transfer has failed.
    """

    kind = "request"
    group: str
    turn: int = 0


@dataclass(frozen=True, kw_only=True)
class Admit(Event):
    """Begins a transfer from the member `sender` to the candidate `site`. The member's `StateSender` posts it.

    `Admission` posts it together with a `Cancel`, to give a candidate the reason for which it is turned away.

    Attributes:
        transfer: The name of the transfer.
        size: The bytes of the state in the sender's first process.
    """

    kind = "admit"
    group: str
    site: str
    sender: str
    transfer: str
    size: int

    @property
    def author(self) -> str:
        return self.sender


@dataclass(frozen=True, kw_only=True)
class Cancel(Event):
    """Ends the `transfer` with that name for a `reason`. Either end posts it, with `post_cancel`.

    Attributes:
        is_link: Whether the cause is a failed link, after which another member sends.
    """

    kind = "cancel"
    transfer: str
    reason: str
    is_link: bool


@dataclass(frozen=True, kw_only=True)
class Enter(_SiteEvent, LinkEvent):
    """Makes a site that holds the job's state a member, and begins another attempt. Its `Admission` posts it."""

    kind = "enter"
    attempt: str


# The whole job.


@dataclass(frozen=True, kw_only=True)
class Claim(LinkEvent):
    """Replaces the job with `job`. `Admission` posts it to start or resume a job, or to restore it to the store."""

    kind = "claim"
    attempt: str
    job: JobJson = field(repr=False)


@dataclass(frozen=True, kw_only=True)
class Resume(Event):
    """Ends a resumed job's wait for sites that may hold a newer state. A member's `Admission` posts it."""

    kind = "resume"
    attempt: str


@dataclass(frozen=True, kw_only=True)
class Snapshot(Event):
    """Stands for all the events that have led to `job`. `StoreClient` replaces a long log with it."""

    kind = "snapshot"
    job: JobJson = field(repr=False)


SITE_EVENTS = (Arrive, Vote, Call, Drop, Answer, Close, Note, Request, Admit, Cancel, Enter, Claim, Resume)
"""The events that a site may send to the relay, which keeps the roster itself and needs no snapshot."""

_KINDS: dict[str, type[Event]] = {each.kind: each for each in (*SITE_EVENTS, Hello, Forget, Snapshot)}
_PARSERS: dict[object, Callable[[Any], Any]] = {
    str: str,
    str | None: str,
    int: int,
    float: float,
    bool: bool,
    bool | None: bool,
    dict[str, str]: lambda reasons: {site: str(reason) for site, reason in reasons.items()},
    list[str]: lambda pieces: list(map(str, pieces)),
    Arrival: parse_arrival,
    JobJson: dict,
}


def parse_event(content: Mapping[str, Any]) -> Event:
    """Return the event whose `to_json` is `content`. Keys that it does not have are ignored.

    Raises:
        LookupError, TypeError, ValueError, AttributeError, ArithmeticError: `content` is not an event.
    """
    kind = _KINDS[content["kind"]]
    present = [each for each in fields(kind) if content.get(each.name) is not None]
    return kind(**{each.name: _PARSERS[each.type](content[each.name]) for each in present})


def encode(content: Mapping[str, Any]) -> bytes:
    """Return `content` as one line of JSON, the form in which an event is appended to the job's log."""
    return json.dumps(content, separators=(",", ":")).encode() + b"\n"


def identify_event(event: Event) -> bytes:
    """Return a key that is equal for an event and for its repetitions by the same process."""
    return _encode_without(event, ("id", "round_trip"))


def identify_site_event(event: Event) -> bytes:
    """Return a key that is equal for the copies of an event that the processes of one site send."""
    return _encode_without(event, ("id", "round_trip", "connections", "job"))


def _encode_without(event: Event, names: Collection[str]) -> bytes:
    return encode({name: value for name, value in event.to_json().items() if name not in names})
