"""`CNNClassifier`: a convolutional network trained by backpropagation."""

from typing import Any, Literal

import torch
from sklearn.utils.validation import check_is_fitted
from torch import Tensor, nn

from anabranch.comm.launchers import BackendName
from anabranch.data import Examples
from anabranch.data.augmentation.rows import AugmentedExamples, check_translation_range
from anabranch.data.examples import Rows
from anabranch.errors import UsageError
from anabranch.estimators.classifier import NetworkClassifier
from anabranch.estimators.inputs import (
    ImageShape,
    Matrix,
    SparseRows,
    as_tensor,
    flatten_images,
    resolve_image_shape,
    warn_if_unscaled,
)
from anabranch.estimators.network import Auto, ClassWeight
from anabranch.estimators.parameters import (
    Arithmetic,
    RandomState,
    get_activation,
    make_training_options,
    sklearn_error_handling,
)
from anabranch.estimators.workers import Workers
from anabranch.models import Activation
from anabranch.models.convolutional import Convolutional, FullyConnected, Shape
from anabranch.models.modes import eval_mode
from anabranch.objectives.evaluation.measures import EVAL_BATCH_SIZE
from anabranch.optim import RuleName, Schedule
from anabranch.strategies import Strategy
from anabranch.training.build import build_cnn_model
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config, DataOptions, DefaultsMode, Device, ModelOptions
from anabranch.training.plans import TRAINING, plan_training
from anabranch.utils.notices import notice


