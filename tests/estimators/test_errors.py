"""Estimator errors follow scikit-learn's conventions: a ValueError or TypeError with a one-line message."""

import warnings
from typing import Any

import numpy as np
import pytest
from estimators_data import CLOUDS, NAMES
from scipy.sparse import csr_array
from sklearn.base import BaseEstimator, clone
from sklearn.exceptions import NotFittedError

from anabranch import BernoulliRBM, DBNClassifier, MLPClassifier
from anabranch.errors import AnabranchError, DivergedError
from anabranch.optim import Rule
from anabranch.strategies import Averaging, Downpour, Hosting
from anabranch.utils.notices import Notice

RBM = BernoulliRBM(4, n_iter=2, random_state=0)
MLP = MLPClassifier((4,), max_iter=2, random_state=0)
DBN = DBNClassifier((4,), pretrain_iter=1, max_iter=2, random_state=0)


INVALID: list[tuple[BaseEstimator, dict[str, Any], type[Exception], str]] = [
    (RBM, {"n_components": 0}, ValueError, "n_components == 0, must be >= 1."),
    (RBM, {"n_components": 2.5}, TypeError, "n_components must be an instance of int, not float."),
    (RBM, {"n_iter": -1}, ValueError, "n_iter == -1, must be >= 0."),
    (RBM, {"learning_rate": 0}, ValueError, "learning_rate == 0, must be > 0"),
    (RBM, {"learning_rate": np.nan}, ValueError, "learning rate must be a positive number, but got nan."),
    (RBM, {"momentum": 1.0}, ValueError, "momentum == 1.0, must be < 1."),
    (RBM, {"algorithm": "sml"}, ValueError, "Unknown algorithm 'sml'. Choose one of: cd, pcd."),
    (RBM, {"dtype": "float16"}, ValueError, "Unknown dtype 'float16'. Did you mean 'float64'?"),
    (RBM, {"strategy": "sampled-averaging"}, ValueError, "sampled-averaging needs a loss to minimize, but contrastive"),
    (RBM, {"workers": 61}, ValueError, "Cannot split 60 examples among 61 workers. Reduce the number of workers"),
    (MLP, {"strategy": "averagin"}, ValueError, "Unknown strategy 'averagin'. Did you mean 'averaging'?"),
    (MLP, {"strategy": "admm"}, ValueError, "model-parallel strategies.* `anabranch.fit` or `anabranch train`"),
    (MLP, {"strategy": Averaging}, TypeError, r"must be a name \(allreduce, .*\) or an object such as Averaging"),
    (MLP, {"strategy": Averaging(Rule(learning_rate=0.3))}, ValueError, "Remove `rule` from Averaging"),
    (
        MLP,
        {"strategy": Downpour(hosting=Hosting("ranks", 1))},
        ValueError,
        "dedicated parameter servers. Remove `hosting` .* `anabranch train`",
    ),
    (
        MLP,
        {"hidden_layer_sizes": (4, 0)},
        ValueError,
        r"hidden_layer_sizes must contain positive integers, got \(4, 0\).",
    ),
    (MLP, {"batch_size": "big"}, TypeError, "batch_size must be an instance of int, not str."),
    (MLP, {"batch_size": 1, "workers": 7}, ValueError, "Use batch_size 2 or more, or 6 workers."),
    (
        MLP,
        {"solver": "lbfgs"},
        ValueError,
        "solver='lbfgs' is not supported.* solver='adam' with learning_rate",
    ),
    (
        MLP,
        {"solver": "adam", "momentum": 0.5},
        ValueError,
        "Momentum 0.5 requires the sgd optimizer, not adam",
    ),
    (
        DBN,
        {"solver": "adagrad", "momentum": 0.9},
        ValueError,
        "Momentum 0.9 requires the sgd optimizer, not adagrad",
    ),
    (MLP, {"activation": "logistics"}, ValueError, "Unknown activation 'logistics'"),
    (MLP, {"learning_rate": "adaptive"}, ValueError, "learning_rate='adaptive' is not supported.* schedule='linear'"),
    (DBN, {"learning_rate": "invscaling"}, ValueError, "learning_rate='invscaling' is not supported.* schedule="),
    (
        MLP,
        {"learning_rate": 0.3, "learning_rate_init": 0.2},
        ValueError,
        "learning_rate=0.3 conflicts with its alias learning_rate_init=0.2",
    ),
    (MLP, {"learning_rate_init": 0}, ValueError, "learning_rate_init == 0, must be > 0"),
    (
        MLP,
        {"learning_rate": "constant", "schedule": "linear"},
        ValueError,
        "schedule='linear' conflicts with learning_rate='constant'.* learning_rate_init",
    ),
    (MLP, {"power_t": 0.3}, ValueError, "power_t applies only to learning_rate='invscaling'.* Remove it"),
    (MLP, {"max_fun": 9}, ValueError, "max_fun applies only to solver='lbfgs'.* Remove it, and use max_iter"),
    (MLP, {"beta_1": 1.0}, ValueError, "beta_1 == 1.0, must be < 1."),
    (MLP, {"epsilon": 0.0}, ValueError, "epsilon == 0.0, must be > 0"),
    (MLP, {"n_iter_no_change": 0}, ValueError, "n_iter_no_change == 0, must be >= 1."),
    (
        MLP,
        {"early_stopping": True, "validation_fraction": 0.01},
        ValueError,
        "holds out 1 of n_samples=60, but .* at least 2",
    ),
    (
        MLP,
        {"early_stopping": True, "validation_fraction": 0.99},
        ValueError,
        "holds out 60 of n_samples=60, but .* 1 training",
    ),
    (
        MLP,
        {"early_stopping": True, "strategy": "hogwild"},
        ValueError,
        "early_stopping requires a synchronous strategy, but hogwild is asynchronous. Use strategy=",
    ),
    (DBN, {"early_stopping": True, "strategy": Downpour()}, ValueError, "but downpour is asynchronous"),
    (MLP, {"schedule": "adaptive"}, ValueError, "Unknown schedule 'adaptive'"),
    (DBN, {"hidden_layer_sizes": ()}, ValueError, "A DBN needs at least one hidden layer"),
    (DBN, {"dropout": 1.0}, ValueError, "dropout == 1.0, must be < 1."),
    (DBN, {"gibbs_steps": 0}, ValueError, "gibbs_steps == 0, must be >= 1."),
    (DBN, {"pretraining": "denoise"}, ValueError, "Unknown pretraining 'denoise'. Did you mean 'denoising'?"),
    (DBN, {"pretraining": "denoising", "corruption": 1.0}, ValueError, "corruption == 1.0, must be < 1."),
    (DBN, {"corruption": 0.5}, ValueError, "corruption 0.5 .* pretraining denoising.* contrastive"),
    (DBN, {"pretraining": "denoising", "persistent": True}, ValueError, "persistent .* pretraining contrastive"),
]


