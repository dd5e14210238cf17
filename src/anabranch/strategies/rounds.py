"""What averaging and its relatives share: replicas learn alone for a round of batches, then all meet."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass

from anabranch.optim import FlatOptimizer
from anabranch.strategies.balance import Dealer
from anabranch.strategies.task import Task
from anabranch.types import Batch, Step


@dataclass(frozen=True)
class Rounds:
    """The rounds of one replica.

    Attributes:
        task: what it learns.
        optimizer: of its weights.
        every: batches of a round, the same on every rank; None: an epoch.
        meet: brings all replicas together, and writes their weights.
        dealer: who deals out the examples, if that is not the task's shard.
        takes_part: whether this replica learns in the round of a number.
        descend: makes its step, if the objective's own will not do.
    """

    task: Task
    optimizer: FlatOptimizer
    every: int | None
    meet: Callable[[], None]
    dealer: Dealer | None = None
    takes_part: Callable[[int], bool] | None = None
    descend: Callable[[Batch], float] | None = None

    @property
    def under_way(self) -> bool:
        """Whether anything was learnt since the last meeting."""
        return self.every is not None and self.task.steps % self.every != 0

    def epoch(self, batches: Iterator[Batch]) -> Iterator[Step]:
        """Learn alone from the batches of one epoch, and meet wherever a round ends."""
        task, alone = self.task, False  # whether the weights are as this replica's last step left them
        for batch in batches:
            step = None
            if self.takes_part and not self.takes_part(task.steps // self.every if self.every else task.epoch):
                task.skip()
            else:
                with self.dealer.computing(batch) if self.dealer else nullcontext():
                    own = self.descend
                    loss = own(batch) if own else task.objective.descend(batch, self.optimizer, again=alone)
                step, alone = task.step(loss, batch), True
            if self.every is not None and task.steps % self.every == 0:
                self.meet()
                alone = False
            if step:
                yield step
        if self.every is None:
            self.meet()

    def end(self) -> None:
        """Meet once more if a round is under way; not otherwise, for a momentum of the rounds would go on."""
        if self.under_way:
            self.meet()
