"""Gradient clipping, accumulation, warm-up and weight decay match a plain PyTorch loop bitwise."""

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
OPTIONS["defaults"] = "plain"  # to match the reference PyTorch loops


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_data(tmp_path_factory.mktemp("data"))


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 8), nn.LayerNorm(8), nn.ReLU(), nn.Linear(8, 3))


def weights(module: nn.Module) -> list[Tensor]:
    return [parameter.detach().clone() for parameter in module.parameters()]


def batches(data: str, epoch: int, size: int = BATCH) -> list[tuple[Tensor, Tensor]]:
    """Return the minibatches that a single worker uses in `epoch`."""
    train = load(data).train
    (shard,) = anabranch.simulated(1).run(lambda comm: Shard.for_rank(train, comm, size, seed=0))
    return [(batch.x, batch.y) for batch in shard.batches(epoch) if batch.y is not None]


def assert_same(one: list[Tensor], other: list[Tensor]) -> None:
    assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


def run_plain_loop(
    data: str,
    make: Callable[[nn.Module], torch.optim.Optimizer],
    schedule: Callable[[torch.optim.Optimizer], lr_scheduler.LRScheduler] | None = None,
    norm: float | None = None,
    accumulate: int = 1,
) -> list[Tensor]:
    """Train with a plain PyTorch loop, and return the weights."""
    module = network()
    optimizer = make(module)
    scheduler = schedule(optimizer) if schedule else None
    for epoch in range(EPOCHS):
        for x, y in batches(data, epoch, BATCH * accumulate):
            optimizer.zero_grad()
            for inputs, targets in zip(x.tensor_split(accumulate), y.tensor_split(accumulate), strict=True):
                F.cross_entropy(module(inputs), targets).backward()  # type: ignore[no-untyped-call]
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
def test_clip_norm_matches_torch_clip_grad_norm(data: str, strategy: str) -> None:
    module = network()
    anabranch.fit(module, data, strategy=strategy, clip_norm=0.5, **OPTIONS)
    assert_same(weights(module), expected := run_plain_loop(data, sgd, norm=0.5))
    assert not torch.equal(expected[0], run_plain_loop(data, sgd)[0])


def test_allreduce_clips_the_mean_gradient_of_all_workers(data: str) -> None:
    train = load(data).train
    shards = anabranch.simulated(2).run(lambda comm: Shard.for_rank(train, comm, BATCH, seed=0))
    module = network()
    optimizer = sgd(module)
    for epoch in range(EPOCHS):
        for step_batches in zip(*(shard.batches(epoch) for shard in shards), strict=True):
            optimizer.zero_grad()
            for batch in step_batches:
                assert batch.y is not None
                (F.cross_entropy(module(batch.x), batch.y) / 2).backward()  # type: ignore[no-untyped-call]
            nn.utils.clip_grad_norm_(module.parameters(), 0.5)
            optimizer.step()
    fitted = network()
    anabranch.fit(fitted, data, strategy="allreduce", workers=2, clip_norm=0.5, **OPTIONS)
    for actual, expected in zip(weights(fitted), weights(module), strict=True):
        torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("schedule", ["constant", "cosine", "linear"])
