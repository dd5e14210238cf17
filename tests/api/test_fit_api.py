"""Tests of `anabranch.fit`: it matches `anabranch train` bitwise, and trains any PyTorch module."""

import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

sys.path.insert(0, str(Path(__file__).parent.parent / "cli"))

from cli_helpers import summary, train, write_data

import anabranch
from anabranch import Allreduce, Averaging, Epoch, Rule, Task
from anabranch.cli.main import main
from anabranch.data import load
from anabranch.errors import CheckpointError, DataError, DivergedError, Interrupted, UsageError
from anabranch.models import RBM
from anabranch.objectives.numerics import FLOAT32, Numerics
from anabranch.simulation.cluster import AugmentationSpeed, Cluster, load_cluster
from anabranch.strategies import CATALOGUE, Hosting
from anabranch.testing.tasks import Quadratic
from anabranch.training.build import build_model
from anabranch.training.config.schema import Config, ModelOptions
from anabranch.training.config.tables import read_toml
from anabranch.types import Step

OPTIONS: dict[str, Any] = {"batch_size": 8, "threads": 1, "epochs": 3, "progress": False}
MLP = "mlp:16-8-3"


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_data(tmp_path_factory.mktemp("data"))


def weights(module: nn.Module) -> list[Tensor]:
    return [tensor.detach().clone() for tensor in module.state_dict().values()]


def all_equal(one: list[Tensor], other: list[Tensor]) -> bool:
    return all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


def build_mlp(data: str, seed: int = 0, numerics: Numerics = FLOAT32) -> nn.Module:
    """Build the initial model of `anabranch train --model mlp:16-8-3`."""
    return build_model(ModelOptions(MLP), load(data), seed, numerics)


# --- equivalence with the command line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        ([], {}),
        (["--workers", "3", "--every", "2"], {"workers": 3, "every": 2}),
        (
            ["--workers", "2", "--strategy", "allreduce", "--optimizer", "adam", "--learning-rate", "0.01"],
            {"workers": 2, "strategy": "allreduce", "optimizer": "adam", "learning_rate": 0.01},
        ),
        (
            ["--workers", "2", "--strategy", "bmuf", "--schedule", "cosine", "--momentum", "0.5", "--seed", "7"],
            {"workers": 2, "strategy": "bmuf", "schedule": "cosine", "momentum": 0.5, "seed": 7},
        ),
        (["--workers", "3", "--strategy", "downpour"], {"workers": 3, "strategy": "downpour"}),
        (["--dtype", "float64", "--test-each-epoch"], {"dtype": "float64", "test_each_epoch": True}),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_fit_is_bitwise_identical_to_the_train_command(
    arguments: list[str], options: dict[str, Any], data: str, tmp_path: Path
) -> None:
    assert train(data, tmp_path / "run", "--model", MLP, *arguments) == 0
    cli_summary, by_name = summary(tmp_path / "run"), anabranch.fit(MLP, data, **OPTIONS, **options)
    numerics = Numerics(options.get("dtype", "float32"))
    network = build_mlp(data, options.get("seed", 0), numerics)
    by_module = anabranch.fit(network, data, **OPTIONS, **options)
    assert by_name.summary["weights_sha256"] == by_module.summary["weights_sha256"] == cli_summary["weights_sha256"]
    assert by_name.test_error == by_module.test_error == cli_summary["test_error"]
    assert [task["error"] for task in cli_summary["tasks"]] == [by_module.errors[-1]]
    assert by_module.model is network
    assert all_equal(weights(network), weights(by_name.model))


@pytest.mark.parametrize("as_module", [False, True])
@pytest.mark.slow
def test_fit_of_a_deep_belief_network_is_bitwise_identical_to_the_train_command(
    as_module: bool, data: str, tmp_path: Path
) -> None:
    assert train(data, tmp_path / "run", "--workers", "2", "--finetune-epochs", "20", "--finetune-batch-size", "3") == 0
    model = (
        build_model(ModelOptions("dbn:16-8-6", initial_std=0.1), load(data), 0, FLOAT32) if as_module else "dbn:16-8-6"
    )
    fitted = anabranch.fit(model, data, workers=2, **OPTIONS)
    tasks = summary(tmp_path / "run")["tasks"]
    assert [task["task"] for task in tasks] == list(dict.fromkeys(epoch.task for epoch in fitted.epochs))
    assert [task["error"] for task in tasks[:2]] == [fitted.epochs[2].error, fitted.epochs[5].error]
    assert isinstance(fitted.model, nn.Sequential)
    assert fitted.test_error == summary(tmp_path / "run")["test_error"]
    assert fitted.summary["weights_sha256"] == summary(tmp_path / "run")["weights_sha256"]


