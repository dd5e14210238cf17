"""What is done to gradients and rates before an update: each as a plain loop of torch does it, bit for bit."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim import lr_scheduler

sys.path.insert(0, str(Path(__file__).parent.parent / "cli"))

from cli_helpers import summary, train, write_data

import anabranch
from anabranch.data import load
from anabranch.errors import UsageError
from anabranch.strategies import Shard

EPOCHS, BATCH = 6, 6
OPTIONS: dict[str, Any] = {"batch_size": BATCH, "epochs": EPOCHS, "threads": 1, "progress": False, "momentum": 0}
OPTIONS["steps"] = "plain"  # as the loops of torch that they are compared with


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_data(tmp_path_factory.mktemp("data"))


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 8), nn.LayerNorm(8), nn.ReLU(), nn.Linear(8, 3))


def weights(module: nn.Module) -> list[Tensor]:
    return [parameter.detach().clone() for parameter in module.parameters()]


def batches(data: str, epoch: int, size: int = BATCH) -> list[tuple[Tensor, Tensor]]:
    """Those of a single worker."""
    train = load(data).train
    (shard,) = anabranch.simulated(1).run(lambda comm: Shard.for_rank(train, comm, size, seed=0))
    return [(batch.x, batch.y) for batch in shard.batches(epoch) if batch.y is not None]


def assert_same(one: list[Tensor], other: list[Tensor]) -> None:
    assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


def loop(
    data: str,
    make: Callable[[nn.Module], torch.optim.Optimizer],
    schedule: Callable[[torch.optim.Optimizer], lr_scheduler.LRScheduler] | None = None,
    norm: float | None = None,
    accumulate: int = 1,
) -> list[Tensor]:
    """As a program of one's own has it."""
    module = network()
    optimizer = make(module)
    scheduler = schedule(optimizer) if schedule else None
    for epoch in range(EPOCHS):
        for x, y in batches(data, epoch, BATCH * accumulate):
            optimizer.zero_grad()
            for part, its in zip(x.tensor_split(accumulate), y.tensor_split(accumulate), strict=True):
                F.cross_entropy(module(part), its).backward()  # type: ignore[no-untyped-call]
            for parameter in module.parameters():
                assert parameter.grad is not None
                parameter.grad /= accumulate
            if norm is not None:
                nn.utils.clip_grad_norm_(module.parameters(), norm)
            optimizer.step()
        if scheduler:
            scheduler.step()
    return weights(module)


