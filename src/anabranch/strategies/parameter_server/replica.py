"""One worker of an asynchronous strategy: its copy of the parameters, and what it has under way with their owners."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature, Request, virtual_time
from anabranch.errors import PeerLost, UsageError
from anabranch.objectives import Objective
from anabranch.objectives.factors import SufficientFactors
from anabranch.optim import clip
from anabranch.strategies.parameter_server.quorum import Passes
from anabranch.strategies.parameter_server.transport import SIGNALLED, Fetch, PushInfo, Transport, WorkerTotals
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push, without_factors
from anabranch.strategies.task import Task
from anabranch.types import Batch, Step


class Unpushed:
    """Computes the gradients of `objective`, and keeps their factors until they are taken.

    Args:
        objective: whose they are.
        must: whether there have to be any.
    """

    def __init__(self, objective: Objective, *, must: bool) -> None:
        self._objective, self._must = objective, must
        self._kept: list[SufficientFactors] = []
        self._last: list[SufficientFactors] = []  # in memory to which the next gradient writes
        self._places: set[int] | None = None  # of the matrices that all these gradients have factors of

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """As the objective's."""
        self._kept += [one.kept() for one in self._last]
        loss, gradient, found = self._objective.gradient_and_factors(batch)
        if self._must and not found:
            raise without_factors()
        self._must = False  # a layer may lose its factors later, and is then pushed as a gradient
        places = {one.start for one in found}
        self._places = places if self._places is None else self._places & places
        self._last = list(found)
        return loss, gradient

    def scale(self, factor: Tensor) -> None:
        """Multiply those of the last gradient by `factor` [], as that was; of an outline they have no numbers."""
        if factor.is_meta or float(factor) == 1:
            return
        by = float(factor)
        self._last = [replace(one, scale=one.scale * by, cost=one.cost * by) for one in self._last]

    def take(self) -> list[SufficientFactors]:
        """Those of all gradients since the last call, of matrices of which each had some.

        The next gradient writes to their memory.
        """
        found = [one for one in self._kept + self._last if one.start in (self._places or ())]
        self._kept, self._last, self._places = [], [], None
        return found


GO = 99  # tag of the word that the first worker has warmed the parameters up


