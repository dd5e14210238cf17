"""`DBNClassifier`: a deep belief network, pretrained layer by layer and fine-tuned with labels."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import numpy as np
from torch import nn

from anabranch.data.ranges import is_square
from anabranch.errors import UsageError
from anabranch.estimators.inputs import tell_range
from anabranch.estimators.mlp import LayeredClassifier
from anabranch.estimators.network import Auto, ClassWeight
from anabranch.estimators.parameters import (
    Arithmetic,
    RandomState,
    choice,
    chosen,
    learning_rate,
    precision,
    real,
    real_or_none,
    seed_of,
    solver,
    suggested,
    whole,
)
from anabranch.estimators.rbm import BernoulliRBM
from anabranch.estimators.workers import Workers
from anabranch.estimators.workload import NetworkPlan
from anabranch.models import DBN, Activation
from anabranch.optim import RuleName, Schedule
from anabranch.strategies import Strategy
from anabranch.training.build import TABLE_LAYERS, with_classes
from anabranch.training.config.checks import check_pretraining
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import (
    Config,
    Device,
    FineTuningOptions,
    LayerObjective,
    ModelOptions,
    Steps,
    TrainingOptions,
    World,
)
from anabranch.training.plans import FINE_TUNING, Phase, finetuning, pretraining
from anabranch.training.supervise import Supervision
from anabranch.utils.notices import notice

_FOR_PICTURES = (500, 500, 2000)  # Hinton & Salakhutdinov 2006


class DBNClassifier(LayeredClassifier):
    """A deep belief network with a softmax layer: what `anabranch train --model dbn` trains.

    Restricted Boltzmann machines with binary units, or denoising autoencoders, learn one after another, each from the
    hidden activities of the one below (Hinton, Osindero & Teh 2006); then back-propagation fine-tunes them all, with a
    softmax layer on top. X should lie in [0, 1]; other values are taken as they come.

    Args:
        hidden_layer_sizes: units of each layer. The default is for pictures, whose columns are a square number from 64
            up; a table gets one layer of 100 in its place, with a warning, for it would learn nothing. (A list of the
            same sizes is taken at its word.)
        pretrain_iter: epochs of each layer; 0: no pretraining, for comparison.
        pretrain_learning_rate: of each layer.
        pretrain_momentum: None: 0.9, or 0 under the strategies that are plain in their papers; at most 0.5 in the first
            five epochs.
        weight_cost: L2 penalty's factor on the weights, in pretraining.
        pretraining: contrastive: each layer learns by contrastive divergence; denoising: by restoring corrupted
            examples (Vincent et al. 2008).
        corruption: of denoising: probability with which a value of an example is set to 0.
        gibbs_steps: of contrastive divergence (k of CD-k).
        persistent: whether its chains go on from one minibatch to the next.
        max_iter: epochs of fine-tuning.
        solver: update rule of fine-tuning.
        learning_rate: at the start of fine-tuning.
        schedule: course of that rate over `max_iter` epochs.
        momentum: of fine-tuning by sgd, the only solver that it goes with; None as for `pretrain_momentum`.
        dropout: probability with which a hidden unit is left out of a step of fine-tuning.
        tol: end fine-tuning before `max_iter`, once the RMS error has not fallen by this fraction of itself for three
            epochs; with early stopping as of `MLPClassifier`.
        batch_size: examples of a minibatch on each worker; auto: 100, or less where the data are few.
        strategy: as of `MLPClassifier`, for all of the training.
        workers: likewise.
        dtype: likewise.
        verbose: likewise.
        random_state: likewise.
        learning_rate_init: likewise.
        warm_start: whether `fit` goes on with fine-tuning, from the weights of the last one and without pretraining;
            the classes must be the same.
        early_stopping: of fine-tuning, as of `MLPClassifier`; pretraining does without those examples, too.
        validation_fraction: likewise.
        n_iter_no_change: likewise.
        device: likewise.
        matmul: who multiplies matrices, as `anabranch train --products`.
        products: Deprecated name of `matmul`.
        defaults: likewise.
        steps: Deprecated name of `defaults`.
        backend: likewise.
        world: Deprecated name of `backend`.
        partitioned: likewise.
        class_weight: likewise.

    Attributes:
        rbms_: the pretrained machines, lowest first, before fine-tuning: each a fitted `BernoulliRBM`. Of an
            autoencoder `transform` alone has a meaning, for it has no distribution.
        pretrain_curves_: reconstruction error of each epoch, for each layer; of autoencoders their loss.
        classes_: as of `MLPClassifier`, and so are all others.
    """

    activation: Activation = "sigmoid"
    _TASK = FINE_TUNING
    _RATES = ("pretrain_learning_rate",)
    _PHASE = staticmethod(finetuning)

    def __init__(
        self,
        hidden_layer_sizes: int | Sequence[int] = _FOR_PICTURES,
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
        self.products = products
        self.steps = steps
        self.world = world
        self.matmul = matmul
        self.defaults = defaults
        self.backend = backend
        self.partitioned = partitioned
        self.class_weight = class_weight

    def _tell_range(self, x: Any) -> None:
        tell_range(x, binary=self.pretrain_iter != 0)  # without pretraining it is a network like others

    def _options(self, x: Any, schedule: Schedule, workers: Workers) -> Config:
        momentum = real_or_none(self, "pretrain_momentum", below=1)
        options = TrainingOptions(
            epochs=whole(self, "pretrain_iter", 0),
            batch_size=self._batch(x.shape[0], workers),
            learning_rate=suggested(self, "pretrain_learning_rate"),
            momentum=momentum,
            early_momentum=None if momentum is None else min(momentum, 0.5),
            weight_cost=real(self, "weight_cost"),
            pretraining=choice(self, "pretraining", LayerObjective),
            corruption=real(self, "corruption", below=1),
            gibbs_steps=whole(self, "gibbs_steps", 1),
            persistent=bool(self.persistent),
            steps=choice(self, "steps", Steps),
            seed=seed_of(self.random_state),
            dtype=precision(self.dtype, x.dtype),
        )
        if np.size(self.hidden_layer_sizes) == 0:
            raise UsageError("a DBN needs at least one hidden layer: give its units, as in hidden_layer_sizes=(500,).")
        sizes = self._sizes(x)
        if self.hidden_layer_sizes == _FOR_PICTURES and not is_square(x.shape[1]):
            sizes = x.shape[1], *TABLE_LAYERS
            notice(
                f"hidden_layer_sizes={_FOR_PICTURES} is for pictures: this table gets {TABLE_LAYERS}, for columns of a "
                "table hardly excite upper layers; name sizes to have others."
            )
        model = ModelOptions(model=str(ModelDescription("dbn", sizes)), outputs=self._outputs)
        config = Config(
            model=model,
            parallel=self._parallel(workers),
            training=options,
            finetuning=self._fine_tuning(x, schedule, workers),
        )
        check_pretraining(config)
        return config

    def _fine_tuning(self, x: Any, schedule: Schedule, workers: Workers) -> FineTuningOptions:
        tol = self._tolerance()
        options = FineTuningOptions(
            finetune_epochs=whole(self, "max_iter", 1),
            finetune_batch_size=self._batch(x.shape[0], workers),
            finetune_optimizer=solver(self),
            finetune_learning_rate=learning_rate(self),
            finetune_momentum=real_or_none(self, "momentum", below=1),
            finetune_schedule=schedule,
            finetune_dropout=real(self, "dropout", below=1),
            finetune_stop="epochs" if tol is None else "convergence",
            finetune_tolerance=tol or 0.0,
        )
        PhaseOptions.of(options).check_momenta()
        return options

    def _make_plan(self, config: Config, phase: Phase[Supervision], *, warm: bool) -> NetworkPlan:
        if warm:
            return NetworkPlan(self._rebuild_network, None, phase)
        layers = None
        if config.training.epochs:
            layers = pretraining(config)
            layers = replace(layers, plan=replace(layers.plan, strategy=chosen(self.strategy, layers.plan.strategy)))

        def make_classifier(dbn: DBN) -> nn.Module:
            return with_classes(dbn, len(self.classes_), config.finetuning.finetune_dropout, config.training.seed)

        return NetworkPlan(partial(self._build_model, config), layers, phase, make_classifier)

    def _store_pretrained(self, dbn: DBN, config: Config, curves: list[list[float]]) -> None:
        self.rbms_ = [BernoulliRBM._of(rbm, config.training.learning_rate) for rbm in dbn.layers]
        self.pretrain_curves_ = curves
