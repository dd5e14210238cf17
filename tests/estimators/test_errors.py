"""What scikit-learn's users see when something is wrong: ValueError or TypeError, and one sentence."""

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


WRONG: list[tuple[BaseEstimator, dict[str, Any], type[Exception], str]] = [
    (RBM, {"n_components": 0}, ValueError, "n_components == 0, must be >= 1."),
    (RBM, {"n_components": 2.5}, TypeError, "n_components must be an instance of int, not float."),
    (RBM, {"n_iter": -1}, ValueError, "n_iter == -1, must be >= 0."),
    (RBM, {"learning_rate": 0}, ValueError, "learning_rate == 0, must be > 0"),
    (RBM, {"learning_rate": np.nan}, ValueError, "the learning rate must be a positive number, not nan."),
    (RBM, {"momentum": 1.0}, ValueError, "momentum == 1.0, must be < 1."),
    (RBM, {"algorithm": "sml"}, ValueError, "unknown algorithm 'sml': choose one of: cd, pcd."),
    (RBM, {"dtype": "float16"}, ValueError, "unknown dtype 'float16': did you mean 'float64'?"),
    (RBM, {"strategy": "sampled-averaging"}, ValueError, "sampled-averaging goes down a loss, and contrastive"),
    (RBM, {"workers": 61}, ValueError, "61 workers but only 60 examples: use 60 workers or fewer, or more data."),
    (MLP, {"strategy": "averagin"}, ValueError, "unknown strategy 'averagin': did you mean 'averaging'?"),
    (MLP, {"strategy": "admm"}, ValueError, "a network in parts is for `anabranch train` and `anabranch.fit`"),
    (MLP, {"strategy": Averaging}, TypeError, r"use a name \(allreduce, .*\), or an object such as Averaging"),
    (MLP, {"strategy": Averaging(Rule(learning_rate=0.3))}, ValueError, "leave it out of Averaging"),
    (
        MLP,
        {"strategy": Downpour(hosting=Hosting("ranks", 1))},
        ValueError,
        "ranks that serve are for `anabranch train`",
    ),
    (MLP, {"hidden_layer_sizes": (4, 0)}, ValueError, r"hidden_layer_sizes must be whole numbers .*, not \(4, 0\)."),
    (MLP, {"batch_size": "big"}, TypeError, "batch_size must be an instance of int, not str."),
    (MLP, {"batch_size": 1, "workers": 7}, ValueError, "use batch_size 2 or more, or 6 workers."),
    (
        MLP,
        {"solver": "lbfgs"},
        ValueError,
        "solver 'lbfgs' needs all examples at each step.* use solver='adam' with learning_rate",
    ),
    (
        MLP,
        {"solver": "adam", "momentum": 0.5},
        ValueError,
        "momentum 0.5 is for sgd, but the update rule is adam: leave",
    ),
    (
        DBN,
        {"solver": "adagrad", "momentum": 0.9},
        ValueError,
        "momentum 0.9 is for sgd, but the update rule is adagrad",
    ),
    (MLP, {"activation": "logistics"}, ValueError, "unknown activation 'logistics'"),
    (MLP, {"learning_rate": "adaptive"}, ValueError, "no course 'adaptive' here: leave it out, and use schedule='lin"),
    (DBN, {"learning_rate": "invscaling"}, ValueError, "no course 'invscaling' here: leave it out, and use schedule="),
    (MLP, {"learning_rate": 0.3, "learning_rate_init": 0.2}, ValueError, "its other name, 0.2: give one of them."),
    (MLP, {"learning_rate_init": 0}, ValueError, "learning_rate_init == 0, must be > 0"),
    (
        MLP,
        {"learning_rate": "constant", "schedule": "linear"},
        ValueError,
        "schedule is 'linear', but learning_rate 'constant': name the rate by learning_rate_init",
    ),
    (MLP, {"power_t": 0.3}, ValueError, "power_t is for learning_rate='invscaling', which is not here: leave it out"),
    (MLP, {"max_fun": 9}, ValueError, "max_fun is for solver='lbfgs', which is not here: leave it out, and use max_"),
    (MLP, {"beta_1": 1.0}, ValueError, "beta_1 == 1.0, must be < 1."),
    (MLP, {"epsilon": 0.0}, ValueError, "epsilon == 0.0, must be > 0"),
    (MLP, {"n_iter_no_change": 0}, ValueError, "n_iter_no_change == 0, must be >= 1."),
    (MLP, {"early_stopping": True, "validation_fraction": 0.01}, ValueError, "of n_samples=60 holds out 1, but 2 or"),
    (MLP, {"early_stopping": True, "validation_fraction": 0.99}, ValueError, "of n_samples=60 holds out 60, but 2 or"),
    (
        MLP,
        {"early_stopping": True, "strategy": "hogwild"},
        ValueError,
        "early_stopping needs workers that go in step, and under hogwild each goes at its own pace: use strategy=",
    ),
    (DBN, {"early_stopping": True, "strategy": Downpour()}, ValueError, "under downpour each goes at its own pace"),
    (MLP, {"schedule": "adaptive"}, ValueError, "unknown schedule 'adaptive'"),
    (DBN, {"hidden_layer_sizes": ()}, ValueError, "a DBN needs at least one hidden layer"),
    (DBN, {"dropout": 1.0}, ValueError, "dropout == 1.0, must be < 1."),
    (DBN, {"gibbs_steps": 0}, ValueError, "gibbs_steps == 0, must be >= 1."),
    (DBN, {"pretraining": "denoise"}, ValueError, "unknown pretraining 'denoise': did you mean 'denoising'?"),
    (DBN, {"pretraining": "denoising", "corruption": 1.0}, ValueError, "corruption == 1.0, must be < 1."),
    (DBN, {"corruption": 0.5}, ValueError, "corruption 0.5 is for pretraining denoising, and this run has contrastive"),
    (DBN, {"pretraining": "denoising", "persistent": True}, ValueError, "persistent is for pretraining contrastive"),
]


