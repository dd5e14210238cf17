"""A program's own training loop, as a strategy sees it from its greenlet: an objective, an optimizer and a task."""

import sys
from collections.abc import Iterator
from itertools import chain
from types import SimpleNamespace
from typing import Any, cast

import torch
from greenlet import getcurrent
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.models.flat import flat_parameters, trained_parameters, views
from anabranch.objectives import Objective
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies import FixedEpochs, Shard, Task, TaskState
from anabranch.types import Batch

_UNSEEN = Batch(torch.empty(1, 0), None)  # the loop's minibatches are its own
_MESSAGES = ("allreduce", "allgather", "isend", "irecv")  # by which our strategies begin a meeting


def _wait_for_loop() -> None:
    cast(Any, getcurrent().parent).switch()


class OwnLoop(Objective):
    """Stands for the objective, whose gradients the loop computes, and for the optimizer of its weights.

    Attributes:
        updating: whether the strategy waits for the loop's optimizer to end its step.
        averaged: whether that step has a gradient of the strategy's.
    """

    def __init__(self, module: nn.Module, optimizer: Optimizer) -> None:
        self._parameters, self._weights = trained_parameters(module), flat_parameters(module)
        self._optimizer = optimizer
        self._trained = self._count()
        self.updating = self.averaged = False

    @property
    def weights(self) -> Tensor:
        """[P], of which the module's parameters are views."""
        return self._weights

    @property
    def worth(self) -> float:
        """As `FlatOptimizer`'s."""
        return self.learning_rate if isinstance(self._optimizer, SGD) else 1.0

    @property
    def learning_rate(self) -> float:
        """Of the first group of parameters."""
        return float(self._optimizer.param_groups[0]["lr"])

    def shapes(self) -> list[torch.Size]:
        """Of the parameters."""
        return [p.shape for p in self._parameters]

    def check_in_place(self) -> None:
        """Refuse to go on with weights that are no longer those which the loop trains.

        Raises:
            UsageError: they are not.
        """
        if self._parameters[0].data_ptr() != self._weights.data_ptr() or self._count() > self._trained:
            raise UsageError("the module was moved, converted or unfrozen after spread: finish first, and spread anew.")

    def release(self) -> None:
        """Give each parameter memory of its own again: safetensors saves no views."""
        for p in self._parameters:
            p.data = p.data.clone()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:  # noqa: ARG002
        """What the loop's backward pass has left; 0 of a parameter that it has not used."""
        parts = [torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in self._parameters]
        return 0.0, torch.cat([part.reshape(-1) for part in parts])

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """Let the loop's optimizer step."""
        self._update(averaged=False)
        return 0.0

    def step(self, gradient: Tensor) -> None:
        """Let it step with `gradient` [P]."""
        for p, part in zip(self._parameters, views(gradient, self._parameters), strict=True):
            if p.grad is not None and p.grad.is_sparse:
                p.grad = part.to_sparse(p.grad.sparse_dim())
            elif p.requires_grad and (p.grad is not None or part.any()):  # what no rank has used must not decay
                p.grad = part
        self._update(averaged=True)

    def without_look_ahead(self) -> Tensor:
        """The weights: what the loop's optimizer has added to them is not known."""
        return self._weights

    def start_epoch(self, seed: int) -> None:
        """The loop's noise is its own."""

    def _update(self, *, averaged: bool) -> None:
        self.updating, self.averaged = True, averaged
        _wait_for_loop()
        self.updating = False

    def _count(self) -> int:
        return sum(p.requires_grad for group in self._optimizer.param_groups for p in group["params"])


class OwnTask(Task):
    """Has a minibatch for every step of the loop, until that is `finishing`."""

    def __init__(self, loop: OwnLoop, steps_per_epoch: int | None, restored: TaskState) -> None:
        super().__init__(loop, cast(Shard, SimpleNamespace(seed=0)), FixedEpochs(sys.maxsize), restored=restored)
        self._loop, self._length = loop, steps_per_epoch or sys.maxsize
        self.finishing = self._checked = False

    @property
    def epoch(self) -> int:
        """By the steps."""
        return self.steps // self._length

    def optimizer(self, rule: Rule, weights: Tensor) -> FlatOptimizer:
        """The loop's own for its weights; `rule` for others, as an outer optimizer has them."""
        return cast(FlatOptimizer, self._loop) if weights is self._loop.weights else super().optimizer(rule, weights)

    def epochs(self, comm: Communicator, *, stepwise: bool = False) -> Iterator[Iterator[Batch]]:  # noqa: ARG002
        """As `Task`'s."""
        if self.steps % self._length:
            yield self._rest_of_epoch()
        while self._another_step():
            yield chain([_UNSEEN], self._rest_of_epoch())

    def check_in_step(self, comm: Communicator) -> None:
        """Refuse to meet ranks that are at another step, which would wait for ever in the end. Collective, once a step.

        Raises:
            UsageError: they are.
        """
        if self._checked:
            return
        self._checked, place = True, 2 * self.steps + self.finishing
        comm.allreduce(extremes := torch.tensor([place, -place]), "max")
        if int(extremes.sum()):
            raise UsageError(
                f"one rank has ended after {-int(extremes[1]) // 2:,} steps, and another has made more: give all ranks "
                "equally many batches, as DistributedSampler does."
            )

    def _rest_of_epoch(self) -> Iterator[Batch]:
        while self.steps % self._length and self._another_step():
            yield _UNSEEN

    def _another_step(self) -> bool:
        if not self.finishing:
            self._checked = False
            _wait_for_loop()
        return not self.finishing


class InStep:
    """`comm`, whose ranks compare the steps of their `task` before they meet."""

    def __init__(self, comm: Communicator, task: OwnTask) -> None:
        self._comm, self._task = comm, task

    def __getattr__(self, name: str) -> Any:
        if name in _MESSAGES:
            self._task.check_in_step(self._comm)
        return getattr(self._comm, name)
