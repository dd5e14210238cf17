"""`CNNClassifier`: a convolutional network, trained by back-propagation."""

from typing import Any, Literal

import torch
from sklearn.utils.validation import check_is_fitted
from torch import Tensor, nn

from anabranch.data import Examples
from anabranch.data.augmentation.rows import Augmented, check_in_sight
from anabranch.data.examples import Rows
from anabranch.errors import UsageError
from anabranch.estimators.classifier import NetworkClassifier
from anabranch.estimators.inputs import ImageShape, Matrix, SparseRows, as_rows, as_tensor, picture_shape, tell_range
from anabranch.estimators.network import Auto, ClassWeight
from anabranch.estimators.parameters import Arithmetic, RandomState, in_its_manner, training_options, units
from anabranch.estimators.workers import Workers
from anabranch.models import Activation
from anabranch.models.convolutional import Convolutional, FullyConnected, Shape
from anabranch.models.modes import eval_mode
from anabranch.objectives.evaluation.measures import CHUNK
from anabranch.optim import RuleName, Schedule
from anabranch.strategies import Strategy
from anabranch.training.build import convolutional
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config, DataOptions, Device, ModelOptions, Steps, World
from anabranch.training.plans import TRAINING, training
from anabranch.utils.notices import notice


class CNNClassifier(NetworkClassifier):
    """A convolutional network with a softmax layer: what `anabranch train --model cnn` trains.

    X holds pictures: rows of pixels, [n, height, width], or [n, channels, height, width].

    Args:
        layers: all but the outputs, as `--model cnn` has them: "conv32@5-max2-conv64@5-max2-512-dropout0.5"; None: some
            that fit the pictures.
        image_shape: (height, width) or (channels, height, width), of which one may be -1, for what is left; None: as X
            has it, or square.
        augment: changes the training pictures at random, anew in every epoch, as `--augment`: "digits", "photos", or
            terms such as "rotate=15,shift=2".
        activation: of the units.
        solver: update rule.
        learning_rate: at the start. The default gives way to what suits solver, strategy and workers.
        schedule: course of the learning rate over `max_iter` epochs.
        momentum: as of `MLPClassifier`, and so are all others.
        alpha: likewise.
        batch_size: likewise.
        max_iter: likewise.
        tol: likewise.
        strategy: likewise.
        workers: likewise.
        dtype: likewise.
        verbose: likewise.
        random_state: likewise.
        learning_rate_init: likewise.
        warm_start: likewise; the layers must be the same, too.
        early_stopping: likewise.
        validation_fraction: likewise.
        n_iter_no_change: likewise.
        device: likewise.
        defaults: likewise.
        steps: Deprecated name of `defaults`.
        backend: likewise.
        world: Deprecated name of `backend`.
        partitioned: likewise.
        class_weight: likewise.

    Attributes:
        model_: the network as `anabranch train --model` takes it, with its pictures and outputs.
        image_shape_: (channels, height, width) of the pictures.
        coefs_: weights of the layers that have some: [filters, channels, height, width] of a convolution, [units below,
            units above] of a fully connected layer.
        intercepts_: their biases.
        classes_: as of `MLPClassifier`, and so are all others.
    """

    _TASK = TRAINING
    _PHASE = staticmethod(training)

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
        steps: Steps = "auto",
        world: World | None = None,
        partitioned: bool = False,
        class_weight: ClassWeight = None,
        defaults: Steps | None = None,
        backend: World | None = None,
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
        self.steps = steps
        self.world = world
        self.defaults = defaults
        self.backend = backend
        self.partitioned = partitioned
        self.class_weight = class_weight

    def _options(self, x: Any, schedule: Schedule, workers: Workers) -> Config:
        options = training_options(
            self, x, schedule=schedule, batch_size=self._batch(x.shape[0], workers), tolerance=self._tolerance()
        )
        model = ModelOptions(model=self._model(), activation=units(self), outputs=self._outputs)
        return Config(data=self._data(), model=model, parallel=self._parallel(workers), training=options)

    def _data(self) -> DataOptions:
        """The augmentation."""
        if not isinstance(self.augment, str | None):
            raise UsageError(f"augment is {self.augment!r}: give a text, such as 'digits' or 'rotate=15,shift=2'.")
        options = DataOptions(augment=self.augment)
        if options.augmentation:
            check_in_sight(options.augmentation, *self.image_shape_[1:])
        return options

    def _model(self) -> str:
        """As `--model` has it."""
        classes = len(self.classes_)
        network = Convolutional(self.image_shape_, _parsed(self.layers, classes)).fitting(classes)
        network.shapes()  # refuses what does not fit
        return str(ModelDescription("cnn", network=network))

    def _build_model(self, config: Config) -> nn.Module:
        self.model_ = config.model.model
        return super()._build_model(config)

    def _unfilled(self, dtype: torch.dtype) -> nn.Module:
        return convolutional(ModelDescription.parse(self.model_), units(self), torch.Generator(), dtype)

    def _shown(self, rows: Rows, config: Config) -> Rows:
        ranges = config.data.augmentation
        if ranges is None:
            return rows
        if isinstance(rows, SparseRows):
            rows = Examples(as_tensor(rows.matrix.toarray()), rows.labels)
        assert isinstance(rows, Examples)
        return Augmented(rows, ranges, self.image_shape_, config.training.seed)

    def _outputs_for(self, rows: Rows) -> Tensor:
        network = self._rebuild_network()
        with eval_mode(network):
            return torch.cat([network(batch.x) for batch in rows.chunks(CHUNK, next(network.parameters()).dtype)])

    def _check_same(self, config: Config) -> None:
        if config.model.model != self.model_:
            raise UsageError(
                f"warm_start goes on with {self.model_}, not {config.model.model}: leave layers as it was, or "
                "warm_start out."
            )

    def _checked(self, X: Matrix, y: Any, *, reset: bool) -> Any:
        rows, found = as_rows(X)
        x, targets = super()._checked(rows, y, reset=reset)
        if reset or self.image_shape is not None:
            found = picture_shape(self.image_shape, found, x.shape[1])
            self.image_shape_ = found if reset else self.image_shape_
        self._check_shape(found)
        return x, targets

    def _tell_range(self, x: Any) -> None:
        # scikit-learn's scalers go by columns, which breaks pictures up, and take no [n, height, width]
        tell_range(x, "bring all pixels to [0, 1] alike, as X / 255 does for bytes")

    def _logits(self, X: Matrix) -> Tensor:
        check_is_fitted(self, "coefs_")
        with in_its_manner(self):
            rows, found = as_rows(X)
            self._check_shape(found)
        return super()._logits(rows)

    def _check_shape(self, found: Shape | None) -> None:
        """Refuse pictures of another shape, which may have as many pixels."""
        if found not in (None, self.image_shape_):
            raise UsageError(f"X has pictures {found}, but fit saw {self.image_shape_}: give the same.")

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.three_d_array = True
        return tags


def _parsed(text: Any, classes: int) -> tuple[Any, ...]:
    """The layers that `text` describes, and the outputs; none for None."""
    if text is None:
        return ()
    if not isinstance(text, str):
        raise UsageError(f"layers is {text!r}: give a text, such as 'conv32@5-max2-512-dropout0.5'.")
    try:
        described = Convolutional.parse(text)
    except UsageError as error:
        raise UsageError(f"layers is {text!r}: {error}.") from error
    if described.shape is not None:
        raise UsageError(f"layers is {text!r}: the shape of the pictures goes into image_shape.")
    if described.outputs == classes:
        notice(
            f"layers ends with {classes} units, as many as there are classes: the outputs come after them by "
            "themselves, so leave these out, unless you want both."
        )
    return (*described.layers, FullyConnected(classes))
