"""Augmented training images, computed on the fly when a batch is read."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from anabranch.data.augmentation.description import Augmentation
from anabranch.data.dataset import Dataset, check_channels_first, infer_image_shape
from anabranch.data.examples import CHUNK_ROWS, Examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.lazy.streams import Stream
from anabranch.data.scaling import check_unscaled
from anabranch.data.tensors import Array
from anabranch.data.wrapped_rows import get_stream
from anabranch.errors import UsageError, flag
from anabranch.kernels import Memory, smooth_noise, warp
from anabranch.seeding import derive_item_seeds, derive_seed
from anabranch.types import Batch
from anabranch.utils.cores import set_threads

_DRAWS = 8  # Random numbers per image. Each transform has its own, so enabling one does not change the others.


@dataclass(frozen=True, eq=False)
class AffineParams:
    """The parameters of one affine transform per image, each a float64 array of shape [n].

    The transforms are applied about the image center, in the order of the attributes.

    Attributes:
        mirrored: -1 for a horizontal flip, otherwise 1.
        slant: Shear, in pixels to the right per pixel down.
        size: Scale factor of both axes.
        turn: Clockwise rotation in radians.
        right: Horizontal translation in pixels.
        down: Vertical translation in pixels.
    """

    mirrored: Array
    slant: Array
    size: Array
    turn: Array
    right: Array
    down: Array

    @classmethod
    def sample(cls, ranges: Augmentation, seeds: Array) -> "AffineParams":
        """Sample one affine transform per image, uniformly within `ranges`.

        `seeds` is a uint64 array with one seed per image.
        """
        draws = (derive_item_seeds(seeds, np.arange(_DRAWS)[:, None]) >> np.uint64(11)) * 2.0**-53  # in [0, 1)
        turn, size, slant, right, down = 2 * draws[:5] - 1
        across, along = np.floor(draws[5:7] * (2 * ranges.crop + 1)) - ranges.crop
        return cls(
            mirrored=np.where(ranges.flip & (draws[7] < 0.5), -1.0, 1.0),
            slant=ranges.shear * slant,
            size=1 + ranges.scale * size,
            turn=np.radians(ranges.rotate) * turn,
            right=ranges.shift * right + across,
            down=ranges.shift * down + along,
        )

    def inverse_matrices(self, height: int, width: int) -> Array:
        """Return each image's inverse affine matrix, which maps output pixels to source pixels.

        The result is a float32 array of shape [n, 2, 3], for `kernels.warp`.
        """
        cos, sin = np.cos(self.turn) / self.size, np.sin(self.turn) / self.size
        linear = np.array(
            [[self.mirrored * (cos + self.slant * sin), self.mirrored * (sin - self.slant * cos)], [-sin, cos]]
        )
        x, y = (width - 1) / 2, (height - 1) / 2
        moved = np.array([x + self.right, y + self.down])
        offset = np.array([[x], [y]]) - (linear * moved).sum(axis=1)
        return np.concatenate([linear, offset[:, None]], axis=1).transpose(2, 0, 1).astype(np.float32, order="C")


def noise_seeds(seeds: Array) -> Array:
    """Derive one seed per image for the elastic distortion noise.

    `seeds` holds the images' uint64 seeds. The noise is independent of the affine transforms drawn from them.
    """
    return derive_item_seeds(seeds, np.array(_DRAWS))


def smoothing_matrix(side: int, deviation: float) -> Array:
    """Return a Gaussian blur matrix of shape [side, side] with the standard deviation `deviation`.

    It is float32, and smooths one row or column of noise.

    Near the borders, where the Gaussian is truncated, the weights are rescaled so that the noise has the same variance
    everywhere.
    """
    radius = int(np.ceil(4 * deviation))
    kernel = np.exp(-0.5 * (np.arange(-radius, radius + 1) / deviation) ** 2)
    kernel /= kernel.sum()
    positions = np.arange(side)
    distance = positions[:, None] - positions
    weights = np.where(abs(distance) <= radius, kernel[np.clip(distance + radius, 0, 2 * radius)], 0.0)
    strength = np.sqrt((kernel**2).sum() / (weights**2).sum(axis=1, keepdims=True))
    return np.asarray(weights * strength, np.float32)


_STREAM = int.from_bytes(b"augment")


def augment_training_set(
    dataset: Dataset, ranges: Augmentation | None, seed: int, *, prefetch: bool = False
) -> "Examples | AugmentedExamples":
    """Return the training examples of `dataset` with random image augmentation.

    The transforms are drawn within `ranges`. If `ranges` is None, the examples are returned unchanged.

    With `prefetch`, a thread prefetches batches. Lazily read datasets are never prefetched, because user code
    produces their items and may use shared state.
    """
    if ranges is None:
        return dataset.train
    check_unscaled(dataset.train.ids, flag("augment"))
    prefetch = prefetch and not isinstance(dataset.train, LazyExamples)
    return AugmentedExamples(dataset.train, ranges, augmentable_image_shape(dataset, ranges), seed, prefetch)


@dataclass(frozen=True, eq=False)
class AugmentedExamples:
    """A view of the training images that applies different random transforms in each epoch.

    The transforms apply only after an epoch is selected with `in_epoch`.

    The transform of an image depends only on (seed, epoch, image index), not on the rank or the batch that reads it.

    Attributes:
        examples: Original images.
        ranges: Ranges of the random transforms.
        shape: (channels, height, width) of an image.
        seed: Seed of the random transforms.
        prefetch: Whether `take_each` prefetches batches in a background thread.
        epoch: Current epoch. None outside of training, where images are returned unchanged.
    """

    examples: Examples
    ranges: Augmentation
    shape: tuple[int, int, int]
    seed: int
    prefetch: bool = False
    epoch: int | None = None

    def __len__(self) -> int:
        return len(self.examples)

    @property
    def is_stream(self) -> bool:
        """Whether the images come from a stream and should be read in order."""
        return isinstance(self.examples, LazyExamples) and self.examples.is_stream

    @property
    def stream(self) -> Stream | None:
        """The stream that the images come from, if any."""
        return get_stream(self.examples)

    def in_epoch(self, epoch: int) -> "AugmentedExamples":
        """Return a view that applies the random transforms of `epoch`."""
        examples = self.examples.in_epoch(epoch) if isinstance(self.examples, LazyExamples) else self.examples
        return replace(self, examples=examples, epoch=epoch)

    def take(self, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        """Return the batch of scaled images at `index`, augmented if an epoch was selected with `in_epoch`."""
        if self.epoch is None:
            return self.examples.take(index, dtype)
        exact = torch.float64 if dtype == torch.float64 else torch.float32
        batch = self.examples.take(index, exact)
        seeds = derive_item_seeds(self._epoch_seed, index.numpy())
        sources = AffineParams.sample(self.ranges, seeds).inverse_matrices(*self.shape[1:])
        x = torch.empty(batch.x.shape, dtype=dtype)
        out = Memory(x.view(-1, *self.shape)).array
        warp(batch.x.view(-1, *self.shape).numpy(), sources, self._elastic_fields(seeds), out)
        return Batch(x, batch.y if batch.y is None or not batch.y.is_floating_point() else batch.y.to(dtype))

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype = torch.float32) -> Iterator[Batch]:
        """Yield one batch for each index tensor in `indices`, prefetching in a background thread if enabled."""
        make = partial(self.take, dtype=dtype)
        return prefetch_map(make, indices) if self.prefetch else map(make, indices)

    def chunks(self, size: int = CHUNK_ROWS, dtype: torch.dtype = torch.float32) -> Iterator[Batch]:
        """Yield all images in order, in batches of at most `size`."""
        if self.epoch is None:
            return self.examples.chunks(size, dtype)
        return (self.take(index, dtype) for index in torch.split(torch.arange(len(self)), size))

    @cached_property
    def _epoch_seed(self) -> int:
        return derive_seed(self.seed, _STREAM, self.epoch or 0)

    def _elastic_fields(self, seeds: Array) -> Array:
        """Return one random displacement field per image for elastic distortion.

        The shape is [n, 2, height, width], as `warp` expects, with n = 0 if elastic distortion is disabled.
        """
        displacements = np.empty((len(seeds) if self.ranges.elastic else 0, 2, *self.shape[1:]), np.float32)
        if len(displacements):
            smooth_noise(noise_seeds(seeds), *self._smoothing, displacements)
        return displacements

    @cached_property
    def _smoothing(self) -> tuple[Array, Array]:
        down, across = (smoothing_matrix(side, self.ranges.smoothness) for side in self.shape[1:])
        return down * np.float32(self.ranges.elastic), np.ascontiguousarray(across.T)


def prefetch_map[ItemT, ResultT](
    make: Callable[[ItemT], ResultT], items: Iterable[ItemT], depth: int = 2
) -> Iterator[ResultT]:
    """Yield `make(item)` for each item in order, computing up to `depth` results in advance in a background thread.

    This helps if `make` is slow and releases the GIL. An exception in `make` is raised when its result is due. The
    thread stops when the iterator is exhausted or closed.
    """
    remaining = iter(items)
    # A new thread would start with the program's number of torch threads, not with the run's.
    pool = ThreadPoolExecutor(1, "anabranch-ahead", set_threads, (torch.get_num_threads(),))
    try:
        pending: deque[Future[ResultT]] = deque(pool.submit(make, item) for item in islice(remaining, depth))
        while pending:
            result = pending.popleft().result()
            pending.extend(pool.submit(make, item) for item in islice(remaining, 1))
            yield result
    finally:
        pool.shutdown(cancel_futures=True)


def augmentable_image_shape(dataset: Dataset, ranges: Augmentation) -> tuple[int, int, int]:
    """Return the (channels, height, width) of the images in `dataset`, checking that they can be augmented."""
    shape = infer_image_shape(dataset)
    if shape is None or len(shape) != 3:
        raise UsageError(
            f"{flag('augment')} requires images, but {dataset.name} has {_describe_examples(dataset)}. Remove the "
            "option, or pass images as arrays [n, height, width] or [n, channels, height, width]."
        )
    check_channels_first(shape, dataset.name)
    check_translation_range(ranges, shape[1], shape[2])
    return shape[0], shape[1], shape[2]


def check_translation_range(ranges: Augmentation, height: int, width: int) -> None:
    """Raise `UsageError` if the translation could move an image of this size completely out of the frame."""
    if ranges.max_translation >= min(height, width):
        raise UsageError(
            f"{flag('augment')} would shift images of {height} x {width} pixels by up to {ranges.max_translation:g} "
            "pixels, completely out of the frame. Use a smaller shift or crop."
        )


def _describe_examples(dataset: Dataset) -> str:
    return f"examples of shape {list(dataset.shape)}" if dataset.shape else f"rows of {dataset.train.width} features"