class Replica:
    """A worker's place in an asynchronous run.

    Args:
        task: of this rank.
        way: to the parameters.
        comm: of all ranks.
        workers: those of them that work, the first of whom warms the parameters up.
        shards: how many there are.
        overlap: whether fetches and pushes go on while this worker computes.
        adopt: called with how many workers have died, when that has changed.
        push: whether the factors of gradients are pushed, as the option of that name.
        clip_norm: the greatest norm of a gradient that is.
        await_end: where a quorum ends epochs: tells that this worker has finished its pass of that epoch, and is done
            when that has ended.

    Attributes:
        weights: [P], this worker's copy: its objective's.
        parameters: [P], to which its own steps go: the `weights`, unless several workers share a replica.
        labour: what it has done so far.
    """

    def __init__(
        self,
        task: Task,
        way: Transport,
        comm: Communicator,
        workers: range,
        shards: int,
        *,
        overlap: bool,
        adopt: Callable[[], None] | None = None,
        push: Push = GRADIENTS,
        clip_norm: float | None = None,
        await_end: Callable[[int], Request] | None = None,
    ) -> None:
        self.weights, self.labour = task.objective.weights, WorkerTotals()
        self.parameters = self.weights
        self._task, self._way, self._comm, self._workers = task, way, comm, workers
        self._clock, self._overlap, self._adopt = comm.clock, overlap, adopt
        self._factors = None if push == GRADIENTS else Unpushed(task.objective, must=push == "vectors")
        self._clip_norm = clip_norm
        self._incoming = torch.empty_like(self.weights)
        self._into, self._spare = self.weights, torch.empty_like(self.weights)
        self._versions = [0] * shards  # of the weights
        self._base = self._versions  # of those from which what is pushed next was computed
        self._fetching: Fetch | None = None
        self._asked = 0.0  # when that began
        self._pushing: Request | None = None
        self._note, self._taken, self._deaths = PushInfo(), 0, 0
        self._told = 0.0  # of the seconds in which it has waited
        self._began = comm.clock()
        self._budget: float = task.shard.total * task.stopping.limit
        self._await_end, self._rested = await_end, False
        self._passes: Passes | None = None
        if await_end:
            self._passes, self._budget = Passes(task, way, self._stand_still), math.inf

    @property
    def epoch(self) -> int:
        """Of all workers together, counted from 0."""
        status = self._way.status
        epoch = status.epoch if self._passes else status.examples // self._task.shard.total
        return min(epoch, self._task.stopping.limit - 1)

    @property
    def at_end_of_pass(self) -> bool:
        """Whether this worker may stand still after the batch at hand, for others: so push all that there is."""
        return self._passes is not None and self._passes.at_end

    @property
    def left_out(self) -> int:
        """Examples of this worker's passes that it has not used, for a quorum had ended the epochs."""
        return self._passes.left_out if self._passes else 0

    def batches(self, warm_start: int = 0) -> Iterator[tuple[int, Batch]]:
        """This worker's minibatches, numbered from 0, until all workers together have used their examples.

        Where a quorum ends epochs they are numbered anew after each time that the worker has stood still.
        The first worker uses the first `warm_start` examples alone; the others wait for it.

        Raises:
            UsageError: a batch was used up without a `step`, by which the examples are counted.
        """
        if self._task.is_done:  # a run that was killed between its last epoch and its end
            return
        leads = self._comm.rank == self._workers[0]
        cold = warm_start > 0
        if cold and not leads:
            self._await_go()
            self._began = self._clock()
        alone = warm_start if leads else 0
        for number, batch in self._passes.batches(alone) if self._passes else enumerate(self._task.passes()):
            status = self._way.status
            if cold and leads and status.examples >= warm_start:
                self._say_go()
                cold = False
            if status.stop or status.examples + self._note.examples >= self._budget:
                break
            self._taken += len(batch)
            yield number, batch
            if self.labour.computed < self._taken:
                raise UsageError("a batch was taken and not accounted for: yield replica.step(loss, batch) for each.")
            self._listen()
        if cold and leads:
            self._say_go()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """The loss of `batch`, and its gradient [P], clipped; its factors are remembered for the next push."""
        loss, gradient = (self._factors or self._task.objective).gradient(batch)
        if self._clip_norm is not None:
            factor = clip(gradient, self._clip_norm, self._task.objective.length)
            if self._factors:
                self._factors.scale(factor)
        return loss, gradient

    def step(self, loss: float, batch: Batch) -> Step:
        """Account for a gradient that was computed."""
        self.labour.computed += len(batch)
        self._base = self._versions
        self._note = PushInfo(self._note.examples + len(batch), self._note.loss + loss * len(batch))
        return self._task.step(loss, batch)

    def fetch(self, into: Tensor | None = None) -> None:
        """Get the parameters into `weights`, or `into` another tensor [P]; return when they are here."""
        self._begin_fetch(self.weights if into is None else into)
        self._wait(self._fetching)
        self._take_in()
        self._base = self._versions

    def refresh(self) -> None:
        """Start to get the parameters; `weights` take them when they are here, which need not be now.

        While one fetch is under way no other one is started. The first one is waited for, and so is the first one after
        standing still.
        """
        if not self._overlap or not self.labour.fetches or self._rested:
            self._rested = False
            self.fetch()
        elif self._fetching is None:
            self._begin_fetch(self._incoming)

    def catch_up(self) -> None:
        """Take what has come since the last step."""
        if self._fetching is not None and (len(self._workers) == 1 or self._is_timeless()):
            self._wait(self._fetching)  # who works alone would take its own last steps back with what comes later
        self._see_landed()
        if self._fetching is not None and self._fetching.done():
            self._take_in()

    def push(self, x: Tensor, worth: float = 1.0) -> Tensor:
        """Push `x` [P], which is given away; the memory that comes back for it holds zeros.

        Of gradients `worth` is the learning rate with which they count, where a schedule changes it.
        """
        self._wait(self._pushing)
        self.labour.pushes += 1
        self.labour.pushed += self._note.examples
        note = replace(self._note, waiting=self.labour.waiting - self._told, worth=worth)
        self._pushing = self._way.start_push(x, self._base, note, self._factors.take() if self._factors else ())
        self._note, self._told = PushInfo(), self.labour.waiting
        if not self._overlap:
            self._wait(self._pushing)
        back, self._spare = self._spare, x
        return back.zero_()

    def end(self) -> None:
        """Wait for what is under way."""
        self._wait(self._pushing)
        self._wait(self._fetching)
        self.labour.seconds = self._clock() - self._began
        self.labour.fetched_bytes, self.labour.pushed_bytes = self._way.fetched_bytes, self._way.pushed_bytes

    def _stand_still(self, epoch: int) -> None:
        """Wait until `epoch` has ended for all. The server counts the time."""
        assert self._await_end is not None
        if self._note.examples:
            raise UsageError(
                f"a worker has finished its pass with {self._note.examples} examples that it has not pushed: where a "
                "quorum ends epochs, push whenever replica.at_end_of_pass is true."
            )
        self._wait(self._pushing)
        before = self.labour.waiting
        self._wait(self._await_end(epoch))
        self._told += self.labour.waiting - before
        self._rested = True
        self._listen()

    def close(self) -> None:
        """Nothing is left to do when all have ended."""

    def _await_go(self) -> None:
        """Wait for the first worker's word; its death is one, too."""
        try:
            self._comm.recv(torch.empty(1), self._workers[0], GO)
        except PeerLost as lost:
            if self._workers[0] not in lost.ranks:
                raise

    def _say_go(self) -> None:
        for rank in self._workers[1:]:
            try:
                self._comm.send(torch.zeros(1), rank, GO)
            except PeerLost as lost:
                if rank not in lost.ranks:
                    raise

    def _begin_fetch(self, into: Tensor) -> None:
        self._wait(self._fetching)
        self.labour.fetches += 1
        self._into = into
        self._see_landed()
        self._asked = self._clock()
        self._fetching = self._way.start_fetch(into, self._taken)

    def _is_timeless(self) -> bool:
        """Whether computing takes no time in this world, so that nothing could come during it, however fast it is."""
        return virtual_time(self._comm) is not None and self._clock() == self._asked

    def _see_landed(self) -> None:
        """Whether the last push has; for in windows it is the pusher who makes the new version, once it sees that."""
        if self._pushing is not None:
            self._pushing.done()

    def _take_in(self) -> None:
        assert self._fetching is not None
        self._versions, self._fetching = list(self._fetching.versions), None
        if self._into is self._incoming:
            self.weights.copy_(self._incoming)

    def _wait(self, request: Request | None) -> None:
        if request is not None:
            stood = self._clock()
            request.wait()
            self.labour.waiting += self._clock() - stood

    def _listen(self) -> None:
        if signal_number := self._task.signal():
            self._way.wish(SIGNALLED + signal_number)
        if self._adopt is not None and self._way.status.deaths != self._deaths:
            self._deaths = self._way.status.deaths
            self._adopt()


