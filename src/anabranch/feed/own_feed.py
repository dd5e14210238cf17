"""The feed of a worker that adds batches of its own to those of the others."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from anabranch.feed.base import Feed, OrderWishes
from anabranch.feed.loaders import count_rows, find_length
from anabranch.feed.own_order import FIXED_ORDER, BatchOrder
from anabranch.feed.shuffler import Readers, Shuffler
from anabranch.utils.status import announce

if TYPE_CHECKING:
    from anabranch.job.elastic_group import ElasticGroup


class OwnFeed(Feed):
    """The feed of one of the `readers`, each of which reads all of its loader in an order of its own.

    If it `advises_split`, a site whose data seem to be those of the other `sites` learns of `split_batches`.
    """

    def __init__(self, sites: "ElasticGroup | None", readers: Readers, *, advises_split: bool) -> None:
        super().__init__(sites)
        self._readers = readers
        self._advises_split = advises_split and readers.process == 0
        self._examples = 0  # of the first loader whose batches could be divided
        self._batch_size = 0

    @property
    def counts_items(self) -> bool:
        return bool(self._sites and self._sites.is_exact)

    def open_order(self, loader: Any, seed: int, wishes: OrderWishes, number: int = 0) -> BatchOrder:
        self._note_loader(loader)
        return BatchOrder(
            loader, self._readers, seed, keep_order=wishes.keep_order, permutes_batches=wishes.permutes_batches
        )

    def make_shufflers(
        self, loaders: Sequence[object], undo: ExitStack, seed: int, *, reorders: bool
    ) -> list[Shuffler]:
        self._note_loader(loaders[0])
        shufflers = [Shuffler(loader, self._readers, undo, seed) for loader in loaders if reorders]
        if self._readers.process == 0 and not all(shuffler.can_shuffle for shuffler in shufflers):
            announce(FIXED_ORDER)
        return shufflers

    @contextmanager
    def handing_out(self, batch: object, *, is_in_loop: bool) -> Iterator[None]:
        """Let an exact step count by the examples of `batch` too, if the loop has not named their number."""
        sites = self._sites
        if sites and sites.is_exact and self._batch_size and is_in_loop and not sites.steps.batch:
            examples = min(count_rows(batch) or self._batch_size, self._batch_size)
            sites.steps.count_items(sites.membership.processes.sum(examples)[0])
        yield

    def begin_step(self, *, overflow: bool) -> None:
        """Do nothing, because a worker may take its batches from anywhere."""

    def end_step(self) -> None:
        """Advise to split the batches, once there are other sites, and all have as many examples."""
        sites = self._sites
        if (
            sites
            and self._advises_split
            and self._examples
            and sites.membership.board.list_other_examples() == {self._examples}
        ):
            self._advises_split = False
            announce(
                "Each site adds a batch of its own, so this job ends no sooner than on one. If the sites have the same "
                "data, start the next job with split_batches=True, and they divide each batch."
            )

    def _note_loader(self, loader: object) -> None:
        """Note the batch of the loop's first `loader`, and publish the size of its data if that could be divided."""
        size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
        self._batch_size = self._batch_size or (size if isinstance(size, int) else 0)
        if self._sites is None or self._examples:
            return
        batch = self._sites.steps.batch or size
        if isinstance(batch, int) and batch > 1:
            # Reading an example could change the result of a loop that has not asked for it.
            self._examples = find_length(getattr(loader, "dataset", None))
            self._sites.membership.board.report_examples(self._examples)
