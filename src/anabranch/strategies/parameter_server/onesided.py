"""A parameter server without server ranks: workers hold the shards and access each other's with one-sided MPI.

As in Ma 2014, Algorithm 4, MPI_Get fetches, MPI_Put or MPI_Accumulate pushes, and the owner of a shard is passive. The
pushing worker therefore applies the update itself, with operations that are atomic per element. Plain SGD is one
addition of -η g. Adagrad adds g² to the sums of squares, receives their previous values, and computes its step from
them. Each push thus sees the sums of all earlier pushes to that element, plus its own.

Every owner also holds a version counter for each of its shards. Rank 0 holds the task's example count, losses and stop
code. In a simulation with zero-cost messages, rank 0 holds all versions too, so that one operation reads them all.
Switching between ranks for every shard would dominate the simulation's running time.

For Hogwild, `SharedMemoryWindow` replaces the window of the weights with lock-free shared memory.
"""

import time
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, CompletedRequest, Feature, Request, RequestGroup, Window, get_virtual_time
from anabranch.errors import UsageError, flag
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.transport import PushInfo, TaskStatus
from anabranch.strategies.parameter_server.update import Add, Descend, Put, RateSchedule, Update

EPSILON = 1e-10  # the default of torch.optim.Adagrad
EXAMPLES, STOP, VERSIONS = 0, 1, 2  # indices into the counters; the shard versions come last
STATS_PER_RANK = 5  # statistics that rank 0 holds for each rank


def check_one_sided(update: Update) -> None:
    """Raise `UsageError` if the optimizer cannot run through one-sided MPI, without a server rank.

    Only plain SGD and Adagrad can.

    Its step must be expressible as additions.
    """
    if not isinstance(update, Descend):
        return
    rule = update.rule
    if rule.name == "adagrad" or rule.is_plain:
        return
    name = "sgd with momentum" if rule.name == "sgd" else rule.name
    raise UsageError(
        f"The optimizer {name} requires a server rank, because one-sided windows (MPI) and shared memory support only "
        f"Adagrad and momentum-free SGD. Use {flag('server')} ranks:1. To train without a server rank, use "
        f"'{flag('optimizer')} adagrad' or SGD with '{flag('momentum')} 0 {flag('early_momentum')} 0'."
    )


