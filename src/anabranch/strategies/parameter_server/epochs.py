"""The count of examples by which one rank ends an asynchronous task's epochs, the task itself, and saves.

An epoch is as many examples as there are, whoever has used them: a fast worker goes over its shard more often than a
slow one (Dean et al. 2012 divide the data likewise, and count what all replicas have done). Or a quorum ends it: see
`quorum.py`.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, offstage
from anabranch.errors import PeerLost, flag
from anabranch.strategies.monitor import Throughput
from anabranch.strategies.parameter_server.messages import Tag
from anabranch.strategies.parameter_server.quorum import LEFT_OUT, Quorum
from anabranch.strategies.parameter_server.shard_server import TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import (
    FINISHED,
    SIGNALLED,
    TaskStatus,
    Traffic,
    WorkerTotals,
    added,
)
from anabranch.strategies.task import Task

_COUNTED = ("stop", "used", "lost", "begun_by_dead", "applied_of_dead")
Rest = Callable[[Callable[[], None], int, bool], None]
"""Called where epochs end with what is to be done while the task's weights are the server's, how many of them end, and
whether to save a checkpoint afterwards."""


class EpochTracker(TaskTracker):
    """Knows how far all workers of `task` are together, and ends its epochs.

    Args:
        task: of this rank.
        rest: brings the server's weights to the task.
        gone: workers that died in earlier tasks.
        quorum: ends the epochs in place of the count of examples.

    Attributes:
        stop: as `TaskStatus`'s.
        used: examples in the pushes that this server has applied.
        lost: examples that workers had begun and not pushed when they died.
        begun_by_dead: examples that workers which died had begun.
        applied_of_dead: those of them that were pushed, and applied.
        dead: those that have died, the `gone` among them.
    """

    def __init__(
        self, task: Task, rest: Rest, gone: frozenset[int] = frozenset(), quorum: Quorum | None = None
    ) -> None:
        self.stop = FINISHED if task.is_done else 0
        self.dead = gone
        self.used = self.lost = self.begun_by_dead = self.applied_of_dead = 0
        self._task, self._rest, self._quorum = task, rest, quorum
        self._counts = torch.zeros(4, dtype=torch.float64)  # examples, loss: now, and when the epoch began
        task.keep("books", self._counts)  # as checkpoints call it

    @property
    def totals(self) -> tuple[int, float]:
        """Examples that all workers have used, and the sum of their losses."""
        return int(self._counts[0]), float(self._counts[1])

    def status(self) -> TaskStatus:
        """How the task stands."""
        return TaskStatus(int(self._counts[0]), self.stop, len(self.dead), self._task.epoch)

    def applied(self, examples: int, loss: float) -> None:
        """So many more examples were used, with so great a sum of losses."""
        self.used += examples
        self.count(int(self._counts[0]) + examples, float(self._counts[1]) + loss)

    def count(self, examples: int, loss: float) -> None:
        """So many examples were used since the task began, with so great a sum of losses.

        Where that ends several epochs at once, they share what was used equally.
        """
        self._counts[0], self._counts[1] = examples, loss
        ended = min(examples // self._task.shard.total, self._task.stopping.limit) - self._task.epoch
        if ended > 0 and not self._quorum and not self._task.is_done:  # after a signal, too: what is under way counts
            self._end(ended)
        if (signal_number := self._task.signal()) and not self.stop:
            self.stopped(SIGNALLED + signal_number)

    def finished(self, worker: Worker, epoch: int) -> None:
        """It waits for the end of `epoch`, which may have come meanwhile."""
        if self._quorum and epoch == self._task.epoch:
            self._quorum.finished(worker.number)

    def settle(self) -> None:
        """End the epoch if a quorum has finished."""
        if self._quorum and self._quorum.reached and not self._task.is_done:
            self._task.note({LEFT_OUT: self._quorum.end()})
            self._end(1)

    def stopped(self, why: int) -> None:
        """All should stop."""
        self.stop = self.stop or why

    def died(self, worker: Worker) -> None:
        """What it had begun and nobody has seen is lost."""
        self.dead |= {worker.number}
        if self._quorum:
            self._quorum.died(worker.number)
        self.lost += worker.taken - worker.applied
        self.begun_by_dead += worker.taken
        self.applied_of_dead += worker.applied

    def traffic(self, labours: Iterable[WorkerTotals], left_out: int) -> Traffic:
        """What all came to, the living by their own words; they have `left_out` so many examples."""
        labour = added(labours)
        return Traffic(
            computed=labour.computed + self.begun_by_dead,
            pushed=labour.pushed + self.applied_of_dead,
            applied=self.used,
            lost=self.lost,
            dead=sorted(self.dead),
            left_out=None if self._quorum is None else left_out,
            labour=labour,
        )

    def account(self) -> dict[str, Any]:
        """All that is counted, and how far the task is."""
        return {name: getattr(self, name) for name in _COUNTED} | {
            "dead": sorted(self.dead),
            "counts": self._counts.tolist(),
            "quorum": self._quorum.account() if self._quorum else None,
            "task": self._task.account(),
        }

    def succeed(self, account: dict[str, Any]) -> None:
        """Know all that another tracker's `account` tells."""
        for name in _COUNTED:
            setattr(self, name, account[name])
        self.dead |= set(account["dead"])
        self._counts.copy_(torch.tensor(account["counts"], dtype=torch.float64))
        self._task.succeed(account["task"])
        if self._quorum and account["quorum"] is not None:
            self._quorum.succeed(account["quorum"])

    def lead(self) -> None:
        """Count in the place of another one."""
        self._task.lead()

    def _end(self, epochs: int) -> None:
        examples, loss = (self._counts[:2] - self._counts[2:]).tolist()
        self._counts[2:] = self._counts[:2]
        due = self._task.checkpoint_due()

        def conclude() -> None:
            for _ in range(epochs):
                if not self._task.is_done and self._task.end_epoch(loss / examples, int(examples) // epochs):
                    self.stop = FINISHED

        self._rest(conclude, epochs, due)


@dataclass(frozen=True)
class Totals:
    """Of one worker, since the task began.

    Attributes:
        examples: that it has used.
        waiting: seconds in which it stood still for a fetch or a push.
    """

    examples: int
    waiting: float


class Paces:
    """Differences between totals.

    Args:
        clock: of the world, in seconds. Where it stands still real seconds are taken, and nothing is known of waiting.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._at, self._real = clock, clock(), time.monotonic()
        self._before: dict[int, Totals] = {}
        self._ages = self._pushes = 0

    def since(self, totals: Mapping[int, Totals]) -> list[Throughput]:
        """What each worker, by its number, did since the last call."""
        at, real = self._clock(), time.monotonic()
        told, by_clock = at - self._at, at > self._at
        seconds = told if by_clock else real - self._real
        self._at, self._real = at, real
        found = []
        for number, now in sorted(totals.items()):
            before = self._before.get(number, Totals(0, 0.0))
            waiting = min(max(now.waiting - before.waiting, 0.0), seconds) if by_clock else None
            found.append(Throughput(number, now.examples - before.examples, seconds - (waiting or 0.0), waiting))
        self._before = dict(totals)
        return found

    def staleness(self, ages: int, pushes: int) -> float | None:
        """Mean age of the pushes since the last call; so far there were `pushes`, with so great a sum of `ages`."""
        older, more = ages - self._ages, pushes - self._pushes
        self._ages, self._pushes = ages, pushes
        return older / more if more else None


# The end of a task: why it came, and what compressed pushes have left out.
#
# What workers' compressed pushes have left out, which the first rank has in the checkpoints of stops and ends for all.
#
# A worker that is killed takes it along, as it does the examples that it has not pushed.


UNSENT = "unsent"


def share_ending(task: Task, comm: Communicator, why: int) -> int:
    """Give all ranks of `comm` the errors that rank 0's `task` has, and return rank 0's `why`. Collective."""
    head = torch.tensor([why, len(task.errors)])
    comm.broadcast(head, root=0)
    errors = torch.tensor(task.errors, dtype=torch.float64)
    if comm.rank != 0:
        errors = torch.zeros(int(head[1]), dtype=torch.float64)
    comm.broadcast(errors, root=0)
    task.errors[:] = errors.tolist()
    return int(head[0])


def without_workers(task: Task, ranks: Iterable[int]) -> PeerLost:
    """The error where all workers, of these `ranks`, have died, and the servers have saved what there was."""
    return PeerLost(
        ranks,
        f"no worker of {task.name} lives any more: start again with {flag('resume')}, which goes on from the "
        "checkpoint that was just written.",
    )


def handed_back(task: Task, comm: Communicator, numbers: Sequence[int]) -> Tensor:
    """What this worker has to send of an earlier run, [P]. Collective.

    There may have been more workers, or fewer.

    Args:
        task: of this rank.
        comm: of all, the first of whom has the checkpoint.
        numbers: of each rank among the workers; below 0 of a server.
    """
    comm, own = offstage(comm), torch.zeros_like(task.objective.weights)
    saved = task.kept(UNSENT).get("", own[:0])  # [workers, P]
    there = torch.tensor([len(saved)])
    comm.broadcast(there, root=0)
    workers = [rank for rank, number in enumerate(numbers) if number >= 0]
    if int(there) and comm.rank == 0:
        for place, rank in enumerate(workers):
            comm.send(saved[place :: len(workers)].sum(0).to(own), rank, Tag.UNSENT)
    elif int(there) and comm.rank in workers:
        comm.recv(own, 0, Tag.UNSENT)
    return own


def handed_in(comm: Communicator, workers: Sequence[int], own: Tensor) -> list[Tensor]:
    """To the first rank, which is none of the `workers`, what each of them has not sent, [P]. Collective."""
    comm = offstage(comm)
    if comm.rank in workers:
        comm.send(own, 0, Tag.UNSENT)
    found = [torch.empty_like(own) for _ in workers if comm.rank == 0]
    for worker, room in zip(workers, found, strict=False):  # nothing elsewhere
        comm.recv(room, worker, Tag.UNSENT)
    return found


def keep_unsent(task: Task, unsent: Sequence[Tensor]) -> None:
    """Have in the next checkpoints what each worker has not sent, [P]."""
    if unsent:
        task.keep_all("", {UNSENT: torch.stack(list(unsent))})