def test_strategy_name_class_and_instance_give_identical_weights(data: str) -> None:
    rule = Rule("sgd", 0.1, 0.9, 0.5, 5, epochs=3)  # the command line's defaults
    results = [
        anabranch.fit(build_mlp(data), data, strategy=strategy, workers=2, **OPTIONS)
        for strategy in ("allreduce", Allreduce, Allreduce(rule))
    ]
    assert len({fitted.summary["weights_sha256"] for fitted in results}) == 1
    assert [fitted.summary["strategy"] for fitted in results] == ["allreduce", *["python:Allreduce"] * 2]


def test_custom_training_loop_is_bitwise_identical_to_fit(data: str) -> None:
    rule = Rule("sgd", 0.1, epochs=3)
    fitted = anabranch.fit(build_mlp(data), data, strategy=Averaging(rule), workers=3, **OPTIONS)

    def program(comm: anabranch.Communicator) -> tuple[list[Tensor], list[float], int]:
        network = build_mlp(data)
        task = anabranch.task(network, data, comm, epochs=3, batch_size=8)
        assert isinstance(task, Task)
        examples = sum(step.examples for step in Averaging(rule).run(task, comm))
        return weights(network), task.errors, examples

    for tensors, errors, examples in anabranch.simulated(3).run(program):
        assert all_equal(tensors, weights(fitted.model))
        assert tuple(errors) == fitted.errors
        assert examples == 3 * 16


def test_custom_training_loop_trains_an_rbm(data: str) -> None:
    def program(comm: anabranch.Communicator) -> list[float]:
        task = anabranch.task(RBM(16, 8), data, comm, epochs=4)
        assert len(list(Averaging().run(task, comm))) == task.steps
        return task.errors

    errors = anabranch.simulated(2).run(program)
    assert errors[0] == errors[1]
    assert errors[0][-1] < errors[0][0]


# --- user-defined modules


class Tied(nn.Module):
    """A module with tied weights, a frozen layer, buffers and dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.one, self.frozen, self.top = nn.Linear(16, 16), nn.Linear(16, 16), nn.Linear(16, 3)
        self.other = nn.Linear(16, 16)
        self.other.weight = self.one.weight
        self.frozen.requires_grad_(False)
        self.norm, self.drop = nn.BatchNorm1d(16), nn.Dropout(0.1)

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.top(self.drop(self.norm(self.other(torch.tanh(self.frozen(self.one(x)))))))
        return logits


@pytest.mark.parametrize("strategy", ["allreduce", "averaging", "downpour"])
@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
def test_fit_preserves_tied_and_frozen_parameters_and_updates_buffers(strategy: str, optimizer: Any, data: str) -> None:
    if (strategy, optimizer) == ("downpour", "adamw"):
        optimizer = "adagrad"
    torch.manual_seed(1)
    network = Tied()
    before = {name: tensor.clone() for name, tensor in network.state_dict().items()}
    fitted = anabranch.fit(
        network, data, strategy=strategy, workers=2, optimizer=optimizer, learning_rate=0.01, **OPTIONS
    )
    assert network.one.weight is network.other.weight
    assert not torch.equal(network.one.weight, before["one.weight"])
    assert torch.equal(network.frozen.weight, before["frozen.weight"])
    steps = network.norm.num_batches_tracked
    assert steps is not None
    assert 0 < int(steps) <= (9 if strategy != "downpour" else 20), "counts only the first worker's batches"
    assert network.training
    assert fitted.losses[-1] < fitted.losses[0]


def test_module_passed_in_eval_mode_trains_in_train_mode_and_returns_to_eval_mode(data: str) -> None:
    digests = []
    for training in (True, False):
        torch.manual_seed(3)
        network = nn.Sequential(nn.Linear(16, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 3)).train(training)
        digests.append(anabranch.fit(network, data, workers=2, **OPTIONS).summary["weights_sha256"])
        assert all(submodule.training is training for submodule in network.modules())
    assert digests[0] == digests[1]


def test_batch_norm_statistics_come_from_a_worker_not_the_parameter_server(data: str) -> None:
    """The server's copy of the module sees no examples, so its buffers are never updated."""
    network = nn.Sequential(nn.BatchNorm1d(16), nn.Linear(16, 3))
    strategy = anabranch.Downpour(Rule("sgd", 0.05), hosting=Hosting("ranks", 1))
    fitted = anabranch.fit(network, data, strategy=strategy, workers=2, **OPTIONS)
    assert fitted.summary["servers"] == 1
    assert [worker.rank for worker in fitted.workers] == [0, 1]
    norm = network[0]
    assert isinstance(norm, nn.BatchNorm1d)
    assert norm.running_mean is not None
    assert float(norm.running_mean.abs().sum()) > 0


