"""The base class of the classifiers and the regressor, which implements `fit`, warm starts and incremental training."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from math import inf
from statistics import fmean
from typing import Any, Literal, Self

import numpy as np
import torch
from sklearn.base import BaseEstimator
from sklearn.utils.validation import check_is_fitted, validate_data
from torch import Tensor, nn

from anabranch.comm.launchers import BackendName
from anabranch.data.examples import Rows
from anabranch.data.labels import weight_tensor
from anabranch.errors import UsageError
from anabranch.estimators.holdout import BestWeights, EarlyStopping, ValidationSet, split_validation_indices
from anabranch.estimators.incremental import LoneLearner, NetworkSetup, Recipe, SetupCache
from anabranch.estimators.inputs import (
    LabeledRows,
    Matrix,
    as_tensor,
    assign_weights,
    convert_if_valid,
    extract_weights,
    hash_weights,
    validate_features,
    warn_if_unscaled,
    wrap_rows,
)
from anabranch.estimators.parameters import (
    Arithmetic,
    RandomState,
    clip_batch_size,
    get_accepted_dtypes,
    get_choice_parameter,
    get_float_parameter,
    get_int_parameter,
    get_learning_rate,
    get_optional_float_parameter,
    get_rate_parameter_name,
    get_schedule,
    get_solver,
    get_strategy_name,
    random_state_to_seed,
    replace_optimizer_settings,
    resolve_estimator_strategy,
    sklearn_error_handling,
)
from anabranch.estimators.persistence import SaveLoadMixin
from anabranch.estimators.workers import Workers, open_workers
from anabranch.estimators.workload import EpochPrinter, LossCurves, NetworkPlan, NetworkWorkload
from anabranch.models import DBN
from anabranch.objectives import Outputs
from anabranch.objectives.outputs import append_sample_weights
from anabranch.optim import Rule, Schedule
from anabranch.strategies import (
    Convergence,
    FixedEpochs,
    Patience,
    Stopping,
    Strategy,
    TaskState,
)
from anabranch.strategies.registry.catalogue import find
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.strategies.runtime.monitor import ProgressCheck
from anabranch.training.backend import make_backend
from anabranch.training.build import build_network
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.checkpoint.manager import MemoryCheckpoints
from anabranch.training.config.defaults import SMOKE_TEST_EXAMPLES, Heuristics, warn_of_excess_workers
from anabranch.training.config.resolution import resolve_defaults
from anabranch.training.config.schema import Config, Device, ParallelOptions
from anabranch.training.device import resolve_device
from anabranch.training.plans import Phase
from anabranch.training.supervise import Supervision
from anabranch.training.trainer import Trainer
from anabranch.utils.fields import DefaultFloat
from anabranch.utils.status import printing_status
from anabranch.utils.torch_modes import with_default_modes

Auto = Literal["auto"]
ClassWeight = Literal["balanced"] | dict[Any, float] | None

_TOLERANCE, _PATIENCE = 1e-4, 10  # scikit-learn's defaults for tol and n_iter_no_change.
_SETUPS = SetupCache[NetworkSetup]()


class NetworkEstimator(SaveLoadMixin, BaseEstimator, ABC):
    """The base class of feed-forward network estimators. It converts their parameters to a `Config` and trains."""

    _TASK: str
    _RATES: tuple[str, ...] = ()  # Other learning rate parameters to suggest lowering if training diverges.
    _PHASE: Callable[[Config], Phase[Supervision]]
    _KEEPS_SETUP = False  # Whether a `LoneLearner` suits the network, which then has no buffers and no augmentation.
    _weights_checksum: int | None = None  # of `coefs_` and `intercepts_`, after the last `partial_fit`

    activation: str
    solver: str
    schedule: Schedule
    batch_size: int | Auto
    shuffle: bool = True
    tol: float | None
    strategy: str | Strategy
    workers: int
    backend: BackendName | None = None
    partitioned: bool = False
    dtype: Arithmetic
    device: Device
    matmul: str = "auto"
    verbose: int
    random_state: RandomState
    warm_start: bool
    early_stopping: bool
    validation_fraction: float
    n_iter_no_change: float | None

    class_weight: ClassWeight = None

    n_outputs_: int
    out_activation_: Outputs
    best_loss_: float | None
    validation_scores_: list[float] | None
    best_validation_score_: float | None

    @abstractmethod
    def _make_config(self, x: Any, schedule: Schedule, workers: Workers) -> Config:
        """Convert the estimator's parameters to a `Config` for training on the feature matrix `x`."""

    @abstractmethod
    def _build_empty_network(self, dtype: torch.dtype) -> nn.Module:
        """Build a network with the fitted architecture and arbitrary weights."""

    @abstractmethod
    def _forward(self, rows: Rows) -> Tensor:
        """Run the fitted network on `rows`, and return its logits, of shape [n, outputs]."""

    @abstractmethod
    def _check_same_architecture(self, config: Config) -> None:
        """Raise `UsageError` if a warm start is impossible because `config` changes the fitted architecture."""

    @abstractmethod
    def _encode_targets(self, y: Any, workers: Workers, *, warm: bool) -> Tensor:
        """Encode `y` as training targets.

        Unless this is a warm start, also derive the network's outputs from `y`.
        """

    def _make_plan(self, config: Config, phase: Phase[Supervision], *, warm: bool) -> NetworkPlan:
        """Return the recipe for this fit: how to build the model, and which training phases to run.

        The last one is the supervised training `phase`.

        The model starts from the fitted weights if `warm` is set, and from new weights otherwise.
        """
        return NetworkPlan(self._rebuild_network if warm else partial(self._build_model, config), phase)

    def _build_model(self, config: Config) -> nn.Module:
        """Return the untrained model."""
        return build_network(config.model, config.training.seed, config.training.numerics)

    def _store_pretrained(self, dbn: DBN, config: Config, curves: list[list[float]]) -> None:
        """Set the fitted attributes that describe pretraining."""

    def _compute_sample_weights(self, labels: Tensor, sample_weight: Any) -> Tensor | None:
        """Return the weight of each example in the loss, or None if the examples are unweighted."""
        return None if sample_weight is None else weight_tensor(sample_weight, len(labels))

    def _make_monitor(self, config: Config, labels: Tensor, phase: Phase[Supervision]) -> ProgressCheck | None:  # noqa: ARG002
        """Return a monitor that detects when the network is not learning, or None to disable this check."""
        return None

    def _prepare_training_rows(self, rows: Rows, config: Config) -> Rows:  # noqa: ARG002 - used by subclasses
        """Return the examples to train on. Subclasses override this to add data augmentation."""
        return rows

    @with_default_modes
    def fit(self, X: Matrix, y: Any, sample_weight: Any = None) -> Self:
        """Train the network on X and y, from scratch unless `warm_start` is set.

        Args:
            X: Training data of shape [n, n_features], dense or CSR.
            y: Targets. A classifier takes labels [n] of any type, or a multilabel matrix [n, labels] of zeros and ones.
                A regressor takes numbers of shape [n] or [n, outputs].
            sample_weight: Weight of each example in the supervised loss, of shape [n]. It does not affect the
                validation score of early stopping.

        Returns:
            The estimator itself.

        Raises:
            ValueError: A parameter or the data is invalid, or training diverged.
        """
        warm = bool(self.warm_start) and hasattr(self, "coefs_")
        with sklearn_error_handling(self, *self._RATES, get_rate_parameter_name(self)), open_workers(self) as workers:
            x, y = self._validate_inputs(X, y, reset=not warm)
            labels, validation = self._encode_targets(y, workers, warm=warm), None
            weights = self._compute_sample_weights(labels, sample_weight)
            if self.early_stopping:
                fraction = get_float_parameter(self, "validation_fraction", below=1)
                train_indices, validation_indices = split_validation_indices(
                    x, labels, fraction, random_state_to_seed(workers.sync_seed(self.random_state))
                )
                validation = ValidationSet(wrap_rows(x[validation_indices], labels[validation_indices]), self._outputs)
                x, labels, weights = (
                    x[train_indices],
                    labels[train_indices],
                    None if weights is None else weights[train_indices],
                )
            workers = workers.bind_data(x, labels, partitioned=self.partitioned)
            config = self._resolve_config(x, get_schedule(self), workers)
            phase, rows = self._apply_sample_weights(self._make_phase(config), x, labels, weights, workers)
            if validation and capabilities_of(phase.plan.strategy).asynchronous:
                raise UsageError(
                    f"early_stopping requires a synchronous strategy, but {config.parallel.strategy} is asynchronous. "
                    "Use strategy='averaging', or set early_stopping=False."
                )
            if warm:
                self._check_same_architecture(config)
            best = BestWeights()
            early_stopping = EarlyStopping(validation, best, warm) if validation else None
            workload = self._make_workload(config, phase, rows, workers, early_stopping, warm=warm)
            losses = self._train(workload, config, [best] if validation else [])
            scores, best_score = workers.all_gather_object((best.scores, best.score))[0] if validation else ([], None)
        # The state from which `partial_fit` resumes. Saved estimators store it under this name.
        self._going_on: tuple[str, list[TaskState]] | None = None
        history = (self.loss_curve_, getattr(self, "validation_scores_", None) or []) if warm else ([], [])
        self._set_fitted_attributes(workload.network, [*history[0], *losses], len(losses))
        if validation:
            self.best_loss_ = None
            self.validation_scores_, self.best_validation_score_ = [*history[1], *scores], best_score
        return self

    def _resolve_config(self, x: Any, schedule: Schedule, workers: Workers) -> Config:
        """Return the `Config` for training on the feature matrix `x`, with "auto" options set to concrete values."""
        offset = _measure_offset(x)
        examples, options = workers.count_examples(x.shape[0]), self._make_config(x, schedule, workers)
        options = options.with_options(seed=workers.all_gather_object(options.training.seed)[0])
        config = resolve_defaults(
            options, examples, offset=fmean(workers.all_gather_object(offset)) if workers.sizes else offset
        )
        warn_of_excess_workers(examples, config.parallel.workers, find(config.parallel.strategy))
        config = config.with_options(device=get_choice_parameter(self, "device", Device), matmul=str(self.matmul))
        with printing_status(print if self.verbose else None):
            return resolve_device(config)

    def _apply_sample_weights(
        self, phase: Phase[Supervision], x: Any, labels: Tensor, weights: Tensor | None, workers: Workers
    ) -> tuple[Phase[Supervision], LabeledRows]:
        if weights is None:
            return phase, wrap_rows(x, labels)
        if workers.sizes:
            raise UsageError(
                "sample_weight and class_weight cannot be combined with partitioned=True, because the weights are "
                "normalized over the full dataset. Remove the weights, or pass all data to every rank."
            )
        return replace(phase, plan=phase.plan.with_weighted_loss()), wrap_rows(
            x, append_sample_weights(labels, weights)
        )

    def _open_epoch_workers(self) -> AbstractContextManager[Workers]:
        """Return a context with the workers for `partial_fit`."""
        setup = _SETUPS.get(self)
        return nullcontext(setup.workers) if setup else open_workers(self)

    def _fit_one_epoch(self, x: Any, labels: Tensor, sample_weight: Any, workers: Workers, *, first: bool) -> Self:
        """Train for one epoch. The `Trainer` does so unless it has already found a recipe for such data."""
        weights = self._compute_sample_weights(labels, sample_weight)
        if not first and self._has_edited_weights(workers):
            self._going_on = None  # That state would bring back the weights from before the edit.
        self._run_epoch(x, labels, weights, workers, first=first)
        self._weights_checksum = hash_weights(self.coefs_, self.intercepts_)
        return self

    def _has_edited_weights(self, workers: Workers) -> bool:
        """Return whether the user has changed `coefs_` or `intercepts_` in any process since the last `partial_fit`."""
        is_edited = self._weights_checksum not in (None, hash_weights(self.coefs_, self.intercepts_))
        return any(workers.all_gather_object(is_edited))

    def _run_epoch(self, x: Any, labels: Tensor, weights: Tensor | None, workers: Workers, *, first: bool) -> None:
        if not self._KEEPS_SETUP or workers.comm or workers.count > 1 or self.verbose:
            self._run_trainer_epoch(x, labels, weights, workers, first=first)
            return
        setup, data = _SETUPS.get(self), (x.shape[0], weights is None, self._find_deciding_offset(x))
        if first or (setup and setup.layout != self._describe_layout()):
            setup = None
        if setup and data in setup.recipes and self._going_on:
            self._run_lone_epoch(setup, setup.recipes[data], x, labels, weights)
            return
        recipe = self._run_trainer_epoch(x, labels, weights, workers, first=first)
        (setup or _SETUPS.put(self, NetworkSetup(workers, self._describe_layout()))).add_recipe(data, recipe)

    def _describe_layout(self) -> object:
        """Return what a recipe takes from the fitted attributes, which the user may have replaced."""
        arrays = [(array.shape, array.dtype) for array in (*self.coefs_, *self.intercepts_)]
        return arrays, self._outputs, self._going_on and self._going_on[0]

    def _find_deciding_offset(self, x: Any) -> float:
        """Return the offset of `x` if it may lower the default learning rate, and otherwise 0."""
        if not isinstance(get_learning_rate(self), DefaultFloat):
            return 0.0
        offset, entry, solver = _measure_offset(x), find("averaging"), get_solver(self)
        # The margin outlasts the rounding of the rate.
        rates = {Heuristics(entry, 1, 1, each).choose_learning_rate(solver, 1.0, 0.0) for each in (0.0, 1.1 * offset)}
        return offset if len(rates) > 1 else 0.0

    def _run_lone_epoch(
        self, setup: NetworkSetup, recipe: Recipe, x: Any, labels: Tensor, weights: Tensor | None
    ) -> None:
        assert self._going_on
        (name, (state,)), learner = self._going_on, setup.learner
        if not (learner and learner.state is state and learner.recipe.needs_same_learner(recipe)):
            setup.learner = learner = LoneLearner(self._rebuild_network(), recipe, state)
        _, rows = self._apply_sample_weights(recipe.phase, x, labels, weights, setup.workers)
        state = learner.train_epoch(rows, recipe.phase.batch, random_state_to_seed(self.random_state), setup.workers)
        self._going_on, losses = (name, [state]), [*self.loss_curve_, state.errors[-1]]
        self._set_fitted_attributes(learner.network, losses, len(losses))

    def _run_trainer_epoch(
        self, x: Any, labels: Tensor, weights: Tensor | None, workers: Workers, *, first: bool
    ) -> Recipe:
        workers = workers.bind_data(x, labels, partitioned=self.partitioned)
        config = self._resolve_config(x, "constant", workers)
        phase, rows = self._apply_sample_weights(self._make_phase(config), x, labels, weights, workers)
        setup = f"{type(phase.plan.strategy).__name__}, {self.solver}, {workers.count}" + (
            " processes" if workers.comm else ""
        )
        previous_setup, states = self._going_on if not first and self._going_on else ("", [])
        states = states if previous_setup == setup else []
        epochs_done = len(states[0].errors) if states else 0
        phase = replace(phase, plan=replace(phase.plan, stopping=FixedEpochs(epochs_done + 1), monitor_rms_error=False))
        workload = self._make_workload(config, phase, rows, workers, warm=not first)
        for index, rank in enumerate(workers.local_ranks):
            workload.memories[rank] = MemoryCheckpoints({self._TASK: states[index]} if states else {})
        losses = [*([] if first else self.loss_curve_), *self._train(workload, config)]
        saved = [memory.saved.get(self._TASK) for memory in workload.memories.values()]
        # Under an asynchronous strategy only rank 0 saves a state. The others resume from its epochs and steps.
        leader = saved[0] or TaskState()
        errors, steps = workers.all_gather_object((leader.errors, leader.steps))[0]
        progress = replace(leader, errors=tuple(errors), steps=steps, tensors={})
        self._going_on = setup, [state or progress for state in saved]
        self._set_fitted_attributes(workload.network, losses, len(losses))
        return Recipe(phase, workload.numerics)

    def _make_workload(
        self,
        config: Config,
        phase: Phase[Supervision],
        rows: LabeledRows,
        workers: Workers,
        early_stopping: EarlyStopping | None = None,
        *,
        warm: bool,
    ) -> NetworkWorkload:
        workers.check_strategy(phase.plan.strategy)
        too_few = len(rows) < SMOKE_TEST_EXAMPLES or workers.sizes  # a partition may have only a few of the classes
        watch = (
            None
            if too_few or phase.plan.loss or rows.labels is None
            else self._make_monitor(config, rows.labels, phase)
        )
        plan = self._make_plan(config, replace(phase, plan=replace(phase.plan, progress_check=watch)), warm=warm)
        return NetworkWorkload(plan, workers, config, self._prepare_training_rows(rows, config), early_stopping)

    def _train(self, workload: NetworkWorkload, config: Config, callbacks: Sequence[Callback] = ()) -> list[float]:
        """Train the network, broadcast rank 0's weights to all processes, and return the loss of each epoch.

        The losses cover supervised training only.
        """
        workers, curves = workload.workers, LossCurves()
        printer = [EpochPrinter(self._describe_epoch)] if self.verbose else []
        Trainer(workload, make_backend(workers.comm), callbacks=[curves, *callbacks, *printer]).train()
        workers.broadcast(workload.network.state_dict().values())
        losses = workers.all_gather_object(curves.losses)[0]
        supervised = losses.pop(self._TASK)
        if workload.pretrained is not None:
            self._store_pretrained(workload.pretrained, config, list(losses.values()))
        return supervised

    def _set_fitted_attributes(self, network: nn.Module, losses: list[float], epochs: int) -> Self:
        self.coefs_, self.intercepts_ = extract_weights(network)
        self.n_layers_, self.n_outputs_ = len(self.coefs_) + 1, len(self.intercepts_[-1])
        self.loss_curve_, self.loss_, self.n_iter_ = losses, losses[-1], epochs
        self.best_loss_ = min(losses)
        self.validation_scores_ = None
        self.best_validation_score_ = None
        return self

    def _make_phase(self, config: Config) -> Phase[Supervision]:
        """Return the settings for supervised training, including the distributed strategy and stopping criterion."""
        phase = type(self)._PHASE(config)
        strategy = resolve_estimator_strategy(
            self.strategy, replace_optimizer_settings(phase.plan.strategy, self._extend_optimizer_settings)
        )
        return replace(
            phase, plan=replace(phase.plan, strategy=strategy, stopping=self._make_stopping(phase.plan.stopping))
        )

    def _extend_optimizer_settings(self, rule: Rule) -> Rule:
        """Let subclasses add options, such as Nesterov momentum, to the optimizer settings `rule`."""
        return rule

    def _make_stopping(self, default: Stopping) -> Stopping:
        """Return the stopping criterion for training, based on `early_stopping` and `n_iter_no_change`.

        These parameters modify or replace the `default` criterion.
        """
        requested, tol = self.n_iter_no_change, get_optional_float_parameter(self, "tol")
        patience = (
            default.limit
            if requested == inf
            else None
            if requested is None
            else get_int_parameter(self, "n_iter_no_change", 1)
        )
        if self.early_stopping:
            return Patience(patience or _PATIENCE, default.limit, _TOLERANCE if tol is None else tol)
        return replace(default, patience=patience) if isinstance(default, Convergence) and patience else default

    def _get_tolerance(self) -> float | None:
        """Return the tolerance of the convergence check on the RMS training error, or None if the check is disabled."""
        return (
            get_optional_float_parameter(self, "tol")
            if self.n_iter_no_change is None or self.tol is not None
            else _TOLERANCE
        )

    def _rebuild_network(self) -> nn.Module:
        """Return a network with the fitted weights."""
        network = self._build_empty_network(as_tensor(self.intercepts_[0]).dtype)
        assign_weights(network, self.coefs_, self.intercepts_)
        return network

    @torch.no_grad()
    def _predict_logits(self, X: Matrix) -> Tensor:
        if not hasattr(self, "coefs_"):  # The check itself is slow, because it builds the estimator's tags.
            check_is_fitted(self, "coefs_")
        return self._forward(wrap_rows(validate_features(self, X, [self.coefs_[0].dtype])))

    def _validate_inputs(self, X: Matrix, y: Any, *, reset: bool) -> Any:
        dtypes = (
            get_accepted_dtypes(get_choice_parameter(self, "dtype", Arithmetic)) if reset else [self.coefs_[0].dtype]
        )
        x = None if reset else convert_if_valid(self, X, dtypes)
        if x is not None and _are_plain_targets(y, len(x)):
            return x, y
        x, targets = validate_data(self, X, y, accept_sparse="csr", dtype=dtypes, reset=reset, multi_output=True)
        if reset:
            self._warn_if_unscaled(x)
        return x, targets

    def _warn_if_unscaled(self, x: Any) -> None:
        warn_if_unscaled(x)

    @property
    def _outputs(self) -> Outputs:
        """The activation function of the output layer. It defaults to "softmax" until the estimator is fitted."""
        return getattr(self, "out_activation_", "softmax")

    def _make_parallel_options(self, workers: Workers) -> ParallelOptions:
        return ParallelOptions(strategy=get_strategy_name(self.strategy), workers=workers.count)

    def _get_batch_size(self, examples: int, workers: Workers) -> int | None:
        requested = None if self.batch_size == "auto" else get_int_parameter(self, "batch_size", 1)
        return (
            None if requested is None else clip_batch_size(requested, workers.count_examples(examples), workers.count)
        )

    def _describe_epoch(self, epoch: Epoch, seconds: float) -> str:
        result = f"{epoch.task}, epoch {epoch.number}: {epoch.quantity} {epoch.error:.4g}"
        return f"[{type(self).__name__}] {result}, {seconds:.2f} s"

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        return tags


def _measure_offset(x: Any) -> float:
    """Return the squared norm of the mean example."""
    return float(np.square(np.asarray(x.mean(axis=0), np.float64)).sum()) if x.ndim == 2 else 0.0


def _are_plain_targets(y: Any, rows: int) -> bool:
    """Return whether `y` is a vector of `rows` finite numbers or strings, which needs no further validation."""
    if type(y) is not np.ndarray or y.shape != (rows,):
        return False
    return y.dtype.kind in "biuU" or (y.dtype.kind == "f" and bool(np.isfinite(y).all()))
