"""The user's training loop as a strategy sees it from its greenlet: an objective, an optimizer and a task."""

import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from types import SimpleNamespace
from typing import Any, cast

import torch
from greenlet import GreenletExit, getcurrent
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from anabranch.comm.base import Communicator
from anabranch.models.flat import FlatParameters, views
from anabranch.objectives import Objective
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies import FixedEpochs, Shard, Task, TaskState
from anabranch.types import Batch

_PLACEHOLDER = Batch(torch.empty(1, 0, device="cpu"), None)  # the loop draws the real batches


def _wait_for_loop() -> None:
    cast(Any, getcurrent().parent).switch()


class OwnLoop(Objective):
    """The objective whose gradients the user's loop computes, and the optimizer of its weights.

    Args:
        flat: The parameters.
        optimizer: The user's optimizer.
        sparse: Indices of the parameters whose gradients are expected to be sparse.
        agree: Compares `used` and `overflow` between the ranks, and updates them. None if gradients are not shared.

    Attributes:
        used: Whether each parameter has a gradient in this step.
        overflow: Whether a `GradScaler` has found a non-finite gradient in this step, so that it makes no update.
        updating: Whether the strategy is waiting for the user's optimizer to finish its step.
        replaced: Whether the strategy has replaced the gradients of that step.
        finishing: Whether the loop has ended.
    """

    def __init__(
        self, flat: FlatParameters, optimizer: Optimizer, sparse: set[int], agree: Callable[[], object] | None
    ) -> None:
        self._flat, self._optimizer, self._sparse, self._agree = flat, optimizer, sparse, agree
        self.used = [False] * len(flat.parameters)
        self.overflow = self.updating = self.replaced = self.finishing = False

    @property
    def weights(self) -> Tensor:
        """The flat weights [P], in at least float32 precision."""
        return self._flat.weights

    @property
    def worth(self) -> float:
        """See `FlatOptimizer.worth`."""
        return self.learning_rate if isinstance(self._optimizer, SGD) else 1.0

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first parameter group."""
        return float(self._optimizer.param_groups[0]["lr"])

    def shapes(self) -> list[torch.Size]:
        """Return the shapes of the parameters."""
        return [p.shape for p in self._flat.parameters]

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:  # noqa: ARG002
        """Return the gradient [P] that the loop's backward pass has left, with zeros for unused parameters."""
        while self._agree:
            self._agree()
            if not self.overflow:
                break
            _wait_for_loop()  # all ranks skip this step, and the strategy never sees it
            if self.finishing:
                raise GreenletExit
        gradient = torch.empty_like(self.weights)
        for parameter, part in zip(self._flat.parameters, views(gradient, self._flat.parameters), strict=True):
            if parameter.grad is None or self.overflow:
                part.zero_()
            else:
                part.copy_(parameter.grad.to_dense())
        return 0.0, gradient

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """Let the user's optimizer step with its own gradients."""
        self._update(replaced=False)
        return 0.0

    def step(self, gradient: Tensor, skip: Sequence[int] = ()) -> None:  # noqa: ARG002 - `used` says the same
        """Let the user's optimizer step with `gradient` [P]. Parameters that no rank has used get none."""
        for index, part in enumerate(views(gradient, self._flat.parameters)):
            if self.used[index] and not self.overflow:
                self._set_gradient(index, part)
        self._update(replaced=True)

    def without_look_ahead(self) -> Tensor:
        """Return the weights. The look-ahead of the user's optimizer is not known."""
        return self.weights

    def start_epoch(self, seed: int) -> None:
        """Do nothing: the loop has its own random numbers."""

    def _set_gradient(self, index: int, values: Tensor) -> None:
        parameter = self._flat.parameters[index]
        local = parameter.grad
        if local is not None and local.is_sparse:
            parameter.grad = values.to(parameter.dtype).to_sparse(local.sparse_dim())
        elif local is None and index in self._sparse:
            parameter.grad = values.to(parameter.dtype).to_sparse(1)
        elif (values.dtype, values.stride()) == (parameter.dtype, parameter.stride()):
            parameter.grad = values
        else:  # fused optimizers assume that a gradient has its parameter's memory format
            parameter.grad = torch.empty_like(parameter).copy_(values)

    def _update(self, *, replaced: bool) -> None:
        self.updating, self.replaced = True, replaced
        _wait_for_loop()
        self.updating = False


def sparse_parameters(module: nn.Module, parameters: Sequence[nn.Parameter]) -> set[int]:
    """Return the indices of those `parameters` that are the weights of sparse embeddings in `module`."""
    kinds = nn.Embedding | nn.EmbeddingBag
    sparse = {id(part.weight) for part in module.modules() if isinstance(part, kinds) and part.sparse}
    return {index for index, parameter in enumerate(parameters) if id(parameter) in sparse}


class OwnTask(Task):
    """A task that has a batch for every step of the user's loop, until the loop is `finishing`."""

    def __init__(self, loop: OwnLoop, steps_per_epoch: int | None, restored: TaskState) -> None:
        super().__init__(loop, cast(Shard, SimpleNamespace(seed=0)), FixedEpochs(sys.maxsize), restored=restored)
        self._loop, self._length = loop, steps_per_epoch or sys.maxsize

    @property
    def epoch(self) -> int:
        """The number of finished epochs."""
        return self.steps // self._length

    @property
    def outer_optimizers(self) -> int:
        """The number of optimizers that the strategy has made for other tensors than the loop's weights."""
        return len(self._optimizers)

    def optimizer(self, rule: Rule, weights: Tensor) -> FlatOptimizer:
        """Return the user's optimizer for the loop's weights, and build `rule` for any other tensor."""
        return cast(FlatOptimizer, self._loop) if weights is self._loop.weights else super().optimizer(rule, weights)

    def epochs(self, comm: Communicator, *, stepwise: bool = False) -> Iterator[Iterator[Batch]]:  # noqa: ARG002
        """See `Task.epochs`."""
        if self.steps % self._length:
            yield self._rest_of_epoch()
        while self._has_next_step():
            yield chain([_PLACEHOLDER], self._rest_of_epoch())

    def _rest_of_epoch(self) -> Iterator[Batch]:
        while self.steps % self._length and self._has_next_step():
            yield _PLACEHOLDER

    def _has_next_step(self) -> bool:
        if not self._loop.finishing:
            _wait_for_loop()
        return not self._loop.finishing


class CheckedCommunicator:
    """A communicator that calls `check` before each of the operations named in `exchanges`."""

    def __init__(self, comm: Communicator, exchanges: Sequence[str], check: Callable[[], object]) -> None:
        self._comm, self._exchanges, self._check = comm, exchanges, check

    def __getattr__(self, name: str) -> Any:
        if name in self._exchanges:
            self._check()
        return getattr(self._comm, name)
