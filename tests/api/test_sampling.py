"""Tests of sampling, on an RBM that is small enough to compute its distribution exactly."""

import itertools

import pytest
import torch
from torch import Tensor

from anabranch.api.sampling import learn_label_weights, sample
from anabranch.errors import UsageError
from anabranch.models import DBN, RBM
from anabranch.seeding import generator

STATES = torch.tensor(list(itertools.product((0.0, 1.0), repeat=4)), dtype=torch.float64)
CLASSES = (  # each class mostly activates its own two units
    torch.tensor([[1, 1, 0, 0], [1, 0, 0, 0], [1, 1, 0, 1]], dtype=torch.float64),
    torch.tensor([[0, 0, 1, 1], [0, 1, 1, 1]], dtype=torch.float64),
)


def dbn(std: float = 1.5) -> DBN:
    return DBN([4, 3], std=std, generator=generator(5), dtype=torch.float64)


def shifted(rbm: RBM, shift: Tensor) -> RBM:
    """Return a copy of `rbm` with `shift`, the input from the label units, added to its hidden bias."""
    other = RBM(rbm.visible, rbm.hidden, dtype=torch.float64)
    other.load_state_dict(rbm.state_dict())
    other.hidden_bias.data += shift
    return other


def probabilities(rbm: RBM) -> Tensor:
    """Return p(v) for every visible state."""
    return torch.softmax(-rbm.free_energy(STATES), dim=0)


@pytest.mark.parametrize("shift", [0.0, 2.0])
def test_gibbs_samples_have_the_exact_mean_of_the_rbm(shift: float) -> None:
    stack, shifts = dbn(), torch.full((3000, 3), shift, dtype=torch.float64)
    samples = sample(stack, 1, 3000, steps=30, generator=generator(1), shift=shifts)
    expected = probabilities(shifted(stack.layers[0], shifts[0])) @ STATES
    assert torch.allclose(samples.mean(dim=0), expected, atol=0.03)


def test_dbn_samples_by_propagating_top_rbm_samples_down_to_the_visible_layer() -> None:
    stack = DBN([6, 5, 4], std=1.0, generator=generator(5))
    above = sample(DBN([5, 4], std=0.0), 1, 7, steps=1, generator=generator(1))
    assert torch.equal(above, torch.full((7, 5), 0.5))  # without weights
    samples = sample(stack, 2, 7, steps=3, generator=generator(1))
    assert samples.shape == (7, 6)
    alone = DBN([5, 4])
    alone.layers[0].load_state_dict(stack.layers[1].state_dict())
    middle = sample(alone, 1, 7, steps=3, generator=generator(1))
    assert torch.equal(samples, stack.layers[0].visible_mean(middle))


def test_samples_are_determined_by_the_seed() -> None:
    one, same, other = (sample(dbn(), 1, 4, steps=5, generator=generator(seed)) for seed in (1, 1, 2))
    assert torch.equal(one, same)
    assert not torch.equal(one, other)


@pytest.mark.slow
def test_label_conditioned_rbm_matches_mean_hidden_activations_of_each_class() -> None:
    """At a stationary point of log p(v | y), the mean of E[h | v, y] over the examples equals the model's E[h | y]."""
    rbm = dbn(0.5).layers[0]
    before = {name: tensor.clone() for name, tensor in rbm.state_dict().items()}
    u = learn_label_weights(rbm, CLASSES, generator(1), steps=4000)
    for shift, patterns in zip(u, CLASSES, strict=True):
        clamped = shifted(rbm, shift)
        data_mean, model_mean = clamped(patterns).mean(dim=0), probabilities(clamped) @ clamped(STATES)
        unconditional = probabilities(rbm) @ rbm(STATES)
        assert float((data_mean - model_mean).abs().max()) < 0.03
        assert float((clamped(patterns).mean(dim=0) - unconditional).abs().max()) > 0.1
    assert all(torch.equal(before[name], tensor) for name, tensor in rbm.state_dict().items())


def test_sampling_with_a_clamped_label_generates_that_class() -> None:
    stack = dbn(0.0)
    weight = torch.tensor([[6.0, 0, -6, 0], [-6, 0, 6, 0], [0, 0, 0, 0]], dtype=torch.float64)
    stack.layers[0].weight.data.copy_(weight)
    u = learn_label_weights(stack.layers[0], CLASSES, generator(1))
    shift = u.repeat_interleave(50, dim=0)
    samples = sample(stack, 1, 100, steps=100, generator=generator(2), shift=shift)
    assert (samples[:50, 0] > samples[:50, 2]).double().mean() > 0.9
    assert (samples[50:, 0] < samples[50:, 2]).double().mean() > 0.9


def test_sampling_reports_its_steps_to_the_progress_callback() -> None:
    seen: list[int] = []

    def record_progress(steps: range) -> range:
        seen.append(len(steps))
        return steps

    sample(dbn(), 1, 2, steps=3, generator=generator(1), progress=record_progress)
    learn_label_weights(dbn().layers[0], CLASSES, generator(1), steps=4, progress=record_progress)
    assert seen == [3, 4]


def test_gaussian_rbm_with_zero_weights_samples_its_visible_bias() -> None:
    stack = DBN([3, 2], units="gaussian", std=0.0)
    stack.layers[0].visible_bias.data.copy_(torch.tensor([1.0, 2.0, 3.0]))
    assert sample(stack, 1, 2, steps=2, generator=generator(1)).tolist() == [[1, 2, 3]] * 2


def test_tempering_rejects_a_shift_that_it_would_ignore() -> None:
    with pytest.raises(UsageError, match="cannot be combined with shift"):
        sample(DBN([5, 4]), 1, 2, steps=1, generator=generator(1), shift=torch.ones(2, 4), temperatures=2)
