"""A kernel that gathers rows of bytes, converts them to floats and scales them in one pass."""

import numpy as np

from anabranch.kernels.kernel import Array, compiled
from anabranch.kernels.scalars import store


@compiled
def gather_scaled(features: Array, index: Array, scale: Array, shift: Array, out: Array) -> None:
    """Write features[index] * scale + shift to `out` of shape [rows, features], converting bytes to floats.

    `scale` and `shift` [features] are float32, or float64 for a float64 result. Reading bytes moves a quarter of the
    memory of float32, which matters for scattered rows. A negative or too large index raises `IndexError`.
    """
    for i in range(len(index)):
        if not 0 <= index[i] < len(features):
            raise IndexError("Cannot gather the batch: a row index is negative or exceeds the dataset's last row.")
        row = features[index[i]]
        for j in range(len(row)):
            out[i, j] = store(np.float32(row[j]) * scale[j] + shift[j], out)
