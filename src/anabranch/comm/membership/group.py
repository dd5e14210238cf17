"""Gloo connections between the sites of a training job, and the transfer of the training state to a joining site."""

import json
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any, TypeVar, cast

import torch
from torch import Tensor
from torch.distributed import Store, Work

from anabranch.comm.long_link import LinkMeter, LongLink, choose_connections
from anabranch.comm.membership.job import Job
from anabranch.comm.membership.store_client import StoreClient
from anabranch.comm.torch.group import GLOO_TIMEOUT, ProcessGroup, Rendezvous, disconnect, make_group
from anabranch.comm.torch.link import GlooLink
from anabranch.comm.torch.messages import DTYPES
from anabranch.errors import CommunicationError

T = TypeVar("T")

_MAX_HEADER_BYTES = 16 << 20
_PINNED_BYTES = 16 << 20
_MAX_CONNECTIONS = 64


def run_in_background(function: Callable[[], T]) -> Future[T]:
    """Call `function` in a thread that does not keep the process alive."""
    future = Future[T]()

    def run() -> None:
        try:
            with torch.no_grad():
                future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True, name="anabranch sites").start()
    return future


def copy_in_pieces(out: Tensor, x: Tensor) -> Tensor:
    """Copy the flat tensor `x` to `out`, and return `out`. Between a GPU and the host, use a small pinned buffer."""
    if out.is_cuda == x.is_cuda:
        return out.copy_(x)
    buffer = torch.empty(min(len(x), _PINNED_BYTES // x.itemsize) or 1, dtype=x.dtype, device="cpu", pin_memory=True)
    for target, piece in zip(torch.split(out, len(buffer)), torch.split(x, len(buffer)), strict=True):
        target.copy_(buffer[: len(piece)].copy_(piece))
    return out


class Connections:
    """The Gloo connections from this process to its peers at the other sites (machines or clusters) of a training job.

    The peers are the processes with the same `site_rank`, the rank within a site. There are `size` sites, `rank` is
    this site's index, and `address` is this process's IP address. Addresses are exchanged through `client`, under the
    unique `name`. Another thread may close the connections, which makes every pending wait raise a `RuntimeError`.

    Attributes:
        active_at: The time at which a transfer last completed.
    """

    def __init__(
        self, client: StoreClient, job: Job, name: str, site_rank: int, rank: int, size: int, address: str
    ) -> None:
        self.name = name
        self.active_at = time.monotonic()
        self.is_closed = False
        self._client = client
        self._site_rank = site_rank
        self._rank = rank
        self._size = size
        self._address = address
        self._round_trip = job.round_trip
        self._count = min(job.connections or choose_connections(job.round_trip, max(2, size)) or 1, _MAX_CONNECTIONS)
        self._groups: list[Future[ProcessGroup]] = []
        self._link: GlooLink | None = None

    def open(self, meter: LinkMeter) -> GlooLink:
        """Return the link to the other sites, whose traffic is counted in `meter`.

        The first call establishes the connections, so every one of the sites must make it.
        """
        if self._link is None:
            # One group with all connections would make them one after the other, in several round trips each.
            self._groups = [run_in_background(lambda n=n: self._connect(n)) for n in range(self._count)]  # type: ignore[misc]
            wait(self._groups)
            for group in self._groups:
                group.result()
            self._link = GlooLink(cast(ProcessGroup, self), self._count, self._round_trip, meter)
        return self._link

    def close(self) -> None:
        """Close the Gloo connections to the other sites, including those that are still being established."""
        self.is_closed = True
        for group in self._groups:
            group.add_done_callback(lambda made: None if made.exception() else disconnect(made.result(), 1))

    def _connect(self, number: int) -> ProcessGroup:
        store = _LogStore(self._client, self)  # Python must keep it alive while Gloo calls it.
        rendezvous = Rendezvous(store, self._rank, self._size, self._address, self._client.timeout)
        group = make_group(rendezvous, f"{self._site_rank}.{number}", self._rank, self._size, 1)
        if self.is_closed:
            disconnect(group, 1)
        return group

    # The part of a process group that `GlooLink` uses.

    def rank(self) -> int:
        """Return the number of this site among the connected sites."""
        return self._rank

    def size(self) -> int:
        """Return the number of connected sites, including this one."""
        return self._size

    def send(self, tensors: Sequence[Tensor], to: int, tag: int) -> "_WatchedWork":
        """Start sending `tensors` to the site with the number `to`. The `tag` selects the connection."""
        return _WatchedWork(self, self._groups[tag % self._count].result().send(tensors, to, tag))

    def recv(self, tensors: Sequence[Tensor], source: int, tag: int) -> "_WatchedWork":
        """Start receiving `tensors` from the site with the number `source`. The `tag` selects the connection."""
        return _WatchedWork(self, self._groups[tag % self._count].result().recv(tensors, source, tag))


class _WatchedWork:
    """A Gloo send or receive that records when it completes, so that the protocol can detect a stalled link."""

    def __init__(self, connections: Connections, work: Work) -> None:
        self._connections = connections
        self._work = work

    def wait(self) -> None:
        self._work.wait(GLOO_TIMEOUT)
        self._connections.active_at = time.monotonic()


class _LogStore(Store):
    """A `torch.distributed.Store` through which Gloo exchanges addresses, backed by the training job's event log.

    Unlike with a `TCPStore`, closing the connections ends a wait for an address.
    """

    def __init__(self, client: StoreClient, connections: Connections) -> None:
        super().__init__()
        self._client = client
        self._connections = connections
        self._own = dict[str, str]()

    def set(self, key: str, value: Any) -> None:
        self._own[key] = (value.encode() if isinstance(value, str) else bytes(value)).hex()
        self._post_missing({})

    def get(self, key: str) -> bytes:
        job = self._client.job
        name = self._connections.name
        while key not in (known := (job.addresses.get(name, {}) if job else {})) | self._own:
            if self._connections.is_closed:
                raise RuntimeError("The connections to the other sites were closed while Gloo was still connecting.")
            self._post_missing(known)
            job = self._client.wait(job)
        return bytes.fromhex((known | self._own)[key])

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002
        for key in keys:
            self.get(key)

    def _post_missing(self, known: Mapping[str, str]) -> None:
        for key in self._own.keys() - known.keys():
            self._client.post({"kind": "address", "group": self._connections.name, "key": key, "value": self._own[key]})


def send_state(link: LongLink, steps: int, tensors: Mapping[str, Tensor]) -> None:
    """Send the step count `steps` and the named `tensors` to a process that is joining the training job.

    `link` connects the two processes, and the receiver is its rank 1.
    """
    layout = {name: [DTYPES.index(x.dtype), list(x.shape)] for name, x in tensors.items()}
    header = torch.frombuffer(bytearray(json.dumps(layout).encode()), dtype=torch.uint8)
    link.gather_small(torch.tensor([steps, len(header)], device="cpu"))
    sends = [link.isend(header, 1)]
    for x in tensors.values():
        flat = x.detach().reshape(-1).contiguous()
        if not flat.is_cpu:
            while len(sends) > 1:  # Only two tensors are on the host at a time.
                sends.pop(0).wait()
            flat = copy_in_pieces(torch.empty_like(flat, device="cpu"), flat)
        sends.append(link.isend(flat, 1))
    for send in sends:
        send.wait()


def receive_state(link: LongLink, max_bytes: int) -> tuple[int, dict[str, Tensor]]:
    """Receive the step count and the named tensors that `send_state` sends over `link`, and return both.

    Raise a `CommunicationError` if the message is malformed or the tensors are larger than `max_bytes` in total.
    """
    steps, length = link.gather_small(torch.zeros(2, dtype=torch.int64, device="cpu"))[0].tolist()
    if steps < 0 or not 0 < length <= _MAX_HEADER_BYTES:
        raise _make_refusal(f"a message with an invalid header size ({length:,} bytes) or step ({steps:,})")
    link.irecv(header := torch.empty(length, dtype=torch.uint8, device="cpu"), 0).wait()
    try:
        entries = json.loads(header.numpy().tobytes()).items()
        layout = {name: (DTYPES[dtype], torch.Size(shape)) for name, (dtype, shape) in entries}
    except (ValueError, TypeError, IndexError, AttributeError, RecursionError):
        raise _make_refusal("a damaged list of tensors") from None
    size = sum(dtype.itemsize * math.prod(max(1, abs(n)) for n in shape) for dtype, shape in layout.values())
    if size > max_bytes or any(n < 0 for _, shape in layout.values() for n in shape):
        raise _make_refusal(f"{size:,} bytes, where this model needs at most {max_bytes:,}")
    tensors = {name: torch.empty(shape, dtype=dtype, device="cpu") for name, (dtype, shape) in layout.items()}
    for receive in [link.irecv(x.view(-1), 0) for x in tensors.values()]:
        receive.wait()
    return steps, tensors


def _make_refusal(offer: str) -> CommunicationError:
    return CommunicationError(
        f"Another site has offered a training state that this site cannot accept: {offer}. Check that all sites run "
        "the same version of Anabranch, and that only your own machines can reach the coordinator."
    )
