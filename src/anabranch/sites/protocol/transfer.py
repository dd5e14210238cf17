"""The transfer of a job's state to a newcomer, while the members continue to train.

A member copies its state, and its `StateSender` sends that in the background. It then sends the mean of each later
round. The newcomer's `StateReceiver` receives them, and its strategy applies them as if it had taken part, without any
steps of its own. Once it has caught up, it enters the job. The members wait for it only when that is about to happen.

Tensors of zeros are only named. Before the first round, both ends compare a hash of each piece, and skip the equal
ones. The pieces are those of one link, so it does not matter how the sites shard the model.
"""

import hashlib
import json
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import chain, compress, islice
from typing import Any, NamedTuple

import torch
from torch import Tensor

from anabranch.comm.base import Request
from anabranch.comm.long_link import LongLink
from anabranch.comm.torch.messages import DTYPES
from anabranch.errors import CommunicationError
from anabranch.sites.log.debug import trace
from anabranch.sites.log.events import NO_MEMORY, TOO_SLOW, Admit, Cancel
from anabranch.sites.log.job import Commit, Job, Position, get_size, is_sharded, parse_commit
from anabranch.sites.protocol.mesh import Mesh, Route
from anabranch.sites.settings import SiteSettings
from anabranch.sites.system import Workers
from anabranch.sites.transport.base import BasePeers
from anabranch.sites.transport.client import JobClient
from anabranch.utils.formatting import format_bit_rate
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.zeros import is_zero

NEAR_SECONDS = 1.0
"""The members wait for a newcomer that expects to catch up within this time."""

_ASSUMED_BYTES_PER_SECOND = 10e6  # until the newcomer has measured its link
_LOADED_BYTES_PER_SECOND = 200e6  # from the received state into a model
_FRAME_BYTES = 4 << 10
_LENGTH_BYTES = 8
_HASH_BYTES = 16
_MAX_HEADER_BYTES = 16 << 20
_PIECE_BYTES = 1 << 20
_SENT_AHEAD_BYTES = 64 << 20
# A link that can carry the rounds delivers the state, which has two model sizes, in two periods.
_BACKLOG_STATES = 2
_BACKLOG_SLACK_BYTES = 64 << 20
_LEAST_MEAN_BYTES = 64 << 10
_POLL_SECONDS = 0.02


class State(NamedTuple):
    """The state that a newcomer needs: the number of `steps`, and `tensors` by name.

    `spans` names those that have this process's part of a range of the flat weights, with that range.
    """

    steps: int
    tensors: Mapping[str, Tensor]
    spans: Mapping[str, range] = {}


class Mean(NamedTuple):
    """The result of a round, as a member keeps it for a newcomer.

    It has `length` elements for this process's part of `span`, and takes `size` bytes. `pack` returns the tensors from
    which the newcomer restores the given slices of it.
    """

    span: range | None
    length: int
    size: int
    pack: Callable[[Sequence[slice]], Mapping[str, Tensor]]


class Replay(NamedTuple):
    """A round that the members have committed without this site, after which the job had that `position`.

    `parts` has what `Mean.pack` has returned for each link, with the route from which it has come.
    """

    position: Position
    commit: Commit
    parts: list[tuple[Route, dict[str, Tensor]]]


def estimate_seconds(client: JobClient, job: Job, receiver: str) -> float:
    """Return the time in which `receiver` expects to catch up with `job`, if the members waited for it."""
    transfer = job.transfers[receiver]
    statuses = [heartbeat.status for heartbeat in client.list_heartbeats(receiver)]
    seconds = [status.behind for status in statuses if status.transfer == transfer.name and status.behind is not None]
    return max(seconds, default=transfer.size / _ASSUMED_BYTES_PER_SECOND)


def post_cancel(client: JobClient, name: str, reason: str, *, is_link: bool = False) -> None:
    """Ask to end the transfer with that `name`."""
    client.post(Cancel(transfer=name, reason=reason, is_link=is_link))


