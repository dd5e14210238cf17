"""Post-local SGD: gradients averaged at every step at first, then replicas that learn alone and are averaged.

Lin, Stich, Patel & Jaggi 2020, "Don't use large mini-batches, use local SGD". With t' the step of the switch:

    H(t) = 1 for t ≤ t'                    mini-batch SGD on all workers: `allreduce.py`
    H(t) = H for t > t'                    local SGD: `averaging.py`

Unless told, the switch is after half of the epochs, where the paper's schedule on CIFAR first lowers its rate.

Deviations: t' is the end of an epoch. Up to there gradients are averaged, not weights, which is the same under plain
SGD; so the replicas have one momentum at t', and each its own from there on. Rounds are counted from the first step of
all, so that the one after t' may be shorter than H. A run that does not end on a multiple of H averages once more.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.allreduce import in_lockstep
from anabranch.strategies.averaging import average_updates
from anabranch.strategies.declaration import declared
from anabranch.strategies.judged import mean_of
from anabranch.strategies.rounds import Rounds
from anabranch.strategies.sending import Averager, compression
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared("post-local", "allreduce at first, then averaging", self_contained=True)
@dataclass(frozen=True)
class PostLocal:
    """In lockstep until the switch, alone from round to round after it."""

    rule: Rule = option(DEFAULT_RULE, "the update rule, of all at first, then of each replica", flag=None)
    every: int = option(16, "batches between two averages", least=1, paper="H")
    local_after: int | None = option(
        None,
        "epochs of allreduce, before those of averaging",
        usual="half of them all (rounded up)",
        least=0,
        metavar="EPOCHS",
        paper="t'",
    )
    compress: str = compression()

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train in lockstep, then as replicas."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        common = w.clone()
        task.keep("weights", w)
        task.keep("common", common)
        task.judged_by(mean_of(w))
        optimizer = task.optimizer(self.rule, w)
        switch = (task.stopping.limit + 1) // 2 if self.local_after is None else self.local_after
        of_gradients = Averager(task, comm, self.compress)
        of_updates = Averager(task, comm, self.compress, name="unsent updates")
        rounds = Rounds(task, optimizer, self.every, lambda: average_updates(w, common, of_updates))
        for batches in task.epochs(comm, stepwise=True):
            if task.epoch < switch:
                yield from in_lockstep(task, of_gradients, optimizer, batches)
                common.copy_(w)
            else:
                yield from rounds.epoch(batches)
        if task.epoch > switch:  # replicas in lockstep agree already
            rounds.end()
