"""A comparison from its terms to its places: learning rates first, then the runs that count."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from anabranch.errors import AnabranchError
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.comparison.curves import LearningCurve, learning_curve
from anabranch.experiments.comparison.ranking import Place, Result, default_target, ranking
from anabranch.experiments.comparison.terms import Contender, Terms, final_cell, tuning_cell
from anabranch.strategies.catalogue import find

Runs = Callable[[Sequence[Cell]], Mapping[str, Outcome]]
"""Runs cells, or finds them finished, and gives the outcomes by their names."""


@dataclass(frozen=True)
class Trials:
    """What the search for a contender's learning rate has found: validation errors, the best run, rates in doubt."""

    errors: dict[float, float]
    best: LearningCurve
    in_doubt: frozenset[float] = frozenset()

    @property
    def rate(self) -> float:
        """The best."""
        return best_rate(self.errors)


@dataclass(frozen=True)
class Study:
    """A finished comparison; trials and results by the names of the contenders."""

    terms: Terms
    trials: dict[str, Trials]
    results: dict[str, Result]
    target: float
    places: list[Place]

    @property
    def equal_seconds(self) -> float:
        """When the first of all contenders had finished, with every seed; of the steady ones, if there are any."""
        wholes = {one: [run.whole for run in one.runs if not run.diverged] for one in self.results.values()}
        steady = [whole for one, whole in wholes.items() if len(whole) == len(one.runs)]
        return min(max(whole) for whole in steady or wholes.values() if whole)


def compare(terms: Terms, target: float | None, run: Runs) -> Study:
    """Run everything; `target` is an error (a fraction), chosen by `default_target` if it is None.

    Raises:
        AnabranchError: one process diverged, which would set the target; or all runs did.
    """
    trials = _tune(terms, run)
    cells = {
        one.name: [
            final_cell(terms, one, trials[one.name].rate, seed, _length(terms, one, trials))
            for seed in range(terms.seeds)
        ]
        for one in terms.contenders
    }
    # Seed after seed: what slows a real machine down for a while then meets all contenders.
    outcomes = run([cell for of_one_seed in zip(*cells.values(), strict=True) for cell in of_one_seed])
    results = {
        one.name: Result(
            one,
            trials[one.name].rate,
            tuple(learning_curve(outcomes[cell.name], terms.measure) for cell in cells[one.name]),
            terms.measure,
        )
        for one in terms.contenders
    }
    alone = results[terms.contenders[0].name]
    _check_ended(alone, list(results.values()), target)
    goal = default_target(alone, former=terms.steps == "plain" and terms.measure.raced) if target is None else target
    return Study(terms, trials, results, goal, ranking(list(results.values()), goal))


def _check_ended(alone: Result, results: Sequence[Result], target: float | None) -> None:
    lost = sum(run.diverged for run in alone.runs)
    if lost and target is None:
        what, otherwise = ("an error", ", or a --target-error") if alone.measure.raced else ("a figure", "")
        raise AnabranchError(
            f"one process diverged with {lost} of {len(alone.runs)} seeds at its best learning rate, {alone.rate:g}, "
            f"and the target is {what} that it reaches: give a lower --learning-rate and another --out{otherwise}."
        )
    if all(run.diverged for one in results for run in one.runs):
        raise AnabranchError("every run diverged: give a lower --learning-rate and another --out.")


def _tune(terms: Terms, run: Runs) -> dict[str, Trials]:
    """Try learning rates for all contenders at the same time, a round of trials after another."""
    runs: dict[str, dict[float, LearningCurve]] = {one.name: {} for one in terms.contenders}
    while wanted := [(one, rate) for one in terms.contenders for rate in _wanted(terms, one, runs[one.name])]:
        cells = {(one.name, rate): tuning_cell(terms, one, rate) for one, rate in wanted}
        # Rate after rate: every contender's pace is then known early, and with it the time in all.
        outcomes = run([cells[key] for key in sorted(cells, key=lambda key: key[1])])
        for (name, rate), cell in cells.items():
            runs[name][rate] = learning_curve(outcomes[cell.name], terms.measure)
    return {name: _trials(tried) for name, tried in runs.items()}


def _trials(tried: Mapping[float, LearningCurve]) -> Trials:
    errors = _errors(tried)
    return Trials(errors, tried[best_rate(errors)], frozenset(rate for rate, run in tried.items() if run.in_doubt))


def _wanted(terms: Terms, contender: Contender, tried: Mapping[float, LearningCurve]) -> list[float]:
    budget = terms.budget if contender.tuned else 1
    first = min(terms.rate, _SIGNED_RATE) if find(contender.strategy).signed else terms.rate
    return next_rates(_errors(tried), budget, first)


def _errors(tried: Mapping[float, LearningCurve]) -> dict[float, float]:
    return {rate: math.inf if run.diverged else run.final for rate, run in tried.items()}


def _length(terms: Terms, contender: Contender, trials: Mapping[str, Trials]) -> float:
    """Epochs as a multiple of those asked for: as many as the others, or as many as fit into one process's time."""
    own, alone = trials[contender.name].best.whole, trials[terms.contenders[0].name].best.whole
    return alone / own if terms.equal == "time" and own and alone else 1.0


_SIGNED_RATE = 0.00316  # where every weight moves by the rate
STEP = math.sqrt(10)


def next_rates(errors: Mapping[float, float], budget: int, first: float) -> list[float]:
    """The rates to try now, all at the same time; none when the budget is spent.

    First `first` and its neighbours; then beyond the best as long as it is the outermost; then halfway (on the
    logarithmic scale) towards its better neighbour, and towards the other; beyond the outermost where three digits
    leave nothing between. Rates are rounded to three digits, so that they can be typed.

    Args:
        errors: of the rates that were tried; infinite where training diverged.
        budget: rates that may be tried in all.
        first: the rate in the middle.
    """
    left = budget - len(errors)
    if left <= 0:
        return []
    if not errors:
        return [_rounded(first * STEP**power) for power in (0, -1, 1)][:left]
    tried = sorted(errors)
    wanted = [*_around(tried, best_rate(errors), errors), _rounded(tried[0] / STEP), _rounded(tried[-1] * STEP)]
    return [rate for rate in wanted if rate not in errors][: min(left, 1)]


def best_rate(errors: Mapping[float, float]) -> float:
    """The rate of the least error; of several, the lowest rate, which is the safest."""
    return min(errors, key=lambda rate: (errors[rate], rate))


def _around(tried: list[float], best: float, errors: Mapping[float, float]) -> list[float]:
    at = tried.index(best)
    if at == 0:
        return [_rounded(best / STEP)]
    if at == len(tried) - 1:
        return [_rounded(best * STEP)]
    neighbours = sorted((tried[at - 1], tried[at + 1]), key=lambda rate: errors[rate])
    return [_rounded(math.sqrt(best * rate)) for rate in neighbours]


def _rounded(rate: float) -> float:
    return float(f"{rate:.3g}")
