"""The feed of a site in a job that splits its batches: the recipe on which the sites agree, and this site's share."""

import math
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any, TypeVar

import torch
from torch import nn
from torch.optim import Optimizer

from anabranch.errors import UsageError
from anabranch.feed import loaders
from anabranch.feed.backward import watching_backward
from anabranch.feed.base import Feed, ItemCounter, Order, OrderWishes
from anabranch.feed.cutting import Microbatch, StepPart
from anabranch.feed.loaders import find_length
from anabranch.feed.loop_losses import CLIPPING, LoopLosses, measure_gradients
from anabranch.feed.loop_order import LoopMicrobatches, SplitOrder, UndividedOrder
from anabranch.feed.loop_reading import LoopReader
from anabranch.feed.notes import JobMeasurements, JobNotes
from anabranch.feed.part_check import PartCheck, Trainee
from anabranch.feed.part_loader import JobOrder, PartLoader
from anabranch.feed.recipe import (
    COUNTS_DATA,
    KEEPS_ORDER,
    MAX_NUMBER,
    NEEDS_SAME_DATA,
    SEEDS,
    TAKES_MICROBATCHES,
    FirstSite,
    Recipe,
    check_one_microbatch,
    describe_unsplit,
    propose_recipe,
)
from anabranch.feed.rows import RowSource, open_source
from anabranch.feed.shuffler import Shuffler
from anabranch.feed.source import ExampleSource
from anabranch.feed.weighing import Count, PartWeights
from anabranch.hosted.site import HostedSite
from anabranch.job.elastic_group import ElasticGroup
from anabranch.models.batch_statistics import count_statistics_examples, describe_small_batch, may_use_batch_statistics
from anabranch.optim.scaling import adopt_scalings
from anabranch.sites import NO_ITEMS, SiteProcesses, describe_gain, make_definition_error
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils import gpus
from anabranch.utils.formatting import format_count
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.notices import notice
from anabranch.utils.shares import Parts
from anabranch.utils.status import announce

T = TypeVar("T")

_LOADER_STRIDE = 100_003  # between the seeds of two loaders, to each of which a pass adds its number
_REPORT_SECONDS = 60.0
_OTHER_DATA_CAUSES = (
    "The same files give other examples without a seed for a split, in another order of the files, with another "
    "number of workers that pack the data (dataset_num_proc), or with another version of a library or another variable."
)
_PAIR = 2
_MAX_DROPPED = 10  # steps in a row. After those, the gradients are not finite because training has diverged.


