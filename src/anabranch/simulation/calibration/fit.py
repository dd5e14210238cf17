"""Fitting of the computation cost model to measured step times.

The fit is a non-negative regression that minimizes the relative errors.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from anabranch.kernels.products import PLAIN
from anabranch.objectives import Precision
from anabranch.simulation.cluster import Load, Speed, step_seconds

PASSES = 10  # Number of iterations of reweighted least squares.
MIN_RELATIVE_ERROR = 0.01  # Relative errors are clipped to at least this value when computing the weights.
NEGLIGIBLE_SHARE = 1e-9  # A term with a smaller share of the time is rounding noise.


@dataclass(frozen=True)
class StepMeasurement:
    """The measured mean time of one kind of training step on an otherwise idle core."""

    load: Load
    batch: int
    precision: Precision
    fused: bool
    seconds: float
    matmul: str = PLAIN


@dataclass(frozen=True)
class FittedSpeed:
    """Fitted compute speeds, and their relative errors on the measured training steps.

    Attributes:
        speeds: One entry for each combination of objective kind, precision and matmul backend.
        median_error: Median absolute relative error over all measurements.
        worst_error: Largest absolute relative error.
    """

    speeds: tuple[Speed, ...]
    median_error: float
    worst_error: float


def fit_speeds(rows: Sequence[StepMeasurement]) -> FittedSpeed:
    """Fit CPU speeds to the measured step times in `rows`, separately for each kind of training, precision and backend.

    The result also holds the relative errors of the fit.
    """
    groups: dict[tuple[str, str, str], list[StepMeasurement]] = {}
    for row in rows:
        groups.setdefault((row.load.kind, row.precision, row.matmul), []).append(row)
    speeds = tuple(map(fit_speed, groups.values()))
    errors = [
        abs(step_seconds([speed], row.load, row.batch, row.precision, fused=row.fused) / row.seconds - 1)
        for speed, group in zip(speeds, groups.values(), strict=True)
        for row in group
    ]
    return FittedSpeed(speeds, statistics.median(errors), max(errors))


def fit_speed(rows: Sequence[StepMeasurement]) -> Speed:
    """Fit a CPU core's throughput and overheads to the step times of one kind of training at one precision."""
    step_overhead, per_flop, per_activation, per_parameter, update_overhead, per_update = fit_terms(
        [_get_cost_terms(row) for row in rows], [row.seconds for row in rows]
    )
    return Speed(
        flop_per_second=_invert_cost(per_flop),
        precision=rows[0].precision,
        kind=rows[0].load.kind,
        activities_per_second=_invert_cost(per_activation),
        parameters_per_second=_invert_cost(per_parameter),
        updates_per_second=_invert_cost(per_update),
        step_seconds=step_overhead,
        update_seconds=update_overhead,
        matmul=None if rows[0].matmul == PLAIN else rows[0].matmul,
    )


def fit_terms(terms: Sequence[Sequence[float]], seconds: Sequence[float]) -> list[float]:
    """Fit non-negative coefficients c so that `terms @ c` approximates `seconds`, minimizing the relative error.

    `terms` has shape [n, k] and `seconds` has shape [n]. The result has one cost for each of the k terms.

    Iterative reweighting approximates least absolute deviations, which makes the fit robust to a few outliers.
    """
    from scipy.optimize import nnls  # The import takes half a second, and ranks that only measure do not need it.

    relative = np.asarray(terms, dtype=float) / np.asarray(seconds, dtype=float)[:, None]
    scale = np.maximum(relative.max(axis=0), np.finfo(float).tiny)
    matrix, ones = relative / scale, np.ones(len(seconds))
    weights = ones
    for _ in range(PASSES):
        costs = nnls(matrix * weights[:, None], weights)[0]
        weights = 1 / np.sqrt(np.maximum(np.abs(matrix @ costs - 1), MIN_RELATIVE_ERROR))
    costs[costs < NEGLIGIBLE_SHARE] = 0
    unscaled: Any = costs / scale
    return [float(cost) for cost in unscaled]


def _get_cost_terms(row: StepMeasurement) -> tuple[float, ...]:
    load, unfused = row.load, 0.0 if row.fused else 1.0
    return 1.0, row.batch * load.flop, row.batch * load.activations, load.parameters, unfused, unfused * load.parameters


def _invert_cost(cost: float) -> float:
    return 1 / cost if cost else math.inf
