"""Detection of weights that the user loads between two optimizer steps.

A strategy would take loaded weights for a huge update, and its outer optimizer would overshoot them. Keeping a full
copy to compare with would cost a model's worth of memory, so only a few elements of each parameter are watched.
"""

import math
from collections.abc import Container
from itertools import accumulate

import torch
from torch import Tensor

from anabranch.models.flat import FlatParameters

_SAMPLES = 16  # of each parameter
_JUMP = 10  # in optimizer steps: smaller edits, such as clipping the weights, count as part of the local update


class Edits:
    """Watches the weights of `flat` between the steps of the optimizer that owns the parameters `optimized` (ids).

    Attributes:
        announced: Whether `load_state_dict` has been called since the last `clear`.
        loaded: Whether weights have been replaced since the last `clear`.
    """

    def __init__(self, flat: FlatParameters, optimized: Container[int]) -> None:
        self._weights = flat.weights
        starts = accumulate((p.numel() for p in flat.parameters), initial=0)
        samples = [
            (start + offset, id(p) in optimized)
            for start, p in zip(starts, flat.parameters, strict=False)
            for offset in range(0, p.numel(), p.numel() // _SAMPLES + 1)
        ]
        device = self._weights.device
        self._indices, self._optimized = (torch.tensor(column, device=device) for column in zip(*samples, strict=True))
        self._threshold = torch.zeros((), device=device)
        self.announced = self.loaded = False
        self.remember()

    def remember(self) -> None:
        """Accept the present weights."""
        self._sample = self._weights[self._indices]

    def record_step(self) -> None:
        """Measure the step that the optimizer has just made."""
        self._threshold = _JUMP * (self._change() * self._optimized).max()

    def record_exchange(self) -> None:
        """Measure the step together with the strategy's update, which clipping may undo, and accept the result."""
        self._threshold = self._threshold.maximum(2 * (self._change() * self._optimized).max())
        self.remember()

    def inspect(self, *, any_size: bool = False) -> None:
        """Set `loaded` if the weights have jumped since `remember`, or with `any_size` if they have changed at all."""
        change = self._change()
        if self.announced:
            self.loaded |= bool(change.any())
        else:
            self.loaded |= bool((change * self._optimized).max() > (0 if any_size else self._threshold))
        self.remember()

    def clear(self) -> None:
        """Forget the edits so far."""
        self.announced = self.loaded = False

    def state(self) -> Tensor:
        """Return what `restore` needs."""
        return torch.tensor([self.announced, self.loaded, float(self._threshold)], dtype=torch.float64, device="cpu")

    def restore(self, state: Tensor | None) -> None:
        """Resume from `state`, if one was saved, and accept the present weights."""
        announced, loaded, threshold = (0, 0, math.inf) if state is None else state.tolist()
        self.announced, self.loaded = bool(announced), bool(loaded)
        self._threshold = self._sample.real.new_tensor(threshold)
        self.remember()

    def _change(self) -> Tensor:
        return (self._weights[self._indices] - self._sample).abs()