class Masked(nn.Module):
    """A module with a non-contiguous buffer and a non-persistent buffer."""

    mask: Tensor
    seen: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(16, 3)
        self.register_buffer("mask", torch.ones(3, 16).T)
        self.register_buffer("seen", torch.zeros(()), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.seen += 1
        logits: Tensor = self.layer(x) + 0 * (x @ self.mask)
        return logits


@pytest.mark.parametrize("strategy", ["averaging", "downpour"])
def test_non_contiguous_and_non_persistent_buffers_survive_training(strategy: str, data: str) -> None:
    module = Masked()
    anabranch.fit(module, data, strategy=strategy, workers=2, epochs=1, learning_rate=0.01, progress=False)
    assert module.seen > 0
    assert torch.equal(module.mask, torch.ones(16, 3))


@pytest.mark.parametrize("name", ["fetch-put", "fetch-add", "downpour", "hogwild"])
def test_asynchronous_strategy_name_and_class_give_identical_weights(name: str, data: str) -> None:
    """In particular, the default momentum is 0 in both cases."""
    options: dict[str, Any] = {"workers": 2, "epochs": 1, "learning_rate": 0.02, "progress": False}
    strategy_class: Any = CATALOGUE[name].kind
    by_name, by_class = (
        anabranch.fit("mlp", data, strategy=strategy, **options) for strategy in (name, strategy_class)
    )
    assert by_name.summary["weights_sha256"] == by_class.summary["weights_sha256"]


def test_hogwild_strategy_object_reduces_the_loss_with_two_workers(data: str) -> None:
    trained = anabranch.fit(
        "mlp", data, strategy=anabranch.Hogwild(Rule("sgd", 0.05)), workers=2, epochs=5, progress=False
    )
    assert trained.summary["workers"] == 2
    assert trained.losses[-1] < trained.losses[0]


@pytest.mark.slow
def test_regression_trains_on_multidimensional_inputs() -> None:
    x = torch.randn(120, 1, 4, 4, generator=torch.Generator().manual_seed(0))
    y = x.sum((1, 2, 3), keepdim=True).reshape(-1, 1).double()
    torch.manual_seed(0)
    network = nn.Sequential(nn.Conv2d(1, 2, 2), nn.Flatten(), nn.Linear(18, 1))
    options: dict[str, Any] = {
        "loss": F.mse_loss,
        "workers": 2,
        "learning_rate": 0.003,
        "batch_size": 8,
        "progress": False,
    }
    fitted = anabranch.fit(network, (x, y), epochs=25, **options)
    assert fitted.test_error is None
    assert fitted.test_loss is not None
    assert fitted.test_loss < 0.5 < float(y.var())
    assert fitted.losses[-1] < fitted.losses[0]
    tested = anabranch.fit(network, TensorDataset(x, y), test=(x.numpy(), y.numpy()), epochs=1, **options)
    assert tested.test_loss == pytest.approx(F.mse_loss(network(x), y.float()).item(), rel=1e-3)


def test_fit_with_a_custom_loss_reports_classification_error_only_for_classifiers(data: str) -> None:
    plain = anabranch.fit(nn.Linear(16, 3), data, **OPTIONS)
    smoothed = anabranch.fit(nn.Linear(16, 3), data, loss=nn.CrossEntropyLoss(label_smoothing=0.2), **OPTIONS)
    assert plain.test_loss is None
    assert smoothed.test_loss is not None
    assert smoothed.test_error is not None
    summed = anabranch.fit(nn.Linear(16, 1), data, loss=lambda out, y: (out[:, 0] - y).square().mean(), **OPTIONS)
    assert summed.test_error is None, "a single output cannot be the logits of three classes"
    x, years = torch.rand(50, 16), torch.arange(1975, 2025)
    dated = anabranch.fit(
        nn.Linear(16, 1), (x, years), loss=lambda out, y: (out[:, 0] - y / 2000).abs().mean(), **OPTIONS
    )
    assert dated.test_loss is not None
    with pytest.raises(DataError, match="up to 2,024, but there are only 50 examples"):
        anabranch.fit(nn.Linear(16, 1), (x, years), **OPTIONS)


class Stack(nn.Module):
    """A module that is falsy, because its length is the number of extra layers."""

    def __init__(self) -> None:
        super().__init__()
        self.extra, self.top = nn.ModuleList(), nn.Linear(16, 3)

    def __len__(self) -> int:
        return len(self.extra)

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.top(x)
        return logits


class EmptyModuleLoss(nn.ModuleList):
    """A loss module that is falsy, because its length is 0."""

    def forward(self, output: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(output, y, label_smoothing=0.2)


@pytest.mark.slow
def test_fit_does_not_rely_on_the_truth_value_of_a_module(data: str) -> None:
    """`bool(module)` calls `__len__`, which is 0 for an empty container and raises for a compiled module."""
    compiled: Any = torch.compile(nn.Linear(16, 3), backend="eager")
    for module in (compiled, Stack()):
        assert anabranch.fit(module, data, workers=2, **OPTIONS).test_error is not None
    losses: list[nn.Module] = [EmptyModuleLoss(), nn.CrossEntropyLoss(label_smoothing=0.2)]
    first, second = (anabranch.fit(build_mlp(data), data, loss=loss, **OPTIONS) for loss in losses)
    assert (first.losses, first.test_loss) == (second.losses, second.test_loss)


# --- results and run directories


@pytest.mark.slow
def test_reported_test_loss_does_not_depend_on_example_order() -> None:
    """Covers class weights, ignored labels, and a test set of several evaluation batches."""
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(4001, 4)).astype(np.float32), rng.integers(0, 2, 4001)
    weighted = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 20.0]), ignore_index=1)
    order = np.argsort(y, kind="stable")  # the last 2,000 are all ignored
    module = nn.Linear(4, 2)
    for rows in (np.arange(4001), order):
        reported = anabranch.fit(
            module, (x[:50], 0 * y[:50]), test=(x[rows], y[rows]), loss=weighted, holdout="random", **OPTIONS
        ).test_loss
        with torch.no_grad():
            assert reported == pytest.approx(float(weighted(module(torch.tensor(x)), torch.tensor(y))), rel=1e-5)


