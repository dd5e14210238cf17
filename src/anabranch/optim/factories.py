"""Optimizers and schedulers that the user creates with torch."""

from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

OptimizerFactory = Callable[[Any], Optimizer | Sequence[Optimizer]]
"""A function that creates one or more torch optimizers for the parameters of a module."""
SchedulerFactory = Callable[[Optimizer], LRScheduler]
"""A function that creates a torch learning rate scheduler for an optimizer."""
