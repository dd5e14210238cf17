"""The messages that sites send to the relay, their limits, and their parsers, which trust nothing.

A control connection carries JSON text. A site sends objects with one of these "type"s:

    beat       its "status", which includes the "time" that the answer echoes
    event      an "event" of log/events.py, which takes effect once "size" processes of the site have sent it
    settings   the "digest" and the "text" of a job's definition, and its version of the "protocol"
    bye        nothing: the process leaves

The relay answers each beat with the other sites' beats, and sends the job whenever that changes. A lane begins with
an HTTP request, and then carries frames, each with a `FrameHeader`. The relay reads only that, and forwards the frame.
"""

import json
import re
import struct
from collections.abc import Callable
from functools import cache
from types import UnionType
from typing import Any, ClassVar, NamedTuple, get_args, get_origin, get_type_hints

from anabranch.sites.log.events import PROTOCOL, SITE_EVENTS, JobJson
from anabranch.sites.log.job import MAX_SITE_SIZE, SITE_NAME, Job

CONTROL_PATH = "/v1/control"
LANE_PATH = "/v1/lane"
ECHO_PATH = "/v1/echo"
FILES_PATH = "/v1/files"
FINALS_PATH = "/v1/finals"
TICKET_PATH = "/v1/ticket"
STATUS_PATH = "/status.json"
HEALTH_PATH = "/healthz"

REFUSAL = "Anabranch-Refusal"
"""Name of the HTTP header that gives the reason for a refusal: one of `REFUSALS`."""

REFUSALS = {
    "unknown": "the coordinator does not know this token",
    "revoked": "this token was revoked",
    "read-only": "this token can only read the status",
    "name": "this token belongs to a site with another name",
    "malformed": "the coordinator cannot understand this site, which may be of another release",
    "full": "the coordinator has reached its limit of connections",
    "keys": "the coordinator cannot read its record of this token, which another user may have written",
    "no-offer": "the coordinator offers no command and no files",
    "stale": "the members of the job have changed",
}

MAX_TEXT_BYTES = 4 << 20
"""The size of the largest message on a control connection, which is one with a definition."""

MAX_STATUS_BYTES = 4 << 10
MAX_PART_BYTES = 256 << 10
"""The largest payload of a frame."""

MAX_LANES = 64

DATA, CREDIT, SIGNAL = range(3)
"""The kinds of frames."""

_HEADER = struct.Struct("<BHHIQI")  # the fields of a `FrameHeader`, and the size of the payload
HEADER_BYTES = _HEADER.size
MAX_FRAME_BYTES = HEADER_BYTES + MAX_PART_BYTES

_MAX_STRING = 1000
_PROCESS = re.compile(rf"({SITE_NAME.pattern})#[0-9a-f]{{1,32}}h?(?:[sx][1-9][0-9]{{0,3}})?#(0|[1-9][0-9]{{0,3}})")
_Scalar = str | float | bool | None
_SITE_EVENTS = {each.kind: each for each in SITE_EVENTS}


class Malformed(ValueError):
    """A message that breaks the rules of the relay. Its connection is closed."""


class FrameHeader(NamedTuple):
    """The start of a frame from the site with the index `source` to that with the index `target`.

    Frames with one `tag` form a stream. A `DATA` frame is its part with that `number`. A `CREDIT` frame tells the
    stream's sender for how many parts there is a place.
    """

    kind: int
    source: int
    target: int
    tag: int
    number: int

    def pack(self, payload: bytes | memoryview = b"") -> bytes:
        """Return the frame with this header and that `payload`."""
        return _HEADER.pack(*self, len(payload)) + payload


SIGNAL_FRAME = FrameHeader(SIGNAL, 0, 0, 0, 0).pack()
"""The frame that a site sends first in a lane and when idle, and that the relay sends once all sites have connected."""


def measure_frame(start: bytes | memoryview) -> int:
    """Return the size of the frame whose header is at the `start`, or raise `Malformed`."""
    size: int = HEADER_BYTES + _HEADER.unpack_from(start)[-1]
    if size > MAX_FRAME_BYTES:
        raise Malformed(f"a frame of {size:,} bytes")
    return size


