"""The heartbeats by which the processes of a job show that they are alive, and what they are doing."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import lru_cache
from typing import Any

from anabranch.sites.log.job import Position, get_site, get_size

BEAT_SECONDS = 0.1
"""The time between two heartbeats of a process in a small job."""

MAX_PROMPT_BEAT_SECONDS = 0.4
"""The longest time between two heartbeats at which a process that misses one still counts as live."""

EVALUATES = "evaluates"
"""The activity of a site for which the others wait however long it takes."""

_BEATS_PER_SECOND = 300  # of all processes together. Each costs a slow core nearly a millisecond.
_SITES_READ_PER_SECOND = 80  # by one process, whose training cannot use the interpreter meanwhile
_STATUSES_PER_BEAT = 12  # Passing on this number costs the coordinator as much as receiving one.


def choose_beat_seconds(sizes: Collection[int], slowdown: float = 1) -> float:
    """Return the least time between two heartbeats in a job whose sites have these numbers of processes.

    `slowdown` is the factor that an overloaded coordinator has asked for.
    """
    statuses = sum((2 * number + 1) * size for number, size in enumerate(sorted(sizes)))  # the larger of each pair
    for_coordinator = (sum(sizes) + statuses / _STATUSES_PER_BEAT) / _BEATS_PER_SECOND
    for_readers = min(len(sizes) / _SITES_READ_PER_SECOND, MAX_PROMPT_BEAT_SECONDS)
    return slowdown * max(BEAT_SECONDS, for_coordinator, for_readers)


def compute_slack(beat_seconds: float) -> float:
    """Return how much longer any silence may last, because heartbeats are both sent and read that rarely."""
    return 2.5 * max(0.0, beat_seconds - MAX_PROMPT_BEAT_SECONDS)


@dataclass(frozen=True, kw_only=True)
class SiteStatus:
    """The content of one process's heartbeat. A field that is None has not been reported, which is not the same as 0.

    Each description names the field's writer, and after the arrow its readers. Besides those, `JobMonitor` displays
    some of the fields that decide something.
    """

    # Whether the process is alive.

    time: float | None = None
    """Its own clock, by which two heartbeats always differ. `JobClient` -> `JobClient`, `Hub`."""
    timeout: float | None = None
    """Seconds of silence after which it may count as failed. `JobClient` -> `JobClient`, `Hub`."""
    finished: bool | None = None
    """Whether it has ended its training. `RoundProtocol` -> `RoundProtocol`, `BasePeers`, `Admission`."""

    # The state that it holds.

    settings: str | None = None
    """The hash of its shared settings. `Admission` -> `BasePeers`, `Lobby`."""
    position: Position | None = None
    """The identifier of its training state. `Admission`, `Lobby` -> `Admission`, `Lobby`."""
    rollbacks: str | None = None
    """The history of that state's rollbacks. `Admission`, `Lobby` -> `Admission`, `Lobby`."""
    defines: bool | None = None
    """For a site that has yet to build its model, whether it may define the job. `Lobby` -> `Lobby`."""
    waits: bool | None = None
    """Whether it waits outside the job. `Admission` -> `Lobby`."""
    is_trained: bool | None = None
    """Whether it has trained, or has loaded a saved state. `Admission`, `Membership` -> `Admission`."""
    is_provisional: bool | None = None
    """Whether it may still load a saved state. `Membership` -> `Admission`, `Membership`."""
    is_new: bool | None = None
    """Whether it has no saved state, and may have been meant to start a new job. `Recovery` -> `Admission`."""
    data: list[float] | None = None
    """The numbers that identify its data, as in `SiteHistory`. `Recovery` -> `Recovery`."""
    data_marks: list[float] | None = None
    """The hashes of its training and test examples, as in `DataMarks`. `Membership` -> `Membership`."""
    generators: list[str] | None = None
    """The hashes of the random number generators with which its loop has started. `Membership` -> `Membership`."""
    seeds: list[str] | None = None
    """The seed and the PYTHONHASHSEED that its launcher has given its program. `Membership` -> `Lobby`."""

    # Its way to the next round.

    step: int | None = None
    """Its number of steps. `Membership` -> `JobWatcher`, `StateTransfer`."""
    step_seconds: float | None = None
    """The duration of its last step. `Membership` -> `EvictionPolicy`."""
    stalled: int | None = None
    """The seconds for which its training has hung, if it has. `ActivityWatch` -> `JobWatcher`, `Admission`."""
    activity: str | None = None
    """What it does between two steps, such as `EVALUATES`. `ActivityWatch` -> `JobWatcher`, `Polling`."""
    is_interrupted: bool | None = None
    """Whether an error has returned it to a notebook's prompt. `ActivityWatch` -> `EvictionPolicy`, `Polling`."""
    has_deadline: bool | None = None
    """Whether it may call the others to a round. `RoundProtocol` -> `Membership`."""
    skips_to: int | None = None
    """The step to which it skips, in answer to a call. `Membership` -> `EvictionPolicy`."""
    exchanges: str | None = None
    """The attempt whose exchange it has begun. `RoundProtocol` -> `StateTransfer`."""
    progress: float | None = None
    """A mark that changes while its exchange advances. `StallTimer`, `RoundProtocol` -> `StallTimer`."""

    ended_pass: list[float] | None = None
    """The number of the last pass that its loop has ended, and the step at that end. `Polling` -> `Polling`."""
    awaits: str | None = None
    """The field that it needs from another site before it continues. `Polling` -> `Polling`, `JobClient`."""
    allows_auto: bool | None = None
    """Whether its user lets a job that keeps exact steps change to `auto`. `Membership` -> `Membership`."""
    max_share: float | None = None
    """The largest part of a batch that it takes. `Membership` -> `Membership`."""

    # The length of its training.

    total_steps: float | None = None
    """The number of all steps. `ProgressMeter` -> `Polling`, `JobMonitor`."""
    epoch_steps: int | None = None
    """The number of steps in an epoch of a trainer. `ProgressMeter` -> `Polling`."""
    may_lengthen: bool | None = None
    """Whether those are only its offer to the other sites. `ProgressMeter` -> `Polling`."""
    recipe: list[float] | None = None
    """The batch and the seed on which a user's loop has settled, if the job splits it. `Polling` -> `Polling`."""
    measurements: str | None = None
    """The text of the `Measurements` that it has of that loop. `Membership` -> `Membership`."""
    writes_notes: bool | None = None
    """Whether the others wait for its notes, even if it is not the oldest member. `Polling` -> `Polling`."""
    is_host: bool | None = None
    """Whether it evaluates for all, even if it is not the oldest member. `Membership` -> `Polling`."""

    # The state that it receives.

    transfer: str | None = None
    """The name of the transfer to which `behind` belongs. `StateReceiver` -> `estimate_seconds`."""
    behind: float | None = None
    """Seconds in which it expects to catch up. `StateReceiver` -> `estimate_seconds`."""
    received: int | None = None
    """The bytes that have arrived. `StateReceiver` -> `JobWatcher`."""

    # Its links on the direct path.

    address: tuple[str, int] | None = None
    """The IP address and the port at which it answers pings. `Peers` -> `Peers`."""
    machine: str | None = None
    """The name of its machine, which shows whether a loopback address can work. `Peers` -> `Peers`."""
    reaches: list[str] | None = None
    """The sites outside the job that answer its pings. `Peers` -> `Peers`."""
    misses: dict[str, tuple[bool, str]] | None = None
    """For each site that does not answer, whether that is certain, and the cause. `Peers` -> `Peers`."""

    # The rest is only displayed, and decides nothing.

    task: str | None = None
    """What it trains in a job of several phases, such as "layer 2 (500-500)". `Membership` -> `JobMonitor`."""
    examples: int | None = None
    """The size of a loop's training data. `Membership` -> `Membership`, for a message."""
    checkpoint_age: int | None = None
    """The age in seconds of the state in its last checkpoint. `ActivityWatch` -> `JobMonitor`."""
    backup_age: int | None = None
    """The same for its last backup. `ActivityWatch` -> `JobMonitor`."""
    lane_problem: str | None = None
    """Why it cannot open a lane to the relay. `RelayConnections` -> `RelayPeers`, for a message."""
    missing: int | None = None
    """The number of other sites for which it waits. `JobWatcher` -> `JobMonitor`, and `Membership` for a message."""
    loss: float | None = None
    """Its mean training loss in the last second. `ProgressMeter` -> `JobMonitor`."""
    round_loss: tuple[int, float] | None = None
    """The number of its last round, and its mean loss in that. `ProgressMeter` -> `JobMonitor`."""
    round_task: str | None = None
    """Its `task` in that round. `ProgressMeter` -> `JobMonitor`."""
    examples_per_second: float | None = None
    """Its speed in the last minute. `ProgressMeter` -> `JobMonitor`."""
    tokens_per_second: float | None = None
    """The same in tokens. `ProgressMeter` -> `JobMonitor`."""
    speed_expires: float | None = None
    """The `time` after which those speeds are outdated. `ProgressMeter` -> `JobMonitor`."""
    link_bytes_per_second: float | None = None
    """The rate at which it has sent its last update. `ProgressMeter` -> `JobMonitor`."""
    gain: tuple[float, float, str, bool] | None = None
    """The `Gain` in all of its rounds. `ProgressMeter` -> `JobMonitor`."""

    @property
    def is_empty(self) -> bool:
        """Whether this stands for a process whose first heartbeat has not arrived."""
        return self == _NO_STATUS

    def to_json(self) -> dict[str, Any]:
        """Return the status as it is sent. Unset fields are left out, since the relay would refuse some."""
        return {name: value for name, value in vars(self).items() if value is not None}

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> "SiteStatus":
        """Return the status that another process has sent. Unknown keys and values of a wrong type are ignored."""
        values = {}
        for name, value in content.items():
            try:
                values[name] = _FIELD_PARSERS[name](value)
            except (LookupError, TypeError, ValueError, AttributeError):
                continue  # One odd field must not make a live site look silent.
        return cls(**values)


