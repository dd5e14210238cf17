"""Measurement of the memory that a strategy keeps between steps, from the meta tensors that it allocates."""

import weakref
from collections import Counter
from typing import Any

from greenlet import getcurrent
from torch import Tensor

from anabranch.utils.torch_compat import TorchDispatchMode, list_aliased_results


class MemoryMeter(TorchDispatchMode):
    """A context in which the live meta tensors of each simulated rank are counted.

    Attributes:
        peak: The most bytes that a rank held when it called `sample`.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.peak = 0
        self._live: Counter[int] = Counter()

    def add(self, size: int) -> None:
        """Count `size` more bytes for the running rank."""
        self._live[id(getcurrent())] += size

    def reset(self) -> None:
        """Leave out what the running rank has allocated so far."""
        self._live[id(getcurrent())] = 0

    def sample(self) -> None:
        """Update `peak` with the bytes that the running rank holds now."""
        self.peak = max(self.peak, self._live[id(getcurrent())])

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.is_meta and not list_aliased_results(func)[0]:
            storage = result.untyped_storage()
            self.add(storage.nbytes())
            weakref.finalize(storage, self._live.subtract, {id(getcurrent()): storage.nbytes()})
        return result
