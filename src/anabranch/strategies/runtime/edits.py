"""Changes that the callbacks of `fit` make to the weights or the optimizer, and their way to the other workers.

Callbacks run on rank 0 only. At an evaluation all ranks wait for them, so their changes can be sent:

    1. The callbacks see the weights that stopping now would give.
    2. Every worker takes the elements that they have changed, and keeps its own values of the others.
    3. So do the strategy's global weights. Otherwise the next round would take the change for an update.

Between two steps the other ranks do not wait, so a change there is an error.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed
from anabranch.comm.tensors import all_gather_object, broadcast_tensors, hash_tensors
from anabranch.errors import UsageError
from anabranch.objectives.base import Objective
from anabranch.optim import FlatOptimizer
from anabranch.optim.stored import is_plain_value
from anabranch.strategies.runtime.stopping import EpochLog
from anabranch.types import Step
from anabranch.utils.copy_on_write import as_bytes
from anabranch.utils.notices import notice

_IN_STEP_HOOK = (
    "A callback has changed the weights or the optimizer in on_step, which runs on the first worker only. Make the "
    "change in on_epoch, from where it reaches all workers. To make it after every step, call register_step_post_hook "
    "on the optimizer in your optimizer function."
)
IN_ASYNCHRONOUS_RUN = (
    "A callback has changed the weights or the optimizer, which asynchronous strategies do not support. Use a "
    "synchronous strategy, or train in stages with one call for each stage."
)


class _Edit(NamedTuple):
    """The elements of the flat weights that have changed: a `mask` [P], and their `values` [number changed]."""

    mask: Tensor
    values: Tensor


class CallbackEdits:
    """A watcher of what callbacks do to the weights of `objective` and to `optimizers`, a list that may still grow."""

    def __init__(self, objective: Objective, optimizers: Sequence[FlatOptimizer]) -> None:
        self._objective, self._optimizers = objective, optimizers
        self._copies: list[tuple[int, Tensor]] = []
        self._edit: _Edit | None = None
        self._names = objective.parameter_names()
        self._has_warned = self._has_changed_state = False

    def register_copy(self, tensor: Tensor, original: Tensor) -> None:
        """Apply future changes also to `tensor`, the strategy's global version of the weights or of a view of them."""
        self._copies.append((int(original.storage_offset() - self._objective.weights.storage_offset()), tensor))

    def take_state_changes(self) -> bool:
        """Return whether parameters have been frozen or unfrozen, or buffers changed, since the last call."""
        has_changed, self._has_changed_state = self._objective.adopt_changes() or self._has_changed_state, False
        return has_changed

    def check_structure(self) -> None:
        """Raise a `UsageError` if the module has been reparametrized, which cannot be sent to the other workers."""
        if added := sorted(self._objective.parameter_names() - self._names):
            raise UsageError(
                f"A callback has added the parameter {added[0]} to the first worker's module only, as pruning and "
                "parametrizations do. Apply them before training, and then let the callback change their masks. Or "
                "call prune.remove in the same callback, which only sets the weights to 0."
            )

    def watch_steps(self, on_step: Callable[[Step], None], log: EpochLog, workers: int) -> Callable[[Step], None]:
        """Return a version of `on_step` that rejects changes, unless there is only one synchronous worker."""

        def watched(step: Step) -> None:
            message = IN_ASYNCHRONOUS_RUN if log.asynchronous else _IN_STEP_HOOK
            with self.forbidding(message) if log.asynchronous or workers > 1 else nullcontext():
                on_step(step)

        return watched

    @contextmanager
    def forbidding(self, message: str) -> Iterator[None]:
        """Raise a `UsageError` with `message` if the weights or the optimizers' settings change in this context."""
        before = _sum_words(self._objective.weights), self._list_settings()
        yield
        self._has_changed_state |= self._objective.adopt_changes()
        if (_sum_words(self._objective.weights), self._list_settings()) != before:
            raise UsageError(message)

    @contextmanager
    def sharing(self, comm: Communicator) -> Iterator[None]:
        """Give all ranks the changes that callbacks make in this context. Collective.

        Call `apply` afterwards, once the model holds this rank's own weights again.
        """
        comm, self._edit = get_untimed(comm), None
        before = None if comm.rank else self._objective.weights.clone()
        settings, state, buffers = self._list_settings(), self._hash_state(), self._hash_buffers()
        comm.barrier()  # In a simulation, a callback can reach the optimizers of all workers.
        yield
        self._has_changed_state |= self._objective.adopt_changes()
        self._has_changed_state |= buffers != self._hash_buffers()
        weights = self._objective.weights
        mask = None if before is None else weights != before
        del before
        comm.barrier()
        changes = [[*key, value] for key, value in self._list_settings().items() if settings.get(key) != value]
        local = [
            0 if mask is None else int(mask.count_nonzero()),
            changes,
            state != self._hash_state() if state else None,
        ]
        counts, all_changes, state_changes = zip(*all_gather_object(comm, local), strict=True)
        if {True, False} <= set(state_changes):
            raise UsageError(
                "A callback has changed the optimizer's state, such as its momentum, on only some workers. Make the "
                "change in a hook that your optimizer function adds with register_step_post_hook."
            )
        self._change_settings(changes or next(filter(None, all_changes), []))
        if counts[0]:
            if mask is None:
                self._edit = _Edit(torch.empty_like(weights, dtype=torch.bool), weights.new_empty(counts[0]))
            else:
                self._edit = _Edit(mask, weights[mask])
            broadcast_tensors(comm, self._edit)

    def apply(self) -> None:
        """Write the last changes to the weights and to the strategy's copies of them."""
        if self._edit is None:
            return
        mask, weights = self._edit.mask, self._objective.weights
        weights.masked_scatter_(mask, self._edit.values)
        for start, copy in self._copies:
            part = slice(start, start + len(copy))
            torch.where(mask[part].to(copy.device), weights[part].to(copy.device), copy, out=copy)

    def forget(self) -> None:
        """Drop the last changes, because training has moved on."""
        self._edit = None

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for flat in self._optimizers for each in flat.exposed for group in each.param_groups]

    def _list_settings(self) -> dict[tuple[int, str], object]:
        """Return the hyperparameters, such as learning rates, by the index of their parameter group and their name."""
        return {
            (index, name): value.tolist() if isinstance(value, Tensor) else value
            for index, group in enumerate(self._list_groups())
            for name, value in group.items()
            if name != "params" and (is_plain_value(value) or (isinstance(value, Tensor) and not value.dim()))
        }

    def _change_settings(self, changes: Sequence[Sequence[Any]]) -> None:
        groups = self._list_groups()
        for index, name, value in changes:
            if isinstance(old := groups[index].get(name), Tensor):
                old.fill_(value)
            else:
                groups[index][name] = tuple(value) if isinstance(old, tuple) else value
        is_scheduled = any(flat.exposed and flat.is_scheduled for flat in self._optimizers)
        if is_scheduled and not self._has_warned and any(name == "lr" for _, name, _ in changes):
            self._has_warned = True
            notice(
                "A callback has set the learning rate, which the schedule may overwrite at its next step. Use only "
                "one of them."
            )

    def _hash_buffers(self) -> dict[str, int]:
        state = self._objective.state()
        return dict(zip(state, hash_tensors(state.values()), strict=True))

    def _hash_state(self) -> list[int]:
        states = (state for flat in self._optimizers for each in flat.exposed for state in each.state.values())
        values = [x for state in states if isinstance(state, dict) for x in state.values()]
        return hash_tensors(x for x in values if isinstance(x, Tensor) and x.layout is torch.strided)


def _sum_words(weights: Tensor) -> int:
    """Return a checksum of the flat `weights` that is cheap enough for each step, unlike `hash_tensors`.

    It misses changes that cancel, such as a reordering.
    """
    if weights.is_meta or not weights.numel():
        return 0
    words = as_bytes(weights).view(torch.int32 if weights.element_size() > 2 else torch.int16)
    return int(words.sum(dtype=torch.int64))
