"""The training loop of local SGD and its variants: replicas train independently for a round, then synchronize."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING

from anabranch.optim import FlatOptimizer
from anabranch.strategies.runtime.task import Task
from anabranch.types import Batch, Step

if TYPE_CHECKING:
    from anabranch.strategies.sync.balance import LoadBalancer


@dataclass(frozen=True)
class Rounds:
    """One replica's loop of local steps and periodic synchronization.

    Attributes:
        task: The task to train.
        optimizer: Optimizer for the local steps.
        every: Number of batches per round, the same on every rank. None means one epoch.
        synchronize: Collective function that ends a round and updates the weights of all replicas.
        balancer: Load balancer that assigns the examples, if the task's shard does not.
        is_selected: Function that returns whether this replica trains in the round with a given index.
        descend: Function that makes one local step, in place of the objective's `descend`.
    """

    task: Task
    optimizer: FlatOptimizer
    every: int | None
    synchronize: Callable[[], None]
    balancer: "LoadBalancer | None" = None
    is_selected: Callable[[int], bool] | None = None
    descend: Callable[[Batch], float] | None = None

    @property
    def is_mid_round(self) -> bool:
        """Whether this replica has taken local steps since it last synchronized with the other replicas."""
        return self.task.is_mid_epoch if self.every is None else self.task.steps % self.every != 0

    def epoch(self, batches: Iterator[Batch]) -> Iterator[Step]:
        """Train on the batches of one epoch, and synchronize at the end of each round."""
        task, is_unchanged = self.task, False  # whether the weights are unchanged since this replica's last step
        if task.sites and task.sites.interruption.take_repeat() and self.every is not None:
            self._synchronize()
            task.admit_sites()
        for batch in batches:
            step = None
            number = task.steps // self.every if self.every else task.epoch
            if task.sites:
                task.sites.catch_up()
            is_behind = task.sites and task.sites.steps.is_skipped(task.steps)
            if is_behind or (self.is_selected and not self.is_selected(number)):
                task.skip()
                self.optimizer.advance_step()  # all workers follow one schedule
            else:
                self._set_rate_factor()
                with self.balancer.measure_compute(batch) if self.balancer else nullcontext():
                    custom_step = self.descend
                    loss = (
                        custom_step(batch)
                        if custom_step
                        else task.objective.descend(batch, self.optimizer, again=is_unchanged)
                    )
                step, is_unchanged = task.step(loss, batch), True
            if self.every is not None and task.steps % self.every == 0:
                self._synchronize()
                task.admit_sites()
                is_unchanged = False
            if step:
                yield step
        if self.every is None:
            self._synchronize()

    def _set_rate_factor(self) -> None:
        sites = self.task.sites
        factor = sites.rate_factor if sites and sites.steps.share else self.balancer and self.balancer.rate_factor
        if factor and self.optimizer.normalizes_steps:
            self.optimizer.rate_factor = factor
            self.task.log_metrics({"rate factor": factor})

    def _synchronize(self) -> None:
        with self.task.sites.synchronizing() if self.task.sites else nullcontext():
            self.synchronize()

    def end(self) -> None:
        """Synchronize the replicas if training ended in the middle of a round of local steps.

        After a finished round, synchronizing would apply the outer momentum again.
        """
        if self.is_mid_round:
            self.synchronize()
