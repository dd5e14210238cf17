"""Activation checkpointing by block saves memory and changes no result."""

import copy

import pytest
import torch
from torch import nn

import anabranch
from anabranch.models.blocks import find_blocks, recomputing


def make_blocks():
    def make_block():
        return nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.3), nn.Linear(64, 8))

    return nn.Sequential(*(make_block() for _ in range(4)))


def make_layers():
    hidden = [layer for _ in range(12) for layer in (nn.Linear(8, 8), nn.ELU(inplace=True), nn.Dropout(0.1))]
    return nn.Sequential(*hidden, nn.Linear(8, 8))


def run_step(model):
    """Return the gradients and buffers after a step, and the bytes that its forward pass kept."""
    saved = []
    torch.manual_seed(0)
    with torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x.nbytes) or x, lambda x: x):
        loss = model(torch.randn(256, 8)).square().mean()
    loss.backward()
    return [*(p.grad for p in model.parameters()), *model.buffers()], sum(saved)


@pytest.mark.slow
@pytest.mark.parametrize("make", [make_blocks, make_layers])
def test_recomputation_keeps_less_and_gives_the_same_bits(make):
    plain = make()
    model = copy.deepcopy(plain)
    expected, all_bytes = run_step(plain)
    with recomputing(model) as has_effect:
        found, kept_bytes = run_step(model)
    assert has_effect
    assert kept_bytes < all_bytes / 4
    assert all(map(torch.equal, found, expected))
    assert not any("forward" in vars(part) for part in model.modules())


def test_blocks_are_the_entries_of_the_outermost_containers():
    model = nn.Transformer(8, 2, 2, 1, 8, batch_first=True)
    assert find_blocks(model) == [*model.encoder.layers, *model.decoder.layers]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3, 16])
@pytest.mark.parametrize("model", ["mlp:64-16-16-10", "cnn"])
def test_fit_recomputes_without_model_parallelism(model, workers):
    options = {"workers": workers, "epochs": 1, "dtype": "float64", "progress": False}
    plain, recomputed = (anabranch.fit(model, "digits", recompute=each, **options) for each in (False, True))
    torch.testing.assert_close(recomputed.model.state_dict(), plain.model.state_dict())


@pytest.mark.slow
def test_model_without_blocks_gets_a_notice():
    with pytest.warns(UserWarning, match="recompute has no effect"):
        anabranch.fit(nn.Linear(64, 10), "digits", recompute=True, epochs=1, progress=False)