@pytest.mark.parametrize("custom_loss", [False, True])
def test_non_finite_test_loss_is_reported_without_losing_the_trained_model(
    custom_loss: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(60, 4)).astype(np.float32)
    y, extreme = (x[:, 0] > 0).astype(int), x.copy()
    extreme[7] = [3e38, -3e38, 3e38, -3e38]  # the outputs for this row are not finite
    loss = {"loss": nn.CrossEntropyLoss()} if custom_loss else {}
    options: dict[str, Any] = OPTIONS | {"progress": True, "out": tmp_path / "run"} | loss
    torch.manual_seed(0)
    fitted = anabranch.fit(nn.Linear(4, 2), (x, y), test=(extreme, y), holdout="random", **options)
    assert fitted.losses[-1] < fitted.losses[0]
    assert fitted.test_error is not None
    assert fitted.test_loss is None or not np.isfinite(fitted.test_loss)
    assert "The test loss is " in capsys.readouterr().out
    assert summary(tmp_path / "run")["weights_sha256"] == fitted.summary["weights_sha256"]


def test_reported_test_loss_is_none_if_the_loss_raises_on_the_test_set(capsys: pytest.CaptureFixture[str]) -> None:
    def small(output: Tensor, y: Tensor) -> Tensor:
        if len(y) > 8:
            raise ValueError("more than 8")
        return F.cross_entropy(output, y)

    x = np.random.default_rng(0).normal(size=(60, 4)).astype(np.float32)
    data, options = (x, (x[:, 0] > 0).astype(int)), OPTIONS | {"loss": small, "progress": True}
    assert anabranch.fit(nn.Linear(4, 2), data, **options).test_loss is not None  # in batches of the training size
    test = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*map(torch.tensor, data)), 12)
    fitted = anabranch.fit(nn.Linear(4, 2), data, test=test, **options)
    assert fitted.test_loss is None
    assert fitted.test_error is not None
    assert "Skipping the test loss: it raised ValueError on the test set (more than 8)" in capsys.readouterr().out