# One replica that several workers of a node train: they read and update one copy of the parameters, without locks.
#
# Chilimbi, Suzue, Apacible & Kalyanaraman 2014 ("Project Adam") do so with the threads of each machine, and exchange
# with the parameter servers for all of them:
#
#     before a gradient   a worker copies the replica's parameters, which others may be writing
#     after it            its own step goes to them at once, and may undo a part of another's, as under Hogwild
#     fetch               the servers' parameters replace the replica's, for all of its workers
#     push                each worker's own, of what it has accrued
#
# Nobody is appointed to fetch. A worker whose turn it is does so if none of the others has since its last turn: so it
# is the fastest, and a slow or dead one holds up nobody.


FETCHER, FETCHED, NOTES = 0, 1, 2  # places in the notes: who fetches, counted from 1, and how many fetches have come


class SharedParameters:
    """The copy of the parameters that all ranks of `workers` read and write. Collective to make and to close.

    Args:
        workers: those of one replica.
        weights: [P], of which there is to be a copy.
        shards: how many there are.
    """

    def __init__(self, workers: Communicator, weights: Tensor, shards: int) -> None:
        self._workers, self._memories = workers, ExitStack()
        self.memory = self._memories.enter_context(workers.shared(weights))  # [P]
        self._versions = self._memories.enter_context(workers.shared(torch.zeros(shards, dtype=torch.int64)))
        self._notes = self._memories.enter_context(workers.shared(torch.zeros(NOTES, dtype=torch.int64)))
        self._seen = 0  # fetches, when this worker last had its turn

    def read(self, out: Tensor) -> list[int]:
        """Copy the parameters into `out` [P], and return the versions of their shards, which are never too new."""
        versions: list[int] = self._versions.tolist()
        out.copy_(self.memory)
        return versions

    def replace(self, weights: Tensor, versions: Sequence[int]) -> None:
        """Have all go on from the `weights` [P] that were fetched."""
        self.memory.copy_(weights)
        self._versions.copy_(torch.tensor(versions))
        self._notes[FETCHED] += 1
        self._seen = int(self._notes[FETCHED])
        self.give_up()

    def is_due(self) -> bool:
        """Whether this worker, whose turn it is, should fetch: nobody does, or has since its last turn."""
        fetcher, fetched = self._notes.tolist()
        seen, self._seen = self._seen, fetched
        return fetched == seen and (not fetcher or fetcher - 1 in self._workers.failed())

    def start(self) -> None:
        """Let the others know that this worker fetches."""
        self._notes[FETCHER] = self._workers.rank + 1

    def give_up(self) -> None:
        """It does not any more."""
        if int(self._notes[FETCHER]) == self._workers.rank + 1:
            self._notes[FETCHER] = 0

    def close(self) -> None:
        """Part from the others, which needs all of them; where one has died, each just leaves the memory."""
        if Feature.FAILURES in self._workers.provides and self._workers.shrink().size < self._workers.size:
            self._memories.pop_all()
        self._memories.close()


