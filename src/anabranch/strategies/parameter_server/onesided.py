"""A parameter server without servers: every worker owns shards in a window, which the others reach one-sided.

As Ma 2014, Algorithm 4, has it: MPI_Get fetches, MPI_Put or MPI_Accumulate pushes, and no owner does anything. So it is
the worker who pushes that does what a server would do, on the owner's memory, with operations that are atomic for each
element. Plain SGD is one addition of -η g. Adagrad adds g² to the sums of squares, which gives their values before, and
from these adds the step: every push sees the sums of all pushes that came before it on that element, its own included.

Beside the weights there are, at every owner, a version for each of its shards, and at rank 0 the counts of the task:
examples used, their losses, and whether to stop. In a simulated world whose messages are free, rank 0 has the versions,
too, and one exchange tells them all: a turn for each shard would take most of the simulation's time.

Memory that all workers read and write at once, without locks or atomic operations: what Hogwild runs on.

Niu, Recht, Ré & Wright 2011: an addition may be lost when two workers write to one element at a time, which does little
harm where steps are small. It has the methods of a window, so that all else is as with windows.
"""

import time
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Done, Every, Feature, Request, Window, virtual_time
from anabranch.errors import UsageError, flag
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.transport import PushInfo, TaskStatus
from anabranch.strategies.parameter_server.update import Add, Descend, Put, RateSchedule, Update

EPSILON = 1e-10  # of torch.optim.Adagrad
EXAMPLES, STOP, VERSIONS = 0, 1, 2  # places in the counters; the versions of shards come last
FIGURES = 5  # that rank 0 has of every rank


def check_one_sided(update: Update) -> None:
    """Refuse an update that cannot be put together from additions."""
    if not isinstance(update, Descend):
        return
    rule = update.rule
    if rule.name == "adagrad" or rule.is_plain:
        return
    what = "sgd with momentum" if rule.name == "sgd" else rule.name
    raise UsageError(
        f"shared windows can only add, which does for sgd without momentum and for adagrad, not for {what}: "
        f"use {flag('momentum')} 0 {flag('early_momentum')} 0 or {flag('optimizer')} adagrad, or {flag('server')} "
        "ranks:1."
    )


