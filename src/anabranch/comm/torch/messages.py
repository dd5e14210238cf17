"""MPI-style point-to-point messages over Gloo, with any-source receives, tags, timeouts and size checks.

Gloo can neither probe a message nor test for its arrival, so each message has two parts:

    header   group, tag, dtype, count, number     read by one receiver thread per peer
    content  the tensor's bytes, tagged `number`  transferred directly into the tensor of the matching `recv`

The sender's tensor stays in use until then, so no data is buffered when the sender is faster than the receiver.
"""

import atexit
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count

import torch
from torch import Tensor
from torch.distributed import Work

from anabranch.comm.checks import make_mismatch_error
from anabranch.comm.torch.group import ProcessGroup, as_bytes, disconnect
from anabranch.errors import CommunicationError, PeerLost, RankFailed, ReceiveTimeout

DTYPES = (
    *(torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.bool, torch.complex64, torch.complex128),
    *(torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
)
HEADER = 0  # Gloo tag of all headers. Contents use tags from 1 up.
CONTENT_TAGS = 2**31 - 1  # Number of Gloo tags available for contents.
SHUTDOWN = -1  # Special header tag: the sender is shutting down normally.
FAILED = -2  # Special header tag: the sender raised an exception, and the content is its message.
ENDING_SECONDS = 10.0  # Time to wait for the other ranks to announce their shutdown.
NOTICE_SECONDS = 5.0  # Time allowed for a broken connection to be detected.
SILENT_SECONDS = 2.0  # Replaces ENDING_SECONDS after a timeout, when some rank is known not to answer.


@dataclass(frozen=True)
class Header:
    """Metadata that is sent ahead of a message's content. `source` is a global rank."""

    source: int
    group: int
    tag: int
    dtype: int
    count: int
    number: int


@dataclass(frozen=True)
class Group:
    """Identity of a communicator: its ID in message headers, and the global ranks of its members."""

    number: int
    members: tuple[int, ...]

    def make_peer_lost_error(self, ranks: Iterable[int]) -> PeerLost:
        """Return a PeerLost error for the failed `ranks`, converted from global to this communicator's numbering."""
        return PeerLost(self.members.index(rank) for rank in ranks if rank in self.members)


class GlooReceiveRequest:
    """Handle of a pending receive into `out` from any of the global ranks in `sources`."""

    def __init__(self, router: "MessageRouter", out: Tensor, sources: Sequence[int], group: Group, tag: int) -> None:
        self._router, self._out, self._tag = router, out, tag
        self.sources, self.group = sources, group
        self.header: Header | None = None
        self._content: Work | None = None
        self._error: CommunicationError | None = None

    def accepts(self, header: Header) -> bool:
        """Return whether `header` matches the communicator, tag and sources of this receive."""
        return (header.group, header.tag) == (self.group.number, self._tag) and header.source in self.sources

    def take(self, header: Header) -> None:
        """Start receiving the content of the message that `header` announces.

        A message of the wrong size or dtype goes into a scratch tensor, because its sender would otherwise block.
        """
        dtype, memory = DTYPES[header.dtype], self._out
        if (dtype, header.count) != (memory.dtype, memory.numel()):
            description = f"{str(dtype).removeprefix('torch.')} [{header.count}]"
            self._error = make_mismatch_error(self.group.members.index(header.source), description, memory)
            memory = torch.empty(header.count, dtype=dtype)
        self._content = self._router.fetch(memory, header)
        self.header = header

    def done(self) -> bool:
        """Return whether the message has been received.

        Once its header has arrived, this blocks until the content has arrived too.

        Raises PeerLost if the sender has failed or exited, and CommunicationError for a size or dtype mismatch.
        """
        if self.header is None:
            self._router.check_sources(self)
            return False
        if self._content is not None:
            try:
                self._content.wait(timedelta(seconds=self._router.timeout or 0))  # 0 selects the group's timeout
            except RuntimeError as error:  # the sender failed after it had sent the header
                raise self._router.translate(error, self.group) from None
            self._content = None
        if self._error is not None:
            raise self._error
        return True

    def wait(self, timeout: float | None = None) -> None:
        """Block until the message arrives. Raise ReceiveTimeout after `timeout` seconds, or the transfer's error."""
        self._router.await_header(self, timeout)
        self.done()


class GlooSendRequest:
    """Handle of a non-blocking send over Gloo."""

    def __init__(self, router: "MessageRouter", works: Sequence[Work], group: Group) -> None:
        self._router, self._works, self._group = router, works, group
        self._error: RuntimeError | None = None
        self._finished = threading.Event()
        threading.Thread(target=self._wait_for_works, daemon=True).start()  # Gloo cannot be polled for completion.

    def done(self) -> bool:
        """Return whether the sent tensor can be reused. Raise PeerLost if the receiver has failed or exited."""
        if not self._finished.is_set():
            return False
        if self._error is not None:
            raise self._router.translate(self._error, self._group)
        return True

    def wait(self) -> None:
        """Block until the sent tensor can be reused. Raise PeerLost if the receiver has failed or exited."""
        if not self._finished.wait(self._router.timeout):
            raise self._router.make_silence_error()
        self.done()

    def _wait_for_works(self) -> None:
        try:
            for work in self._works:
                work.wait()
        except RuntimeError as error:
            self._error = error
        self._finished.set()


class MessageRouter:
    """Router for the point-to-point messages of all communicators in this process.

    Attributes:
        timeout: Seconds after which a blocking wait raises a `CommunicationError`, or None for no limit.
    """

    def __init__(self, group: ProcessGroup, timeout: float | None = None) -> None:
        self._group, self.timeout = group, timeout
        self._ending_seconds = ENDING_SECONDS
        self._numbers = count()
        self._changed = threading.Condition()
        self._arrived: list[Header] = []
        self._expected: list[GlooReceiveRequest] = []
        self._dead: list[int] = []
        self._ended: set[int] = set()
        self._failure = ""
        self._shutdown_sends: dict[int, list[Work]] = {}  # Gloo drops a send whose handle is garbage collected.
        self._peers = [rank for rank in range(group.size()) if rank != group.rank()]
        self._readers = [threading.Thread(target=self._read_headers, args=(rank,), daemon=True) for rank in self._peers]
        for reader in self._readers:
            reader.start()
        atexit.register(self.close)

    def start_sending(self, x: Tensor, to: int, group: Group, tag: int) -> list[Work]:
        """Start sending `x` to global rank `to`. Do not modify `x` until all returned handles have completed."""
        number = 1 + next(self._numbers) % CONTENT_TAGS
        works = [self._send_header(to, group.number, tag, DTYPES.index(x.dtype), x.numel(), number)]
        return [*works, self._group.send([as_bytes(x)], to, number)] if x.numel() else works

    def post_receive(self, out: Tensor, sources: Sequence[int], group: Group, tag: int) -> GlooReceiveRequest:
        """Start a non-blocking receive into `out` of the next message from one of `sources` with `tag` in `group`."""
        receipt = GlooReceiveRequest(self, out, sources, group, tag)
        with self._changed:
            arrived = next((header for header in self._arrived if receipt.accepts(header)), None)
            if arrived is None:
                self._expected.append(receipt)
            else:
                self._arrived.remove(arrived)
                receipt.take(arrived)
        return receipt

    def fetch(self, memory: Tensor, header: Header) -> Work | None:
        """Start receiving the content of a message into `memory`. Return None if the message is empty."""
        return self._group.recv([as_bytes(memory)], header.source, header.number) if header.count else None

    def await_header(self, receipt: GlooReceiveRequest, timeout: float | None) -> None:
        """Block until a sender announces a message that matches the receive request `receipt`.

        Raises PeerLost if no sender is left. After `timeout` seconds, cancels the receive and raises ReceiveTimeout.
        """
        with self._changed:
            if (
                self._changed.wait_for(
                    lambda: receipt.header or self._failure or self._find_lost_sources(receipt),
                    self.timeout if timeout is None else timeout,
                )
                is None
            ):
                self._expected.remove(receipt)
                if timeout is None:
                    raise self.make_silence_error()
                raise ReceiveTimeout(f"recv() timed out: no message arrived from another rank within {timeout} s.")
        if receipt.header is None:
            self.check_sources(receipt)

    def make_silence_error(self) -> CommunicationError:
        """Return the error for a wait that has exceeded the timeout."""
        self._ending_seconds = SILENT_SECONDS
        return CommunicationError(
            f"Another rank has not responded for {self.timeout:g} s, the timeout of the process group. It may be "
            "stuck, or its link may be down. If it is only slow, pass a longer timeout to init_process_group or "
            "new_group."
        )

    def check_sources(self, receipt: GlooReceiveRequest) -> None:
        """Raise an error if the receive request `receipt` cannot complete because a rank has failed.

        The error is RankFailed if another rank reported an exception, and PeerLost if the awaited sender is gone.
        """
        if self._failure:
            raise RankFailed("Another rank has failed. See that rank's error for the cause.")
        if receipt.header is None and (lost := self._find_lost_sources(receipt)):
            raise receipt.group.make_peer_lost_error(lost)

    def get_first_failed(self) -> list[int]:
        """Return the first global rank whose connection broke, as a one-element list, or an empty list if none did."""
        with self._changed:
            return self._dead[:1]

    def translate(self, error: RuntimeError, group: Group) -> Exception:
        """Convert a Gloo error to one of Anabranch's if a rank failed, exited or timed out. Otherwise return it."""
        if self.timeout and "Timed out" in str(error):  # Gloo has no exception class for timeouts.
            return self.make_silence_error()
        with self._changed:
            self._changed.wait_for(lambda: self._dead or self._ended, NOTICE_SECONDS)
            lost = self._dead[:1] or sorted(self._ended)
        if self._failure:
            return RankFailed("Another rank has failed. See that rank's error for the cause.")
        return group.make_peer_lost_error(lost) if lost else error

    def close(self, reason: str = "") -> None:
        """Tell all other ranks that this rank is shutting down, and wait until they do the same.

        A nonempty `reason` reports a failure.

        Without this handshake, peers would mistake the closed connection for a crash.
        """
        atexit.unregister(self.close)
        for rank in self._peers:
            self._send_shutdown(rank, reason)
        self._await_readers()

    def fail(self, reason: str) -> str:
        """Send the failure message `reason` to all other ranks, disconnect, and return the message.

        If `reason` is empty, another rank's message is used.
        """
        with self._changed:
            self._changed.wait_for(lambda: reason or self._failure, NOTICE_SECONDS)
        self.close(reason := reason or self._failure)
        disconnect(self._group)
        self._await_readers()
        return reason

    def _find_lost_sources(self, receipt: GlooReceiveRequest) -> list[int] | None:
        """Return the failed or exited senders that the pending receive `receipt` is waiting for.

        Return None if the receive can still complete. The senders are given as global ranks. One failed source is
        enough, because all ranks then stop. Sources that exited normally count only if all did.
        """
        if dead := [rank for rank in self._dead if rank in receipt.sources]:
            return dead[:1]
        others = [rank for rank in receipt.sources if rank != self._group.rank()]
        return others if others and self._ended.issuperset(others) else None

    def _send_header(self, to: int, *fields: int) -> Work:
        return self._group.send([torch.tensor(fields)], to, HEADER)

    def _read_headers(self, source: int) -> None:
        """Receive and dispatch headers from rank `source` until it shuts down or fails."""
        fields = torch.zeros(5, dtype=torch.int64)
        try:
            while source not in self._ended:
                self._group.recv([fields], source, HEADER).wait()
                with self._changed:
                    self._deliver(Header(source, *fields.tolist()))
                    self._changed.notify_all()
        except RuntimeError:
            with self._changed:
                self._dead.append(source)
                self._changed.notify_all()

    def _deliver(self, header: Header) -> None:
        if header.tag == FAILED:
            text = torch.empty(header.count, dtype=torch.uint8)
            self._group.recv([text], header.source, header.number).wait()
            self._failure = self._failure or text.numpy().tobytes().decode()
            self._send_shutdown(header.source)  # Acknowledge the failure report.
        if header.tag in (SHUTDOWN, FAILED):
            self._ended.add(header.source)
            return
        receipt = next((receipt for receipt in self._expected if receipt.accepts(header)), None)
        if receipt is None:
            self._arrived.append(header)
        else:
            self._expected.remove(receipt)
            receipt.take(header)

    def _send_shutdown(self, rank: int, reason: str = "") -> None:
        with self._changed, suppress(RuntimeError):  # The peer may have failed.
            if rank not in self._shutdown_sends:
                text = torch.tensor(list(reason.encode()), dtype=torch.uint8)
                self._shutdown_sends[rank] = self.start_sending(
                    text, rank, Group(0, ()), FAILED if reason else SHUTDOWN
                )

    def _await_readers(self) -> None:
        deadline = time.monotonic() + self._ending_seconds
        for reader in self._readers:
            reader.join(max(0.0, deadline - time.monotonic()))
