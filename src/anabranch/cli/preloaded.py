"""Slow imports that the fork server loads once, so that the runs of an experiment start quickly."""

import sklearn.datasets  # noqa: F401 # Tables and the digits need it.

from anabranch.cli import simulate, train  # noqa: F401
from anabranch.objectives.warm import warm_up

warm_up("float32")  # Loads Numba's compiled kernels.