@pytest.mark.parametrize(("estimator", "parameters", "kind", "message"), INVALID, ids=lambda each: str(each)[:40])
def test_invalid_parameter_raises_one_line_builtin_error(
    estimator: BaseEstimator, parameters: dict[str, Any], kind: type[Exception], message: str
) -> None:
    with pytest.raises(kind, match=message) as caught:
        clone(estimator).set_params(**parameters).fit(CLOUDS, NAMES)
    assert not isinstance(caught.value, AnabranchError)
    assert "\n" not in str(caught.value)
    assert "--" not in str(caught.value)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("estimator", [RBM, MLP, DBN], ids=["RBM", "MLP", "DBN"])
def test_divergence_error_names_the_learning_rate_to_lower(estimator: BaseEstimator) -> None:
    diverging = clone(estimator).set_params(learning_rate=1e30)
    x = CLOUDS * 1e30
    with pytest.raises(ValueError, match=r"diverged.* Lower .*learning_rate \(now 1e\+30\), or scale") as caught:
        diverging.set_params(dtype="float32").fit(x, NAMES)
    assert isinstance(caught.value.__cause__, DivergedError)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_divergence_in_partial_fit_raises_value_error() -> None:
    with pytest.raises(ValueError, match="BernoulliRBM diverged"):
        clone(RBM).set_params(learning_rate=1e300).partial_fit(CLOUDS * 1e300)


