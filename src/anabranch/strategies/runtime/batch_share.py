"""A site's or a worker's part of each batch, in a job that splits its batches."""

from collections.abc import Callable, Sequence

from torch import Tensor

from anabranch.types import Batch
from anabranch.utils.shares import Parts


class BatchShare:
    """The positions in each batch that a site trains on. Its `Shard` reads them.

    `JobSteps` moves those of a site, and the `LoadBalancer` those of a worker.

    Args:
        batch: The examples in a step of the whole job, or 0 while a user's loop has yet to name its loader.
        microbatch: The most that this site computes at once.
        least: The fewest that the model can train on.
        unit: The examples in a microbatch of the recipe, if shares should consist of whole ones.

    Attributes:
        positions: The site's positions in a batch of the full size. Until it has entered the job, those are all.
        place: The number of sites with earlier positions, and of all that have any.
        is_spare: Whether the present batch is too short to have a part for the site, which thus repeats another's.
        is_whole: Whether the positions of all sites are multiples of `unit`.
        parts: What this site has found out about the parts of a microbatch.
        job_parts: What the sites of the last round had found out.
        wants_parts: Whether those need to know more.
        warning: The notice that is due when the site first cuts a microbatch.
        read_again: Function that returns the present part of the batch that a `Shard` has last yielded.
    """

    read_again: Callable[[], Batch]

    def __init__(self, batch: int, microbatch: int, least: int = 1, unit: int = 1) -> None:
        self.batch = batch
        self.microbatch = microbatch
        self.least = least
        self.positions = range(batch)
        self.place = (0, 1)
        self.is_spare = False
        self.unit = unit
        self.is_whole = True
        self.parts = Parts.UNKNOWN
        self.job_parts = Parts.UNKNOWN
        self.wants_parts = False
        self.warning = ""

    @property
    def fraction(self) -> float:
        """The site's part of the batch, from 0 to 1."""
        return len(self.positions) / max(1, self.batch)

    @property
    def has_microbatches(self) -> bool:
        """Whether the batch has several microbatches of several examples, and each site takes whole ones."""
        return self.is_whole and 1 < self.unit < self.batch

    @property
    def is_cut(self) -> bool:
        """Whether the site computes anything but whole microbatches of the recipe."""
        return bool(self.positions) and (not self.is_whole or self.microbatch < self.unit)

    @property
    def counts_examples(self) -> bool:
        """Whether the site's microbatches count by their examples, and not equally as the recipe's do."""
        return self.fraction < 1 and (self.is_cut or not self.has_microbatches)

    def take(self, counts: Sequence[int], number: int) -> None:
        """Take the part with that `number`, of a batch that is divided into these `counts`."""
        start = sum(counts[:number])
        self.positions = range(start, start + counts[number])
        self.place = (number, len(counts))
        self.is_whole = all(count % self.unit == 0 for count in counts)

    def take_warning(self) -> str:
        """Return and forget the `warning`, if the site now cuts a microbatch."""
        warning = self.warning if self.is_cut else ""
        self.warning = "" if warning else self.warning
        return warning

    def in_microbatches(self) -> "BatchShare":
        """Return this share, which `is_whole`, with the recipe's microbatches in place of its examples."""
        share = BatchShare(max(1, self.batch // self.unit), 1)
        share.positions = range(self.positions.start // self.unit, self.positions.stop // self.unit)
        share.place = self.place
        return share

    def count_microbatches(self) -> int:
        """Return the number of microbatches over which the site accumulates its present part."""
        if self.has_microbatches:
            return max(1, len(self.positions) // self.unit * -(-self.unit // self.microbatch))
        return max(1, -(-len(self.positions) // self.microbatch))

    def locate(self, examples: int) -> range:
        """Return the site's positions in a batch of that many `examples`, which may be fewer than the full size."""
        if self.has_microbatches:  # They differ by at most one example, as `Batch.split` makes them.
            size, larger = divmod(examples, self.batch // self.unit)
            numbers = self.in_microbatches().positions
            return range(*(number * size + min(number, larger) for number in (numbers.start, numbers.stop)))
        return range(examples * self.positions.start // self.batch, examples * self.positions.stop // self.batch)

    def weigh(self, examples: int) -> float:
        """Return how many of the `examples` of a batch the site's part stands for. Microbatches count equally."""
        return examples * self.fraction if self.has_microbatches else len(self.locate(examples))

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
