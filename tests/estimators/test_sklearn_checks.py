"""scikit-learn's estimator checks, applied to every estimator."""

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import SkipTest

import pytest
from sklearn.base import BaseEstimator
from sklearn.utils.estimator_checks import parametrize_with_checks

from anabranch import BernoulliRBM, CNNClassifier, DBNClassifier, MLPClassifier, MLPRegressor

SMALL = [
    CNNClassifier("conv8@3p1-16", image_shape=(1, -1), max_iter=8, batch_size=10, random_state=0),
    BernoulliRBM(4, n_iter=2, random_state=0),
    MLPClassifier((8,), activation="sigmoid", max_iter=8, batch_size=10, random_state=0),
    MLPClassifier(
        (8,), max_iter=40, batch_size=10, random_state=0, early_stopping=True, validation_fraction=0.2, warm_start=True
    ),
    MLPRegressor((8,), max_iter=8, batch_size=10, dtype="input", random_state=0),
    DBNClassifier((8, 6), pretrain_iter=1, max_iter=10, batch_size=10, random_state=0),
]

RANDOM_UNIT = (
    "score_samples flips one random unit of each row, as scikit-learn's own BernoulliRBM does, for which scikit-learn "
    "expects the same failure: the n-th row of any data gets the n-th draw."
)
EXPECTED_FAILURES = {
    "check_methods_sample_order_invariance": RANDOM_UNIT,
    "check_methods_subset_invariance": RANDOM_UNIT,
}
WEIGHTS = dict.fromkeys(
    (f"check_sample_weight_equivalence_on_{kind}_data" for kind in ("dense", "sparse")),
    "repeating rows changes the minibatches, unlike weighting them; test_regressor.py compares both on full batches.",
)
SKIPPED = {
    "check_array_api_input": "runs only where SCIPY_ARRAY_API is set before scipy is imported; it is for estimators "
    "that compute with any array library, and these compute with torch.",
    "check_classifiers_multilabel_output_format_decision_function": "there is no decision_function; "
    "scikit-learn's own MLPClassifier has none.",
    "check_classifier_data_not_an_array": "the first half, with objects that convert to arrays, has run; the second "
    "requires pandas, which is not a dependency.",
}


def expected_failures(estimator: BaseEstimator) -> dict[str, str]:
    return EXPECTED_FAILURES if isinstance(estimator, BernoulliRBM) else WEIGHTS


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")  # the checks use unscaled data
@parametrize_with_checks(SMALL, expected_failed_checks=expected_failures)  # type: ignore[untyped-decorator]
def test_estimator_passes_scikit_learn_check(estimator: BaseEstimator, check: Callable[[BaseEstimator], Any]) -> None:
    try:
        check(estimator)
    except SkipTest:
        name = check.func.__name__ if isinstance(check, partial) else check.__name__
        assert name in SKIPPED
        pytest.skip(SKIPPED[name])