class SharedReplica(Replica):
    """The place in an asynchronous run of a worker that shares its replica with its `neighbours`.

    Its first fetch each worker makes by itself. `weights` are those with which it computes its gradient.
    """

    def __init__(self, neighbours: Communicator, *args: Any, **others: Any) -> None:
        super().__init__(*args, **others)
        self._shared = SharedParameters(neighbours, self.weights, len(self._versions))
        self.parameters = self._shared.memory

    def batches(self, warm_start: int = 0) -> Iterator[tuple[int, Batch]]:
        """As `Replica.batches`; with each one `weights` are what the replica's parameters are now."""
        for number, batch in super().batches(warm_start):
            self._versions = self._shared.read(self.weights)
            yield number, batch

    def refresh(self) -> None:
        """Start to get the parameters for all, unless another worker has done so."""
        if not self.labour.fetches or self._shared.is_due():
            super().refresh()

    def end(self) -> None:
        """Wait for what is under way."""
        super().end()
        self._shared.give_up()

    def close(self) -> None:
        """Part from the others, when all have ended."""
        self._shared.close()

    def _begin_fetch(self, into: Tensor) -> None:
        self._shared.start()
        super()._begin_fetch(into)

    def _take_in(self) -> None:
        super()._take_in()
        self._shared.replace(self.weights, self._versions)
