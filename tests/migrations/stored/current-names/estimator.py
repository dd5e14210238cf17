"""A saved estimator continues as it would have without the save."""

import numpy as np

from anabranch import MLPClassifier

X = (np.arange(120) ** 2 % 17).reshape(30, 4) / 16
y = X[:, 0] > 0.4
if __name__ == "__main__":
    classifier = MLPClassifier.load("classifier.safetensors").partial_fit(X, y)
    np.testing.assert_allclose(classifier.coefs_[0], np.load("right.npy"), atol=1e-5)
