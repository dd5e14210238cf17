"""Temporary replacement of a rank's own weights with weights common to all ranks, for `Spread.synchronized`."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.loop.adapters import UserLoopTask
from anabranch.loop.ranks.connection import Replicas
from anabranch.loop.ranks.status import GroupStatus
from anabranch.loop.weight_edits import WeightEditDetector
from anabranch.models.flat import FlatParameters, split_into_views

_PIECE = 1 << 20
_ROUNDING = 1e-6  # a relative change that is not an edit, such as that from merging and unmerging an adapter


class _SwappedWeights(NamedTuple):
    """Flat CPU copies of a rank's own weights and of the synchronized weights that temporarily replace them."""

    local: Tensor
    synchronized: Tensor


class SynchronizedWeights:
    """A helper that temporarily replaces this rank's own weights with weights that are equal on all ranks.

    It implements `Spread.synchronized` for the parameters in `flat`. `replicas` connects the ranks.

    Attributes:
        is_active: Whether the module has the synchronized weights.
    """

    def __init__(self, flat: FlatParameters, replicas: Replicas) -> None:
        self._flat = flat
        self._replicas = replicas
        self._swapped: _SwappedWeights | None = None  # None if the two sets of weights are equal
        self.is_active = False

    def swap_in(self, task: UserLoopTask, status: GroupStatus) -> None:
        """Give the module the weights that all ranks would share if training ended now. Collective.

        The distributed strategy computes them through `task.load_final_weights`. If it cannot, or if `status` shows
        that the user has loaded new weights on all ranks, the module gets the mean of the ranks' weights.
        """
        self.is_active = True
        weights = self._flat.weights
        asks_strategy = task.has_final_weights and not (status.any_loaded and status.all_loaded)
        if not (asks_strategy or self._replicas.differ(weights)):
            return
        local = copy_to_host(weights)
        if asks_strategy:
            task.load_final_weights(self._replicas.comm)
        else:
            self._replicas.comm.allreduce(weights, "mean")
        synchronized = copy_to_host(weights)
        if self._replicas.any_shard(not torch.equal(synchronized, local)):
            self._swapped = _SwappedWeights(local, synchronized)
            self._flat.push()

    def swap_out(self, edits: WeightEditDetector, *, alone: bool = False) -> None:
        """Undo `swap_in` by restoring this rank's own weights, unless the user has changed the weights since then.

        In that case, keep the changed weights, and record the change in `edits`. The call is collective
        over the ranks that shard the module. Pass `alone=True` to skip the communication, as after an exception.
        """
        swapped = self._swapped
        self._swapped = None
        self.is_active = False
        is_edited = swapped is not None and self._differs_from(swapped.synchronized)
        if not alone:
            is_edited = self._replicas.any_shard(is_edited)
        if is_edited:
            edits.announced = True
        elif swapped:
            self._replace_weights(swapped.local)

    @contextmanager
    def swapped_out(self, edits: WeightEditDetector) -> Iterator[None]:
        """Put this rank's own weights back into the module for the duration of the context, without communicating.

        If the user has edited the synchronized weights, they stay in the module, and the edit is recorded in `edits`.
        """
        if self._swapped is None:
            yield
        elif self._differs_from(self._swapped.synchronized):
            edits.announced = True
            yield
        else:
            swapped = self._swapped
            self._replace_weights(swapped.local)
            try:
                yield
            finally:
                self._replace_weights(swapped.synchronized)

    def _differs_from(self, weights: Tensor) -> bool:
        """Return whether the module's parameters differ from the flat tensor `weights` by more than rounding errors."""
        self._flat.pull(freeze=False)
        parameters = self._flat.parameters
        return any(
            _measure_distance(new, old) > max(_ROUNDING, torch.finfo(p.dtype).eps) * old.norm()
            for p, new, old in zip(parameters, self._flat.parts, split_into_views(weights, parameters), strict=True)
        )

    def _replace_weights(self, weights: Tensor) -> None:
        """Copy the flat tensor `weights` into the module."""
        self._flat.pull(freeze=False)
        self._flat.weights.copy_(weights)
        self._flat.push()


def _measure_distance(new: Tensor, old: Tensor) -> float:
    """Return the norm of the difference, without a temporary tensor of its size."""
    pairs = zip(torch.split(new.flatten(), _PIECE), torch.split(old.flatten(), _PIECE), strict=True)
    return math.hypot(*(float((x.cpu() - y).norm()) for x, y in pairs))


def copy_to_host(x: Tensor) -> Tensor:
    """Return a copy of `x` in host memory."""
    if not x.is_cpu and x.dim() == 1 and x.stride() == (0,):  # A copy would first expand it on the device.
        return x[:1].cpu().expand_as(x).clone()
    return x.to("cpu", copy=True)
