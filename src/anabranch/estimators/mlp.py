"""Multilayer perceptrons: `MLPClassifier`, and the base classes of all estimators with fully connected layers."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from numbers import Integral
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.data.examples import Rows
from anabranch.errors import UsageError
from anabranch.estimators.classifier import NetworkClassifier
from anabranch.estimators.inputs import CHUNK, as_tensor
from anabranch.estimators.network import Auto, ClassWeight, NetworkEstimator
from anabranch.estimators.parameters import Arithmetic, RandomState, check_left_alone, real, training_options, units
from anabranch.estimators.workers import Workers
from anabranch.models import Activation, mlp
from anabranch.optim import Rule, RuleName, Schedule
from anabranch.strategies import Strategy
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config, Device, ModelOptions, Steps, World
from anabranch.training.plans import TRAINING, training

_UNITS: dict[Activation, Callable[[Tensor], Tensor]] = {
    "sigmoid": torch.sigmoid,
    "relu": torch.relu,
    "tanh": torch.tanh,
    "identity": lambda o: o,
}


class LayeredEstimator(NetworkEstimator):
    """The base class of estimators with fully connected hidden layers."""

    hidden_layer_sizes: int | Sequence[int]
    dropout: float = 0.0

    def _unfilled(self, dtype: torch.dtype) -> nn.Module:
        sizes = [*(len(weights) for weights in self.coefs_), len(self.intercepts_[-1])]
        return mlp(sizes, activation=units(self), dropout=self.dropout, generator=torch.Generator(), dtype=dtype)

    def _outputs_for(self, rows: Rows) -> Tensor:
        layers = [(as_tensor(w), as_tensor(b)) for w, b in zip(self.coefs_, self.intercepts_, strict=True)]
        of_units, parts = _UNITS[units(self)], []
        for batch in rows.chunks(CHUNK, layers[0][0].dtype):
            o = batch.x
            for number, (weights, biases) in enumerate(layers):
                o = torch.addmm(biases, of_units(o) if number else o, weights)
            parts.append(o)
        return torch.cat(parts)

    def _check_same(self, config: Config) -> None:
        model, begun = config.model.description, tuple(map(len, self.coefs_))
        asked = model.sizes[:-1] if model.kind == "mlp" else model.sizes
        if asked != begun:
            raise UsageError(
                f"warm_start goes on with hidden layers of {begun[1:]}, not {asked[1:]}: leave hidden_layer_sizes as "
                "it was, or warm_start out."
            )

    def _sizes(self, x: Any) -> tuple[int, ...]:
        """Of all layers but the last, the input first."""
        hidden: Any = self.hidden_layer_sizes
        sizes = list(hidden) if np.iterable(hidden) else [hidden]
        if not all(isinstance(size, Integral) and int(size) > 0 for size in sizes):
            raise UsageError(f"hidden_layer_sizes must be whole numbers of 1 or more, not {hidden!r}.")
        return tuple(int(size) for size in (x.shape[1], *sizes))


class LayeredClassifier(NetworkClassifier, LayeredEstimator):
    """The base class of classifiers with fully connected hidden layers and a softmax layer."""


_LEFT_ALONE = {
    "power_t": "is for learning_rate='invscaling', which is not here: leave it out, and use schedule='linear' or "
    "'cosine'",
    "max_fun": "is for solver='lbfgs', which is not here: leave it out, and use max_iter",
}


class Perceptron(LayeredEstimator):
    """The parameters of `MLPClassifier` and `MLPRegressor`."""

    _TASK = TRAINING
    _PHASE = staticmethod(training)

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
        products: str = "auto",
        steps: Steps = "auto",
        world: World | None = None,
        partitioned: bool = False,
        class_weight: ClassWeight = None,
        matmul: str | None = None,
        defaults: Steps | None = None,
        backend: World | None = None,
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
        self.products = products
        self.steps = steps
        self.world = world
        self.matmul = matmul
        self.defaults = defaults
        self.backend = backend
        self.partitioned = partitioned
        self.class_weight = class_weight

    def _options(self, x: Any, schedule: Schedule, workers: Workers) -> Config:
        check_left_alone(self, _LEFT_ALONE)
        options = training_options(
            self, x, schedule=schedule, batch_size=self._batch(x.shape[0], workers), tolerance=self._tolerance()
        )
        model = ModelDescription(
            "mlp", (*self._sizes(x), len(self.classes_) if hasattr(self, "classes_") else self.n_outputs_)
        )
        described = ModelOptions(model=str(model), activation=units(self), outputs=self._outputs)
        return Config(model=described, parallel=self._parallel(workers), training=options)

    def _refined(self, rule: Rule) -> Rule:
        return replace(
            rule,
            nesterov=bool(self.nesterovs_momentum),
            beta_1=real(self, "beta_1", below=1),
            beta_2=real(self, "beta_2", below=1),
            epsilon=real(self, "epsilon", positive=True),
        )


class MLPClassifier(LayeredClassifier, Perceptron):
    """A multilayer perceptron with a softmax layer: what `anabranch train --model mlp` trains.

    It takes scikit-learn's parameters, whose names mean the same here, or are refused with what to use in their place.
    The defaults are others. Labels [n, labels] of zeros and ones give each output a logistic unit of its own.

    Args:
        hidden_layer_sizes: units of each hidden layer.
        activation: of the hidden units; sigmoid ones, or logistic, which is the same, train fastest here.
        solver: update rule.
        learning_rate: at the start. The default gives way to what suits solver, strategy and workers. The word
            "constant", which is scikit-learn's, stands for `schedule`.
        schedule: course of the learning rate over `max_iter` epochs.
        momentum: of sgd, the only solver that it goes with; None: 0.9, or 0 under the strategies that are plain in
            their papers (downpour and others).
        alpha: L2 penalty, divided by the examples of a minibatch, as in scikit-learn.
        batch_size: examples of a minibatch on each worker; auto: 100, or less where the data are few.
        max_iter: epochs.
        tol: end before that, once the RMS error has not fallen by this fraction of itself for three epochs; with early
            stopping, the least rise of the validation score that counts, 0.0001 unless given.
        strategy: how workers learn together: a name of `anabranch train --strategy`, or an object such as
            `Averaging(every=16)`, which gets its update rule from the parameters here.
        workers: simulated workers, all in this process: what MPI would give, bit for bit where they go in step.
        dtype: of the arithmetic; bf16-mixed: bfloat16 products; input: that of X.
        verbose: whether to print a line an epoch.
        random_state: a whole number makes every fit the same, bit for bit; it is the seed of `anabranch train --seed`.
        learning_rate_init: another name for `learning_rate`, scikit-learn's.
        warm_start: whether `fit` goes on from the weights of the last one; the classes must be the same.
        early_stopping: whether a part of the examples is held out, each class with its share, and training ends when
            the fraction of them that is classified well has not risen by `tol` for some epochs; the best weights are
            kept. For strategies whose workers go in step. `partial_fit` does without.
        validation_fraction: that part.
        n_iter_no_change: the epochs after which early stopping or `tol` end training; None: 10 or 3. Given without
            either, it has `tol` be 0.0001.
        shuffle: whether each epoch visits the examples in an order of its own.
        nesterovs_momentum: whether sgd looks ahead by its momentum.
        beta_1: decay of the mean gradient, of adam and adamw.
        beta_2: decay of its mean square, likewise.
        epsilon: added to the root of that, likewise.
        power_t: scikit-learn's, for a course that is not here: only its default is taken.
        max_fun: scikit-learn's, for a solver that is not here: only its default is taken.
        device: where it learns: cuda: on a GPU; auto: there, if torch sees one. What was learnt is on the CPU.
        matmul: who multiplies matrices, as `anabranch train --products`.
        products: Deprecated name of `matmul`.
        defaults: as of `anabranch.fit`; plain of an estimator that was stored by an earlier version.
        steps: Deprecated name of `defaults`.
        backend: auto, mpi or torch: all processes train it together, as in `anabranch.fit`; each calls `fit`.
            Else this process trains alone.
        world: Deprecated name of `backend`.
        partitioned: each of these processes brings its own part of X and y; implies world="auto".
        class_weight: "balanced", or how much each class counts in the loss.

    Attributes:
        classes_: the labels, in the order of the outputs.
        coefs_: weights of the layers, each [units below, units above].
        intercepts_: their biases, each [units above].
        loss_curve_: mean cross-entropy of each epoch, as the minibatches met it.
        loss_: the last of them.
        n_iter_: the number of epochs; of the last `fit` alone, where it was a warm start.
        validation_scores_: with early stopping, the fraction of the held-out examples that is classified well, after
            each epoch; else None.
        best_validation_score_: the highest, which is that of the weights; else None.
        best_loss_: without early stopping, the lowest of `loss_curve_`; else None.
        out_activation_: softmax; or logistic, where examples have several labels.
        n_layers_: number of layers, the input and the outputs included.
        n_outputs_: number of outputs.
        n_features_in_: features seen by `fit`.
        feature_names_in_: their names, if X has names.
    """
