"""The comparison of a trainer's microbatches with their parts, before any is cut, and what follows from it."""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from itertools import count, islice, takewhile
from typing import Any, NamedTuple, Protocol

from torch import nn

from anabranch.errors import UsageError
from anabranch.feed.cutting import StepPart, cut_batch, list_microbatches
from anabranch.feed.loop_losses import measure_gradients
from anabranch.feed.part_loader import PartLoader
from anabranch.feed.recipe import FirstSite
from anabranch.feed.weighing import Count, PartWeights
from anabranch.objectives.comparison import COMPARED_SIZES, compare_parts
from anabranch.sites import SiteProcesses
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.launch_info import is_checked
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.notices import notice
from anabranch.utils.shares import Parts
from anabranch.utils.status import announce

_MAX_INSPECTED = 16
_CONDITION = "They add up only if the loss is a mean or a sum over the examples."
_DECLARE = "If it is, declare that as the callback's loss_reduction."
_MAX_LEAST = 2  # Batch norm's statistics are fixed in a trial, but a layer that keeps none needs two examples.
RULES = {
    None: (Parts.EVEN, Parts.SUM, Parts.DIVIDED, Parts.MEAN),
    "mean": (Parts.EVEN, Parts.DIVIDED, Parts.MEAN),
    "sum": (Parts.SUM,),
}
"""The ways in which parts may add up, in the order in which they are tried, by a script's `loss_reduction`."""


class Trainee(Protocol):
    """A trainer that can compute a loss again.

    Attributes:
        owners: The objects beside the module whose attributes its passes may change.
        loss_scale: The factor of its `GradScaler`, or 1.
    """

    @property
    def owners(self) -> Sequence[object]: ...

    @property
    def loss_scale(self) -> float: ...

    def silenced(self) -> AbstractContextManager[object]:
        """Return a context in which its passes log nothing, and involve no other process's gradients."""

    def run_trial(self, part: StepPart, weights: PartWeights, whole: Callable[[], Any], loss_scale: float) -> None:
        """Compute the gradient of `part` as in training, with these `weights`, times `loss_scale`.

        `whole` collates all of its batch.
        """


class Finding(NamedTuple):
    """The way in which a microbatch's `parts` add up. If that is not so or not known, `text` says why."""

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
        self._declared = declared
        self._is_first_process = processes.rank == 0
        self._has_warned = False
        self._obstacle = ""  # why this site runs no comparison
        self._text = "Another site has found that the gradient of a batch differs from that of its parts."
        weights.rule = Parts.SUM if declared == "sum" else Parts.UNKNOWN

    def follow(self, checked: Parts) -> None:
        """Take the way in which the job's check has found the parts to add up, and never compare."""
        self._obstacle = "The job's check could not compare a batch with its parts."
        if checked is Parts.DIFFERENT:
            self._text = "The job's check has found that the gradient of a batch differs from that of its parts."
        if checked > Parts.WANTED:
            self._adopt(checked)

    def is_due(self, part: StepPart) -> bool:
        """Return whether the site would compare before `part`, because that is cut or the job would like to cut."""
        share = self._share
        is_known = max(share.parts, share.job_parts) > Parts.WANTED
        return not (is_known or self._obstacle) and (part.is_cut or part.has_idle_process or share.wants_parts)

    def prepare(self, part: StepPart, loader: PartLoader) -> None:
        """Find out how the parts add up, if the site must know that before it trains on `part` from `loader`."""
        share = self._share
        if share.parts <= Parts.WANTED < share.job_parts:
            self._adopt(share.job_parts)
        elif self.is_due(part) and _can_compare(loader):
            self._take_finding(self._compare(loader), part)
        if part.is_cut and share.parts <= Parts.WANTED:
            self._adopt(RULES[self._declared][0] if self._declared else Parts.WANTED)
        if part.is_cut and not share.parts.add_up:
            self._report_cut(loader)

    def _report_cut(self, loader: PartLoader) -> None:
        """Say why the site's cut part may not add up. Refuse it if no other division of an exact step can help."""
        share = self._share
        is_different = share.parts >= Parts.DIFFERENT
        unknown = self._obstacle or "This site computes too few examples at once to compare a batch with its parts."
        cause = self._text if is_different else f"{unknown} {_CONDITION} {_DECLARE}"
        is_cut_here = loader.capacity.microbatch < loader.order.recipe.microbatch
        if share.is_exact and is_cut_here and (is_different or share.fraction == 1):
            raise UsageError(f"{cause} {_advise(loader)}")
        if self._is_first_process and (is_different or self._obstacle) and not self._has_warned:
            self._has_warned = True
            effect = " The result thus differs from one site's." if is_different and not share.is_exact else ""
            notice(f"{cause}{effect} {_advise(loader)}")

    def review(self) -> None:
        """Learn from the losses of the step that has just been computed."""
        share = self._share
        if share.parts is Parts.EVEN and self._weights.is_uneven:
            share.parts = Parts.WEIGHTED
        elif share.parts in (Parts.WEIGHTED, Parts.DIVIDED) and self._weights.has_unread:
            share.parts = Parts.DIFFERENT
            self._text = "The loss has a denominator that differs between examples, and that compiling it hides."

    def _take_finding(self, finding: Finding, part: StepPart) -> None:
        if finding.parts is Parts.WANTED:
            self._obstacle = finding.text
        else:
            self._text = finding.text or self._text
            self._adopt(finding.parts)
        if finding.text and not part.is_cut and self._is_first_process:
            report = notice if finding.parts is Parts.WANTED else announce
            report(f"{finding.text.partition('. ')[0].rstrip('.')}. The sites thus take whole microbatches.")

    def _adopt(self, parts: Parts) -> None:
        self._share.parts = parts
        if parts.add_up:
            self._weights.rule = parts
            self._weights.is_uneven |= not parts.may_be_apart
            self._weights.has_unread = False


