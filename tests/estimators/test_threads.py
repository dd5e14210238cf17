"""Estimators keep torch's thread count, unless a step is too small to benefit from several threads."""

from collections.abc import Iterator

import numpy as np
import pytest
import torch

from anabranch import MLPClassifier
from anabranch.estimators.workload import LossCurves


@pytest.fixture(autouse=True)
def two_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)


@pytest.mark.parametrize(("units", "used"), [(10, 1), (3000, 2)])
def test_thread_count_is_temporarily_reduced_to_one_for_small_networks(
    units: int, used: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    thread_counts: list[int] = []
    on_epoch = LossCurves.on_epoch

    def record_threads(curves: LossCurves, *args: object) -> None:
        thread_counts.append(torch.get_num_threads())
        on_epoch(curves, *args)  # type: ignore[arg-type]

    monkeypatch.setattr(LossCurves, "on_epoch", record_threads)
    x, y = np.random.default_rng(0).random((100, 50)), np.arange(100) % 2
    MLPClassifier((units,), batch_size=100, random_state=0).partial_fit(x, y, classes=[0, 1])
    assert thread_counts == [used]
    assert torch.get_num_threads() == 2
