"""The state of a task: its running loss, the tensors that it saves in checkpoints, and its best epoch."""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_tensors
from anabranch.errors import CheckpointError
from anabranch.objectives.base import Objective
from anabranch.optim import FlatOptimizer
from anabranch.types import Step

# The losses of an epoch's steps. Those on a device are looked at many at once, for each look waits for the device.


_TOGETHER = 100
Diverged = Callable[[str], Exception]
"""Makes the error of a loss that is not finite, of what is said about it. It is the task's own, and must not be kept: a
task that refers to itself holds its memory, and the checkpoint that it came from, until Python looks for such rings."""


class Tally:
    """Sums losses, and hands every step on with its loss as a number.

    Args:
        told: of each step, in their order.

    Attributes:
        loss: summed over the examples since the epoch began, as far as it was looked at.
        examples: of those steps.
    """

    def __init__(self, told: Callable[[Step], None]) -> None:
        self._told = told
        self._unread: list[Step] = []
        self.start()

    def start(self) -> None:
        """An epoch begins."""
        self.loss, self.examples = 0.0, 0

    def add(self, step: Step, diverged: Diverged) -> None:
        """Take in a step, whose loss may be a tensor: see `objectives.base.number`."""
        loss: object = step.loss
        if isinstance(loss, Tensor):
            self._unread.append(step)
        else:
            self._account(step, diverged)
        if len(self._unread) >= _TOGETHER:
            self.read(diverged)

    def read(self, diverged: Diverged) -> None:
        """Look at the losses that are still on a device."""
        steps, self._unread = self._unread, []
        if steps:
            losses = torch.stack([torch.as_tensor(step.loss) for step in steps]).tolist()
            for step, loss in zip(steps, losses, strict=True):
                self._account(replace(step, loss=loss), diverged)

    def _account(self, step: Step, diverged: Diverged) -> None:
        if not math.isfinite(step.loss):
            raise diverged(f"the loss became {step.loss}")
        self.loss += step.loss * step.examples
        self.examples += step.examples
        self._told(step)


OBJECTIVE = "objective."
"""Prefix of the objective's state among the tensors of a checkpoint."""

CORRECTION = "correction."
"""Prefix of the marks that `Task.uses_correction` leaves there."""

_BEST = "best."
_WITHIN_EPOCH = "within the epoch."
_STATE = "state."


