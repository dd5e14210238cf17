"""A step of a user's loop that must not count, because its round has lacked a part of the batch.

Such a loop cannot be stopped within its step. So it runs to the end of its batch without an update, loses what it has
changed meanwhile, and gets the batch again.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from anabranch.loop.averages import Averages
from anabranch.loop.wrappers import find_instances


class VoidStep:
    """The state from before a void step of the `optimizers`, their schedulers, a `scaler` and the `averages`."""

    def __init__(self, optimizers: Sequence[Optimizer], scaler: Any, averages: Averages | None) -> None:
        groups = [group for each in optimizers for group in each.param_groups]
        schedulers = [vars(x) for x in find_instances(LRScheduler) if _find_optimizer(x) in optimizers]
        self._entries = [(each, dict(each)) for each in (*groups, *schedulers)]
        self._tensors = [(x, x.clone()) for group in groups for x in group.values() if isinstance(x, Tensor)]
        self._scaler = scaler
        self._scaler_state = scaler.state_dict() if scaler else {}
        self._averages = averages
        self._averaged = {name: x.to("cpu", copy=True) for name, x in averages.state_dict().items()} if averages else {}
        self._hidden = list[tuple[Tensor, Tensor]]()

    def hide_gradients(self, optimizer: Optimizer) -> None:
        """Let the step of `optimizer` change nothing. Around it, the loop may read the gradients as usual."""
        for parameter in (p for group in optimizer.param_groups for p in group["params"] if p.grad is not None):
            self._hidden.append((parameter, parameter.grad))
            parameter.grad = None

    def show_gradients(self) -> None:
        """Undo `hide_gradients`."""
        while self._hidden:
            parameter, gradient = self._hidden.pop()
            parameter.grad = gradient

    @torch.no_grad()
    def undo(self) -> None:
        """Restore the state."""
        for entries, saved in self._entries:
            entries.clear()
            entries.update(saved)
        for x, value in self._tensors:
            x.copy_(value)
        if self._scaler_state:
            self._scaler.load_state_dict(self._scaler_state)
        if self._averages:
            self._averages.load(self._averaged)


def _find_optimizer(scheduler: object) -> object:
    """Return the optimizer of `scheduler`, without any wrapper of Accelerate."""
    optimizer = getattr(scheduler, "optimizer", None)
    return getattr(optimizer, "optimizer", optimizer)
