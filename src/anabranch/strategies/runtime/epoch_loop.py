"""The loop over a task's own data: it draws the batches, and decides between them to evaluate, save or stop.

The ranks make each of those decisions together, with a small allreduce, because a rank that left its loop alone would
block the others. A user's loop under `spread` draws its own batches, and so never loads this module.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import NoReturn

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed
from anabranch.errors import Interrupted, UsageError
from anabranch.seeding import derive_seed
from anabranch.strategies.runtime.epoch_evaluation import EpochEvaluation, MeasureStopped, Requests
from anabranch.strategies.runtime.shard import StepMap
from anabranch.strategies.runtime.stopping import ErrorMeasure
from anabranch.strategies.runtime.task_parts import TaskInterface, TaskParts
from anabranch.strategies.runtime.task_state import UNFINISHED, Snapshot
from anabranch.types import Batch

_STOP = 2  # a stop request outranks a checkpoint request (1) in the max-allreduce
_NOT_BY_STEPS = (
    "Training by steps requires a strategy that takes its batches from task.epochs(comm) and calls task.step once for "
    "each, but this one does not. Train by epochs, or choose a strategy such as averaging."
)


class EpochLoop:
    """The loop behind `Task.epochs`.

    Args:
        task: The task.
        parts: What it shares with its loop.
        error: How its error is measured.
        seed: The seed of this rank's noise.
        position: The batches of the current epoch that were done when the task's checkpoint was written.
    """

    def __init__(self, task: TaskInterface, parts: TaskParts, error: ErrorMeasure, seed: int, position: int) -> None:
        self._task = task
        self._parts = parts
        self._seed = seed
        self._evaluation = EpochEvaluation(task, parts, error)
        self._position = position
        self._unfinished = set(parts.state.restored(UNFINISHED))
        self._has_drawn = False
        self._is_final_saved = False
        self._is_stepwise = False

    @property
    def _step_map(self) -> StepMap:
        return StepMap.for_shard(self._task.shard)

    @property
    def _is_evaluated(self) -> bool:
        return self._evaluation.evaluated_at == self._task.steps

    @property
    def is_evaluation_due(self) -> bool:
        """Whether an evaluation has yet to follow the step that has just ended."""
        task = self._task
        if task.eval_every:
            return task.steps % task.eval_every == 0 and not self._is_evaluated
        _, next_batch = self._step_map.locate(task.steps)
        return next_batch == 0 and not self._is_evaluated

    # The batches.

    def iter_epochs(self, comm: Communicator, *, stepwise: bool) -> Iterator[Iterator[Batch]]:
        """Yield an iterator over this rank's batches for each epoch, as `Task.epochs` describes."""
        task = self._task
        parts = self._parts
        if task.sites:
            task.sites.enter()
        self._is_stepwise = stepwise
        while self._position or not task.is_done:  # if training ended in mid-epoch, the strategy must end that epoch
            start = self._position
            self._position = 0
            task.objective.start_epoch(derive_seed(self._seed, task.epoch))
            task.advance(task.epoch)
            parts.tally.start()
            if start and "epoch" in self._unfinished:
                parts.state.restore_within_epoch(parts.tally)
                self._has_drawn = True
            elif parts.by_steps or (stepwise and parts.journal.polls):
                yield self._iter_batches(comm, start, stepwise=stepwise)
            else:
                yield task.shard.batches(task.epoch)
            self._unfinished.clear()
            self._end_epoch(comm)
        if task.sites:
            task.sites.end()

    def _iter_batches(self, comm: Communicator, start: int, *, stepwise: bool) -> Iterator[Batch]:
        """Yield the batches of the current epoch from number `start`, and evaluate, save or stop between them."""
        task = self._task
        parts = self._parts
        is_within_step = bool(start) and "step" in self._unfinished
        if start:
            parts.state.restore_within_epoch(parts.tally)
            if task.is_done and not is_within_step:
                self._is_final_saved = True
                return
        last = task.shard.steps
        max_steps = parts.by_steps and parts.by_steps.max_steps
        if start and (start == last or task.steps == max_steps):  # saved by `save_within_step`
            self._has_drawn = True
            return
        # A batch is loaded even if its step is skipped, since a stream or a collate function may have side effects.
        batches = enumerate(task.shard.batches(task.epoch, start), start + 1)
        for done, batch in itertools.chain([(start, None)] if is_within_step else [], batches):
            if batch is not None:
                steps = task.steps
                yield batch
                if parts.by_steps and task.steps != steps + 1:
                    raise UsageError(_NOT_BY_STEPS)
            self._has_drawn = True
            if task.steps == max_steps:
                return
            if done < last and self._end_batch(comm, done, stepwise=stepwise):  # After the last, `_end_epoch` follows.
                return

    def _end_batch(self, comm: Communicator, done: int, *, stepwise: bool) -> bool:
        """Evaluate, save or stop after `done` batches of the epoch. Return whether training has ended."""
        task = self._task
        journal = self._parts.journal
        signal_number, is_due = Requests()
        if task.eval_every and task.steps % task.eval_every == 0:
            signal_number, is_due = self._evaluate_mid_epoch(comm)
            is_due = is_due or task.is_done
        elif stepwise:
            signal_number, is_due = journal.poll_requests(comm)
            if journal.is_out_of_time():
                # The checkpoint precedes the last evaluation, so that a longer limit continues without a trace.
                self._parts.log.stop_requested = True
                self._is_final_saved = True
                self._save_mid_epoch(comm, done, 0)
                return True
        is_required = stepwise and (signal_number or journal.keeps_step(task.steps))
        if is_required or (stepwise and is_due and not self._save_during_round(comm, done)):
            self._save_mid_epoch(comm, done, signal_number)
        if self._is_evaluated and task.is_done:
            self._is_final_saved = stepwise  # keep the position, from which a longer time limit continues
            return True
        return False

    def _end_epoch(self, comm: Communicator) -> None:
        task = self._task
        parts = self._parts
        task.check_finite()
        task.objective.share_state(get_untimed(comm), parts.tally.examples, pool=parts.pools_statistics())
        epoch = task.epoch
        was_done = self._is_final_saved or self._is_evaluated
        if parts.by_steps and not (self._has_drawn or was_done):
            raise UsageError(_NOT_BY_STEPS)
        rewind = self._make_rewind()
        if parts.intervals:
            parts.intervals.end_epoch(parts.tally)
        every = task.eval_every
        must_evaluate = not every or (not was_done and (task.steps % every == 0 or parts.is_exhausted(task)))
        if must_evaluate or parts.journal.is_out_of_time():
            try:
                requests, _ = self._evaluate(comm, epoch)
            except MeasureStopped:
                rewind()
                self._stop_before_evaluation(comm, "epoch")
        else:
            requests = Requests(parts.monitor.stop_signal(), parts.monitor.checkpoint_due())
        task.objective.share_state(get_untimed(comm))  # callbacks run on rank 0 only, and may have changed the model
        task.admit_sites()
        signal_number, is_due = self._combine_requests(comm, requests)
        is_required = signal_number or task.is_done or parts.journal.keeps_step(task.steps)
        if not self._is_final_saved and (is_required or (is_due and not self._save_during_round(comm, 0))):
            task.save(comm)
        if signal_number:
            comm.barrier()  # The first rank to exit may end the whole job, so all must have saved by then.
            raise task.interrupted(signal_number)

    def _combine_requests(self, comm: Communicator, own: Requests) -> Requests:
        """Agree with all ranks on whether to stop and to save, given this rank's `own` requests."""
        log = self._parts.log
        requests = torch.tensor([own.signal_number, _STOP if log.stop_requested else int(own.is_checkpoint_due)])
        comm.allreduce(requests, op="max")
        signal_number, request = (int(request) for request in requests)
        log.stop_requested = request == _STOP
        return Requests(signal_number, bool(request))

    # The evaluations.

    def _evaluate(self, comm: Communicator, epoch: int) -> tuple[Requests, bool]:
        return self._evaluation.evaluate(comm, epoch, may_stop=self._is_stepwise and not self._is_final_saved)

    def _evaluate_mid_epoch(self, comm: Communicator) -> Requests:
        """Evaluate without affecting training, and return the requests of all ranks."""
        task = self._task
        task.check_finite()
        task.settle()
        own_state = Snapshot(task.objective, {}) if self._parts.pools_statistics() and comm.size > 1 else None
        if own_state:
            task.objective.share_state(get_untimed(comm), self._parts.tally.examples, pool=True)
        task.is_mid_epoch = True
        rewind = self._make_rewind()
        try:
            requests, has_changed_state = self._evaluate(comm, task.epoch)
        except MeasureStopped:
            rewind()
            if own_state:
                own_state.load()
            self._stop_before_evaluation(comm, "step")
        task.is_mid_epoch = False
        get_untimed(comm).allreduce(changed := torch.tensor([int(has_changed_state)]), op="max")
        if changed:  # callbacks run on rank 0 only
            task.objective.share_state(get_untimed(comm))
        elif own_state:
            own_state.load()
        task.admit_sites()
        return self._combine_requests(comm, requests)

    def _make_rewind(self) -> Callable[[], None]:
        """Return a function that puts back the losses which an evaluation takes."""
        tally = self._parts.tally
        intervals = self._parts.intervals
        sums = (tally.loss, tally.examples)
        carried = intervals.tensor.clone() if intervals else None

        def rewind() -> None:
            tally.loss, tally.examples = sums
            if intervals and carried is not None:
                intervals.tensor.copy_(carried)

        return rewind

    def _stop_before_evaluation(self, comm: Communicator, unfinished: str) -> NoReturn:
        """Save and stop, so that a resumed task evaluates first. `unfinished` is "step" or "epoch"."""
        task = self._task
        signal_number, _ = self._combine_requests(comm, Requests(self._parts.monitor.stop_signal()))
        task.settle()
        done = self._step_map.count_batches(task.steps, task.epoch) if self._parts.by_steps else task.shard.steps
        self._save_at(comm, done, _mark_unfinished(unfinished))
        comm.barrier()
        raise self._make_interruption(signal_number, done)

    # The checkpoints within an epoch.

    def save_within_step(self, comm: Communicator, replaced: Mapping[str, Tensor]) -> None:
        """Write a checkpoint without settling, as `Task.save_within_step` describes."""
        task = self._task
        done = max(0, self._step_map.count_batches(task.steps, task.epoch))
        if self._parts.journal.needs_state() and done <= task.shard.steps:
            task.check_finite()
            marks = _mark_unfinished("step") if done and not self._is_evaluated else {}
            self._save_at(comm, done, {**replaced, **marks})

    def _save_mid_epoch(self, comm: Communicator, done: int, signal_number: int) -> None:
        self._task.check_finite()
        self._task.settle()
        if self._parts.journal.needs_state():
            self._save_at(comm, done, {})
        if signal_number:
            comm.barrier()
            raise self._make_interruption(signal_number, done)

    def _save_during_round(self, comm: Communicator, done: int) -> bool:
        """Write a timed checkpoint with the round in flight, if settling would wait. Return whether that was so."""
        sites = self._task.sites
        if not (sites and self._parts.journal.needs_state() and sites.would_wait()):
            return False
        self._task.check_finite()
        self._save_at(comm, done, sites.interruption.describe(is_ending=False, has_diverged=False))
        return True

    def _save_at(self, comm: Communicator, done: int, replaced: Mapping[str, Tensor]) -> None:
        parts = self._parts
        state = parts.collect_state(done)
        tensors = {**state.tensors, **parts.state.collect_within_epoch(parts.tally), **replaced}
        state = replace(state, tensors=tensors, position=done, scopes=parts.state.get_scopes(tensors))
        with parts.doing("saves"):
            parts.monitor.save(state, comm)

    def _make_interruption(self, signal_number: int, done: int) -> Interrupted:
        return self._parts.make_interruption(signal_number, f"step {done:,} of epoch {self._task.epoch + 1}")


def _mark_unfinished(part: str) -> dict[str, Tensor]:
    return {UNFINISHED + part: torch.ones((), dtype=torch.uint8, device="cpu")}
