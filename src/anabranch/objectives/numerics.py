"""Precision settings and random number generators for training objectives."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from anabranch.kernels import Noise, sample_binary_states
from anabranch.kernels.noise import ALL_UNITS, UnitOffsets
from anabranch.kernels.products import PLAIN, using_matmul_backend
from anabranch.models.rbm import bernoulli
from anabranch.objectives.base import Precision, RandomStream, SeedableStream, matmul_dtype, weight_dtype
from anabranch.seeding import global_generators, private_generators
from anabranch.utils.portable import DeviceGenerator
from anabranch.utils.torch_modes import allowing_tf32

_DEVICE = torch.device("cpu")


@dataclass(frozen=True)
class Numerics:
    """Numerical settings of a run: precision, device and CPU matmul implementation.

    Attributes:
        precision: Floating-point precision of training.
        device: Device of the weights and of all tensors that are combined with them.
        matmul: Name of the matmul implementations to use on the CPU.
    """

    precision: Precision = "float32"
    device: torch.device = _DEVICE
    matmul: str = PLAIN

    @property
    def weight_dtype(self) -> torch.dtype:
        """Data type of weights, gradients and network inputs."""
        return weight_dtype(self.precision)

    @property
    def matmul_dtype(self) -> torch.dtype:
        """Data type in which matrix multiplications are computed.

        RBM training data is stored in this dtype.
        """
        return matmul_dtype(self.precision)

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Apply these settings within a `with` block: the matmul implementation on a CPU, or TF32 on a GPU.

        TF32 is turned off explicitly for other precisions, because torch uses it for convolutions by default.
        """
        if self.device.type != "cuda":
            with using_matmul_backend(self.matmul):
                yield
            return
        with allowing_tf32(self.precision == "tf32"):
            yield


FLOAT32 = Numerics()


_GOLDEN_GAMMA = 0x9E3779B97F4A7C15  # Increment of SplitMix64.


class BinarySampler(SeedableStream, Protocol):
    """RNG that samples the binary states of RBM units."""

    def sample(self, probability: Tensor, place: UnitOffsets = ALL_UNITS) -> Tensor:
        """Sample 0/1 values with the shape [rows, units] and dtype of `probability`.

        For a sharded layer, `place` gives the number of units before and after this shard.
        """
        ...


class KernelSampler(Noise):
    """Bernoulli sampler whose results are bitwise identical to those of the fused CPU kernels."""

    def sample(self, probability: Tensor, place: UnitOffsets = ALL_UNITS) -> Tensor:
        return sample_binary_states(probability, self, place)


class TorchSampler:
    """Bernoulli sampler that uses a `torch.Generator` on `device`, which avoids copies and device syncs."""

    def __init__(self, device: torch.device, seed: int = 0) -> None:
        self._generator = torch.Generator(device)
        self.seed(seed)

    def seed(self, seed: int) -> None:
        self._generator.manual_seed(seed)

    def get_state(self) -> Tensor:
        """Return the generator's state as a byte tensor."""
        return self._generator.get_state()

    def set_state(self, state: Tensor) -> None:
        """Restore a generator state that `get_state` returned."""
        self._generator.set_state(state)

    def sample(self, probability: Tensor, place: UnitOffsets = ALL_UNITS) -> Tensor:
        if place == ALL_UNITS:
            return bernoulli(probability, self._generator)
        (rows, units), (before, after) = probability.shape, place
        uniform = probability.new_empty(rows, before + units + after).uniform_(generator=self._generator)
        return (uniform[:, before : before + units] < probability).to(probability.dtype)


class _SeedSequence:
    """Generator of successive random seeds. Its checkpointed state is the most recent seed."""

    def __init__(self, seed: int) -> None:
        self.seed(seed)

    def seed(self, seed: int) -> None:
        self._last = seed % 2**63

    def next(self) -> int:
        self.seed(self._last + _GOLDEN_GAMMA)
        return self._last

    def get_state(self) -> Tensor:
        return torch.tensor([self._last], device="cpu").view(torch.uint8)

    def set_state(self, state: Tensor) -> None:
        self._last = int(state.clone().view(torch.int64))


class ModuleNoise:
    """Per-worker RNG state for a module that draws from the global generators of torch, NumPy or Python.

    Torch's generators continue from one `activate` block to the next. NumPy's and Python's are seeded for each block,
    which is much cheaper than saving their states.
    """

    def __init__(self, device: torch.device, seed: int) -> None:
        self._device, self._generators = device, global_generators(device)
        self._seeds = _SeedSequence(seed)
        self.seed(seed)

    def seed(self, seed: int) -> None:
        """Restart all of this worker's RNG states from `seed`."""
        self._seeds.seed(seed)
        self._states: Sequence[Tensor] = [
            each.make_state(seed)
            if isinstance(each, DeviceGenerator)
            else torch.Generator(each.device).manual_seed(seed).get_state()
            for each in self._generators
        ]

    def streams(self) -> list[RandomStream]:
        """Return this worker's RNGs, for checkpointing.

        The first is torch's RNG, and the second generates the seeds for NumPy and Python.

        They are separate because older checkpoints hold only the first.
        """
        return [self, self._seeds]

    def get_state(self) -> Tensor:
        """Return the state of torch's generators, in bytes."""
        return torch.cat(list(self._states))

    def set_state(self, state: Tensor) -> None:
        """Restore the state of torch's generators."""
        self._states = [part.clone() for part in torch.split(state, [len(current) for current in self._states])]

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Temporarily replace the state of the global RNGs with this worker's RNG state."""
        with private_generators(self._seeds.next(), self._device):
            for generator, state in zip(self._generators, self._states, strict=True):
                generator.set_state(state)
            yield
            self._states = [generator.get_state() for generator in self._generators]
