"""Multilabel classification."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from estimators_data import CLOUDS, NAMES, NUMBERS
from scipy.sparse import csr_matrix
from sklearn.base import clone
from sklearn.exceptions import DataConversionWarning

from anabranch import DBNClassifier, MLPClassifier

LABELS = np.stack([NUMBERS != 0, NUMBERS == 1, NUMBERS != 2, NUMBERS > 5], 1).astype(int)
"""Four binary labels. The three classes have one, three and one of them, and the last never occurs."""

MLP = MLPClassifier((8,), max_iter=40, batch_size=5, random_state=5)
DBN = DBNClassifier((8,), pretrain_iter=2, max_iter=40, batch_size=5, random_state=5)
both = pytest.mark.parametrize("classifier", [MLP, DBN], ids=["MLP", "DBN"])


@pytest.mark.slow
@both
@pytest.mark.parametrize("options", [{}, {"tol": 1e-3}, {"early_stopping": True, "workers": 2}], ids=str)
def test_multilabel_targets_are_learned_and_survive_save_and_load(
    classifier: Any, options: dict[str, Any], tmp_path: Path
) -> None:
    fitted = clone(classifier).set_params(**options).fit(CLOUDS, LABELS)
    labels, probability = fitted.predict(CLOUDS), fitted.predict_proba(CLOUDS)
    assert (labels == LABELS).mean() > 0.9
    assert probability.shape == (60, 4)
    np.testing.assert_array_equal(probability > 0.5, labels)
    np.testing.assert_allclose(np.exp(fitted.predict_log_proba(CLOUDS)), probability, rtol=1e-5)
    assert fitted.classes_.tolist() == [0, 1, 2, 3]
    assert fitted.out_activation_ == "logistic"
    fitted.save(tmp_path / "kept")
    np.testing.assert_array_equal(type(fitted).load(tmp_path / "kept").predict_proba(CLOUDS), probability)


def test_multilabel_partial_fit_is_bitwise_identical_to_fit() -> None:
    full_fit, incremental = clone(MLP).set_params(max_iter=2).fit(CLOUDS, LABELS), clone(MLP)
    incremental.partial_fit(CLOUDS, LABELS).partial_fit(CLOUDS, csr_matrix(LABELS), classes=range(4))
    np.testing.assert_array_equal(incremental.coefs_[0], full_fit.coefs_[0])


@pytest.mark.slow
def test_inconsistent_or_multioutput_targets_raise_value_error() -> None:
    with pytest.raises(ValueError, match=r"y has 4 label columns, but classes has 3 entries\. Omit classes"):
        clone(MLP).partial_fit(CLOUDS, LABELS, classes=range(3))
    started = clone(MLP).partial_fit(CLOUDS, LABELS)
    for other in (LABELS[:, :3], NUMBERS):
        with pytest.raises(ValueError, match=r"first call to partial_fit used 4 label columns, but"):
            started.partial_fit(CLOUDS, other)
    with pytest.raises(ValueError, match=r"first call to partial_fit used the classes \['ape', 'bear', 'cat'\], but"):
        clone(MLP).fit(CLOUDS, NAMES).partial_fit(CLOUDS, LABELS)
    with pytest.raises(ValueError, match=r"multioutput targets are not supported, but y has shape \[60, 2\]"):
        clone(MLP).fit(CLOUDS, np.stack([NUMBERS, NUMBERS], 1))


@pytest.mark.slow
def test_column_vector_target_is_treated_as_single_label_with_a_warning() -> None:
    with pytest.warns(DataConversionWarning):
        fitted = clone(MLP).fit(CLOUDS, NAMES[:, None])
    assert fitted.predict(CLOUDS).shape == (60,)
