"""One rank's shard of the training data, and its division into batches."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Literal

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data import sharding
from anabranch.data.examples import Rows
from anabranch.data.sharding import Indices, concatenate, iter_blocks
from anabranch.data.wrapped_rows import (
    EpochVaryingRows,
    PrefetchingRows,
    get_epoch_rows,
    has_computed_order,
    iter_row_batches,
)
from anabranch.errors import UsageError, flag
from anabranch.types import Batch
from anabranch.utils.notices import notice
from anabranch.utils.plain_values import to_plain

if TYPE_CHECKING:
    from anabranch.strategies.runtime.batch_share import BatchShare
Draws = Literal["same", "own", "shard"]
"""The ways to sample random minibatches: identically on all ranks, independently from all data, or from each shard."""

SERVER_RANK = -1  # the worker rank of a parameter server, which has no examples
_AHEAD = 64  # batches whose parts are selected at once, and again if the share moves


def _is_stream(rows: Rows) -> bool:
    return isinstance(rows, EpochVaryingRows) and rows.is_stream


def _assign_examples(rows: Rows, total: int, rank: int, size: int, seed: int) -> Indices:
    """Return the indices of the examples assigned to `rank`: a random subset, or every `size`-th one of a stream."""
    if _is_stream(rows):
        return sharding.make_range(rank, total, size)
    return sharding.assign_examples(total, rank, size, seed, computed=has_computed_order(rows))


@dataclass(frozen=True)
class StepMap:
    """The conversion between a task's steps and positions in its data, which are epochs and batches within those.

    Attributes:
        epoch_steps: The number of batches in an epoch.
        offset: The batches by which the position is ahead of the step, since the batch size has changed.
    """

    epoch_steps: int
    offset: int = 0

    @classmethod
    def for_shard(cls, shard: "Shard") -> "StepMap":
        """Return the map of `shard`. That of a user's own loop has no length, and gives epochs of no steps."""
        return cls(getattr(shard, "steps", 0), getattr(shard, "step_offset", 0))

    @classmethod
    def from_position(cls, epoch_steps: int, steps: int, epochs: int, batches: int) -> "StepMap":
        """Return the map in which `steps` steps end after `epochs` whole epochs and `batches` further batches."""
        return cls(epoch_steps, epochs * epoch_steps + batches - steps)

    def count_steps(self, epochs: int, batches: int = 0) -> int:
        """Return the steps that end after `epochs` whole epochs and `batches` further batches."""
        return epochs * self.epoch_steps + batches - self.offset

    def count_batches(self, steps: int, epoch: int) -> int:
        """Return the batches of `epoch` that `steps` steps have drawn. After its last, that is the epoch's length."""
        return steps + self.offset - epoch * self.epoch_steps

    def count_begun_epochs(self, steps: int) -> int:
        """Return the epochs from which `steps` steps draw, of which the last may be incomplete."""
        return -(-(steps + self.offset) // self.epoch_steps)

    def locate(self, steps: int) -> tuple[int, int]:
        """Return the epoch and the number of the batch that the step after `steps` steps draws."""
        return divmod(steps + self.offset, self.epoch_steps)


@dataclass(frozen=True)
class Shard:
    """One rank's share of the training examples, which it serves in batches.

    Every worker's shard yields the same number of batches per epoch.

    Attributes:
        source: Data source that holds the examples.
        members: Indices [n] (int64) of this rank's examples in `source`. For a large file of token ids, an object that
            computes them when it is indexed with a tensor.
        total: Number of examples over all ranks.
        rank: This rank's index among the workers, or -1 for a parameter server.
        size: Number of workers.
        batch_size: Maximum number of examples in a batch, per rank.
        seed: Seed for shuffling the examples in each epoch.
        dtype: Data type of the batches.
        whole: The examples of all ranks, if `source` holds only those of this rank.
        adopted: Number of `members` that were taken over from failed ranks.
        ordered: Whether every epoch follows the order of `members`, without shuffling.
        largest: Size of the largest shard if each rank supplied its own data, or 0 if one dataset was partitioned.
        microbatches: Number of parts of a training batch that are read separately, because a collate function builds
            them.
        step_offset: The steps by which the position in the data is ahead of the task's step, since the batch size has
            changed.
        share: The part of each batch that is read, if the sites or the workers split their batches.
    """

    source: Rows
    members: Indices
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
    microbatches: int = 1
    step_offset: int = 0
    share: "BatchShare | None" = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "seed", to_plain(self.seed))  # A user's strategy may save it.

    @classmethod
    def with_servers(
        cls,
        source: Rows,
        comm: Communicator,
        servers: int,
        batch_size: int,
        seed: int,
        dtype: torch.dtype = torch.float32,
    ) -> "Shard":
        """Partition `source` among the workers, and return this rank's shard. The first `servers` ranks get no data.

        `seed` determines the partition, which is the same on every rank.

        Raises:
            UsageError: There are more workers than examples, or (once batches are read) a batch exceeds a shard.
        """
        workers, number = comm.size - servers, comm.rank - servers
        members: Indices = torch.empty(0, dtype=torch.int64)
        if number >= 0:
            members = _assign_examples(source, len(source), number, workers, seed)
        rank, ordered = max(number, SERVER_RANK), _is_stream(source)
        return cls(source, members, len(source), rank, workers, batch_size, seed, dtype, ordered=ordered)

    @classmethod
    def for_rank(
        cls, source: Rows, comm: Communicator, batch_size: int, seed: int, dtype: torch.dtype = torch.float32
    ) -> "Shard":
        """Partition `source` among all ranks of `comm`, and return this rank's shard."""
        return cls.with_servers(source, comm, 0, batch_size, seed, dtype)

    @classmethod
    def whole_for_each(cls, source: Rows, batch_size: int, seed: int, dtype: torch.dtype) -> "Shard":
        """Return the shard of a lone worker, for each of several that take a `share` of its batches."""
        members = _assign_examples(source, len(source), 0, 1, seed)
        return cls(source, members, len(source), 0, 1, batch_size, seed, dtype, ordered=_is_stream(source))

    @classmethod
    def from_local_data(
        cls, source: Rows, comm: Communicator, sizes: Sequence[int], batch_size: int, seed: int, dtype: torch.dtype
    ) -> "Shard":
        """Wrap this rank's local dataset `source` in a shard, without partitioning it further.

        Use it for data that is already partitioned among the ranks.

        `sizes` holds the number of examples on each rank. Ranks with fewer examples get smaller batches.

        Raises:
            UsageError: A rank has fewer examples than an epoch has steps.
        """
        least, most = min(sizes), max(sizes)
        if most > least * batch_size:
            raise UsageError(
                f"Rank {sizes.index(least)} has {least:,} examples, too few to take as many steps as rank "
                f"{sizes.index(most)} with {most:,} examples. Partition the data more evenly, or use "
                f"{flag('batch_size')} {-(-most // least)}."
            )
        members = (
            sharding.make_range(0, len(source))
            if _is_stream(source) or has_computed_order(source)
            else torch.arange(len(source))
        )
        shard = cls(source, members, sum(sizes), comm.rank, comm.size, batch_size, seed, dtype)
        return replace(shard, ordered=_is_stream(source), largest=most)

    def redistribute(self, dead: frozenset[int]) -> "Shard":
        """Return this rank's data shard plus an equal share of the failed workers' examples.

        `dead` holds the indices of the failed workers.
        """
        alive = [rank for rank in range(self.size) if rank not in dead]
        position = alive.index(self.rank)
        original, *others = (
            _assign_examples(self.source, self.total, rank, self.size, self.seed) for rank in (self.rank, *sorted(dead))
        )
        members = concatenate([original, *(rows[position :: len(alive)] for rows in others)])
        members = sharding.materialize(members).sort().values if self.ordered else members
        return replace(
            self, source=self.whole or self.source, members=members, whole=None, adopted=len(members) - len(original)
        )

    def __len__(self) -> int:
        return len(self.members)

    @property
    def steps(self) -> int:
        """Number of batches per epoch on each worker. On a parameter server, the total over all workers."""
        if self.largest:
            return -(-self.largest // self.batch_size)
        each = sharding.steps_per_epoch(self.total, self.size, self.batch_size)
        return each * self.size if self.rank == SERVER_RANK else each

    def count_examples(self, number: int) -> int:
        """Return the size of the batch with that `number` in an epoch, before any `share` is taken of it."""
        size, larger = divmod(len(self), self.steps)
        return size + (number < larger)

    def batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Yield the batches of `epoch`, from batch number `start` onwards.

        An epoch contains each example once. The examples are shuffled, unless the shard is `ordered`.
        """
        steps = -(-len(self) // self.batch_size) if self.adopted else self.steps
        yield from self.iter_batches(epoch, self.shuffle(epoch, self.seed), steps, start)

    def shuffle(self, epoch: int, seed: int) -> Indices:
        """Return the positions in `members` in the order in which `epoch` reads them under `seed`."""
        if self.ordered:
            return sharding.make_range(0, len(self))
        return sharding.shuffle_shard(len(self), epoch, self.rank, seed, computed=has_computed_order(self.source))

    def iter_batches(self, epoch: int, order: Indices, steps: int, start: int) -> Iterator[Batch]:
        """Divide the positions `order` into `steps` batches of `epoch`, and yield those from number `start` onwards."""
        source = get_epoch_rows(epoch, self.source)
        # Prefetching stalls between two blocks.
        block = steps if isinstance(source, PrefetchingRows) and isinstance(order, Tensor) else sharding.BLOCK_STEPS
        for indices in iter_blocks(self.members, order, steps, start, block):
            if self.share:
                yield from self._read_share(source, indices, self.share)
            else:
                yield from self.read_batches(source, indices)

    def _read_share(self, source: Rows, indices: Sequence[Tensor], share: "BatchShare") -> Iterator[Batch]:
        """Yield this site's part of each batch. Reading ahead begins again whenever that part has moved."""
        done = 0
        while done < len(indices):
            positions, first = (share.positions, share.is_whole), done
            if warning := share.take_warning():
                notice(warning)
            for batch in self.read_batches(source, [share.select(index) for index in indices[done : done + _AHEAD]]):
                share.is_spare = not share.locate(len(indices[done]))
                share.read_again = partial(self._read_part, source, indices[done], share)
                yield batch
                done += 1
                if (share.positions, share.is_whole) != positions:
                    break
            if done == first:  # The source has ended early.
                return

    def _read_part(self, source: Rows, index: Tensor, share: "BatchShare") -> Batch:
        share.is_spare = not share.locate(len(index))
        return self.read_batch(source, share.select(index))

    def read_batches(self, source: Rows, indices: Sequence[Tensor]) -> Iterator[Batch]:
        """Yield the training batch of `source` for each tensor of example indices."""
        if self.microbatches == 1:
            yield from iter_row_batches(source, indices, self.dtype)
            return
        microbatches = self.share.count_microbatches() if self.share else self.microbatches
        groups = [index.tensor_split(min(microbatches, len(index))) for index in indices]
        batches = iter_row_batches(source, [part for group in groups for part in group], self.dtype)
        for index, group in zip(indices, groups, strict=True):
            parts = tuple(islice(batches, len(group)))
            yield replace(parts[0], size=len(index), microbatches=parts)

    def read_batch(self, source: Rows, index: Tensor) -> Batch:
        """Return the training batch of `source` with the examples `index`, without prefetching."""
        return source.take(index, self.dtype) if self.microbatches == 1 else next(self.read_batches(source, [index]))

    def group(self, epoch: int, number: int, groups: int) -> list[Tensor]:
        """Return the example indices of each batch in `epoch`, for one of the shard's `groups` fixed subsets.

        The shard is divided into `groups` fixed groups. The indices are positions in the shard.
        `number` is the index of the group.
        """
        order = torch.cat(sharding.epoch_batches(self.total, epoch, self.rank, self.size, self.seed, self.batch_size))
        longest = len(range(number, sharding.shard_length(self.total, 0, self.size), groups))
        return list(torch.tensor_split(order[order % groups == number], -(-longest // self.batch_size)))

    def batch_at(self, positions: Tensor) -> Batch:
        """Return the batch of the examples at `positions` in the shard."""
        return self.source.take(self.members[positions], self.dtype)

    def draw(self, number: int, fraction: float, draws: Draws) -> Batch:
        """Return a batch that holds a random `fraction` of the examples.

        `draws` selects whether to sample from this shard or from all the data, and whether ranks sample identically.
        They are sampled without replacement, with `number` as a seed.

        Raises:
            UsageError: The source is a stream.
        """
        if _is_stream(self.source):
            raise UsageError(
                "This strategy samples minibatches at random, which a streaming dataset does not support. Use "
                f"{flag('strategy')} averaging, which reads the data sequentially."
            )
        if draws == "shard":
            rows = self.members[sharding.sample_indices(len(self), fraction, number, self.rank, self.seed)]
            return self.read_batch(get_epoch_rows(number, self.source), rows)
        stream = self.rank if draws == "own" else 0
        everything = get_epoch_rows(number, self.whole or self.source)
        return self.read_batch(everything, sharding.sample_indices(self.total, fraction, number, stream, self.seed))

    def in_order(self, size: int, dtype: torch.dtype | None = None) -> Iterator[Batch]:
        """Yield all examples of the shard unshuffled, in batches of at most `size`, optionally in another `dtype`."""
        for start in range(0, len(self), size):
            positions = torch.arange(start, min(start + size, len(self)), device="cpu")
            yield self.source.take(self.members[positions], dtype or self.dtype)

    of = for_rank  # The manual uses both names.


def find_stream_position(shard: Shard, epoch: int, done: int) -> int:
    """Return the position in its stream of the first item that `shard` reads after `done` batches of `epoch`."""
    steps = -(-len(shard) // shard.batch_size) if shard.adopted else shard.steps
    size, larger = divmod(len(shard), steps)
    row = shard.members[torch.tensor([done * size + min(done, larger)], device="cpu")]
    return epoch * len(shard.source) + int(row)
