"""The schedule on which Streaming DiLoCo and Decoupled DiLoCo synchronize fragments of the weights in turn."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch

from anabranch.comm.base import Communicator, sum_over_shards
from anabranch.errors import UsageError, flag
from anabranch.optim import Shapes
from anabranch.strategies.sync.sending import check_not_model_parallel
from anabranch.utils.fields import option

_FRAGMENTS, _DELAY = 4, 2


def fragments_option() -> Any:
    """Define the `fragments` option, the number of weight slices that are synchronized separately."""
    default = f"{_FRAGMENTS} (fewer if --every is small)"
    return option(
        None, "number of equal weight fragments, synchronized in turn", default_text=default, least=1, paper="P"
    )


def delay_option() -> Any:
    """Define the `delay` option, the number of local steps taken while a weight slice is being sent."""
    default = f"{_DELAY} (fewer if --every is small)"
    return option(
        None, "local steps that a worker takes while a fragment is in flight", default_text=default, least=0, paper="τ"
    )


class Block(NamedTuple):
    """The part of a parameter that this rank holds: a block of `shape` at `offset` in a tensor of `full_shape`."""

    full_shape: torch.Size
    offset: Sequence[int]
    shape: Sequence[int]

    def count_before(self, position: int) -> int:
        """Return the number of the block's elements among the first `position` elements of the flattened parameter."""
        if position <= 0 or not math.prod(self.shape):
            return 0
        if position >= self.full_shape.numel():
            return math.prod(self.shape)
        row, rest = divmod(position, self.full_shape[1:].numel())
        row -= self.offset[0]
        inside = Block(self.full_shape[1:], self.offset[1:], self.shape[1:])
        whole_rows = min(max(row, 0), self.shape[0]) * math.prod(inside.shape)
        return whole_rows + (inside.count_before(rest) if 0 <= row < self.shape[0] else 0)


def locate_blocks(comm: Communicator, shapes: Shapes) -> list[Block]:
    """Return where this rank's parameters, of the given `shapes`, lie in those of the full model. Collective."""
    if locate := getattr(comm, "locate_shards", None):
        return list(locate())
    if (position := getattr(comm, "row_shard", None)) is None:
        check_not_model_parallel(comm, "streaming-diloco")
        return [Block(shape, [0] * len(shape), shape) for shape in shapes]
    part, parts = position
    table = torch.zeros(parts, len(shapes), dtype=torch.int64, device="cpu")
    table[part] = torch.tensor([shape.numel() for shape in shapes])
    sizes = sum_over_shards(comm, table).T.tolist()
    return [Block(torch.Size([sum(n)]), [sum(n[:part])], [n[part]]) for n in sizes]  # flattened, rows stay in order


@dataclass(frozen=True)
class Fragments:
    """The schedule for synchronizing `count` fragments of the weights, one at a time.

    Each fragment is sent once in `every` steps, and its result is applied `delay` steps later.
    """

    every: int
    count: int
    delay: int

    @classmethod
    def create(cls, every: int, count: int | None, delay: int | None, *, carries: bool = False) -> "Fragments":
        """Create and validate a schedule that synchronizes `count` weight fragments once per `every` steps.

        A `count` or `delay` of None gets its default, reduced to fit `every`. If the merge `carries` the progress made
        during the delay, that may be as long as the period.
        """
        delay = 1 if carries and delay is None else delay
        count = count or max(1, min(_FRAGMENTS, every // (delay or 1)))
        delay = min(_DELAY, every // count, every - 1) if delay is None else delay
        if (min_every := count * max(delay, 1)) > every:
            raise UsageError(
                f"{flag('every')} {every} is too small: sending {count} weight fragments ({flag('fragments')}) one "
                f"after another with {flag('delay')} {delay} takes {min_every} steps. Use {flag('every')} {min_every} "
                "or more."
            )
        if delay >= every and not carries:  # Mixing would overwrite the weights just before they are sent again.
            raise UsageError(
                f"{flag('delay')} {delay} must be less than {flag('every')} {every}. Use {flag('delay')} {every - 1} "
                "or less."
            )
        return cls(every, count, delay)

    def slices(self, weights: int) -> list[slice]:
        """Divide a flat vector of `weights` elements into contiguous fragments, and return the slice of each."""
        return [slice(*ends) for ends in pairwise(weights * p // self.count for p in range(self.count + 1))]

    def count_local(self, blocks: Sequence[Block]) -> list[int]:
        """Return how many of this rank's weights lie in each of the `slices` of the full model.

        A block keeps the order of its elements, so each fragment is a slice of the local weights too. It may be empty.
        """
        *starts, total = accumulate((block.full_shape.numel() for block in blocks), initial=0)
        ends = [
            sum(block.count_before(bounds.stop - start) for block, start in zip(blocks, starts, strict=True))
            for bounds in self.slices(total)
        ]
        return [stop - start for start, stop in pairwise([0, *ends])]

    def group_parameters(self, shapes: Shapes, full_shapes: Shapes | None = None) -> list[Shapes]:
        """Divide consecutive parameters with the given `shapes` into fragments of about equal size.

        If they are shards, the sizes are those of their `full_shapes`.
        """
        if len(shapes) < self.count:
            raise UsageError(
                f"With outer_optimizer each fragment consists of whole parameters, but the model has {len(shapes)} for "
                f"{self.count} fragments. Use {flag('fragments')} {len(shapes)} or less."
            )
        ends, cuts = [0, *accumulate(shape.numel() for shape in full_shapes or shapes)], [0]
        for p in range(1, self.count):
            candidates = range(cuts[-1] + 1, len(shapes) - (self.count - p) + 1)
            cuts.append(min((abs(ends[cut] * self.count - ends[-1] * p), cut) for cut in candidates)[1])
        return [shapes[start:stop] for start, stop in pairwise([*cuts, len(shapes)])]

    def send_step(self, turn: int) -> int:
        """Return the training step after which transfer number `turn` of a weight fragment starts.

        That transfer sends fragment `turn % count`.
        The index is zero-based.
        """
        return self.every + turn * self.every // self.count

    def find_sent(self, steps: int) -> int | None:
        """Return the index of the fragment that is sent after exactly `steps` training steps, or None."""
        turn = self.latest_turn(steps)
        return turn % self.count if turn >= 0 and self.send_step(turn) == steps else None

    def latest_turn(self, steps: int) -> int:
        """Return the index of the most recent weight-fragment transfer after `steps` training steps.

        The result is negative if none has started.
        """
        return ((steps - self.every + 1) * self.count - 1) // self.every
