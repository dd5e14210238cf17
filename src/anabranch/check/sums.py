"""The variables of a user's own loop that add up over its examples, and so would have only a site's share.

The compared steps already compute each batch whole and in two parts, so their changes of a variable tell its kind:

    the variable                  its changes
    a sum, such as of losses      those of the parts add up to that of the whole, and follow the weights
    a counter of examples         likewise, but they are the same at any weights
    a sum of means, or of steps   those of the parts add up to twice that of the whole
    a clock                       a repeated step gives another

`shown_sums.py` then tests whether the script prints one of these sums.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import combinations, permutations
from typing import NamedTuple

from anabranch.check.requests import Noise, Request
from anabranch.check.variables import find_variables

_Changes = defaultdict[str, float]

_LENGTH = " length"
_ADDING_UP = 0.25  # Each part may have had other random numbers than the whole.
_TENSOR_TOLERANCE = 1e-4
_NUMBER_TOLERANCE = 1e-9  # No clock repeats a time that well.


class _Step(NamedTuple):
    """A step on these `positions` of the batch `start`, at weights that had moved by `distance`."""

    start: int
    positions: range
    distance: float
    noise: Noise
    changes: _Changes


class SumFinder:
    """The observer of a loop's variables in the compared steps of a check."""

    def __init__(self) -> None:
        self._steps = list[_Step]()
        self._changes = _Changes(float)  # in the present step
        self._tolerances = dict[str, float]()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Wrap the time for which the loop has a batch."""
        before = self._read()
        yield
        for name, value in self._read().items():
            if name in before and value != before[name]:
                self._changes[name] += value - before[name]

    def _read(self) -> dict[str, float]:
        values = {}
        for name, variable in find_variables().items():
            values[name] = variable.total
            numbers = variable.value if isinstance(variable.value, list) else [variable.value]
            is_exact = all(type(each) in (int, float) for each in numbers)
            self._tolerances[name] = _NUMBER_TOLERANCE if is_exact else _TENSOR_TOLERANCE
            if isinstance(variable.value, list):
                values[name + _LENGTH] = len(variable.value)
        return values

    def end_step(self, request: Request, positions: range) -> None:
        """Keep the changes of the step that has answered that `request`, on these `positions` of its batch."""
        if self._changes:
            self._steps.append(_Step(request.start, positions, request.distance, request.noise, self._changes))

    def discard_step(self) -> None:
        """Begin another step."""
        self._changes = _Changes(float)

    def classify(self) -> dict[str, bool]:
        """Return whether each variable that adds up only counts examples, by name. It is empty without a real sum."""
        by_examples = defaultdict[tuple[int, range], list[_Step]](list)
        by_weights = defaultdict[tuple[int, float, Noise], dict[range, _Changes]](dict)
        for step in self._steps:
            by_examples[step.start, step.positions].append(step)
            by_weights[step.start, step.distance, step.noise][step.positions] = step.changes
        pairs = [pair for steps in by_examples.values() for pair in combinations(steps, 2)]
        repeats = [(x, y) for x, y in pairs if x.distance == y.distance and x.noise is y.noise is Noise.SEEDED][:1]
        moves = [(x, y) for x, y in pairs if x.distance != y.distance]
        divisions = [each for steps in by_weights.values() for each in _iter_divisions(steps)]
        names = {name for step in self._steps for name in list(step.changes) if _adds_up(name, divisions)}
        # The items of a list with one for each example are no sums.
        names = {x for x in names if x in self._tolerances and x + _LENGTH not in names and self._agree(x, repeats)}
        sums = {name: self._agree(name, moves) if moves else self._is_proportional(name) for name in sorted(names)}
        return {} if all(sums.values()) else sums

    def _agree(self, name: str, pairs: Sequence[tuple[_Step, _Step]]) -> bool:
        return all(math.isclose(x.changes[name], y.changes[name], rel_tol=self._tolerances[name]) for x, y in pairs)

    def _is_proportional(self, name: str) -> bool:
        first, *others = (step.changes[name] / len(step.positions) for step in self._steps)
        return all(math.isclose(each, first, rel_tol=self._tolerances[name]) for each in others)


def _iter_divisions(steps: Mapping[range, _Changes]) -> Iterator[tuple[_Changes, ...]]:
    """Yield the changes of each batch in `steps` whose two parts are there too, followed by theirs."""
    for first, second in permutations(steps, 2):
        if first.stop == second.start and (whole := range(first.start, second.stop)) in steps:
            yield steps[whole], steps[first], steps[second]


def _adds_up(name: str, divisions: Sequence[tuple[_Changes, ...]]) -> bool:
    """Return whether the variable with that `name` adds up in most `divisions`. The loop may reset it in some."""
    changes = [(whole[name], first[name] + second[name]) for whole, first, second in divisions]
    agreements = [math.isclose(*each, rel_tol=_ADDING_UP) for each in changes if any(each)]
    return 2 * sum(agreements) > len(agreements)
