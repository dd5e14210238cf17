"""Precision and random noise of the objectives."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from anabranch.kernels import Noise, threshold_states
from anabranch.kernels.noise import ALL, Place
from anabranch.kernels.products import PLAIN, using
from anabranch.models.rbm import bernoulli
from anabranch.objectives.base import Precision, Seeded, Stream, pattern_dtype, weight_dtype
from anabranch.seeding import global_generators, private_generators
from anabranch.utils.torch_modes import allowing_tf32

_DEVICE = torch.device("cpu")


@dataclass(frozen=True)
class Numerics:
    """What follows from the precision, as one value.

    Attributes:
        precision: of the arithmetic.
        device: of the weights, and of all that meets them.
        products: the ways to multiply on the CPU.
    """

    precision: Precision = "float32"
    device: torch.device = _DEVICE
    products: str = PLAIN

    @property
    def weights(self) -> torch.dtype:
        """Of weights and gradients, and of what a network is given."""
        return weight_dtype(self.precision)

    @property
    def patterns(self) -> torch.dtype:
        """In which an RBM's patterns are kept."""
        return pattern_dtype(self.precision)

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Have the CPU multiply by `products`; a GPU in float32 as it is, or with rounded factors under tf32.

        Left alone torch rounds those of convolutions.
        """
        if self.device.type != "cuda":
            with using(self.products):
                yield
            return
        with allowing_tf32(self.precision == "tf32"):
            yield


FLOAT32 = Numerics()


# Where an objective's chance comes from: on the CPU our own words, on another device what torch draws there.


_GOLDEN_GAMMA = 0x9E3779B97F4A7C15  # the increment of SplitMix64


class States(Seeded, Protocol):
    """An explicit stream of chance, which decides binary states."""

    def drawn(self, probability: Tensor, place: Place = ALL) -> Tensor:
        """Binary states of `probability` [rows, units], in its dtype; of a layer with units before and after these."""
        ...


class OwnStates(Noise):
    """Those of our kernels, to the bit."""

    def drawn(self, probability: Tensor, place: Place = ALL) -> Tensor:
        return threshold_states(probability, self, place)


class TorchStates:
    """Those of a generator on `device`: nothing is copied there, and nobody waits."""

    def __init__(self, device: torch.device, seed: int = 0) -> None:
        self._generator = torch.Generator(device)
        self.seed(seed)

    def seed(self, seed: int) -> None:
        self._generator.manual_seed(seed)

    def get_state(self) -> Tensor:
        """Where the stream stands, in bytes."""
        return self._generator.get_state()

    def set_state(self, state: Tensor) -> None:
        """Go on from there."""
        self._generator.set_state(state)

    def drawn(self, probability: Tensor, place: Place = ALL) -> Tensor:
        if place == ALL:
            return bernoulli(probability, self._generator)
        (rows, units), (before, after) = probability.shape, place
        chance = probability.new_empty(rows, before + units + after).uniform_(generator=self._generator)
        return (chance[:, before : before + units] < probability).to(probability.dtype)


class _SeedSequence:
    """A stream of seeds, whose state is the last seed."""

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
    """One worker's random numbers for a module that draws from the global generators of torch, NumPy or Python.

    Torch's generators continue from one `in_force` block to the next. NumPy's and Python's are seeded for each block,
    which is much cheaper than saving their states.
    """

    def __init__(self, device: torch.device, seed: int) -> None:
        self._device, self._generators = device, global_generators(device)
        self._seeds = _SeedSequence(seed)
        self.seed(seed)

    def seed(self, seed: int) -> None:
        """Start the stream of `seed`."""
        self._seeds.seed(seed)
        self._states: Sequence[Tensor] = [
            torch.Generator(own.device).manual_seed(seed).get_state() for own in self._generators
        ]

    def streams(self) -> list[Stream]:
        """Return the streams that a checkpoint must hold: torch's, then the seeds for NumPy and Python.

        They are separate because older checkpoints hold only the first.
        """
        return [self, self._seeds]

    def get_state(self) -> Tensor:
        """Return the state of torch's generators, in bytes."""
        return torch.cat(list(self._states))

    def set_state(self, state: Tensor) -> None:
        """Restore the state of torch's generators."""
        self._states = [part.clone() for part in torch.split(state, [len(own) for own in self._states])]

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Make the global generators draw from this stream for a block, and restore them afterwards."""
        with private_generators(self._seeds.next(), self._device):
            for generator, state in zip(self._generators, self._states, strict=True):
                generator.set_state(state)
            yield
            self._states = [own.get_state() for own in self._generators]
