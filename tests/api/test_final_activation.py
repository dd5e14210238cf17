"""Modules that return probabilities, because they end in a softmax or a sigmoid."""

import json

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import anabranch
from anabranch.cli.main import main

X = torch.randn(120, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X[:, :3].argmax(1)
ONE_HOT = F.one_hot(Y).double()
OPTIONS = {"epochs": 3, "batch_size": 20, "learning_rate": 0.3, "dtype": "float64", "progress": False}


class Ending(nn.Linear):
    def __init__(self, end=lambda _, z: z):
        torch.manual_seed(0)
        super().__init__(4, 3, dtype=torch.float64)
        self.end = end

    def forward(self, x):
        return self.end(self, super().forward(x))


ENDINGS = {
    "softmax": lambda _, z: z.softmax(1),
    "by hand": lambda _, z: z.exp() / z.exp().sum(1, keepdim=True),
    "only in evaluation": lambda self, z: z if self.training else z.softmax(-1),
    "in an output object": lambda _, z: {"logits": z.softmax(1)},
    "log_softmax": lambda _, z: z.log_softmax(1),
}


def fit(module, targets=Y, **options):
    return anabranch.fit(module, (X, targets), test=(X, targets), **OPTIONS | options)


def assert_same_result(result, expected):
    torch.testing.assert_close([*result.model.parameters()], [*expected.model.parameters()])
    assert result.losses == pytest.approx(expected.losses)
    assert result.test_error == expected.test_error


@pytest.mark.parametrize("name", ENDINGS)
def test_final_softmax_gives_the_result_of_logits(name):
    result, expected = fit(Ending(ENDINGS[name])), fit(Ending())
    assert_same_result(result, expected)
    np.testing.assert_allclose(result.predict_proba(X), expected.predict_proba(X))


@pytest.mark.parametrize(
    "options",
    [
        {"class_weight": {0: 3}},
        {"patience": 2, "keep": "best", "workers": 2},
        {"loss": nn.CrossEntropyLoss(torch.tensor([1.0, 2, 3])), "workers": 2, "strategy": "allreduce"},
        {"loss": lambda output, y: F.cross_entropy(output, y, label_smoothing=0.1)},
    ],
    ids=["class weights", "validation", "loss module", "loss function"],
)
def test_every_cross_entropy_takes_the_softmax_into_account(options):
    result, expected = fit(Ending(ENDINGS["softmax"]), **options), fit(Ending(), **options)
    assert_same_result(result, expected)
    assert result.test_loss == pytest.approx(expected.test_loss)


@pytest.mark.parametrize("loss", [nn.NLLLoss(), lambda p, y: F.nll_loss(p.log(), y)], ids=["skorch's", "with log"])
def test_likelihood_of_probabilities_is_the_cross_entropy(loss):
    result, expected = fit(Ending(ENDINGS["softmax"]), loss=loss), fit(Ending())
    assert_same_result(result, expected)
    np.testing.assert_allclose(result.predict_proba(X), expected.predict_proba(X))


def test_final_sigmoid_trains_on_the_binary_cross_entropy():
    result = fit(Ending(lambda _, z: z.sigmoid()))
    expected = fit(Ending(), loss=lambda z, y: 3 * F.binary_cross_entropy_with_logits(z, F.one_hot(y, 3).double()))
    assert_same_result(result, expected)
    np.testing.assert_allclose(result.predict_proba(X), F.normalize(result.model(X), p=1).detach())


@pytest.mark.parametrize("loss", [nn.BCEWithLogitsLoss(), nn.BCELoss()])
def test_binary_losses_apply_a_final_sigmoid_once(loss):
    expected = fit(Ending(), ONE_HOT, loss=nn.BCEWithLogitsLoss())
    assert_same_result(fit(Ending(lambda _, z: z.sigmoid()), ONE_HOT, loss=loss), expected)


def test_transform_leaves_out_the_output_layer_with_its_activation():
    module = nn.Sequential(nn.Linear(4, 7), nn.ReLU(), nn.Linear(7, 3), nn.Softmax(1))
    assert fit(module).predictor.transform(X).shape == (len(X), 7)


def test_stored_run_is_evaluated_and_predicts_with_its_own_probabilities(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    source = "from torch import nn\nplain = lambda: nn.Sequential(nn.Linear(64, 10))\n"
    (tmp_path / "final_nets.py").write_text(source + "soft = lambda: plain().append(nn.Softmax(1))\n")
    for name in ("plain", "soft"):
        assert not main(["train", "--model", f"final_nets:{name}", "--epochs", "2", "--out", name])
        assert not main(["evaluate", name, "--json", f"{name}.json", "--predictions", f"{name}.csv"])
        assert not main(["export", name])
        assert ("to probabilities [batch" in capsys.readouterr().out) == (name == "soft")
    losses = [json.loads((tmp_path / f"{name}.json").read_text())["loss"] for name in ("plain", "soft")]
    assert losses[1] == pytest.approx(losses[0], rel=1e-4)
    tables = [np.loadtxt(f"{name}.csv", delimiter=",", skiprows=1, usecols=2) for name in ("plain", "soft")]
    np.testing.assert_allclose(*tables, atol=1e-3)
    rows = np.eye(8).reshape(1, 64) * 16
    np.testing.assert_allclose(
        *(anabranch.Predictor.load(name).predict_proba(rows) for name in ("plain", "soft")), 1e-3
    )