class StateSender:
    """One process's part in the transfer `name` to the site `receiver`, of the `state` that it has at `position`.

    It copies the state at once, and sends it after `start`.

    Attributes:
        is_closed: Whether the transfer has ended.
    """

    def __init__(
        self, name: str, receiver: str, state: State, position: Position, settings: SiteSettings, peers: BasePeers
    ) -> None:
        self.name = name
        self.receiver = receiver
        self.is_closed = False
        self._settings = settings
        self._peers = peers
        self._client = peers.client
        tensors = {key: _copy_to_host(x) for key, x in state.tensors.items()}
        self._state: State | None = state._replace(tensors=tensors)
        self._size = sum(x.nbytes for x in tensors.values())
        self._position = position
        self._backlog = deque[tuple[Position, Commit, Mean]]()
        self._added_bytes = 0
        self._rate = 0.0  # at which the rounds have come, in bytes per second, once the backlog has been full
        self._began = settings.system.now()
        self._has_news = settings.system.make_event()
        self._mesh: Mesh | None = None
        self._is_admitted = False
        self._has_failed = False
        self._lacks_memory = False
        self._mean_seconds = math.inf  # in which the last round was sent
        self._allowed_backlog = 0

    def start(self, workers: Workers, connect: Callable[[Job], Mesh]) -> None:
        """Ask for the transfer in the job's log, and then send over the links that `connect` makes."""
        future = workers.start(partial(self._run, connect, self._position))
        future.add_done_callback(self._note_end)

    def close(self) -> None:
        """Stop sending, and free the state and the backlog."""
        self.is_closed = True
        self._state = None
        self._backlog = deque()
        self._has_news.set()
        if mesh := self._mesh:
            mesh.close()

    def add(self, job: Job, mean: Mean | None) -> None:
        """Queue the `mean` of the round that `job` has just committed. None stands for one that cannot be passed on."""
        if mean is None or job.last is None or job.position.round != self._position.round + 1:
            self.cancel("the job is ending")
        elif not self.is_closed:
            self._position = job.position
            self._allowed_backlog = max(1, len(self._backlog) - 1)
            self._backlog.append((job.position, job.last, mean))
            self._added_bytes += mean.size
            self._has_news.set()
            held = sum(max(each.size, _LEAST_MEAN_BYTES) for *_, each in list(self._backlog))
            if not self._rate and held > _BACKLOG_STATES * self._size + _BACKLOG_SLACK_BYTES:
                self._rate = max(1, self._added_bytes) / (self._settings.system.now() - self._began)

    def cancel(self, reason: str) -> None:
        """End the transfer for that `reason`."""
        post_cancel(self._client, self.name, reason)
        self.close()

    def poll(self, job: Job) -> None:
        """Follow the `job`, which may have ended the transfer. Call this regularly."""
        if not self._is_listed(job):
            # The sending thread may have seen the admission in a newer state than the caller's.
            if (self._is_admitted or self._has_failed) and not self._is_listed(self._client.job or job):
                self.close()
        elif reason := self._peers.explain_failure(self.receiver):
            self.cancel(reason)
        elif self._lacks_memory:
            self.cancel(NO_MEMORY)
        elif self.is_closed:
            self.cancel("its transfer failed")
        elif self._has_failed:  # The receiver reports that, and can tell an exit from a broken link.
            self._backlog = deque()

    def needs_wait(self, job: Job, waited: float) -> bool:
        """Return whether the next round must wait, since the transfer is about to begin or its backlog is full.

        The round has `waited` for that many seconds. If the receiver will not catch up soon, the transfer is ended.
        """
        self.poll(job)
        if self.is_closed:
            return False
        if self.receiver not in job.transfers:
            return self._settings.site_rank == 0
        timeout = self._client.timeout
        if self._rate and (waited > 2 * timeout or estimate_seconds(self._client, job, self.receiver) > timeout):
            site = self._settings.site
            rate = self._rate * (get_size(site) if is_sharded(site) else 1)
            self.cancel(f"{TOO_SLOW} {format_bit_rate(rate)}")
            return False
        # Short rounds can follow each other as fast as they are passed on. Each then waits until the newcomer gains.
        is_outrun = len(self._backlog) > self._allowed_backlog and self._mean_seconds < NEAR_SECONDS
        return bool(self._rate) or (is_outrun and waited < 2 * NEAR_SECONDS)

    def _is_listed(self, job: Job) -> bool:
        return self.receiver in job.transfers and job.transfers[self.receiver].name == self.name

    def _note_end(self, future: Future[None]) -> None:
        error = future.exception()
        self._lacks_memory = bool(error and is_out_of_memory(error))
        self._has_failed = True
        if not self.is_closed:
            trace(self._client.process, "%s ends with %r", self.name, error)

    def _run(self, connect: Callable[[Job], Mesh], position: Position) -> None:
        if (job := self._await_admission()) is None:
            self.close()
            return
        mesh = connect(job)
        self._mesh = mesh
        self._is_admitted = True
        if self._state:
            mesh.map(partial(send_state, state=self._state, position=position))
        self._state = None
        while not self.is_closed:
            self._has_news.clear()
            if backlog := self._backlog:
                began = self._settings.system.now()
                mesh.map(partial(_send_mean, entry=backlog[0]))
                backlog.popleft()
                self._mean_seconds = self._settings.system.now() - began
            elif not self.is_closed:
                self._rate = 0.0
                self._has_news.wait()
        mesh.close()

    def _await_admission(self) -> Job | None:
        """Return the job once it lists this transfer, or None if it will not."""
        client = self._client
        settings = self._settings
        while not self.is_closed and (job := client.job):
            if self._is_listed(job):
                return job
            is_wanted = self.receiver in job.candidates and settings.site in job.members
            if settings.system.now() - self._began > client.timeout or not (is_wanted or settings.site_rank):
                break
            if settings.site_rank == 0:
                event = Admit(
                    group=job.group,
                    site=self.receiver,
                    sender=settings.site,
                    transfer=self.name,
                    size=self._size,
                )
                client.post(event)
            client.refresh()
            self._has_news.clear()
            self._has_news.wait(_POLL_SECONDS)
        return None


