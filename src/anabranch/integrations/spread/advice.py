"""The advice to split the batches, for sites that each add a batch of what seems to be the same data."""

from anabranch.integrations.feed.samplers import find_length
from anabranch.strategies.sync.elastic_group import ElasticGroup
from anabranch.utils.status import announce


class SplitAdvice:
    """The advice for one of the `sites`, which `is_wanted` unless its script has made a choice."""

    def __init__(self, sites: ElasticGroup, *, is_wanted: bool) -> None:
        self._sites = sites
        self._is_wanted = is_wanted and sites.membership.processes.rank == 0
        self._examples = 0

    def note_loader(self, loader: object) -> None:
        """Publish the size of the data, if the batches of the loop's first `loader` could be divided."""
        batch = self._sites.steps.batch or getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
        if isinstance(batch, int) and batch > 1 and not self._examples:
            # Reading an example could change the result of a loop that has not asked for it.
            self._examples = find_length(getattr(loader, "dataset", None))
            self._sites.membership.report_examples(self._examples)

    def give_once(self) -> None:
        """Print the advice if there are other sites, and all have as many examples."""
        if self._is_wanted and self._examples and self._sites.membership.list_other_examples() == {self._examples}:
            self._is_wanted = False
            announce(
                "Each site adds a batch of its own, so this job ends no sooner than on one. If the sites have the same "
                "data, start the next job with split_batches=True, and they divide each batch."
            )