def _advise(loader: PartLoader) -> str:
    microbatch = loader.order.recipe.microbatch
    if loader.capacity.microbatch < microbatch:
        return f"Give this site the first one's batch size of {microbatch:,}, so that it takes whole microbatches."
    return (
        "Accumulate at least one microbatch for each site, so that they take whole ones, or let each add a batch of "
        "its own with split_batches=False."
    )


def _can_compare(loader: PartLoader) -> bool:
    """Return whether a site with that `loader` computes enough examples at once to compare them with their parts."""
    return min(loader.capacity.microbatch, loader.order.recipe.microbatch) >= 2 * _count_least(loader)


def _count_least(loader: PartLoader) -> int:
    return min(loader.order.recipe.least, _MAX_LEAST)


def check_parts(
    module: nn.Module, trainee: Trainee, loader: PartLoader, processes: SiteProcesses, declared: str | None
) -> Finding:
    """Compare the next few microbatches of `loader` with their parts. Collective, and it leaves no trace.

    `declared` is the job's `loss_reduction`, if it has one. Training may fit where a trial does not, since that is
    not compiled. So a lack of memory only leads to smaller batches, and at last to `Parts.WANTED`.
    """
    least = 2 * _count_least(loader)
    limit = None if loader.capacity.has_own_batches else loader.capacity.microbatch
    compiles = False
    while True:
        with ExitStack() as undo:
            trial = _Trial(module, trainee, loader, undo)
            try:
                batches = trial.fetch_batches(limit)
                return trial.compare(batches, RULES[declared], processes, compiles=compiles)
            except Exception as error:  # A user's code may raise anything.
                if not is_out_of_memory(error):
                    return _describe_failure(error)
        largest = trial.largest
        if processes.size == 1 and limit and largest > least:
            limit = max(least, math.ceil(largest / 2))
        elif processes.size == 1 and is_checked() and not compiles:  # No later training sees what that compiles.
            compiles = True
        else:
            return Finding(Parts.WANTED, "This site lacks the memory to compare a batch with its parts.")


def _describe_failure(error: Exception) -> Finding:
    reason = (str(error).strip().splitlines() or [""])[0][:200]
    text = f"A batch could not be compared with its parts ({type(error).__name__}: {reason})."
    return Finding(Parts.DIFFERENT, f"{text} {_CONDITION}")