class StateReceiver:
    """One process's part in a transfer to its site over `mesh`. It accepts messages of up to `max_bytes`.

    `own` has the tensors that the process holds already.

    Attributes:
        future: The reception of the next message: first of the `State` with its position, and then of each `Replay`.
        seconds: The time in which the state has arrived.
        missed_round: The first round at which the site had caught up, but the members had begun the next exchange.
    """

    def __init__(
        self, mesh: Mesh, max_bytes: int, client: JobClient, workers: Workers, own: Mapping[str, Tensor] | None = None
    ) -> None:
        self._own = own or {}
        self.mesh = mesh
        self.seconds = 0.0
        self.missed_round: int | None = None
        self.is_closed = False
        self._max_bytes = max_bytes
        self._client = client
        self._workers = workers
        self._began: float | None = None
        self._expected = 0
        self._received = 0
        self._round = 0
        self._has_state = False
        self._round_seconds: float | None = None
        self._advanced_at = 0.0
        self.future: Any = workers.start(self._receive_state)

    def close(self) -> None:
        """Stop receiving."""
        self.is_closed = True
        self.mesh.close()

    def advance(self, job: Job | None, position: Position) -> None:
        """Begin to receive the next round, now that the last message has brought the site to `position`."""
        now = self._client.system.now()
        if self._has_state and self._advanced_at:
            self._round_seconds = ((self._round_seconds or now - self._advanced_at) + now - self._advanced_at) / 2
        # Only the wait for a round that was already committed shows how fast the site catches up.
        self._advanced_at = now if job and job.position.round > position.round and self._has_state else 0.0
        self._has_state = True
        self._round = position.round
        self.future = self._workers.start(self._receive_mean)

    def report(self, job: Job, *, is_able: bool = True, needs_wait: bool = False) -> None:
        """Tell the members when this site expects to catch up with `job`, which is never unless it `is_able`.

        One that `needs_wait` might never gain on them, so it says that it is near.
        """
        if self._began is None:
            return
        if self._has_state:
            remaining = 0.0
            total = self.seconds
        else:
            total = (self._client.system.now() - self._began) * self._expected / max(self._received, _PIECE_BYTES)
            remaining = total * (1 - self._received / max(1, self._expected))
            remaining += self._expected / _LOADED_BYTES_PER_SECOND
        per_round = total / 2 if self._round_seconds is None else self._round_seconds
        if needs_wait:
            per_round = 0.0
        behind = remaining + max(0, job.position.round - self._round) * per_round if is_able else 1e9
        self._client.update_status(transfer=self.mesh.name, behind=round(behind, 3), received=self._received)

    def _count(self, size: int) -> None:
        self._received += size

    def _receive_state(self) -> tuple[State, Position]:
        tensors = dict[str, Tensor]()

        def receive(route: Route) -> tuple[State, Position]:
            header = receive_header(route.link)
            state, position = allocate_state(header, self.mesh, self._max_bytes, tensors)
            names = [name for name in state.tensors if name not in header.get("zeros", ())]
            views = list(_iter_views(route, state, names))
            self._round = position.round
            self._expected += sum(view.nbytes for view in views)
            self._began = self._began or self._client.system.now()
            if position.round:
                _receive_views(route.link, views, self._count)
                return state, position
            self._fill_with_own(route, state, names)
            for pieces in _iter_differing(route.link, views, self._count):
                _receive_views(route.link, pieces, self._count)
            return state, position

        state, position = self.mesh.map(receive)[0]
        self._own = {}
        self.seconds = self._client.system.now() - (self._began or 0)
        return state._replace(tensors=tensors), position

    def _fill_with_own(self, route: Route, state: State, names: Iterable[str]) -> None:
        for name in names:
            x = state.tensors[name]
            if (local := self._own.get(name)) is not None and (local.shape, local.dtype) == (x.shape, x.dtype):
                for part in route.locate(state.spans.get(name), x.numel()):
                    x.view(-1)[part] = local.detach().reshape(-1)[part]

    def _receive_mean(self) -> Replay:
        def receive(route: Route) -> Replay:
            header = receive_header(route.link)
            state, position = allocate_state(header, self.mesh, self._max_bytes, {})
            _receive_views(route.link, state.tensors.values(), self._count)
            return Replay(position, parse_commit(header["commit"]), [(route, dict(state.tensors))])

        replays = self.mesh.map(receive)
        return replays[0]._replace(parts=[part for replay in replays for part in replay.parts])


