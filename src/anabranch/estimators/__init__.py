"""scikit-learn estimators.

They use the `Trainer` of `anabranch train`, on simulated workers or on the processes of a group, and write no files.
"""

from anabranch.estimators.cnn import CNNClassifier
from anabranch.estimators.dbn import DBNClassifier
from anabranch.estimators.mlp import MLPClassifier
from anabranch.estimators.rbm import BernoulliRBM
from anabranch.estimators.regressor import MLPRegressor

__all__ = ["BernoulliRBM", "CNNClassifier", "DBNClassifier", "MLPClassifier", "MLPRegressor"]
