"""One replica that several workers of a node train: they read and update one copy of the parameters, without locks.

Chilimbi, Suzue, Apacible & Kalyanaraman 2014 ("Project Adam") do so with the threads of each machine, and exchange with
the parameter servers for all of them:

    before a gradient   a worker copies the replica's parameters, which others may be writing
    after it            its own step goes to them at once, and may undo a part of another's, as under Hogwild
    fetch               the servers' parameters replace the replica's, for all of its workers
    push                each worker's own, of what it has accrued

Nobody is appointed to fetch. A worker whose turn it is does so if none of the others has since its last turn: so it is
the fastest, and a slow or dead one holds up nobody.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.types import Batch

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
