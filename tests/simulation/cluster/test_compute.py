"""Cost model of training steps, augmentation and shared cores."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.errors import UsageError
from anabranch.simulation.cluster import (
    AugmentationSpeed,
    Load,
    Nodes,
    Speed,
    augmentation_seconds,
    slowdown,
    step_seconds,
)

LOAD = Load("contrastive", parameters=1000, flop=600, activations=40)
SPEED = Speed(
    flop_per_second=300.0,
    activities_per_second=80.0,
    parameters_per_second=500.0,
    updates_per_second=250.0,
    step_seconds=3.0,
    update_seconds=0.5,
)


def test_step_time_is_the_sum_of_overhead_example_costs_and_update_cost() -> None:
    """A step takes 3 s, the parameters 2 s, each example 2 + 0.5 s, and an unfused update 0.5 + 4 s."""
    assert step_seconds([SPEED], LOAD, 10, "float32", fused=True) == 3 + 2 + 10 * 2.5
    assert step_seconds([SPEED], LOAD, 10, "float32", fused=False) == 3 + 2 + 10 * 2.5 + 4.5


def test_operations_without_a_configured_compute_speed_take_no_time() -> None:
    assert step_seconds([Speed(300.0)], LOAD, 4, "float32", fused=False) == 4 * 2


def test_step_time_uses_the_first_compute_speed_matching_precision_and_algorithm() -> None:
    speeds = [
        Speed(1.0, precision="bf16-mixed"),
        Speed(2.0, kind="backprop"),
        Speed(3.0, precision="float32", kind="contrastive"),
        Speed(4.0),
    ]
    speed_used = {
        (precision, kind): 600 / step_seconds(speeds, Load(kind, 1, 600, 1), 1, precision, fused=True)
        for precision in ("bf16-mixed", "float32", "float64")
        for kind in ("contrastive", "backprop")
    }
    assert speed_used == pytest.approx(
        {
            ("bf16-mixed", "contrastive"): 1,
            ("bf16-mixed", "backprop"): 1,
            ("float32", "contrastive"): 3,
            ("float32", "backprop"): 2,
            ("float64", "contrastive"): 4,
            ("float64", "backprop"): 2,
        }
    )


def test_augmentation_time_sums_batch_pixel_and_elastic_costs() -> None:
    """A batch takes 1 s. Each of its 4 images of 6 pixels takes 3 s, plus 2 s with elastic deformation."""
    speed = AugmentationSpeed(pixels_per_second=2.0, elastic_pixels_per_second=3.0, batch_seconds=1.0)
    assert augmentation_seconds(speed, 6, 4, elastic=False) == 1 + 4 * 3
    assert augmentation_seconds(speed, 6, 4, elastic=True) == 1 + 4 * (3 + 2)


def test_precision_without_a_configured_compute_speed_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="float64"):
        step_seconds([Speed(1.0, precision="float32")], LOAD, 1, "float64", fused=True)


@given(st.integers(1, 500), st.integers(1, 500))
def test_throughput_increases_with_batch_size(small: int, more: int) -> None:
    rates = [b / step_seconds([SPEED], LOAD, b, "float32", fused=True) for b in (small, small + more)]
    assert rates[0] < rates[1] < 1 / 2.5


def test_slowdown_is_interpolated_between_measured_process_counts() -> None:
    nodes = Nodes(1, 8, (2, 6), (1.2, 2.0))
    assert [slowdown(nodes, n) for n in (1, 2, 4, 6)] == pytest.approx([1, 1.2, 1.6, 2.0])
    assert [slowdown(nodes, n) for n in (7, 8)] == [2.0, 2.0]  # one core per process
    assert [slowdown(nodes, n) for n in (12, 16)] == [3.0, 4.0]  # processes share cores


def test_simulated_node_slows_down_when_it_runs_more_processes_than_it_has_cores() -> None:
    assert [slowdown(Nodes(1, 4), n) for n in (1, 4, 6, 8)] == [1, 1, 1.5, 2]


@given(st.integers(1, 64), st.integers(1, 200))
def test_slowdown_never_decreases_with_more_processes(cores: int, processes: int) -> None:
    nodes = Nodes(1, cores, (4, 32), (1.1, 3.0))
    assert slowdown(nodes, processes) <= slowdown(nodes, processes + 1)
    assert math.isfinite(slowdown(nodes, processes))