def _require(*kinds: type) -> Callable[[Any], Any]:
    def check(value: Any) -> Any:
        if type(value) not in kinds:
            raise TypeError(value)
        return value

    return check


_to_flag = _require(bool)
_to_text = _require(str)
_to_integer = _require(int)
_to_number = _require(int, float)
_to_list = _require(list)


def _parse_address(value: Any) -> tuple[str, int]:
    host, port = value
    if not 0 < _to_integer(port) < 2**16:
        raise ValueError(port)
    return _to_text(host), port


def _parse_misses(value: Any) -> dict[str, tuple[bool, str]]:
    return {site: (_to_flag(is_certain), _to_text(cause)) for site, (is_certain, cause) in value.items()}


def _parse_round_loss(value: Any) -> tuple[int, float]:
    number, loss = value
    return _to_integer(number), _to_number(loss)


def _parse_gain(value: Any) -> tuple[float, float, str, bool]:
    seconds, saved, fastest, is_bound = value
    return _to_number(seconds), _to_number(saved), _to_text(fastest), _to_flag(is_bound)


_TYPE_PARSERS: dict[object, Callable[[Any], Any]] = {
    bool | None: _to_flag,
    str | None: _to_text,
    int | None: _to_integer,
    float | None: _to_number,
    Position | None: lambda value: Position(*map(_to_integer, value)),
    list[str] | None: lambda value: list(map(_to_text, _to_list(value))),
    list[float] | None: lambda value: list(map(_to_number, _to_list(value))),
    tuple[str, int] | None: _parse_address,
    tuple[int, float] | None: _parse_round_loss,
    tuple[float, float, str, bool] | None: _parse_gain,
    dict[str, tuple[bool, str]] | None: _parse_misses,
}
_FIELD_PARSERS = {each.name: _TYPE_PARSERS[each.type] for each in fields(SiteStatus)}
_NO_STATUS = SiteStatus()