def test_learning_rate_warm_up_precedes_the_schedule(data: str, schedule: Any) -> None:
    schedulers: dict[str, Callable[[torch.optim.Optimizer], lr_scheduler.LRScheduler]] = {
        "constant": lambda optimizer: lr_scheduler.ConstantLR(optimizer, factor=1.0),
        "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, T_max=EPOCHS - 3),
        "linear": lambda optimizer: lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=EPOCHS - 3),
    }

    def with_warm_up(optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
        first = lr_scheduler.LinearLR(optimizer, start_factor=1 / 4, total_iters=3)
        return lr_scheduler.SequentialLR(optimizer, [first, schedulers[schedule](optimizer)], milestones=[3])

    module = network()
    fitted = anabranch.fit(module, data, warm_up=3, schedule=schedule, **OPTIONS)
    rates = [epoch.learning_rate for epoch in fitted.epochs]
    assert rates[:4] == pytest.approx([0.025, 0.05, 0.075, 0.1])
    assert_same(weights(module), run_plain_loop(data, sgd, with_warm_up))


def test_gradient_accumulation_averages_the_gradients_of_several_minibatches(data: str) -> None:
    module = network()
    fitted = anabranch.fit(module, data, accumulate=3, **OPTIONS)
    assert_same(weights(module), run_plain_loop(data, sgd, accumulate=3))
    assert fitted.epochs[0].examples == 48


@pytest.mark.slow
def test_weight_decay_can_exclude_biases_and_normalization_parameters(data: str) -> None:
    def adamw(module: nn.Module) -> torch.optim.Optimizer:
        parameters = list(module.parameters())
        groups = [
            {"params": [p for p in parameters if p.dim() > 1]},
            {"params": [p for p in parameters if p.dim() < 2], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, lr=0.1, weight_decay=0.01, fused=True)

    results = []
    for decay in ("weights", "all"):
        module = network()
        options = OPTIONS | {"momentum": None, "optimizer": "adamw", "learning_rate": 0.1, "decay": decay}
        anabranch.fit(module, data, **options)
        results.append(weights(module))
    assert_same(results[0], run_plain_loop(data, adamw))
    assert not torch.equal(results[0][1], results[1][1])


# --- all update paths


UPDATE_OPTIONS: dict[str, Any] = {"warm_up": 2, "clip_norm": 0.1, "accumulate": 2}


@pytest.mark.parametrize("model", ["mlp:16-8-3", "dbn:16-8"])
def test_averaging_and_allreduce_apply_optimizer_options_identically(data: str, tmp_path: Path, model: str) -> None:
    """Models with fused updates must fall back to the ordinary optimizer when these options are set."""
    arguments = [
        "--warm-up",
        "2",
        "--clip-norm",
        "0.1",
        "--accumulate",
        "2",
        "--model",
        model,
        "--finetune-epochs",
        "0",
    ]
    arguments += ["--activation", "sigmoid"] if model.startswith("mlp") else []
    digests = []
    for strategy in ("averaging", "allreduce"):
        assert train(data, tmp_path / strategy, *arguments, "--strategy", strategy) == 0
        digests.append(summary(tmp_path / strategy)["weights_sha256"])
    assert digests[0] == digests[1]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", sorted(set(anabranch.strategies.CATALOGUE) - {"sampled-averaging"}))
def test_every_strategy_trains_with_learning_rate_warm_up(data: str, strategy: str) -> None:
    """Each strategy must also either apply `clip_norm` or reject it."""
    options = OPTIONS | {"momentum": None, "strategy": strategy, "workers": 2, "learning_rate": 0.2}
    extra = {} if strategy == "admm" else {"accumulate": 2}  # ADMM does not support accumulation
    extra |= {"every": 3} if strategy == "async-local" else {}  # otherwise one round spans all epochs
    fitted = anabranch.fit(network(), data, **options | extra | {"warm_up": 2, "epochs": 15})
    assert fitted.losses[-1] < fitted.losses[0]
    reasons = {
        "sandblaster": "cannot be combined with sandblaster, whose line search needs unclipped gradients",
        "admm": "needs the norm of the full gradient",
    }
    if strategy in reasons:
        with pytest.raises(UsageError, match=rf"clip_norm 1\.0 {reasons[strategy]}"):
            anabranch.fit(network(), data, clip_norm=1.0, **options)
    else:
        module = network()
        anabranch.fit(module, data, clip_norm=1e-6, **options)
        for before, after in zip(weights(network()), weights(module), strict=True):
            torch.testing.assert_close(
                after, before, rtol=0, atol=1e-3
            )  # tiny clipped gradients barely move the weights


def test_resumed_run_with_warm_up_and_schedule_is_bitwise_identical(
    data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)
    options = (
        OPTIONS | UPDATE_OPTIONS | {"schedule": "cosine", "optimizer": "adamw", "decay": "weights", "momentum": None}
    )
    uninterrupted = anabranch.fit(network(), data, **options)

    def stop(epoch: anabranch.Epoch) -> None:
        if epoch.number == 4:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(network(), data, out=tmp_path / "run", on_epoch=stop, **options)
    resumed = anabranch.fit(network(), data, out=tmp_path / "run", resume=True, **options)
    assert resumed.summary["weights_sha256"] == uninterrupted.summary["weights_sha256"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"clip_norm": 0}, "clipping norm must be a positive number, but got 0"),
        ({"warm_up": -1}, "warm-up epochs must be 0 or more, but got -1"),
        ({"warm_up": EPOCHS}, "warm-up of 6 epochs must be shorter than the total of 6"),
        ({"accumulate": 0}, "accumulate must be between 1 and 8, but got 0.* 48 examples, in minibatches of 6"),
        ({"accumulate": 9}, "accumulate must be between 1 and 8, but got 9"),
        ({"decay": "weights"}, "decay.*weights.* requires the adamw or muon optimizer, not sgd.* Remove decay"),
        ({"strategy": "sampled-averaging", "clip_norm": 1.0}, r"clip_norm 1\.0 only applies to .* an optimizer"),
        (
            {"strategy": anabranch.Allreduce(anabranch.Rule(warm_up=1, epochs=EPOCHS)), "momentum": None, "warm_up": 2},
            "warm_up cannot be combined with a strategy object",
        ),
    ],
)
def test_invalid_clipping_warm_up_accumulation_or_decay_raises_usage_error(
    data: str, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        anabranch.fit(network(), data, **OPTIONS | options)
