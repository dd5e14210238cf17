"""The checkpoints that errors have left in this process. A program that tries again with other rates begins without."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from weakref import WeakSet

from torch.optim import Optimizer

from anabranch.loop.saving.directory import LoopDirectory
from anabranch.utils.status import announce


class _Failure(NamedTuple):
    """The `number` of the checkpoint that a loop with these `optimizers` and initial `rates` has left."""

    number: int
    optimizers: WeakSet[Optimizer]
    rates: list[float]


_failures = dict[Path, _Failure]()


def list_rates(optimizers: Sequence[Optimizer]) -> list[float]:
    """Return the initial learning rate of each group of the `optimizers`, or its present one if no scheduler tells."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return [float(group.get("initial_lr", group.get("lr")) or 0) for group in groups]


def note_failure(directory: LoopDirectory, optimizers: Sequence[Optimizer], rates: list[float]) -> None:
    """Note that the newest checkpoint in `directory` was saved after an error, in a loop with these `rates`."""
    _failures[directory.path.resolve()] = _Failure(directory.list_numbers()[0], WeakSet(optimizers), rates)


def begin_attempt(directory: LoopDirectory, optimizers: Sequence[Optimizer]) -> None:
    """Set such a checkpoint aside if a loop now begins with new `optimizers` that have other rates."""
    failure = _failures.pop(directory.path.resolve(), None)
    if failure is None or directory.list_numbers()[:1] != [failure.number]:
        return
    if any(each in failure.optimizers for each in optimizers):
        return
    if list_rates(optimizers) == failure.rates or directory.bucket:  # A backup would bring the checkpoint back.
        announce(f"{directory.path} has the state of this program's failed attempt. To start again, pass another out.")
        return
    path = directory.set_aside(failure.number)
    announce(f"This attempt has other learning rates, so it does not resume the failed one, whose state is in {path}.")
