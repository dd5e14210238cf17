"""Calibration of the augmentation speed, tested with a fake clock."""

import pytest
import torch
from torch import Tensor

from anabranch.data import Examples
from anabranch.data.augmentation.rows import AugmentedExamples
from anabranch.simulation.calibration import compute
from anabranch.simulation.calibration.compute import measure_augmentation_speed
from anabranch.simulation.cluster import AugmentationSpeed, augmentation_seconds
from anabranch.types import Batch

KNOWN = AugmentationSpeed(pixels_per_second=3e7, elastic_pixels_per_second=2e7, batch_seconds=4e-4)


@pytest.mark.slow
def test_augmentation_benchmark_recovers_a_known_augmentation_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    now, plain_take, augmented_take = 0.0, Examples.take, AugmentedExamples.take

    def timed_take(rows: Examples, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        nonlocal now
        now += 1e-3  # reading time must not count as augmentation
        return plain_take(rows, index, dtype)

    def timed_augmented_take(rows: AugmentedExamples, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        nonlocal now
        _, height, width = rows.shape
        now += augmentation_seconds(KNOWN, height * width, len(index), elastic=rows.ranges.elastic > 0)
        return augmented_take(rows, index, dtype)

    monkeypatch.setattr(Examples, "take", timed_take)
    monkeypatch.setattr(AugmentedExamples, "take", timed_augmented_take)
    monkeypatch.setattr(compute, "perf_counter", lambda: now)
    speed = measure_augmentation_speed(rounds=1, seconds=1e-3)
    assert speed.pixels_per_second == pytest.approx(KNOWN.pixels_per_second)
    assert speed.elastic_pixels_per_second == pytest.approx(KNOWN.elastic_pixels_per_second)
    assert speed.batch_seconds == pytest.approx(KNOWN.batch_seconds)