@dataclass
class Heartbeat:
    """Another process's heartbeat, as this process has seen it.

    Attributes:
        status: The content of the last heartbeat.
        beats: Number of different heartbeats seen.
        silence: Seconds since the last new heartbeat, not counting time in which the store did not answer. It
            begins below zero by the result of `compute_slack`.
    """

    status: SiteStatus = _NO_STATUS
    beats: int = 0
    silence: float = 0.0

    @property
    def is_live(self) -> bool:
        """Whether the heartbeat has changed lately. A heartbeat that was seen only once may be a dead process's."""
        return self.beats > 1 and self.silence < 1

    def renew(self, status: SiteStatus, slack: float = 0.0) -> None:
        """Record a new heartbeat with the content `status`."""
        self.status = status
        self.beats += 1
        self.silence = -slack


def get_rank(process: str) -> int:
    """Return the rank of a process within its site, given its ID SITE#RANK, or 0 for an empty ID."""
    return int(process.rpartition("#")[2] or 0)


def find_partners(process: str, site: str) -> range:
    """Return the ranks in `site` whose share of that site overlaps the share that `process` has of its own."""
    size = get_size(get_site(process))
    other_size = get_size(site)
    rank = get_rank(process) % size
    return range(rank * other_size // size, -(-(rank + 1) * other_size // size))


def list_watched(process: str, sites: Sequence[str]) -> list[str]:
    """Return the IDs of those processes of `sites` whose heartbeats `process` reads.

    Those are its partners. So every process is watched from every site, and the traffic grows only with the sum of two
    sites' sizes. An observer, whose ID is empty, reads all.
    """
    return [partner for site in sites for partner in _name_partners(process, site)]


@lru_cache(maxsize=4096)  # Every poll asks for each site several times.
def _name_partners(process: str, site: str) -> tuple[str, ...]:
    return tuple(f"{site}#{rank}" for rank in find_partners(process, site))
