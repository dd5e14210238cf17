"""Default hyperparameters and initial weights for sigmoid units and for learned variances."""

import pytest
import torch
from torch import nn

import anabranch
from anabranch.models.convolutional.description import Convolutional
from anabranch.models.convolutional.network import build_cnn
from anabranch.seeding import generator
from anabranch.training.config.resolution import resolve_defaults
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import with_model_defaults


def resolve(model, examples=6400, variance=None, **options):
    return resolve_defaults(
        with_model_defaults(Config(), model).with_options(model=model, **options), examples, variance=variance
    )


@pytest.mark.parametrize(
    ("model", "options", "rate"),
    [
        ("mlp", {}, 0.1),
        ("mlp", {"activation": "tanh"}, 0.1),
        ("mlp", {"activation": "sigmoid"}, 0.4),
        ("mlp", {"activation": "sigmoid", "learning_rate": 0.1}, 0.1),
        ("cnn", {"activation": "sigmoid"}, 0.4),
        ("mlp", {"activation": "sigmoid", "strategy": "sampled-averaging"}, 0.1),
        ("cnn", {"activation": "sigmoid", "optimizer": "adamw"}, 0.004),
    ],
)
def test_default_learning_rate_depends_on_the_activation_function(model, options, rate):
    assert resolve(model, **options).training.learning_rate == rate


@pytest.mark.parametrize(
    ("optimizer", "examples", "rate"),
    [("sgd", 142, 0.2), ("adam", 160, 0.032), ("adamw", 60_000, 0.004), ("adagrad", 142, 0.08)],
)
def test_default_fine_tuning_rate_depends_on_optimizer_and_dataset_size(optimizer, examples, rate):
    assert resolve("dbn", examples, finetune_optimizer=optimizer).finetuning.finetune_learning_rate == rate


def test_sigmoid_and_tanh_cnns_give_the_same_outputs_at_initialization():
    description = Convolutional.parse("2x10x10-conv4@3-max2-local3@2-7-5")
    x = torch.rand(6, 200, generator=generator(0))
    sigmoid, tanh = (build_cnn(description, activation=name, generator=generator(1))(x) for name in ("sigmoid", "tanh"))
    torch.testing.assert_close(sigmoid, tanh, atol=1e-5, rtol=0)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"units": "gaussian"}, (0.01, 0.9, None)),
        ({"units": "learnt-gaussian"}, (0.01, 0.5, 100)),
        ({"units": "learnt-gaussian", "momentum": 0.9}, (0.002, 0.9, 100)),
    ],
)
def test_default_optimizer_settings_differ_for_gaussian_visible_units(options, expected):
    training = resolve("dbn", variance=1.0, **options).training
    assert (training.learning_rate, training.momentum, training.clip_norm) == expected


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"centred": True}, {"strategy": "downpour", "workers": 3}])
def test_learned_variances_do_not_explode(options):
    common = {"units": "learnt-gaussian", "finetune_epochs": 0, "epochs": 10, "progress": False}
    errors = anabranch.fit("dbn:64-100", "digits", **common, **options).errors
    assert max(errors[1:]) < errors[0]


@pytest.mark.parametrize(("hidden", "rate"), [(10, 0.008), (10_000, 0.001)])
def test_default_adam_learning_rate_depends_on_the_model_size(hidden, rate):
    x = torch.rand(200, 13, generator=torch.Generator().manual_seed(0))
    module = nn.Sequential(nn.Linear(13, hidden), nn.Linear(hidden, 3))
    trained = anabranch.fit(module, (x, x[:, :3].argmax(1)), optimizer="adam", epochs=1, progress=False)
    assert trained.epochs[0].learning_rate == rate
