"""`BernoulliRBM`, compared with scikit-learn's and with a NumPy implementation of contrastive divergence."""

from typing import Any

import numpy as np
import pytest
import torch
from estimators_data import PATTERNS, Array
from scipy.sparse import csr_array, csr_matrix
from scipy.special import expit
from sklearn.base import clone
from sklearn.neural_network import BernoulliRBM as SklearnRBM

from anabranch import BernoulliRBM
from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Examples
from anabranch.models import RBM
from anabranch.objectives import ContrastiveDivergence
from anabranch.optim import Rule
from anabranch.seeding import derive_seed
from anabranch.strategies import Averaging, FixedEpochs, Shard, Task

PARAMETERS = ("components_", "intercept_hidden_", "intercept_visible_")
DTYPES = pytest.mark.parametrize("dtype", [np.float64, np.float32])


def weights(rbm: Any) -> list[Array]:
    return [getattr(rbm, name) for name in PARAMETERS]


def assert_bitwise_equal(one: Any, other: Any) -> None:
    for actual, reference in zip(weights(one), weights(other), strict=True):
        np.testing.assert_array_equal(actual, reference)


@pytest.fixture(scope="module")
def pair() -> tuple[BernoulliRBM, SklearnRBM]:
    """Return our RBM and scikit-learn's, both with the weights that scikit-learn trained."""
    theirs = SklearnRBM(5, n_iter=30, random_state=3).fit(PATTERNS)
    ours = BernoulliRBM(5, n_iter=0, random_state=3).fit(PATTERNS)
    for name in PARAMETERS:
        setattr(ours, name, getattr(theirs, name))
    return ours, theirs


def test_parameter_defaults_match_scikit_learn() -> None:
    ours, theirs = BernoulliRBM().get_params(), SklearnRBM().get_params()
    assert {name: ours[name] for name in theirs} == theirs
    assert clone(BernoulliRBM(7)).get_params() == BernoulliRBM(7).get_params()


@DTYPES
def test_initial_attributes_match_scikit_learn(dtype: type) -> None:
    x: Array = PATTERNS.astype(dtype)
    ours, theirs = (kind(5, n_iter=0, random_state=3).fit(x) for kind in (BernoulliRBM, SklearnRBM))
    for name in (*PARAMETERS, "h_samples_"):
        np.testing.assert_array_equal(getattr(ours, name), getattr(theirs, name))
        assert getattr(ours, name).dtype == dtype
    assert ours.n_features_in_ == theirs.n_features_in_
    assert list(ours.get_feature_names_out()) == list(theirs.get_feature_names_out())


def test_transform_score_and_free_energy_match_scikit_learn_for_equal_weights(
    pair: tuple[BernoulliRBM, SklearnRBM],
) -> None:
    ours, theirs = pair
    for actual, reference in (
        (ours.transform, theirs.transform),
        (ours.score_samples, theirs.score_samples),
        (ours.free_energy, theirs._free_energy),
    ):
        np.testing.assert_allclose(actual(PATTERNS), reference(PATTERNS), rtol=1e-12, atol=1e-14)


def test_gibbs_samples_match_scikit_learn(pair: tuple[BernoulliRBM, SklearnRBM]) -> None:
    ours, theirs = pair
    v = w = PATTERNS
    for _ in range(5):
        v, w = ours.gibbs(v), theirs.gibbs(w)
        assert v.dtype == bool
        np.testing.assert_array_equal(v, w)
    np.testing.assert_array_equal(ours.gibbs(PATTERNS[0]), theirs.gibbs(PATTERNS[0]))


def with_saturated_biases(rbm: Any) -> Any:
    """Set visible biases so large that the visible samples are deterministic, and random weights elsewhere."""
    rng = np.random.RandomState(8)
    rbm.components_ = rng.normal(0, 0.5, (4, 12))
    rbm.intercept_hidden_ = rng.normal(0, 0.5, 4)
    rbm.intercept_visible_ = np.where(rng.rand(12) < 0.5, 60.0, -60.0)
    rbm.h_samples_ = (rng.rand(20, 4) < 0.5).astype(np.float64)
    rbm.n_features_in_ = 12
    return rbm


def numpy_step(x: Array, rate: float, rbm: Any) -> list[Array]:
    """Take one step of stochastic maximum likelihood, assuming deterministic visible samples."""
    w, b, a, h = (np.copy(getattr(rbm, name)) for name in (*PARAMETERS, "h_samples_"))
    h_plus = expit(x @ w.T + b)
    v_minus = np.round(expit(h @ w + a))
    h_minus = expit(v_minus @ w.T + b)
    w += rate * (h_plus.T @ x / len(x) - h_minus.T @ v_minus / len(h))
    b += rate * (h_plus.mean(0) - h_minus.mean(0))
    a += rate * (x.mean(0) - v_minus.mean(0))
    return [w, b, a]


