"""A check of whether a column of distinct values predicts the target."""

import numpy as np
import pandas as pd

from anabranch.data.tensors import Array

_SIGNIFICANT = 2.5  # standard deviations


def is_related(values: Array, labels: Array, *, is_regression: bool) -> bool:
    """Return whether the `labels` have a trend in the distinct `values`, or are similar where those are close."""
    ordered = labels[np.argsort(values, kind="stable")]
    series = [pd.Series(ordered).rank()] if is_regression else [ordered == k for k in np.unique(ordered)[-10:]]
    position = np.linspace(-(3**0.5), 3**0.5, len(ordered))
    for each in (np.asarray(x, np.float64) for x in series):
        z = (each - each.mean()) / (each.std() or 1.0)
        if max(abs(z @ position), z[1:] @ z[:-1]) > _SIGNIFICANT * np.sqrt(len(z)):
            return True
    return False
