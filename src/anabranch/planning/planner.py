"""The planning of each strategy for one job: its layout, its row, its time to equal loss and its commands."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from anabranch.errors import AnabranchError, UsageError
from anabranch.planning.candidates import check_plannable, create_strategy, match_compared
from anabranch.planning.commands import Job
from anabranch.planning.figures import MARGIN, PlanRow, rank_row
from anabranch.planning.layout_search import choose_layout
from anabranch.planning.loss import describe_large_batch, predict_loss_cost
from anabranch.planning.measured_steps import MeasuredSteps
from anabranch.planning.notes import describe_placeholders, describe_strategy
from anabranch.planning.rounds import RoundSimulator
from anabranch.planning.rows import add_curve, make_plan_row
from anabranch.planning.workers import find_layout
from anabranch.simulation.parallelism import StepEstimate
from anabranch.simulation.parallelism.worker import ModeledWorker
from anabranch.simulation.profiles import ModelProfile
from anabranch.strategies import Allreduce, Strategy
from anabranch.strategies.registry.declaration import exchange_of
from anabranch.strategies.registry.parser import ParsedStrategy
from anabranch.utils.formatting import format_count
from anabranch.utils.status import logger

_TIE = 0.99  # A longer period or a stronger codec must gain 1%.
_WORTH_A_NOTE = 0.95


class Outcome(NamedTuple):
    """A planned strategy, with the reasons why it has no time to equal loss and no commands."""

    row: PlanRow
    simulator: RoundSimulator | None = None
    loss_gap: str = ""
    command_gap: str = ""
    is_measured: bool = False
    measured_score: str = ""


@dataclass(frozen=True)
class Planner:
    """A planner of strategies for `job`. `step` is that of a worker alone, within the user's `fixed` layout fields."""

    profile: ModelProfile
    job: Job
    fixed: Mapping[str, Any]
    step: StepEstimate
    measured: MeasuredSteps | None
    price: float | None

    @property
    def _batch_tokens(self) -> int:
        return self.job.batch * self.job.topology.workers * (self.profile.sequence_length or 1)

    def choose(self, variants: Mapping[str, ParsedStrategy]) -> Outcome:
        """Plan `variants` of a strategy, and return the one that reaches equal loss first. Earlier ones win ties."""
        best: Outcome | None = None
        for label, parsed in variants.items():
            if best and (best.row.utilization or 0) > _TIE and best.row.fits is not False:
                break  # Later variants only send less.
            logger.info(f"Planning {label}")
            outcome = self._plan(label, parsed)
            *flaws, seconds = rank_row(outcome.row)
            if best is None or (*flaws, seconds / _TIE) < rank_row(best.row):
                best = outcome
        assert best is not None
        return best

    def add_curve(self, outcome: Outcome) -> PlanRow:
        """Return the row of `outcome` with its utilization at other bandwidths."""
        if outcome.simulator is None or self.job.topology.workers == 1:
            return outcome.row
        logger.info(f"Varying the bandwidth for {outcome.row.strategy}")
        return add_curve(outcome.row, outcome.simulator, self.job.steps)

    def describe(self, outcomes: Sequence[Outcome], step: StepEstimate) -> Iterator[str]:
        """Yield the notes on losses, layouts and commands. `step` is that of the recommended strategy."""
        job, tokens = self.job, self._batch_tokens
        if self.profile.sequence_length and (warning := describe_large_batch(tokens, tokens * job.steps)):
            yield warning
        for gap, names in _group(outcomes, "loss_gap").items():
            remedy = "Measure the steps to equal loss with `compare`, and pass --comparison (in Python, comparison=)."
            yield f"The loss of {names} is not predicted, because {gap}. {'' if self.measured else remedy}".rstrip()
        if any(outcome.row.loss_penalty for outcome in outcomes):
            yield (
                "The loss penalty is that of published, tuned runs. The range of the time to equal loss allows for "
                f"{100 * MARGIN:g} points more or less. The commands run the budget, not the extra steps."
            )
        if self.measured and (names := _group(outcomes, "is_measured").get(True, "")):
            yield (
                f"For {names}, the steps to equal loss are those that `compare` measured against "
                f"{self.measured.reference}, on {format_count(self.measured.workers, 'worker')}. The range is over its "
                "seeds, and leaves out that steps are rounded up to an evaluation. Another model, batch or number of "
                "workers may need other steps."
            )
        if self.measured and (scores := _group(outcomes, "measured_score")):
            endings = "; ".join(f"{names} ended at {score}" for score, names in scores.items())
            yield (
                f"On {self.measured.model or 'the compared model'}, {endings}. A short run does not tell the loss "
                "penalty of this job. Plan without --comparison for that of published runs."
            )
        for outcome in outcomes:
            if outcome.simulator:
                yield from describe_strategy(outcome.row.strategy, outcome.simulator.strategy, job.steps)
                if outcome.simulator.step.layout != step.layout:
                    yield f"{outcome.row.strategy} has another layout: {outcome.row.layout}."
        for gap, names in _group(outcomes, "command_gap").items():
            yield f"There are no commands for {names}, because {gap}."
        if any(outcome.row.commands for outcome in outcomes):
            yield from describe_placeholders(job)
        if step.layout.autocast and job.topology.size > 1:
            fastest = self._choose_own_layout(max(outcome.row.strategy_bytes or 0.0 for outcome in outcomes))
            if fastest.fits and fastest.seconds < _WORTH_A_NOTE * step.seconds:
                yield (
                    f"The layout is the fastest that `train` executes. In your own loop with `spread`, a worker's step "
                    f"would be {1 - fastest.seconds / step.seconds:.0%} shorter with {fastest.layout.describe()}."
                )

    def _plan(self, label: str, parsed: ParsedStrategy) -> Outcome:
        job, workers = self.job, self.job.topology.workers
        parsed, compared = match_compared(parsed, self.measured) if self.measured else (parsed, None)
        strategy = create_strategy(parsed)
        try:
            check_plannable(strategy)
            buffers = self._make_simulator(strategy, self.step).measure_memory() / job.topology.size
            simulator = self._make_simulator(strategy, self._choose_step(strategy, buffers))
            # One worker alone needs no room for a strategy.
            row = make_plan_row(label, simulator, job.steps, job.steps * workers * self.step.seconds, buffers)
        except AnabranchError as error:
            return Outcome(PlanRow(label, reason=str(error)))
        cost = predict_loss_cost(strategy, self.profile, workers, self._batch_tokens * job.steps)
        is_measured = compared is not None and cost.penalty != 0
        if compared and is_measured:
            cost = compared.cost

        def scale(factor: float | None) -> float | None:
            return None if factor is None or factor == math.inf else factor * (row.total_seconds or 0.0)

        hours = (scale(cost.factor) or row.total_seconds or 0.0) * workers * job.topology.size / 3600
        row = replace(
            row,
            loss_penalty=cost.penalty,
            equal_loss_seconds=scale(cost.factor),
            equal_loss_range=cost.bounds and (scale(cost.bounds[0]), scale(cost.bounds[1])),
            gpu_hours=hours,
            cost=None if self.price is None else hours * self.price,
        )
        # A tuned learning rate does not carry over to another model.
        rate = compared.learning_rate if compared and self.measured and self.measured.model == job.model else None
        layout, gap = simulator.step.layout, ""
        try:
            if not layout.autocast:
                raise UsageError("`train` cannot execute this model or layout. Use `spread` in your own loop")
            row = replace(row, commands=job.make_commands(parsed, strategy, layout, rate))
        except UsageError as error:
            gap = str(error)
        score = compared.outcome if compared and is_measured else ""
        return Outcome(row, simulator, cost.gap, gap, is_measured and not cost.gap, score)

    def _choose_step(self, strategy: Strategy, buffers: float) -> StepEstimate:
        """Return the step of a worker that has room for `buffers` bytes per device, and suits the strategy's link."""
        topology, step = self.job.topology, self.step
        if isinstance(strategy, Allreduce) and strategy.overlap and topology.workers > 1 and topology.size > 1:
            # FSDP delivers a gradient only as a whole, so this needs the user's own loop.
            blocking = self._make_simulator(replace(strategy, overlap=False), step).measure_step().seconds
            return self._choose_own_layout(buffers, blocking - step.seconds)
        if not replace(step.memory, reserved=buffers).fits:
            batch = self.job.batch * topology.workers
            with suppress(UsageError):
                step = find_layout(self.profile, topology, batch, self.fixed, buffers, for_train=bool(self.job.model))
        return step

    def _choose_own_layout(self, buffers: float, overlapped: float = 0.0) -> StepEstimate:
        worker = self.profile, self.job.topology.cluster, self.job.topology.size, self.job.batch
        return choose_layout(*worker, reserved_bytes=buffers, overlapped_seconds=overlapped, **self.fixed)

    def _make_simulator(self, strategy: Strategy, step: StepEstimate) -> RoundSimulator:
        job = self.job
        worker = ModeledWorker(job.topology.cluster, step.layout, job.batch)
        has_commits = job.has_sites and exchange_of(strategy).sites == "elastic"
        return RoundSimulator(strategy, self.profile, job.topology, worker, job.has_half_gradients, has_commits)


def _group(outcomes: Sequence[Outcome], field: str) -> dict[object, str]:
    """Return the labels of the outcomes that have each value of `field`, leaving out empty values."""
    values = dict.fromkeys(filter(None, (getattr(outcome, field) for outcome in outcomes)))
    return {x: ", ".join(each.row.strategy for each in outcomes if getattr(each, field) == x) for x in values}
