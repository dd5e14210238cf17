"""Tests of `fit` with optimizer and scheduler functions, against loops written with torch alone."""

from copy import deepcopy
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector
from torch.optim import SGD, AdamW, lr_scheduler

import anabranch
from anabranch.cli.main import main
from anabranch.data import sharding
from anabranch.errors import CheckpointError, UsageError
from anabranch.optim.factories import ScaledOptimizer
from anabranch.strategies.registry.catalogue import CATALOGUE
from anabranch.training.user_optimizer import supports_user_optimizer

pytestmark = pytest.mark.slow

N, BATCH = 48, 6
X = torch.randn(N, 5, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
needs_muon = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this release of torch has no Muon")


def make_model():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 3))


class Unusual(nn.Module):
    """A model with a frozen layer, a tied weight, and a layer that gets no gradient."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(2)
        self.frozen, self.a, self.b, self.unused = (nn.Linear(5, 5) for _ in range(4))
        self.frozen.requires_grad_(False)
        self.b.weight = self.a.weight

    def forward(self, x):
        return self.b(self.a(self.frozen(x)).tanh())[:, :3]


def split_by_dimension(parameters):
    parameters = list(parameters)
    return [p for p in parameters if p.dim() == 2], [p for p in parameters if p.dim() != 2]


def muon(module):
    matrices, others = split_by_dimension(module.parameters())
    return torch.optim.Muon(matrices, lr=0.02), AdamW(others, lr=0.01)


def grouped(module):
    matrices, others = split_by_dimension(module.parameters())
    return [AdamW([{"params": matrices, "weight_decay": 0.3}, {"params": others, "lr": 0.05}], lr=0.01)]


def one_cycle(optimizer):
    return lr_scheduler.OneCycleLR(optimizer, max_lr=0.05, total_steps=40)


def halving(optimizer):
    return lr_scheduler.StepLR(optimizer, 3, 0.5)


def fit(model, **options):
    options = {"epochs": 2, "batch_size": BATCH, "progress": False, "scale": "none"} | options
    return anabranch.fit(model, (X, Y), test=(X, Y), **options)


def weights(model):
    return parameters_to_vector(model.parameters()).detach()


def iter_batches(rank, workers, epochs):
    members = sharding.shard(N, rank, workers, 0)
    for epoch in range(epochs):
        yield from (members[rows] for rows in sharding.epoch_batches(N, epoch, rank, workers, 0, BATCH))


def take_step(model, optimizers, rows, clip_norm=None):
    model.zero_grad()
    F.cross_entropy(model(X[rows]), Y[rows]).backward()
    if clip_norm:
        nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
    for optimizer in optimizers:
        optimizer.step()


@needs_muon
def test_diloco_with_muon_equals_a_hand_written_loop():
    model = make_model()
    replicas = [deepcopy(model) for _ in range(2)]
    optimizers, batches = [muon(each) for each in replicas], [list(iter_batches(rank, 2, 3)) for rank in range(2)]
    outer = SGD(model.parameters(), lr=0.7, momentum=0.6, nesterov=True)
    for start in range(0, 12, 3):
        for replica, inner, own in zip(replicas, optimizers, batches, strict=True):
            replica.load_state_dict(model.state_dict())
            for rows in own[start : start + 3]:
                take_step(replica, inner, rows)
        for p, *local in zip(model.parameters(), *(each.parameters() for each in replicas), strict=True):
            p.grad = sum(p - x for x in local).detach() / 2
        outer.step()
    strategy = anabranch.DiLoCo(every=3, outer_momentum=0.6)
    result = fit(make_model(), strategy=strategy, optimizer=muon, workers=2, epochs=3)
    torch.testing.assert_close(weights(result.model), weights(model), atol=1e-6, rtol=0)


@pytest.mark.sampled
@pytest.mark.parametrize("make", [make_model, Unusual])
@pytest.mark.parametrize(("workers", "clip_norm"), [(1, None), (2, 0.2)])
def test_allreduce_with_groups_and_a_scheduler_equals_torch(make, workers, clip_norm):
    model = make()
    optimizers = grouped(model)
    scheduler = one_cycle(optimizers[0])
    for rows in zip(*(iter_batches(rank, workers, 2) for rank in range(workers)), strict=True):
        take_step(model, optimizers, torch.cat(rows), clip_norm)
        scheduler.step()
    options = {"optimizer": grouped, "scheduler": one_cycle, "clip_norm": clip_norm}
    result = fit(make(), strategy="allreduce", workers=workers, **options)
    torch.testing.assert_close(weights(result.model), weights(model))


@pytest.mark.core
@pytest.mark.parametrize("scheduler", [one_cycle, halving])
def test_scheduler_with_a_named_optimizer_equals_torch(scheduler):
    model = make_model()
    optimizer = SGD(model.parameters(), lr=0.1)
    schedule = scheduler(optimizer)
    for rows in iter_batches(0, 1, 2):
        take_step(model, [optimizer], rows)
        schedule.step()
    result = fit(make_model(), learning_rate=0.1, momentum=0.0, scheduler=scheduler)
    torch.testing.assert_close(weights(result.model), weights(model))


@pytest.mark.sampled
@pytest.mark.parametrize("model", ["mlp:5-8-3", None])
@pytest.mark.parametrize(
    "options",
    [{"accumulate": 2}, {"schedule": "cosine", "warm_up": 1}, {"schedule": "linear", "warm_up_steps": 2}],
)
def test_function_equals_the_named_optimizer(model, options):
    run = partial(fit, workers=3, every=2, epochs=3, **options)
    named = run(model or make_model(), optimizer="adamw", learning_rate=0.01)
    own = run(model or make_model(), optimizer=lambda m: AdamW(m.parameters(), lr=0.01))
    torch.testing.assert_close(weights(own.model), weights(named.model))


def test_scale_applies_to_absolute_rates_of_a_scheduler():
    doubled = partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=40)
    scaled = fit(make_model(), optimizer=ScaledOptimizer(grouped, 2), scheduler=one_cycle)
    torch.testing.assert_close(
        weights(scaled.model), weights(fit(make_model(), optimizer=grouped, scheduler=doubled).model)
    )


@pytest.mark.parametrize("name", CATALOGUE)
def test_each_strategy_uses_the_function_or_rejects_it(name):
    run = partial(fit, strategy=name, workers=2, epochs=1)
    if not supports_user_optimizer(CATALOGUE[name]):
        with pytest.raises(UsageError, match="optimizer function"):
            run(make_model(), optimizer=grouped)
        return
    own = run(make_model(), optimizer=lambda m: SGD(m.parameters(), lr=0.03))
    torch.testing.assert_close(weights(own.model), weights(run(make_model(), learning_rate=0.03, momentum=0.0).model))


@dataclass(frozen=True)
class Independent:
    rule: anabranch.Rule = anabranch.Rule("adam", 0.5)  # noqa: RUF009
    asks_task: bool = True

    def run(self, task, comm):
        w = task.objective.weights
        optimizer = task.optimizer(self.rule, w) if self.asks_task else self.rule.build(w)
        for batches in task.epochs(comm):
            for batch in batches:
                yield task.step(task.objective.descend(batch, optimizer), batch)


def test_custom_strategy_gets_the_function_from_its_task():
    own = fit(make_model(), strategy=Independent(), optimizer=grouped)
    assert torch.equal(weights(own.model), weights(fit(make_model(), optimizer=grouped).model))
    with pytest.raises(UsageError, match="would ignore"):
        fit(make_model(), strategy=Independent(asks_task=False), optimizer=grouped)


class CrashError(Exception):
    pass


def crash(folder, **options):
    def on_epoch(epoch):
        if len(seen) == 2:
            raise CrashError
        seen.append(epoch)

    seen = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("anabranch.training.checkpoint.manager.CheckpointManager.is_due", lambda _: True)
        with pytest.raises(CrashError):
            fit(make_model(), out=folder, on_epoch=on_epoch, **options)


def outer_groups(parameters):
    return [torch.optim.NAdam(group, lr=0.02) for group in split_by_dimension(parameters) if group]


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"optimizer": muon, "scheduler": halving, "strategy": "allreduce"}, marks=needs_muon),
        {"optimizer": grouped, "schedule": "cosine", "warm_up": 1},
        {"optimizer": "sgd", "scheduler": one_cycle},
        {"optimizer": grouped, "strategy": anabranch.Averaging(every=3, outer_optimizer=outer_groups)},
        {"scheduler": halving, "strategy": anabranch.StreamingDiLoCo(every=3, outer_optimizer=outer_groups)},
    ],
)
def test_resumed_run_is_bitwise_identical(options, tmp_path):
    options = options | {"workers": 2, "epochs": 4}
    crash(tmp_path, **options)
    epochs = []
    resumed = fit(make_model(), out=tmp_path, resume=True, on_epoch=epochs.append, **options)
    assert len(epochs) == 2
    assert torch.equal(weights(resumed.model), weights(fit(make_model(), **options).model))


def plain_sgd(module):
    return SGD(module.parameters(), lr=0.1)


def test_stored_config_says_that_the_optimizer_is_a_function(tmp_path, capsys):
    fit(make_model(), out=tmp_path, epochs=1, optimizer=plain_sgd)
    assert 'optimizer = "python:function"' in (tmp_path / "config.toml").read_text()
    assert main(["train", "--config", str(tmp_path / "config.toml")]) == 2
    assert "python:function" in capsys.readouterr().err


def test_run_that_stored_a_name_for_its_optimizer_function_resumes(tmp_path):
    options = {"optimizer": plain_sgd, "epochs": 4}
    crash(tmp_path, **options)
    config = tmp_path / "config.toml"
    config.write_text(config.read_text().replace('"python:function"', '"sgd"'))
    epochs = []
    resumed = fit(make_model(), out=tmp_path, resume=True, on_epoch=epochs.append, **options)
    assert len(epochs) == 2
    assert torch.equal(weights(resumed.model), weights(fit(make_model(), **options).model))


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ({"optimizer": plain_sgd}, {}, "saved with SGD"),
        ({"learning_rate": 0.1, "momentum": 0.0}, {"optimizer": plain_sgd}, "saved with a named optimizer"),
        ({"optimizer": plain_sgd}, {"optimizer": lambda m: SGD(m.parameters(), 0.1, 0.5)}, "momentum=0"),
        ({"scheduler": halving}, {}, "has a named optimizer and no scheduler"),
        ({"scheduler": halving}, {"scheduler": lambda o: lr_scheduler.StepLR(o, 2)}, "The scheduler gives"),
    ],
)
def test_resume_with_other_functions_is_rejected(first, second, message, tmp_path):
    crash(tmp_path, epochs=4, **first)
    with pytest.raises(CheckpointError, match=message):
        fit(make_model(), out=tmp_path, resume=True, epochs=4, **second)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"optimizer": grouped, "learning_rate": 0.1}, "learning_rate cannot"),
        ({"optimizer": grouped, "strategy": anabranch.DiLoCo(anabranch.Rule("adam"))}, "rule.name cannot"),
        ({"scheduler": halving, "schedule": "cosine"}, "schedule cannot"),
        ({"scheduler": "cosine"}, "must be a function"),
        ({"optimizer": AdamW}, "got the class AdamW"),
        ({"optimizer": plain_sgd(nn.Linear(1, 1))}, "a name or a function"),
        ({"optimizer": lambda _: None}, "returned NoneType"),
        ({"optimizer": lambda m: AdamW(m[0].parameters())}, "leaves out trainable parameters: 2.weight, 2.bias"),
        ({"optimizer": lambda _: plain_sgd(make_model())}, "does not belong"),
        ({"optimizer": lambda m: [plain_sgd(m), plain_sgd(m[0])]}, "0.weight twice"),
        ({"optimizer": lambda m: torch.optim.LBFGS(m.parameters())}, "closure"),
        ({"scheduler": lr_scheduler.ReduceLROnPlateau}, "needs a metric"),
        ({"optimizer": grouped, "model_parallel": 2}, "full model"),
        ({"optimizer": grouped, "strategy": anabranch.SampledAveraging()}, "sampled-averaging does not"),
        ({"scheduler": halving, "strategy": anabranch.Downpour()}, "downpour does not"),
        ({"strategy": anabranch.Elastic(anabranch.Rule(warm_up_steps=2))}, "schedule in steps"),
    ],
)
def test_mistake_is_rejected_before_training(options, message, tmp_path):
    with pytest.raises(UsageError, match=message):
        fit(make_model(), out=tmp_path / "run", **options)
    assert not (tmp_path / "run").exists()
