"""`fit(device=...)` moves the module to the device for training, and back afterwards."""

from typing import Any

import numpy as np
import pytest
import torch
from devices import DEVICES, GPU
from torch import nn
from torch.nn import functional as F

import anabranch
from anabranch.errors import AnabranchError, UsageError
from anabranch.training.model_phases import ModelWorkload

OPTIONS: dict[str, Any] = {"epochs": 3, "batch_size": 10, "threads": 1, "progress": False}


def examples() -> tuple[np.ndarray, np.ndarray]:
    x = np.random.default_rng(0).normal(size=(300, 6)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(int)


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.1), nn.Linear(8, 2))


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("original_device", DEVICES)
@pytest.mark.parametrize("workers", [1, 3])
def test_trained_module_returns_to_its_original_device(original_device: str, device: str, workers: int) -> None:
    if (original_device, device) == ("cuda", "cpu"):
        pytest.skip("fit rejects a GPU module for CPU training")
    module, devices = network().to(original_device), set[str]()
    weight = module[0].weight
    memory = weight.data_ptr()

    def on_epoch(_epoch: anabranch.Epoch) -> None:
        devices.add(weight.device.type)

    def accuracy(outputs: torch.Tensor, targets: torch.Tensor) -> float:
        return float((outputs.numpy().argmax(1) == targets.numpy()).mean())  # scikit-learn needs CPU tensors

    options = OPTIONS | {"workers": workers, "on_epoch": on_epoch, "metrics": {"accuracy": accuracy}}
    result = anabranch.fit(module, examples(), device=device, learning_rate=0.1, **options)
    assert devices == {device}
    assert {x.device.type for x in module.state_dict().values()} == {original_device}
    assert (module[0].weight is weight, weight.data_ptr()) == (True, memory)
    assert result.test_error is not None
    assert result.test_error < 0.2
    assert result.metrics["accuracy"] == pytest.approx(1 - result.test_error)


@pytest.mark.parametrize("device", [GPU])
def test_gpu_module_without_device_argument_raises_usage_error(device: str) -> None:
    with pytest.raises(UsageError, match=r"on cuda:0, but training uses the CPU .*model\.cpu\(\).* device"):
        anabranch.fit(network().to(device), examples(), **OPTIONS)


def test_custom_module_on_a_gpu_cannot_be_timed_on_a_simulated_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.utils.gpus.count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    with pytest.raises(UsageError, match=r"timed on the CPU\. Remove device or cluster"):
        anabranch.fit(network(), examples(), device="cuda", cluster="laptop", workers=2, **OPTIONS)


def test_gpu_out_of_memory_error_suggests_a_smaller_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_out_of_memory(*_: object) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 3 GiB")

    monkeypatch.setattr(ModelWorkload, "_train_rank", raise_out_of_memory)
    with pytest.raises(AnabranchError, match=r"Out of memory .* smaller --batch-size, or fewer workers"):
        anabranch.fit(network(), examples(), loss=F.cross_entropy, **OPTIONS)