def test_partial_fit_step_matches_numpy_reference_and_scikit_learn() -> None:
    x = PATTERNS[:20]  # one per chain, because scikit-learn divides both phases by the number of examples
    ours = with_saturated_biases(BernoulliRBM(4, learning_rate=0.3, batch_size=20, random_state=0, n_iter=0).fit(x))
    theirs = with_saturated_biases(SklearnRBM(4, learning_rate=0.3, batch_size=20, random_state=0))
    expected = numpy_step(x, 0.3, ours)
    assert ours.partial_fit(x) is ours
    theirs.partial_fit(x)
    for actual, reference, manual in zip(weights(ours), weights(theirs), expected, strict=True):
        np.testing.assert_allclose(actual, manual, rtol=1e-12, atol=1e-13)
        np.testing.assert_allclose(actual, reference, rtol=1e-12, atol=1e-13)
    assert set(np.unique(ours.h_samples_)) <= {0.0, 1.0}
    assert ours.h_samples_.shape == (20, 4)


def test_partial_fit_gradient_is_correct_when_sample_count_differs_from_batch_size() -> None:
    ours = with_saturated_biases(
        BernoulliRBM(4, learning_rate=0.3, batch_size=20, random_state=0, n_iter=0).fit(PATTERNS)
    )
    expected = numpy_step(PATTERNS, 0.3, ours)
    for actual, manual in zip(weights(ours.partial_fit(PATTERNS)), expected, strict=True):
        np.testing.assert_allclose(actual, manual, rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize("options", [{}, {"momentum": 0.5, "weight_cost": 0.01}, {"gibbs_steps": 3}], ids=str)
@DTYPES
def test_one_full_batch_epoch_equals_one_partial_fit(options: dict[str, Any], dtype: type) -> None:
    x: Array = PATTERNS.astype(dtype)
    rbm = BernoulliRBM(5, n_iter=1, batch_size=60, random_state=3, **options)
    fitted, partial = clone(rbm).fit(x), clone(rbm).partial_fit(x)
    for actual, reference in zip(weights(fitted), weights(partial), strict=True):
        assert actual.dtype == reference.dtype == dtype
        np.testing.assert_allclose(
            actual, reference, atol=1e-6 if dtype == np.float32 else 1e-15
        )  # summation order differs
    np.testing.assert_array_equal(fitted.h_samples_, partial.h_samples_)


def test_momentum_carries_over_between_partial_fit_calls() -> None:
    plain, with_momentum = (
        with_saturated_biases(BernoulliRBM(4, batch_size=20, n_iter=0, momentum=m).fit(PATTERNS)) for m in (0.0, 0.5)
    )
    x, start = PATTERNS[:20], with_saturated_biases(BernoulliRBM(4))
    chains = start.h_samples_
    first = numpy_step(x, 0.1, start)
    velocity = first[2] - start.intercept_visible_
    for rbm in (plain, with_momentum):
        rbm.partial_fit(x)
        np.testing.assert_allclose(rbm.intercept_visible_, first[2], rtol=1e-12)
        rbm.h_samples_ = chains
    second = numpy_step(x, 0.1, plain)
    for rbm, momentum in ((plain, 0.0), (with_momentum, 0.5)):
        expected = second[2] + momentum * velocity
        np.testing.assert_allclose(rbm.partial_fit(x).intercept_visible_, expected, rtol=1e-12)


def test_algorithm_can_change_between_partial_fit_calls() -> None:
    rbm = BernoulliRBM(5, n_iter=1, random_state=0).fit(PATTERNS)
    for algorithm, chains in (("cd", 0), ("cd", 0), ("pcd", 10)):
        assert rbm.set_params(algorithm=algorithm).partial_fit(PATTERNS).h_samples_.shape == (chains, 5)


@pytest.mark.parametrize("state", [7, np.random.RandomState(7)], ids=["seed", "stream"])
def test_refitting_is_reproducible_only_if_random_state_is_an_integer(state: Any) -> None:
    rbm = BernoulliRBM(5, n_iter=2, random_state=state, workers=2, batch_size=7)
    first, second = (weights(rbm.fit(PATTERNS)) for _ in range(2))
    same = all(np.array_equal(a, b) for a, b in zip(first, second, strict=True))
    assert same == isinstance(state, int)


def test_sparse_and_dense_input_give_bitwise_identical_results() -> None:
    rbm = BernoulliRBM(5, n_iter=2, random_state=0)
    dense, matrix, array = (clone(rbm).fit(x) for x in (PATTERNS, csr_matrix(PATTERNS), csr_array(PATTERNS)))
    for sparse in (matrix, array):
        assert_bitwise_equal(dense, sparse)
        np.testing.assert_array_equal(sparse.transform(csr_matrix(PATTERNS)), dense.transform(PATTERNS))
        np.testing.assert_array_equal(sparse.score_samples(csr_array(PATTERNS)), dense.score_samples(PATTERNS))
    np.testing.assert_array_equal(dense.gibbs(csr_matrix(PATTERNS)), matrix.gibbs(PATTERNS))


@pytest.mark.parametrize(
    ("dtype", "input_dtype", "expected_dtype"),
    [
        ("input", np.float64, np.float64),
        ("input", np.float32, np.float32),
        ("input", np.uint8, np.float64),
        ("float32", np.float64, np.float32),
        ("float64", np.float32, np.float64),
        ("bf16-mixed", np.float64, np.float32),
    ],
)
def test_dtype_parameter_sets_the_dtype_of_fitted_attributes(
    dtype: Any, input_dtype: type, expected_dtype: type
) -> None:
    rbm = BernoulliRBM(5, n_iter=1, dtype=dtype, random_state=0).fit(PATTERNS.astype(input_dtype))
    for name in (*PARAMETERS, "h_samples_"):
        assert getattr(rbm, name).dtype == expected_dtype
    assert rbm.transform(PATTERNS).dtype == np.float64
    assert rbm.partial_fit(PATTERNS).components_.dtype == expected_dtype


@pytest.mark.parametrize("algorithm", ["pcd", "cd"])
def test_rbm_learns_correlations_between_features(algorithm: Any) -> None:
    rng = np.random.RandomState(4)
    halves = np.repeat(rng.rand(400, 1) < 0.5, 12, axis=1) ^ (rng.rand(400, 12) < 0.05)
    options: dict[str, Any] = {"n_components": 4, "n_iter": 40, "learning_rate": 0.1, "random_state": 0}
    rbm = BernoulliRBM(algorithm=algorithm, dtype="float32", **options).fit(halves)
    independent = 12 * np.log(0.5)
    assert rbm.score_samples(halves.astype(float)).mean() > independent + 3
    samples = halves[:100]
    for _ in range(20):
        samples = rbm.gibbs(samples)
    agreement = (samples.mean(1) - 0.5) ** 2
    assert agreement.mean() > 0.1  # 0.25 if all units agree, 0.02 if they are independent
    assert len(rbm.h_samples_) == (10 if algorithm == "pcd" else 0)


def test_multi_worker_fit_equals_running_the_averaging_strategy_directly() -> None:
    rbm = BernoulliRBM(5, learning_rate=0.2, n_iter=2, workers=3, random_state=6).fit(PATTERNS)
    rng = np.random.RandomState(6)
    start = torch.from_numpy(rng.normal(0, 0.01, (5, 12)))
    seed = int(rng.randint(np.iinfo(np.int32).max))

    def program(comm: Communicator) -> RBM:
        model = RBM.from_parameters(start, torch.zeros(12, dtype=torch.float64), torch.zeros(5, dtype=torch.float64))
        objective = ContrastiveDivergence(
            model, chains=10, sampled=True, track_reconstruction=False, precision="float64"
        )
        shard = Shard.for_rank(Examples(torch.from_numpy(PATTERNS)), comm, 10, seed, torch.float64)
        task = Task(objective, shard, FixedEpochs(2), seed=derive_seed(seed, comm.rank))
        for _ in Averaging(Rule(learning_rate=0.2)).run(task, comm):
            pass
        return model

    model = SimulatedWorld(3).run(program)[0]
    np.testing.assert_array_equal(rbm.components_, model.weight.numpy())
    np.testing.assert_array_equal(rbm.intercept_visible_, model.visible_bias.numpy())


def test_minibatches_follow_data_order_when_shuffling_is_disabled() -> None:
    rbm = BernoulliRBM(5, batch_size=20, n_iter=3, shuffle=False, random_state=0)
    within = np.concatenate([partial[::-1] for partial in np.split(PATTERNS, 3)])
    across = PATTERNS[::-1]
    start, same, other = (clone(rbm).fit(x).components_ for x in (PATTERNS, within, across))
    np.testing.assert_allclose(same, start, atol=1e-14)
    assert np.abs(other - start).max() > 1e-4
    rbm.set_params(shuffle=True)
    assert np.abs(clone(rbm).fit(within).components_ - clone(rbm).fit(PATTERNS).components_).max() > 1e-4


def test_strategy_can_be_passed_by_name_or_as_an_object() -> None:
    named, object_ = (
        BernoulliRBM(5, n_iter=2, workers=3, strategy=strategy, random_state=0).fit(PATTERNS)
        for strategy in ("averaging", Averaging())
    )
    every_step = BernoulliRBM(5, n_iter=2, workers=3, strategy=Averaging(every=1), random_state=0).fit(PATTERNS)
    assert_bitwise_equal(named, object_)
    assert not np.array_equal(every_step.components_, named.components_)


def test_verbose_output_has_the_scikit_learn_format(capsys: pytest.CaptureFixture[str]) -> None:
    rbm = BernoulliRBM(5, n_iter=2, verbose=1, random_state=0).fit(PATTERNS)
    first, last = capsys.readouterr().out.splitlines()
    assert first.startswith("[BernoulliRBM] Iteration 1, pseudo-likelihood = -")
    score = rbm.score_samples(PATTERNS).mean()
    assert last.startswith(f"[BernoulliRBM] Iteration 2, pseudo-likelihood = {score:.2f}, time = ")
