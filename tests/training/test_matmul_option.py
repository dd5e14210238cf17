"""Effect of the `matmul` option on gradients and trained weights."""

import copy

import pytest
import torch
from torch import nn

import anabranch
from anabranch.kernels.products import using_matmul_backend
from anabranch.models import mlp
from anabranch.objectives import BackPropagation, back_propagation
from anabranch.objectives.feedforward import FusedBackPropagation
from anabranch.training import device
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import read_toml
from anabranch.types import Batch

X = torch.rand(120, 300, generator=torch.Generator().manual_seed(0))
Y = torch.arange(120) % 3


def weights(model, **options):
    fitted = anabranch.fit(model, (X, Y), epochs=1, progress=False, **options)
    return nn.utils.parameters_to_vector(fitted.model.parameters())


@pytest.mark.slow
@pytest.mark.parametrize("units", ["relu", "tanh", "sigmoid"])
def test_fused_backprop_gradient_matches_autograd(units):
    network, batch = nn.Sequential(nn.Flatten(), *mlp([300, 70, 9, 3], activation=units)), Batch(X.view(-1, 10, 30), Y)
    with using_matmul_backend("tiled"):
        fused = back_propagation(copy.deepcopy(network))
    assert isinstance(fused, FusedBackPropagation)
    torch.testing.assert_close(fused.gradient(batch), BackPropagation(network).gradient(batch), atol=1e-6, rtol=1e-5)


def test_fused_dropout_gradient_matches_autograd_with_the_same_mask():
    network = mlp([300, 70, 3], dropout=0.25)
    _, gradient, (_, top) = FusedBackPropagation(copy.deepcopy(network)).gradient_and_factors(Batch(X, Y))
    hidden, mask = network[:2](X), top.below > 0
    assert float(mask.sum() / (hidden > 0).sum()) == pytest.approx(0.75, abs=0.04)
    nn.functional.cross_entropy(network[3](hidden * mask / 0.75), Y).backward()
    torch.testing.assert_close(gradient, torch.cat([p.grad.flatten() for p in network.parameters()]))


def test_networks_that_fused_backprop_cannot_handle_fall_back_to_autograd():
    switched_off, mixed = mlp([4, 4, 2], dropout=0.5), mlp([4, 4, 4, 2])
    switched_off[2].eval()
    mixed[1] = nn.Tanh()
    with using_matmul_backend("tiled"):
        for network in (switched_off, mixed, mlp([4, 4, 2], activation="tanh", dropout=0.5)):
            assert isinstance(back_propagation(network), BackPropagation)


@pytest.mark.parametrize("options", [{}, {"centred": True, "persistent": True}])
def test_rbm_weights_match_between_tiled_and_plain_matmul(options):
    tiled, plain = (weights("dbn:300-8", matmul=name, finetune_epochs=0, **options) for name in ("tiled", "plain"))
    torch.testing.assert_close(tiled, plain)


@pytest.mark.processes
def test_autotuned_matmul_backend_is_stored_and_reused_on_resume(tmp_path, monkeypatch):
    small = weights("mlp:300-8-3", workers=2)
    assert torch.equal(small, weights("mlp:300-8-3", workers=2, matmul="plain"))
    monkeypatch.setattr(device, "MIN_WORK_TO_TUNE", 0)
    for fastest in ("tiled", "torch"):
        monkeypatch.setattr(device, "select_backends", lambda *_, fastest=fastest: fastest)
        large = weights("mlp:300-8-3", workers=2, out=tmp_path, resume=True)
        assert read_toml(tmp_path / "config.toml", Config())["matmul"] == "tiled"
    assert torch.equal(large, weights("mlp:300-8-3", workers=2, matmul="tiled"))
    assert not torch.equal(large, small)


def test_estimator_passes_matmul_option_to_simulated_workers():
    tiled, plain = (
        anabranch.MLPClassifier((8,), max_iter=1, workers=2, random_state=0, matmul=name).fit(X, Y).coefs_[0]
        for name in ("tiled", "plain")
    )
    assert 0 < abs(tiled - plain).max() < 1e-4


def test_tiled_matmul_warns_for_a_custom_module():
    with pytest.warns(UserWarning, match="matmul backend tiled applies only to"):
        weights(nn.Linear(300, 3), matmul="tiled")


def test_tiled_and_plain_matmul_give_the_same_weights_in_allreduce_training():
    options = {"strategy": "allreduce", "workers": 2, "momentum": 0.9, "clip_norm": 0.1}
    torch.testing.assert_close(*(weights("mlp:300-8-3", matmul=name, **options) for name in ("tiled", "plain")))
