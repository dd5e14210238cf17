"""Conversion of the arrays passed to an estimator (features, images and weights) to tensors for training."""

import math
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from numbers import Integral
from typing import Any

import numpy as np
import torch
from scipy.sparse import issparse
from sklearn.utils.validation import validate_data
from torch import Tensor, nn

from anabranch.data import Examples
from anabranch.data.dataset import check_channels_first
from anabranch.data.magnitude import warn_large_inputs
from anabranch.data.ranges import is_square
from anabranch.errors import UsageError
from anabranch.kernels import Array
from anabranch.models.convolutional import Shape
from anabranch.models.convolutional.modules import LocallyConnected
from anabranch.types import Batch

Matrix = Any
"""Input of shape [n, features]: an array, a list of lists, a DataFrame or a sparse matrix."""

CHUNK = 4096  # Maximum number of rows per forward pass.
_MAX_QUICK_VALUES = 1 << 20  # scikit-learn checks a larger array without a temporary.

Weights = tuple[list[Array], list[Array]]
"""The weights and the biases of each layer. Fully connected weights have shape [in_features, out_features]."""


@dataclass(frozen=True, eq=False)
class SparseRows:
    """The rows of a sparse matrix, made dense batch by batch.

    Attributes:
        matrix: SciPy CSR matrix of shape [n, features].
        labels: Targets with one row per example, or None.
    """

    matrix: Any
    labels: Tensor | None = None

    def __len__(self) -> int:
        return int(self.matrix.shape[0])

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """Return the rows at the positions in `index` as a dense batch."""
        y = None if self.labels is None else self.labels.index_select(0, index)
        return Batch(to_dense(self.matrix[index.numpy()], dtype), y.to(dtype) if y is not None and y.dim() > 1 else y)

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """Yield all rows in order, in dense batches of at most `size`."""
        for start in range(0, len(self), size):
            y = None if self.labels is None else self.labels[start : start + size]
            yield Batch(to_dense(self.matrix[start : start + size], dtype), y)


LabeledRows = SparseRows | Examples


def wrap_rows(x: Any, labels: Tensor | None = None) -> LabeledRows:
    """Wrap a validated feature matrix (dense or CSR) and its optional labels as training examples."""
    return SparseRows(x, labels) if issparse(x) else Examples(as_tensor(x), labels)


def convert_if_valid(estimator: Any, X: Matrix, dtypes: Sequence[Any]) -> Array | None:
    """Return X in one of the `dtypes`, if it is a finite array of floats with the fitted features, and otherwise None.

    For a small batch, scikit-learn's `validate_data` takes longer than the model, so only other input is left to it.
    """
    if type(X) is not np.ndarray or X.dtype not in (np.float64, np.float32) or hasattr(estimator, "feature_names_in_"):
        return None
    if X.shape[1:] != (getattr(estimator, "n_features_in_", None),) or not 0 < X.size <= _MAX_QUICK_VALUES:
        return None
    with np.errstate(over="ignore"):
        x = X if X.dtype in dtypes else X.astype(dtypes[0])
    return x if np.isfinite(x).all() else None


def validate_features(estimator: Any, X: Matrix, dtypes: Sequence[Any], *, reset: bool = False) -> Any:
    """Validate X with scikit-learn's rules, and return it as an array or a CSR matrix in one of the `dtypes`."""
    x = None if reset else convert_if_valid(estimator, X, dtypes)
    return validate_data(estimator, X, accept_sparse="csr", dtype=dtypes, reset=reset) if x is None else x


def warn_if_unscaled(
    x: Any, remedy: str = "scale it first, for example with sklearn.preprocessing.MinMaxScaler", *, binary: bool = False
) -> None:
    """Warn if the features `x` are too large for a network to train well.

    Estimators do not scale their inputs.

    `remedy` is the advice in the warning. `binary` means that the inputs feed binary RBM units.
    """
    warn_large_inputs(wrap_rows(x), "X", remedy, binary=binary)


def as_tensor(array: Array) -> Tensor:
    """Return a tensor that shares memory with `array`, or a copy if the array is not contiguous and writable."""
    is_usable = type(array) is np.ndarray and array.flags.carray  # `require` takes longer than a small layer.
    return torch.from_numpy(array if is_usable else np.require(array, requirements=["C", "W"]))


def to_dense(rows: Any, dtype: torch.dtype) -> Tensor:
    """Return the `rows` of an array or a sparse matrix as a tensor, which may share their memory."""
    return as_tensor(rows.toarray() if issparse(rows) else rows).to(dtype)


