"""The logged gradient norm, checked against `clip_grad_norm_`."""

import copy
import math

import pytest
import torch
from torch import nn

import anabranch
from anabranch.api.report.records import bin_norms
from anabranch.training.callbacks.trackers import is_logged_step

GENERATOR = torch.Generator().manual_seed(0)
X, Y = torch.randn(48, 8, generator=GENERATOR), torch.randint(3, (48,), generator=GENERATOR)


class Steps(anabranch.Callback):
    def __init__(self):
        self.norms = []

    def on_step(self, task, step):
        self.norms.append(step.gradient_norm)


def build(width=16):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, width), nn.ELU(), nn.Linear(width, width), nn.ELU(), nn.Linear(width, 3))


def list_torch_norms(module, clip_norm=None):
    module, norms = copy.deepcopy(module), []
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(X), Y).backward()
        norms.append(float(nn.utils.clip_grad_norm_(module.parameters(), clip_norm or math.inf)))
        optimizer.step()
    return norms


def fit(module, workers=1, **options):
    sgd = {"optimizer": "sgd", "learning_rate": 0.1, "momentum": 0.0, "schedule": "constant", "epochs": 3}
    options = sgd | {"batch_size": len(X) // workers, "test": (X, Y), "scale": "none", "progress": False} | options
    return anabranch.fit(module, (X, Y), workers=workers, **options)


@pytest.mark.slow
@pytest.mark.parametrize("clip_norm", [None, 0.05])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"workers": 3, "strategy": "allreduce"},
        {"workers": 16, "strategy": "allreduce"},
        {"model_parallel": 2},
        {"model_parallel": 2, "parallelism": "pipeline"},
    ],
    ids=str,
)
def test_norm_equals_torchs_before_clipping(options, clip_norm):
    module, steps = build(), Steps()
    expected = list_torch_norms(module, clip_norm)
    fit(module, clip_norm=clip_norm, callbacks=[steps], **options)
    assert steps.norms == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
def test_norm_covers_all_slices_of_a_sharded_update(tmp_path, monkeypatch):
    from anabranch.optim.partition import Partition
    from anabranch.training.run_directory import read_record

    monkeypatch.setattr("anabranch.strategies.sync.sharded_update.prefers_slices", lambda _: True)
    calls, original = [], Partition.compute_norm_of_slices
    monkeypatch.setattr(Partition, "compute_norm_of_slices", lambda *args: calls.append(1) or original(*args))
    expected = list_torch_norms(module := build(256))
    fit(module, workers=3, strategy="allreduce", out=tmp_path)
    lines = [line for line in read_record(tmp_path / "steps.jsonl", steps=True) if line["kind"] == "step"]
    assert [line["gradient_norm"] for line in lines] == pytest.approx(expected, rel=1e-5)
    assert len(calls) == 3 * 3


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["signsgd", "demo", "diloco", "gossip"])
def test_norm_is_the_gradients_and_not_the_updates(strategy):
    module, steps = build(), Steps()
    expected = list_torch_norms(module)[0]
    options = {"epochs": 1, "batch_size": len(X), "test": (X, Y), "scale": "none", "progress": False}
    anabranch.fit(module, (X, Y), strategy=strategy, callbacks=[steps], **options)
    assert steps.norms == pytest.approx([expected], rel=1e-5)


@pytest.mark.slow
def test_built_in_model_has_a_norm_only_with_clipping():
    fit("mlp:8-4-3", callbacks=[plain := Steps()])
    fit("mlp:8-4-3", callbacks=[clipped := Steps()], clip_norm=1.0)
    assert plain.norms == [None] * 3
    assert [norm > 0 for norm in clipped.norms] == [True] * 3


def test_trackers_get_fewer_steps_as_a_run_gets_longer():
    assert sum(map(is_logged_step, range(1, 100_001))) == 100 + 990 + 900


def test_report_keeps_spikes_and_skips_steps_without_a_norm():
    norms = [math.nan] * 500 + [1.0] * 499 + [50.0]
    assert bin_norms(norms) == [*((end, 1.0) for end in range(510, 1000, 10)), (1000, 50.0)]
