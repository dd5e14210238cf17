"""`Feed`, the owner of a loop's data."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from anabranch.errors import UsageError
from anabranch.utils.notices import notice

if TYPE_CHECKING:
    from anabranch.feed.shuffler import Shuffler
    from anabranch.job.elastic_group import ElasticGroup


class Order(ABC):
    """The batches that a process reads from one loader. A pass has `length` of them, or 0 if that is not known."""

    length: int

    @abstractmethod
    def iter_batches(self, turn: int, skipped: int) -> Iterator[Any]:
        """Yield endless passes from that with the number `turn`, without the first `skipped` batches."""

    def count_batches(self, steps: int, pace: float) -> int:
        """Return the batches that a loop has drawn after that many `steps`, with usually `pace` in each."""
        return round(steps * pace)

    def count_loader_batches(self, length: int) -> int:
        """Return the length that the script's loader would have for a pass of that `length`."""
        return length

    def report(self) -> None:  # noqa: B027
        """Tell the user if the order is not what the loop may expect."""

    def leave_epochs_to_script(self) -> None:  # noqa: B027
        """Note that the loop has epochs, and so would itself tell a sampler their numbers."""

    def set_epoch(self, epoch: int) -> None:  # noqa: B027
        """Note that the loop has called this method of its loader."""

    def end_pass(self) -> None:  # noqa: B027
        """Note that the loop has reached the end of a pass."""

    def repeat_pass(self) -> None:  # noqa: B027
        """Note that the loop has only looked at the present pass, and begins it again."""

    def close(self) -> None:  # noqa: B027
        """Leave the loader as it was."""


class OrderWishes(NamedTuple):
    """The options of a loop for one loader.

    Attributes:
        keep_order: Whether a worker with batches of its own keeps the loader's order.
        permutes_batches: Whether it otherwise takes the batches of a sampler without a seed in a random order.
        multiple_of: The number of which a site's part of a split batch must be a multiple.
    """

    keep_order: bool = False
    permutes_batches: bool = False
    multiple_of: int = 1


class StepBatches(NamedTuple):
    """An `Order`'s batch that is a whole step. The loop gets its `microbatches` one by one."""

    microbatches: Iterator[Any]


def iter_for_loop(batch: object) -> Iterator[Any]:
    """Return what a loop gets for a `batch` of an `Order`."""
    return batch.microbatches if isinstance(batch, StepBatches) else iter([batch])


class ItemCounter(Protocol):
    """The receiver of the counts by which a job weights a site's present step. `JobSteps` documents it."""

    def count_items(self, items: float, *, is_total: bool = False) -> None: ...

    def count_terms(self, terms: float | None) -> None: ...


class Feed(ABC):
    """The owner of a loop's data among these `sites`, if it has any. The methods are collective.

    It opens the loaders, counts the items by which a step is weighted, and begins and ends the data of each step.

    Attributes:
        is_endless: Whether the job has no last step, because the loop is only checked.
        max_batches: The batches after which such a loop leaves a pass or `Spread.batches`, if there is a limit.
    """

    is_endless = False
    max_batches: int | None = None

    def __init__(self, sites: "ElasticGroup | None") -> None:
        self._sites = sites
        self._counter: ItemCounter | None = sites.steps if sites else None
        self._has_tokens = False  # whether the loop has named those of its present step

    @abstractmethod
    def open_order(self, loader: Any, seed: int, wishes: OrderWishes, number: int = 0) -> Order:
        """Return the batches of `loader` for a user's own loop, with the job's `seed`. It has that `number` there."""

    @abstractmethod
    def make_shufflers(
        self, loaders: Sequence[object], undo: ExitStack, seed: int, *, reorders: bool
    ) -> "list[Shuffler]":
        """Note a trainer's `loaders`. If it `reorders`, return what gives them their own order until `undo` closes."""

    @abstractmethod
    def handing_out(self, batch: object, *, is_in_loop: bool) -> AbstractContextManager[None]:
        """Wrap the time for which a user's own loop has `batch`. Unless it `is_in_loop`, a thread prefetches it."""

    @abstractmethod
    def begin_step(self, *, overflow: bool) -> None:
        """Check the data of the step that now begins. A `GradScaler` skips one with an `overflow`."""

    @abstractmethod
    def end_step(self) -> None:
        """End the data of the step that the loop has just taken."""

    @property
    def can_repeat(self) -> bool:
        """Whether the present step could be taken again with another part of its batch."""
        return False

    @property
    def can_recompute(self) -> bool:
        """Whether `recompute` can do that at once. Otherwise the loop must get its batches again."""
        return False

    def recompute(self) -> None:
        """Replace the step's gradients by those of the site's present part."""
        raise NotImplementedError

    def discard_step(self) -> None:  # noqa: B027
        """End the data of a step that the loop will take again."""

    @property
    @abstractmethod
    def counts_items(self) -> bool:
        """Whether the job weights the present step by its items."""

    @property
    def may_complete_gradient(self) -> bool:
        """Whether the present backward pass may give the site's gradient its final values."""
        return True

    def preview_count(self) -> tuple[float, float | None] | None:
        """Return the items and terms that `begin_step` would now count, or None if it would keep those so far."""
        return None

    def note_comparison(self, *, is_compared: bool) -> None:  # noqa: B027
        """Note whether the step's gradient `is_compared` with that of its last backward pass."""

    def note_change(self) -> None:  # noqa: B027
        """Note that such a comparison has found a difference."""

    def count_tokens(self, tokens: float, *, has_ranks: bool) -> None:
        """Let the site's next step count by the `tokens` of all its processes. A loop that `has_ranks` cannot."""
        if not 0 <= tokens < math.inf:
            raise UsageError(f"tokens must be finite and at least 0, got {tokens}.")
        if self._counter and self.counts_items:
            self._has_tokens = True
            self._counter.count_items(self._add_up(tokens), is_total=True)
        elif self._sites or has_ranks:
            notice("tokens is ignored, since it applies only to split batches, and to allreduce through a relay.")

    def scale_sum(self, value: float) -> float:
        """Return the part of a loop's sum over its last pass that no other site has too."""
        return value

    def _add_up(self, tokens: float) -> float:
        return self._sites.membership.processes.sum(tokens)[0] if self._sites else tokens

    def iter_checked_pass(self, batches: Iterator[Any], length: int) -> Iterator[Any]:  # noqa: ARG002
        """Yield a pass of that `length` from the endless `batches`, for a feed that `is_endless`."""
        return batches