class CheckpointState:
    """The tensors of one rank's task that checkpoints hold, by name.

    Args:
        objective: Its state is restored at once, and is part of every checkpoint.
        restored: The tensors of the checkpoint from which the task resumes; empty for a new task.
        keep_best: Whether to keep a snapshot of the best epoch.

    Attributes:
        registered: Tensors that the strategy has asked to save.
        optimizers: Optimizers whose state is saved, in the order of their creation.
        best: The snapshot of the best epoch, if one is kept.
    """

    def __init__(self, objective: Objective, restored: Mapping[str, Tensor], *, keep_best: bool) -> None:
        self._objective, self._restored = objective, restored
        self.registered: dict[str, Tensor] = {}
        self.optimizers: list[FlatOptimizer] = []
        if saved := self.restored(OBJECTIVE):
            objective.load_state(saved)
        self.best = Snapshot(objective, self.restored(_BEST)) if keep_best else None

    def restored(self, prefix: str) -> dict[str, Tensor]:
        """Return the restored tensors whose names begin with `prefix`, without the prefix."""
        return {name.removeprefix(prefix): x for name, x in self._restored.items() if name.startswith(prefix)}

    def register(self, name: str, tensor: Tensor) -> None:
        """Save `tensor` in every checkpoint, and fill it with its restored value if there is one."""
        self.registered[name] = tensor
        if (saved := self._restored.get(name)) is None:
            return
        if saved.numel() != tensor.numel():
            raise CheckpointError(
                f"'{name}' has {saved.numel():,} elements in the checkpoint, but {tensor.numel():,} in this run. Use "
                "the same model and strategy, with the same parameters frozen, or start a new run."
            )
        tensor.copy_(saved)

    def register_optimizer(self, optimizer: FlatOptimizer) -> None:
        """Save the state of `optimizer` in every checkpoint, and restore it."""
        optimizer.restore(self.restored(f"optimizer.{len(self.optimizers)}."))
        self.optimizers.append(optimizer)

    def register_correction(self, name: str) -> bool:
        """Mark checkpoints as using a correction, unless the restored one lacks the mark. Return whether it is used."""
        key = CORRECTION + name
        used = not self._restored or key in self._restored
        if used:
            self.registered[key] = torch.ones((), device="cpu")
        return used

    def collect(self) -> dict[str, Tensor]:
        """Return all tensors of a checkpoint at the end of an epoch."""
        tensors = {OBJECTIVE + name: tensor for name, tensor in self._objective.state().items()} | self.registered
        if self.best:
            tensors |= {_BEST + name: tensor for name, tensor in self.best.tensors.items()}
        for number, optimizer in enumerate(self.optimizers):
            tensors |= {f"optimizer.{number}.{name}": tensor for name, tensor in optimizer.state().items()}
        return tensors

    def collect_within_epoch(self, tally: Tally) -> dict[str, Tensor]:
        """Return the extra tensors of a checkpoint within an epoch: the loss so far and the random generators."""
        tensors = {"tally": torch.tensor([tally.loss, tally.examples], dtype=torch.float64)}
        tensors |= {f"noise.{number}": stream.get_state() for number, stream in enumerate(self._objective.streams())}
        # A split network would take one-dimensional tensors for weights, and two-dimensional ones for units.
        return {_WITHIN_EPOCH + name: tensor.view(1, 1, -1) for name, tensor in tensors.items()}

    def restore_within_epoch(self, tally: Tally) -> None:
        """Restore the tensors of `collect_within_epoch`."""
        saved = {name: tensor.flatten().clone() for name, tensor in self.restored(_WITHIN_EPOCH).items()}
        tally.loss, tally.examples = float(saved["tally"][0]), int(saved["tally"][1])
        for number, stream in enumerate(self._objective.streams()):
            state = saved.get(f"noise.{number}")
            if state is not None and state.shape == stream.get_state().shape:  # another device has another generator
                stream.set_state(state)


class Snapshot:
    """The weights, buffers and state of `objective` at one moment.

    Args:
        objective: What is copied and restored.
        saved: The `tensors` of an interrupted run. If it is empty, the snapshot is of the present moment.

    Attributes:
        tensors: The copies. Buffers have their index as a name, unless the objective's state holds them.
    """

    def __init__(self, objective: Objective, saved: Mapping[str, Tensor]) -> None:
        self._objective = objective
        self.tensors = {name: tensor.clone() for name, tensor in saved.items()}
        if not saved:
            self.update()

    def update(self) -> None:
        """Copy the present values."""
        state = self._objective.state()
        in_state = {tensor.data_ptr() for tensor in state.values()}
        tensors = {"weights": self._objective.weights} | {_STATE + name: tensor for name, tensor in state.items()}
        tensors |= {str(n): x for n, x in enumerate(self._objective.buffers()) if x.data_ptr() not in in_state}
        self.tensors.clear()  # frees the old copies first
        self.tensors |= {name: tensor.detach().clone() for name, tensor in tensors.items()}

    def restore(self, comm: Communicator) -> None:
        """Give the objectives of all ranks the values of rank 0's snapshot. Collective."""
        objective = self._objective
        objective.load_state({k.removeprefix(_STATE): x for k, x in self.tensors.items() if k.startswith(_STATE)})
        objective.weights.copy_(self.tensors["weights"])
        for index, buffer in enumerate(objective.buffers()):
            if str(index) in self.tensors:
                buffer.copy_(self.tensors[str(index)])
        share_tensors(comm, [objective.weights, *objective.buffers()])
