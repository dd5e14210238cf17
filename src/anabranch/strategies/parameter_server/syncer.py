"""The protocol of asynchronous local SGD, in which workers (learners) push updates to one server (the syncer).

The weights are divided into fragments, which are merged in round-robin order, one per turn. The strategy decides when
the syncer merges and answers.

    learner                                      syncer
    push: a report, Δ of a fragment        →     `receive`; the strategy merges pushes into the global weights
    keeps training, or waits               ←     `answer`: the turn, that fragment, and any that the learner missed
    final push: Δ of all weights           →
                                           ←     the final weights

A learner only receives large messages that it has asked for, so a slow or failed one ties up no memory and blocks no
other rank.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request, RequestGroup, check_can_continue
from anabranch.comm.compression import Codec, allocate_message, make_codec, prepare_codec
from anabranch.comm.compression.codec import IdentityCodec
from anabranch.errors import PeerLost, ReceiveTimeout, UsageError, flag
from anabranch.optim import Rule
from anabranch.strategies.parameter_server.epochs import EpochTracker, ThroughputMeter, WorkerProgress, no_workers_error
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.messages import pack_buffers, unpack_buffers
from anabranch.strategies.parameter_server.served import get_surviving_comm
from anabranch.strategies.parameter_server.shard_server import Worker
from anabranch.strategies.parameter_server.transport import SIGNALLED, WorkerTotals
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.sending import check_not_model_parallel
from anabranch.types import Step
from anabranch.utils.fields import option

SYNCER = Hosting("ranks", 1)
_MIN_GRACE = 1e-6  # seconds; with a clock that does not advance, any positive timeout admits all pending pushes
_REPORT, _UP, _DOWN, _CALL = range(130, 134)  # message tags
_FINAL = -1  # sent in place of a turn to mark the last message


def grace_option(default: float) -> Any:
    """Define the `grace` option, the extra time that the server waits for slow workers."""
    return option(default, "time that the server waits for more workers, as a fraction of a round", least=0)


def check_syncer(hosting: Hosting, compress: str) -> None:
    """Validate the server and compression options of asynchronous local SGD.

    Raises `UsageError` unless `compress` is valid and `hosting` is one server rank with default settings.
    """
    make_codec(compress)
    if hosting != SYNCER:
        raise UsageError(
            f"This strategy requires exactly one server rank with default settings. Use {flag('server')} ranks:1, and "
            f"remove {flag('copies')}, {flag('shards')} and {flag('reassign')}."
        )


def create_syncer_role(
    task: Task, comm: Communicator, fragments: Sequence[slice], rule: Rule, compress: str
) -> "Syncer | Learner":
    """Broadcast rank 0's weights, and return the server (`Syncer`) on rank 0 or a worker (`Learner`) elsewhere.

    This is a collective call.

    `fragments` are the slices of the weights that are synchronized separately.
    """
    check_not_model_parallel(comm, "a strategy with a syncer")
    task.mark_asynchronous()
    comm, w = get_surviving_comm(comm, 1), task.objective.weights
    comm.allgather(torch.tensor([task.shard.rank]), worker_indices := torch.zeros(comm.size, dtype=torch.int64))
    task.keep("weights", w)
    comm.broadcast(w, root=0)
    selected_codec = prepare_codec(make_codec(compress) or IdentityCodec(), w)
    return (
        Learner(task, comm, fragments, rule, selected_codec)
        if comm.rank
        else Syncer(task, comm, fragments, rule, selected_codec, worker_indices)
    )


@dataclass(frozen=True)
class Push:
    """A worker's weight change (outer gradient) and progress report, as received by the server.

    Attributes:
        rank: Rank of the learner.
        turn: Last turn of the syncer that the learner had received.
        delta: The fragment as the learner received it, minus its current value. A final push covers all weights.
        counts: Number of steps and examples since the learner received each fragment.
        pace: Seconds per step since the previous push.
        examples: Number of examples since the previous push.
        loss: Loss summed over these examples.
    """

    rank: int
    turn: int
    delta: Tensor
    counts: list[tuple[float, float]]
    pace: float
    examples: int
    loss: float


class Syncer:
    """The server of asynchronous local SGD, which holds the global weights and counts the epochs.

    Attributes:
        turn: Number of merges so far. The next fragment to merge is `turn % fragments`.
        learner_turns: Last turn sent to each learner that is still training, by rank.
        final_pushes: Last push of each learner that has finished.
    """

    def __init__(
        self,
        task: Task,
        comm: Communicator,
        fragments: Sequence[slice],
        rule: Rule,
        codec: Codec,
        worker_indices: Tensor,
    ) -> None:
        self._task, self._comm, self._codec, self.clock = task, comm, codec, comm.clock
        self._fragments = [task.objective.weights[fragment] for fragment in fragments]
        self._workers = {rank: Worker(number) for rank, number in enumerate(worker_indices.tolist()) if rank}
        self.turn, self.learner_turns, self.final_pushes = 0, dict.fromkeys(self._workers, 0), list[Push]()
        self._pending_sends, self._worker_totals, self._staleness = (
            list[Request](),
            list[WorkerTotals](),
            Counter[int](),
        )
        task.optimizer(rule, torch.zeros(0)).advance(task.epoch)  # only for the task to report the learning rate
        self._meter = ThroughputMeter(comm.clock)
        self._tracker = EpochTracker(
            task, self._end_epochs, frozenset(range(task.shard.size)) - set(worker_indices.tolist())
        )

    def receive(self, until: float | None = None) -> Push | None:
        """Wait for the next update from a worker, and return it.

        Returns None if the deadline `until` passes, or if a worker finishes or fails first.
        """
        report = torch.empty(6 + 2 * len(self._fragments), dtype=torch.float64)
        working = len(self.learner_turns)
        self._pending_sends = [request for request in self._pending_sends if not self._is_send_done(request)]
        if len(self.learner_turns) < working:
            return None
        try:
            rank = self._comm.recv(report, None, _REPORT, None if until is None else max(0.0, until - self.clock()))
            return self._receive_push(rank, report) if rank in self.learner_turns else None
        except ReceiveTimeout:
            return None
        except PeerLost as error:
            self._remove_failed_learners(error)
            return None

    def get_deadline(self, seconds: float) -> float:
        """Return the clock time `seconds` from now, for use as the deadline of `receive`."""
        return self.clock() + max(seconds, _MIN_GRACE)

    def steps_left(self) -> int:
        """Return how many more steps each surviving worker must take to complete the last epoch (at least 1)."""
        shard = self._task.shard
        examples = shard.total * self._task.stopping.limit - self._tracker.totals[0]
        return max(1, -(-examples * shard.steps // (shard.total * len(self.learner_turns))))

    def request_push(self, rank: int) -> None:
        """Ask the worker `rank` to send its update for the next weight fragment to be merged."""
        self._send(rank, [torch.tensor([self.turn])], _CALL)

    def answer(self, pushes: Sequence[Push], steps: Callable[[Push], int]) -> Iterator[Step]:
        """Send the updated global weights to each worker that sent one of `pushes`.

        A worker gets only the weight fragments that changed since the previous reply to it.

        The examples in `pushes` are counted first.

        `steps` returns the number of steps after which the sender of a push should push again.
        """
        yield from self._count_pushes(pushes)
        copies: dict[int, Tensor] = {}
        for push in (push for push in pushes if push.rank in self.learner_turns):
            missed = _find_missed_fragments(push.turn, self.turn, len(self._fragments))
            copies |= {p: self._fragments[p].clone() for p in missed if p not in copies}
            header = torch.tensor([self.turn, steps(push), self._task.epoch, self._tracker.stop])
            self.learner_turns[push.rank] = self.turn
            self._staleness[self.turn - push.turn - 1] += 1
            self._send(push.rank, [header, *(copies[p] for p in missed)], _DOWN)

    def end(self) -> Iterator[Step]:
        """Write a checkpoint and send the final weights to all workers.

        Merge `final_pushes` into the weights before calling it.

        Raises `Interrupted` if a signal stopped the task, and `PeerLost` if all learners have failed.
        """
        task = self._task
        yield from self._count_pushes(self.final_pushes)
        task.check_finite()
        traffic = self._tracker.build_traffic(self._worker_totals, 0)
        traffic.staleness.update(self._staleness)
        task.report_traffic(traffic.as_json(task.shard.size))
        task.save(self._comm.alone())
        stop, errors = self._tracker.stop, torch.tensor(task.errors, dtype=torch.float64)
        for push in self.final_pushes:
            self._send(push.rank, [torch.tensor([_FINAL])], _CALL)
            self._send(push.rank, [torch.tensor([stop, len(errors)]), errors, task.objective.weights], _DOWN)
        for request in self._pending_sends:
            with suppress(PeerLost):
                request.wait()
        if not self.final_pushes:
            raise no_workers_error(task, range(1, 1 + task.shard.size))
        if stop > SIGNALLED:
            raise task.interrupted(stop - SIGNALLED)

    def _receive_push(self, rank: int, report: Tensor) -> Push | None:
        objective, (turn, pace, examples, loss, waiting, signal_number) = self._task.objective, report[:6].tolist()
        delta = torch.empty_like(
            objective.weights if turn == _FINAL else self._fragments[int(turn) % len(self._fragments)]
        )
        self._comm.recv(message := allocate_message(self._codec, delta), rank, _UP)
        self._codec.decode(message, delta)
        objective.applied(len(delta))
        if buffers := objective.buffers():
            self._comm.recv(memory := pack_buffers(buffers), rank, _UP)
            if rank == min([*self.learner_turns, *(push.rank for push in self.final_pushes)]):
                unpack_buffers(memory, buffers)
        if signal_number:
            self._tracker.request_stop(SIGNALLED + int(signal_number))
        push = Push(rank, int(turn), delta, report[6:].view(-1, 2).tolist(), pace, int(examples), loss)
        if turn == _FINAL:
            self._comm.recv(totals := WorkerTotals.new_buffer(), rank, _UP)
            self._worker_totals.append(WorkerTotals.from_tensor(totals))
            self.final_pushes.append(push)
            del self.learner_turns[rank]
        worker = self._workers[rank]
        worker.taken = worker.applied = worker.applied + push.examples
        worker.waiting = waiting
        return None if turn == _FINAL else push

    def _count_pushes(self, pushes: Sequence[Push]) -> Iterator[Step]:
        for push in (push for push in pushes if push.examples):
            yield self._task.record_step(push.loss / push.examples, push.examples)
            self._tracker.record_push(push.examples, push.loss)

    def _end_epochs(self, conclude: Callable[[], None], _epochs: int, save: bool) -> None:
        totals = {worker.number: WorkerProgress(worker.applied, worker.waiting) for worker in self._workers.values()}
        self._task.report_throughput(self._meter.measure_throughput(totals), None)
        conclude()
        self._task.advance(self._task.epoch)
        if save:
            self._task.save(self._comm.alone())

    def _send(self, rank: int, messages: Sequence[Tensor], tag: int) -> None:
        try:
            self._pending_sends.append(RequestGroup([self._comm.isend(x, rank, tag) for x in messages]))
        except PeerLost as error:
            self._remove_failed_learners(error)

    def _is_send_done(self, request: Request) -> bool:
        try:
            return request.done()
        except PeerLost as error:
            self._remove_failed_learners(error)
            return True

    def _remove_failed_learners(self, error: PeerLost) -> None:
        check_can_continue(self._comm, error)
        for rank in error.ranks & self.learner_turns.keys():
            del self.learner_turns[rank]
            self._tracker.record_failure(self._workers[rank])


class Learner:
    """A worker of asynchronous local SGD, which periodically sends the server its update to one weight fragment."""

    def __init__(self, task: Task, comm: Communicator, fragments: Sequence[slice], rule: Rule, codec: Codec) -> None:
        self._task, self._comm, self._fragments, self._codec = task, comm, fragments, codec
        self._w, self._optimizer = task.objective.weights, task.optimizer(rule, task.objective.weights)
        self._global_weights, self._residual = self._w.clone(), torch.zeros_like(self._w)
        self._counts = np.zeros((len(fragments), 2))
        self._turn, self._totals, self._start_time = 0, WorkerTotals(), comm.clock()
        self._steps, self._examples, self._loss, self._seconds = 0, 0, 0.0, 0.0  # since the last push
        self._answer_header, self._call_buffer, self._called_turn = (
            torch.zeros(4, dtype=torch.int64),
            torch.zeros(1, dtype=torch.int64),
            -1,
        )
        self._call_request, self._answer = comm.irecv(self._call_buffer, 0, _CALL), list[Request]()

    def train(self, first: int, delay: int, *, waits: bool = True) -> Iterator[Step]:
        """Train on this worker's data, and periodically push updates to the server, until the server says to stop.

        The first push follows `first` steps. The server specifies when each later one is due.

        Each answer is applied `delay` steps after its push. If the answer is late, the learner blocks at once if
        `waits` is true, and otherwise only when the next push is due.
        """
        task = self._task
        self._steps_until_push, self._stop = (
            min(first, task.shard.steps * (task.stopping.limit - task.epoch)),
            task.is_done,
        )
        task.advance(task.epoch)
        batches = task.passes()
        while not self._stop:
            step_start, batch = self._comm.clock(), next(batches)
            loss = task.objective.descend(batch, self._optimizer)
            yield task.step(loss, batch)
            self._counts += 1, len(batch)
            self._steps, self._examples = self._steps + 1, self._examples + len(batch)
            self._loss, self._seconds = self._loss + loss * len(batch), self._seconds + self._comm.clock() - step_start
            while self._seconds and self._call_request.done():  # if steps take no time, there are no stragglers to call
                self._called_turn, self._call_request = (
                    int(self._call_buffer),
                    self._comm.irecv(self._call_buffer, 0, _CALL),
                )
            overdue = self._steps >= self._steps_until_push or self._called_turn > self._turn
            answer_ready = self._steps >= delay and (waits or not self._seconds or RequestGroup(self._answer).done())
            if self._answer and (answer_ready or overdue):
                self._apply_answer()
            if not (self._answer or self._stop) and (
                self._steps >= self._steps_until_push or self._called_turn == self._turn
            ):
                fragment = self._fragments[self._turn % len(self._fragments)]
                self._answer = self._push(self._turn, fragment)
                self._answer += [
                    self._comm.irecv(x, 0, _DOWN) for x in (self._answer_header, self._global_weights[fragment])
                ]
                if not delay:
                    self._apply_answer()
        self._finish()

    def _push(self, turn: int, fragment: slice) -> list[Request]:
        objective, totals, delta = (
            self._task.objective,
            self._totals,
            self._global_weights[fragment] - self._w[fragment],
        )
        self._codec.encode(delta, self._residual[fragment], message := allocate_message(self._codec, delta))
        objective.applied(round(self._codec.effort * len(delta)))
        pace = self._seconds / max(self._steps, 1)
        report = [
            turn,
            pace,
            self._examples,
            float(self._loss),
            totals.waiting,
            self._task.stop_signal(),
            *self._counts.flat,
        ]
        totals.computed = totals.pushed = totals.pushed + self._examples
        totals.pushes, totals.pushed_bytes = totals.pushes + 1, totals.pushed_bytes + message.nbytes
        self._steps, self._examples, self._loss, self._seconds = 0, 0, 0.0, 0.0
        contents = [message, pack_buffers(buffers)] if (buffers := objective.buffers()) else [message]
        first = self._comm.isend(torch.tensor(report, dtype=torch.float64), 0, _REPORT)
        return [first, *(self._comm.isend(x, 0, _UP) for x in contents)]

    def _apply_answer(self) -> None:
        self._task.check_finite()  # the answer overwrites weights that the syncer may never have merged
        wait_start = self._comm.clock()
        RequestGroup(self._answer).wait()
        turn, self._steps_until_push, epoch, self._stop = self._answer_header.tolist()
        for number, p in enumerate(_find_missed_fragments(self._turn, turn, len(self._fragments))):
            fragment = self._fragments[p]
            if number:
                self._comm.recv(self._global_weights[fragment], 0, _DOWN)
            self._w[fragment], self._counts[p] = self._global_weights[fragment], 0
            self._totals.fetched_bytes += self._w[fragment].nbytes
        self._turn, self._answer = turn, []
        self._task.advance(epoch)
        self._totals.fetches += 1
        self._totals.waiting += self._comm.clock() - wait_start

    def _finish(self) -> None:
        comm, task = self._comm, self._task
        RequestGroup(self._push(_FINAL, slice(None))).wait()
        self._totals.seconds = comm.clock() - self._start_time
        comm.send(self._totals.to_tensor(), 0, _UP)
        self._call_request.wait()
        while int(self._call_buffer) != _FINAL:
            comm.recv(self._call_buffer, 0, _CALL)
        comm.recv(self._answer_header[:2], 0, _DOWN)
        stop, epochs = self._answer_header[:2].tolist()
        comm.recv(errors := torch.empty(epochs, dtype=torch.float64), 0, _DOWN)
        comm.recv(self._w, 0, _DOWN)
        task.errors[:] = errors.tolist()
        if stop > SIGNALLED:
            raise task.interrupted(stop - SIGNALLED)


def _find_missed_fragments(since: int, turn: int, fragments: int) -> list[int]:
    """Return the indices of the weight fragments that changed on the server since a worker's last update.

    These are the fragments of merges `since` through `turn - 1`.
    """
    return [merge % fragments for merge in range(since, min(turn, since + fragments))]
