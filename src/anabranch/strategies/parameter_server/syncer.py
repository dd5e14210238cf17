"""Learners that push outer gradients, and the one rank that decides when to answer them: the syncer.

    learner                                      syncer
    push: a report, Δ of a fragment        →     `receive`; the strategy merges pushes into the common weights
    goes on, or waits                      ←     `answer`: the turn, that fragment, and those that the learner missed
    farewell: Δ of all weights             →
                                           ←     the final weights

A learner is sent nothing large that it has not asked for, so one that is away or dead holds up no memory and nobody.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Every, Request
from anabranch.comm.compression import Codec, codec, ready_for, room
from anabranch.comm.compression.codec import Whole
from anabranch.errors import PeerLost, ReceiveTimeout, UsageError, flag
from anabranch.optim import Rule
from anabranch.strategies.parameter_server.epochs import EpochTracker, Paces, Totals, without_workers
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.messages import packed, unpack
from anabranch.strategies.parameter_server.served import survivors
from anabranch.strategies.parameter_server.shard_server import Worker
from anabranch.strategies.parameter_server.transport import SIGNALLED, WorkerTotals
from anabranch.strategies.sending import check_undivided
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import option

SYNCER = Hosting("ranks", 1)
_LEAST_GRACE = 1e-6  # seconds: where time stands still, all who are on their way come within any window
_REPORT, _UP, _DOWN, _CALL = range(130, 134)  # tags
_FAREWELL = -1  # in place of a turn


def grace_option(default: float) -> Any:
    """The field `grace`."""
    return option(default, "how long the server waits for more workers, as a part of a round", least=0)


def check_syncer(hosting: Hosting, compress: str) -> None:
    """Refuse any other server than one plain rank."""
    codec(compress)
    if hosting != SYNCER:
        raise UsageError(
            f"this strategy has one syncer: use {flag('server')} ranks:1, without {flag('copies')}, {flag('shards')} "
            f"and {flag('reassign')}."
        )


def joined(task: Task, comm: Communicator, cuts: Sequence[slice], rule: Rule, compress: str) -> "Syncer | Learner":
    """This rank's role, with the syncer's weights, whose fragments `cuts` are. Collective."""
    check_undivided(comm, "a strategy with a syncer")
    task.at_own_pace()
    comm, w = survivors(comm, 1), task.objective.weights
    comm.allgather(torch.tensor([task.shard.rank]), numbers := torch.zeros(comm.size, dtype=torch.int64))
    task.keep("weights", w)
    comm.broadcast(w, root=0)
    chosen = ready_for(codec(compress) or Whole(), w)
    return Learner(task, comm, cuts, rule, chosen) if comm.rank else Syncer(task, comm, cuts, rule, chosen, numbers)


@dataclass(frozen=True)
class Push:
    """What a learner has sent.

    Attributes:
        rank: whose it is.
        turn: of the syncer, as the learner knew it.
        delta: the fragment as the learner got it, less what it is now; of a farewell, all weights.
        counts: for each fragment the steps and the examples since the learner got it.
        pace: seconds of a step, since the push before.
        examples: since then.
        loss: their sum.
    """

    rank: int
    turn: int
    delta: Tensor
    counts: list[tuple[float, float]]
    pace: float
    examples: int
    loss: float


class Syncer:
    """Holds the common weights, which are its task's, and counts the epochs.

    Attributes:
        turn: how many merges there have been; fragment `turn % fragments` is the next.
        known: by the rank of each learner that still works, the turn that it was last told.
        farewells: of those that have ended.
    """

    def __init__(
        self, task: Task, comm: Communicator, cuts: Sequence[slice], rule: Rule, chosen: Codec, numbers: Tensor
    ) -> None:
        self._task, self._comm, self._codec, self.clock = task, comm, chosen, comm.clock
        self._parts = [task.objective.weights[cut] for cut in cuts]
        self._workers = {rank: Worker(number) for rank, number in enumerate(numbers.tolist()) if rank}
        self.turn, self.known, self.farewells = 0, dict.fromkeys(self._workers, 0), list[Push]()
        self._leaving, self._labours, self._ages = list[Request](), list[WorkerTotals](), Counter[int]()
        task.optimizer(rule, torch.zeros(0)).advance(task.epoch)  # tells the learning rate
        self._paces = Paces(comm.clock)
        self._tracker = EpochTracker(task, self._rest, frozenset(range(task.shard.size)) - set(numbers.tolist()))

    def receive(self, until: float | None = None) -> Push | None:
        """The next push; None if the clock passes `until` first, or a learner ends or dies."""
        report = torch.empty(6 + 2 * len(self._parts), dtype=torch.float64)
        working = len(self.known)
        self._leaving = [request for request in self._leaving if not self._has_left(request)]
        if len(self.known) < working:
            return None
        try:
            rank = self._comm.recv(report, None, _REPORT, None if until is None else max(0.0, until - self.clock()))
            return self._read(rank, report) if rank in self.known else None
        except ReceiveTimeout:
            return None
        except PeerLost as lost:
            self._bury(lost)
            return None

    def window(self, seconds: float) -> float:
        """When one of so many seconds from now ends."""
        return self.clock() + max(seconds, _LEAST_GRACE)

    def steps_left(self) -> int:
        """Return the steps that each remaining learner must make for all to reach the epoch limit; at least 1."""
        shard = self._task.shard
        examples = shard.total * self._task.stopping.limit - self._tracker.totals[0]
        return max(1, -(-examples * shard.steps // (shard.total * len(self.known))))

    def call(self, rank: int) -> None:
        """Ask a learner for the fragment of this turn."""
        self._send(rank, [torch.tensor([self.turn])], _CALL)

    def answer(self, pushes: Sequence[Push], steps: Callable[[Push], int]) -> Iterator[Step]:
        """Count `pushes`, and bring their learners up to date; each is to push again after so many `steps`."""
        yield from self._counted(pushes)
        copies: dict[int, Tensor] = {}
        for push in (push for push in pushes if push.rank in self.known):
            missed = _missed(push.turn, self.turn, len(self._parts))
            copies |= {p: self._parts[p].clone() for p in missed if p not in copies}
            news = torch.tensor([self.turn, steps(push), self._task.epoch, self._tracker.stop])
            self.known[push.rank] = self.turn
            self._ages[self.turn - push.turn - 1] += 1
            self._send(push.rank, [news, *(copies[p] for p in missed)], _DOWN)

    def end(self) -> Iterator[Step]:
        """Save, and give all the weights, into which the `farewells` have been merged.

        Raises:
            Interrupted: a signal has ended the task.
            PeerLost: all learners are dead.
        """
        task = self._task
        yield from self._counted(self.farewells)
        task.check_finite()
        traffic = self._tracker.traffic(self._labours, 0)
        traffic.staleness.update(self._ages)
        task.report(traffic.as_json(task.shard.size))
        task.save(self._comm.alone())
        stop, errors = self._tracker.stop, torch.tensor(task.errors, dtype=torch.float64)
        for push in self.farewells:
            self._send(push.rank, [torch.tensor([_FAREWELL])], _CALL)
            self._send(push.rank, [torch.tensor([stop, len(errors)]), errors, task.objective.weights], _DOWN)
        for request in self._leaving:
            with suppress(PeerLost):
                request.wait()
        if not self.farewells:
            raise without_workers(task, range(1, 1 + task.shard.size))
        if stop > SIGNALLED:
            raise task.interrupted(stop - SIGNALLED)

    def _read(self, rank: int, report: Tensor) -> Push | None:
        objective, (turn, pace, examples, loss, waiting, signal_number) = self._task.objective, report[:6].tolist()
        delta = torch.empty_like(objective.weights if turn == _FAREWELL else self._parts[int(turn) % len(self._parts)])
        self._comm.recv(message := room(self._codec, delta), rank, _UP)
        self._codec.decode(message, delta)
        objective.applied(len(delta))
        if buffers := objective.buffers():
            self._comm.recv(memory := packed(buffers), rank, _UP)
            if rank == min([*self.known, *(push.rank for push in self.farewells)]):
                unpack(memory, buffers)
        if signal_number:
            self._tracker.stopped(SIGNALLED + int(signal_number))
        push = Push(rank, int(turn), delta, report[6:].view(-1, 2).tolist(), pace, int(examples), loss)
        if turn == _FAREWELL:
            self._comm.recv(labour := WorkerTotals.room(), rank, _UP)
            self._labours.append(WorkerTotals.read(labour))
            self.farewells.append(push)
            del self.known[rank]
        worker = self._workers[rank]
        worker.taken = worker.applied = worker.applied + push.examples
        worker.waiting = waiting
        return None if turn == _FAREWELL else push

    def _counted(self, pushes: Sequence[Push]) -> Iterator[Step]:
        for push in (push for push in pushes if push.examples):
            yield self._task.tally(push.loss / push.examples, push.examples)
            self._tracker.applied(push.examples, push.loss)

    def _rest(self, conclude: Callable[[], None], _epochs: int, save: bool) -> None:
        totals = {one.number: Totals(one.applied, one.waiting) for one in self._workers.values()}
        self._task.tell(self._paces.since(totals), None)
        conclude()
        self._task.advance(self._task.epoch)
        if save:
            self._task.save(self._comm.alone())

    def _send(self, rank: int, messages: Sequence[Tensor], tag: int) -> None:
        try:
            self._leaving.append(Every([self._comm.isend(x, rank, tag) for x in messages]))
        except PeerLost as lost:
            self._bury(lost)

    def _has_left(self, request: Request) -> bool:
        try:
            return request.done()
        except PeerLost as lost:
            self._bury(lost)
            return True

    def _bury(self, lost: PeerLost) -> None:
        for rank in lost.ranks & self.known.keys():
            del self.known[rank]
            self._tracker.died(self._workers[rank])


class Learner:
    """Trains its own weights, and pushes the fragment whose turn it is."""

    def __init__(self, task: Task, comm: Communicator, cuts: Sequence[slice], rule: Rule, chosen: Codec) -> None:
        self._task, self._comm, self._cuts, self._codec = task, comm, cuts, chosen
        self._w, self._optimizer = task.objective.weights, task.optimizer(rule, task.objective.weights)
        self._common, self._unsent = self._w.clone(), torch.zeros_like(self._w)
        self._counts = np.zeros((len(cuts), 2))
        self._turn, self._labour, self._began = 0, WorkerTotals(), comm.clock()
        self._steps, self._examples, self._loss, self._seconds = 0, 0, 0.0, 0.0  # since the last push
        self._news, self._call, self._called = torch.zeros(4, dtype=torch.int64), torch.zeros(1, dtype=torch.int64), -1
        self._calling, self._answer = comm.irecv(self._call, 0, _CALL), list[Request]()

    def train(self, first: int, delay: int, *, waits: bool = True) -> Iterator[Step]:
        """Push after the `first` steps, and then as the syncer says; take each answer `delay` steps after the push.

        One that is late is waited for if the learner `waits`; else only when the next push is due.
        """
        task = self._task
        self._due, self._stop = min(first, task.shard.steps * (task.stopping.limit - task.epoch)), task.is_done
        task.advance(task.epoch)
        batches = task.passes()
        while not self._stop:
            began, batch = self._comm.clock(), next(batches)
            loss = task.objective.descend(batch, self._optimizer)
            yield task.step(loss, batch)
            self._counts += 1, len(batch)
            self._steps, self._examples = self._steps + 1, self._examples + len(batch)
            self._loss, self._seconds = self._loss + loss * len(batch), self._seconds + self._comm.clock() - began
            while self._seconds and self._calling.done():  # where steps take no time nobody is slow
                self._called, self._calling = int(self._call), self._comm.irecv(self._call, 0, _CALL)
            overdue = self._steps >= self._due or self._called > self._turn
            ripe = self._steps >= delay and (waits or not self._seconds or Every(self._answer).done())
            if self._answer and (ripe or overdue):
                self._take_answer()
            if not (self._answer or self._stop) and (self._steps >= self._due or self._called == self._turn):
                cut = self._cuts[self._turn % len(self._cuts)]
                self._answer = self._push(self._turn, cut)
                self._answer += [self._comm.irecv(x, 0, _DOWN) for x in (self._news, self._common[cut])]
                if not delay:
                    self._take_answer()
        self._end()

    def _push(self, turn: int, cut: slice) -> list[Request]:
        objective, labour, delta = self._task.objective, self._labour, self._common[cut] - self._w[cut]
        self._codec.encode(delta, self._unsent[cut], message := room(self._codec, delta))
        objective.applied(round(self._codec.effort * len(delta)))
        pace = self._seconds / max(self._steps, 1)
        report = [
            turn,
            pace,
            self._examples,
            float(self._loss),
            labour.waiting,
            self._task.signal(),
            *self._counts.flat,
        ]
        labour.computed = labour.pushed = labour.pushed + self._examples
        labour.pushes, labour.pushed_bytes = labour.pushes + 1, labour.pushed_bytes + message.nbytes
        self._steps, self._examples, self._loss, self._seconds = 0, 0, 0.0, 0.0
        contents = [message, packed(buffers)] if (buffers := objective.buffers()) else [message]
        first = self._comm.isend(torch.tensor(report, dtype=torch.float64), 0, _REPORT)
        return [first, *(self._comm.isend(x, 0, _UP) for x in contents)]

    def _take_answer(self) -> None:
        self._task.check_finite()  # the answer overwrites weights that the syncer may never have merged
        began = self._comm.clock()
        Every(self._answer).wait()
        turn, self._due, epoch, self._stop = self._news.tolist()
        for number, p in enumerate(_missed(self._turn, turn, len(self._cuts))):
            cut = self._cuts[p]
            if number:
                self._comm.recv(self._common[cut], 0, _DOWN)
            self._w[cut], self._counts[p] = self._common[cut], 0
            self._labour.fetched_bytes += self._w[cut].nbytes
        self._turn, self._answer = turn, []
        self._task.advance(epoch)
        self._labour.fetches += 1
        self._labour.waiting += self._comm.clock() - began

    def _end(self) -> None:
        comm, task = self._comm, self._task
        Every(self._push(_FAREWELL, slice(None))).wait()
        self._labour.seconds = comm.clock() - self._began
        comm.send(self._labour.tensor(), 0, _UP)
        self._calling.wait()
        while int(self._call) != _FAREWELL:
            comm.recv(self._call, 0, _CALL)
        comm.recv(self._news[:2], 0, _DOWN)
        stop, epochs = self._news[:2].tolist()
        comm.recv(errors := torch.empty(epochs, dtype=torch.float64), 0, _DOWN)
        comm.recv(self._w, 0, _DOWN)
        task.errors[:] = errors.tolist()
        if stop > SIGNALLED:
            raise task.interrupted(stop - SIGNALLED)


def _missed(known: int, turn: int, fragments: int) -> list[int]:
    """The fragments that were merged from the turn that is `known` on."""
    return [each % fragments for each in range(known, min(turn, known + fragments))]
