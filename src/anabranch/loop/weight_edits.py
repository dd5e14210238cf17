"""Detection of weights that the user's code loads or overwrites between two optimizer steps."""

import math
from collections.abc import Container
from itertools import accumulate

import torch
from torch import Tensor

from anabranch.models.flat import FlatParameters
from anabranch.utils.copy_on_write import get_writable_address
from anabranch.utils.torch_compat import to_local

_SAMPLES_PER_PARAMETER = 16  # elements watched per parameter
_JUMP_FACTOR = 10  # in optimizer steps; smaller edits, such as weight clipping, count as part of the update


class WeightEditDetector:
    """A detector for weights that the user loads or overwrites between two optimizer steps.

    A strategy would mistake loaded weights for a huge update, and its outer optimizer would overshoot them. A full copy
    to compare with would double the memory of the weights, so only a few elements of each parameter are watched.

    Args:
        flat: Flattened parameters to watch.
        optimized: The `id` of each parameter that the optimizer updates.
        may_lag: Whether the flat weights can be older than the parameters.

    Attributes:
        announced: Whether `load_state_dict` has been called since the last `clear`.
    """

    def __init__(self, flat: FlatParameters, optimized: Container[int], *, may_lag: bool) -> None:
        self._flat = flat
        self._may_lag = may_lag
        device = flat.parameters[0].device
        starts = accumulate((part.numel() for part in flat.parts), initial=0)
        samples = [
            (start + offset, id(p) in optimized)
            for start, p, part in zip(starts, flat.parameters, flat.parts, strict=False)
            for offset in _select_samples(part)
        ]
        self._indices = torch.tensor([index for index, _ in samples], dtype=torch.int64, device=device)
        self._optimized = torch.tensor([is_optimized for _, is_optimized in samples], dtype=torch.bool, device=device)
        self._addresses: list[int] = []  # of the shards that `_views` look into
        self._views: list[Tensor] = []
        self._threshold = torch.zeros((), device=device)
        self._loaded: bool | Tensor = False
        self.announced = False
        self.record_baseline()

    @property
    def loaded(self) -> bool:
        """Whether the user's code was found to have overwritten the weights since the last call of `clear`.

        The comparison runs asynchronously on the device, and reading this property waits for its result.
        """
        self._loaded = bool(self._loaded)
        return self._loaded

    @loaded.setter
    def loaded(self, value: bool) -> None:
        self._loaded = value

    def record_baseline(self) -> None:
        """Save a sample of the current weights, against which later edits by the user are detected."""
        self._sample = self._read_sample()

    def record_step(self) -> None:
        """Set the detection threshold to a multiple of the largest weight change in the latest optimizer step.

        A later change above the threshold counts as an edit by the user.
        """
        self._threshold = _JUMP_FACTOR * self._find_largest_change()

    def record_exchange(self) -> None:
        """Record the weights after a synchronization, so that its changes are not mistaken for the user's edits.

        The threshold is raised to cover that change, because the user's weight clipping may undo it.
        """
        self._threshold = self._threshold.maximum(2 * self._find_largest_change())
        self.record_baseline()

    def inspect(self, *, any_size: bool = False) -> None:
        """Set `self.loaded` if the user has overwritten the weights since the last check.

        Only changes above the detection threshold count, unless `any_size` is true.
        """
        if self.announced:
            self._loaded = self._change().any() | self._loaded
        else:
            self._loaded = (self._find_largest_change() > (0 if any_size else self._threshold)) | self._loaded
        self.record_baseline()

    def clear(self) -> None:
        """Forget any detected weight edit or `load_state_dict` call."""
        self.announced = False
        self.loaded = False

    def state(self) -> Tensor:
        """Return the detector's state for a checkpoint: [load_state_dict called, weights overwritten, threshold]."""
        return torch.tensor([self.announced, self.loaded, float(self._threshold)], dtype=torch.float64, device="cpu")

    def restore(self, state: Tensor | None) -> None:
        """Restore weight edit detection from a checkpoint's `state`, or reset it if `state` is None.

        The current weights become the baseline for detecting changes.
        """
        announced, loaded, threshold = (0, 0, math.inf) if state is None else state.tolist()
        self.announced = bool(announced)
        self.loaded = bool(loaded)
        self._threshold = self._sample.real.new_tensor(threshold)
        self.record_baseline()

    def _change(self) -> Tensor:
        return (self._read_sample() - self._sample).abs()

    def _find_largest_change(self) -> Tensor:
        change = self._change() * self._optimized
        return change.max() if len(change) else change.new_zeros(())

    def _read_sample(self) -> Tensor:
        if not self._may_lag:
            return self._flat.weights[self._indices]
        shards = [to_local(p) for p in self._flat.parameters]
        if (addresses := [get_writable_address(x) for x in shards]) != self._addresses:
            pairs = [(x.detach(), _select_samples(x)) for x in shards]
            self._addresses = addresses
            self._views = [x.as_strided((len(at),), (at.step,)) for x, at in pairs]
        return torch.cat(self._views).to(self._flat.weights.dtype)


def _select_samples(tensor: Tensor) -> range:
    return range(0, tensor.numel(), tensor.numel() // _SAMPLES_PER_PARAMETER + 1)