def parse_frame(frame: bytes | memoryview, sites: int) -> FrameHeader:
    """Return the header of a `frame` between two of that number of `sites`, or raise `Malformed`."""
    if len(frame) < HEADER_BYTES or len(frame) != measure_frame(frame):
        raise Malformed(f"a frame of {len(frame):,} bytes")
    header = FrameHeader(*_HEADER.unpack_from(frame)[:-1])
    if header.kind not in (DATA, CREDIT) or (header.kind == CREDIT and len(frame) > HEADER_BYTES):
        raise Malformed("a frame of an unknown kind")
    if header.source == header.target or max(header.source, header.target) >= sites:
        raise Malformed("a frame between unknown sites")
    return header


def parse_process(text: str) -> str:
    """Return the name in the ID of a process, NAME#TOKEN#RANK, or raise `Malformed`."""
    match = _PROCESS.fullmatch(text)
    if not match or int(match[2]) >= MAX_SITE_SIZE:
        raise Malformed("an invalid ID of a process")
    return match[1]


def parse_message(text: str) -> dict[str, Any]:
    """Return a site's control message, whose fields all have the expected types, or raise `Malformed`."""
    try:
        message = json.loads(text)
    except (ValueError, RecursionError):
        raise Malformed("a message that is not JSON") from None
    match message:
        case {"type": "beat", "status": dict(status)}:
            is_valid = len(text) <= MAX_STATUS_BYTES and _fits(status, dict[str, _Scalar | list[_Scalar]])
        case {"type": "event", "event": {"kind": str(kind), **fields}, "size": int(size)} if kind in _SITE_EVENTS:
            content: Any = fields
            is_valid = 1 <= size <= MAX_SITE_SIZE and _has_fields(content, _get_fields(_SITE_EVENTS[kind]))
        case {"type": "settings", "digest": digest, "text": str()}:
            if message.get("protocol") != PROTOCOL:
                raise Malformed(f"another version of the protocol than {PROTOCOL}")
            is_valid = _fits(digest, str)
        case {"type": "bye"}:
            is_valid = True
        case _:
            is_valid = False
    if not is_valid:
        raise Malformed("a message of an unknown form")
    return dict(message)


@cache
def _get_fields(kind: type) -> dict[str, Any]:
    return {name: hint for name, hint in get_type_hints(kind).items() if get_origin(hint) is not ClassVar}


def _has_fields(content: dict[str, Any], fields: dict[str, Any]) -> bool:
    return content.keys() <= fields.keys() and all(_fits(content.get(name), hint) for name, hint in fields.items())


def _fits(value: Any, hint: Any) -> bool:
    """Return whether the JSON `value` has the type `hint`, and a size that is safe to compute with."""
    return _make_check(hint)(value)


@cache
def _make_check(hint: Any) -> Callable[[Any], bool]:
    """Return `_fits` for one `hint`. Inspecting that again for each message would take much of the relay's time."""
    origin = get_origin(hint)
    checks = list(map(_make_check, get_args(hint)))
    if origin is UnionType:
        return lambda value: any(check(value) for check in checks)
    if origin is list:
        return lambda value: type(value) is list and all(map(checks[0], value))
    if origin is dict:
        return lambda value: type(value) is dict and all(map(checks[0], value)) and all(map(checks[1], value.values()))
    if hint is JobJson:
        return lambda value: type(value) is dict and _has_fields(value, _get_fields(Job))
    if issubclass(hint, tuple):
        hints = _get_fields(hint).values()
        return lambda value: type(value) is list and len(value) == len(hints) and all(map(_fits, value, hints))
    if hint is float:
        return lambda value: type(value) in (int, float) and abs(value) < 1e300
    if hint is int:
        return lambda value: type(value) is int and abs(value) < 1 << 63
    return lambda value: type(value) is hint and (hint is not str or len(value) <= _MAX_STRING)
