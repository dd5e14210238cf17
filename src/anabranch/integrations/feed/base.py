"""`Feed`, the owner of a loop's data."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any, Protocol

from anabranch.errors import UsageError
from anabranch.integrations.feed.own_order import Shuffler
from anabranch.utils.notices import notice

if TYPE_CHECKING:
    from anabranch.strategies.multisite.elastic_group import ElasticGroup


class Order(Protocol):
    """The batches that a process reads from one loader. A pass has `length` of them, or 0 if that is not known."""

    length: int

    def iter_batches(self, turn: int, skipped: int) -> Iterator[Any]:
        """Yield endless passes from that with the number `turn`, without the first `skipped` batches."""

    def report(self) -> None:
        """Tell the user if the order is not what the loop may expect."""

    def close(self) -> None:
        """Leave the loader as it was."""


class ItemCounter(Protocol):
    """The receiver of the counts by which a job weights a site's present step. `JobSteps` documents it."""

    def count_items(self, items: float, *, is_total: bool = False) -> None: ...

    def count_terms(self, terms: float | None) -> None: ...


class Feed(ABC):
    """The owner of a loop's data among these `sites`, if it has any. The methods are collective.

    It opens the loaders, counts the items by which a step is weighted, and begins and ends the data of each step.

    Attributes:
        is_endless: Whether the job has no last step, because the loop is only checked.
    """

    is_endless = False

    def __init__(self, sites: "ElasticGroup | None") -> None:
        self._sites = sites
        self._counter: ItemCounter | None = sites.steps if sites else None
        self._has_tokens = False  # whether the loop has named those of its present step

    @abstractmethod
    def open_order(
        self, loader: Any, seed: int, number: int = 0, *, keep_order: bool = False, permutes_batches: bool = False
    ) -> Order:
        """Return the batches of `loader` for a user's own loop, in which it has that `number`.

        The other arguments are those of `BatchOrder`. They do not apply to the order of a job that splits its batches.
        """

    @abstractmethod
    def make_shufflers(
        self, loaders: Sequence[object], undo: ExitStack, seed: int, *, reorders: bool
    ) -> list[Shuffler]:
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

    def note_comparison(self, *, is_compared: bool, is_changed: bool) -> None:  # noqa: B027
        """Note whether the step's gradient `is_compared` with that of its last backward pass, and `is_changed`."""

    def count_tokens(self, tokens: float, *, has_ranks: bool) -> None:
        """Let the site's next step count by the `tokens` of all its processes. A loop that `has_ranks` cannot."""
        if not 0 <= tokens < math.inf:
            raise UsageError(f"tokens must be finite and at least 0, got {tokens}.")
        if self._counter and self.counts_items:
            self._has_tokens = True
            self._counter.count_items(self._add_up(tokens), is_total=True)
        elif self._sites or has_ranks:
            notice("tokens is ignored, since it applies only to split batches, and to allreduce through a relay.")

    def _add_up(self, tokens: float) -> float:
        return self._sites.membership.processes.sum(tokens)[0] if self._sites else tokens

    def iter_checked_pass(self, batches: Iterator[Any], length: int) -> Iterator[Any]:  # noqa: ARG002
        """Yield a pass of that `length` from the endless `batches`, for a feed that `is_endless`."""
        return batches
