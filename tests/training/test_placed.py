"""Examples where a device finds them, with the CPU as the device: the same batches, in the same order."""

from dataclasses import replace

import pytest
import torch
from devices import DEVICES

from anabranch.data import Examples
from anabranch.strategies.shard import Shard
from anabranch.testing import tasks
from anabranch.training import placed as module
from anabranch.training.placed import DeviceExamples, TransferredRows, place_on_device
from anabranch.types import Batch

N, WIDTH = 60, 6


def examples(kind: str) -> Examples:
    chance = torch.Generator().manual_seed(0)
    classes = torch.randint(3, (N,), generator=chance)
    x = torch.rand(N, WIDTH, generator=chance)
    match kind:
        case "bytes":
            scale, shift = torch.rand(WIDTH, generator=chance, dtype=torch.float64), torch.tensor(-0.5).double()
            return Examples((255 * x).to(torch.uint8), classes, scale / 255, shift)
        case "pictures":
            return Examples(x, classes, shape=(1, 2, 3))
        case "chosen rows":
            return Examples(torch.rand(2 * N, WIDTH), classes, rows=torch.randperm(2 * N, generator=chance)[:N])
        case "targets":
            return Examples(x.double(), torch.rand(N, 2, generator=chance).double())
    return Examples(x)


def assert_same(found: Batch, expected: Batch, device: str, near: float = 0.0) -> None:
    assert found.x.device.type == device
    assert found.x.shape == expected.x.shape
    torch.testing.assert_close(found.x.cpu(), expected.x, rtol=near, atol=near)
    assert (found.y is None) == (expected.y is None)
    if found.y is not None and expected.y is not None:
        assert torch.equal(found.y.cpu(), expected.y)
        assert found.y.dtype == expected.y.dtype


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("kind", ["plain", "bytes", "pictures", "chosen rows", "targets"])
def test_batches_are_those_of_the_cpu(kind: str, dtype: torch.dtype, device: str) -> None:
    rows = examples(kind)
    rounded = {torch.float32: 1e-6, torch.float64: 1e-14, torch.bfloat16: 8e-3}[dtype] if kind == "bytes" else 0.0
    for there in (
        DeviceExamples.from_examples(rows, torch.device(device)),
        TransferredRows(rows, torch.device(device)),
    ):
        shard = Shard(rows, torch.randperm(N), N, 0, 1, 7, seed=3, dtype=dtype)
        other = replace(shard, source=there)
        for epoch in range(2):
            for found, expected in zip(other.batches(epoch), shard.batches(epoch), strict=True):
                assert_same(found, expected, device, rounded)
        assert_same(other.draw(5, 0.5, "own"), shard.draw(5, 0.5, "own"), device, rounded)
        for found, expected in zip(there.chunks(25, dtype), rows.chunks(25, dtype), strict=True):
            assert_same(found, expected, device, rounded)


def test_workers_of_a_process_share_what_is_on_the_device(monkeypatch: pytest.MonkeyPatch) -> None:
    rows, meta = tasks.examples(), torch.device("meta")  # which has no memory, but is another device
    first, second = place_on_device(rows, meta), place_on_device(rows, meta)
    assert isinstance(first, DeviceExamples)
    assert first is second
    assert place_on_device(rows, torch.device("cpu")) is rows
    assert isinstance(place_on_device(replace(rows, mapped=True), meta), TransferredRows)
    monkeypatch.setattr(module, "_fits_in_memory", lambda *_: False)
    assert isinstance(place_on_device(rows, meta), TransferredRows)
