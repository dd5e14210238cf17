"""The functions with which a user creates torch optimizers and schedulers, and checks of what they return."""

import inspect
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from anabranch.errors import UsageError
from anabranch.utils.imports import wrap_user_exception

OptimizerFactory = Callable[[Any], Optimizer | Sequence[Optimizer]]
"""A function that creates one or more torch optimizers for the parameters of a module."""
OuterOptimizerFactory = Callable[[list[nn.Parameter]], Optimizer | Sequence[Optimizer]]
"""A function that creates one or more torch optimizers for a list of parameters."""
SchedulerFactory = Callable[[Optimizer], LRScheduler]
"""A function that creates a torch learning rate scheduler for an optimizer."""


@dataclass(frozen=True)
class ScaledOptimizer:
    """An optimizer function whose learning rates are all multiplied by `scale`, as when they are tuned.

    In `fit`, the factor also applies to the rates that a scheduler sets, such as the `max_lr` of `OneCycleLR`.

    Example:
        >>> import torch
        >>> from anabranch.optim.factories import ScaledOptimizer
        >>> halved = ScaledOptimizer(lambda module: torch.optim.SGD(module.parameters(), lr=0.5), 0.5)
        >>> halved(torch.nn.Linear(2, 2))[0].param_groups[0]["lr"]
        0.25
    """

    function: OptimizerFactory
    scale: float

    def __post_init__(self) -> None:
        if not 0 < self.scale < math.inf:
            raise UsageError(f"The scale of the learning rates must be a positive number, but got {self.scale}.")

    def __repr__(self) -> str:
        return f"ScaledOptimizer({getattr(self.function, '__name__', self.function)}, {self.scale:g})"

    def __call__(self, module: Any) -> list[Optimizer]:
        """Create the optimizers for `module`, with scaled learning rates."""
        optimizers = make_optimizers(self.function, module, "optimizer")
        for group in (group for optimizer in optimizers for group in optimizer.param_groups):
            if group.get("lr") is not None:
                group["lr"] = group["lr"] * self.scale
        return optimizers


def make_optimizers(factory: OptimizerFactory, argument: object, name: str) -> list[Optimizer]:
    """Return the optimizers that `factory(argument)` creates. `name` identifies the function in messages.

    Raises:
        UsageError: The function fails, or returns something that cannot be stepped with a gradient alone.
    """
    if isinstance(factory, type) and issubclass(factory, Optimizer) and isinstance(argument, nn.Module):
        raise UsageError(
            f"{name} must be a function of the module, but got the class {factory.__name__}. Pass "
            f"lambda module: {factory.__name__}(module.parameters(), lr=...)."
        )
    created = _call(factory, argument, name)
    optimizers = list(created) if isinstance(created, list | tuple) and created else [created]
    for optimizer in optimizers:
        kind = type(optimizer).__name__
        if not isinstance(optimizer, Optimizer):
            raise UsageError(f"The {name} function returned {kind}. Return a torch optimizer, or a list of them.")
        if step_needs_arguments(optimizer):
            raise UsageError(
                f"{kind} needs a closure that recomputes the loss, but a strategy provides one gradient per step. Use "
                "another optimizer. For L-BFGS, use the strategy 'sandblaster'."
            )
        if switches_weights(optimizer):
            raise UsageError(
                f"{kind} switches the weights between training and evaluation, which is not supported. Use another "
                "optimizer."
            )
    return optimizers


def switches_weights(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` evaluates other weights than it trains, as schedule-free optimizers do."""
    return all(callable(getattr(optimizer, mode, None)) for mode in ("train", "eval"))


def make_scheduler(factory: SchedulerFactory, optimizer: Optimizer) -> LRScheduler:
    """Return the scheduler that `factory` creates for `optimizer`.

    Raises:
        UsageError: The function fails, or returns something that cannot be stepped after each update.
    """
    scheduler = _call(factory, optimizer, "scheduler")
    kind = type(scheduler).__name__
    if not isinstance(scheduler, LRScheduler):
        raise UsageError(f"The scheduler function returned {kind}. Return a scheduler from torch.optim.lr_scheduler.")
    if scheduler.optimizer is not optimizer:
        raise UsageError(f"The {kind} belongs to another optimizer. Create it for the argument of the function.")
    if step_needs_arguments(scheduler):
        raise UsageError(
            f"{kind} needs a metric at each step, but a scheduler is stepped after every update without one. Use a "
            "scheduler that depends only on the number of updates."
        )
    return scheduler


def _call(factory: Callable[[Any], object], argument: object, name: str) -> Any:
    try:
        return factory(argument)
    except Exception as error:  # a user's code may raise anything
        raise wrap_user_exception(f"The {name} function", error) from error


def step_needs_arguments(stepper: Optimizer | LRScheduler) -> bool:
    """Return whether the method `step` of `stepper` needs an argument, such as a closure or a metric."""
    try:
        inspect.signature(type(stepper).step).bind(stepper)
    except TypeError:
        return True
    return False
