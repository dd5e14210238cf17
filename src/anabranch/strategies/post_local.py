"""Post-local SGD: synchronous gradient averaging at first, then local SGD.

Lin, Stich, Patel & Jaggi 2020, "Don't use large mini-batches, use local SGD". With t' the step of the switch:

    H(t) = 1 for t ≤ t'                    mini-batch SGD on all workers: `allreduce.py`
    H(t) = H for t > t'                    local SGD: `averaging.py`

By default the switch comes after half of the epochs, where the paper's CIFAR schedule first lowers the learning rate.

Deviations: t' is the end of an epoch. Until then, gradients are averaged rather than weights, which is equivalent for
plain SGD. The replicas therefore share one momentum at t', and each has its own afterwards. Rounds are counted from the
start of training, so the first one after t' may be shorter than H. A run that does not end on a multiple of H averages
once more.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.allreduce import train_synchronous_epoch
from anabranch.strategies.registry.declaration import Exchange, declared, describe_rounds
from anabranch.strategies.runtime.evaluation_weights import mean_of
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.runtime.task_state import find_lockstep_scope
from anabranch.strategies.sync.outer import average_updates
from anabranch.strategies.sync.rounds import Rounds
from anabranch.strategies.sync.sending import Averager, compress_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared("post-local", "allreduce at first, then local SGD", self_contained=True)
@dataclass(frozen=True)
class PostLocal:
    """Post-local SGD: gradient averaging at every step for the first epochs, then local SGD (Lin et al. 2020)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker, in both phases", flag=None)
    every: int = option(16, "local steps between synchronizations", least=1, paper="H")
    local_after: int | None = option(
        None,
        "epochs of allreduce before the switch to local SGD",
        default_text="half of the epochs, rounded up",
        least=0,
        metavar="EPOCHS",
        paper="t'",
    )
    compress: str = compress_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return replace(describe_rounds(self.every, self.compress), synchronous_epochs=self.local_after)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Average the gradients at every step for the first epochs, then switch to local SGD."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        common = w.clone()
        task.keep("weights", w)
        task.keep("common", common, copy_of=w, scope=find_lockstep_scope(task.objective))  # a copy of w at first
        task.evaluate_with(mean_of(w))
        optimizer = task.optimizer(self.rule, w)
        switch = (task.stopping.limit + 1) // 2 if self.local_after is None else self.local_after
        gradient_averager = Averager(task, comm, self.compress)
        update_averager = Averager(task, comm, self.compress, name="unsent updates")
        rounds = Rounds(task, optimizer, self.every, lambda: average_updates(w, common, update_averager))
        for batches in task.epochs(comm, stepwise=True):
            if task.epoch < switch:
                yield from train_synchronous_epoch(task, gradient_averager, optimizer, batches)
                common.copy_(w)
            else:
                yield from rounds.epoch(batches)
        if task.epoch > switch:  # before the switch, the replicas are already identical
            rounds.end()
