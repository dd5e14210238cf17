"""The cut of a batch into the microbatches of one process, and the weight of each. All functions are pure.

The recipe's step is the mean over its K microbatches, G = (1/K) Σ G_k. A trainer's site takes whole ones if it can,
which is right for any loss. Otherwise it computes pieces. Piece p has the fraction f_p of its microbatch's examples,
and the gradient G_p. If the site has M pieces in all its processes, with F = Σ f_p, the weight of a piece is

    w_p = f_p / (F / M)

The trainer and DDP take the mean over the M pieces, which is (1/F) Σ f_p G_p. The job then weights each site by its F,
and so gets G if the loss is a mean over examples. `weighing.py` corrects the weights for other losses.

For example, two sites divide K = 4 microbatches of 8 examples as 20 and 12:

    site   examples of its pieces   f_p           F     M   w_p
    east   8, 8, 4                  1, 1, 0.5     2.5   3   1.2, 1.2, 0.6
    west   4, 8                     0.5, 1        1.5   2   0.67, 1.33

East's mean is 0.4 G_1 + 0.4 G_2 + 0.2 G_3a, and the job weights it by 2.5 / 4. So G_1 and G_2 get 1/4 each, and the
first half of the third microbatch 1/8. West adds the other half and G_4.

Without Accelerate's accumulation, a user's own loop gets one piece of each batch, which stands for the one microbatch.

A loss that the Trainer divides by the tokens of its process or site is a sum, so only the processes need weights.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from anabranch.feed.recipe import FirstSite, Recipe
from anabranch.strategies.runtime.batch_share import BatchShare

WholeBatch = list[list[Any]]
"""The examples that the sites divide, or their indices. No microbatch may mix those of two inner lists."""

_PAIR = 2


class Microbatch(NamedTuple):
    """The `inputs` of one forward pass, and the `weight` of its gradient.

    A microbatch that only keeps a process in step with the others repeats an example, and has the weight 0.

    Attributes:
        examples: The number of its examples.
        origin: The number of the recipe's microbatch that it comes from.
        fraction: Its part of that one's examples.
        is_last: Whether the site has no later piece of that one.
        labels: The number of its labels, if the trainer counts those.
        rows: The positions of its examples in the recipe's microbatch.
        origin_size: The number of that one's examples.
    """

    inputs: Any
    weight: float
    examples: int = 1
    origin: int = 0
    fraction: float = 1.0
    is_last: bool = True
    labels: float | None = None
    rows: Sequence[int] = ()
    origin_size: int = 0


@dataclass(frozen=True)
class StepPart:
    """One process's part of a batch.

    Attributes:
        microbatches: Its microbatches, with their weights.
        items: The examples for which the whole site stands, by which the job weights its gradient.
        terms: The tokens of the whole site, if its loss is a sum that is divided by those.
        examples: Those of the whole batch.
        origins: The number of the recipe's microbatches in that.
        is_cut: Whether any of the site's losses is on other examples than one of the recipe's.
        has_idle_process: Whether a process only keeps in step, because no microbatch may be cut for it.
        is_spare: Whether the batch is too short to have a part for the site, which thus repeats another's.
        ends_pass: Whether the batch is the last of its pass.
    """

    microbatches: tuple[Microbatch, ...]
    items: float
    terms: float | None = None
    examples: int = 1
    origins: int = 1
    is_cut: bool = False
    has_idle_process: bool = False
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
        first: The first site, whose microbatches a trainer keeps. None for a loop that gets one piece of each batch.
        is_dealt: Whether the order within a batch may mean something, because a custom sampler has made it.
        gpus: The devices among which `DataParallel` divides each microbatch.
    """

    microbatch: int
    has_own_batches: bool = False
    processes: int = 1
    rank: int = 0
    first: FirstSite | None = None
    is_dealt: bool = False
    gpus: int = 1


class _Run(NamedTuple):
    """The `positions` that a site has in the list `items`, which has that `number` in its batch."""

    number: int
    items: list[Any]
    positions: list[int]