def test_fit_returns_epoch_and_worker_statistics_and_writes_no_files(
    data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    reported: list[Epoch] = []
    threads = torch.get_num_threads()
    options = OPTIONS | {"threads": threads + 1, "workers": 3, "test_each_epoch": True}
    fitted = anabranch.fit(build_mlp(data), data, on_epoch=reported.append, **options)
    assert list(fitted.epochs) == reported
    assert [(epoch.task, epoch.number) for epoch in reported] == [("training", 1), ("training", 2), ("training", 3)]
    assert reported[-1].test_error == fitted.test_error
    assert [worker.examples for worker in fitted.workers] == [48, 48, 48]
    assert all(worker.working > 0 and worker.waiting is None for worker in fitted.workers)
    assert fitted.virtual_seconds is None
    assert fitted.seconds > 0
    assert torch.get_num_threads() == threads
    assert not list(tmp_path.iterdir()), "nothing is written without out="


def test_simulated_cluster_reports_virtual_time_for_each_worker(data: str) -> None:
    fitted = anabranch.fit(nn.Linear(16, 3), data, workers=3, cluster="ethernet-1g", **OPTIONS)
    assert fitted.virtual_seconds is not None
    for worker in fitted.workers:
        assert worker.waiting is not None
        assert 0 < worker.working + worker.waiting <= fitted.virtual_seconds


def test_augmentation_adds_virtual_time_on_a_simulated_cluster(data: str) -> None:
    with np.load(data) as arrays:
        images = arrays["x"].reshape(-1, 4, 4), arrays["y"]
    free = replace(load_cluster("laptop"), augmentation=None)
    fast, slow = (
        anabranch.fit("mlp:16-3", images, augment="shift=1", workers=2, cluster=cluster, **OPTIONS)
        for cluster in (free, replace(free, augmentation=AugmentationSpeed(pixels_per_second=1e3)))
    )
    assert all_equal(weights(fast.model), weights(slow.model))
    assert fast.virtual_seconds is not None
    assert slow.virtual_seconds is not None
    assert slow.virtual_seconds > fast.virtual_seconds + OPTIONS["epochs"] * 24 * 16 / 1e3  # 24+ images per worker


@pytest.mark.slow
def test_simulated_time_is_the_same_whether_cluster_is_given_as_name_path_or_object(data: str, tmp_path: Path) -> None:
    cluster, path = load_cluster("ethernet-1g"), tmp_path / "ours.toml"
    path.write_text('based_on = "ethernet-1g"\n')
    clusters: list[Cluster | str | Path] = ["ethernet-1g", path, str(path), cluster]
    times = {
        anabranch.fit(build_mlp(data), data, workers=2, cluster=spec, **OPTIONS).virtual_seconds for spec in clusters
    }
    assert len(times) == 1
    slow = replace(cluster, compute=tuple(replace(spec, step_seconds=1.0) for spec in cluster.compute))
    slowed = anabranch.fit(build_mlp(data), data, workers=2, cluster=slow, **OPTIONS).virtual_seconds
    assert slowed is not None
    assert slowed > max(filter(None, times)) + 3  # three epochs, each with at least one step of 1 s


@pytest.mark.core
@pytest.mark.slow
def test_interrupted_fit_resumes_to_bitwise_identical_weights(
    data: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = OPTIONS | {"epochs": 5, "workers": 2}
    uninterrupted = anabranch.fit(build_mlp(data), data, **options)
    network, out = build_mlp(data), tmp_path / "run"

    def stop(epoch: Epoch) -> None:
        if epoch.number == 3:
            raise KeyboardInterrupt

    before = weights(network)
    monkey = pytest.MonkeyPatch()
    monkey.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)
    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(network, data, out=out, on_epoch=stop, **options)
    monkey.undo()
    assert not all_equal(before, weights(network)), "the module holds the partially trained weights"
    with pytest.raises(UsageError, match=r"is not empty\. Choose another out .*resume=True"):
        anabranch.fit(network, data, out=out, **options)
    assert main(["train", "--resume", str(out)]) == 2
    assert "uses Python objects that the command line cannot recreate" in capsys.readouterr().err
    resumed = anabranch.fit(network, data, out=out, resume=True, **options)
    assert (
        resumed.summary["weights_sha256"] == uninterrupted.summary["weights_sha256"] == summary(out)["weights_sha256"]
    )
    assert resumed.summary["earlier_seconds"] > 0
    assert all_equal(weights(network), weights(uninterrupted.model))


@pytest.mark.slow
def test_resumed_simulation_continues_the_virtual_clock_of_the_interrupted_run(data: str, tmp_path: Path) -> None:
    out = tmp_path / "run"
    options = OPTIONS | {"workers": 2, "cluster": "ethernet-1g", "strategy": "allreduce"}
    model = "dbn:16-8-6"
    uninterrupted = anabranch.fit(model, data, **options)

    def stop(epoch: Epoch) -> None:
        if (epoch.task, epoch.number) == ("layer 2 (8-6)", 3):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(model, data, out=out, on_epoch=stop, **options)
    for other in ("laptop", None):
        with pytest.raises(UsageError, match=r"different simulated cluster .*same cluster argument.* another out"):
            anabranch.fit(model, data, out=out, resume=True, **options | {"cluster": other})
    cluster_file = out / "cluster.toml"
    earlier = cluster_file.read_text().replace("detection = 0.02\n", "")  # as if saved before this option existed
    cluster_file.write_text("name =")
    with pytest.raises(CheckpointError, match=r"Cannot read .*cluster\.toml\. Start again .* or delete"):
        anabranch.fit(model, data, out=out, resume=True, **options)
    cluster_file.write_text(earlier)
    resumed = anabranch.fit(model, data, out=out, resume=True, **options)
    assert resumed.summary["weights_sha256"] == uninterrupted.summary["weights_sha256"]
    # The interrupted task broadcasts its weights again, as a real one would: 2 µs out of 20 ms.
    for actual, expected in zip(resumed.summary["tasks"], uninterrupted.summary["tasks"], strict=True):
        for key in ("virtual_began", "virtual_seconds"):
            assert actual[key] == pytest.approx(expected[key], abs=5e-6), key
    assert resumed.virtual_seconds == pytest.approx(uninterrupted.virtual_seconds, abs=5e-6)


def test_run_started_without_a_simulated_cluster_cannot_be_resumed_with_one(data: str, tmp_path: Path) -> None:
    options = OPTIONS | {"workers": 2, "out": tmp_path / "run"}
    anabranch.fit(MLP, data, **options)
    with pytest.raises(UsageError, match=r"without a simulated cluster.*same cluster argument.* another out"):
        anabranch.fit(MLP, data, resume=True, cluster="laptop", **options)


@pytest.mark.slow
def test_resumed_run_reuses_the_automatically_chosen_thread_count_and_dtype(
    data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both are chosen from the state of the machine, which may differ when the run is resumed."""
    monkeypatch.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)

    def fitted(threads: int, dtype: str, out: str, last: int, **more: Any) -> anabranch.Fit:
        monkeypatch.setattr("anabranch.training.resolve.choose_thread_count", Mock(return_value=threads))
        monkeypatch.setattr(
            "anabranch.training.resolve.resolve_cpu_precision",
            Mock(side_effect={"auto": dtype, "float32": "float32"}.get),
        )

        def stop(epoch: Epoch) -> None:
            if epoch.number == last:
                raise KeyboardInterrupt

        options: dict[str, Any] = {"batch_size": 8, "epochs": 4, "progress": False, "dtype": "auto"} | more
        return anabranch.fit(build_mlp(data), data, out=tmp_path / out, on_epoch=stop, **options)

    uninterrupted = fitted(1, "float32", "whole", 99)
    with pytest.raises(KeyboardInterrupt):
        fitted(1, "float32", "broken", 3)
    resumed = fitted(2, "bf16-mixed", "broken", 99, resume=True)
    assert (resumed.summary["threads"], resumed.summary["dtype"]) == (1, "float32")
    assert resumed.summary["weights_sha256"] == uninterrupted.summary["weights_sha256"]
    assert resumed.summary["earlier_seconds"] > 0


@pytest.mark.slow
def test_strategy_instance_settings_are_saved_and_must_match_on_resume(data: str, tmp_path: Path) -> None:
    averaging = Averaging(Rule("adam", 0.01), every=4)
    options = OPTIONS | {"workers": 2, "out": tmp_path / "run"}
    anabranch.fit(build_mlp(data), data, strategy=averaging, **options)
    saved = read_toml(tmp_path / "run" / "config.toml", Config())
    assert saved.parallel.strategy == "python:Averaging(every=4)"
    assert (saved.training.optimizer, saved.training.learning_rate, saved.training.momentum) == ("adam", 0.01, 0.0)
    for other, option in (
        (Averaging(averaging.rule, every=5), "strategy"),
        (Averaging(Rule("adam"), 4), "leaves nothing to train"),  # A new rate is a change of the plan.
        (Averaging(Rule("adagrad", 0.01), 4), "optimizer"),
    ):
        with pytest.raises(UsageError, match=option):
            anabranch.fit(build_mlp(data), data, strategy=other, resume=True, **options)
    momenta = Rule("sgd", 0.2, momentum=0.8, early_momentum=0.4, early_epochs=2)
    anabranch.fit(build_mlp(data), data, strategy=Averaging(momenta), **options | {"out": tmp_path / "other"})
    training = read_toml(tmp_path / "other" / "config.toml", Config()).training
    assert (training.learning_rate, training.momentum, training.early_momentum, training.early_epochs) == (
        0.2,
        0.8,
        0.4,
        2,
    )


def negated(x: Tensor) -> Tensor:
    return -x


@dataclass(frozen=True)
class Fancy:
    """A strategy with fields that cannot be stored as TOML values."""

    masks: list[Tensor] = field(default_factory=list)
    map: Callable[[Tensor], Tensor] = torch.abs
    every: int = 3
    rule: Rule = Rule()  # noqa: RUF009 - frozen

    def run(self, task: Task, comm: anabranch.Communicator) -> Iterator[Step]:
        return Averaging(self.rule, self.every).run(task, comm)


@pytest.mark.parametrize(
    ("strategy", "described"),
    [
        (Fancy(), "python:Fancy"),
        (Fancy(rule=Rule("adam", 0.01)), "python:Fancy"),
        (Fancy(rule=Rule("sgd", 0.1, 0.5, nesterov=True)), "python:Fancy(rule.nesterov=True)"),
        (Fancy(rule=Rule("adam", schedule="cosine", epochs=3)), "python:Fancy(rule.epochs=3)"),
        (Fancy([torch.ones(2)], every=4), "python:Fancy(masks=[tensor([1., 1.])], every=4)"),
        (Fancy(map=negated), "python:Fancy(map=<function negated>)"),
    ],
)
@pytest.mark.slow
def test_strategy_instance_is_saved_in_config_file_under_a_reproducible_name(
    strategy: Fancy, described: str, data: str, tmp_path: Path
) -> None:
    anabranch.fit(build_mlp(data), data, strategy=strategy, workers=2, out=tmp_path / "run", **OPTIONS)
    assert read_toml(tmp_path / "run" / "config.toml", Config()).parallel.strategy == described


def test_ctrl_c_saves_a_checkpoint_and_explains_how_to_resume(data: str, tmp_path: Path) -> None:
    def stop(epoch: Epoch) -> None:
        if epoch.number == 2:
            signal.raise_signal(signal.SIGINT)

    options = OPTIONS | {"epochs": 5, "out": tmp_path / "run"}
    with pytest.raises(Interrupted, match=r"after epoch \d\. To continue, .* fit with resume=True\."):
        anabranch.fit(build_mlp(data), data, on_epoch=stop, **options)
    assert anabranch.fit(build_mlp(data), data, resume=True, **options).epochs[-1].number == 5


# --- invalid arguments


class OnMetaDevice(nn.Linear):
    def __init__(self) -> None:
        super().__init__(16, 3, device="meta")


def unreduced_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return outputs


def failing_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    raise ValueError("no such thing")


@pytest.mark.parametrize(
    ("model", "options", "message"),
    [
        (nn.Linear(16, 3), {"workers": 0}, r"not 0\. Use workers 1 or more"),
        (nn.Linear(16, 3), {"workers": 10**9}, "workers"),
        (nn.Linear(16, 3), {"batch_size": 1000}, "Use batch_size 48 or less"),
        (nn.Linear(16, 3), {"backend": "mpi"}, "without a launcher.* mpirun -n 2 python script.py"),
        (nn.Linear(16, 3), {"optimizer": "sdg"}, "Invalid value optimizer = 'sdg'"),
        (nn.Linear(16, 3), {"strategy": "averagin"}, "Did you mean 'averaging'"),
        (
            nn.Linear(16, 3),
            {"strategy": Allreduce(anabranch.Rule()), "momentum": 0.5},
            "momentum cannot be combined with a strategy object",
        ),
        (
            nn.Linear(16, 3),
            {"optimizer": "adam", "momentum": 0.5},
            r"Momentum 0\.5 requires the sgd optimizer, not adam\. Remove",
        ),
        (nn.Linear(16, 3), {"strategy": 3}, "object of type int, which is not a strategy"),
        (nn.Linear(16, 3), {"strategy": Quadratic}, r"type Quadratic, which is not a strategy.* run\(task, comm\)"),
        (nn.Linear(16, 3), {"resume": True}, "resume=True requires out"),
        (nn.Linear(16, 3), {"loss": unreduced_loss}, r"tensor of shape \[2, 3\]\. It must return the mean"),
        (nn.Linear(16, 3), {"loss": failing_loss}, "loss, called on Linear's output .* raised ValueError"),
        (nn.Linear(16, 2), {}, r"Linear returns \[2, 2\] for a batch of 2, but .* needs logits of shape \[2, 3\]"),
        (nn.Linear(5, 3), {}, r"Linear, called on a batch of shape \[2, 16\] from .* raised RuntimeError"),
        (OnMetaDevice(), {}, "OnMetaDevice is on meta, but training uses the CPU"),
        (nn.Linear(16, 3).requires_grad_(False), {}, "No parameter of Linear requires a gradient"),
        (nn.LazyLinear(3), {}, "LazyLinear has uninitialized lazy layers.* Run one batch"),
        (MLP, {"loss": F.mse_loss}, "custom loss cannot be used with a named model"),
        (3, {}, "Unsupported model type int"),
        (nn.Linear(16, 3), {"cluster": "atlantis"}, "atlantis"),
        (nn.Linear(16, 3), {"cluster": Path("nowhere.toml")}, "nowhere.toml"),
        (nn.Linear(16, 3), {"cluster": 5}, r"Unsupported cluster type int\. Pass a name"),
        (nn.Linear(16, 3), {"on_epoch": 5}, "on_epoch must be callable, got 5"),
        (nn.Linear(16, 3), {"loss": "mse"}, "loss must be callable, got 'mse'"),
        (nn.Linear(16, 3), {"strategy": int}, r"int is not a strategy\. Pass a class with a run"),
        (nn.Linear(16, 3), {"strategy": "builtins:int"}, r"int is not a strategy\. Pass a class with a run"),
    ],
)
def test_invalid_fit_arguments_raise_usage_error(model: Any, options: dict[str, Any], message: str, data: str) -> None:
    with pytest.raises(UsageError, match=message):
        anabranch.fit(model, data, **OPTIONS | options)


@pytest.mark.parametrize(
    ("source", "options", "error_type", "message"),
    [
        ([1, 2, 3], {}, UsageError, "Unsupported data type list"),
        ((np.zeros((9, 2)), np.full(9, 0.5)), {}, UsageError, "For a regression, pass a loss"),
        ((np.zeros((9, 2)), None), {}, UsageError, "Linear needs labels"),
        ((np.zeros((9, 2)), np.full(9, np.nan)), {"loss": F.mse_loss}, DataError, "the targets of .* contains nan"),
        ((np.zeros((9, 2)), np.zeros((8, 1))), {"loss": F.mse_loss}, DataError, "9 rows of features but 8 labels"),
        (
            "digits",
            {"test": (np.zeros((9, 2)), np.zeros(9))},
            UsageError,
            "test= argument cannot be combined with a dataset name",
        ),
    ],
)
def test_invalid_data_raises_a_descriptive_error(
    source: Any, options: dict[str, Any], error_type: type[Exception], message: str
) -> None:
    with pytest.raises(error_type, match=message):
        anabranch.fit(nn.Linear(2, 1), source, progress=False, **options)


@pytest.mark.parametrize(
    ("rows", "options", "remedy"),
    [
        (9, {"batch_size": 1}, "use batch_size 3"),
        (8, {"batch_size": 1}, "use batch_size 2"),
        (9, {"batch_size": 2}, "use batch_size 3"),
        (6, {"workers": 2, "batch_size": 2}, "use batch_size 3"),
        (3, {"workers": 3, "batch_size": 1}, "use fewer workers or more data"),
    ],
)
def test_batches_of_one_example_are_rejected_only_if_the_module_has_batch_norm(
    rows: int, options: dict[str, Any], remedy: str
) -> None:
    rng = np.random.default_rng(0)
    (x, y), test = ((rng.normal(size=(n, 4)), np.arange(n) % 3) for n in (rows, 3))
    settings: dict[str, Any] = {"test": (test[0], test[1]), "epochs": 1, "progress": False} | options
    with_batch_norm = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)).eval()
    with pytest.raises(UsageError, match=f"only one example, which Sequential cannot train on .* {remedy}"):
        anabranch.fit(with_batch_norm, (x, y), **settings)
    assert not with_batch_norm.training
    assert anabranch.fit(nn.Linear(4, 3), (x, y), **settings).losses
    if "batch_size" in remedy:
        assert anabranch.fit(with_batch_norm, (x, y), **settings | {"batch_size": int(remedy[-1])}).losses


def test_excessive_learning_rate_raises_diverged_error(data: str) -> None:
    torch.manual_seed(0)  # from some initial weights, even this rate reaches a point with zero gradient
    with pytest.raises(DivergedError, match="use a lower learning rate"):
        anabranch.fit(nn.Linear(16, 3), data, learning_rate=1e38, **OPTIONS)