class _Trial:
    """The passes of a `trainee` on single microbatches of `loader`, whole and as two unequal sites divide them.

    Its hooks on `module` last until `undo` closes.

    Attributes:
        largest: The most examples that a pass has had.
    """

    def __init__(self, module: nn.Module, trainee: Trainee, loader: PartLoader, undo: ExitStack) -> None:
        self._module = module
        self._weights = PartWeights(module, SiteProcesses(), undo)
        self._trainee = trainee
        self._order = loader.order
        self._capacity = loader.capacity
        self._least = _count_least(loader)
        self._loss_scale = trainee.loss_scale
        self.largest = 0

    def compare(
        self, batches: list[list[Any]], rules: Sequence[Parts], processes: SiteProcesses, *, compiles: bool
    ) -> Finding:
        """Return the first of the `rules` by which the parts of the `batches` add up."""
        if not batches:
            return Finding(Parts.UNKNOWN)
        ways = [partial(self.run_parts, rule) for rule in rules]
        owners = self._trainee.owners
        with self._trainee.silenced():
            comparison = compare_parts(
                self._module, batches, self.run_whole, ways, owners=owners, agree=processes.any, compiles=compiles
            )
        if comparison.way is None:
            return Finding(Parts.DIFFERENT, comparison.describe())
        rule = rules[comparison.way]
        if rule is Parts.EVEN and self._weights.has_sum:  # In training, a compiled loss would not show that.
            return Finding(Parts.SUM)
        return Finding(Parts.WEIGHTED if rule is Parts.EVEN and self._weights.is_uneven else rule)

    def fetch_batches(self, limit: int | None) -> list[list[Any]]:
        """Return the examples of the next microbatches that can be cut, but at most `limit` of each."""
        order = self._order
        capacity = self._capacity
        batches = takewhile(bool, map(order.peek, count(order.index)))
        wholes = (x[:limit] for batch in batches for x in list_microbatches(batch or [], order.recipe, capacity))
        usable = (items for items in islice(wholes, _MAX_INSPECTED) if len(items) >= 2 * self._least)
        chosen = list(islice(usable, len(COMPARED_SIZES)))
        if len(chosen) > 1 and not capacity.is_dealt:  # A custom sampler's batch may need all of its examples.
            chosen = [items[:size] for items, size in zip(chosen, COMPARED_SIZES, strict=False)]
        examples = iter(order.source.fetch([item for items in chosen for item in items]))
        return [list(islice(examples, len(items))) for items in chosen]

    def run_whole(self, examples: list[Any]) -> None:
        self._run(examples, range(len(examples)), (0, 1), Parts.EVEN)

    def run_parts(self, rule: Parts, examples: list[Any]) -> Iterator[float]:
        middle = max(self._least, len(examples) * 3 // 8)
        shares = (range(middle), range(middle, len(examples)))
        for number, positions in enumerate(shares):
            counted = self._run(examples, positions, (number, len(shares)), rule)
            yield counted.items if counted.terms is None else counted.terms

    def _run(self, examples: list[Any], positions: range, place: tuple[int, int], rule: Parts) -> Count:
        size = len(examples)
        recipe = self._order.recipe._replace(batch=size, microbatch=size, least=self._least)
        first = FirstSite(gpus=self._capacity.gpus)
        capacity = self._capacity._replace(microbatch=size, has_own_batches=False, processes=1, rank=0, first=first)
        share = BatchShare(size, size, recipe.least, unit=size)
        share.positions = positions
        share.place = place
        share.is_whole = len(positions) == size
        part = cut_batch([examples], share, recipe, capacity)
        self.largest = max(self.largest, len(positions))
        self._weights.rule = rule
        scale = self._loss_scale
        while not self._run_scaled(part, examples, scale) and scale > 1:
            self._module.zero_grad(set_to_none=True)
            scale /= 2
        self._loss_scale = scale if scale > 1 else self._loss_scale  # No scale helps a part without labels.
        return self._weights.count()

    def _run_scaled(self, part: StepPart, examples: list[Any], scale: float) -> bool:
        """Compute the gradient of `part` as a `GradScaler` with that `scale` would. Return False after an overflow."""
        part = part.with_inputs([self._collate(each.inputs) for each in part.microbatches])
        try:
            self._trainee.run_trial(part, self._weights, partial(self._collate, examples), scale)
        finally:
            self._weights.end_step()
        if scale == 1:
            return True
        parameters = list(self._module.parameters())
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.div_(scale)
        norm = measure_gradients(parameters)
        return norm is None or bool(norm.isfinite())

    def _collate(self, examples: list[Any]) -> Any:
        return self._order.source.collate(copy.deepcopy(examples))  # A collator may change its examples.