class SplitFeed(Feed):
    """The feed of a loop whose batches are divided among `sites`, which are None if it runs alone.

    It alone weights the gradients of `module`, and tells the job whether a part is spare. It lasts until `close`.

    Args:
        sites: The sites.
        processes: The processes of this one.
        module: The model.
        optimizers: Its optimizers.
        declared: The script's `loss_reduction`, if it has named one.
        examples: The size of the site's data, if the script has named that.
        is_weighted: Whether the sites count by those sizes even if they seem to have the same data.
        keeps_result: Whether the job's strategy allows only exact steps.

    Attributes:
        processes: The processes of this site.
        share: The site's part of each batch, in the recipe's groups.
        state: The recipe, as the strategy's state has it for checkpoints and newcomers. It is zero until it is known.
        recipe: The job's recipe, once the loop has named its loader.
        first: The first site of a job of trainers, from then on too.
        weights: The owner of the gradients' weights.
        measured: What the job knows of its training.
        notes: The random states of its passes, and what else its sites have agreed on.
        can_rewind: Whether a user's own loop can get the batches of its present step again.
        restart: Function that computes the present step of a trainer from its start, if that is possible.
    """

    def __init__(
        self,
        sites: ElasticGroup | None,
        processes: SiteProcesses | None,
        module: nn.Module,
        optimizers: Sequence[Optimizer],
        declared: str | None = None,
        examples: int | None = None,
        *,
        is_weighted: bool = False,
        keeps_result: bool = True,
    ) -> None:
        super().__init__(sites)
        self._module = module
        self._optimizers = optimizers
        self._undo = ExitStack()
        self._declared = declared
        self._examples = examples
        self._is_weighted = is_weighted
        self._keeps_result = keeps_result
        hosted = HostedSite.read() if is_hosted() else None
        self._hosted = hosted
        self._is_host = bool(hosted and hosted.is_first)
        self._is_new_hosted = bool(
            hosted and (hosted.seed is not None or hosted.check)
        )  # A stored job may lack a seed.
        self.processes = processes or SiteProcesses()
        self.weights = PartWeights(module, self.processes, self._undo)
        self.measured = JobMeasurements(sites)
        self.notes = JobNotes(sites, is_first_site=self._is_host or not sites)
        self._losses: LoopLosses | None = None  # of a user's own loop that gets a part of each batch
        self._microbatches: LoopMicrobatches | None = None  # of one that gets whole ones
        self._accumulate = 1  # the microbatches in a step of that
        self._check: PartCheck | None = None  # of a trainer
        self._gpus = 1
        self._dropped = 0
        self._warnings = set[str]()
        self.share = BatchShare(0, 1)
        self.state = torch.zeros(1, 1, len(Recipe._fields), dtype=torch.int64, device="cpu")
        self.recipe: Recipe | None = None
        self.first: FirstSite | None = None
        self.can_rewind = False
        self.restart: Callable[[], object] | None = None
        self._order: JobOrder | None = None  # that of the last batch
        self._seed = zlib.crc32(sites.membership.name.encode()) if sites else 0
        self._unused_parts: int | None = None  # those that a user's own loop has read, less its steps
        self._is_in_part = False
        self._has_stepped = False
        self._is_first_step = False  # of the job
        self._had_tokens = False  # whether the loop has named those of its last step
        self._has_part = False  # Until a trainer has counted its step's part, its passes may be trials.
        self._first_microbatch = 1
        self._pass: object = None  # that of the last part of a user's own loop
        self._pass_examples = Counter[bool]()  # of that, by whether they have counted
        self._reported_count = 0
        self._reported_at = time.monotonic()

    def close(self) -> None:
        """Remove the hooks, and leave the user's samplers as they were."""
        self._undo.close()

    @property
    def counts_items(self) -> bool:
        return True

    # The loaders.

    def open_order(self, loader: Any, seed: int, wishes: OrderWishes, number: int = 0) -> Order:
        group = wishes.multiple_of
        if self.recipe is not None:
            try:
                source, _ = self._propose_for_loop(loader, self._accumulate, group)
            except UsageError as error:
                return UndividedOrder(loader, error)  # The loop may only evaluate this loader.
            return SplitOrder(loader, self.open_further(source, number), self._begin_part, self._microbatches)
        self.measured.adopt(is_resumed=bool(self.state.any()))
        self._accumulate = self._choose_accumulation(loader, group)
        source, proposal = self._propose_for_loop(loader, self._accumulate, group)
        parts = self.open(source, proposal, has_own_loop=True)
        recipe = parts.order.recipe
        if recipe.checksum & TAKES_MICROBATCHES:
            self._watch_microbatches(recipe, may_cut=group == 1)
        else:
            self._watch_losses(loader, recipe)
        self._describe_loop(recipe)
        self._unused_parts = 0
        return SplitOrder(loader, parts, self._begin_part, self._microbatches)

    def _choose_accumulation(self, loader: Any, group: int) -> int:
        """Return the number of whole microbatches that the sites divide in a step, or 1 if they cut each."""
        accumulate = loaders.find_whole_accumulation(loader, find_length(loader))
        if self.state.any():
            return accumulate if self._get_stored().checksum & TAKES_MICROBATCHES else 1
        membership = self._sites.membership if self._sites else None
        has_limit = bool(
            membership and membership.board.get_max_share(membership.settings.site)
        )  # A whole one may not fit.
        if accumulate == 1 or self.measured.known.counts_batches:
            return 1
        if (self._is_new_hosted or self._has_batch_statistics) and not has_limit:
            return accumulate
        try:  # Other loops get each of their batches if that is possible.
            propose_recipe(ExampleSource(loader, self.processes.size), self.processes.size, 1, group)
        except UsageError:
            return accumulate
        return 1

    def _propose_for_loop(self, loader: Any, accumulate: int, group: int) -> tuple[ExampleSource, Recipe]:
        source = open_source(loader, self.processes.size, accumulate)
        if accumulate > 1:
            proposal = propose_recipe(source, self.processes.size, accumulate)
            return source, proposal._replace(checksum=TAKES_MICROBATCHES)
        if source.microbatch % group:
            raise UsageError(
                f"multiple_of is {group}, but a batch has {source.microbatch} examples. Pass a divisor of that."
            )
        return source, propose_recipe(source, self.processes.size, 1, group)

    def _describe_loop(self, recipe: Recipe) -> None:
        if recipe.checksum & TAKES_MICROBATCHES:
            self._say(
                "They take whole microbatches, so the loop gets fewer than len(loader) batches. Count its steps by "
                "accelerator.sync_gradients, and not by the index of the batch."
            )
        if not self.measured.known.is_checked:
            self._say(
                "Sums over the loader, such as an epoch's loss or its correct answers, now cover only this site's "
                "share. replica.sum(value) and replica.mean(value, weight) give those over all sites."
            )
        if not is_hosted():
            self._say("To test whether this loop's parts add up to its batch, run: anabranch check -- COMMAND")

    def _watch_microbatches(self, recipe: Recipe, *, may_cut: bool) -> None:
        origins = recipe.batch // recipe.microbatch
        self._microbatches = LoopMicrobatches(self.weights, self._accumulate, origins, self._report_fault)
        self._microbatches.is_proven = self.measured.known.is_checked
        self.share.parts = self._find_known_parts() if may_cut else Parts.DIFFERENT
        self.weights.rule = Parts.SUM if self._declared == "sum" else Parts.UNKNOWN
        self._undo.enter_context(watching_backward(self._microbatches.watch))

    def _find_known_parts(self) -> Parts:
        """Return how the parts of a loop's microbatch add up. Unless that was measured, the sites cut none."""
        return self.measured.known.parts

    def _report_fault(self, fault: str) -> None:
        """Tell the user of a loop that gets whole microbatches, but has shown that `fault`."""
        assert self._microbatches is not None
        if self._microbatches.is_proven:
            self._warn(f"The loop {fault}, as if it had skipped a batch. That step differs from one machine's.")
            return
        raise UsageError(
            f"The sites take whole microbatches, but the loop {fault}. Train on each batch within `with "
            "accelerator.accumulate(model)`. Or let `anabranch host` check the job, which then cuts each batch."
        )

    def _watch_losses(self, loader: Any, recipe: Recipe) -> None:
        known = self.measured.known
        reader = LoopReader(self._declared)
        reader.accumulation = loaders.get_accumulation(loader)
        reader.rule = known.parts if known.losses else Parts.UNKNOWN
        reader.ruled = set(known.losses)
        losses = LoopLosses(self._module, self.weights, reader, self._doubt)
        losses.sum_scale = self.processes.size * recipe.microbatch / recipe.batch
        losses.has_several = recipe.batch > recipe.microbatch
        losses.is_one_process = self.processes.size == 1
        losses.has_one_optimizer = len(self._optimizers) == 1
        self._losses = losses
        if self._counter:
            self._undo.enter_context(watching_backward(losses.watch))

    def make_shufflers(
        self, loaders: Sequence[object], undo: ExitStack, seed: int, *, reorders: bool
    ) -> list[Shuffler]:
        """Return none, because all sites have one order."""
        return []

    def open(
        self,
        source: ExampleSource,
        proposal: Recipe,
        limit: int | None = None,
        own: FirstSite | None = None,
        stored: FirstSite | None = None,
        *,
        has_own_loop: bool = False,
        reloads: bool = False,
    ) -> PartLoader:
        """Agree on the recipe, given the site's `proposal`, and return the loader of its part of `source`. Collective.

        A pass takes at most `limit` microbatches of the whole site. A trainer that keeps the first site's microbatches
        describes its `own` site, and passes the first one if its checkpoint has `stored` that. A site that
        `has_own_loop` cannot adopt another batch. The batch of one that `reloads` its loader may change.
        """
        self._undo.callback(source.close)
        proposal = Recipe(*self.processes.broadcast(*proposal._replace(least=self._count_least(proposal))))
        is_resumed = bool(self.state.any())
        self._is_first_step = not is_resumed
        flags = COUNTS_DATA | proposal.checksum | self._choose_order(source) | self._choose_data_rule()
        order = JobOrder(source, proposal._replace(checksum=flags), limit)
        if self.processes.size > 1:
            self._check_same_data(order)
        own_checksum = order.hash_fixed_data()
        proposal = proposal._replace(checksum=flags + own_checksum)
        self._gpus = own.gpus if own else 1
        recipe = self._agree(proposal, stored or own, is_stored=stored is not None)
        self.measured.adopt(is_resumed=is_resumed)
        adopt_scalings(self._optimizers, self.measured.known.optimizers)
        if has_own_loop:
            proposal = self._follow_accumulation(source, proposal, recipe)
            check_one_microbatch(proposal, recipe)
        if recipe != proposal:
            order = JobOrder(source, recipe, limit)
            own_checksum = order.hash_fixed_data()
        own_checksum = self._compare_data(recipe, own_checksum)
        if self._keeps_order(source, recipe):
            source.close()
            source.rewind()
            order = JobOrder(source, recipe, limit, self.notes)
        counts_data = self._describe_data(source, recipe, own_checksum)
        self._first_microbatch = self._recall_first_microbatch(source) if reloads else source.microbatch
        has_changed = self._first_microbatch != source.microbatch
        unit = "microbatches" if source.is_collated else "examples"
        text = f"The sites split each batch of {recipe.batch:,} {unit} by their speeds."
        if order.is_reshuffled:
            text += " They shuffle in an order of their own, which changes the result as another seed would."
        if source.is_opaque:
            text += " This loader does not show its examples, so each site loads the whole batch, and keeps its part."
        if recipe.batch != proposal.batch and not has_changed:
            text += f" That is the first site's batch, in place of this one's {proposal.batch:,}."
        if own_checksum != recipe.checksum % SEEDS:
            text += (
                " This site has other examples than the first, or another order, so each draws its share from its "
                "own. An epoch then covers only that share of each site's data."
            )
            text += " Each site counts by the size of its data." if counts_data else ""
            text += f" If that is not intended, give it the first site's data. {_OTHER_DATA_CAUSES}"
        self._say(text)
        return self.open_further(source, limit=limit) if has_changed else self._make_loader(order)

    def _recall_first_microbatch(self, source: ExampleSource) -> int:
        """Return the microbatch with which this site has begun. A trainer resumes with its present epoch's `source`."""
        topic = f"microbatch of {self._sites.membership.name if self._sites else ''}"
        earlier = self.notes.list_texts(topic).get("", "")
        microbatch = int(earlier) if earlier.isdecimal() and not self._is_first_step else source.microbatch
        self.notes.post(topic, "", str(microbatch))
        return microbatch

    @property
    def _has_batch_statistics(self) -> bool:
        known = self.measured.known
        return known.has_batch_statistics if known.is_checked else may_use_batch_statistics(self._module)

    def _count_least(self, proposal: Recipe) -> int:
        """Return the `Recipe.least` that this site would give a job with that `proposal`."""
        if not (self._sites and self._has_batch_statistics):
            return 1
        least = count_statistics_examples(keeps_result=self._keeps_result)
        return math.ceil(min(least, proposal.microbatch) / proposal.group)

    def _check_least(self, recipe: Recipe, microbatch: int) -> None:
        """Refuse a `recipe` whose parts would be too small for batch norm, here with that `microbatch` or anywhere."""
        least = recipe.least * recipe.group
        if recipe.least > 1 and self.share.batch < 2 * self.share.least:
            needed = count_statistics_examples(keeps_result=self._keeps_result)
            raise UsageError(describe_small_batch(recipe.batch, needed, describe_unsplit()))
        if recipe.least > _PAIR and microbatch < least:  # A stored job may have a least of two.
            raise UsageError(
                f"This site computes {format_count(microbatch, 'example')} at once, but the job's batch norm needs "
                f"{least} for its statistics. Give it a batch size of at least {least}."
            )

    @property
    def needs_same_data(self) -> bool:
        """Whether the job admits only sites with its own examples, as a hosted one does by default."""
        return bool(self._get_stored().checksum & NEEDS_SAME_DATA)

    def _get_stored(self) -> Recipe:
        return Recipe(*self.state.flatten().tolist())

    def _choose_order(self, source: ExampleSource) -> int:
        """Return `KEEPS_ORDER` if the job has that bit, or would get it from this site with its `source`."""
        if self.state.any():
            return self._get_stored().checksum & KEEPS_ORDER
        return KEEPS_ORDER if self._is_new_hosted or isinstance(source, RowSource) else 0

    def _choose_data_rule(self) -> int:
        """Return `NEEDS_SAME_DATA` if the job has that bit, or would get it from this site."""
        if self.state.any():
            return self._get_stored().checksum & NEEDS_SAME_DATA
        hosted = self._hosted
        return NEEDS_SAME_DATA if hosted and hosted.data != "own" and not (self._is_weighted or hosted.check) else 0

    def _compare_data(self, recipe: Recipe, checksum: int) -> int:
        """Return what stands for this site's data in the job, given their `checksum`, or refuse them."""
        rule = self._hosted.data if self._hosted else "same"
        if rule == "matched":  # The fingerprint allows for rounding, which a checksum cannot.
            return recipe.checksum % SEEDS
        if rule == "own" or checksum == recipe.checksum % SEEDS or not recipe.checksum & NEEDS_SAME_DATA:
            return checksum
        if self._hosted:
            self._hosted.leave_receipt("other data")
        remedy = (
            "To continue with these, pass --own-data to `anabranch host`, or --new to start another job."
            if self._is_host
            else "If each site is meant to have data of its own, the host must pass --own-data."
        )
        raise UsageError(
            "This site has other examples than those with which the job has begun, or another order, so it could "
            f"train on what was held out. {_OTHER_DATA_CAUSES} {remedy}"
        )

    def _keeps_order(self, source: ExampleSource, recipe: Recipe) -> bool:
        """Return whether the passes over `source` need the first site's random state."""
        is_trainer = bool(self.first) and not recipe.checksum & TAKES_MICROBATCHES  # It sets the epochs as we would.
        return bool(recipe.checksum & KEEPS_ORDER) and not (source.is_seeded and (is_trainer or source.is_fixed))

    def _check_same_data(self, order: JobOrder) -> None:
        checksum = order.hash_order()
        if sum(self.processes.max(checksum, -checksum)):
            raise UsageError(
                "The sites cannot divide the batches, because this site's processes already read different data. Give "
                f"all of them the whole data, with a DistributedSampler or none, or {describe_unsplit()}."
            )

    def _follow_accumulation(self, source: ExampleSource, proposal: Recipe, recipe: Recipe) -> Recipe:
        """Return a loop's `proposal` with whole microbatches if the job's `recipe` has those, and otherwise without."""
        if not (proposal.checksum ^ recipe.checksum) & TAKES_MICROBATCHES:
            return proposal
        is_whole = recipe.checksum & TAKES_MICROBATCHES
        self._accumulate = loaders.find_whole_accumulation(source.loader, find_length(source.loader)) if is_whole else 1
        return proposal._replace(batch=source.microbatch * self.processes.size * self._accumulate)

    def _describe_data(self, source: ExampleSource, recipe: Recipe, checksum: int) -> bool:
        """Tell the job the size of the site's data, and return whether it counts sites with different data by that."""
        if not (self._sites and (self._is_weighted or recipe.checksum & COUNTS_DATA)):
            return False
        size = self._examples or find_length(source.dataset) or 1
        self._sites.describe_data(size, self._seed if self._is_weighted else self.processes.broadcast(checksum)[0])
        return True

    def open_further(self, source: ExampleSource, number: int = 0, limit: int | None = None) -> PartLoader:
        """Like `open`, for a loader that replaces the first, or for another with that `number`."""
        assert self.recipe is not None
        recipe = self.recipe._replace(
            batch=max(1, self.recipe.batch * source.microbatch // self._first_microbatch),
            microbatch=max(1, self.recipe.microbatch * source.microbatch // self._first_microbatch),
            seed=(self.recipe.seed + number * _LOADER_STRIDE) % SEEDS,
        )
        if number or recipe.batch != self.recipe.batch:
            size = source.microbatch * self.processes.size if self._microbatches else recipe.batch
            recipe = recipe._replace(multiple=size if source.drops_last else 1)
        order = JobOrder(source, recipe, limit, self.notes if self._keeps_order(source, recipe) else None)
        order.topic += f" {number}" if number else ""
        return self._make_loader(order)

    def _make_loader(self, order: JobOrder) -> PartLoader:
        first = self.first if order.recipe.group == 1 else None  # GRPO cuts the batches of its loader itself.
        loader = self._create_loader(order, self.share, self.processes, self._seed, first, self._gpus)
        loader.on_batch = self._mark_batch
        return loader

    def _mark_batch(self, order: JobOrder) -> None:
        """Let the next round show whether the sites had the same batch."""
        self._order = order
        if self._sites and len(self._sites.membership.members) > 1:
            self._sites.steps.last_batch = order.mark()

    def _create_loader(self, *arguments: Any) -> PartLoader:
        return PartLoader(*arguments)

    def _agree(self, proposal: Recipe, first: FirstSite | None, *, is_stored: bool) -> Recipe:
        is_settled = bool(self.state.any())
        values = self.state.flatten().tolist() if is_settled else list(proposal)
        if first:  # It is no part of the state that a newcomer receives, so that one must ask for it.
            values += list(first)
            is_settled &= is_stored
        if self._sites:
            values = self._sites.membership.board.agree_on_recipe(values, is_settled=is_settled)
        size = len(proposal)
        are_counts = all(type(x) is int and 0 <= x < MAX_NUMBER for x in values)
        are_counts &= len(values) in (size, size + len(FirstSite._fields))
        if not (are_counts and all(values[: Recipe._fields.index("seed")]) and all(values[size:])):
            raise make_definition_error("its batch is invalid")
        recipe = Recipe(*values[:size])
        self.recipe = recipe
        has_microbatches = bool(values[size:] or recipe.checksum & TAKES_MICROBATCHES)
        self.first = FirstSite(*values[size:]) if first or recipe.checksum & TAKES_MICROBATCHES else None
        self.state.copy_(self.state.new_tensor(recipe))
        self.share.batch = recipe.batch // recipe.group
        self.share.unit = recipe.microbatch if has_microbatches and recipe.group == 1 else 1
        self.share.require_examples(recipe.least)
        self._check_least(recipe, proposal.microbatch)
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
            self.notes.generators.follow()

    def begin_step(self, *, overflow: bool) -> None:
        """Complete the gradient of the step that now begins, and count it. It must have a part of the job's batch."""
        if self.recipe is None:
            raise UsageError(
                "With split batches, Anabranch must see the loader, but the loop has taken a step without that. Write "
                "loader = replica.prepare(loader), or iterate over replica.batches(loader). If a function makes the "
                "batches, write: for batch in replica.prepare(get_batch() for _ in itertools.count()). To let each "
                f"site add a batch of its own instead, {describe_unsplit()}."
            )
        self._check_part_was_read()
        if not self.state.any():  # The state has come from a site that had yet to name its loader.
            self.state.copy_(self.state.new_tensor(self.recipe))
        if tuple(self.state.flatten().tolist()) != self.recipe:
            raise UsageError(
                "This site now has a state with other batches, data or seeds than it began with. Start it again, and "
                "call any load_state_dict before prepare or batches."
            )
        if self._microbatches:
            if self._microbatches.has_changed_gradients():
                self.note_change()
            self._microbatches.begin_step()
            is_uneven = self.share.parts is Parts.EVEN and self.weights.is_uneven
            self.share.parts = Parts.WEIGHTED if is_uneven else self.share.parts
        if self._counter:
            self._count_step(self._counter, overflow=overflow)

    @property
    def may_complete_gradient(self) -> bool:
        if self._losses:  # The factor of a sum waits until the step, and so does a loop's count of its tokens.
            return not (self._losses.awaits_step or self._had_tokens)
        return self.weights.is_last_microbatch and self._has_part

    def preview_count(self) -> Count | None:
        if self._has_tokens:
            return None
        return self._losses.count() if self._losses else self.weights.count()

    def note_comparison(self, *, is_compared: bool) -> None:
        if self._losses:
            self._losses.note_comparison(is_compared=is_compared)

    def note_change(self) -> None:
        if self._losses:
            self._losses.note_change()
        elif self._microbatches and 0 < self.share.fraction < 1:
            self._doubt(CLIPPING)

    def note_clipping(self, *, is_early: bool, needs_scaler: bool) -> None:
        """Note that the loop clips, if `is_early` before its last backward pass, and that this `needs_scaler`."""
        if is_early and 0 < self.share.fraction < 1:
            self._doubt(
                "The loop clips before the last backward pass of a step, where each site has only the gradients of its "
                "own part. Clip only once, right before the step."
            )

    @property
    def is_last_microbatch(self) -> bool | None:
        """Whether a user's own loop has the last microbatch of its step, or None if it counts those itself."""
        return self.weights.is_last_microbatch if self._microbatches else None

    def count_tokens(self, tokens: float, *, has_ranks: bool) -> None:
        if not self._microbatches:  # Whole ones count equally, as they do alone.
            super().count_tokens(tokens, has_ranks=has_ranks)

    def _add_up(self, tokens: float) -> float:
        return self.processes.sum(tokens)[0]

    def _count_step(self, counter: ItemCounter, *, overflow: bool) -> None:
        is_exact = self._sites is None or self._sites.is_exact
        count = self.preview_count()
        if self._losses:
            self._losses.end_passes(is_exact=is_exact, has_tokens=self._has_tokens)
        if self._check:
            self._check.review()
        elif self.share.is_exact and self.processes.size > 1:  # Each process has read its own losses.
            self.share.parts = Parts(self.processes.max(self.share.parts.value)[0])
        if not (is_exact or overflow or self.share.fraction == 1) and self._drop_undefined_gradient():
            count = Count(NO_ITEMS, NO_ITEMS)
        if count:
            counter.count_items(count.items, is_total=True)
            counter.count_terms(count.terms)
        self._had_tokens = self._has_tokens
        self._has_tokens = False

    def _drop_undefined_gradient(self) -> bool:
        """Set a part's gradient to zero if it is not finite, and return whether it was. Collective.

        The optimizer's state would never recover from it, although the whole batch may have a gradient.
        """
        parameters = list(self._module.parameters())
        norm = measure_gradients(parameters)
        is_undefined = self.processes.any(norm is not None and not norm.isfinite())
        self._dropped = self._dropped + 1 if is_undefined else 0
        if not 0 < self._dropped <= _MAX_DROPPED:
            return False
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.zero_()
        self._warn(
            "The gradient of this site's part of a batch was not finite, as if that part had no labels. Such a part "
            "counts as nothing."
        )
        return True

    def _check_part_was_read(self) -> None:
        """Refuse or report a step of a user's own loop for which no part of a batch was handed out."""
        unused = self._unused_parts
        if unused is None or self._counter is None:
            return
        self._unused_parts = max(0, unused - 1)
        is_first = not self._has_stepped
        self._has_stepped = True
        if unused or self._is_in_part:
            return
        cause = (
            "Prepare the training loader, and take all batches from the result, not from the original or from "
            "skip_first_batches. With out=, or after replica.load_state_dict, it resumes at the job's step by itself."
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

    def check_parts(self, trainee: Trainee) -> None:
        """Let `prepare_part` compare the microbatches of that trainer with their parts, before any is cut."""
        self._check = PartCheck(self._module, trainee, self.share, self.weights, self.processes, self._declared)
        if self.measured.known.is_checked:
            self._check.follow(self.measured.known.parts)

    def may_compare(self, part: StepPart) -> bool:
        """Return whether `prepare_part` may run trial passes before `part`."""
        return bool(self._check and self._check.is_due(part))

    def prepare_part(self, part: StepPart, loader: PartLoader) -> None:
        """Make the comparison if it is due before `part`, which comes from `loader`. Collective."""
        if self._check:
            with self._sites.membership.activity.doing("compares") if self._sites else nullcontext():
                self._check.prepare(part, loader)

    def run_within_memory(self, loader: PartLoader, work: Callable[[], T], restart: Callable[[], T]) -> T:
        """Return the result of `work`, which computes microbatches of a trainer's `loader`.

        If that runs out of memory, halve them and discard the step's gradients. `restart` must then begin it again.
        If the last step has spilled into system memory, halve them before the next.
        """
        if not self._has_part and gpus.take_spill(self._module.parameters()):
            self._end_spill(loader)
        while True:
            try:
                return work()
            except (MemoryError, RuntimeError) as error:
                if not (is_out_of_memory(error) and loader.can_shrink):
                    raise
            self._discard_gradients()  # Only now has the error let go of the activations.
            loader.shrink()
            size = format_count(loader.capacity.microbatch, "example")
            notice(f"This site has run out of memory, and now computes at most {size} at once. The batch stays whole.")
            work = restart

    def _end_spill(self, loader: PartLoader) -> None:
        remedy = "Lower the batch of each forward pass, or use gradient checkpointing."
        if loader.can_shrink:
            loader.shrink()
            remedy = f"It now computes at most {format_count(loader.capacity.microbatch, 'example')} at once."
        self._warn(f"This site's GPU has spilled into system memory, which is slow. {remedy}")

    @property
    def can_repeat(self) -> bool:
        return self.can_rewind or self.can_recompute

    @property
    def can_recompute(self) -> bool:
        return self.restart is not None

    def recompute(self) -> None:
        assert self.restart is not None
        self._discard_gradients()
        self.restart()

    def _discard_gradients(self) -> None:
        self.discard_step()
        self._module.zero_grad(set_to_none=True)

    def count_part(self, part: StepPart) -> None:
        """Let the site's next step count by the items of `part` too, unless that is spare."""
        self._has_part = True
        self.share.is_spare = part.is_spare
        self.weights.begin_part(part)
        if self._counter:
            self._counter.count_items(part.items)

    def begin_microbatch(self, microbatch: Microbatch, scale: float = 1.0) -> None:
        """Give the following gradients the weight of `microbatch`, times the `scale` that the framework needs."""
        self.weights.begin_microbatch(microbatch, scale)

    def scale_sum(self, value: float) -> float:
        examples = self._pass_examples
        return value * (examples[True] / examples.total() if examples[False] else 1)

    def _begin_part(self, part: StepPart) -> None:
        self.count_part(part)
        if self._pass != (present := (self._order, self._order and self._order.turn)):
            self._pass = present
            self._pass_examples.clear()
        is_counted = not self._sites or self._sites.steps.has_examples
        self._pass_examples[is_counted] += sum(each.examples for each in part.microbatches)
        if self._microbatches:
            self._microbatches.measures_change = self.share.is_exact and not self.measured.known.is_checked
        if self._losses:
            self._losses.reader.needs_proof = self.share.is_exact
            self.begin_microbatch(part.microbatches[0])
            self._losses.begin_part(part)

    def discard_step(self) -> None:
        self._has_part = False
        self.can_rewind = False  # A further step on this part could not be repeated by itself.
        self.weights.end_step()
        if self._losses:
            self._losses.end_step()

    def end_step(self) -> None:
        """Leave the gradients alone until the next microbatch, and report a new share."""
        self.discard_step()
        self._is_first_step = False
        if self._order:
            self._order.end_step()
        if not self._is_in_part:
            self.notes.generators.follow()
        self._report_share()

    def _report_share(self) -> None:
        """Print the site's share and the job's gain if that share has changed, but at most once in a minute."""
        count = len(self.share.positions)
        is_due = count != self._reported_count and time.monotonic() > self._reported_at + _REPORT_SECONDS
        if not (self._sites and self.recipe and is_due and self.share.fraction < 1):
            return
        self._reported_count = count
        self._reported_at = time.monotonic()
        gain = describe_gain(self._sites.membership.gain.total, is_running=True)
        examples = format_count(self.recipe.batch, "example")
        self._say(f"This site takes {count * self.recipe.group:,} of each {examples}. {gain}".rstrip())

    def _doubt(self, text: str) -> None:
        """Report why the parts of the present step may not add up. An exact step is then taken again in one piece.

        A job's first step is refused instead. That loses no work, and a repeat would shift the loop's own counts.
        """
        if self.share.is_exact and self._is_first_step:
            raise UsageError(f"The sites cannot be sure that the parts of a batch add up to the whole. {text}")
        if self.share.is_exact:
            self.share.parts = Parts.UNDIVIDED
        self._warn(text)

    def _warn(self, text: str) -> None:
        if self.processes.rank == 0 and text not in self._warnings:
            self._warnings.add(text)
            notice(text)

    def _say(self, text: str) -> None:
        if self._sites and self.processes.rank == 0:
            announce(text)
