"""Augmentation whose time is known, by a clock of the test's own: its speed is found again."""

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
def test_the_speed_is_found_again(monkeypatch: pytest.MonkeyPatch) -> None:
    now, read, change = 0.0, Examples.take, AugmentedExamples.take

    def reading(rows: Examples, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        nonlocal now
        now += 1e-3  # which is no part of the price
        return read(rows, index, dtype)

    def changing(rows: AugmentedExamples, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        nonlocal now
        _, height, width = rows.shape
        now += augmentation_seconds(KNOWN, height * width, len(index), elastic=rows.ranges.elastic > 0)
        return change(rows, index, dtype)

    monkeypatch.setattr(Examples, "take", reading)
    monkeypatch.setattr(AugmentedExamples, "take", changing)
    monkeypatch.setattr(compute, "perf_counter", lambda: now)
    found = measure_augmentation_speed(rounds=1, seconds=1e-3)
    assert found.pixels_per_second == pytest.approx(KNOWN.pixels_per_second)
    assert found.elastic_pixels_per_second == pytest.approx(KNOWN.elastic_pixels_per_second)
    assert found.batch_seconds == pytest.approx(KNOWN.batch_seconds)
