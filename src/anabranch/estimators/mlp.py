"""Multilayer perceptrons: `MLPClassifier`, and the base classes of all estimators with fully connected layers."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from numbers import Integral
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.comm.launchers import BackendName
from anabranch.data.examples import Rows
from anabranch.errors import UsageError
from anabranch.estimators.classifier import NetworkClassifier
from anabranch.estimators.inputs import CHUNK, as_tensor
from anabranch.estimators.network import Auto, ClassWeight, NetworkEstimator
from anabranch.estimators.parameters import (
    Arithmetic,
    RandomState,
    check_unsupported_parameters,
    get_activation,
    get_float_parameter,
    make_training_options,
)
from anabranch.estimators.workers import Workers
from anabranch.models import Activation, mlp
from anabranch.optim import Rule, RuleName, Schedule
from anabranch.strategies import Strategy
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config, DefaultsMode, Device, ModelOptions
from anabranch.training.plans import TRAINING, plan_training

_ACTIVATIONS: dict[Activation, Callable[[Tensor], Tensor]] = {
    "sigmoid": torch.sigmoid,
    "relu": torch.relu,
    "tanh": torch.tanh,
    "identity": lambda o: o,
}


class LayeredEstimator(NetworkEstimator):
    """The base class of estimators with fully connected hidden layers."""

    _KEEPS_SETUP = True

    hidden_layer_sizes: int | Sequence[int]
    dropout: float = 0.0

    def _build_empty_network(self, dtype: torch.dtype) -> nn.Module:
        sizes = [*(len(weights) for weights in self.coefs_), len(self.intercepts_[-1])]
        return mlp(
            sizes, activation=get_activation(self), dropout=self.dropout, generator=torch.Generator(), dtype=dtype
        )

    def _forward(self, rows: Rows) -> Tensor:
        layers = [(as_tensor(w), as_tensor(b)) for w, b in zip(self.coefs_, self.intercepts_, strict=True)]
        activate, outputs = _ACTIVATIONS[get_activation(self)], []
        for batch in rows.chunks(CHUNK, layers[0][0].dtype):
            o = batch.x
            for index, (weights, biases) in enumerate(layers):
                o = torch.addmm(biases, activate(o) if index else o, weights)
            outputs.append(o)
        return torch.cat(outputs)

    def _check_same_architecture(self, config: Config) -> None:
        model, fitted = config.model.description, tuple(map(len, self.coefs_))
        requested = model.sizes[:-1] if model.kind == "mlp" else model.sizes
        if requested != fitted:
            raise UsageError(
                "warm_start cannot change the layer sizes of the previous fit. Expected the fitted hidden layers "
                f"{fitted[1:]}, got {requested[1:]}. Restore the previous hidden_layer_sizes, or set warm_start=False."
            )

    def _get_layer_sizes(self, x: Any) -> tuple[int, ...]:
        """Return the number of input features, followed by the size of each hidden layer."""
        hidden: Any = self.hidden_layer_sizes
        sizes = list(hidden) if np.iterable(hidden) else [hidden]
        if not all(isinstance(size, Integral) and int(size) > 0 for size in sizes):
            raise UsageError(f"hidden_layer_sizes must contain positive integers, got {hidden!r}.")
        return tuple(int(size) for size in (x.shape[1], *sizes))


class LayeredClassifier(NetworkClassifier, LayeredEstimator):
    """The base class of classifiers with fully connected hidden layers and a softmax layer."""


_UNSUPPORTED_PARAMETERS = {
    "power_t": "applies only to learning_rate='invscaling', which is not supported. Remove it, and use "
    "schedule='linear' or 'cosine'",
    "max_fun": "applies only to solver='lbfgs', which is not supported. Remove it, and use max_iter",
}


class BaseMLP(LayeredEstimator):
    """The base class of `MLPClassifier` and `MLPRegressor`, which defines their parameters."""

    _TASK = TRAINING
    _PHASE = staticmethod(plan_training)

    def __init__(
        self,
        hidden_layer_sizes: int | Sequence[int] = (100,),
        *,
        activation: Activation | Literal["logistic"] = "relu",
        solver: RuleName = "sgd",
        learning_rate: float | Literal["constant"] = 0.1,
        schedule: Schedule = "constant",
        momentum: float | None = None,
        alpha: float = 0.0,
        batch_size: int | Auto = "auto",
        max_iter: int = 20,
        tol: float | None = None,
        strategy: str | Strategy = "averaging",
        workers: int = 1,
        dtype: Arithmetic = "float32",
        verbose: int = 0,
        random_state: RandomState = None,
        learning_rate_init: float | None = None,
        warm_start: bool = False,
        early_stopping: bool = False,
        validation_fraction: float = 0.1,
        n_iter_no_change: float | None = None,
        shuffle: bool = True,
        nesterovs_momentum: bool = False,
        beta_1: float = 0.9,
        beta_2: float = 0.999,
        epsilon: float = 1e-8,
        power_t: float = 0.5,
        max_fun: int = 15000,
        device: Device = "cpu",
        partitioned: bool = False,
        class_weight: ClassWeight = None,
        matmul: str = "auto",
        defaults: DefaultsMode = "auto",
        backend: BackendName | None = None,
    ) -> None:
        self.hidden_layer_sizes = hidden_layer_sizes
        self.activation = activation
        self.solver = solver
        self.learning_rate = learning_rate
        self.schedule = schedule
        self.momentum = momentum
        self.alpha = alpha
        self.batch_size = batch_size
        self.max_iter = max_iter
        self.tol = tol
        self.strategy = strategy
        self.workers = workers
        self.dtype = dtype
        self.verbose = verbose
        self.random_state = random_state
        self.learning_rate_init = learning_rate_init
        self.warm_start = warm_start
        self.early_stopping = early_stopping
        self.validation_fraction = validation_fraction
        self.n_iter_no_change = n_iter_no_change
        self.shuffle = shuffle
        self.nesterovs_momentum = nesterovs_momentum
        self.beta_1 = beta_1
        self.beta_2 = beta_2
        self.epsilon = epsilon
        self.power_t = power_t
        self.max_fun = max_fun
        self.device = device
        self.matmul = matmul
        self.defaults = defaults
        self.backend = backend
        self.partitioned = partitioned
        self.class_weight = class_weight

    def _make_config(self, x: Any, schedule: Schedule, workers: Workers) -> Config:
        check_unsupported_parameters(self, _UNSUPPORTED_PARAMETERS)
        options = make_training_options(
            self,
            x,
            schedule=schedule,
            batch_size=self._get_batch_size(x.shape[0], workers),
            tolerance=self._get_tolerance(),
        )
        model = ModelDescription(
            "mlp", (*self._get_layer_sizes(x), len(self.classes_) if hasattr(self, "classes_") else self.n_outputs_)
        )
        model_options = ModelOptions(model=str(model), activation=get_activation(self), outputs=self._outputs)
        return Config(model=model_options, parallel=self._make_parallel_options(workers), training=options)

    def _extend_optimizer_settings(self, rule: Rule) -> Rule:
        return replace(
            rule,
            nesterov=bool(self.nesterovs_momentum),
            beta_1=get_float_parameter(self, "beta_1", below=1),
            beta_2=get_float_parameter(self, "beta_2", below=1),
            epsilon=get_float_parameter(self, "epsilon", positive=True),
        )


class MLPClassifier(LayeredClassifier, BaseMLP):
    """Multilayer perceptron classifier, the same model as `anabranch train --model mlp`.

    It accepts the parameters of `sklearn.neural_network.MLPClassifier` with the same meaning, but with different
    defaults. An unsupported value raises an error that names an alternative. The output layer is a softmax, or one
    logistic unit per label if y is a multilabel matrix [n, labels] of zeros and ones. Features are not rescaled.

    Args:
        hidden_layer_sizes: Number of units in each hidden layer.
        activation: Activation function of the hidden layers: "relu", "tanh", "identity" or "sigmoid" (also called
            "logistic"). Sigmoid layers have the fastest implementation.
        solver: Optimizer: "sgd", "adagrad", "adam" or "adamw".
        learning_rate: Initial learning rate. If left at its default, it may be replaced by a rate suited to the solver,
            strategy and number of workers (see `defaults`). scikit-learn's value "constant" is accepted and selects a
            constant `schedule`.
        schedule: Learning rate schedule over the `max_iter` epochs: "constant", "linear" or "cosine".
        momentum: Momentum, only for `solver="sgd"`. None means 0.9, or 0 for strategies that were published without
            momentum, such as Downpour.
        alpha: Strength of the L2 penalty. It is divided by the minibatch size, as in scikit-learn.
        batch_size: Minibatch size per worker. "auto" means 100, or less for small datasets.
        max_iter: Maximum number of epochs.
        tol: Tolerance for stopping before `max_iter`. Training stops when the RMS training error has not fallen by this
            fraction for `n_iter_no_change` epochs; None disables this check. With `early_stopping`, it is the smallest
            increase in the validation score that counts as an improvement, and None means 0.0001.
        strategy: Distributed training algorithm: a name that `anabranch train --strategy` accepts, such as "allreduce",
            or an object such as `Averaging(every=16)`. An object takes its optimizer settings from this estimator.
        workers: Number of workers. By default they are simulated in this process. For synchronous strategies, the
            result is bitwise identical to that of an MPI run.
        dtype: Precision of training: "float32", "float64", "tf32", "bf16-mixed" (bfloat16 matmul with float32 weights)
            or "input" (float32 if X is float32, otherwise float64).
        verbose: Whether to print a progress line after each epoch.
        random_state: Seed or `RandomState` for weight initialization, shuffling and other random choices. An integer
            makes fits bitwise reproducible, and is equivalent to `anabranch train --seed`.
        learning_rate_init: scikit-learn's name for `learning_rate`. Set only one of the two.
        warm_start: Whether `fit` continues from the weights of the previous fit. The classes and layers must be
            unchanged.
        early_stopping: Whether to hold out a stratified validation set, and stop when its accuracy has not improved by
            `tol` for `n_iter_no_change` epochs. The best weights are restored. Requires a synchronous strategy, and is
            ignored by `partial_fit`.
        validation_fraction: Fraction of the training data that `early_stopping` holds out.
        n_iter_no_change: Number of epochs without improvement after which training stops. None means 10 with
            `early_stopping`, and 3 with `tol` alone. If it is set while `tol` is None, a tolerance of 0.0001 is used.
        shuffle: Whether to shuffle the examples in each epoch.
        nesterovs_momentum: Whether "sgd" uses Nesterov momentum.
        beta_1: Decay rate of the first moment estimate in "adam" and "adamw".
        beta_2: Decay rate of the second moment estimate in "adam" and "adamw".
        epsilon: Term added to the denominator in "adam" and "adamw" for numerical stability.
        power_t: Accepted for compatibility with scikit-learn. Only the default is allowed, because the "invscaling"
            schedule is not supported.
        max_fun: Accepted for compatibility with scikit-learn. Only the default is allowed, because the "lbfgs" solver
            is not supported.
        device: Device to train on: "cpu", "cuda", or "auto" for a GPU if one is available. The fitted weights are
            always stored on the CPU.
        matmul: Matrix multiplication backend on the CPU: "auto", "plain", "tiled", "torch", "onednn" or "openblas".
            None means "auto", which is "plain" for small runs and otherwise the fastest on this machine.
        defaults: How to choose the hyperparameters that you do not set. "suited" adapts them to the solver, strategy,
            number of workers and data. "plain" uses fixed values. "auto" or None means "suited" unless you set the
            learning rate. Estimators saved before this parameter existed load with "plain".
        backend: Communication backend. With "mpi", "torch" or "auto", all launched processes train one model together,
            and each must call `fit`. With None or "simulated", this process trains alone.
        partitioned: Whether each process passes its own partition of the data to `fit`, instead of the full dataset. If
            `backend` is None, this implies `backend="auto"`.
        class_weight: Weights of the classes in the loss: a dict from label to weight, "balanced" for weights inversely
            proportional to the class frequencies, or None for equal weights.

    Attributes:
        classes_: Class labels, in the order of the outputs.
        coefs_: Weight matrix of each layer, of shape [in_features, out_features].
        intercepts_: Bias vector of each layer, of shape [out_features].
        loss_curve_: Mean cross-entropy over the training minibatches of each epoch.
        loss_: Training loss of the last epoch.
        best_loss_: Minimum of `loss_curve_`, or None with `early_stopping`.
        n_iter_: Number of epochs trained. After a warm start, it counts only the last call to `fit`.
        validation_scores_: Validation accuracy after each epoch, or None without `early_stopping`.
        best_validation_score_: Validation score of the restored best weights, or None without `early_stopping`.
        out_activation_: Output activation: "softmax", or "logistic" for multilabel targets.
        n_layers_: Number of layers, including the input and output layers.
        n_outputs_: Number of outputs.
        n_features_in_: Number of features seen during `fit`.
        feature_names_in_: Names of the features seen during `fit`. Defined only if X has string column names.

    Example:
        >>> from sklearn.datasets import load_digits
        >>> from anabranch import MLPClassifier
        >>> X, y = load_digits(return_X_y=True)
        >>> X = X / 16
        >>> clf = MLPClassifier((32,), max_iter=5, strategy="allreduce", workers=2, random_state=0)
        >>> clf.fit(X[:1500], y[:1500]).score(X[1500:], y[1500:]) > 0.7
        True
    """
