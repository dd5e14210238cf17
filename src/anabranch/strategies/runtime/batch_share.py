"""A site's or a worker's part of each batch, in a job that splits its batches."""

from collections.abc import Callable, Sequence

from torch import Tensor

from anabranch.errors import UsageError
from anabranch.types import Batch
from anabranch.utils.shares import Parts

_DIFFERS = "The result thus differs from that of one site."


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
        warning: The cause and the remedy that are due when the site first cuts a microbatch.
        is_exact: Whether the site takes exact steps, in which no doubtful part counts.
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
        self.is_exact = False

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

    @property
    def is_doubtful(self) -> bool:
        """Whether this part may not add up with those of the other sites to the whole batch, by what the site knows."""
        if not 0 < self.fraction < 1:
            return False
        if self.parts in (Parts.WANTED, Parts.UNDIVIDED):
            return True
        needs_whole = self.parts.add_up and not self.parts.may_be_apart and self.unit < self.batch
        return not self.is_whole and (self.parts is Parts.DIFFERENT or (needs_whole and self.batch % self.unit == 0))

    def require_examples(self, least: int) -> None:
        """Give each site whole microbatches if a batch has several, and otherwise at least that many examples."""
        self.least = self.unit if least > 1 and 1 < self.unit < self.batch else least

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
        if warning and self.is_exact and self.microbatch < self.unit:
            raise UsageError(
                f"This site computes only {self.microbatch:,} of {self.unit:,} examples at once. {warning}"
            )
        return warning if self.is_exact or not warning else f"{warning} {_DIFFERS}"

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
        """Like `locate`, but give every site `least` examples. One that `repeats` gets some of another site's."""
        before, sites = self.place
        spare = examples - sites * self.least
        if self.repeats(examples) or not self.positions:
            return range(min(self.least, examples))
        if spare < 0:
            takers = max(1, examples // self.least)
            return range(examples * before // takers, examples * (before + 1) // takers)
        full_spare = self.batch - sites * self.least
        if not full_spare:
            return self.locate(examples)
        ends = ((before * self.least, self.positions.start), ((before + 1) * self.least, self.positions.stop))
        return range(*(reserved + spare * (position - reserved) // full_spare for reserved, position in ends))

    def repeats(self, examples: int) -> bool:
        """Return whether a batch of that many `examples` is too short to have `least` of them for this site."""
        return self.place[0] >= max(1, examples // self.least)

    def select(self, index: Tensor) -> Tensor:
        """Return the site's part of a batch's `index`.

        A batch cannot be empty, so a site without a part gets one example. It usually skips that step.
        """
        part = self.locate(len(index))
        return index[part.start : max(part.stop, part.start + 1)]