def test_partial_fit_rejects_missing_incomplete_or_changed_classes() -> None:
    with pytest.raises(ValueError, match="classes must be passed on the first call to partial_fit"):
        clone(MLP).partial_fit(CLOUDS, NAMES)
    with pytest.raises(ValueError, match=r"label 'cat', which is not in classes \['ape', 'bear'\]"):
        clone(MLP).partial_fit(CLOUDS, NAMES, classes=["ape", "bear"])
    started = clone(MLP).partial_fit(CLOUDS, NAMES, classes=np.unique(NAMES))
    started.partial_fit(CLOUDS, NAMES, classes=list(reversed(np.unique(NAMES))))
    with pytest.raises(ValueError, match=r"first call to partial_fit used the classes \['ape', 'bear', 'cat'\]"):
        started.partial_fit(CLOUDS, NAMES, classes=[*np.unique(NAMES), "dog"])


@pytest.mark.parametrize("method", ["transform", "gibbs", "score_samples", "free_energy"])
def test_unfitted_rbm_raises_not_fitted_error(method: str) -> None:
    with pytest.raises(NotFittedError):
        getattr(clone(RBM), method)(CLOUDS)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("estimator", [RBM, MLP, DBN], ids=["RBM", "MLP", "DBN"])
def test_failed_refit_keeps_the_previous_fitted_state(estimator: BaseEstimator) -> None:
    """The refit has different classes and features, and fails on an invalid parameter or by divergence."""
    fitted = clone(estimator).fit(CLOUDS, NAMES)
    before = {name: id(value) for name, value in vars(fitted).items()}
    wider = np.hstack([CLOUDS, CLOUDS])
    for broken, x in (({"batch_size": 0}, wider), ({"learning_rate": 1e30, "dtype": "float32"}, wider * 1e30)):
        original = {name: fitted.get_params()[name] for name in broken}
        with pytest.raises(ValueError, match=r"batch_size|diverged"):
            fitted.set_params(**broken).fit(x, np.where(NAMES[0] == NAMES, "other", NAMES))
        fitted.set_params(**original)
        assert {name: id(value) for name, value in vars(fitted).items()} == before


def test_failed_first_fit_leaves_the_classifier_unfitted() -> None:
    broken = clone(MLP).set_params(solver="lbfgs")
    with pytest.raises(ValueError, match="lbfgs"):
        broken.fit(CLOUDS, NAMES)
    with pytest.raises(NotFittedError):
        broken.predict(CLOUDS)


@pytest.mark.parametrize("estimator", [RBM, MLP, DBN], ids=["RBM", "MLP", "DBN"])
@pytest.mark.parametrize("to_array", [np.asarray, csr_array])
def test_large_unscaled_inputs_trigger_a_warning(estimator: BaseEstimator, to_array: Any) -> None:
    with pytest.warns(Notice, match=r"^The values of X range from 0 to 16, .* too large .*: scale it .* sklearn"):
        clone(estimator).fit(to_array(np.round(CLOUDS * 16)), NAMES)


@pytest.mark.parametrize("estimator", [RBM, DBN], ids=["RBM", "DBN"])
def test_standardized_inputs_to_binary_units_trigger_a_warning(estimator: BaseEstimator) -> None:
    x = (CLOUDS - CLOUDS.mean(0)) / CLOUDS.std(0)
    with pytest.warns(Notice, match=r"^The values of X range from -\S+ to \S+, but binary units require \[0, 1\]"):
        clone(estimator).fit(x, NAMES)


def test_acceptable_inputs_outside_zero_to_one_cause_no_warning() -> None:
    """Standardized inputs are fine without RBM pretraining, and so are values slightly above 1."""
    x = (CLOUDS - CLOUDS.mean(0)) / CLOUDS.std(0)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", Notice)
        clone(MLP).fit(x, NAMES)
        clone(DBN).set_params(pretrain_iter=0).fit(x, NAMES)
        clone(DBN).fit(CLOUDS * 1.05, NAMES)  # scaling fitted on another split may slightly exceed 1
    assert not caught