def _copy_to_host(x: Tensor) -> Tensor:
    return x.detach().to("cpu", memory_format=torch.contiguous_format, copy=True)


def send_state(route: Route, state: State, position: Position) -> None:
    """Send the part of `state` that `route` carries to its rank 1, with the `position` that identifies it."""
    zeros = [name for name, x in state.tensors.items() if is_zero(x)]
    views = _iter_views(route, state, [name for name in state.tensors if name not in zeros])
    _send(route.link, _describe(state, position) | {"zeros": zeros}, views if position.round else ())
    for pieces in () if position.round else _iter_differing(route.link, views):
        _send_views(route.link, pieces)


def _iter_differing(
    link: LongLink, views: Iterable[Tensor], count: Callable[[int], None] = lambda _: None
) -> Iterator[list[Tensor]]:
    """Yield, in groups, the pieces of `views` that differ at the two ends. `count` gets the bytes of the others."""
    pieces = _split(views)
    while group := list(islice(pieces, _FRAME_BYTES // _HASH_BYTES)):
        hashes = b"".join(hashlib.sha256(x.view(torch.uint8).numpy().data).digest()[:_HASH_BYTES] for x in group)
        rows = link.gather_small(torch.frombuffer(bytearray(hashes), dtype=torch.uint8))
        differing = list(compress(group, (rows[0] != rows[1]).view(-1, _HASH_BYTES).any(1).tolist()))
        count(sum(x.nbytes for x in group) - sum(x.nbytes for x in differing))
        yield differing


def _send_mean(route: Route, entry: tuple[Position, Commit, Mean]) -> None:
    position, commit, mean = entry
    state = State(commit.step, mean.pack(route.locate(mean.span, mean.length)))
    _send(route.link, _describe(state, position) | {"commit": commit}, state.tensors.values())


def _describe(state: State, position: Position) -> dict[str, Any]:
    layout = {name: [DTYPES.index(x.dtype), list(x.shape)] for name, x in state.tensors.items()}
    spans = {name: [span.start, span.stop] for name, span in state.spans.items()}
    return {"steps": state.steps, "position": position, "tensors": layout, "spans": spans}


def _iter_views(route: Route, state: State, names: Iterable[str]) -> Iterator[Tensor]:
    for name in names:
        x = state.tensors[name]
        for part in route.locate(state.spans.get(name), x.numel()):
            yield x.view(-1)[part]


def _split(views: Iterable[Tensor]) -> Iterator[Tensor]:
    return (piece for x in views if x.numel() for piece in torch.split(x.view(-1), _PIECE_BYTES // x.itemsize))


def _send(link: LongLink, header: Mapping[str, Any], views: Iterable[Tensor]) -> None:
    text = json.dumps(header).encode()
    message = len(text).to_bytes(_LENGTH_BYTES, "little") + text
    codes = torch.frombuffer(bytearray(message.ljust(_FRAME_BYTES)), dtype=torch.uint8)
    link.gather_small(codes[:_FRAME_BYTES])
    _send_views(link, chain([codes[_FRAME_BYTES:]], views))


def _send_views(link: LongLink, views: Iterable[Tensor]) -> None:
    _run_in_window(((link.isend(piece, 1), piece.nbytes) for piece in _split(views)), _SENT_AHEAD_BYTES)


def _receive_views(link: LongLink, views: Iterable[Tensor], count: Callable[[int], None] = lambda _: None) -> None:
    requests = ((link.irecv(piece, 0), piece.nbytes) for piece in _split(views))
    _run_in_window(requests, 2 * _SENT_AHEAD_BYTES, count)


def _run_in_window(
    requests: Iterator[tuple[Request, int]], limit: int, count: Callable[[int], None] = lambda _: None
) -> None:
    """Wait for all `requests`, each of which comes with its bytes, and start the next only below `limit` in flight.

    So the transfer shows progress from its start, however large it is. `count` gets the bytes of each that is done.
    """
    pending = deque[tuple[Request, int]]()
    in_flight = 0
    for request, size in requests:
        pending.append((request, size))
        in_flight += size
        while in_flight > limit:
            oldest, size_of_oldest = pending.popleft()
            oldest.wait()
            count(size_of_oldest)
            in_flight -= size_of_oldest
    for request, size in pending:
        request.wait()
        count(size)


def receive_header(link: LongLink) -> dict[str, Any]:
    """Return the description of the next message from rank 0 of `link`, or raise a `CommunicationError`."""
    frame = link.gather_small(torch.zeros(_FRAME_BYTES, dtype=torch.uint8, device="cpu"))[0].numpy().tobytes()
    length = int.from_bytes(frame[:_LENGTH_BYTES], "little")
    if length > _MAX_HEADER_BYTES:
        raise _make_refusal(f"a header of {length:,} bytes")
    rest = torch.empty(max(0, _LENGTH_BYTES + length - _FRAME_BYTES), dtype=torch.uint8, device="cpu")
    _receive_views(link, [rest])
    try:
        return dict(json.loads((frame + rest.numpy().tobytes())[_LENGTH_BYTES : _LENGTH_BYTES + length]))
    except (ValueError, TypeError, RecursionError):
        raise _make_refusal("a damaged header") from None


def allocate_state(
    header: Mapping[str, Any], mesh: Mesh, max_bytes: int, tensors: dict[str, Tensor]
) -> tuple[State, Position]:
    """Return the empty state that `header` describes, and its position. All links of `mesh` share its `tensors`.

    Raise a `CommunicationError` if the header is malformed or the tensors are larger than `max_bytes` in total.
    """
    try:
        steps = int(header["steps"])
        position = Position(*map(int, header["position"]))
        specs = {name: (DTYPES[dtype], torch.Size(shape)) for name, (dtype, shape) in header["tensors"].items()}
        spans = {name: range(*ends) for name, ends in header["spans"].items()} if mesh.layout else {}
        if mesh.layout:
            specs |= {name: (specs[name][0], torch.Size([mesh.layout.count(span)])) for name, span in spans.items()}
    except (ValueError, TypeError, LookupError, AttributeError):
        raise _make_refusal("a damaged list of tensors") from None
    size = sum(dtype.itemsize * math.prod(max(1, abs(n)) for n in shape) for dtype, shape in specs.values())
    if size > max_bytes or steps < 0 or any(n < 0 for _, shape in specs.values() for n in shape):
        raise _make_refusal(f"{size:,} bytes at step {steps:,}, where this model needs at most {max_bytes:,}")
    for name, (dtype, shape) in specs.items():
        if name not in tensors:
            tensors.setdefault(name, torch.zeros(shape, dtype=dtype, device="cpu"))
    return State(steps, {name: tensors[name] for name in specs}, spans), position


def _make_refusal(offer: str) -> CommunicationError:
    return CommunicationError(
        f"Another site has offered a training state that this site cannot accept: {offer}. Check that all sites run "
        "the same version of Anabranch, and that only your own machines can reach the coordinator."
    )
