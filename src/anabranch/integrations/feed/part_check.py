"""The comparison of a trainer's microbatches with their parts, before any is cut, and what follows from it."""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from itertools import count, islice, takewhile
from typing import Any, NamedTuple, Protocol

from torch import nn

from anabranch.integrations.feed.cutting import StepPart, cut_batch, list_microbatches
from anabranch.integrations.feed.part_loader import PartLoader
from anabranch.integrations.feed.recipe import FirstSite
from anabranch.integrations.feed.weighing import Count, PartWeights
from anabranch.objectives.comparison import COMPARED_SIZES, compare_parts
from anabranch.sites import SiteProcesses
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.notices import notice
from anabranch.utils.shares import Parts
from anabranch.utils.status import announce

_MAX_INSPECTED = 16
_RULES = {
    None: (Parts.EVEN, Parts.SUM, Parts.DIVIDED, Parts.MEAN),
    "mean": (Parts.EVEN, Parts.DIVIDED, Parts.MEAN),
    "sum": (Parts.SUM,),
}


class Trainee(Protocol):
    """A trainer that can compute a loss again.

    Attributes:
        owners: The objects beside the module whose attributes its passes may change.
    """

    owners: Sequence[object]

    def silenced(self) -> AbstractContextManager[object]:
        """Return a context in which its passes log nothing, and involve no other process's gradients."""

    def run_trial(self, part: StepPart, weights: PartWeights, whole: Callable[[], Any]) -> None:
        """Compute the gradient of `part` as in training, with these `weights`. `whole` collates all of its batch."""


class Finding(NamedTuple):
    """The way in which a microbatch's `parts` add up. If they do not, `text` has the sentences that say so."""

    parts: Parts
    text: str = ""


class PartCheck:
    """A site's knowledge of how the parts of its trainer's microbatches add up. It is kept in the `share`.

    Args:
        module: The model.
        trainee: Its trainer.
        share: The site's share.
        weights: The owner of the weights in training, which follows the finding.
        processes: The site's processes, over which all methods are collective.
        declared: The job's `loss_reduction`, if it has one.
    """

    def __init__(
        self,
        module: nn.Module,
        trainee: Trainee,
        share: BatchShare,
        weights: PartWeights,
        processes: SiteProcesses,
        declared: str | None,
    ) -> None:
        self._compare = partial(check_parts, module, trainee, processes=processes, declared=declared)
        self._share = share
        self._weights = weights
        self._is_first_process = processes.rank == 0
        self._has_warned = False
        self._text = "Another site has found that the gradient of a batch differs from that of its parts."
        weights.rule = Parts.SUM if declared == "sum" else Parts.UNKNOWN

    def prepare(self, part: StepPart, loader: PartLoader) -> None:
        """Compare before the site trains on `part` from `loader`, if that is cut or the job would like to cut."""
        share = self._share
        if share.parts <= Parts.WANTED and (part.is_cut or part.has_idle_process or share.wants_parts):
            if _can_compare(loader):
                self._adopt(self._compare(loader), part)
            elif share.job_parts > Parts.WANTED:
                self._adopt(Finding(share.job_parts), part)
            elif part.is_cut:
                share.parts = Parts.WANTED
        if share.parts is Parts.DIFFERENT and part.is_cut and self._is_first_process and not self._has_warned:
            self._has_warned = True
            notice(f"{self._text} The result thus differs from one site's. {_advise(part, loader)}")

    def review(self) -> None:
        """Learn from the losses of the step that has just been computed."""
        share = self._share
        if share.parts is Parts.EVEN and self._weights.is_uneven:
            share.parts = Parts.WEIGHTED
        elif share.parts in (Parts.WEIGHTED, Parts.DIVIDED) and self._weights.has_unread:
            share.parts = Parts.DIFFERENT
            self._text = "The loss has a denominator that differs between examples, and that compiling it hides."

    def _adopt(self, finding: Finding, part: StepPart) -> None:
        self._share.parts = finding.parts
        self._text = finding.text or self._text
        if finding.parts.add_up:
            self._weights.rule = finding.parts
            self._weights.is_uneven |= not finding.parts.may_be_apart
            self._weights.has_unread = False
        elif finding.text and not part.is_cut and self._is_first_process:
            announce(f"{finding.text.partition('. ')[0].rstrip('.')}. The sites thus take whole microbatches.")


def _advise(part: StepPart, loader: PartLoader) -> str:
    microbatch = loader.order.recipe.microbatch
    if part.origins > 1 and loader.capacity.microbatch < microbatch:
        return f"Give this site the first one's batch size of {microbatch:,}, so that it takes whole microbatches."
    return (
        "Accumulate at least one microbatch for each site, so that they take whole ones, or let each add a batch of "
        "its own with split_batches=False."
    )


