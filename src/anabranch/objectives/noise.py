"""Where an objective's chance comes from: on the CPU our own words, on another device what torch draws there."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import torch
from torch import Tensor

from anabranch.kernels import Noise, threshold_states
from anabranch.kernels.noise import ALL, Place
from anabranch.models.rbm import bernoulli
from anabranch.objectives.base import Seeded
from anabranch.seeding import global_generators


class States(Seeded, Protocol):
    """An explicit stream of chance, which decides binary states."""

    def drawn(self, probability: Tensor, place: Place = ALL) -> Tensor:
        """Binary states of `probability` [rows, units], in its dtype; of a layer with units before and after these."""
        ...


class OwnStates(Noise):
    """Those of our kernels, to the bit."""

    def drawn(self, probability: Tensor, place: Place = ALL) -> Tensor:
        """See `States.drawn`."""
        return threshold_states(probability, self, place)


class TorchStates:
    """Those of a generator on `device`: nothing is copied there, and nobody waits."""

    def __init__(self, device: torch.device, seed: int = 0) -> None:
        self._generator = torch.Generator(device)
        self.seed(seed)

    def seed(self, seed: int) -> None:
        """See `States.seed`."""
        self._generator.manual_seed(seed)

    def get_state(self) -> Tensor:
        """Where the stream stands, in bytes."""
        return self._generator.get_state()

    def set_state(self, state: Tensor) -> None:
        """Go on from there."""
        self._generator.set_state(state)

    def drawn(self, probability: Tensor, place: Place = ALL) -> Tensor:
        """See `States.drawn`."""
        if place == ALL:
            return bernoulli(probability, self._generator)
        (rows, units), (before, after) = probability.shape, place
        chance = probability.new_empty(rows, before + units + after).uniform_(generator=self._generator)
        return (chance[:, before : before + units] < probability).to(probability.dtype)


class ModuleNoise:
    """A stream of its own for a module, which draws from torch's global generators: the CPU's, and its device's."""

    def __init__(self, device: torch.device, seed: int) -> None:
        self._generators = global_generators(device)
        self.seed(seed)

    def seed(self, seed: int) -> None:
        """Start the stream of `seed`."""
        self._states: Sequence[Tensor] = [
            torch.Generator(own.device).manual_seed(seed).get_state() for own in self._generators
        ]

    def get_state(self) -> Tensor:
        """Where the stream stands, in bytes."""
        return torch.cat(list(self._states))

    def set_state(self, state: Tensor) -> None:
        """Go on from there."""
        self._states = [part.clone() for part in torch.split(state, [len(own) for own in self._states])]

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Have the global generators go on with this stream, and then as if nothing had been drawn."""
        others = self._exchange(self._states)
        try:
            yield
            self._states = [own.get_state() for own in self._generators]
        finally:
            self._exchange(others)

    def _exchange(self, states: Sequence[Tensor]) -> list[Tensor]:
        before = [own.get_state() for own in self._generators]
        for own, state in zip(self._generators, states, strict=True):
            own.set_state(state)
        return before