class OneSided:
    """One worker's way to the shards: see `anabranch.strategies.parameter_server.transport.Transport`.

    Args:
        shards: how the parameters [P] are cut, over all ranks.
        update: what a push does.
        weights: a window over the shards.
        squares: likewise, of Adagrad's sums of squares, where they are wanted.
        counters: int64: the task's counts and the shards' versions.
        accounts: float64, at rank 0: of every rank the sum of its examples' losses, and the other `FIGURES`.
        rank: this one.
        ranks: how many.
        total: examples in an epoch.
        limit: the most epochs.
        free: whether messages take no time.
    """

    def __init__(
        self,
        shards: Partition,
        update: Update,
        weights: Window,
        squares: Window | None,
        counters: Window,
        accounts: Window,
        rank: int,
        ranks: int,
        total: int,
        limit: int,
        free: bool,
    ) -> None:
        self.status, self.staleness = TaskStatus(), Counter[int]()
        self.fetched_bytes = self.pushed_bytes = 0
        self._shards, self._update = shards, update
        self._total, self._limit = total, limit
        self._weights, self._squares, self._counters, self._accounts = weights, squares, counters, accounts
        self._ranks, self._place = ranks, rank * FIGURES
        self._first = rank  # the shard that is put first
        self._ages = [0.0, 0.0]  # sum of ages and landed pushes, not told yet
        self._free = free
        self._course = RateSchedule(update.rule) if isinstance(update, Descend) else None

    def start_fetch(self, out: Tensor, taken: int) -> "_Fetching":  # noqa: ARG002 - nobody else needs to know
        """Get the parameters into `out` [P]."""
        self.fetched_bytes += out.nbytes
        versions = self._versions(0)  # first: never too new
        gets = [self._weights.start_get(piece.owner, part, piece.offset) for piece, part in self._shards.cut(out)]
        self._listen(0)
        return _Fetching(gets, versions)

    def start_push(
        self,
        x: Tensor,
        versions: Sequence[int],
        note: PushInfo,
        factors: Sequence[SufficientFactors] = (),  # noqa: ARG002 - nobody is there who multiplies
    ) -> Request:
        """Do to the owners' memories what a server would do with `x` [P]."""
        self.pushed_bytes += x.nbytes
        rate = self._rate()  # of the epoch that these examples belong to, which they may end
        if note.examples:
            told = torch.tensor([note.loss, note.examples, note.waiting, *self._ages], dtype=torch.float64)
            self._accounts.accumulate(0, told, self._place)
            self._ages = [0.0, 0.0]
        self._listen(note.examples)
        match self._update:
            case Put():
                parts = deque(self._shards.cut(x))
                if self._free:  # all go in lockstep: else the same worker would always write last, and undo all others
                    self._first += 1
                    parts.rotate(-self._first)
                for piece, part in parts:
                    self._weights.put(piece.owner, part, piece.offset)
                requests: list[Request] = []
            case Add():
                requests = self._add(x)
            case Descend(rule):
                requests = self._add(self._adagrad(x, rate) if rule.name == "adagrad" else x.mul_(-rate))
        return _Pushing(self, requests, versions)

    def snapshot(self, out: Tensor, squares: Tensor | None) -> None:
        """All weights as they are now, into `out` [P], and the sums of squares where there are any."""
        for piece, part in self._shards.cut(out):
            self._read(self._weights, piece.owner, part, piece.offset)
            if self._squares is not None and squares is not None:
                self._read(self._squares, piece.owner, squares[piece.start : piece.stop], piece.offset)

    def used(self) -> tuple[int, float]:
        """Examples used by all, and the sum of their losses."""
        loss = float(self.accounts()[:, 0].sum())
        examples = torch.empty(1, dtype=torch.int64)
        self._read(self._counters, 0, examples, EXAMPLES)
        return int(examples), loss

    def accounts(self) -> Tensor:
        """[ranks, FIGURES] float64: loss, examples, seconds of waiting, ages of shards' pushes, and their number."""
        out = torch.zeros(self._ranks * FIGURES, dtype=torch.float64)
        self._read(self._accounts, 0, out, 0)
        return out.view(-1, FIGURES)

    def wish(self, why: int) -> None:
        """Have everybody stop. Wishes add up: that they are not 0 is what counts."""
        if not self.status.stop:
            self._counters.fetch_add(0, STOP, why)
            self._listen(0)

    def landed(self, versions: Sequence[int]) -> None:
        """A push, computed from shards of these versions, has reached all of them."""
        ages = [now - base for now, base in zip(self._versions(1), versions, strict=True)]
        self.staleness.update(ages)
        self._ages = [self._ages[0] + sum(ages), self._ages[1] + len(ages)]

    def _add(self, x: Tensor) -> list[Request]:
        return [self._weights.start_accumulate(piece.owner, part, piece.offset) for piece, part in self._shards.cut(x)]

    def _adagrad(self, x: Tensor, rate: float) -> Tensor:
        """The step that Adagrad takes with the gradient `x` [P], whose squares are put to the others'."""
        assert self._squares is not None
        own = x * x
        sums = torch.empty_like(x)
        for piece in self._shards.pieces:
            part = slice(piece.start, piece.stop)
            self._squares.get_accumulate(piece.owner, own[part], sums[part], piece.offset)
        return x.mul_(-rate).div_(sums.add_(own).sqrt_().add_(EPSILON))

    def _rate(self) -> float:
        epoch = min(self.status.examples // self._total, self._limit - 1)  # what comes after the last one belongs to it
        return self._course.at(epoch) if self._course else 0.0

    def _listen(self, examples: int) -> None:
        """Count `examples`, and hear how the task stands."""
        if self._free:
            before, stop = self._count(torch.tensor([examples, 0]), EXAMPLES)
        else:
            before, stop = self._counters.fetch_add(0, EXAMPLES, examples), self._counters.fetch_add(0, STOP, 0)
        self.status = TaskStatus(before + examples, stop)

    def _read(self, window: Window, owner: int, out: Tensor, start: int) -> None:
        if self._free:
            window.start_get(owner, out, start).wait()  # which gives nobody else a turn
        else:
            window.get(owner, out, start)

    def _versions(self, more: int) -> list[int]:
        """Add `more` to those of all shards; return what they were."""
        pieces = self._shards.pieces
        if self._free:
            return self._count(torch.full([len(pieces)], more), VERSIONS)
        return [self._counters.fetch_add(piece.owner, VERSIONS + piece.slot, more) for piece in pieces]

    def _count(self, more: Tensor, place: int) -> list[int]:
        """Add `more` to the counters of rank 0 from `place` on; return what they were."""
        before = torch.empty_like(more)
        self._counters.get_accumulate(0, more, before, place)
        counts: list[int] = before.tolist()
        return counts


class _Fetching(Every):
    def __init__(self, requests: Sequence[Request], versions: Sequence[int]) -> None:
        super().__init__(requests)
        self.versions = versions


class _Pushing(Every):
    """A push on its way, which makes new versions when it has landed."""

    def __init__(self, way: OneSided, requests: Sequence[Request], versions: Sequence[int]) -> None:
        super().__init__(requests)
        self._way, self._versions, self._counted = way, versions, False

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
            self._way.landed(self._versions)


@contextmanager
def opened(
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
    """The shards in windows over all ranks of `comm`. Collective.

    Args:
        comm: everybody.
        shards: how the parameters are cut.
        update: what a push does.
        weights: [P] at the start, equal on all ranks.
        squares: [P] of Adagrad at the start, equal on all ranks; None without it.
        total: examples in an epoch.
        limit: the most epochs.
        used: examples before, and the sum of their losses; equal on all ranks.
        memory: [P] that all ranks share, if the weights are to lie there and not in a window.
    """
    check_one_sided(update)
    leads = comm.rank == 0
    free = (time := virtual_time(comm)) is not None and time.free_messages
    counts = torch.zeros(VERSIONS + len(shards.pieces if free and leads else shards.of(comm.rank)), dtype=torch.int64)
    counts[EXAMPLES] = used[0]
    accounts = torch.zeros(comm.size * FIGURES * leads, dtype=torch.float64)
    accounts[:1] = used[1]
    with ExitStack() as stack:
        weights_window: Window
        if memory is None:
            weights_window = stack.enter_context(comm.window(_own(weights, shards, comm.rank)))
        else:
            weights_window = Racing(memory)
        squares_window = None
        if squares is not None:
            squares_window = stack.enter_context(comm.window(_own(squares, shards, comm.rank)))
        counters, sums = (stack.enter_context(comm.window(local)) for local in (counts, accounts))
        windows = weights_window, squares_window, counters, sums
        yield OneSided(shards, update, *windows, comm.rank, comm.size, total, limit, free)


def _own(x: Tensor, shards: Partition, rank: int) -> Tensor:
    """What `rank` owns of `x` [P], in the order of its memory."""
    parts = [x[piece.start : piece.stop] for piece in shards.of(rank)]
    return torch.cat(parts) if parts else x[:0].clone()


class Racing:
    """The shared memory `local` [n], of one owner, seen as a window; every operation is done when it returns."""

    def __init__(self, local: Tensor) -> None:
        self.local = local

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:  # noqa: ARG002 - there is one owner
        """Copy the elements from `start` on into `out`, whatever state of others' writes they are in."""
        out.copy_(self._part(out, start))

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:  # noqa: ARG002
        """Overwrite them with `x`."""
        self._part(x, start).copy_(x)

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:  # noqa: ARG002
        """Add `x`: read, add, write. What others wrote in between is lost."""
        self._part(x, start).add_(x)

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        """Read, then add; others may come between."""
        self.get(owner, out, start)
        self.accumulate(owner, x, start)

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        self.get(owner, out, start)
        return Done()

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        self.accumulate(owner, x, start)
        return Done()

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        """Not here: counters must be exact.

        Raises:
            NotImplementedError: always.
        """
        raise NotImplementedError("racing memory cannot count: open a window for the counters.")

    def _part(self, x: Tensor, start: int) -> Tensor:
        return self.local[start : start + x.numel()]


BUSY = 0.1  # seconds for which the owner keeps away from MPI
QUICK = BUSY / 4  # seconds within which another rank must be able to read and add meanwhile
LENGTH = 1 << 18  # elements: one megabyte
TRIES = 3  # at most: a rank that stalls does so in each, one whose core was taken by another program does not


@dataclass(frozen=True)
class ProbeResult:
    """What a trial has shown: whether windows work, and why it says so."""

    works: bool
    reason: str


def probe(comm: Communicator) -> ProbeResult:
    """Have rank 0 compute for a while, and see whether the others reach its window meanwhile. Collective."""
    if comm.size == 1:
        return ProbeResult(True, "there is one rank")
    if Feature.WINDOW not in comm.provides:
        return ProbeResult(False, "only MPI has windows, and only where all ranks are on one node")
    seconds = float("inf")
    for _ in range(TRIES):
        seconds = min(seconds, _slowest(comm))
        if seconds < QUICK:
            break
    said = f"1 MB was read and added to in {1e3 * seconds:.1f} ms while its owner computed for {1e3 * BUSY:.0f} ms"
    return ProbeResult(seconds < QUICK, said)


def _slowest(comm: Communicator) -> float:
    """The seconds of the rank that took longest, which all ranks learn."""
    slowest = torch.tensor(_try(comm), dtype=torch.float64)
    comm.allreduce(slowest, op="max")
    return float(slowest)


def _try(comm: Communicator) -> float:
    """Seconds until this rank has read and added to rank 0's window, while that computes."""
    x = torch.ones(LENGTH)
    with comm.window(torch.zeros(LENGTH if comm.rank == 0 else 0)) as window:
        comm.barrier()
        began = time.perf_counter()
        if comm.rank == 0:
            while time.perf_counter() - began < BUSY:
                torch.add(x, x, out=x)
            return 0.0
        window.accumulate(0, torch.ones(LENGTH))
        window.get(0, x)
        return time.perf_counter() - began
