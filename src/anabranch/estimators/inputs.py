"""Conversion of scikit-learn's rows, images and sample weights for training."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from numbers import Integral
from typing import Any

import numpy as np
import torch
from scipy.sparse import issparse
from torch import Tensor, nn

from anabranch.data import Examples
from anabranch.data.dataset import check_channels_first
from anabranch.data.magnitude import tell_large_inputs
from anabranch.data.ranges import is_square
from anabranch.errors import UsageError
from anabranch.kernels import Array
from anabranch.models.convolutional import Shape
from anabranch.models.convolutional.modules import LocallyConnected
from anabranch.types import Batch

Matrix = Any
"""[n, features]: an array, a list of lists, a data frame, or a sparse matrix."""

CHUNK = 4096  # rows of one pass through a network

Weights = tuple[list[Array], list[Array]]
"""Of each layer that has some: the weights, [units below, units above] of a fully connected one; and the biases."""


@dataclass(frozen=True, eq=False)
class SparseRows:
    """The rows of a sparse matrix, made dense batch by batch.

    Attributes:
        matrix: CSR [n, features], of scipy.
        labels: [n] int64.
    """

    matrix: Any
    labels: Tensor | None = None

    def __len__(self) -> int:
        return int(self.matrix.shape[0])

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """The rows at `index` [batch]."""
        y = None if self.labels is None else self.labels.index_select(0, index)
        return Batch(_dense(self.matrix[index.numpy()], dtype), y.to(dtype) if y is not None and y.dim() > 1 else y)

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All rows in order, at most `size` at a time."""
        for start in range(0, len(self), size):
            y = None if self.labels is None else self.labels[start : start + size]
            yield Batch(_dense(self.matrix[start : start + size], dtype), y)


Labelled = SparseRows | Examples


def rows_of(x: Any, labels: Tensor | None = None) -> Labelled:
    """The rows of a checked array or CSR matrix [n, features], with labels [n] int64 if there are any."""
    return SparseRows(x, labels) if issparse(x) else Examples(as_tensor(x), labels)


def tell_range(
    x: Any, remedy: str = "scale it first, as sklearn.preprocessing.MinMaxScaler does", *, binary: bool = False
) -> None:
    """A notice if a network would hardly learn from a checked array or CSR matrix: estimators scale nothing.

    `binary` as of `tell_large_inputs`.
    """
    tell_large_inputs(rows_of(x), "X", remedy, binary=binary)


def as_tensor(array: Array) -> Tensor:
    """A tensor in the memory of `array`; or in a copy, for torch wants memory in order that it may write to."""
    return torch.from_numpy(np.require(array, requirements=["C", "W"]))


def _dense(rows: Any, dtype: torch.dtype) -> Tensor:
    return torch.from_numpy(rows.toarray()).to(dtype)


def weights_of(network: nn.Module) -> Weights:
    """Those of `network`."""
    layers = _weighted(network)
    return (
        [
            _turned(layer, layer.weight.detach()).clone(memory_format=torch.contiguous_format).numpy()
            for layer in layers
        ],
        [layer.bias.detach().clone().numpy() for layer in layers],
    )


@torch.no_grad()
def fill(network: nn.Module, coefs: Sequence[Array], intercepts: Sequence[Array]) -> None:
    """Give `network` the weights `coefs` and biases `intercepts`."""
    for layer, weights, biases in zip(_weighted(network), coefs, intercepts, strict=True):
        layer.weight.copy_(_turned(layer, as_tensor(weights)))
        layer.bias.copy_(as_tensor(biases))


def _weighted(network: nn.Module) -> list[Any]:
    """The layers that have a weight and a bias."""
    return [layer for layer in network.modules() if isinstance(layer, nn.Linear | nn.Conv2d | LocallyConnected)]


def _turned(layer: nn.Module, weights: Tensor) -> Tensor:
    """For torch has those of a fully connected layer as [units above, units below]."""
    return weights.t() if isinstance(layer, nn.Linear) else weights


# Pictures as scikit-learn's users have them: rows of pixels, or arrays [n, height, width] and with channels.


ImageShape = tuple[int, int] | tuple[int, int, int] | None
"""(height, width) or (channels, height, width); one of them may be -1, for what is left, as in NumPy's reshape."""


def as_rows(X: Matrix) -> tuple[Matrix, Shape | None]:
    """X as rows of pixels, and the shape of its pictures, if it has one."""
    x = X if hasattr(X, "shape") else np.asarray(X)
    if len(x.shape) < 3:
        return X, None
    x = np.asarray(x)
    shape = x.shape[1:] if x.ndim == 4 else (1, *x.shape[1:])
    if len(shape) != 3:
        raise UsageError(f"X has {x.ndim} dimensions: give [n, height, width] or [n, channels, height, width].")
    check_channels_first(shape, "X")
    return x.reshape(len(x), math.prod(shape)), shape


def picture_shape(asked: Any, found: Shape | None, width: int) -> Shape:
    """(channels, height, width) of pictures in rows of `width` pixels: as `asked` for, as `found` in X, or square."""
    if asked is not None:
        shape = _completed(asked, width)
        if found not in (None, shape):
            raise UsageError(f"image_shape is {asked}, but X has pictures {found}: leave image_shape out.")
        return shape
    if found is not None:
        return found
    if not is_square(width):
        raise UsageError(
            f"X has rows of {width:,} features, and which pictures these are is not known: give "
            f"image_shape={_likely(width)}, or use MLPClassifier for a table."
        )
    return 1, math.isqrt(width), math.isqrt(width)


def _likely(width: int) -> str:
    """The shape of so many pixels, if they are a square, grey or in colour; else what to give."""
    for channels in (1, 3):
        side = math.isqrt(width // channels)
        if side > 1 and channels * side**2 == width:
            return str((channels, side, side))
    return "(height, width) or (channels, height, width)"


def _completed(asked: Any, width: int) -> Shape:
    numbers = list(asked) if np.iterable(asked) else []
    whole = all(isinstance(number, Integral) and (number == -1 or int(number) > 0) for number in numbers)
    if not whole or len(numbers) not in (2, 3) or numbers.count(-1) > 1:
        raise UsageError(f"image_shape is {asked!r}: give (height, width) or (channels, height, width).")
    known = math.prod(number for number in numbers if number > 0)
    channels, height, column = (int(n) if n > 0 else width // known for n in [*[1] * (3 - len(numbers)), *numbers])
    if channels * height * column != width:
        raise UsageError(f"image_shape is {asked}, but X has {width:,} features: give the shape of its pictures.")
    return channels, height, column
