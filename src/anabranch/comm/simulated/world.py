"""The simulated backend: all ranks run deterministically in one thread in virtual time, and deadlocks are detected.

Meta tensors cost as much time as real ones, but no data is moved. A timing-only simulation of thousands of ranks
therefore needs no memory for their models.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import TypeVar, cast

import torch
from torch import Tensor

from anabranch.comm import checks
from anabranch.comm import checks as records
from anabranch.comm.base import Feature, Json, Op, Request, TimeSpent, Window
from anabranch.comm.costs import Account, Costs, Ledger, Links, ScheduledFailure, ZeroCosts
from anabranch.comm.layout import are_slices_as_cheap
from anabranch.comm.reduce import reduce_in_order
from anabranch.comm.simulated.group import (
    Call,
    Group,
    group_by_color,
    group_by_node,
    leave_collective,
    notify_failure,
    revoke,
    run_collective,
    run_survivor_collective,
)
from anabranch.comm.simulated.messages import Mailbox, Message, PendingReceive, ReceiveRequest, SendRequest
from anabranch.comm.simulated.scheduler import NO_FAILURES, RankCoroutine, Scheduler
from anabranch.comm.simulated.window import SimulatedWindow, WindowMemory
from anabranch.comm.slices import get_slice
from anabranch.errors import PeerLost, UsageError

T = TypeVar("T")
P = TypeVar("P")
R = TypeVar("R")


class SimulatedWorld:
    """A group of `size` simulated ranks that run in one process, in virtual time.

    Each call of `run` is an independent, deterministic simulation.

    Args:
        size: Number of ranks.
        costs: Communication cost model. Default: communication takes no time.
        failures: Scheduled failures by rank. Default: no rank fails.
        spans: Maximum number of timeline spans that the ledger records. Default: 0, which records only totals.
        start: Each rank's clock and totals from an interrupted simulation. Default: all ranks start at 0 seconds.

    Attributes:
        ledger: Record of how each rank spent its virtual time in the last `run`.

    Raises:
        UsageError: If `size` is less than 1, or if failures are passed under both names.

    Example:
        Each rank computes for a different time, and then all of them sum a tensor:

        >>> import torch
        >>> from anabranch.comm import SimulatedWorld
        >>> def program(comm):
        ...     comm.elapse(comm.rank + 1.0)
        ...     x = torch.tensor([comm.rank])
        ...     comm.allreduce(x)
        ...     return x.item(), comm.clock()
        >>> world = SimulatedWorld(3)
        >>> world.run(program)
        [(3, 3.0), (3, 3.0), (3, 3.0)]
        >>> [account.waiting for account in world.ledger.accounts()]
        [2.0, 1.0, 0.0]

        Rank 2 fails after 0.5 seconds, and the survivors continue without it:

        >>> from anabranch.comm import ScheduledFailure
        >>> from anabranch.errors import PeerLost
        >>> def count_survivors(comm):
        ...     comm.elapse(1.0)
        ...     try:
        ...         comm.barrier()
        ...     except PeerLost:
        ...         comm = comm.shrink()
        ...     return comm.size
        >>> SimulatedWorld(3, failures={2: ScheduledFailure(stops=0.5, noticed=2.0)}).run(count_survivors)
        [2, 2, None]
    """

    def __init__(
        self,
        size: int,
        costs: Costs | None = None,
        *,
        failures: Mapping[int, ScheduledFailure] = NO_FAILURES,
        spans: int = 0,
        start: Sequence[Account] = (),
    ) -> None:
        if size < 1:
            raise UsageError(f"Cannot simulate {size} ranks. Pass a size of 1 or more.")
        self.size = size
        self.costs: Costs = costs or ZeroCosts()
        self._failures = failures
        self._spans, self._start = spans, start
        self.ledger = Ledger(size, spans, start)

    def run(self, program: Callable[["SimulatedCommunicator"], T]) -> list[T]:
        """Run `program` on every rank, and return the results in rank order, with None for each failed rank.

        Raises:
            DeadlockError: If all unfinished ranks are blocked.
            BaseException: The first exception that a rank raises. The other ranks are terminated, and their `finally`
                blocks run.
        """
        ledger = self.ledger = Ledger(self.size, self._spans, self._start)
        scheduler = Scheduler(self.size, self._failures, [account.clock for account in self._start])

        def stop(coroutine: RankCoroutine) -> None:
            leave_collective(coroutine)
            ledger.stop(coroutine.rank, coroutine.clock)

        scheduler.on_stop = stop
        scheduler.on_death = lambda failed: notify_failure(scheduler, failed)
        group = _Shared(scheduler, self.costs.links(), ledger, range(self.size))
        results: list[T | None] = [None] * self.size

        def run_rank(rank: int) -> None:
            results[rank] = program(SimulatedCommunicator(group, rank))

        try:
            scheduler.run([partial(run_rank, rank) for rank in range(self.size)])
        finally:
            ledger.close()
        return cast(list[T], results)


class _Shared(Group):
    """A group of simulated ranks together with its mailbox for point-to-point messages."""

    def __init__(self, scheduler: Scheduler, links: Links, ledger: Ledger, members: Sequence[int]) -> None:
        super().__init__(scheduler, links, ledger, members)
        self.mailbox = Mailbox()

    def make_subgroup(self, ranks: Sequence[int]) -> "_Shared":
        """Return a new group that contains the given `ranks` of this group."""
        return _Shared(self.scheduler, self.links, self.ledger, [self.members[rank] for rank in ranks])

    def make_subgroups(self, rank_lists: Iterable[Sequence[int]]) -> dict[int, tuple["_Shared", int]]:
        """Create one subgroup per list in `rank_lists`, and return a mapping from old rank to (subgroup, new rank)."""
        subgroups = ((self.make_subgroup(ranks), ranks) for ranks in rank_lists)
        return {rank: (subgroup, new_rank) for subgroup, ranks in subgroups for new_rank, rank in enumerate(ranks)}

    @cached_property
    def untimed(self) -> "_Shared":
        """A group of the same ranks in which communication takes no virtual time."""
        return _UntimedGroup(self.scheduler, ZeroCosts(), self.ledger, self.members)


class _UntimedGroup(_Shared):
    """A group of simulated ranks whose messages are neither timed nor counted, used for checkpoints and reports."""

    def make_subgroup(self, ranks: Sequence[int]) -> "_UntimedGroup":
        """Return a new untimed group that contains the given `ranks` of this group."""
        return _UntimedGroup(self.scheduler, self.links, self.ledger, [self.members[rank] for rank in ranks])

    def record_sent(self, world_rank: int, size: float) -> None:
        """Do nothing, because this group's messages are excluded from the simulation's traffic statistics."""


class SimulatedCommunicator:
    """The `Communicator` of one simulated rank, which `SimulatedWorld.run` passes to the program."""

    provides = frozenset(Feature)

    def __init__(self, group: _Shared, rank: int) -> None:
        self.rank = rank
        self.size = group.size
        self._group = group
        self._coroutine = group.get_coroutine(rank)
        self._calls = 0
        self._shrinks = 0
        self._known_failures: frozenset[int] = frozenset()

    @property
    def world_rank(self) -> int:
        """The global index of this rank among all simulated ranks."""
        return self._coroutine.rank

    @property
    def members(self) -> tuple[int, ...]:
        """The global indices of this communicator's ranks."""
        return self._group.members

    @cached_property
    def untimed(self) -> "SimulatedCommunicator":
        """A communicator of the same ranks whose messages take no virtual time, for example for checkpointing."""
        return SimulatedCommunicator(self._group.untimed, self.rank)

    @property
    def virtual_time(self) -> "SimulatedCommunicator":
        """The virtual clock of this rank. The communicator implements `VirtualTime`, so this is `self`."""
        return self

    @property
    def free_messages(self) -> bool:
        """Whether communication takes no virtual time."""
        return isinstance(self._group.links, ZeroCosts)

    def elapse(self, seconds: float, name: str = "computing") -> None:
        """Advance this rank's clock by `seconds` of computation. Ranks with earlier clocks run first."""
        checks.check_seconds(seconds)
        start = self._coroutine.clock
        try:
            self._group.scheduler.elapse(self._coroutine, seconds)
        finally:
            self._group.ledger.span(self._coroutine.rank, "computing", name, start, self._coroutine.clock)

    def accounts(self) -> list[Account]:
        """Return each simulated rank's computing, waiting and communication time, in rank order."""
        return self._group.ledger.accounts()

    def clock(self) -> float:
        """Return this rank's virtual seconds since the simulation started."""
        return self._coroutine.clock

    def time_spent(self) -> TimeSpent:
        """Return this rank's working and waiting time in virtual seconds.

        If communication takes no virtual time, return the real seconds that the rank has run, and no waiting time.
        """
        if self.free_messages:
            return TimeSpent(self._group.scheduler.turn_seconds(self._coroutine), None)
        account = self._group.ledger.account(self._coroutine.rank)
        return TimeSpent(account.computing, account.waiting + account.communicating)

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` over all ranks in rank order, in place."""
        _fill(x, self._reduce("allreduce", x, op))

    def reduce_scatter(self, x: Tensor, counts: Sequence[int], op: Op = "sum") -> None:
        """Reduce this rank's slice of `x` over all ranks in rank order, in place. See `anabranch.comm.slices`."""
        local_slice = get_slice(counts, self.rank)
        _fill(x[local_slice], self._reduce("reduce_scatter", x, op)[local_slice])

    def allgather_slices(self, x: Tensor, counts: Sequence[int]) -> None:
        """Fill `x` with each rank's slice of its own `x`. See `anabranch.comm.slices`."""
        call, local_values = _make_call("allgather_slices", x), x[get_slice(counts, self.rank)]
        _fill(x, self._run_collective(call, local_values, lambda rows: x if x.is_meta else torch.cat(rows), x.nbytes))

    def prefers_slices(self) -> bool:
        """Return whether `reduce_scatter` and `allgather_slices` send no more than `allreduce`."""
        group, is_long = self._group, getattr(self._group.links, "is_long", None)
        return are_slices_as_cheap(group.shape) and not (is_long and is_long(group.members[0], group.members[-1]))

    def _reduce(self, name: str, x: Tensor, op: Op) -> Tensor:
        checks.check_reduction(x, op)

        def combine(rows: list[Tensor]) -> Tensor:
            total = torch.empty_like(x)
            if not x.is_meta:
                reduce_in_order(rows, op, total)
            return total

        return self._run_collective(_make_call(name, x, op), x, combine, x.nbytes)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        """Concatenate every rank's `x`, in rank order, into `out`, which has `size` times as many elements."""
        checks.check_allgather(x, out, self.size)
        flat = self._run_collective(
            _make_call("allgather", x), x.view(-1), lambda rows: x if x.is_meta else torch.cat(rows), x.nbytes
        )
        _fill(out.view(-1), flat)

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` on every rank with the value on rank `root`."""
        checks.check_tensor(x, "broadcast")
        checks.check_rank(root, self.size, "broadcast's root")
        call = _make_call("broadcast", x, f"root {root}")
        _fill(x, self._run_collective(call, x, lambda rows: rows[root].clone(), x.nbytes))

    def barrier(self) -> None:
        """Block until all ranks have called `barrier`."""
        self._run_collective(Call("barrier"), None, lambda _: None)

    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Collect the JSON-serializable object `record` from each rank on rank `root`.

        Return the objects in rank order on `root`, and None on the other ranks.
        """
        checks.check_rank(root, self.size, "gather's root")
        data = records.encode_record(record)
        gathered = self._run_collective(Call("gather", f"root {root}"), data, list, len(data))
        return [records.decode_record(encoded) for encoded in gathered] if self.rank == root else None

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        """Send `x` to rank `to`, and block until it is received."""
        checks.check_send(x, self.rank, self.size, to, tag)
        try:
            self._group.mailbox.send(Message(self._group, self.rank, to, tag, x))
        except PeerLost as lost:
            self._known_failures |= lost.ranks  # An any-source `recv` must not report these failures again.
            raise

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive a message from `source` (None: any rank) into `out`, and return the sender's rank.

        Without a source, each new rank failure raises `PeerLost` once if no message is pending. Call `recv` again to
        continue.
        """
        checks.check_recv(out, self.rank, self.size, source, tag, timeout)
        mailbox = self._group.mailbox
        receive = PendingReceive(mailbox, self._group, self.rank, source, tag)
        try:
            message = mailbox.take(receive, timeout, self._known_failures)
        except PeerLost as lost:
            self._known_failures |= lost.ranks  # An any-source `recv` must not report these failures again.
            raise
        _copy_message(message, out)
        return message.source

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """Start a non-blocking send of `x` to rank `to`. The request completes once `x` can be reused."""
        checks.check_send(x, self.rank, self.size, to, tag)
        message = Message(self._group, self.rank, to, tag, x)
        self._group.mailbox.post(message)
        return SendRequest(self._group.mailbox, message, self._record_failures)

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Start a non-blocking receive from `source` into `out`."""
        checks.check_recv(out, self.rank, self.size, source, tag, None)
        mailbox = self._group.mailbox
        receive = PendingReceive(mailbox, self._group, self.rank, source, tag)
        return ReceiveRequest(mailbox, receive, lambda message: _copy_message(message, out), self._record_failures)

    @contextmanager
    def shared(self, local: Tensor) -> Iterator[Tensor]:
        """Open a 1-D tensor that all ranks share, initialized from rank 0's `local`.

        Opening and closing are collective.

        Raises:
            Unsupported: If the ranks are on several nodes.
        """
        checks.check_shared(local)
        same_node, members = self._group.links.same_node, self._group.members
        if not all(same_node(members[0], member) for member in members):
            raise checks.make_multi_node_error(self.size)
        yield self._run_collective(_make_call("shared", local), local, lambda rows: rows[0].clone(), local.nbytes)
        self._run_collective(Call("shared memory's close"), None, lambda _: None)

    @contextmanager
    def window(self, local: Tensor) -> Iterator[Window]:
        """Open a one-sided window initialized with each rank's tensor `local`. Opening and closing are collective."""
        checks.check_window(local)
        call = Call("window", dtype=local.dtype)  # The shape is omitted, because it may differ between ranks.
        yield SimulatedWindow(
            self._group, self.rank, self._run_collective(call, local.clone(), WindowMemory, local.nbytes)
        )
        self._run_collective(Call("window's close"), None, lambda _: None)

    def split(self, color: int | None, key: int = 0) -> "SimulatedCommunicator | None":
        """Return a communicator of the ranks that pass the same `color`, or None if `color` is None.

        The new ranks are ordered by (`key`, rank).
        """
        checks.check_color(color)

        def combine(rows: list[tuple[int | None, int]]) -> dict[int, tuple[_Shared, int]]:
            return self._group.make_subgroups(group_by_color(rows))

        membership = self._run_collective(Call("split"), (color, key), combine).get(self.rank)
        return None if membership is None else SimulatedCommunicator(*membership)

    def split_by_node(self) -> "SimulatedCommunicator":
        """Return a communicator of the ranks on this rank's simulated node. Collective."""

        def combine(_: list[None]) -> dict[int, tuple[_Shared, int]]:
            return self._group.make_subgroups(group_by_node(self._group.members, self._group.links.same_node))

        return SimulatedCommunicator(*self._run_collective(Call("split", "by node"), None, combine)[self.rank])

    def count_nodes(self) -> int:
        """Return the number of simulated nodes that the ranks run on. Not collective."""
        return len(group_by_node(self._group.members, self._group.links.same_node))

    def alone(self) -> "SimulatedCommunicator":
        """Return a communicator that contains only this rank. Its operations take no virtual time."""
        return SimulatedCommunicator(self._group.untimed.make_subgroup([self.rank]), 0)

    def failed(self) -> frozenset[int]:
        """Return the ranks of this communicator whose failure has been detected."""
        self._known_failures = self._group.failed_ranks()
        return self._known_failures

    def shrink(self) -> "SimulatedCommunicator":
        """Return a communicator of the surviving ranks, in their previous order.

        If a rank has failed, this aborts all pending operations on the old communicator.
        """
        group = self._group
        if group.failed_ranks() and not group.revoked:
            revoke(group, self._coroutine.clock)
        self._shrinks += 1
        survivors, subgroup = run_survivor_collective(
            group, self.rank, Call("shrink"), self._shrinks, lambda ranks: (ranks, group.make_subgroup(ranks))
        )
        return SimulatedCommunicator(subgroup, survivors.index(self.rank))

    def _record_failures(self, lost: frozenset[int]) -> None:
        self._known_failures |= lost

    def _run_collective(self, call: Call, payload: P, combine: Callable[[list[P]], R], size: int = 0) -> R:
        self._calls += 1
        try:
            return run_collective(self._group, self.rank, call, self._calls, payload, combine, size)
        except PeerLost as lost:
            self._known_failures |= lost.ranks  # An any-source `recv` must not report these failures again.
            raise


def _make_call(name: str, x: Tensor, detail: str = "") -> Call:
    return Call(name, detail, tuple(x.shape), x.dtype)


def _copy_message(message: Message, out: Tensor) -> None:
    if message.x.dtype != out.dtype or message.x.numel() != out.numel():
        raise checks.make_mismatch_error(message.source, checks.describe_tensor(message.x), out)
    _fill(out.view(-1), message.x.view(-1))


def _fill(x: Tensor, value: Tensor) -> None:
    if not x.is_meta:
        x.copy_(value)
