"""The cut of a batch into the microbatches of one process, and the weight of each. All functions are pure.

Let a batch have N examples, and the gradient G = (1/N) Σ g_i. A site has n of them, in M microbatches over all its
processes. Microbatch m has n_m examples, and the loop computes their mean gradient G_m. Its weight is

    w_m = n_m / (n / M)

The loop and DDP take the mean over the M microbatches, which is (1/M) Σ w_m G_m = (1/n) Σ g_i over the site's examples.
The job then weights each site by its n items, and so gets G.

A loss that is a mean over tokens has the same formula, with tokens as the items. The Trainer has then already divided
each microbatch by the tokens of its process or site, so only the processes need weights.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

from anabranch.integrations.feed.recipe import Recipe
from anabranch.strategies.runtime.batch_share import BatchShare

WholeBatch = list[list[Any]]
"""The examples that the sites divide, or their indices. No microbatch may mix those of two inner lists."""


class Microbatch(NamedTuple):
    """The `inputs` of one forward pass, and the `weight` of its gradient.

    A microbatch that only keeps a process in step with the others repeats an example, and has the weight 0.
    """

    inputs: Any
    weight: float


@dataclass(frozen=True)
class StepPart:
    """One process's part of a batch.

    Attributes:
        microbatches: Its microbatches, with their weights.
        items: The examples or tokens of the whole site, by which the job weights its gradient.
        is_spare: Whether the batch is too short to have a part for the site, which thus repeats another's.
        ends_pass: Whether the batch is the last of its pass.
    """

    microbatches: tuple[Microbatch, ...]
    items: float
    is_spare: bool = False
    ends_pass: bool = False

    def with_inputs(self, inputs: list[Any]) -> "StepPart":
        """Return this part with other `inputs` for its microbatches, such as those that were loaded for them."""
        pairs = zip(self.microbatches, inputs, strict=True)
        return replace(self, microbatches=tuple(each._replace(inputs=x) for each, x in pairs))


class Capacity(NamedTuple):
    """The way in which a site computes its part, as one of its processes sees it.

    Attributes:
        microbatch: The most examples that a process computes at once.
        has_own_batches: Whether each list in a batch comes from a custom sampler, and fits in one microbatch.
        processes: The number of the site's processes.
        rank: That of this process among them.
    """

    microbatch: int
    has_own_batches: bool = False
    processes: int = 1
    rank: int = 0


def cut_batch(batch: WholeBatch, share: BatchShare, recipe: Recipe, capacity: Capacity, turn: int = 0) -> StepPart:
    """Return a process's part of `batch`, before it is loaded and collated.

    Args:
        batch: One of the job's batches.
        share: The positions that belong to the site.
        recipe: The job's recipe.
        capacity: The site's microbatch and processes.
        turn: The number of the pass. Odd ones count the positions from the other end.
    """
    runs = list(_iter_runs(batch, share, recipe.group, turn))
    if share.fraction == 1 and capacity.processes == 1 and recipe.microbatch == capacity.microbatch:
        microbatches = _cut_as_loader(batch, capacity)
    else:
        microbatches = _cut_evenly(runs, recipe, capacity)
    is_spare = share.place[0] * share.least * recipe.group >= sum(map(len, batch))
    return StepPart(tuple(microbatches), sum(len(run) for _, run in runs), is_spare)


def weigh_by_tokens(part: StepPart, tokens: float, site_tokens: float, processes: int = 1) -> StepPart:
    """Return `part` with the weights for losses that are sums over their tokens, divided by the step's `tokens`.

    Those are the `site_tokens`, unless each of several `processes` divides by its own.
    """
    weight = processes * tokens / max(1, site_tokens)
    # A part without any labels has the loss 0 / 0, although the whole batch may have some.
    microbatches = (each._replace(weight=weight if each.weight and site_tokens else 0.0) for each in part.microbatches)
    return replace(part, microbatches=tuple(microbatches), items=site_tokens)


def _iter_runs(batch: WholeBatch, share: BatchShare, group: int, turn: int) -> Iterator[tuple[list[Any], range]]:
    """Yield each list in `batch` of which the site has a part, with the positions of that part in it."""
    groups = math.ceil(sum(map(len, batch)) / group)
    part = share.locate_with_least(groups)
    if turn % 2:  # A site whose own data keep their order would never see the other positions.
        part = range(groups - part.stop, groups - part.start)
    offset = 0
    for items in batch:
        if run := range(max(0, group * part.start - offset), min(len(items), group * part.stop - offset)):
            yield items, run
        offset += len(items)


def _cut_as_loader(batch: WholeBatch, capacity: Capacity) -> list[Microbatch]:
    """Return the microbatches that the user's loader would make of the whole `batch`."""
    if not capacity.has_own_batches:
        batch = [batch[0][x : x + capacity.microbatch] for x in range(0, len(batch[0]), capacity.microbatch)]
    return [Microbatch(items, 1.0) for items in batch]


def _cut_evenly(runs: list[tuple[list[Any], range]], recipe: Recipe, capacity: Capacity) -> list[Microbatch]:
    counts = [1 if capacity.has_own_batches else math.ceil(len(run) / capacity.microbatch) for _, run in runs]
    while sum(counts) % capacity.processes:  # Each forward pass may be a collective.
        counts[max(range(len(runs)), key=lambda number: len(runs[number][1]) / counts[number])] += 1
    mean = sum(len(run) for _, run in runs) / sum(counts)
    least = min(recipe.least, capacity.microbatch)
    microbatches = []
    for (items, run), count in zip(runs, counts, strict=True):
        for start, stop in pairwise(run.start + len(run) * number // count for number in range(count + 1)):
            first = max(0, min(start, len(items) - least))
            microbatches.append(Microbatch(items[first : max(stop, first + least)], (stop - start) / mean))
    return microbatches[capacity.rank :: capacity.processes]
