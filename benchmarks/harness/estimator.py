"""Adapter for RBM candidates with scikit-learn's estimator interface."""

from collections.abc import Callable
from typing import Any

import numpy as np

from harness.worker import Settings, Train, Trained


def training(settings: Settings, make: Callable[[int], Any]) -> Train:
    """Return a function that fits the estimator `make(epochs)` on data in the dtype of `settings.precision`."""
    dtype = np.float64 if settings.precision == "float64" else np.float32
    data = np.load(settings.data).astype(dtype, copy=False)

    def train(epochs: int) -> Trained:
        rbm = make(epochs).fit(data)
        parameters = {
            "weight": rbm.components_,
            "visible_bias": rbm.intercept_visible_,
            "hidden_bias": rbm.intercept_hidden_,
        }
        return Trained(epochs * len(data), {k: np.asarray(v, np.float32) for k, v in parameters.items()})

    return train