def sgd(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(module.parameters(), lr=0.1, fused=True)


@pytest.mark.parametrize("strategy", ["allreduce", "averaging"])
def test_gradients_are_clipped(data: str, strategy: str) -> None:
    module = network()
    anabranch.fit(module, data, strategy=strategy, clip_norm=0.5, **OPTIONS)
    assert_same(weights(module), expected := loop(data, sgd, norm=0.5))
    assert not torch.equal(expected[0], loop(data, sgd)[0])


def test_in_lockstep_the_mean_gradient_is_clipped(data: str) -> None:
    train = load(data).train
    shards = anabranch.simulated(2).run(lambda comm: Shard.for_rank(train, comm, BATCH, seed=0))
    module = network()
    optimizer = sgd(module)
    for epoch in range(EPOCHS):
        for together in zip(*(shard.batches(epoch) for shard in shards), strict=True):
            optimizer.zero_grad()
            for batch in together:
                assert batch.y is not None
                (F.cross_entropy(module(batch.x), batch.y) / 2).backward()  # type: ignore[no-untyped-call]
            nn.utils.clip_grad_norm_(module.parameters(), 0.5)
            optimizer.step()
    fitted = network()
    anabranch.fit(fitted, data, strategy="allreduce", workers=2, clip_norm=0.5, **OPTIONS)
    for mine, its in zip(weights(fitted), weights(module), strict=True):
        torch.testing.assert_close(mine, its, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("schedule", ["constant", "cosine", "linear"])
def test_the_rate_rises_before_its_schedule(data: str, schedule: Any) -> None:
    courses: dict[str, Callable[[torch.optim.Optimizer], lr_scheduler.LRScheduler]] = {
        "constant": lambda optimizer: lr_scheduler.ConstantLR(optimizer, factor=1.0),
        "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, T_max=EPOCHS - 3),
        "linear": lambda optimizer: lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=EPOCHS - 3),
    }

    def rising(optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
        first = lr_scheduler.LinearLR(optimizer, start_factor=1 / 4, total_iters=3)
        return lr_scheduler.SequentialLR(optimizer, [first, courses[schedule](optimizer)], milestones=[3])

    module = network()
    fitted = anabranch.fit(module, data, warm_up=3, schedule=schedule, **OPTIONS)
    rates = [epoch.learning_rate for epoch in fitted.epochs]
    assert rates[:4] == pytest.approx([0.025, 0.05, 0.075, 0.1])
    assert_same(weights(module), loop(data, sgd, rising))


def test_an_update_takes_the_mean_of_several_minibatches(data: str) -> None:
    module = network()
    fitted = anabranch.fit(module, data, accumulate=3, **OPTIONS)
    assert_same(weights(module), loop(data, sgd, accumulate=3))
    assert fitted.epochs[0].examples == 48


def test_weights_alone_decay(data: str) -> None:
    def adamw(module: nn.Module) -> torch.optim.Optimizer:
        parameters = list(module.parameters())
        groups = [
            {"params": [p for p in parameters if p.dim() > 1]},
            {"params": [p for p in parameters if p.dim() < 2], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, lr=0.1, weight_decay=0.01, fused=True)

    found = []
    for decay in ("weights", "all"):
        module = network()
        options = OPTIONS | {"momentum": None, "optimizer": "adamw", "learning_rate": 0.1, "decay": decay}
        anabranch.fit(module, data, **options)
        found.append(weights(module))
    assert_same(found[0], loop(data, adamw))
    assert not torch.equal(found[0][1], found[1][1])


# --- wherever the update is made


ALL: dict[str, Any] = {"warm_up": 2, "clip_norm": 0.1, "accumulate": 2}


@pytest.mark.parametrize("model", ["mlp:16-8-3", "dbn:16-8"])
def test_fused_steps_do_the_same(data: str, tmp_path: Path, model: str) -> None:
    """Layers whose updates are part of their step leave them to the plain rule, if it does more than usual."""
    words = ["--warm-up", "2", "--clip-norm", "0.1", "--accumulate", "2", "--model", model, "--finetune-epochs", "0"]
    words += ["--activation", "sigmoid"] if model.startswith("mlp") else []
    found = []
    for strategy in ("averaging", "allreduce"):
        assert train(data, tmp_path / strategy, *words, "--strategy", strategy) == 0
        found.append(summary(tmp_path / strategy)["weights_sha256"])
    assert found[0] == found[1]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", sorted(set(anabranch.strategies.CATALOGUE) - {"sampled-averaging"}))
def test_every_strategy_learns_with_them_or_says_why_not(data: str, strategy: str) -> None:
    options = OPTIONS | {"momentum": None, "strategy": strategy, "workers": 2, "learning_rate": 0.2}
    together = {} if strategy == "admm" else {"accumulate": 2}  # which is for whole networks
    together |= {"every": 3} if strategy == "async-local" else {}  # else all epochs end with one round
    fitted = anabranch.fit(network(), data, **options | together | {"warm_up": 2, "epochs": 15})
    assert fitted.losses[-1] < fitted.losses[0]
    whys = {
        "sandblaster": "bounds gradients, and a line search needs them as they are",
        "admm": "wants the norm of a whole gradient",
    }
    if strategy in whys:
        with pytest.raises(UsageError, match=rf"clip_norm 1\.0 {whys[strategy]}"):
            anabranch.fit(network(), data, clip_norm=1.0, **options)
    else:
        module = network()
        anabranch.fit(module, data, clip_norm=1e-6, **options)
        for before, after in zip(weights(network()), weights(module), strict=True):
            torch.testing.assert_close(after, before, rtol=0, atol=1e-3)  # it can hardly move


def test_a_resumed_run_has_the_same_rates(data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)
    options = OPTIONS | ALL | {"schedule": "cosine", "optimizer": "adamw", "decay": "weights", "momentum": None}
    whole = anabranch.fit(network(), data, **options)

    def stop(epoch: anabranch.Epoch) -> None:
        if epoch.number == 4:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(network(), data, out=tmp_path / "run", on_epoch=stop, **options)
    resumed = anabranch.fit(network(), data, out=tmp_path / "run", resume=True, **options)
    assert resumed.summary["weights_sha256"] == whole.summary["weights_sha256"]


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"clip_norm": 0}, "gradients are clipped to a norm above 0, not to 0"),
        ({"warm_up": -1}, "a warm-up cannot last -1 epochs"),
        ({"warm_up": EPOCHS}, "a warm-up of 6 epochs leaves none of 6: use a shorter one"),
        ({"accumulate": 0}, "accumulate is 0, but a worker has 48 examples, in minibatches of 6: use 1 to 8"),
        ({"accumulate": 9}, "accumulate is 9, .*: use 1 to 8"),
        ({"decay": "weights"}, "decay weights is for adamw, but the update rule is sgd: leave it out"),
        ({"strategy": "sampled-averaging", "clip_norm": 1.0}, r"clip_norm 1\.0 is for an update rule, and strategy"),
        ({"strategy": anabranch.Allreduce(), "momentum": None, "warm_up": 2}, "warm_up would be overlooked"),
    ],
)
def test_what_cannot_be(data: str, options: dict[str, Any], sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        anabranch.fit(network(), data, **OPTIONS | options)
