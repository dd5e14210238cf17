"""The feed of a site in a job that splits its batches: the recipe on which the sites agree, and this site's share."""

import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from anabranch.errors import UsageError
from anabranch.integrations.feed.base import Feed
from anabranch.integrations.feed.cutting import Microbatch, StepPart
from anabranch.integrations.feed.gradient_weight import GradientWeight
from anabranch.integrations.feed.job_order import JobOrder
from anabranch.integrations.feed.own_order import Shuffler
from anabranch.integrations.feed.part_loader import PartLoader
from anabranch.integrations.feed.recipe import SEEDS, LossDivisor, Recipe, check_one_microbatch, propose_recipe
from anabranch.integrations.feed.source import ExampleSource
from anabranch.integrations.feed.split_order import SplitOrder
from anabranch.sites import SiteProcesses, describe_gain, make_definition_error
from anabranch.strategies.multisite.elastic_group import ElasticGroup
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice
from anabranch.utils.status import announce

_LOADER_STRIDE = 100_003  # between the seeds of two loaders, to each of which a pass adds its number
_REPORT_SECONDS = 60.0


class SplitFeed(Feed):
    """The feed of a loop whose batches are divided among `sites`, which are None if it runs alone.

    It alone weights the gradients of `module`, and tells the job whether a part is spare. It lasts until `close`.

    Attributes:
        processes: The processes of this site.
        share: The site's part of each batch, in the recipe's groups.
        state: The recipe, as the strategy's state has it for checkpoints and newcomers. It is zero until it is known.
        recipe: The job's recipe, once the loop has named its loader.
        loss_divisor: That of the first site's framework, once the loop has named its loader, or else 0.
    """

    def __init__(self, sites: ElasticGroup | None, processes: SiteProcesses | None, module: nn.Module) -> None:
        super().__init__(sites)
        self._module = module
        self._undo = ExitStack()
        self._weight = GradientWeight(module, self._undo)
        self.processes = processes or SiteProcesses()
        self.share = BatchShare(0, 1)
        self.state = torch.zeros(1, 1, len(Recipe._fields), dtype=torch.int64, device="cpu")
        self.recipe: Recipe | None = None
        self.loss_divisor = 0
        self._seed = zlib.crc32(sites.membership.name.encode()) if sites else 0
        self._unused_parts: int | None = None  # those that a user's own loop has read, less its steps
        self._is_in_part = False
        self._has_stepped = False
        self._first_microbatch = 1
        self._reported_count = 0
        self._reported_at = time.monotonic()

    def close(self) -> None:
        """Remove the hooks, and leave the user's samplers as they were."""
        self._undo.close()

    @property
    def counts_items(self) -> bool:
        return True

    # The loaders.

    def open_order(
        self, loader: Any, seed: int, number: int = 0, *, keep_order: bool = False, permutes_batches: bool = False
    ) -> SplitOrder:
        source = ExampleSource(loader, self.processes.size)
        try:
            proposal = propose_recipe(source, self._module, self.processes.size, accumulate=1)
        except UsageError as error:
            if self.recipe is None:
                raise
            # The loop may only evaluate this loader.
            return SplitOrder(loader, self.open_further(source, number), self._begin_part, error)
        if self.recipe is not None:
            return SplitOrder(loader, self.open_further(source, number), self._begin_part)
        parts = self.open(source, proposal)
        check_one_microbatch(proposal, parts.order.recipe)
        self._unused_parts = 0
        return SplitOrder(loader, parts, self._begin_part)

    def make_shufflers(
        self, loaders: Sequence[object], undo: ExitStack, seed: int, *, reorders: bool
    ) -> list[Shuffler]:
        """Return none, because all sites have one order."""
        return []

    def open(
        self, source: ExampleSource, proposal: Recipe, limit: int | None = None, divisor: LossDivisor | None = None
    ) -> PartLoader:
        """Agree on the recipe, given the site's `proposal`, and return the loader of its part of `source`. Collective.

        A pass takes at most `limit` microbatches of the whole site. With a `divisor`, the sites agree on that too.
        """
        self._undo.callback(source.close)
        proposal = Recipe(*self.processes.broadcast(*proposal))
        order = JobOrder(source, proposal, limit)
        checksum = order.hash_order()
        if sum(self.processes.max(checksum, -checksum)):
            raise UsageError(
                "The sites cannot divide the batches, because this site's processes already read different data. Give "
                "all of them the whole data, with a DistributedSampler or none, or remove split_batches."
            )
        proposal = proposal._replace(checksum=order.hash_data())
        recipe = self._agree(proposal, divisor)
        if recipe != proposal:
            order = JobOrder(source, recipe, limit)
        self._first_microbatch = source.microbatch
        unit = "microbatches" if source.is_collated else "examples"
        text = f"The sites split each batch of {recipe.batch:,} {unit} by their speeds."
        if recipe.batch != proposal.batch:
            text += f" That is the first site's batch, in place of this one's {proposal.batch:,}."
        if recipe != proposal and order.hash_data() != recipe.checksum:
            text += (
                " This site has other examples than the first, or another order, so each draws its share from its "
                "own. An epoch then covers only that share of each site's data."
            )
        self._say(text)
        return self._make_loader(order)

    def open_further(self, source: ExampleSource, number: int = 0, limit: int | None = None) -> PartLoader:
        """Like `open`, for a loader that replaces the first, or for another with that `number`."""
        assert self.recipe is not None
        recipe = self.recipe._replace(
            batch=max(1, self.recipe.batch * source.microbatch // self._first_microbatch),
            seed=(self.recipe.seed + number * _LOADER_STRIDE) % SEEDS,
        )
        if number or recipe.batch != self.recipe.batch:
            recipe = recipe._replace(multiple=recipe.batch if source.drops_last else 1)
        return self._make_loader(JobOrder(source, recipe, limit))

    def _make_loader(self, order: JobOrder) -> PartLoader:
        return PartLoader(order, self.share, self.processes, self._seed)

    def _agree(self, proposal: Recipe, divisor: LossDivisor | None) -> Recipe:
        is_settled = bool(self.state.any())
        values = self.state.flatten().tolist() if is_settled else list(proposal)
        if divisor:  # It is no part of the state that a newcomer receives, so that one must ask for it.
            values.append(divisor.value)
            is_settled &= divisor.is_settled
        if self._sites:
            values = self._sites.membership.agree_on_recipe(values, is_settled=is_settled)
        size = len(proposal)
        are_counts = len(values) in (size, size + 1) and all(type(x) is int and 0 <= x < SEEDS for x in values)
        if not (are_counts and all(values[: Recipe._fields.index("seed")]) and all(values[size:])):
            raise make_definition_error("its batch is invalid")
        recipe = Recipe(*values[:size])
        self.recipe = recipe
        self.loss_divisor = values[size] if values[size:] else 1
        self.state.copy_(self.state.new_tensor(recipe))
        self.share.batch = recipe.batch // recipe.group
        self.share.least = recipe.least
        if self._sites:
            self._sites.divide_again()
        else:
            self.share.positions = range(self.share.batch)
        return recipe

    # The steps.

    @contextmanager
    def handing_out(self, batch: object, *, is_in_loop: bool) -> Iterator[None]:
        """Wrap the time for which a user's own loop has one part. It may take several steps on that."""
        if self._unused_parts is not None:
            self._unused_parts += 1
        self._is_in_part = True
        try:
            yield
        finally:
            self._is_in_part = False

    def begin_step(self) -> None:
        """Raise a `UsageError` unless the step that now begins has a part of one of the job's batches."""
        if self.recipe is None:
            raise UsageError(
                "With split_batches, Anabranch must see the loader, but the loop has taken a step without that. Write "
                "loader = replica.prepare(loader), or iterate over replica.batches(loader)."
            )
        self._check_part_was_read()
        if not self.state.any():  # The state has come from a site that had yet to name its loader.
            self.state.copy_(self.state.new_tensor(self.recipe))
        if tuple(self.state.flatten().tolist()) != self.recipe:
            raise UsageError(
                "This site now has a state with other batches, data or seeds than it began with. Start it again, and "
                "call any load_state_dict before prepare or batches."
            )

    def _check_part_was_read(self) -> None:
        """Refuse or report a step of a user's own loop for which no part of a batch was handed out."""
        unused = self._unused_parts
        if unused is None or self._sites is None:
            return
        self._unused_parts = max(0, unused - 1)
        is_first = not self._has_stepped
        self._has_stepped = True
        if unused or self._is_in_part:
            return
        cause = (
            "Take all batches from that loader, and not from the original one or from skip_first_batches. With out=, "
            "or after replica.load_state_dict, it resumes at the job's step by itself."
        )
        if is_first and self.share.fraction < 1:
            raise UsageError(
                f"The sites cannot divide the batches, because the loop has not read its prepared loader. {cause}"
            )
        self._unused_parts = None
        notice(
            "The loop has taken a step without a new batch from its prepared loader. Unless it repeats an earlier one, "
            f"each site trains on the whole batch. {cause}"
        )

    def count_part(self, part: StepPart) -> None:
        """Let the site's next step count by the items of `part` too, unless that is spare."""
        self.share.is_spare = part.is_spare
        if self._sites:
            self._sites.steps.count_items(part.items)

    def begin_microbatch(self, microbatch: Microbatch, count: int = 1, divisor: int = 1) -> None:
        """Give the following gradients the weight of `microbatch`.

        It is one of `count`, whose losses a framework may divide by another number, its `divisor`.
        """
        self._weight.set(microbatch.weight * divisor / count)

    def _begin_part(self, part: StepPart) -> None:
        self.count_part(part)
        self.begin_microbatch(part.microbatches[0])

    def end_step(self) -> None:
        """Leave the gradients alone until the next microbatch, and report a new share."""
        self._weight.set(1.0)
        self._report_share()

    def _report_share(self) -> None:
        """Print the site's share and the job's gain if that share has changed, but at most once in a minute."""
        count = len(self.share.positions)
        is_due = count != self._reported_count and time.monotonic() > self._reported_at + _REPORT_SECONDS
        if not (self._sites and self.recipe and is_due):
            return
        self._reported_count = count
        self._reported_at = time.monotonic()
        gain = describe_gain(self._sites.membership.gain.total, is_running=True)
        examples = format_count(self.recipe.batch, "example")
        self._say(f"This site takes {count * self.recipe.group:,} of each {examples}. {gain}".rstrip())

    def _say(self, text: str) -> None:
        if self._sites and self.processes.rank == 0:
            announce(text)
