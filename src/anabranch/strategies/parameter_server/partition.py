"""Partitioning of the flat parameter vector into shards, and assignment of the shards to their owners.

    parameters   0 ........ 3 | 4 ........ 7 | 8 .... 9        three shards of at most four parameters
    owner             0               1             0
    offset            0               0             4          position of the shard in its owner's memory
    slot              0               0             1          index of the shard among its owner's shards

"contiguous" placement gives each owner one shard. "hashed" placement hashes shards of one megabyte into one bucket per
owner (Chilimbi et al. 2014, Project Adam, section 3.3). Shards are assigned round-robin in the order of their hashes,
which balances the buckets even if there are few shards. The first shard always belongs to the first owner, which counts
the examples.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from anabranch.errors import UsageError

Placing = Literal["contiguous", "hashed"]
SHARD_BYTES = 2**20


@dataclass(frozen=True)
class Piece:
    """The location of one parameter shard, in the flat parameter vector and in its owner's memory.

    Attributes:
        start: Index of the shard's first parameter.
        stop: Index after the shard's last parameter.
        owner: Zero-based index of the rank that holds the shard.
        offset: Position of the first parameter in the owner's memory.
        slot: Index of the shard among the owner's shards.
    """

    start: int
    stop: int
    owner: int
    offset: int
    slot: int

    @property
    def length(self) -> int:
        """The number of parameters in the shard."""
        return self.stop - self.start


@dataclass(frozen=True)
class Partition:
    """A division of the flat parameter vector into shards, each assigned to one of `owners` ranks.

    `pieces` holds the shards in parameter order.
    """

    pieces: tuple[Piece, ...]
    owners: int

    def split(self, x: Tensor) -> Iterator[tuple[Piece, Tensor]]:
        """Split the flat tensor `x` by shard, and return (shard, slice) pairs.

        `x` has shape [P].
        """
        return zip(self.pieces, x.split_with_sizes([piece.length for piece in self.pieces]), strict=True)

    def owned_by(self, owner: int) -> list[Piece]:
        """Return the shards that `owner` holds, in the order in which it stores them."""
        return [piece for piece in self.pieces if piece.owner == owner]

    def count_owned(self, owner: int) -> int:
        """Return the number of parameters that `owner` holds."""
        return sum(piece.length for piece in self.owned_by(owner))


def partition(parameters: int, owners: int, placing: Placing, itemsize: int = 4) -> Partition:
    """Divide the flat parameter vector into shards, and assign each shard to one of `owners` ranks.

    `placing` selects contiguous or hashed placement.

    The vector has `parameters` values of `itemsize` bytes each.
    """
    if parameters < 1 or owners < 1:
        raise UsageError(f"Cannot shard {parameters} parameters over {owners} ranks. Both numbers must be at least 1.")
    if placing == "contiguous":
        return contiguous(parameters, owners)
    return hashed(parameters, owners, max(1, SHARD_BYTES // itemsize))


def contiguous(parameters: int, owners: int) -> Partition:
    """Divide the parameters into one contiguous shard for each of `owners` ranks.

    Lengths differ by at most one, and surplus owners get no shard.
    """
    base, extra = divmod(parameters, owners)
    ends = [(owner + 1) * base + min(owner + 1, extra) for owner in range(owners)]
    spans = zip([0, *ends], ends, range(owners), strict=False)
    return Partition(tuple(Piece(start, stop, owner, 0, 0) for start, stop, owner in spans if stop > start), owners)


def hashed(parameters: int, owners: int, shard_size: int) -> Partition:
    """Split the parameters into shards of `shard_size`, and assign these to owners round-robin in hash order.

    The last shard may be shorter.
    """
    starts = range(0, parameters, shard_size)
    hash_order = {number: position for position, number in enumerate(sorted(range(len(starts)), key=_hash))}
    memory, slots = [0] * owners, [0] * owners
    pieces = []
    for number, start in enumerate(starts):
        stop, owner = min(start + shard_size, parameters), (hash_order[number] - hash_order[0]) % owners
        pieces.append(Piece(start, stop, owner, memory[owner], slots[owner]))
        memory[owner] += stop - start
        slots[owner] += 1
    return Partition(tuple(pieces), owners)


def _hash(shard: int) -> bytes:
    return hashlib.sha256(f"shard {shard}".encode()).digest()