class OneSided:
    """A worker's `Transport` that fetches and pushes parameter shards through one-sided MPI windows.

    Args:
        shards: Partition of the parameters [P] over all ranks.
        update: Operation that applies a push to the parameters.
        weights: Window of the sharded weights.
        squares: Window of Adagrad's sharded sums of squares, or None for other optimizers.
        counters: Window (int64) of the example count, the stop code and the shard versions.
        stats: Window (float64) on rank 0 with `STATS_PER_RANK` statistics for each rank.
        rank: This worker's rank.
        ranks: Number of ranks.
        total: Number of examples in an epoch.
        limit: Maximum number of epochs.
        free_messages: Whether this is a simulation in which messages take no time.
    """

    def __init__(
        self,
        shards: Partition,
        update: Update,
        weights: Window,
        squares: Window | None,
        counters: Window,
        stats: Window,
        rank: int,
        ranks: int,
        total: int,
        limit: int,
        free_messages: bool,
    ) -> None:
        self.status, self.staleness = TaskStatus(), Counter[int]()
        self.fetched_bytes = self.pushed_bytes = 0
        self._shards, self._update = shards, update
        self._total, self._limit = total, limit
        self._weights, self._squares, self._counters, self._stats = weights, squares, counters, stats
        self._ranks, self._stats_offset = ranks, rank * STATS_PER_RANK
        self._first_shard = rank  # index of the shard that `Put` writes first
        self._unreported_staleness = [
            0.0,
            0.0,
        ]  # staleness sum and count of the completed shard pushes not yet reported to rank 0
        self._free_messages = free_messages
        self._schedule = RateSchedule(update.rule) if isinstance(update, Descend) else None

    def start_fetch(self, out: Tensor, taken: int) -> "_PendingFetch":  # noqa: ARG002 - only servers track it
        """Start fetching the parameters into `out`.

        `out` has shape [P].
        """
        self.fetched_bytes += out.nbytes
        versions = self._versions(0)  # read first, so that the versions are never newer than the weights
        gets = [self._weights.start_get(piece.owner, part, piece.offset) for piece, part in self._shards.split(out)]
        self._sync_status(0)
        return _PendingFetch(gets, versions)

    def start_push(
        self,
        x: Tensor,
        versions: Sequence[int],
        info: PushInfo,
        factors: Sequence[SufficientFactors] = (),  # noqa: ARG002 - only servers can multiply factors
    ) -> Request:
        """Start applying the update `x` to the remote parameter shards through one-sided MPI operations.

        `x` has shape [P].
        """
        self.pushed_bytes += x.nbytes
        rate = self._get_learning_rate()  # read before counting these examples, which may end their epoch
        if info.examples:
            stats = torch.tensor(
                [info.loss, info.examples, info.waiting, *self._unreported_staleness], dtype=torch.float64
            )
            self._stats.accumulate(0, stats, self._stats_offset)
            self._unreported_staleness = [0.0, 0.0]
        self._sync_status(info.examples)
        match self._update:
            case Put():
                parts = deque(self._shards.split(x))
                if (
                    self._free_messages
                ):  # workers run in lockstep, so without rotation the same one would overwrite all others
                    self._first_shard += 1
                    parts.rotate(-self._first_shard)
                for piece, part in parts:
                    self._weights.put(piece.owner, part, piece.offset)
                requests: list[Request] = []
            case Add():
                requests = self._start_accumulate(x)
            case Descend(rule):
                requests = self._start_accumulate(
                    self._compute_adagrad_step(x, rate) if rule.name == "adagrad" else x.mul_(-rate)
                )
        return _PendingPush(self, requests, versions)

    def snapshot(self, out: Tensor, squares: Tensor | None) -> None:
        """Copy the current global weights into `out`, and Adagrad's accumulated squared gradients into `squares`.

        `squares` is left unchanged for other optimizers.

        `out` has shape [P].
        """
        for piece, part in self._shards.split(out):
            self._read(self._weights, piece.owner, part, piece.offset)
            if self._squares is not None and squares is not None:
                self._read(self._squares, piece.owner, squares[piece.start : piece.stop], piece.offset)

    def read_totals(self) -> tuple[int, float]:
        """Return the number of examples that all workers have processed, and their summed loss."""
        loss = float(self.read_stats()[:, 0].sum())
        examples = torch.empty(1, dtype=torch.int64)
        self._read(self._counters, 0, examples, EXAMPLES)
        return int(examples), loss

    def read_stats(self) -> Tensor:
        """Return each rank's cumulative loss, example count, waiting time and staleness statistics.

        The result is a float64 tensor of shape [ranks, 5].

        The columns are loss, examples, seconds blocked, summed staleness of shard pushes, and number of shard pushes.
        """
        out = torch.zeros(self._ranks * STATS_PER_RANK, dtype=torch.float64)
        self._read(self._stats, 0, out, 0)
        return out.view(-1, STATS_PER_RANK)

    def request_stop(self, stop_code: int) -> None:
        """Ask all workers to stop by adding `stop_code` to a shared counter.

        Concurrent stop codes are summed, so only a nonzero value is meaningful.
        """
        if not self.status.stop:
            self._counters.fetch_add(0, STOP, stop_code)
            self._sync_status(0)

    def record_completed_push(self, versions: Sequence[int]) -> None:
        """Count a completed push in every shard's version number, and record the push's staleness.

        The staleness is relative to `versions`.
        """
        staleness = [now - base for now, base in zip(self._versions(1), versions, strict=True)]
        self.staleness.update(staleness)
        self._unreported_staleness = [
            self._unreported_staleness[0] + sum(staleness),
            self._unreported_staleness[1] + len(staleness),
        ]

    def _start_accumulate(self, x: Tensor) -> list[Request]:
        return [
            self._weights.start_accumulate(piece.owner, part, piece.offset) for piece, part in self._shards.split(x)
        ]

    def _compute_adagrad_step(self, x: Tensor, rate: float) -> Tensor:
        """Convert the gradient `x` in place into an Adagrad step, and update the shared sums of squares.

        `x` has shape [P].
        """
        assert self._squares is not None
        squared = x * x
        sums = torch.empty_like(x)
        for piece in self._shards.pieces:
            part = slice(piece.start, piece.stop)
            self._squares.get_accumulate(piece.owner, squared[part], sums[part], piece.offset)
        return x.mul_(-rate).div_(sums.add_(squared).sqrt_().add_(EPSILON))

    def _get_learning_rate(self) -> float:
        epoch = min(self.status.examples // self._total, self._limit - 1)  # surplus examples count as the last epoch
        return self._schedule.at(epoch) if self._schedule else 0.0

    def _sync_status(self, examples: int) -> None:
        """Add `examples` to the global example count, and refresh `status` from rank 0's counters."""
        if self._free_messages:
            before, stop = self._count(torch.tensor([examples, 0]), EXAMPLES)
        else:
            before, stop = self._counters.fetch_add(0, EXAMPLES, examples), self._counters.fetch_add(0, STOP, 0)
        self.status = TaskStatus(before + examples, stop)

    def _read(self, window: Window, owner: int, out: Tensor, start: int) -> None:
        if self._free_messages:
            window.start_get(owner, out, start).wait()  # unlike `get`, this does not yield to other simulated ranks
        else:
            window.get(owner, out, start)

    def _versions(self, increment: int) -> list[int]:
        """Add `increment` to the update counter (version) of every parameter shard, and return the previous values."""
        pieces = self._shards.pieces
        if self._free_messages:
            return self._count(torch.full([len(pieces)], increment), VERSIONS)
        return [self._counters.fetch_add(piece.owner, VERSIONS + piece.slot, increment) for piece in pieces]

    def _count(self, increments: Tensor, start: int) -> list[int]:
        """Add `increments` to the shared progress counters on rank 0, and return their previous values.

        `start` is the index of the first counter.
        """
        before = torch.empty_like(increments)
        self._counters.get_accumulate(0, increments, before, start)
        counts: list[int] = before.tolist()
        return counts


class _PendingFetch(RequestGroup):
    def __init__(self, requests: Sequence[Request], versions: Sequence[int]) -> None:
        super().__init__(requests)
        self.versions = versions


class _PendingPush(RequestGroup):
    """An update that is being written to the MPI windows.

    The shards' version counters are incremented when `done` or `wait` sees it finish.
    """

    def __init__(self, transport: OneSided, requests: Sequence[Request], versions: Sequence[int]) -> None:
        super().__init__(requests)
        self._transport, self._versions, self._counted = transport, versions, False

    def done(self) -> bool:
        if super().done():
            self._count()
        return self._counted

    def wait(self) -> None:
        super().wait()
        self._count()

    def _count(self) -> None:
        if not self._counted:
            self._counted = True
            self._transport.record_completed_push(self._versions)


@contextmanager
def open_windows(
    comm: Communicator,
    shards: Partition,
    update: Update,
    weights: Tensor,
    squares: Tensor | None,
    total: int,
    limit: int,
    used: tuple[int, float],
    memory: Tensor | None = None,
) -> Iterator[OneSided]:
    """Expose the parameter shards in one-sided MPI windows, and yield a `Transport` that fetches and pushes them.

    This is a collective call.

    Args:
        comm: Communicator of all ranks.
        shards: Partition of the parameters over these ranks.
        update: Operation that applies a push to the parameters.
        weights: Initial weights [P], equal on all ranks.
        squares: Initial Adagrad sums of squares [P], equal on all ranks. None for other optimizers.
        total: Number of examples in an epoch.
        limit: Maximum number of epochs.
        used: Number of examples already processed and their summed loss, equal on all ranks.
        memory: Shared memory [P] that holds the weights in place of a window, or None.
    """
    check_one_sided(update)
    is_leader = comm.rank == 0
    free_messages = (time := get_virtual_time(comm)) is not None and time.free_messages
    counts = torch.zeros(
        VERSIONS + len(shards.pieces if free_messages and is_leader else shards.owned_by(comm.rank)), dtype=torch.int64
    )
    counts[EXAMPLES] = used[0]
    stats = torch.zeros(comm.size * STATS_PER_RANK * is_leader, dtype=torch.float64)
    stats[:1] = used[1]
    with ExitStack() as stack:
        weights_window: Window
        if memory is None:
            weights_window = stack.enter_context(comm.window(_copy_local_shards(weights, shards, comm.rank)))
        else:
            weights_window = SharedMemoryWindow(memory)
        squares_window = None
        if squares is not None:
            squares_window = stack.enter_context(comm.window(_copy_local_shards(squares, shards, comm.rank)))
        counters, stats_window = (stack.enter_context(comm.window(local)) for local in (counts, stats))
        windows = weights_window, squares_window, counters, stats_window
        yield OneSided(shards, update, *windows, comm.rank, comm.size, total, limit, free_messages)


def _copy_local_shards(x: Tensor, shards: Partition, rank: int) -> Tensor:
    """Return a concatenated copy of the slices of the flat tensor `x` that `rank` owns.

    They are in storage order. `x` has shape [P].
    """
    parts = [x[piece.start : piece.stop] for piece in shards.owned_by(rank)]
    return torch.cat(parts) if parts else x[:0].clone()


class SharedMemoryWindow:
    """A lock-free shared-memory tensor with the interface of an MPI window, as used by Hogwild.

    `local` is that tensor, of shape [n].

    Operations are not atomic, and are complete on return. An addition may be lost when two workers write to the same
    element at once, which does little harm if steps are small (Niu, Recht, Ré & Wright 2011).
    """

    def __init__(self, local: Tensor) -> None:
        self.local = local

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:  # noqa: ARG002 - there is one owner
        """Copy the shared memory, starting at index `start`, into `out`. Concurrent writes may be partly visible."""
        out.copy_(self._slice(out, start))

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:  # noqa: ARG002
        """Write `x` into the shared memory, starting at index `start`."""
        self._slice(x, start).copy_(x)

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:  # noqa: ARG002
        """Add `x` to the shared memory, starting at index `start`. Concurrent writes may be lost."""
        self._slice(x, start).add_(x)

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        """Read the shared memory at offset `start` into `out`, then add `x` to it, non-atomically."""
        self.get(owner, out, start)
        self.accumulate(owner, x, start)

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        self.get(owner, out, start)
        return CompletedRequest()

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        self.accumulate(owner, x, start)
        return CompletedRequest()

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        """Raise `NotImplementedError`, because lock-free shared memory has no atomic fetch-and-add."""
        raise NotImplementedError("Lock-free shared memory does not support atomic fetch_add. Use an MPI window.")

    def _slice(self, x: Tensor, start: int) -> Tensor:
        return self.local[start : start + x.numel()]


PROBE_BUSY_SECONDS = 0.1  # seconds for which the window's owner makes no MPI calls
PROBE_MAX_SECONDS = PROBE_BUSY_SECONDS / 4  # seconds within which the other ranks must complete their accesses
PROBE_LENGTH = 1 << 18  # float32 elements in one megabyte
PROBE_ATTEMPTS = 3  # a real stall occurs in every attempt, unlike a delay caused by another program on the same core


@dataclass(frozen=True)
class ProbeResult:
    """The result of testing one-sided MPI windows: whether they are usable, and an explanation for the log."""

    works: bool
    reason: str


def probe(comm: Communicator) -> ProbeResult:
    """Test whether other ranks can access rank 0's MPI window while rank 0 is busy computing.

    This is a collective call.
    """
    if comm.size == 1:
        return ProbeResult(True, "the run has only one rank")
    if Feature.WINDOW not in comm.provides:
        return ProbeResult(False, "one-sided windows require MPI with all ranks on one node")
    seconds = float("inf")
    for _ in range(PROBE_ATTEMPTS):
        seconds = min(seconds, _time_slowest_access(comm))
        if seconds < PROBE_MAX_SECONDS:
            break
    reason = (
        f"updating and reading 1 MB took {1e3 * seconds:.1f} ms while its owner was busy for "
        f"{1e3 * PROBE_BUSY_SECONDS:.0f} ms"
    )
    return ProbeResult(seconds < PROBE_MAX_SECONDS, reason)


def _time_slowest_access(comm: Communicator) -> float:
    """Time a one-sided MPI access to rank 0 on every rank, and return the longest time in seconds.

    This is a collective call.
    """
    slowest = torch.tensor(_time_access(comm), dtype=torch.float64)
    comm.allreduce(slowest, op="max")
    return float(slowest)


def _time_access(comm: Communicator) -> float:
    """Return the seconds that this rank takes to update and read rank 0's window while rank 0 computes."""
    x = torch.ones(PROBE_LENGTH)
    with comm.window(torch.zeros(PROBE_LENGTH if comm.rank == 0 else 0)) as window:
        comm.barrier()
        start = time.perf_counter()
        if comm.rank == 0:
            while time.perf_counter() - start < PROBE_BUSY_SECONDS:
                torch.add(x, x, out=x)
            return 0.0
        window.accumulate(0, torch.ones(PROBE_LENGTH))
        window.get(0, x)
        return time.perf_counter() - start
