"""Random sampling that is keyed by the index of each example."""

import math

import torch

from anabranch.kernels import sample_per_example
from anabranch.kernels.noise import _words


def test_random_integers_match_splitmix64_reference_values() -> None:
    """The expected values come from the published implementation, with seed 1234567."""
    known = [6457827717110365317, 3203168211198807973, 9817491932198370423, 4593380528125082431]
    actual = _words(torch.tensor([0, 1]).numpy(), 8, seed=1234567)  # a row takes two outputs
    assert [int.from_bytes(part.tobytes(), "little") for part in actual.reshape(4, 4)] == known


def test_sampled_states_depend_on_example_index_not_batch_position() -> None:
    p = torch.rand(50, 7, generator=torch.Generator().manual_seed(0))
    indices = torch.arange(1000, 1050)
    all_states = sample_per_example(p, indices, seed=3)
    some = torch.tensor([40, 2, 17])
    assert torch.equal(sample_per_example(p[some], indices[some], seed=3), all_states[some])
    assert not torch.equal(sample_per_example(p, indices, seed=4), all_states)
    assert not torch.equal(sample_per_example(p, indices + 50, seed=3), all_states)


def test_sampled_states_are_binary_with_the_expected_frequency() -> None:
    for p in (0.0, 0.1, 0.8, 1.0):
        states = sample_per_example(torch.full((4000, 50), p, dtype=torch.float64), torch.arange(4000), seed=1)
        assert bool(((states == 0) | (states == 1)).all())
        assert abs(float(states.mean()) - p) <= 5 * math.sqrt(p * (1 - p) / states.numel())
