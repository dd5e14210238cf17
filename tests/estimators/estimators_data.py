"""Small datasets shared by the estimator tests."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]

PATTERNS = (np.random.RandomState(0).rand(60, 12) > 0.6).astype(np.float64)
"""Binary features, [60, 12]."""

_CENTERS = np.random.RandomState(1).rand(3, 12)
NUMBERS = np.arange(60) % 3
CLOUDS = np.clip(_CENTERS[NUMBERS] + np.random.RandomState(2).normal(0, 0.1, (60, 12)), 0, 1)
"""Features of three well-separated classes, [60, 12] in [0, 1]."""

NAMES = np.array(["ape", "bear", "cat"])[NUMBERS]
