"""A site's or a worker's part of each batch, in a job that splits its batches."""

from torch import Tensor


class BatchShare:
    """The positions in each batch that a site trains on. Its `Shard` reads them.

    `JobSteps` moves them, or the `LoadBalancer` if the workers or sites are fixed.

    Args:
        batch: The examples in a step of the whole job, or 0 while a user's loop has yet to name its loader.
        microbatch: The most that this site computes at once.
        least: The fewest that the model can train on.

    Attributes:
        positions: The site's positions in a batch of the full size. Until it has entered the job, those are all.
        place: The number of sites with earlier positions, and of all that have any.
        is_spare: Whether the present batch is too short to have a part for the site, which thus repeats another's.
    """

    def __init__(self, batch: int, microbatch: int, least: int = 1) -> None:
        self.batch = batch
        self.microbatch = microbatch
        self.least = least
        self.positions = range(batch)
        self.place = (0, 1)
        self.is_spare = False

    @property
    def fraction(self) -> float:
        """The site's part of the batch, from 0 to 1."""
        return len(self.positions) / max(1, self.batch)

    def count_microbatches(self) -> int:
        """Return the number of microbatches over which the site accumulates its present part."""
        return max(1, -(-len(self.positions) // self.microbatch))

    def locate(self, examples: int) -> range:
        """Return the site's positions in a batch of that many `examples`, which may be fewer than the full size."""
        return range(examples * self.positions.start // self.batch, examples * self.positions.stop // self.batch)

    def locate_with_least(self, examples: int) -> range:
        """Like `locate`, but give every site `least` examples. If there are too few for that, the parts overlap."""
        before, sites = self.place
        spare = examples - sites * self.least
        if spare < 0 or not self.positions:
            start = max(0, min(before * self.least, examples - self.least))
            return range(start, min(start + self.least, examples))
        full_spare = self.batch - sites * self.least
        if not full_spare:
            return self.locate(examples)
        ends = ((before * self.least, self.positions.start), ((before + 1) * self.least, self.positions.stop))
        return range(*(reserved + spare * (position - reserved) // full_spare for reserved, position in ends))

    def select(self, index: Tensor) -> Tensor:
        """Return the site's part of a batch's `index`.

        A batch cannot be empty, so a site without a part gets one example. It usually skips that step.
        """
        part = self.locate(len(index))
        return index[part.start : max(part.stop, part.start + 1)]
