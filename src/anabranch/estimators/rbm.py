"""`BernoulliRBM`: a drop-in replacement for scikit-learn's restricted Boltzmann machine."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Literal, Self

import numpy as np
import torch
from sklearn.base import BaseEstimator, ClassNamePrefixFeaturesOutMixin, TransformerMixin
from sklearn.utils import check_random_state
from sklearn.utils.validation import check_is_fitted, validate_data
from torch import Tensor

from anabranch.comm.launchers import BackendName
from anabranch.errors import UsageError
from anabranch.estimators.boltzmann import RBMLearner, RBMState, RBMStepper
from anabranch.estimators.incremental import SetupCache
from anabranch.estimators.inputs import (
    CHUNK,
    Matrix,
    as_tensor,
    to_dense,
    validate_features,
    warn_if_unscaled,
    wrap_rows,
)
from anabranch.estimators.parameters import (
    Arithmetic,
    RandomState,
    clip_batch_size,
    draw_seed,
    get_accepted_dtypes,
    get_choice_parameter,
    get_float_parameter,
    get_int_parameter,
    get_strategy_name,
    random_state_to_seed,
    resolve_estimator_precision,
    resolve_estimator_strategy,
    sklearn_error_handling,
)
from anabranch.estimators.persistence import SaveLoadMixin
from anabranch.estimators.workers import Workers, open_workers
from anabranch.kernels import Array
from anabranch.models import DBN, RBM
from anabranch.models.gibbs import Gibbs, impute_by_gibbs_sampling, sample_tempered_states
from anabranch.models.rbm import compute_hidden_probabilities
from anabranch.objectives.evaluation.partition import (
    RUNS,
    STEPS,
    LogPartition,
    compute_top_log_partition,
    score_examples,
)
from anabranch.objectives.likelihood import init_biases_from_mean
from anabranch.optim import Rule
from anabranch.strategies import SampledAveraging, Strategy, strategy
from anabranch.strategies.registry.catalogue import Options
from anabranch.training.callbacks.base import Epoch
from anabranch.training.config.schema import BiasStart, Config, Device, TrainingOptions
from anabranch.training.device import resolve_device, using_device
from anabranch.types import Batch
from anabranch.utils.cores import using_threads
from anabranch.utils.launch_info import SINGLE_PROCESS_BACKENDS
from anabranch.utils.status import printing_status
from anabranch.utils.torch_modes import with_default_modes

Algorithm = Literal["pcd", "cd"]
_STEPPERS = SetupCache[tuple[object, RBMStepper]]()  # each with the layout that it suits
INITIAL_STD = 0.01  # Standard deviation of the initial weights, as in scikit-learn.


class BernoulliRBM(ClassNamePrefixFeaturesOutMixin, TransformerMixin, SaveLoadMixin, BaseEstimator):
    """Restricted Boltzmann machine with binary units, a replacement for `sklearn.neural_network.BernoulliRBM`.

    The parameters up to `random_state` and all attributes match scikit-learn's. With the other parameters at their
    defaults, so does the algorithm: persistent contrastive divergence (Tieleman 2008) with `batch_size` chains, one
    Gibbs step per minibatch, plain SGD, and the same initial weights for the same `random_state`. There are two
    differences: the examples are shuffled in each epoch by default, and the minibatches of an epoch differ in size by
    at most one. X should lie in [0, 1]. Other values are not rescaled, and are meaningless for binary units.

    Args:
        n_components: Number of hidden units.
        learning_rate: Learning rate of SGD, applied to the mean gradient of a minibatch.
        batch_size: Minibatch size and number of persistent chains per worker. The minibatch is limited to the size of
            the smallest shard.
        n_iter: Number of epochs in `fit`. 0 keeps the initial weights.
        verbose: Whether `fit` prints the pseudo-likelihood after each epoch.
        random_state: Seed or `RandomState` for weight initialization, shuffling and sampling. An integer makes fits
            bitwise reproducible.
        algorithm: Training algorithm. "pcd" is persistent contrastive divergence. "cd" is contrastive divergence on
            probabilities, as in Hinton's practical guide (2010).
        gibbs_steps: Number of Gibbs steps per update, the k of CD-k.
        momentum: Momentum of SGD.
        weight_cost: Coefficient of the L2 penalty on the weights.
        shuffle: Whether to shuffle the examples in each epoch. scikit-learn does not shuffle them.
        dtype: Precision of training. "input" is float32 if X is float32 and otherwise float64, as in scikit-learn.
            "float32" is about twice as fast as "float64". "bf16-mixed" uses bfloat16 matmul, which is faster on
            processors that support it.
        strategy: Distributed training algorithm: a name that `anabranch train --strategy` accepts, such as "allreduce",
            or an object such as `Averaging(every=16)`. An object takes its optimizer settings from this estimator.
        workers: Number of workers in `fit`. By default they are simulated in this process. For synchronous strategies,
            the result is bitwise identical to that of an MPI run.
        device: Device to train on: "cpu", "cuda", or "auto" for a GPU if one is available. The fitted weights are
            always stored on the CPU.
        matmul: Matrix multiplication backend on the CPU: "auto", "plain", "tiled", "torch", "onednn" or "openblas".
            None means "auto", which is "plain" for small runs and otherwise the fastest on this machine.
        backend: Communication backend. With "mpi", "torch" or "auto", all launched processes train one model together,
            and each must call `fit`. With None or "simulated", this process trains alone.
        partitioned: Whether each process passes its own partition of the data to `fit`, instead of the full dataset. If
            `backend` is None, this implies `backend="auto"`.
        centred: Whether `fit` centers all units at their means, which improves the likelihood.
        temperatures: Number of temperatures for parallel tempering in `fit`. Values above 1 require `algorithm="pcd"`.
        bias_start: Initialization of the visible biases: "zero", or "data" for the log-odds of the feature means.

    Attributes:
        components_: Weight matrix of shape [n_components, n_features].
        intercept_hidden_: Biases of the hidden units, of shape [n_components].
        intercept_visible_: Biases of the visible units, of shape [n_features].
        h_samples_: Binary hidden states of the first worker's persistent chains, of shape [batch_size, n_components].
            The array has no rows with `algorithm="cd"`.
        n_features_in_: Number of features seen during `fit`.
        feature_names_in_: Names of the features seen during `fit`. Defined only if X has string column names.

    Example:
        >>> import numpy as np
        >>> from anabranch import BernoulliRBM
        >>> X = np.array([[0, 0, 0], [0, 1, 1], [1, 0, 1], [1, 1, 1]])
        >>> rbm = BernoulliRBM(n_components=2, random_state=0).fit(X)
        >>> rbm.transform(X).shape
        (4, 2)
    """

    partitioned: bool = False
    centred: bool = False
    temperatures: int = 1
    bias_start: BiasStart = "zero"
    _velocity: Array | None = None  # Momentum buffer, preserved between calls to `partial_fit`.

    def __init__(
        self,
        n_components: int = 256,
        *,
        learning_rate: float = 0.1,
        batch_size: int = 10,
        n_iter: int = 10,
        verbose: int = 0,
        random_state: RandomState = None,
        algorithm: Algorithm = "pcd",
        gibbs_steps: int = 1,
        momentum: float = 0.0,
        weight_cost: float = 0.0,
        shuffle: bool = True,
        dtype: Arithmetic = "input",
        strategy: str | Strategy = "averaging",
        workers: int = 1,
        device: Device = "cpu",
        partitioned: bool = False,
        centred: bool = False,
        temperatures: int = 1,
        bias_start: BiasStart = "zero",
        matmul: str = "auto",
        backend: BackendName | None = None,
    ) -> None:
        self.n_components = n_components
        self.learning_rate = learning_rate
        self.batch_size = batch_size
        self.n_iter = n_iter
        self.verbose = verbose
        self.random_state = random_state
        self.algorithm = algorithm
        self.gibbs_steps = gibbs_steps
        self.momentum = momentum
        self.weight_cost = weight_cost
        self.shuffle = shuffle
        self.dtype = dtype
        self.strategy = strategy
        self.workers = workers
        self.device = device
        self.matmul = matmul
        self.backend = backend
        self.partitioned = partitioned
        self.centred = centred
        self.temperatures = temperatures
        self.bias_start = bias_start

    @with_default_modes
    def fit(self, X: Matrix, y: object = None) -> Self:  # noqa: ARG002 - for pipelines
        """Train the RBM from scratch on X.

        Args:
            X: Training data of shape [n, n_features], dense or CSR. Sparse rows are made dense one batch at a time.
            y: Ignored. Present for compatibility with pipelines.

        Returns:
            The estimator itself.

        Raises:
            ValueError: A parameter or X is invalid, or training diverged.
        """
        with sklearn_error_handling(self, "learning_rate"), open_workers(self) as workers:
            x = self._validate_inputs(
                X, get_accepted_dtypes(get_choice_parameter(self, "dtype", Arithmetic)), reset=True
            )
            workers = workers.bind_data(x, None, partitioned=self.partitioned)
            learner, epochs = self._make_learner(x.shape[0], x.dtype, workers), get_int_parameter(self, "n_iter", 0)
            rng = check_random_state(workers.sync_seed(self.random_state))
            rbm = self._initialize_rbm(rng, x)
            states = learner.make_zero_states(rbm.weight)
            if epochs:
                describe = partial(self._describe_epoch, x) if self.verbose else None
                rbm, states = learner.fit(rbm, wrap_rows(x), epochs, draw_seed(rng), describe)
            workers.broadcast([states])
        return self._set_fitted_attributes(RBMState(list(rbm.parameters()), states))

    @with_default_modes
    def partial_fit(self, X: Matrix, y: object = None) -> Self:  # noqa: ARG002
        """Perform one update on a single worker, with all of X as the minibatch.

        Args:
            X: Minibatch of shape [n, n_features], dense or CSR.
            y: Ignored. Present for compatibility with pipelines.

        Returns:
            The estimator itself.

        Raises:
            ValueError: A parameter or X is invalid, or training diverged.
        """
        first = not hasattr(self, "components_")
        with sklearn_error_handling(self, "learning_rate"), using_device(self.device):
            dtypes = (
                get_accepted_dtypes(get_choice_parameter(self, "dtype", Arithmetic))
                if first
                else [self.components_.dtype]
            )
            x = self._validate_inputs(X, dtypes, reset=first)
            if self.partitioned or self.backend not in (None, *SINGLE_PROCESS_BACKENDS):
                raise UsageError(
                    "partial_fit runs on a single worker. Remove the `backend` and `partitioned` parameters, "
                    "or call fit() instead."
                )
            if self.centred or self.temperatures != 1:
                raise UsageError(
                    "partial_fit does not support centering or parallel tempering. Set centred=False and "
                    "temperatures=1, or call fit() instead."
                )
            stepper, state = self._prepare_step(x, first=first)
            batch = Batch(to_dense(x, state.parameters[0].dtype))
            return self._set_fitted_attributes(stepper.step(state, batch, draw_seed(self._get_rng())))

    def _prepare_step(self, x: Any, *, first: bool) -> tuple[RBMStepper, RBMState]:
        """Return the stepper for an update on `x`, and the state from which that update starts."""
        layout, stepper = _STEPPERS.get(self) or (None, None)
        if first:
            learner = self._make_learner(x.shape[0], x.dtype, Workers.single())
            rbm = self._initialize_rbm(self._get_rng(), x)
            state = RBMState(list(rbm.parameters()), learner.make_zero_states(rbm.weight))
        else:
            velocity = None if self._velocity is None else as_tensor(self._velocity)
            state = RBMState(self._get_parameters(x.dtype), as_tensor(self.h_samples_), velocity)
            if stepper and layout == _describe_layout(state):
                return stepper, state
            learner = self._make_learner(x.shape[0], x.dtype, Workers.single())
        if bool(len(state.chains)) != bool(learner.chains):  # `algorithm` has changed since the last call.
            state = state._replace(chains=learner.make_zero_states(state.parameters[0]))
        stepper = RBMStepper(replace(learner, chains=len(state.chains)), RBM.from_parameters(*state.parameters))
        _STEPPERS.put(self, (_describe_layout(state), stepper))
        return stepper, state

    @with_default_modes
    def transform(self, X: Matrix) -> Array:
        """Return the hidden activation probabilities P(h = 1 | v) for the rows of X, of shape [n, n_components]."""
        x = self._validate_for_inference(X)
        weight, _, bias = self._get_parameters(x.dtype)  # For a few rows, building the RBM would take most of the time.
        return _apply_in_chunks(lambda v: compute_hidden_probabilities(v, weight, bias), x)

    @with_default_modes
    def reconstruct(self, X: Matrix) -> Array:
        """Return the probabilities P(v = 1 | h) given each row's hidden probabilities, of shape [n, n_features].

        Unlike `gibbs`, it draws nothing. Rows that are far from their reconstruction are unlike the training data.
        """
        x = self._validate_for_inference(X)
        rbm = self._build_rbm(x.dtype)
        return _apply_in_chunks(lambda v: rbm.visible_mean(rbm(v)), x)

    @with_default_modes
    def gibbs(self, v: Matrix) -> Array:
        """Perform one Gibbs step from the visible states `v`, and return the new visible states as booleans.

        `v` has shape [n, n_features] or [n_features]. As in scikit-learn, all calls draw from one random stream.
        """
        is_vector = np.ndim(v) == 1
        x = self._validate_for_inference(np.reshape(v, (1, -1)) if is_vector else v)
        rbm, rng = self._build_rbm(x.dtype), self._get_rng()
        h = _sample_bernoulli(_apply_in_chunks(rbm, x), rng).astype(x.dtype)
        states = _sample_bernoulli(_apply_in_chunks(rbm.visible_mean, h), rng)
        return states[0] if is_vector else states

    @with_default_modes
    def free_energy(self, X: Matrix) -> Array:
        """Return the free energy F(v) = -log Σ_h exp(-E(v, h)) of each row of X, of shape [n]."""
        x = self._validate_for_inference(X)
        return _apply_in_chunks(self._build_rbm(x.dtype).free_energy, x)

    @with_default_modes
    def score_samples(self, X: Matrix, log_partition: LogPartition | None = None) -> Array:
        """Return the pseudo-likelihood of each row of X in nats, of shape [n].

        As in scikit-learn, one random feature of each row is flipped. The same `random_state` flips the same features.

        Args:
            X: Binary data of shape [n, n_features].
            log_partition: Result of the `log_partition` method. If it is passed, the log-likelihood is returned instead
                of the pseudo-likelihood.
        """
        x = self._validate_for_inference(X)
        rbm = self._build_rbm(x.dtype)
        return (
            score_examples(DBN.from_rbms([rbm]), wrap_rows(x), log_partition).numpy()
            if log_partition
            else self._compute_pseudo_likelihood(rbm, x)
        )

    def score(self, X: Matrix, y: object = None) -> float:  # noqa: ARG002
        """Return the mean log-likelihood of the rows of X in nats. Hyperparameter searches maximize this score."""
        return float(self.score_samples(X, self.log_partition(X)).mean())

    @with_default_modes
    def log_partition(self, X: Matrix = None, *, runs: int = RUNS, steps: int = STEPS) -> LogPartition:
        """Compute or estimate the log partition function log Z, with the method of `anabranch.log_partition`.

        Args:
            X: Optional typical examples of shape [n, n_features], which guide the estimate.
            runs: Number of annealed importance sampling runs.
            steps: Number of annealing steps per run.
        """
        rows = None if X is None else wrap_rows(self._validate_for_inference(X))
        with self._sampling(runs) as gibbs:
            return compute_top_log_partition(
                DBN.from_rbms([gibbs.rbm]), rows, runs=runs, steps=steps, seed=random_state_to_seed(self.random_state)
            )

    @with_default_modes
    def impute(self, X: Matrix, *, steps: int = 500) -> Array:
        """Return a copy of X with each NaN replaced by the probability that the feature is 1, given the observed ones.

        The probabilities are estimated with `steps` Gibbs steps.
        """
        with self._sampling(len(X)) as gibbs:
            x = validate_data(self, X, ensure_all_finite="allow-nan", dtype=self.components_.dtype, reset=False)
            return torch.cat(
                [impute_by_gibbs_sampling(gibbs, part, steps) for part in torch.split(as_tensor(x), CHUNK)]
            ).numpy()

    @with_default_modes
    def sample(self, n_samples: int = 1, *, steps: int = 1000, temperatures: int = 10) -> Array:
        """Draw independent samples by parallel tempering, as a boolean array of shape [n_samples, n_features].

        Args:
            n_samples: Number of samples.
            steps: Number of Gibbs steps per chain.
            temperatures: Number of temperatures per sample.
        """
        with self._sampling(n_samples * temperatures) as gibbs:
            return (
                gibbs.sample_visible(sample_tempered_states(gibbs, n_samples, temperatures, range(steps)))
                .bool()
                .numpy()
            )

    @contextmanager
    def _sampling(self, chains: int) -> Iterator[Gibbs]:
        check_is_fitted(self, "components_")
        rbm = self._build_rbm(self.components_.dtype)
        with sklearn_error_handling(self), using_threads(Workers.single().choose_threads(rbm, chains)):
            yield Gibbs(rbm, random_state_to_seed(self.random_state))

    @classmethod
    def _from_rbm(cls, rbm: RBM, learning_rate: float) -> Self:
        """Return a fitted estimator that shares the weights of `rbm`, with its persistent Gibbs chains set to zero."""
        estimator = cls(rbm.hidden, learning_rate=learning_rate)
        estimator.n_features_in_ = rbm.visible
        states = torch.zeros(estimator.batch_size, rbm.hidden, dtype=rbm.weight.dtype)
        return estimator._set_fitted_attributes(RBMState(list(rbm.parameters()), states))

    def _compute_pseudo_likelihood(self, rbm: RBM, x: Any) -> Array:
        units = torch.from_numpy(check_random_state(self.random_state).randint(0, x.shape[1], x.shape[0]))
        parts = zip(wrap_rows(x).chunks(CHUNK, rbm.weight.dtype), torch.split(units, CHUNK), strict=True)
        return torch.cat([rbm.pseudo_likelihood_at(batch.x, unit) for batch, unit in parts]).numpy()

    def _describe_epoch(self, x: Any, rbm: RBM, epoch: Epoch, seconds: float) -> str:
        score = float(
            self._compute_pseudo_likelihood(RBM.from_parameters(*(p.cpu() for p in rbm.parameters())), x).mean()
        )
        name = type(self).__name__
        return f"[{name}] Iteration {epoch.number}, pseudo-likelihood = {score:.2f}, time = {seconds:.2f}s"

    def _make_learner(self, examples: int, dtype: np.dtype[Any], workers: Workers) -> RBMLearner:
        name, batch = get_strategy_name(self.strategy), get_int_parameter(self, "batch_size", 1)
        rule = Rule(
            "sgd",
            get_float_parameter(self, "learning_rate", positive=True),
            get_float_parameter(self, "momentum", below=1),
        )
        configured = strategy(name, rule, Options())
        if isinstance(configured, SampledAveraging):
            raise UsageError(
                f"Strategy {name} needs a loss to minimize, but contrastive divergence has none. Use another strategy."
            )
        options = TrainingOptions(
            dtype=resolve_estimator_precision(self.dtype, dtype), device=get_choice_parameter(self, "device", Device)
        )
        config = Config(training=options).with_options(matmul=str(self.matmul))
        with printing_status(print if self.verbose else None):
            config = resolve_device(config)
        centred, temperatures = bool(self.centred), get_int_parameter(self, "temperatures", 1)
        if temperatures > 1 and self.algorithm == "cd":
            raise UsageError(
                f"Parallel tempering (temperatures={temperatures}) requires algorithm='pcd', but got 'cd'. "
                "Set algorithm='pcd' or temperatures=1."
            )
        if (centred or temperatures > 1) and self.dtype == "bf16-mixed":
            raise UsageError(
                "dtype='bf16-mixed' cannot be combined with temperatures above 1 or centred=True. Use dtype='float32'."
            )
        return RBMLearner(
            centred=centred,
            temperatures=temperatures,
            strategy=workers.check_strategy(resolve_estimator_strategy(self.strategy, configured)),
            capabilities=config.capabilities(name),
            rule=rule,
            workers=workers,
            batch_size=clip_batch_size(batch, workers.count_examples(examples), workers.count),
            k=get_int_parameter(self, "gibbs_steps", 1),
            chains=batch if get_choice_parameter(self, "algorithm", Algorithm) == "pcd" else 0,
            weight_cost=get_float_parameter(self, "weight_cost"),
            numerics=config.training.numerics,
        )

    def _initialize_rbm(self, rng: np.random.RandomState, x: Any) -> RBM:
        """Return an untrained RBM whose weights are drawn as in scikit-learn."""
        hidden, visible = get_int_parameter(self, "n_components", 1), x.shape[1]
        weights = rng.normal(0, INITIAL_STD, (hidden, visible)).astype(x.dtype)
        rbm = RBM.from_parameters(
            torch.from_numpy(weights), *(torch.zeros(n, dtype=_to_torch_dtype(x.dtype)) for n in (visible, hidden))
        )
        if get_choice_parameter(self, "bias_start", BiasStart) == "data":
            init_biases_from_mean(rbm, as_tensor(np.asarray(x.mean(0), x.dtype).ravel()), centred=bool(self.centred))
        return rbm

    def _set_fitted_attributes(self, state: RBMState) -> Self:
        self.components_, self.intercept_visible_, self.intercept_hidden_ = (p.cpu().numpy() for p in state.parameters)
        self.h_samples_ = state.chains.numpy()
        self._velocity = None if state.velocity is None else state.velocity.numpy()
        return self

    def _get_parameters(self, dtype: np.dtype[Any]) -> list[Tensor]:
        """Return the fitted weights, visible biases and hidden biases as tensors, which may share their memory."""
        arrays = (self.components_, self.intercept_visible_, self.intercept_hidden_)
        return [as_tensor(np.asarray(array, dtype)) for array in arrays]

    def _build_rbm(self, dtype: np.dtype[Any]) -> RBM:
        """Build an `RBM` module from the fitted attributes."""
        return RBM.from_parameters(*self._get_parameters(dtype))

    def _validate_for_inference(self, X: Matrix) -> Any:
        """Validate X for inference, and upcast it if the fitted weights have a higher precision."""
        if not hasattr(self, "components_"):  # The check itself is slow, because it builds the estimator's tags.
            check_is_fitted(self, "components_")
        x = self._validate_inputs(X, [np.float64, np.float32], reset=False)
        return x.astype(np.result_type(x.dtype, self.components_.dtype), copy=False)

    def _validate_inputs(self, X: Matrix, dtypes: list[Any], *, reset: bool) -> Any:
        x = validate_features(self, X, dtypes, reset=reset)
        if reset:
            warn_if_unscaled(x, binary=True)
        return x

    def _get_rng(self) -> np.random.RandomState:
        if not hasattr(self, "random_state_"):
            self.random_state_: np.random.RandomState = check_random_state(self.random_state)
        return self.random_state_

    @property
    def _n_features_out(self) -> int:
        return len(self.components_)

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        tags.transformer_tags.preserves_dtype = ["float64"] if self.dtype == "float64" else ["float64", "float32"]
        return tags


def _describe_layout(state: RBMState) -> object:
    """Return what a stepper takes from the fitted attributes, which the user may have replaced."""
    return [tensor.shape for tensor in (*state.parameters, state.chains)], state.parameters[0].dtype


@torch.no_grad()
def _apply_in_chunks(function: Callable[[Tensor], Tensor], x: Any) -> Array:
    """Apply `function` to the rows of `x` in chunks, and concatenate the results."""
    chunks = (to_dense(x[start : start + CHUNK], _to_torch_dtype(x.dtype)) for start in range(0, x.shape[0], CHUNK))
    results = list(map(function, chunks))
    return (torch.cat(results) if len(results) > 1 else results[0]).numpy()


def _sample_bernoulli(probability: Array, rng: np.random.RandomState) -> Array:
    return rng.uniform(size=probability.shape) < probability


def _to_torch_dtype(dtype: np.dtype[Any]) -> torch.dtype:
    return torch.float32 if dtype == np.float32 else torch.float64
