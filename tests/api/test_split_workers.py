"""`split_batches` for the workers of one launcher, and for sites under allreduce."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest
import torch
from site_threads import Coordinator, flatten, wait_until
from time_limits import scale_timeout
from torch import nn

import anabranch
from anabranch.errors import UsageError
from anabranch.simulation.cluster import Straggling, customize_cluster

NOISE = torch.randn(203, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
DATA = NOISE[:, :4], NOISE[:, 4:] + NOISE[:, :1]
RECIPE = {"optimizer": "adamw", "learning_rate": 0.01, "batch_size": 24, "max_steps": 40, "dtype": "float64"}


def fit(data=DATA, **options):
    model = nn.Linear(4, 1, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return anabranch.fit(model, data, loss=nn.MSELoss(), test=DATA, progress=False, **RECIPE | options)


def assert_same_model(one, other):
    torch.testing.assert_close(flatten(one.model), flatten(other.model), rtol=0, atol=1e-9)


@pytest.mark.parametrize(
    "options",
    [
        {"workers": 3},
        {"workers": 24},
        {"workers": 5, "batch_size": 4, "accumulate": 6, "data": (DATA[0][:192], DATA[1][:192])},
        {"workers": 5, "strategy": "averaging --every 1", "optimizer": "sgd", "momentum": 0},
    ],
    ids=["allreduce", "one example each", "accumulation", "averaging"],
)
@pytest.mark.filterwarnings("ignore:.*are copies of training examples")
def test_workers_give_the_result_of_one(options):
    several, one = fit(split_batches=True, **options), fit(**options | {"workers": 1})
    assert_same_model(several, one)
    assert several.summary["examples"] == one.summary["examples"]
    assert several.losses == pytest.approx(one.losses)


def test_default_recipe_is_that_of_one_worker():
    options = {"epochs": 1, "progress": False, "dtype": "float64"}
    one, four = (anabranch.fit("mlp:64-8-10", "digits", workers=n, split_batches=True, **options) for n in (1, 4))
    assert_same_model(one, four)


@pytest.mark.filterwarnings("error:Each of", "ignore:.*no better than guessing")
@pytest.mark.parametrize("model", ["mlp:64-8-10", "dbn:64-8"])
def test_batch_may_exceed_the_examples_per_worker(model):
    options = {"epochs": 1, "batch_size": 400, "learning_rate": 0.1, "progress": False, "dtype": "float64"}
    one, many = (anabranch.fit(model, "digits", workers=n, split_batches=True, **options) for n in (1, 16))
    assert many.summary["examples"] == one.summary["examples"]
    if model.startswith("mlp"):  # The workers of an RBM sample with noise of their own.
        assert_same_model(one, many)


def test_too_small_batch_for_fine_tuning_is_refused_before_pretraining(tmp_path):
    with pytest.raises(UsageError, match=r"too small for 150 parts.*finetune.batch.size"):
        anabranch.fit("dbn:64-8", "digits", workers=150, split_batches=True, batch_size=300, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_slow_worker_gets_a_smaller_share_and_changes_no_result():
    class Examples(anabranch.Callback):
        def on_step(self, _, step):
            self.last = step.examples

    examples = Examples()
    options = {"epochs": 2, "batch_size": 256, "progress": False, "dtype": "float64", "learning_rate": 0.05}
    cluster = replace(
        customize_cluster("ethernet-10g", nodes=2), stragglers=(Straggling("slow-node", 3.0, nodes=(1,)),)
    )
    split = anabranch.fit(
        "mlp:64-2000-10", "digits", workers=2, split_batches=True, cluster=cluster, callbacks=examples, **options
    )
    assert 150 < examples.last < 200
    assert_same_model(split, anabranch.fit("mlp:64-2000-10", "digits", **options))


def test_local_steps_get_the_rate_factor_and_resume_with_the_same_bits(tmp_path):
    options = {"workers": 2, "split_batches": True, "strategy": "averaging --every 2", "learning_rate": 0.1}
    figures = []

    class Figures(anabranch.Callback):
        def on_epoch(self, epoch):
            figures.append(epoch.figures["rate factor"])

    whole = fit(callbacks=Figures(), **options)
    assert 1.1 < figures[-1] <= 2**0.5
    fit(out=tmp_path, **options | {"max_steps": 18})
    assert torch.equal(flatten(fit(out=tmp_path, resume=True, **options).model), flatten(whole.model))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"strategy": "diloco"}, "only with allreduce or averaging"),
        ({"strategy": "allreduce --overlap"}, "cannot be combined with overlap"),
        ({"workers": 30}, "too small for 30 parts"),
    ],
)
def test_what_cannot_be_split_is_refused(options, message):
    with pytest.raises(UsageError, match=message):
        fit(split_batches=True, **{"workers": 2} | options)


def fit_site(address, name, **options):
    return fit(join=address, site=name, strategy="allreduce", split_batches=True, **options)


@pytest.mark.slow
def test_sites_under_allreduce_give_the_result_of_one():
    earlier, coordinator = Coordinator(), Coordinator()
    alone = fit_site(earlier.address, "a", min_sites=1)
    code = f"import runpy; runpy.run_path({__file__!r})['fit_site']({coordinator.address!r}, 'a', min_sites=2)"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen([sys.executable, "-c", code], env=environment) as first, coordinator.watch() as hub:
        wait_until(lambda: (hub.job and hub.job.members) or first.poll() is not None)
        second = fit_site(coordinator.address, "b", min_sites=2, batch_size=5)
        assert first.wait(scale_timeout(60)) == 0
    assert_same_model(second, alone)
