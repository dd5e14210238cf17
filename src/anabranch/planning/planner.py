"""The planning of each strategy for one job: its layout, its row, its time to equal loss and its commands."""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from anabranch.errors import AnabranchError, UsageError
from anabranch.planning.batches import split_batch
from anabranch.planning.candidates import (
    check_plannable,
    create_strategy,
    find_exact_choice,
    find_trial,
    match_compared,
    resolve_auto,
    to_choice,
)
from anabranch.planning.commands import Job
from anabranch.planning.figures import PlanRow, rank_row
from anabranch.planning.layout_search import choose_layout
from anabranch.planning.loss import (
    CODECS,
    MARGIN_WITHOUT_EVIDENCE,
    LossCost,
    choose_published_settings,
    predict_carry_cost,
    predict_loss_cost,
)
from anabranch.planning.measured_steps import ComparedStrategy, MeasuredSteps
from anabranch.planning.operations import add_operations, find_overload
from anabranch.planning.rounds import RoundSimulator, add_link
from anabranch.planning.rows import add_curve, add_loss_cost, make_plan_row
from anabranch.planning.search import bound_step
from anabranch.planning.sites import UnequalSites
from anabranch.planning.topology import Topology
from anabranch.planning.workers import Share, find_layout, find_slowest
from anabranch.simulation.parallelism import StepEstimate
from anabranch.simulation.parallelism.worker import ModeledWorker
from anabranch.strategies import Allreduce, DiLoCo, Strategy, StreamingDiLoCo
from anabranch.strategies.registry.declaration import AUTO, exchange_of
from anabranch.strategies.registry.parser import ParsedStrategy
from anabranch.strategies.sync.choice import Choice, Conditions, with_outer_settings
from anabranch.training.outer_settings import OUTER_OPTIONS, choose_outer_settings
from anabranch.utils.status import logger

_TIE = 0.99  # A longer period or a stronger codec must gain 1%.


class Candidate(NamedTuple):
    """A strategy before its time is known. `outer` holds the outer settings that the plan has chosen for it.

    If the sites split their batches, `split` is the `auto` that their commands name, and `strategy` has its local
    steps. It begins with a `trial`, and takes the `exact` steps instead, if there are any.
    """

    label: str
    parsed: ParsedStrategy
    strategy: Strategy
    outer: Mapping[str, float]
    cost: LossCost
    compared: ComparedStrategy | None = None
    is_auto: bool = False
    split: ParsedStrategy | None = None
    trial: Choice | None = None
    exact: Choice | None = None

    @property
    def is_measured(self) -> bool:
        """Whether its cost is that of a comparison."""
        return self.compared is not None and self.cost is self.compared.cost


class Outcome(NamedTuple):
    """A planned strategy. `command_gap` is the reason why it has no commands."""

    row: PlanRow
    candidate: Candidate
    simulator: RoundSimulator | None = None
    shares: tuple[Share, ...] = ()
    command_gap: str = ""


