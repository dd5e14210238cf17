"""`DBNClassifier`: a deep belief network, pretrained layer by layer and fine-tuned with labels."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import numpy as np
from torch import nn

from anabranch.comm.launchers import BackendName
from anabranch.data.ranges import is_square
from anabranch.errors import UsageError
from anabranch.estimators.inputs import warn_if_unscaled
from anabranch.estimators.mlp import LayeredClassifier
from anabranch.estimators.network import Auto, ClassWeight
from anabranch.estimators.parameters import (
    Arithmetic,
    RandomState,
    get_choice_parameter,
    get_float_parameter,
    get_int_parameter,
    get_learning_rate,
    get_optional_float_parameter,
    get_rate_parameter,
    get_solver,
    random_state_to_seed,
    resolve_estimator_precision,
    resolve_estimator_strategy,
)
from anabranch.estimators.rbm import BernoulliRBM
from anabranch.estimators.workers import Workers
from anabranch.estimators.workload import NetworkPlan
from anabranch.models import DBN, Activation
from anabranch.optim import RuleName, Schedule
from anabranch.strategies import Strategy
from anabranch.training.build import TABULAR_HIDDEN_SIZES, build_dbn_classifier
from anabranch.training.config.checks import check_pretraining
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import (
    Config,
    DefaultsMode,
    Device,
    FineTuningOptions,
    LayerObjective,
    ModelOptions,
    TrainingOptions,
)
from anabranch.training.plans import FINE_TUNING, Phase, plan_finetuning, plan_pretraining
from anabranch.training.supervise import Supervision
from anabranch.utils.notices import notice

_IMAGE_LAYERS = (500, 500, 2000)  # Hinton & Salakhutdinov 2006


class DBNClassifier(LayeredClassifier):
    """Deep belief network classifier, the same model as `anabranch train --model dbn`.

    The hidden layers are pretrained one at a time as binary restricted Boltzmann machines or denoising autoencoders,
    each on the activations of the layer below (Hinton, Osindero & Teh 2006). A softmax layer is then added, and the
    whole network is fine-tuned by backpropagation. X should lie in [0, 1]. It is neither rescaled nor clipped.

    Args:
        hidden_layer_sizes: Number of units in each hidden layer. The default is meant for images, which are assumed if
            the number of features is a square of at least 64. For other data, on which it would not learn, it is
            replaced by one layer of 100 units, with a warning. Pass the sizes as a list to prevent this.
        pretrain_iter: Number of pretraining epochs per layer. 0 skips pretraining.
        pretrain_learning_rate: Learning rate of pretraining.
        pretrain_momentum: Momentum of pretraining, capped at 0.5 in the first five epochs. None means 0.9, or 0 for
            strategies that were published without momentum, such as Downpour.
        weight_cost: Coefficient of the L2 penalty on the weights during pretraining.
        pretraining: Pretraining objective. "contrastive" trains RBMs by contrastive divergence. "denoising" trains
            autoencoders to reconstruct corrupted examples (Vincent et al. 2008).
        corruption: Probability that denoising pretraining sets an input value to 0.
        gibbs_steps: Number of Gibbs steps per update of contrastive divergence, the k of CD-k.
        persistent: Whether the Gibbs chains persist across minibatches (persistent contrastive divergence).
        max_iter: Maximum number of fine-tuning epochs.
        solver: Optimizer for fine-tuning: "sgd", "adagrad", "adam" or "adamw".
        learning_rate: Initial learning rate of fine-tuning. If left at its default, it may be replaced by a rate suited
            to the solver, strategy and number of workers (see `defaults`). scikit-learn's value "constant" is accepted
            and selects a constant `schedule`.
        schedule: Learning rate schedule over the `max_iter` epochs: "constant", "linear" or "cosine".
        momentum: Momentum of fine-tuning, only for `solver="sgd"`. None means 0.9, or 0 for strategies that were
            published without momentum.
        dropout: Dropout probability of the hidden units during fine-tuning.
        tol: Tolerance for stopping fine-tuning before `max_iter`. It stops when the RMS training error has not fallen
            by this fraction for `n_iter_no_change` epochs; None disables this check. With `early_stopping`, it is the
            smallest increase in the validation score that counts as an improvement, and None means 0.0001.
        batch_size: Minibatch size per worker. "auto" means 100, or less for small datasets.
        strategy: Distributed training algorithm for both pretraining and fine-tuning: a name that `anabranch train
            --strategy` accepts, or an object such as `Averaging(every=16)`. An object takes its optimizer settings from
            this estimator.
        workers: Number of workers. By default they are simulated in this process. For synchronous strategies, the
            result is bitwise identical to that of an MPI run.
        dtype: Precision of training: "float32", "float64", "tf32", "bf16-mixed" (bfloat16 matmul with float32 weights)
            or "input" (float32 if X is float32, otherwise float64).
        verbose: Whether to print a progress line after each epoch.
        random_state: Seed or `RandomState` for weight initialization, shuffling and other random choices. An integer
            makes fits bitwise reproducible, and is equivalent to `anabranch train --seed`.
        learning_rate_init: scikit-learn's name for `learning_rate`. Set only one of the two.
        warm_start: Whether `fit` skips pretraining and continues fine-tuning from the weights of the previous fit. The
            classes and layers must be unchanged.
        early_stopping: Whether to hold out a stratified validation set, and stop fine-tuning when its accuracy has not
            improved by `tol` for `n_iter_no_change` epochs. The best weights are restored. The validation set is also
            excluded from pretraining. Requires a synchronous strategy, and is ignored by `partial_fit`.
        validation_fraction: Fraction of the training data that `early_stopping` holds out.
        n_iter_no_change: Number of epochs without improvement after which training stops. None means 10 with
            `early_stopping`, and 3 with `tol` alone. If it is set while `tol` is None, a tolerance of 0.0001 is used.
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
        rbms_: Pretrained layers before fine-tuning, from input to output, each a fitted `BernoulliRBM`. After denoising
            pretraining, only their `transform` is meaningful, because an autoencoder defines no distribution.
        pretrain_curves_: Reconstruction error of each pretraining epoch, as one list per layer. For autoencoders, the
            lists hold the loss.
        classes_: Class labels, in the order of the outputs.
        coefs_: Weight matrix of each layer, of shape [in_features, out_features].
        intercepts_: Bias vector of each layer, of shape [out_features].
        loss_curve_: Mean cross-entropy over the training minibatches of each fine-tuning epoch.
        loss_: Training loss of the last epoch.
        best_loss_: Minimum of `loss_curve_`, or None with `early_stopping`.
        n_iter_: Number of fine-tuning epochs. After a warm start, it counts only the last call to `fit`.
        validation_scores_: Validation accuracy after each epoch, or None without `early_stopping`.
        best_validation_score_: Validation score of the restored best weights, or None without `early_stopping`.
        out_activation_: Output activation: "softmax", or "logistic" for multilabel targets.
        n_layers_: Number of layers, including the input and output layers.
        n_outputs_: Number of outputs.
        n_features_in_: Number of features seen during `fit`.
        feature_names_in_: Names of the features seen during `fit`. Defined only if X has string column names.

    Example:
        >>> from sklearn.datasets import load_digits
        >>> from anabranch import DBNClassifier
        >>> X, y = load_digits(return_X_y=True)
        >>> X, y = X[:200] / 16, y[:200]
        >>> clf = DBNClassifier((32, 16), pretrain_iter=2, max_iter=2, random_state=0).fit(X, y)
        >>> [rbm.components_.shape for rbm in clf.rbms_]
        [(32, 64), (16, 32)]
        >>> clf.predict(X[:5]).shape
        (5,)
    """

    activation: Activation = "sigmoid"
    _TASK = FINE_TUNING
    _RATES = ("pretrain_learning_rate",)
    _PHASE = staticmethod(plan_finetuning)

    def __init__(
        self,
        hidden_layer_sizes: int | Sequence[int] = _IMAGE_LAYERS,
        *,
        pretrain_iter: int = 20,
        pretrain_learning_rate: float = 0.1,
        pretrain_momentum: float | None = None,
        weight_cost: float = 0.0002,
        pretraining: LayerObjective = "contrastive",
        corruption: float = 0.3,
        gibbs_steps: int = 1,
        persistent: bool = False,
        max_iter: int = 20,
        solver: RuleName = "sgd",
        learning_rate: float | Literal["constant"] = 0.5,
        schedule: Schedule = "cosine",
        momentum: float | None = None,
        dropout: float = 0.0,
        tol: float | None = None,
        batch_size: int | Auto = "auto",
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
        device: Device = "cpu",
        partitioned: bool = False,
        class_weight: ClassWeight = None,
        matmul: str = "auto",
        defaults: DefaultsMode = "auto",
        backend: BackendName | None = None,
    ) -> None:
        self.hidden_layer_sizes = hidden_layer_sizes
        self.pretrain_iter = pretrain_iter
        self.pretrain_learning_rate = pretrain_learning_rate
        self.pretrain_momentum = pretrain_momentum
        self.weight_cost = weight_cost
        self.pretraining = pretraining
        self.corruption = corruption
        self.gibbs_steps = gibbs_steps
        self.persistent = persistent
        self.max_iter = max_iter
        self.solver = solver
        self.learning_rate = learning_rate
        self.schedule = schedule
        self.momentum = momentum
        self.dropout = dropout
        self.tol = tol
        self.batch_size = batch_size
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
        self.device = device
        self.matmul = matmul
        self.defaults = defaults
        self.backend = backend
        self.partitioned = partitioned
        self.class_weight = class_weight

    def _warn_if_unscaled(self, x: Any) -> None:
        warn_if_unscaled(x, binary=self.pretrain_iter != 0)  # Only pretraining treats the inputs as binary units.

    def _make_config(self, x: Any, schedule: Schedule, workers: Workers) -> Config:
        momentum = get_optional_float_parameter(self, "pretrain_momentum", below=1)
        options = TrainingOptions(
            epochs=get_int_parameter(self, "pretrain_iter", 0),
            batch_size=self._get_batch_size(x.shape[0], workers),
            learning_rate=get_rate_parameter(self, "pretrain_learning_rate"),
            momentum=momentum,
            early_momentum=None if momentum is None else min(momentum, 0.5),
            weight_cost=get_float_parameter(self, "weight_cost"),
            pretraining=get_choice_parameter(self, "pretraining", LayerObjective),
            corruption=get_float_parameter(self, "corruption", below=1),
            gibbs_steps=get_int_parameter(self, "gibbs_steps", 1),
            persistent=bool(self.persistent),
            defaults=get_choice_parameter(self, "defaults", DefaultsMode),
            seed=random_state_to_seed(self.random_state),
            dtype=resolve_estimator_precision(self.dtype, x.dtype),
        )
        if np.size(self.hidden_layer_sizes) == 0:
            raise UsageError("A DBN needs at least one hidden layer. Pass, for example, hidden_layer_sizes=(500,).")
        sizes = self._get_layer_sizes(x)
        if self.hidden_layer_sizes == _IMAGE_LAYERS and not is_square(x.shape[1]):
            sizes = x.shape[1], *TABULAR_HIDDEN_SIZES
            notice(
                f"The default hidden_layer_sizes={_IMAGE_LAYERS} is meant for images. Using {TABULAR_HIDDEN_SIZES} "
                "instead, because tabular features barely activate the upper layers. Set hidden_layer_sizes to "
                "override this."
            )
        model = ModelOptions(model=str(ModelDescription("dbn", sizes)), outputs=self._outputs)
        config = Config(
            model=model,
            parallel=self._make_parallel_options(workers),
            training=options,
            finetuning=self._make_finetuning_options(x, schedule, workers),
        )
        check_pretraining(config)
        return config

    def _make_finetuning_options(self, x: Any, schedule: Schedule, workers: Workers) -> FineTuningOptions:
        tol = self._get_tolerance()
        options = FineTuningOptions(
            finetune_epochs=get_int_parameter(self, "max_iter", 1),
            finetune_batch_size=self._get_batch_size(x.shape[0], workers),
            finetune_optimizer=get_solver(self),
            finetune_learning_rate=get_learning_rate(self),
            finetune_momentum=get_optional_float_parameter(self, "momentum", below=1),
            finetune_schedule=schedule,
            finetune_dropout=get_float_parameter(self, "dropout", below=1),
            finetune_stop="epochs" if tol is None else "convergence",
            finetune_tolerance=tol or 0.0,
        )
        PhaseOptions.of(options).check_momentum()
        return options

    def _make_plan(self, config: Config, phase: Phase[Supervision], *, warm: bool) -> NetworkPlan:
        if warm:
            return NetworkPlan(self._rebuild_network, None, phase)
        layers = None
        if config.training.epochs:
            layers = plan_pretraining(config)
            layers = replace(
                layers,
                plan=replace(layers.plan, strategy=resolve_estimator_strategy(self.strategy, layers.plan.strategy)),
            )

        def make_classifier(dbn: DBN) -> nn.Module:
            return build_dbn_classifier(
                dbn, len(self.classes_), config.finetuning.finetune_dropout, config.training.seed
            )

        return NetworkPlan(partial(self._build_model, config), layers, phase, make_classifier)

    def _store_pretrained(self, dbn: DBN, config: Config, curves: list[list[float]]) -> None:
        self.rbms_ = [BernoulliRBM._from_rbm(rbm, config.training.learning_rate) for rbm in dbn.layers]
        self.pretrain_curves_ = curves