class CNNClassifier(NetworkClassifier):
    """Convolutional neural network classifier, the same model as `anabranch train --model cnn`.

    X holds images, with shape [n, height, width] or [n, channels, height, width], or flattened to [n, pixels]. Pixels
    are not rescaled, so scale them to [0, 1] first.

    Args:
        layers: Hidden layers in the notation of `--model cnn`, such as "conv32@5-max2-conv64@5-max2-512-dropout0.5".
            The output layer is added automatically. None selects layers that fit the image size.
        image_shape: Shape of one image, (height, width) or (channels, height, width). One entry may be -1, and is then
            inferred. None uses the shape of X, or assumes square images if X is flattened.
        augment: Random augmentation of the training images, redrawn in each epoch: "digits", "photos", or a list of
            transforms such as "rotate=15,shift=2". None disables augmentation.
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
        warm_start: Whether `fit` continues from the weights of the previous fit. The classes and layers must be
            unchanged.
        early_stopping: Whether to hold out a stratified validation set, and stop when its accuracy has not improved by
            `tol` for `n_iter_no_change` epochs. The best weights are restored. Requires a synchronous strategy, and is
            ignored by `partial_fit`.
        validation_fraction: Fraction of the training data that `early_stopping` holds out.
        n_iter_no_change: Number of epochs without improvement after which training stops. None means 10 with
            `early_stopping`, and 3 with `tol` alone. If it is set while `tol` is None, a tolerance of 0.0001 is used.
        device: Device to train on: "cpu", "cuda", or "auto" for a GPU if one is available. The fitted weights are
            always stored on the CPU.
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
        model_: Description of the full network, including the image shape and the output layer, in the notation of
            `anabranch train --model`.
        image_shape_: Shape of one image, (channels, height, width).
        coefs_: Weights of each layer that has parameters, of shape [filters, channels, height, width] for a convolution
            and [in_features, out_features] for a fully connected layer.
        intercepts_: Biases of each layer that has parameters.
        classes_: Class labels, in the order of the outputs.
        loss_curve_: Mean cross-entropy over the training minibatches of each epoch.
        loss_: Training loss of the last epoch.
        best_loss_: Minimum of `loss_curve_`, or None with `early_stopping`.
        n_iter_: Number of epochs trained. After a warm start, it counts only the last call to `fit`.
        validation_scores_: Validation accuracy after each epoch, or None without `early_stopping`.
        best_validation_score_: Validation score of the restored best weights, or None without `early_stopping`.
        out_activation_: Output activation: "softmax", or "logistic" for multilabel targets.
        n_layers_: Number of layers that have parameters, plus one for the input.
        n_outputs_: Number of outputs.
        n_features_in_: Number of features seen during `fit`.
        feature_names_in_: Names of the features seen during `fit`. Defined only if X has string column names.

    Example:
        >>> from sklearn.datasets import load_digits
        >>> from anabranch import CNNClassifier
        >>> digits = load_digits()
        >>> X, y = digits.images[:200] / 16, digits.target[:200]
        >>> clf = CNNClassifier("conv8@3-max2", max_iter=2, random_state=0).fit(X, y)
        >>> clf.image_shape_
        (1, 8, 8)
        >>> clf.predict_proba(X[:5]).shape
        (5, 10)
    """

    _TASK = TRAINING
    _PHASE = staticmethod(plan_training)

    image_shape_: Shape

    def __init__(
        self,
        layers: str | None = None,
        *,
        image_shape: ImageShape = None,
        augment: str | None = None,
        activation: Activation | Literal["logistic"] = "relu",
        solver: RuleName = "sgd",
        learning_rate: float | Literal["constant"] = 0.05,
        schedule: Schedule = "cosine",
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
        device: Device = "cpu",
        partitioned: bool = False,
        class_weight: ClassWeight = None,
        defaults: DefaultsMode = "auto",
        backend: BackendName | None = None,
    ) -> None:
        self.layers = layers
        self.image_shape = image_shape
        self.augment = augment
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
        self.device = device
        self.defaults = defaults
        self.backend = backend
        self.partitioned = partitioned
        self.class_weight = class_weight

    def _make_config(self, x: Any, schedule: Schedule, workers: Workers) -> Config:
        options = make_training_options(
            self,
            x,
            schedule=schedule,
            batch_size=self._get_batch_size(x.shape[0], workers),
            tolerance=self._get_tolerance(),
        )
        model = ModelOptions(model=self._describe_model(), activation=get_activation(self), outputs=self._outputs)
        return Config(
            data=self._make_data_options(), model=model, parallel=self._make_parallel_options(workers), training=options
        )

    def _make_data_options(self) -> DataOptions:
        """Validate the estimator's `augment` parameter, and return it as `DataOptions`."""
        if not isinstance(self.augment, str | None):
            raise UsageError(f"augment must be a string such as 'digits' or 'rotate=15,shift=2', got {self.augment!r}.")
        options = DataOptions(augment=self.augment)
        if options.augmentation:
            check_translation_range(options.augmentation, *self.image_shape_[1:])
        return options

    def _describe_model(self) -> str:
        """Return the network architecture as a string in the format of the `--model` command-line option."""
        classes = len(self.classes_)
        network = Convolutional(self.image_shape_, _parse_layers(self.layers, classes)).with_default_layers(classes)
        network.shapes()  # Raises if the layers do not fit the image size.
        return str(ModelDescription("cnn", network=network))

    def _build_model(self, config: Config) -> nn.Module:
        self.model_ = config.model.model
        return super()._build_model(config)

    def _build_empty_network(self, dtype: torch.dtype) -> nn.Module:
        return build_cnn_model(ModelDescription.parse(self.model_), get_activation(self), torch.Generator(), dtype)

    def _prepare_training_rows(self, rows: Rows, config: Config) -> Rows:
        ranges = config.data.augmentation
        if ranges is None:
            return rows
        if isinstance(rows, SparseRows):
            rows = Examples(as_tensor(rows.matrix.toarray()), rows.labels)
        assert isinstance(rows, Examples)
        return AugmentedExamples(rows, ranges, self.image_shape_, config.training.seed)

    def _forward(self, rows: Rows) -> Tensor:
        network = self._rebuild_network()
        with eval_mode(network):
            return torch.cat(
                [network(batch.x) for batch in rows.chunks(EVAL_BATCH_SIZE, next(network.parameters()).dtype)]
            )

    def _check_same_architecture(self, config: Config) -> None:
        if config.model.model != self.model_:
            raise UsageError(
                "warm_start cannot change the architecture of the previous fit. Expected the fitted model "
                f"{self.model_}, got {config.model.model}. Restore the previous layers, or set warm_start=False."
            )

    def _validate_inputs(self, X: Matrix, y: Any, *, reset: bool) -> Any:
        rows, shape = flatten_images(X)
        x, targets = super()._validate_inputs(rows, y, reset=reset)
        if reset or self.image_shape is not None:
            shape = resolve_image_shape(self.image_shape, shape, x.shape[1])
            self.image_shape_ = shape if reset else self.image_shape_
        self._check_shape(shape)
        return x, targets

    def _warn_if_unscaled(self, x: Any) -> None:
        # scikit-learn's scalers scale each column separately, which distorts images, and they reject 3-D arrays.
        warn_if_unscaled(x, "scale all pixels to [0, 1] by the same factor, such as X / 255 for 8-bit images")

    def _predict_logits(self, X: Matrix) -> Tensor:
        check_is_fitted(self, "coefs_")
        with sklearn_error_handling(self):
            rows, shape = flatten_images(X)
            self._check_shape(shape)
        return super()._predict_logits(rows)

    def _check_shape(self, shape: Shape | None) -> None:
        """Raise `UsageError` if the image `shape` differs from the shape seen in `fit`.

        Having the same number of pixels is not enough.
        """
        if shape not in (None, self.image_shape_):
            raise UsageError(f"X has images of shape {shape}, but the model was fitted on shape {self.image_shape_}.")

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.three_d_array = True
        return tags


def _parse_layers(text: Any, classes: int) -> tuple[Any, ...]:
    """Parse the hidden layer specification `text`, and append the output layer.

    Return no layers if `text` is None.
    """
    if text is None:
        return ()
    if not isinstance(text, str):
        raise UsageError(f"layers must be a string such as 'conv32@5-max2-512-dropout0.5', got {text!r}.")
    try:
        described = Convolutional.parse(text)
    except UsageError as error:
        raise UsageError(f"Invalid layers {text!r}: {str(error).rstrip('.')}.") from error
    if described.shape is not None:
        raise UsageError(f"layers={text!r} includes an image shape. Pass the shape as image_shape instead.")
    if described.outputs == classes:
        notice(
            f"layers ends with {classes} units, which equals the number of classes. The output layer is added "
            "automatically, so remove the last layer unless you want both."
        )
    return (*described.layers, FullyConnected(classes))
