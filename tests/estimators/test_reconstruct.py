"""The reconstruction of an RBM estimator."""

import numpy as np
from scipy.sparse import csr_matrix
from scipy.special import expit
from sklearn.datasets import load_digits

from anabranch import BernoulliRBM


def test_reconstruction_is_the_mean_field_pass_and_finds_outliers():
    x = load_digits().data[:300] / 16
    rbm = BernoulliRBM(16, n_iter=3, random_state=0).fit(x)
    expected = expit(expit(x @ rbm.components_.T + rbm.intercept_hidden_) @ rbm.components_ + rbm.intercept_visible_)
    np.testing.assert_allclose(rbm.reconstruct(csr_matrix(x)), expected, atol=1e-6)
    usual, inverted = (np.square(rbm.reconstruct(rows) - rows).sum(1) for rows in (x, 1 - x))
    assert usual.max() < inverted.min()
