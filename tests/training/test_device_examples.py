"""Examples stored on or transferred to a device must give the same batches as on the CPU."""

from dataclasses import replace

import pytest
import torch
from devices import DEVICES

from anabranch.data import Examples
from anabranch.strategies.runtime.shard import Shard
from anabranch.testing import tasks
from anabranch.training.inputs import placed as module
from anabranch.training.inputs.placed import DeviceExamples, TransferredRows, place_on_device
from anabranch.types import Batch

N, WIDTH = 60, 6


def examples(kind: str) -> Examples:
    rng = torch.Generator().manual_seed(0)
    classes = torch.randint(3, (N,), generator=rng)
    x = torch.rand(N, WIDTH, generator=rng)
    match kind:
        case "bytes":
            scale, shift = torch.rand(WIDTH, generator=rng, dtype=torch.float64), torch.tensor(-0.5).double()
            return Examples((255 * x).to(torch.uint8), classes, scale / 255, shift)
        case "images":
            return Examples(x, classes, shape=(1, 2, 3))
        case "subset":
            return Examples(torch.rand(2 * N, WIDTH), classes, rows=torch.randperm(2 * N, generator=rng)[:N])
        case "targets":
            return Examples(x.double(), torch.rand(N, 2, generator=rng).double())
    return Examples(x)


def assert_same(actual: Batch, expected: Batch, device: str, tolerance: float = 0.0) -> None:
    assert actual.x.device.type == device
    assert actual.x.shape == expected.x.shape
    torch.testing.assert_close(actual.x.cpu(), expected.x, rtol=tolerance, atol=tolerance)
    assert (actual.y is None) == (expected.y is None)
    if actual.y is not None and expected.y is not None:
        assert torch.equal(actual.y.cpu(), expected.y)
        assert actual.y.dtype == expected.y.dtype


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("kind", ["plain", "bytes", "images", "subset", "targets"])
def test_device_batches_match_cpu_batches(kind: str, dtype: torch.dtype, device: str) -> None:
    rows = examples(kind)
    tolerance = {torch.float32: 1e-6, torch.float64: 1e-14, torch.bfloat16: 8e-3}[dtype] if kind == "bytes" else 0.0
    for source in (
        DeviceExamples.from_examples(rows, torch.device(device)),
        TransferredRows(rows, torch.device(device)),
    ):
        shard = Shard(rows, torch.randperm(N), N, 0, 1, 7, seed=3, dtype=dtype)
        other = replace(shard, source=source)
        for epoch in range(2):
            for actual, expected in zip(other.batches(epoch), shard.batches(epoch), strict=True):
                assert_same(actual, expected, device, tolerance)
        assert_same(other.draw(5, 0.5, "own"), shard.draw(5, 0.5, "own"), device, tolerance)
        for actual, expected in zip(source.chunks(25, dtype), rows.chunks(25, dtype), strict=True):
            assert_same(actual, expected, device, tolerance)


def test_dataset_is_cached_on_the_device_unless_memory_mapped_or_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    rows, meta = tasks.examples(), torch.device("meta")  # a second device that needs no memory
    first, second = place_on_device(rows, meta), place_on_device(rows, meta)
    assert isinstance(first, DeviceExamples)
    assert first is second
    assert place_on_device(rows, torch.device("cpu")) is rows
    assert isinstance(place_on_device(replace(rows, mapped=True), meta), TransferredRows)
    monkeypatch.setattr(module, "_fits_in_memory", lambda *_: False)
    assert isinstance(place_on_device(rows, meta), TransferredRows)
