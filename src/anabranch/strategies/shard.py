"""A rank's part of the training data, and how an epoch cuts it into batches."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal, Protocol, runtime_checkable

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data import sharding
from anabranch.data.examples import Rows
from anabranch.errors import UsageError, flag
from anabranch.types import Batch

Draws = Literal["same", "own", "shard"]
"""Of random minibatches: every rank the same, each its own from all the data, each its own from its shard."""

SERVES = -1  # the rank, among the workers, of one that is no worker


@runtime_checkable
class Renewed(Protocol):
    """Rows whose values are others in every epoch, as random augmentation has them."""

    @property
    def in_turn(self) -> bool:
        """Whether they come one after another, as of a stream, and must be read so."""
        ...

    def in_epoch(self, epoch: int) -> Rows:
        """The same rows as they are in `epoch`."""
        ...


@runtime_checkable
class Foreseeing(Protocol):
    """Rows that take long to make, and are made while those before them are trained on."""

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """What `take` gives for each of `indices`, in their order."""
        ...


def taken_each(rows: Rows, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
    """What `take` of `rows` gives for each of `indices`, which are all known before the first is read."""
    if isinstance(rows, Foreseeing):
        return rows.take_each(indices, dtype)
    return (rows.take(index, dtype) for index in indices)


def rows_in(epoch: int, rows: Rows) -> Rows:
    """`rows` as they are in `epoch`."""
    return rows.in_epoch(epoch) if isinstance(rows, Renewed) else rows


def _in_turn(rows: Rows) -> bool:
    return isinstance(rows, Renewed) and rows.in_turn


def _dealt(rows: Rows, total: int, rank: int, size: int, seed: int) -> Tensor:
    """The numbers of those that fall to `rank`: at random, or every one in `size` of a stream."""
    return torch.arange(rank, total, size) if _in_turn(rows) else sharding.shard(total, rank, size, seed)


@dataclass(frozen=True)
class Shard:
    """The rows `members` of `source`, which are this rank's; every rank makes as many steps an epoch.

    Attributes:
        source: the rows.
        members: [n] int64, this rank's rows of `source`.
        total: examples on all ranks together.
        rank: of this rank among the workers, or SERVES.
        size: number of workers.
        batch_size: the most examples of a batch, per rank.
        seed: of the order in which an epoch visits them.
        dtype: of the batches.
        whole: the rows of all ranks, where `source` holds this rank's alone.
        adopted: how many of `members` were another's.
        ordered: whether every epoch visits them in the order of `members`, and not in one of its own.
        largest: examples of the rank that has most, where each has brought its own; 0 where they were dealt out.
    """

    source: Rows
    members: Tensor
    total: int
    rank: int
    size: int
    batch_size: int
    seed: int
    dtype: torch.dtype = torch.float32
    whole: Rows | None = None
    adopted: int = 0
    ordered: bool = False
    largest: int = 0

    @classmethod
    def at(
        cls,
        source: Rows,
        comm: Communicator,
        servers: int,
        batch_size: int,
        seed: int,
        dtype: torch.dtype = torch.float32,
    ) -> "Shard":
        """The shard of `source` that falls to this rank under `seed`, the same division on every rank.

        The first `servers` ranks serve, and get no examples.

        Raises:
            UsageError: more workers than examples, or (when it is cut into batches) a batch larger than a shard.
        """
        workers, number = comm.size - servers, comm.rank - servers
        members = torch.empty(0, dtype=torch.int64)
        if number >= 0:
            members = _dealt(source, len(source), number, workers, seed)
        rank, ordered = max(number, SERVES), _in_turn(source)
        return cls(source, members, len(source), rank, workers, batch_size, seed, dtype, ordered=ordered)

    @classmethod
    def of(
        cls, source: Rows, comm: Communicator, batch_size: int, seed: int, dtype: torch.dtype = torch.float32
    ) -> "Shard":
        """As `at`, where every rank works."""
        return cls.at(source, comm, 0, batch_size, seed, dtype)

    @classmethod
    def own(
        cls, source: Rows, comm: Communicator, sizes: Sequence[int], batch_size: int, seed: int, dtype: torch.dtype
    ) -> "Shard":
        """All of `source`, where the ranks have brought parts of these `sizes`; a smaller one has smaller batches.

        Raises:
            UsageError: a part has fewer examples than an epoch has steps.
        """
        least, most = min(sizes), max(sizes)
        if most > least * batch_size:
            raise UsageError(
                f"rank {sizes.index(least)} has {least:,} examples, too few to keep step with the {most:,} of rank "
                f"{sizes.index(most)}: make the parts more equal, or use {flag('batch_size')} {-(-most // least)}."
            )
        shard = cls(source, torch.arange(len(source)), sum(sizes), comm.rank, comm.size, batch_size, seed, dtype)
        return replace(shard, ordered=_in_turn(source), largest=most)

    def adopting(self, dead: frozenset[int]) -> "Shard":
        """This rank's own shard, with its part of those of the ranks that are dead: all the living share them."""
        alive = [rank for rank in range(self.size) if rank not in dead]
        place = alive.index(self.rank)
        own, *others = (
            _dealt(self.source, self.total, rank, self.size, self.seed) for rank in (self.rank, *sorted(dead))
        )
        members = torch.cat([own, *(rows[place :: len(alive)] for rows in others)])
        members = members.sort().values if self.ordered else members
        return replace(
            self, source=self.whole or self.source, members=members, whole=None, adopted=len(members) - len(own)
        )

    def __len__(self) -> int:
        return len(self.members)

    @property
    def steps(self) -> int:
        """Batches an epoch: on every rank; or, of a rank that serves, of all the others together."""
        if self.largest:
            return -(-self.largest // self.batch_size)
        each = sharding.steps_per_epoch(self.total, self.size, self.batch_size)
        return each * self.size if self.rank == SERVES else each

    def batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Each example of the shard once, in an order of the epoch's own, or in that of an `ordered` shard.

        The batches before `start` are left out.
        """
        if self.ordered:
            steps = -(-len(self) // self.batch_size) if self.adopted else self.steps
            positions = list(torch.tensor_split(torch.arange(len(self)), steps))
        elif self.largest:
            (order,) = sharding.pass_batches(len(self), epoch, self.rank, self.seed, len(self))
            positions = list(torch.tensor_split(order, self.steps))
        elif self.adopted:
            positions = sharding.pass_batches(len(self), epoch, self.rank, self.seed, self.batch_size)
        else:
            positions = sharding.epoch_batches(self.total, epoch, self.rank, self.size, self.seed, self.batch_size)
        positions = positions[start:]
        rows, source = self.members[torch.cat(positions)], rows_in(epoch, self.source)
        yield from taken_each(source, torch.split(rows, [len(batch) for batch in positions]), self.dtype)

    def group(self, epoch: int, number: int, groups: int) -> list[Tensor]:
        """The positions of an epoch's batches from one of `groups`, whose examples are the same in every epoch."""
        order = torch.cat(sharding.epoch_batches(self.total, epoch, self.rank, self.size, self.seed, self.batch_size))
        longest = len(range(number, sharding.shard_length(self.total, 0, self.size), groups))
        return list(torch.tensor_split(order[order % groups == number], -(-longest // self.batch_size)))

    def taken(self, positions: Tensor) -> Batch:
        """The examples at these positions of the shard."""
        return self.source.take(self.members[positions], self.dtype)

    def draw(self, number: int, fraction: float, draws: Draws) -> Batch:
        """The random minibatch of this `number`: a `fraction` of what `draws` says, without replacement.

        Raises:
            UsageError: the source is a stream.
        """
        if _in_turn(self.source):
            raise UsageError(
                "this strategy draws its minibatches from all the data, which a stream does not show: use "
                f"{flag('strategy')} averaging."
            )
        if draws == "shard":
            rows = self.members[sharding.drawn(len(self), fraction, number, self.rank, self.seed)]
            return rows_in(number, self.source).take(rows, self.dtype)
        stream = self.rank if draws == "own" else 0
        everything = rows_in(number, self.whole or self.source)
        return everything.take(sharding.drawn(self.total, fraction, number, stream, self.seed), self.dtype)

    def in_order(self, size: int, dtype: torch.dtype | None = None) -> Iterator[Batch]:
        """The whole shard, at most `size` examples at a time, in the order of `members`; in its dtype or another."""
        for start in range(0, len(self), size):
            yield self.source.take(self.members[start : start + size], dtype or self.dtype)
