"""Exact steps across sites: each is one round, after which all sites apply the same mean gradient.

A site whose loss is a mean over n examples or tokens, with the gradient g and the codec Q with error feedback:

    1  send Q(n g), which depends on nothing that the other sites send
    2  once the round is committed, divide the sum by that of the n
    3  clip the result, and step the optimizer

Without a codec, that is the step of one site on all those examples (Goyal et al. 2017, equation 4). A site without
examples of its own takes the step too, and so does a newcomer for each round that it has missed.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from anabranch.comm.base import Communicator
from anabranch.comm.compression import make_codec
from anabranch.comm.compression.codec import prepare_codec
from anabranch.objectives.wrapped import find_counted
from anabranch.optim import FlatOptimizer, Rule
from anabranch.sites import Proposal
from anabranch.strategies.multisite.contribution import Contribution, StepNotes
from anabranch.strategies.multisite.job_steps import find_ending
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.runtime.task_state import find_lockstep_scope
from anabranch.strategies.sync.rounds import Rounds
from anabranch.types import Batch, Step
from anabranch.utils.shares import Ending

if TYPE_CHECKING:
    from anabranch.strategies.multisite.elastic_group import ElasticGroup


class TaskStepper:
    """The `Stepper` of a `task` that computes its own gradients, as in `train` and `fit`."""

    needs_exact = False

    def __init__(self, task: Task, sites: "ElasticGroup", optimizer: FlatOptimizer) -> None:
        self._task = task
        self._sites = sites
        self._optimizer = optimizer
        self._counted = find_counted(task.objective)
        self._loss: float | None = None
        self.suits_exact = sites.loop.has_gradients and find_lockstep_scope(task.objective) == "replicated"
        if (received := sites.exact.take_received()) is not None:
            optimizer.adopt_state(received)

    def compute(self, batch: Batch) -> Contribution:
        objective = self._task.objective
        steps = self._sites.steps
        self._loss = None
        if not steps.has_examples or steps.is_late(self._task.steps):
            return Contribution(torch.zeros_like(objective.weights), StepNotes(), is_counted=False)
        self._loss, gradient = objective.gradient(batch)
        if self._counted:
            steps.count_items(self._counted.count(batch))
        share = steps.share
        examples = len(share.positions) if share and share.has_microbatches else len(batch)  # Those count equally.
        return Contribution(gradient, StepNotes(objective.unused() or ()), is_counted=True, examples=examples)

    def apply(self, batch: Batch, mean: Tensor | None, notes: StepNotes) -> Step | None:
        if mean is None:
            self._optimizer.advance_step()
        else:
            self._optimizer.must_match_other_devices = True
            self._optimizer.step(mean, notes.unused)
            self._optimizer.must_match_other_devices = False
        if self._loss is not None:
            return self._task.step(self._loss, batch)
        self._optimizer.take_norm()
        self._task.skip()
        return None

    def export_optimizer(self) -> Mapping[str, Tensor]:
        return self._optimizer.share_state()


def train_exactly(task: Task, sites: "ElasticGroup", comm: Communicator, rule: Rule, compress: str) -> Iterator[Step]:
    """Train `task` with exact steps to its end. `comm` has only this site."""
    w = task.objective.weights
    task.keep("weights", w, scope="replicated")
    optimizer = task.optimizer(rule, w)
    codec = make_codec(compress)
    residual = w.new_zeros(len(w) if codec else 0, device="cpu")
    if codec:
        task.keep("unsent", residual, role="residual")
        prepare_codec(codec, residual)
    sites.exact.exchange.configure(sites.add_fragment(w), residual, lambda: compress)
    sites.exact.find_stepper(partial(TaskStepper, task, sites, optimizer))
    sites.exact.switch(is_exact=True)
    rounds = Rounds(task, optimizer, 1, lambda: None, step_exactly=partial(take_exact_step, task, sites))
    for batches in task.epochs(comm, stepwise=True):
        yield from rounds.epoch(batches)


def take_exact_step(task: Task, sites: "ElasticGroup", batch: Batch) -> Step | None:
    """Take the step of `task` on `batch` together with the other `sites`."""
    stepper = sites.exact.stepper
    assert stepper is not None
    contribution = stepper.compute(batch)
    with sites.counting_work():
        has_mean, notes = average_gradient(sites, contribution, task.steps)  # 1 and 2
    step = stepper.apply(batch, contribution.gradient if has_mean else None, notes)  # 3
    sites.exact.exchange.end_step()
    sites.follow_commit()
    return step


def average_gradient(sites: "ElasticGroup", own: Contribution, taken: int) -> tuple[bool, StepNotes]:
    """Run the round of the step after `taken` ones. Return whether the `own` gradient is now a mean, and all notes."""
    exchange = sites.exact.exchange
    notes_exchange = sites.exact.exchange_notes(own.notes)
    sites.finish_queued_work()
    with record_function("anabranch::seal"):
        sealed = exchange.seal(own.gradient)
        work = sites.steps.describe_step(taken, own.examples, is_counted=own.is_counted)
        arrival = sites.describe_arrival(taken + 1, work)._replace(overlap_seconds=own.overlap_seconds)
        proposal = Proposal(
            arrival,
            len(exchange.span),
            (),
            sealed.exchange,
            forward=sealed.forward,
            attachments=notes_exchange.attach(),
            refresh=sites.find_refresh,
        )
        proposal = sites.complete_proposal(proposal, exchange.span, len(own.gradient), sealed.sums)
    with record_function("anabranch::commit"):
        pending = sites.submit(proposal)
        outcome, weight = sites.wait_for_commit(pending)
    sites.apply_refresh()
    notes = notes_exchange.read(sites.membership.attached)
    last = sites.membership.last
    has_weight = bool(last and any(last.weights.values()))
    is_void = bool(last and (notes.overflow or find_ending(last) is Ending.AT_ONCE))
    is_empty = is_void or bool(last and (not any(each.share for each in last.arrivals.values())))
    notes = notes._replace(is_undefined=bool(last and own.checks_gradient and not (is_empty or has_weight)))
    is_skipped = is_empty or notes.is_undefined
    sites.accept_round(pending, weight, is_skipped=is_skipped)
    if not is_skipped:
        with record_function("anabranch::store"):
            exchange.store(sealed, outcome, weight)
    return has_weight and not is_void, notes