def extract_weights(network: nn.Module) -> Weights:
    """Return copies of the weights and biases of `network`, in the layout of `coefs_` and `intercepts_`."""
    layers = _find_weighted_layers(network)
    return (
        [
            _transpose_if_linear(layer, layer.weight.detach()).clone(memory_format=torch.contiguous_format).numpy()
            for layer in layers
        ],
        [layer.bias.detach().clone().numpy() for layer in layers],
    )


@torch.no_grad()
def assign_weights(network: nn.Module, coefs: Sequence[Array], intercepts: Sequence[Array]) -> None:
    """Copy the weights `coefs` and the biases `intercepts` into `network`."""
    for layer, weights, biases in zip(_find_weighted_layers(network), coefs, intercepts, strict=True):
        layer.weight.copy_(_transpose_if_linear(layer, as_tensor(weights)))
        layer.bias.copy_(as_tensor(biases))


def hash_weights(coefs: Sequence[Array], intercepts: Sequence[Array]) -> int:
    """Return a checksum of the weights `coefs` and the biases `intercepts`."""
    checksum = 0
    for array in (*coefs, *intercepts):
        checksum = zlib.crc32(np.ascontiguousarray(array).data, checksum)
    return checksum


def _find_weighted_layers(network: nn.Module) -> list[Any]:
    """Return the layers of `network` that have a weight and a bias."""
    return [layer for layer in network.modules() if isinstance(layer, nn.Linear | nn.Conv2d | LocallyConnected)]


def _transpose_if_linear(layer: nn.Module, weights: Tensor) -> Tensor:
    """Transpose the weights of a linear layer between the PyTorch and scikit-learn layouts. Leave others unchanged."""
    return weights.t() if isinstance(layer, nn.Linear) else weights


ImageShape = tuple[int, int] | tuple[int, int, int] | None
"""An image shape, (height, width) or (channels, height, width). One entry may be -1, as in NumPy's `reshape`."""


def flatten_images(X: Matrix) -> tuple[Matrix, Shape | None]:
    """Flatten the images in X to rows, and return the rows and the image shape.

    The image shape is None if X was already flat.
    """
    x = X if hasattr(X, "shape") else np.asarray(X)
    if len(x.shape) < 3:
        return X, None
    x = np.asarray(x)
    shape = x.shape[1:] if x.ndim == 4 else (1, *x.shape[1:])
    if len(shape) != 3:
        raise UsageError(
            f"X has {x.ndim} dimensions. Pass images of shape [n, height, width] or [n, channels, height, width]."
        )
    check_channels_first(shape, "X")
    channels, height, width = shape
    return x.reshape(len(x), math.prod(shape)), (channels, height, width)


def resolve_image_shape(requested: Any, input_shape: Shape | None, n_features: int) -> Shape:
    """Return (channels, height, width) for images that were flattened to `n_features` pixels.

    The `requested` shape is used if there is one, then the `input_shape` of X. Otherwise the images must be square.
    """
    if requested is not None:
        shape = _complete_shape(requested, n_features)
        if input_shape not in (None, shape):
            raise UsageError(
                f"image_shape is {requested}, but X has images of shape {input_shape}. Remove image_shape."
            )
        return shape
    if input_shape is not None:
        return input_shape
    if not is_square(n_features):
        raise UsageError(
            f"Cannot infer the image shape from {n_features:,} features. Pass "
            f"image_shape={_suggest_shape(n_features)}, or use MLPClassifier for tabular data."
        )
    return 1, math.isqrt(n_features), math.isqrt(n_features)


def _suggest_shape(n_features: int) -> str:
    """Return a plausible `image_shape` for `n_features` pixels, to suggest in an error message.

    It is a square grayscale or RGB shape if one fits, and a template otherwise.
    """
    for channels in (1, 3):
        side = math.isqrt(n_features // channels)
        if side > 1 and channels * side**2 == n_features:
            return str((channels, side, side))
    return "(height, width) or (channels, height, width)"


def _complete_shape(requested: Any, n_features: int) -> Shape:
    numbers = list(requested) if np.iterable(requested) else []
    all_valid = all(isinstance(number, Integral) and (number == -1 or int(number) > 0) for number in numbers)
    if not all_valid or len(numbers) not in (2, 3) or numbers.count(-1) > 1:
        raise UsageError(f"image_shape must be (height, width) or (channels, height, width), got {requested!r}.")
    known = math.prod(number for number in numbers if number > 0)
    channels, height, columns = (
        int(n) if n > 0 else n_features // known for n in [*[1] * (3 - len(numbers)), *numbers]
    )
    if channels * height * columns != n_features:
        raise UsageError(
            f"image_shape={requested} does not match the {n_features:,} features of X. Pass the shape of one image."
        )
    return channels, height, columns
