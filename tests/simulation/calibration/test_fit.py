"""Fitting compute speeds to measured step times."""

import math

import numpy as np
import pytest

from anabranch.simulation.calibration.compute import FULL
from anabranch.simulation.calibration.fit import StepMeasurement, fit_speed, fit_speeds, fit_terms
from anabranch.simulation.cluster import Speed, step_seconds

TRUE = Speed(
    flop_per_second=100e9,
    precision="float32",
    kind="contrastive",
    activities_per_second=5e8,
    parameters_per_second=2e9,
    updates_per_second=1e9,
    step_seconds=40e-6,
    update_seconds=50e-6,
)


def make_measurements(rng: np.random.Generator | None = None, sigma: float = 0.0) -> list[StepMeasurement]:
    """Return the grid's contrastive step times under `TRUE`, with optional log-normal noise."""
    measurements = []
    for case in FULL.cases("float32"):
        if case.shape.kind == "contrastive":
            load = case.shape.load
            seconds = step_seconds([TRUE], load, case.batch, "float32", fused=case.fused)
            noise = math.exp(sigma * rng.standard_normal()) if rng else 1.0
            measurements.append(StepMeasurement(load, case.batch, "float32", case.fused, seconds * noise))
    return measurements


def speed_parameters(speed: Speed) -> list[float]:
    return [
        speed.flop_per_second,
        speed.activities_per_second,
        speed.parameters_per_second,
        speed.updates_per_second,
        speed.step_seconds,
        speed.update_seconds,
    ]


def test_compute_speed_is_recovered_from_noise_free_step_times() -> None:
    fitted = fit_speed(make_measurements())
    assert (fitted.kind, fitted.precision) == ("contrastive", "float32")
    assert speed_parameters(fitted) == pytest.approx(speed_parameters(TRUE), rel=1e-6)


def test_step_times_are_predicted_within_three_percent_from_noisy_measurements() -> None:
    fitted = fit_speeds(make_measurements(np.random.default_rng(1), sigma=0.03))
    exact = make_measurements()
    predicted = [step_seconds(fitted.speeds, row.load, row.batch, "float32", fused=row.fused) for row in exact]
    assert predicted == pytest.approx([row.seconds for row in exact], rel=0.03)
    assert fitted.median_error < 0.03 < fitted.worst_error < 0.15


def test_fitted_compute_speed_is_robust_to_a_few_outliers() -> None:
    with_outliers = [
        StepMeasurement(row.load, row.batch, row.precision, row.fused, row.seconds * (3 if number % 10 == 0 else 1))
        for number, row in enumerate(make_measurements())
    ]
    assert speed_parameters(fit_speed(with_outliers)) == pytest.approx(speed_parameters(TRUE), rel=0.02)


def test_constant_step_times_are_fitted_with_infinite_flop_and_update_rates() -> None:
    load = FULL.shapes[0].load
    constant = [StepMeasurement(load, batch, "float32", fused, 1e-3) for batch in (1, 2, 4) for fused in (True, False)]
    fitted = fit_speed(constant)
    assert fitted.activities_per_second == fitted.flop_per_second == fitted.updates_per_second == math.inf
    assert fitted.step_seconds + load.parameters / fitted.parameters_per_second == pytest.approx(1e-3)


def test_separate_speed_is_fitted_for_each_training_algorithm_and_precision() -> None:
    loads = [FULL.shapes[0].load, FULL.shapes[-1].load]
    measurements = [
        StepMeasurement(load, batch, precision, True, 1e-3 * batch)
        for load in loads
        for precision in ("float32", "float64")
        for batch in (1, 2)
    ]
    fitted = fit_speeds(measurements)
    assert [(speed.kind, speed.precision) for speed in fitted.speeds] == [
        ("contrastive", "float32"),
        ("contrastive", "float64"),
        ("autograd", "float32"),
        ("autograd", "float64"),
    ]
    assert fitted.worst_error < 1e-6


def test_cost_model_fit_recovers_linear_coefficients_despite_an_outlier() -> None:
    """The true line is 2 + 3 n. The last point of the second fit is twice too high."""
    assert fit_terms([(1, 1), (1, 2)], [5.0, 8.0]) == pytest.approx([2, 3])
    assert fit_terms([(1, 1), (1, 2), (1, 4), (1, 8), (1, 16)], [5, 8, 14, 26, 100]) == pytest.approx([2, 3], rel=0.02)