def list_microbatches(batch: WholeBatch, recipe: Recipe, capacity: Capacity) -> WholeBatch:
    """Return the microbatches that the first site alone makes of `batch`. Its processes divide a short rest evenly."""
    if capacity.first is None or capacity.has_own_batches:
        return batch
    [items] = batch
    processes = capacity.first.processes
    rest = len(items) % (recipe.microbatch * processes)
    full = len(items) - rest
    ends = [*range(0, full, recipe.microbatch), *(full + rest * number // processes for number in range(processes + 1))]
    return [items[start:stop] for start, stop in pairwise(ends) if stop > start]


def cut_batch(batch: WholeBatch, share: BatchShare, recipe: Recipe, capacity: Capacity, turn: int = 0) -> StepPart:
    """Return a process's part of `batch`, before it is loaded and collated.

    Args:
        batch: One of the job's batches.
        share: The positions that belong to the site.
        recipe: The job's recipe.
        capacity: The site's microbatch and processes.
        turn: The number of the pass. Odd ones count the positions from the other end.
    """
    wholes = list_microbatches(batch, recipe, capacity)
    examples = sum(map(len, wholes))
    has_other_lists = capacity.has_own_batches and capacity.microbatch != recipe.microbatch
    is_whole = bool(capacity.first and share.is_whole and share.positions and not has_other_lists)
    if is_whole:
        units = [[(number, x) for x in _order(len(items), capacity)] for number, items in enumerate(wholes)]
    else:
        units = _list_units(wholes, recipe, capacity)
    runs, is_spare = _take_runs(wholes, units, share.in_microbatches() if is_whole else share, turn)
    may_cut = not is_whole or share.parts.add_up
    pieces = _cut_runs(runs, recipe, capacity, may_cut=may_cut)
    origins = len(wholes) if capacity.first else 1
    microbatches = _weigh_pieces(pieces, min(recipe.least, capacity.microbatch), 0 if capacity.first else examples)
    if capacity.first:
        is_cut = any(0 < each.fraction < 1 for each in microbatches)
    else:
        is_cut = share.fraction < 1 or capacity.microbatch != recipe.microbatch
    return StepPart(
        tuple(microbatches[capacity.rank :: capacity.processes]),
        round(sum(each.fraction for each in microbatches) * examples / origins, 9),
        examples=examples,
        origins=origins,
        is_cut=is_cut and bool(share.positions) and not is_spare,
        has_idle_process=not may_cut and examples == recipe.batch and not all(each.weight for each in microbatches),
        is_spare=is_spare,
    )


def weigh_by_tokens(part: StepPart, tokens: float, site_tokens: float, processes: int = 1) -> StepPart:
    """Return `part` with the weights for losses that are sums over their tokens, divided by the step's `tokens`.

    Those are the `site_tokens`, unless each of several `processes` divides by its own.
    """
    weight = processes * tokens / max(1, site_tokens)
    # A part without any labels has the loss 0 / 0, although the whole batch may have some.
    microbatches = (each._replace(weight=weight if each.weight and site_tokens else 0.0) for each in part.microbatches)
    return replace(part, microbatches=tuple(microbatches), items=part.items if site_tokens else 0, terms=site_tokens)


def _order(length: int, capacity: Capacity) -> list[int]:
    """Return the positions in a list of that `length`, in the order in which its parts take them.

    A custom sampler's list is dealt in pairs. Reversing the bits of their numbers spreads any range of them evenly.
    """
    pairs = length // _PAIR
    if not capacity.is_dealt:
        return list(range(length))
    bits = pairs.bit_length()
    numbers = sorted(range(pairs), key=lambda number: f"{number:0{bits}b}"[::-1])
    return [*(_PAIR * number + x for number in numbers for x in range(_PAIR)), *range(_PAIR * pairs, length)]


def _list_units(wholes: WholeBatch, recipe: Recipe, capacity: Capacity) -> list[list[tuple[int, int]]]:
    """Return the smallest parts of a batch. Each has the numbers of its examples' lists, and their positions."""
    size = recipe.group
    if size > 1:
        capacity = capacity._replace(is_dealt=False)
    elif capacity.is_dealt and sum(map(len, wholes)) >= 2 * _PAIR * recipe.least:
        size = _PAIR
    units = []
    for number, items in enumerate(wholes):
        places = [(number, position) for position in _order(len(items), capacity)]
        units += [places[start : start + size] for start in range(0, len(places), size)]
    return units


def _take_runs(
    wholes: WholeBatch, units: list[list[tuple[int, int]]], share: BatchShare, turn: int
) -> tuple[list[_Run], bool]:
    """Return the site's examples among the `units`, by their lists, and whether they only repeat another site's."""
    span = share.locate_with_least(len(units))
    if turn % 2:  # A site whose own data keep their order would never see the other positions.
        span = range(len(units) - span.stop, len(units) - span.start)
    places = groupby((place for index in span for place in units[index]), key=lambda place: place[0])
    runs = [_Run(number, wholes[number], [position for _, position in group]) for number, group in places]
    return runs, share.repeats(len(units))


def _cut_runs(runs: list[_Run], recipe: Recipe, capacity: Capacity, *, may_cut: bool) -> list[_Run]:
    """Return pieces of the `runs` that fit in a forward pass, and equally many for each process. Some may be empty."""
    step = _PAIR if capacity.is_dealt and capacity.microbatch % _PAIR == 0 else 1
    if recipe.group > 1:
        step = recipe.group
    elif capacity.gpus > 1:
        step = capacity.gpus
        runs = [piece for run in runs for piece in _separate_rest(run, capacity)]
    limit = math.inf if capacity.has_own_batches else max(step, capacity.microbatch - capacity.microbatch % step)
    counts = [max(1, math.ceil(len(run.positions) / limit)) for run in runs]
    while may_cut and sum(counts) % capacity.processes:  # Each forward pass may be a collective.
        counts[max(range(len(runs)), key=lambda number: len(runs[number].positions) / counts[number])] += 1
    pieces = []
    for run, count in zip(runs, counts, strict=True):
        steps = math.ceil(len(run.positions) / step)
        size = step if steps >= count else 1
        ends = (size * (math.ceil(len(run.positions) / size) * number // count) for number in range(count + 1))
        pieces += [run._replace(positions=run.positions[start:stop]) for start, stop in pairwise(ends)]
    return pieces + [pieces[-1]._replace(positions=[])] * (-len(pieces) % capacity.processes)


def _separate_rest(run: _Run, capacity: Capacity) -> list[_Run]:
    """Return `run` in two if `DataParallel` would give its GPUs unequal parts, unless the first site does that too."""
    length = len(run.positions)
    is_recipe = length == len(run.items) <= capacity.microbatch and capacity.first and capacity.first.gpus > 1
    even = length - length % capacity.gpus
    if is_recipe or even in (0, length):
        return [run]
    return [run._replace(positions=run.positions[:even]), run._replace(positions=run.positions[even:])]


def _weigh_pieces(pieces: list[_Run], least: int, examples: int) -> list[Microbatch]:
    """Return a microbatch of `least` examples or more for each of the `pieces`.

    Each is a fraction of its own list, or of a whole batch if that has a number of `examples`.
    """
    fractions = [len(piece.positions) / (examples or len(piece.items)) for piece in pieces]
    sizes = [len(piece.positions) for piece in pieces] if examples else fractions
    mean = sum(sizes) / len(sizes)
    last = {0 if examples else piece.number: index for index, piece in enumerate(pieces) if piece.positions}
    microbatches = []
    for index, (number, items, positions) in enumerate(pieces):
        if len(positions) < least:
            anchor = positions[0] if positions else 0
            others = sorted({*range(len(items))} - {*positions}, key=lambda position: abs(position - anchor - 0.25))
            positions = [*positions, *others][:least]
        rows = sorted(positions)
        inputs = [items[row] for row in rows]
        origin = 0 if examples else number
        is_last = last[origin] == index
        microbatch = Microbatch(inputs, sizes[index] / mean, len(inputs), origin, fractions[index], is_last)
        microbatches.append(microbatch._replace(rows=rows, origin_size=len(items)))
    return microbatches