@pytest.mark.parametrize(("estimator", "wrong", "kind", "sentence"), WRONG, ids=lambda each: str(each)[:40])
def test_a_parameter(estimator: BaseEstimator, wrong: dict[str, Any], kind: type[Exception], sentence: str) -> None:
    with pytest.raises(kind, match=sentence) as caught:
        clone(estimator).set_params(**wrong).fit(CLOUDS, NAMES)
    assert not isinstance(caught.value, AnabranchError)
    assert "\n" not in str(caught.value)
    assert "--" not in str(caught.value)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("estimator", [RBM, MLP, DBN], ids=["RBM", "MLP", "DBN"])
def test_divergence_names_the_rates_that_may_be_lowered(estimator: BaseEstimator) -> None:
    steep = clone(estimator).set_params(learning_rate=1e30)
    x = CLOUDS * 1e30
    with pytest.raises(ValueError, match=r"diverged .* lower .*learning_rate \(now 1e\+30\), or scale") as caught:
        steep.set_params(dtype="float32").fit(x, NAMES)
    assert isinstance(caught.value.__cause__, DivergedError)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_divergence_of_one_step() -> None:
    with pytest.raises(ValueError, match="BernoulliRBM diverged"):
        clone(RBM).set_params(learning_rate=1e300).partial_fit(CLOUDS * 1e300)


def test_labels_that_are_no_class() -> None:
    with pytest.raises(ValueError, match="first call of partial_fit needs classes"):
        clone(MLP).partial_fit(CLOUDS, NAMES)
    with pytest.raises(ValueError, match=r"label 'cat', which is none of the classes \['ape', 'bear'\]"):
        clone(MLP).partial_fit(CLOUDS, NAMES, classes=["ape", "bear"])
    begun = clone(MLP).partial_fit(CLOUDS, NAMES, classes=np.unique(NAMES))
    begun.partial_fit(CLOUDS, NAMES, classes=list(reversed(np.unique(NAMES))))
    with pytest.raises(ValueError, match=r"partial_fit was begun with other classes, \['ape', 'bear', 'cat'\]"):
        begun.partial_fit(CLOUDS, NAMES, classes=[*np.unique(NAMES), "dog"])


@pytest.mark.parametrize("method", ["transform", "gibbs", "score_samples", "free_energy"])
def test_an_rbm_that_has_not_learnt(method: str) -> None:
    with pytest.raises(NotFittedError):
        getattr(clone(RBM), method)(CLOUDS)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("estimator", [RBM, MLP, DBN], ids=["RBM", "MLP", "DBN"])
def test_a_fit_that_failed_leaves_what_was_learnt_before(estimator: BaseEstimator) -> None:
    """From other classes, and other features; by a wrong parameter, and by divergence."""
    fitted = clone(estimator).fit(CLOUDS, NAMES)
    before = {name: id(value) for name, value in vars(fitted).items()}
    wider = np.hstack([CLOUDS, CLOUDS])
    for broken, x in (({"batch_size": 0}, wider), ({"learning_rate": 1e30, "dtype": "float32"}, wider * 1e30)):
        usual = {name: fitted.get_params()[name] for name in broken}
        with pytest.raises(ValueError, match=r"batch_size|diverged"):
            fitted.set_params(**broken).fit(x, np.where(NAMES[0] == NAMES, "other", NAMES))
        fitted.set_params(**usual)
        assert {name: id(value) for name, value in vars(fitted).items()} == before


def test_a_fit_that_failed_leaves_no_fitted_classifier() -> None:
    broken = clone(MLP).set_params(solver="lbfgs")
    with pytest.raises(ValueError, match="lbfgs"):
        broken.fit(CLOUDS, NAMES)
    with pytest.raises(NotFittedError):
        broken.predict(CLOUDS)


@pytest.mark.parametrize("estimator", [RBM, MLP, DBN], ids=["RBM", "MLP", "DBN"])
@pytest.mark.parametrize("form", [np.asarray, csr_array])
def test_inputs_from_which_no_network_learns_are_told(estimator: BaseEstimator, form: Any) -> None:
    with pytest.warns(Notice, match=r"^X runs from 0 to 16, where a network hardly learns: scale it first, as sklearn"):
        clone(estimator).fit(form(np.round(CLOUDS * 16)), NAMES)


@pytest.mark.parametrize("estimator", [RBM, DBN], ids=["RBM", "DBN"])
def test_standardised_inputs_of_binary_units_are_told(estimator: BaseEstimator) -> None:
    x = (CLOUDS - CLOUDS.mean(0)) / CLOUDS.std(0)
    with pytest.warns(Notice, match=r"^X runs from -\S+ to \S+, but binary units take values in \[0, 1\]: "):
        clone(estimator).fit(x, NAMES)


def test_standardised_inputs_are_for_all_other_networks() -> None:
    x = (CLOUDS - CLOUDS.mean(0)) / CLOUDS.std(0)
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always", Notice)
        clone(MLP).fit(x, NAMES)
        clone(DBN).set_params(pretrain_iter=0).fit(x, NAMES)
        clone(DBN).fit(CLOUDS * 1.05, NAMES)  # a few may be a little beyond: another part's range scaled them
    assert not told
