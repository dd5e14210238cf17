"""`products` from the option to the weights."""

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
from anabranch.training.config.tables import stored_config
from anabranch.types import Batch

X = torch.rand(120, 300, generator=torch.Generator().manual_seed(0))
Y = torch.arange(120) % 3


def weights(model, **options):
    fitted = anabranch.fit(model, (X, Y), epochs=1, progress=False, **options)
    return nn.utils.parameters_to_vector(fitted.model.parameters())


@pytest.mark.slow
@pytest.mark.parametrize("units", ["relu", "tanh", "sigmoid"])
def test_fused_passes_give_the_gradient_of_autograd(units):
    network, batch = nn.Sequential(nn.Flatten(), *mlp([300, 70, 9, 3], activation=units)), Batch(X.view(-1, 10, 30), Y)
    with using_matmul_backend("tiled"):
        fused = back_propagation(copy.deepcopy(network))
    assert isinstance(fused, FusedBackPropagation)
    torch.testing.assert_close(fused.gradient(batch), BackPropagation(network).gradient(batch), atol=1e-6, rtol=1e-5)


def test_dropout_of_rectified_units_is_that_of_its_mask():
    network = mlp([300, 70, 3], dropout=0.25)
    _, gradient, (_, top) = FusedBackPropagation(copy.deepcopy(network)).gradient_and_factors(Batch(X, Y))
    hidden, kept = network[:2](X), top.below > 0
    assert float(kept.sum() / (hidden > 0).sum()) == pytest.approx(0.75, abs=0.04)
    nn.functional.cross_entropy(network[3](hidden * kept / 0.75), Y).backward()
    torch.testing.assert_close(gradient, torch.cat([p.grad.flatten() for p in network.parameters()]))


def test_what_the_passes_cannot_follow_stays_with_autograd():
    switched_off, mixed = mlp([4, 4, 2], dropout=0.5), mlp([4, 4, 4, 2])
    switched_off[2].eval()
    mixed[1] = nn.Tanh()
    with using_matmul_backend("tiled"):
        for network in (switched_off, mixed, mlp([4, 4, 2], activation="tanh", dropout=0.5)):
            assert isinstance(back_propagation(network), BackPropagation)


@pytest.mark.parametrize("options", [{}, {"centred": True, "persistent": True}])
def test_an_rbm_differs_by_rounding_alone(options):
    ours, plain = (weights("dbn:300-8", products=name, finetune_epochs=0, **options) for name in ("tiled", "plain"))
    torch.testing.assert_close(ours, plain)


@pytest.mark.processes
def test_a_run_records_its_trial_and_keeps_it_when_it_is_resumed(tmp_path, monkeypatch):
    small = weights("mlp:300-8-3", workers=2)
    assert torch.equal(small, weights("mlp:300-8-3", workers=2, products="plain"))
    monkeypatch.setattr(device, "MIN_WORK_TO_TUNE", 0)
    for found in ("tiled", "torch"):
        monkeypatch.setattr(device, "select_backends", lambda *_, found=found: found)
        large = weights("mlp:300-8-3", workers=2, out=tmp_path, resume=True)
        assert stored_config(tmp_path / "config.toml")["products"] == "tiled"
    assert torch.equal(large, weights("mlp:300-8-3", workers=2, products="tiled"))
    assert not torch.equal(large, small)


def test_simulated_workers_of_an_estimator_take_them():
    ours, plain = (
        anabranch.MLPClassifier((8,), max_iter=1, workers=2, random_state=0, products=name).fit(X, Y).coefs_[0]
        for name in ("tiled", "plain")
    )
    assert 0 < abs(ours - plain).max() < 1e-4


def test_it_is_said_where_they_do_not_act():
    with pytest.warns(UserWarning, match="torch multiplies here"):
        weights(nn.Linear(300, 3), products="tiled")


def test_the_update_of_all_layers_is_that_of_torch():
    options = {"strategy": "allreduce", "workers": 2, "momentum": 0.9, "clip_norm": 0.1}
    torch.testing.assert_close(*(weights("mlp:300-8-3", products=name, **options) for name in ("tiled", "plain")))
