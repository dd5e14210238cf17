"""The portable path for accelerators other than CUDA, such as Apple's MPS and Intel's XPU.

It asks nothing of the device but tensors and their operators: no float64, pinned memory, streams or addresses.
Its host buffers also serve CUDA, for which they are pinned.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

UNRESTRICTED_TYPES = {"cpu", "cuda", "meta"}

_unpinnable_sizes = set[int]()


def is_portable(device: torch.device) -> bool:
    """Return whether `device` takes the portable path."""
    return device.type not in UNRESTRICTED_TYPES


def find_portable() -> torch.device | None:
    """Return the accelerator of this machine, if it has one that takes the portable path."""
    device = torch.accelerator.current_accelerator()
    return device if device and is_portable(device) and torch.accelerator.is_available() else None


def wait_for(device: torch.device) -> None:
    """Wait until `device` has done the work that this thread has queued."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
    elif is_portable(device):
        torch.get_device_module(device).synchronize()


def choose_sum_dtype(x: Tensor) -> torch.dtype:
    """Return the most precise dtype in which the device of `x` can add."""
    return torch.float32 if is_portable(x.device) else torch.float64


class DeviceGenerator:
    """The global random number generator of a `device` that offers no object for it, as MPS does."""

    def __init__(self, device: torch.device) -> None:
        self.device = device

    def get_state(self) -> Tensor:
        """Return the state as bytes."""
        state: Tensor = torch.get_device_module(self.device).get_rng_state()
        return state

    def set_state(self, state: Tensor) -> None:
        """Restore what `get_state` has returned."""
        torch.get_device_module(self.device).set_rng_state(state)

    def manual_seed(self, seed: int) -> None:
        """Seed the generator."""
        torch.get_device_module(self.device).manual_seed(seed)

    def make_state(self, seed: int) -> Tensor:
        """Return the state that `seed` would give, and keep the present one."""
        present = self.get_state()
        self.manual_seed(seed)
        seeded = self.get_state()
        self.set_state(present)
        return seeded


def allocate_on_host(shape: Sequence[int], dtype: torch.dtype, *, for_device: torch.device) -> torch.Tensor:
    """Return an empty host tensor for copies from and to a device. For a CUDA device it is pinned, if that is possible.

    Pinned memory can run out long before ordinary memory does: WSL grants a process only 1 to 2 GB. Copies then block.
    """
    size = math.prod(shape) * dtype.itemsize
    if for_device.type == "cuda" and size < min(_unpinnable_sizes, default=math.inf):
        try:
            return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)
        except RuntimeError as error:
            from anabranch.utils.memory import is_out_of_memory

            if not is_out_of_memory(error):
                raise
            _unpinnable_sizes.add(size)  # Each further attempt would wait for the device.
    return torch.empty(shape, dtype=dtype, device="cpu")
