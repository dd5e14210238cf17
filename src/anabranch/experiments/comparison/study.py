"""The procedure of a comparison: learning rate tuning, final runs with several seeds, and ranking."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from anabranch.errors import AnabranchError
from anabranch.experiments.cell import Outcome
from anabranch.experiments.comparison.curves import LearningCurve, extract_learning_curve
from anabranch.experiments.comparison.ranking import Place, Result, choose_target, default_target, rank_candidates
from anabranch.experiments.comparison.terms import (
    Candidate,
    ComparisonRun,
    ComparisonSettings,
    make_final_run,
    make_tuning_run,
)

Runs = Callable[[Sequence[ComparisonRun]], Mapping[str, Outcome]]
"""A function that executes runs, or reuses finished ones, and returns their outcomes by name."""


@dataclass(frozen=True)
class Trials:
    """The results of the learning rate search for one compared strategy.

    Attributes:
        errors: Validation error of each learning rate that was tried.
        best: Learning curve of the best rate.
        unreliable_rates: Rates whose log-likelihood estimate is unreliable.
    """

    errors: dict[float, float]
    best: LearningCurve
    unreliable_rates: frozenset[float] = frozenset()

    @property
    def rate(self) -> float:
        """The learning rate with the lowest validation error."""
        return best_rate(self.errors)

    @property
    def is_at_edge(self) -> bool:
        """Whether several rates were tried and the best is the lowest or highest, so that a better one may exist."""
        return len(self.errors) > 1 and self.rate in (min(self.errors), max(self.errors))


@dataclass(frozen=True)
class Cadence:
    """The synchronization period and the epoch length of one compared strategy.

    Attributes:
        period: Steps of a worker between two synchronizations, or None if that is unknown or there is one worker.
        epoch_steps: Steps of a worker in an epoch, if the workers are asynchronous.
    """

    period: int | None = None
    epoch_steps: int | None = None


@dataclass(frozen=True)
class Study:
    """The results of a finished comparison of strategies. `trials` and `results` are keyed by strategy name.

    `subject` describes the model and the data, `optimizers` the optimizer settings of the candidates, and `network`
    the link between the workers. `untrained` holds the test error or loss of each seed's initial model.
    """

    terms: ComparisonSettings
    trials: dict[str, Trials]
    results: dict[str, Result]
    target: float
    places: list[Place]
    subject: str = ""
    optimizers: str = ""
    network: str = ""
    untrained: tuple[float, ...] = ()
    cadences: Mapping[str, Cadence] = field(default_factory=dict)

    def get_period(self, name: str) -> int | None:
        """Return the steps between two synchronizations of the candidate `name`, which are at most those of a run."""
        period = self.cadences.get(name, Cadence()).period
        lengths = [run.updates[-1] for run in self.results[name].runs if run.updates]
        return period and min([period, *lengths])

    @property
    def equal_seconds(self) -> float:
        """The training time in seconds at which all strategies are compared by their error.

        It is the duration of the fastest strategy's longest run.

        Candidates with a diverged run count only if every candidate has one.
        """
        durations = {
            result: [run.total_seconds for run in result.runs if not run.diverged] for result in self.results.values()
        }
        converged = [seconds for result, seconds in durations.items() if len(seconds) == len(result.runs)]
        return min(max(seconds) for seconds in converged or durations.values() if seconds)


def run_study(
    terms: ComparisonSettings,
    target: float | None,
    run: Runs,
    untrained: tuple[float, ...] = (),
    cadences: Mapping[str, Cadence] | None = None,
) -> Study:
    """Tune the learning rate of every strategy, train it with all seeds, and rank the results.

    `target` is the error (as a fraction) or loss to reach. None derives it from the single-process baseline and the
    `untrained` error of each seed.
    """
    trials = _tune(terms, run)
    cadences = cadences or dict.fromkeys(trials, Cadence())
    cells = {
        candidate.name: [
            make_final_run(
                terms, candidate, trials[candidate.name].rate, seed, _get_epoch_factor(terms, candidate, trials)
            )
            for seed in range(terms.seeds)
        ]
        for candidate in terms.candidates
    }
    # Interleave the candidates by seed, so that a temporary slowdown of the machine affects all of them.
    outcomes = run([cell for seed_runs in zip(*cells.values(), strict=True) for cell in seed_runs])
    results = {
        candidate.name: Result(
            candidate,
            trials[candidate.name].rate,
            tuple(
                extract_learning_curve(outcomes[cell.name], terms.measure, cadences[candidate.name].epoch_steps)
                for cell in cells[candidate.name]
            ),
            terms.measure,
        )
        for candidate in terms.candidates
    }
    baseline = results[terms.candidates[0].name]
    _check_divergence(baseline, list(results.values()), target)
    if target is None and terms.measure.raced and not terms.is_basic:
        target = choose_target(list(results.values()), untrained)
    elif target is None:
        target = default_target(baseline, by_mean=terms.defaults == "plain" and terms.measure.raced)
    places = rank_candidates(list(results.values()), target)
    return Study(terms, trials, results, target, places, untrained=untrained, cadences=cadences)


def _check_divergence(baseline: Result, results: Sequence[Result], target: float | None) -> None:
    diverged = sum(run.diverged for run in baseline.runs)
    if diverged and target is None:
        or_set_target = f", or set --target-{baseline.measure.key}" if baseline.measure.raced else ""
        raise AnabranchError(
            f"Cannot derive a target, because the single-process baseline diverged with {diverged} of "
            f"{len(baseline.runs)} seeds at its best learning rate, {baseline.rate:g}. Use a lower --learning-rate and "
            f"a new --out directory{or_set_target}."
        )
    if all(run.diverged for result in results for run in result.runs):
        raise AnabranchError(
            "Every run diverged. Start the comparison again with a lower --learning-rate and a new --out directory."
        )


def _tune(terms: ComparisonSettings, run: Runs) -> dict[str, Trials]:
    """Search for the best learning rate of every strategy, advancing all searches together in rounds."""
    runs: dict[str, dict[float, LearningCurve]] = {candidate.name: {} for candidate in terms.candidates}
    while pending := [
        (candidate, rate)
        for candidate in terms.candidates
        for rate in _propose_rates(terms, candidate, runs[candidate.name])
    ]:
        cells = {(candidate.name, rate): make_tuning_run(terms, candidate, rate) for candidate, rate in pending}
        # Ordering by rate times every candidate early, which makes the estimate of the remaining time accurate.
        outcomes = run([cells[key] for key in sorted(cells, key=lambda key: key[1])])
        for (name, rate), cell in cells.items():
            runs[name][rate] = extract_learning_curve(outcomes[cell.name], terms.measure)
    return {name: _summarize_trials(tried) for name, tried in runs.items()}


def _summarize_trials(tried: Mapping[float, LearningCurve]) -> Trials:
    errors = _get_errors(tried)
    return Trials(errors, tried[best_rate(errors)], frozenset(rate for rate, run in tried.items() if run.is_unreliable))


def _propose_rates(
    terms: ComparisonSettings, candidate: Candidate, tried: Mapping[float, LearningCurve]
) -> list[float]:
    budget = terms.budget if candidate.tuned else 1
    return next_rates(_get_errors(tried), budget, get_first_rate(terms, candidate))


def get_first_rate(terms: ComparisonSettings, candidate: Candidate) -> float:
    """Return the learning rate at which the search for `candidate` starts."""
    shared_rate = min(terms.rate, _SIGNED_RATE) if candidate.capabilities.signed else terms.rate
    return terms.first_rates.get(candidate.name, shared_rate)


def _get_errors(tried: Mapping[float, LearningCurve]) -> dict[float, float]:
    return {rate: math.inf if run.diverged else run.final for rate, run in tried.items()}


def _get_epoch_factor(terms: ComparisonSettings, candidate: Candidate, trials: Mapping[str, Trials]) -> float:
    """Return the multiplier for a strategy's epoch count that gives all strategies equal training time.

    With `--equal time`, it is the strategy's speed-up over one process. Otherwise it is 1. It applies to the final
    runs.
    """
    seconds, baseline_seconds = (
        trials[candidate.name].best.total_seconds,
        trials[terms.candidates[0].name].best.total_seconds,
    )
    return baseline_seconds / seconds if terms.equal == "time" and seconds and baseline_seconds else 1.0


_SIGNED_RATE = 0.00316  # Highest initial rate for sign-based strategies, which move every weight by the full rate.
STEP = math.sqrt(10)


def next_rates(errors: Mapping[float, float], budget: int, first: float) -> list[float]:
    """Return the next learning rates for the search to try, or an empty list once `budget` rates were tried.

    The first round tries `first` and its two neighbors. The search then extends outward while the best rate is the
    lowest or highest one. Otherwise it bisects on a log scale, first toward the better neighbor and then toward the
    other. Rates are rounded to three digits so that they are easy to type. If rounding leaves no new rate in between,
    the search extends outward again.

    Args:
        errors: Validation error of each rate tried so far, infinite if training diverged.
        budget: Total number of rates that may be tried.
        first: Rate at which the search starts.
    """
    remaining = budget - len(errors)
    if remaining <= 0:
        return []
    if not errors:
        return [_round_rate(first * STEP**power) for power in (0, -1, 1)][:remaining]
    tried = sorted(errors)
    proposals = [
        *_propose_near_best(tried, best_rate(errors), errors),
        _round_rate(tried[0] / STEP),
        _round_rate(tried[-1] * STEP),
    ]
    return [rate for rate in proposals if rate not in errors][: min(remaining, 1)]


def best_rate(errors: Mapping[float, float]) -> float:
    """Return the learning rate with the lowest error. Ties go to the lowest rate, which is the safest."""
    return min(errors, key=lambda rate: (errors[rate], rate))


def _propose_near_best(tried: list[float], best: float, errors: Mapping[float, float]) -> list[float]:
    index = tried.index(best)
    if index == 0:
        return [_round_rate(best / STEP)]
    if index == len(tried) - 1:
        return [_round_rate(best * STEP)]
    neighbors = sorted((tried[index - 1], tried[index + 1]), key=lambda rate: errors[rate])
    return [_round_rate(math.sqrt(best * rate)) for rate in neighbors]


def _round_rate(rate: float) -> float:
    return float(f"{rate:.3g}")
