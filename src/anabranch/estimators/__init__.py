"""Estimators with the scikit-learn interface.

They use the same `Trainer` as `anabranch train`, on simulated workers or in a process group, and write no files.
"""

from anabranch.estimators.cnn import CNNClassifier
from anabranch.estimators.dbn import DBNClassifier
from anabranch.estimators.mlp import MLPClassifier
from anabranch.estimators.rbm import BernoulliRBM
from anabranch.estimators.regressor import MLPRegressor

__all__ = ["BernoulliRBM", "CNNClassifier", "DBNClassifier", "MLPClassifier", "MLPRegressor"]