@dataclass(frozen=True)
class Planner:
    """A planner of strategies for `job`.

    Attributes:
        shares: The batch and the step of each worker without a strategy.
        fixed: The fields of the layout that the user has set.
        unequal: The sites, if they differ from each other.
        prices: The price of a device for an hour at each worker, if any.
        egress_price: The price of a gigabyte that leaves a site.
        is_split: Whether the sites divide each batch by their speeds.
    """

    job: Job
    shares: tuple[Share, ...]
    fixed: Mapping[str, Any]
    unequal: UnequalSites | None
    measured: MeasuredSteps | None
    prices: tuple[float, ...]
    egress_price: float | None
    is_split: bool = False

    @property
    def batch(self) -> int:
        """The examples per step of all workers together."""
        return sum(share.batch for share in self.shares)

    @property
    def batch_tokens(self) -> int:
        """The tokens per step of all workers together."""
        return self.batch * (self.shares[0].profile.sequence_length or 1)

    @property
    def worth(self) -> float:
        """The batch of all sites over that of the largest."""
        topology = self.job.topology
        return self.batch / (max(share.batch for share in self.shares) * -(-topology.workers // topology.ends))

    @cached_property
    def conditions(self) -> Conditions:
        """The values that `auto` would measure in this job."""
        job, slowest = self.job, find_slowest(self.shares)
        sizes = [share.topology.size for share in self.shares]
        conditions = Conditions(
            slowest.profile.trainable_parameters,
            len(sizes),
            slowest.step.seconds,
            latency=0.0,
            bytes_per_second=0.0,
            steps=job.steps,
            optimizer=job.optimizer,
            processes=min(sizes),
            is_on_cpu=slowest.topology.cluster.nodes.accelerator is None,
            all_processes=sum(sizes),
            is_split=self.is_split,
        )
        return add_link(conditions, replace(slowest.topology, relay=job.relay))

    def choose_all(self, groups: Sequence[Mapping[str, ParsedStrategy]]) -> list[Outcome]:
        """Return the best variant of each group, and weigh those whose loss is unknown against the others."""
        outcomes = [self.choose(group) for group in groups]
        for index, (outcome, group) in enumerate(zip(outcomes, groups, strict=True)):
            # Two rows of one name would share the directory of their scripts.
            if outcome.row.shares and sum(each.row.strategy == outcome.row.strategy for each in outcomes) > 1:
                outcomes[index] = outcome._replace(row=replace(outcome.row, strategy=next(iter(group))))
        usable = [each for each in outcomes if rank_row(each.row)[:2] == (False, False)]
        known = [
            each.row.equal_loss_seconds for each in usable if each.row.equal_loss_seconds and not each.row.loss_basis
        ]
        backed = [each.row for each in usable if each.candidate.cost.has_evidence]
        allowance = MARGIN_WITHOUT_EVIDENCE
        if backed:  # The margin must hold against the steps of every such row, whatever its loss.
            allowance *= min(map(rank_row, backed))[-1] / min(row.total_seconds or 0.0 for row in backed)

        def weigh(outcome: Outcome) -> PlanRow:
            row, cost = outcome.row, outcome.candidate.cost
            if row.total_seconds is None or cost.factor is not None:
                return row
            if not (cost.has_evidence or cost.is_known_to_be_poor):
                row = replace(row, token_allowance=allowance)
            return replace(row, break_even=min(known) / (row.total_seconds or 0.0) if known else None)

        return [outcome._replace(row=weigh(outcome)) for outcome in outcomes]

    def choose(self, variants: Mapping[str, ParsedStrategy]) -> Outcome:
        """Plan `variants` of a strategy, and return the one that reaches equal loss first. Earlier ones win ties."""
        candidates = [self._assess(label, parsed) for label, parsed in variants.items()]
        if len(candidates) == 1:
            return self._plan(candidates[0])
        pending = [(self._bound_rank(candidate), candidate) for candidate in candidates]
        best: Outcome | None = None
        while pending:
            *flaws, seconds = min(bound for bound, _ in pending)
            tied = (*flaws, seconds / _TIE)
            if best and tied >= rank_row(best.row):
                break
            _, candidate = pending.pop(next(index for index, (bound, _) in enumerate(pending) if bound <= tied))
            outcome = self._plan(candidate)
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

    def choose_own_layout(self, buffers: float, overlapped: float = 0.0) -> StepEstimate:
        """Return the fastest step of the slowest worker in any loop, with room for `buffers` bytes per device."""
        profile, topology, batch, _ = find_slowest(self.shares)
        worker = profile, topology.cluster, topology.size, batch
        return choose_layout(*worker, reserved_bytes=buffers, overlapped_seconds=overlapped, **self.fixed)

    def assess_auto(self, label: str, parsed: ParsedStrategy) -> Candidate:
        """Return what `auto`, with the options of `parsed`, chooses for the sites."""
        resolved = resolve_auto(parsed, self.conditions)
        candidate = self._assess(resolved.label, resolved)._replace(
            is_auto=True, split=parsed if self.is_split else None
        )
        topology = self.job.topology
        trial = find_trial(parsed, self.conditions, 2 * topology.link.latency)
        candidate = candidate._replace(trial=trial)
        exact = find_exact_choice(parsed, self.conditions, trial)
        if exact and not topology.cluster.stragglers:  # Only local steps can be simulated with those.
            cost = self._predict_rule_cost(exact)
            candidate = candidate._replace(label=exact.flags, exact=exact, cost=cost, compared=None)
        return candidate if label == parsed.label else candidate._replace(label=label)

    def _assess(self, label: str, parsed: ParsedStrategy) -> Candidate:
        """Create the strategy, choose the outer settings that it leaves open, and predict its loss."""
        if parsed.name == AUTO and parsed.user_strategy is None and self.job.has_sites:
            return replace(self, is_split=not parsed.options.get("weight_by_examples")).assess_auto(label, parsed)
        parsed, compared = match_compared(parsed, self.measured) if self.measured else (parsed, None)
        strategy, profile = create_strategy(parsed), self.shares[0].profile
        workers, steps = len(self.shares), self.job.steps

        def complete(**outer: Any) -> Candidate:
            completed = replace(strategy, **outer) if outer else strategy  # type: ignore[type-var]
            cost = predict_loss_cost(completed, profile, workers, steps, self.batch_tokens * steps)
            return Candidate(label, parsed, completed, outer, cost, compared)

        candidate = complete()
        if compared and candidate.cost.penalty != 0:
            candidate = candidate._replace(cost=compared.cost)
        is_open = parsed.user_strategy is None and not parsed.options.keys() & OUTER_OPTIONS
        if isinstance(strategy, StreamingDiLoCo) and strategy.carry:
            return self._assess_carry(candidate, strategy, is_open=is_open)
        if not (is_open and isinstance(strategy, DiLoCo | StreamingDiLoCo) and profile.sequence_length):
            return candidate
        if not candidate.is_measured:
            published = complete(**choose_published_settings(strategy, workers))
            if published.cost.has_evidence:
                return published
            candidate = candidate._replace(cost=published.cost)  # Its gap does not blame settings that `train` chooses.
        if not self.unequal:
            return candidate
        # `train` would take the number of parts of the data for that of the sites.
        chosen = choose_outer_settings(math.ceil(steps / strategy.every), workers, strategy.every)
        return candidate._replace(outer=dict(zip(OUTER_OPTIONS, chosen, strict=True)))

    def _assess_carry(self, candidate: Candidate, strategy: StreamingDiLoCo, *, is_open: bool) -> Candidate:
        """Give a delay-corrected merge the outer settings of `auto`, if they are open, and that rule's loss."""
        job, row_choice = self.job, to_choice(strategy)
        choice = with_outer_settings(row_choice, 1 if self.is_split else len(self.shares), job.steps, job.optimizer, {})
        if is_open:
            outer = {name: getattr(choice, name) for name in OUTER_OPTIONS}
            candidate = candidate._replace(strategy=replace(strategy, **outer), outer=outer)
        is_covered = (is_open or choice == row_choice) and choice.compress in (*CODECS, "1bit") and len(self.shares) > 1
        if candidate.is_measured or not is_covered:
            return candidate
        return candidate._replace(cost=self._predict_rule_cost(choice))

    def _predict_rule_cost(self, choice: Choice) -> LossCost:
        worth = self.batch / max(share.batch for share in self.shares)
        tokens = self.batch_tokens * self.job.steps
        return predict_carry_cost(self.conditions, choice, worth, self.shares[0].profile, tokens)

    def _bound_rank(self, candidate: Candidate) -> tuple[bool, bool, bool, float]:
        """Return a key that the `rank_row` of a variant of DiLoCo cannot be below."""
        strategy, share = candidate.strategy, find_slowest(self.shares)
        assert isinstance(strategy, DiLoCo | StreamingDiLoCo)
        topology = self._route(strategy, share.topology)
        seconds = bound_step(strategy, share.profile.trainable_parameters, topology, share.step.seconds)
        row = PlanRow(candidate.label, seconds, self.job.steps * seconds, step_range=(seconds, seconds))
        return rank_row(add_loss_cost(row, candidate.cost))

    def _plan(self, candidate: Candidate) -> Outcome:
        job = replace(self.job, split=candidate.split)
        label, strategy = candidate.label, candidate.strategy
        logger.info(f"Planning {label}")
        try:
            check_plannable(strategy)
            buffers = self._make_simulator(strategy, self.shares).measure_memory()
            shares = self._choose_shares(strategy, buffers)
            simulator = self._make_simulator(strategy, shares)
            fractions: tuple[float, ...] = ()
            if candidate.split:
                fractions, seconds = split_batch(shares)
                conditions = self.conditions._replace(step_seconds=seconds)
                simulator = replace(simulator, conditions=conditions, trial=candidate.trial, exact=candidate.exact)
            # One worker alone needs no room for a strategy.
            baseline = job.steps * self.batch * min(each.step.seconds / each.batch for each in self.shares)
            row = make_plan_row(label, simulator, shares, job.steps, baseline, buffers)
        except AnabranchError as error:
            return Outcome(PlanRow(label, reason=str(error)), candidate)
        row = self._add_cost(add_loss_cost(row, candidate.cost), simulator.topology)
        row = replace(row, obstacle=job.find_obstacle(strategy), is_auto=candidate.is_auto, shares=fractions)
        sites = simulator.topology if simulator.has_commits else None
        row = add_operations(row, strategy, shares[0], buffers, sites, is_exact=bool(candidate.exact))
        if job.has_sites and (overload := find_overload(shares)):
            return Outcome(row, candidate, simulator, shares, overload)
        # A tuned learning rate does not carry over to another model.
        is_same_model = self.measured and self.measured.model == job.model
        rate = candidate.compared.learning_rate if candidate.compared and is_same_model else None
        try:
            commands = job.make_commands(candidate.parsed, strategy, shares, candidate.outer, rate)
        except UsageError as error:
            return Outcome(row, candidate, simulator, shares, str(error))
        joining = job.make_join_commands(shares) if simulator.has_commits else ()
        return Outcome(replace(row, commands=commands, join_commands=joining), candidate, simulator, shares)

    def _add_cost(self, row: PlanRow, topology: Topology) -> PlanRow:
        assert row.total_seconds is not None
        seconds = row.equal_loss_seconds or row.total_seconds
        hours = seconds * sum(share.topology.size for share in self.shares) / 3600
        hourly = sum(price * share.topology.size for price, share in zip(self.prices, self.shares, strict=False))
        cost = hourly * seconds / 3600 if self.prices else None
        if self.egress_price is None:
            return replace(row, gpu_hours=hours, cost=cost)
        sent = row.bytes_between_sites or (row.bytes_between_workers if self.job.has_sites else None) or 0.0
        if topology.relay:
            sent = (row.bytes_between_workers or 0.0) * topology.relay.exits
        egress = sent * seconds / row.total_seconds / 1e9 * self.egress_price
        return replace(row, gpu_hours=hours, cost=(cost or 0.0) + egress, egress_cost=egress)

    def _choose_shares(self, strategy: Strategy, buffers: float) -> tuple[Share, ...]:
        """Return workers that each have room for `buffers` bytes in all, and whose layouts suit the strategy's link."""
        has_room = all(share.reserve(buffers).fits for share in self.shares)
        if self.unequal:
            return self.shares if has_room else self.unequal.balance(self.batch, buffers)
        profile, topology, _, step = share = self.shares[0]
        reserved = buffers / topology.size
        if isinstance(strategy, Allreduce) and strategy.overlap and topology.workers > 1 and topology.size > 1:
            # FSDP delivers a gradient only as a whole, so this needs the user's own loop.
            blocking = self._make_simulator(replace(strategy, overlap=False), self.shares).measure_step().seconds
            step = self.choose_own_layout(reserved, blocking - step.seconds)
        elif not has_room:
            with suppress(UsageError):
                step = find_layout(profile, topology, self.batch, self.fixed, reserved, for_train=bool(self.job.model))
        return (share._replace(step=step),) * topology.workers

    def _route(self, strategy: Strategy, topology: Topology) -> Topology:
        """Return `topology` with the job's relay, if that can carry `strategy`."""
        return replace(topology, relay=self.job.relay) if exchange_of(strategy).sites == "elastic" else topology

    def _make_simulator(self, strategy: Strategy, shares: Sequence[Share]) -> RoundSimulator:
        """Return a simulator in which all workers are like the slowest, since the others wait for that one."""
        job, (profile, topology, batch, step) = self.job, find_slowest(shares)
        worker = ModeledWorker(topology.cluster, step.layout, batch)
        has_commits = job.has_sites and exchange_of(strategy).sites == "elastic"
        topology = self._route(strategy, topology)
        simulator = RoundSimulator(strategy, profile, topology, worker, job.has_half_gradients, has_commits)
        return replace(
            simulator, conditions=self.conditions._replace(step_seconds=step.seconds) if has_commits else None
        )
