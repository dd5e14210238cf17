"""Noise by the number of an example."""

import math

import torch

from anabranch.kernels import sample_per_example
from anabranch.kernels.noise import _words


def test_words_are_those_of_splitmix64() -> None:
    """The outputs of the generator for seed 1234567, as its published code gives them."""
    known = [6457827717110365317, 3203168211198807973, 9817491932198370423, 4593380528125082431]
    found = _words(torch.tensor([0, 1]).numpy(), 8, seed=1234567)  # a row takes two outputs
    assert [int.from_bytes(part.tobytes(), "little") for part in found.reshape(4, 4)] == known


def test_an_example_has_its_states_wherever_it_stands() -> None:
    p = torch.rand(50, 7, generator=torch.Generator().manual_seed(0))
    numbers = torch.arange(1000, 1050)
    whole = sample_per_example(p, numbers, seed=3)
    some = torch.tensor([40, 2, 17])
    assert torch.equal(sample_per_example(p[some], numbers[some], seed=3), whole[some])
    assert not torch.equal(sample_per_example(p, numbers, seed=4), whole)
    assert not torch.equal(sample_per_example(p, numbers + 50, seed=3), whole)


def test_states_are_binary_and_as_frequent_as_their_probability() -> None:
    for p in (0.0, 0.1, 0.8, 1.0):
        states = sample_per_example(torch.full((4000, 50), p, dtype=torch.float64), torch.arange(4000), seed=1)
        assert bool(((states == 0) | (states == 1)).all())
        assert abs(float(states.mean()) - p) <= 5 * math.sqrt(p * (1 - p) / states.numel())