def _can_compare(loader: PartLoader) -> bool:
    """Return whether a site with that `loader` computes enough examples at once to compare them with their parts."""
    return min(loader.capacity.microbatch, loader.order.recipe.microbatch) >= 2 * loader.order.recipe.least


def check_parts(
    module: nn.Module, trainee: Trainee, loader: PartLoader, processes: SiteProcesses, declared: str | None
) -> Finding:
    """Compare the next few microbatches of `loader` with their parts. Collective, and it leaves no trace.

    `declared` is the job's `loss_reduction`, if it has one.
    """
    undo = ExitStack()
    trial = _Trial(PartWeights(module, SiteProcesses(), undo), trainee, loader)
    rules = _RULES[declared]
    try:
        batches = trial.fetch_batches()
        if not batches:
            return Finding(Parts.UNKNOWN)
        ways = [partial(trial.run_parts, rule) for rule in rules]
        with undo, trainee.silenced():
            comparison = compare_parts(
                module, batches, trial.run_whole, ways, owners=trainee.owners, agree=processes.any
            )
    except Exception as error:  # A user's code may raise anything.
        if is_out_of_memory(error) and loader.can_shrink:
            raise
        reason = (str(error).strip().splitlines() or [""])[0][:200]
        text = f"A batch could not be compared with its parts ({type(error).__name__}: {reason})."
        return Finding(Parts.DIFFERENT, f"{text} They add up only if the loss is a mean or a sum over the examples.")
    if comparison.way is None:
        return Finding(Parts.DIFFERENT, comparison.describe())
    rule = rules[comparison.way]
    if rule is Parts.EVEN and trial.weights.has_sum:  # In training, a compiled loss would not show that.
        return Finding(Parts.SUM)
    return Finding(Parts.WEIGHTED if rule is Parts.EVEN and trial.weights.is_uneven else rule)


class _Trial:
    """The passes of a `trainee` on single microbatches of `loader`, whole and as two unequal sites divide them."""

    def __init__(self, weights: PartWeights, trainee: Trainee, loader: PartLoader) -> None:
        self.weights = weights
        self._trainee = trainee
        self._order = loader.order
        self._capacity = loader.capacity

    def fetch_batches(self) -> list[list[Any]]:
        """Return the examples of the next microbatches that can be cut, as far as the site can compute them at once."""
        order = self._order
        capacity = self._capacity
        limit = None if capacity.has_own_batches else capacity.microbatch
        batches = takewhile(bool, map(order.peek, count(order.index)))
        wholes = (x[:limit] for batch in batches for x in list_microbatches(batch or [], order.recipe, capacity))
        usable = (items for items in islice(wholes, _MAX_INSPECTED) if len(items) >= 2 * order.recipe.least)
        chosen = list(islice(usable, len(COMPARED_SIZES)))
        if len(chosen) > 1 and not capacity.is_dealt:  # A custom sampler's batch may need all of its examples.
            chosen = [items[:size] for items, size in zip(chosen, COMPARED_SIZES, strict=False)]
        examples = iter(order.source.fetch([item for items in chosen for item in items]))
        return [list(islice(examples, len(items))) for items in chosen]

    def run_whole(self, examples: list[Any]) -> None:
        self._run(examples, range(len(examples)), (0, 1), Parts.EVEN)

    def run_parts(self, rule: Parts, examples: list[Any]) -> Iterator[float]:
        middle = max(self._order.recipe.least, len(examples) * 3 // 8)
        shares = (range(middle), range(middle, len(examples)))
        for number, positions in enumerate(shares):
            counted = self._run(examples, positions, (number, len(shares)), rule)
            yield counted.items if counted.terms is None else counted.terms

    def _run(self, examples: list[Any], positions: range, place: tuple[int, int], rule: Parts) -> Count:
        size = len(examples)
        recipe = self._order.recipe._replace(batch=size, microbatch=size)
        first = FirstSite(gpus=self._capacity.gpus)
        capacity = self._capacity._replace(microbatch=size, has_own_batches=False, processes=1, rank=0, first=first)
        share = BatchShare(size, size, recipe.least, unit=size)
        share.positions = positions
        share.place = place
        share.is_whole = len(positions) == size
        part = cut_batch([examples], share, recipe, capacity)
        part = part.with_inputs([self._collate(each.inputs) for each in part.microbatches])
        self.weights.rule = rule
        try:
            self._trainee.run_trial(part, self.weights, partial(self._collate, examples))
        finally:
            self.weights.end_step()
        return self.weights.count()

    def _collate(self, examples: list[Any]) -> Any:
        return self._order.source.collate(copy.deepcopy(examples))  # A collator may change its examples.
