"""`MLPRegressor`: a multilayer perceptron for regression."""

from typing import Any, Self, cast

import numpy as np
import torch
from sklearn.base import RegressorMixin
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.estimators.inputs import Matrix
from anabranch.estimators.mlp import BaseMLP
from anabranch.estimators.parameters import (
    check_unsupported_parameters,
    get_rate_parameter_name,
    sklearn_error_handling,
)
from anabranch.estimators.workers import Workers
from anabranch.kernels import Array
from anabranch.utils.torch_modes import with_default_modes


class MLPRegressor(RegressorMixin, BaseMLP):
    """Multilayer perceptron regressor with linear outputs.

    It accepts the parameters of `MLPClassifier`. The targets are standardized for training, so their scale does not
    matter. `coefs_`, `intercepts_` and `predict` use the original units. Features are not rescaled.

    Args:
        hidden_layer_sizes: Number of units in each hidden layer.
        activation: Activation function of the hidden layers: "relu", "tanh", "identity" or "sigmoid" (also called
            "logistic").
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
        warm_start: Whether `fit` continues from the weights of the previous fit. The layers and the number of outputs
            must be unchanged.
        early_stopping: Whether to hold out a validation set, and stop when its R² score has not improved by `tol` for
            `n_iter_no_change` epochs. The best weights are restored. Requires a synchronous strategy, and is ignored by
            `partial_fit`.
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
        class_weight: Must be None. To weight examples, pass `sample_weight` to `fit`.

    Attributes:
        target_mean_: Mean of each target, of shape [outputs]. Warm starts and later calls to `partial_fit` keep it.
        target_scale_: Standard deviation of each target, of shape [outputs], or 1 for a constant target.
        coefs_: Weight matrix of each layer, of shape [in_features, out_features].
        intercepts_: Bias vector of each layer, of shape [out_features].
        loss_curve_: Half the mean squared error of the standardized targets in each epoch.
        loss_: Training loss of the last epoch.
        best_loss_: Minimum of `loss_curve_`, or None with `early_stopping`.
        n_iter_: Number of epochs trained. After a warm start, it counts only the last call to `fit`.
        validation_scores_: Validation R² score after each epoch, or None without `early_stopping`.
        best_validation_score_: Validation score of the restored best weights, or None without `early_stopping`.
        out_activation_: Output activation, always "linear".
        n_layers_: Number of layers, including the input and output layers.
        n_outputs_: Number of outputs.
        n_features_in_: Number of features seen during `fit`.
        feature_names_in_: Names of the features seen during `fit`. Defined only if X has string column names.

    Example:
        >>> import numpy as np
        >>> from anabranch import MLPRegressor
        >>> X = np.random.RandomState(0).uniform(-1, 1, (500, 3))
        >>> y = X @ [1.0, 2.0, 3.0]
        >>> MLPRegressor((16,), random_state=0).fit(X, y).score(X, y) > 0.9
        True
    """

    @with_default_modes
    def partial_fit(self, X: Matrix, y: Any, sample_weight: Any = None) -> Self:
        """Train for one more epoch on X and y, at a constant learning rate.

        Early stopping is not applied, and momentum is preserved between calls. The first call determines how the
        targets are standardized.

        Args:
            X: Training data of shape [n, n_features], dense or CSR.
            y: Targets of shape [n] or [n, outputs].
            sample_weight: Weight of each example in the loss, of shape [n].

        Returns:
            The estimator itself.

        Raises:
            ValueError: A parameter or the data is invalid, or training diverged.
        """
        first = not hasattr(self, "coefs_")
        with sklearn_error_handling(self, get_rate_parameter_name(self)), self._open_epoch_workers() as workers:
            x, y = self._validate_inputs(X, y, reset=first)
            return self._fit_one_epoch(
                x, self._encode_targets(y, workers, warm=not first), sample_weight, workers, first=first
            )

    @with_default_modes
    def predict(self, X: Matrix) -> Array:
        """Predict the regression targets for X.

        X has shape [n, n_features]. The result has shape [n], or [n, outputs] for several targets.
        """
        return self._predict_logits(X).squeeze(1).double().numpy()

    def _encode_targets(self, y: Any, workers: Workers, *, warm: bool) -> Tensor:
        check_unsupported_parameters(
            self, {"class_weight": "applies only to classifiers. Pass sample_weight to fit instead"}
        )
        y = np.asarray(y, np.float64).reshape(len(y), -1)
        if not warm:
            moments = [y.mean(0).tolist(), y.var(0).tolist()]
            means, variances = np.array(workers.all_gather_object(moments) if self.partitioned else [moments]).swapaxes(
                0, 1
            )
            deviation = np.sqrt(variances.mean(0) + means.var(0))
            self.target_mean_, self.target_scale_ = means.mean(0), np.where(deviation > 0, deviation, 1.0)
            self.n_outputs_, self.out_activation_ = y.shape[1], "linear"
        elif y.shape[1] != self.n_outputs_:
            raise UsageError(
                f"y has {y.shape[1]} columns, but the model was fitted with {self.n_outputs_} outputs. "
                "Pass one target column per output."
            )
        return torch.from_numpy((y - self.target_mean_) / self.target_scale_)

    def _set_fitted_attributes(self, network: nn.Module, losses: list[float], epochs: int) -> Self:
        return super()._set_fitted_attributes(
            _rescale_outputs(network, self.target_scale_, self.target_mean_), losses, epochs
        )

    def _rebuild_network(self) -> nn.Module:
        return _rescale_outputs(
            super()._rebuild_network(), 1 / self.target_scale_, -self.target_mean_ / self.target_scale_
        )

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.target_tags.multi_output = True
        return tags


@torch.no_grad()
def _rescale_outputs(network: nn.Module, scale: Array, shift: Array) -> nn.Module:
    """Modify the last layer of `network` in place so that its outputs become `scale * outputs + shift`."""
    top = cast(Any, network)[-1]
    top.weight.mul_(torch.tensor(scale)[:, None])
    top.bias.copy_(top.bias * torch.tensor(scale) + torch.tensor(shift))
    return network
