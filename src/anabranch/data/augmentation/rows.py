"""Training pictures as they are augmented in an epoch, computed when they are read."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import islice
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from anabranch.data.augmentation.description import Augmentation
from anabranch.data.dataset import Dataset, check_channels_first, shape_of_pictures
from anabranch.data.examples import CHUNK_ROWS, Examples
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.data.lazy.torch_datasets import seeds_of
from anabranch.data.scaling import check_unscaled
from anabranch.data.tensors import Array
from anabranch.errors import UsageError, flag
from anabranch.kernels import Memory, smooth_noise, warp
from anabranch.seeding import derive_seed
from anabranch.types import Batch
from anabranch.utils.cores import set_threads

_DRAWS = 8  # numbers of a picture; each term has its own, so that another one changes none of them


@dataclass(frozen=True, eq=False)
class Moves:
    """What happens to the content of each picture, about its centre and in this order; all [n] float64.

    Attributes:
        mirrored: -1 where left and right change places, else 1.
        slant: pixels to the right for each pixel down.
        size: factor of both axes.
        turn: clockwise, in radians.
        right: pixels.
        down: pixels.
    """

    mirrored: Array
    slant: Array
    size: Array
    turn: Array
    right: Array
    down: Array

    @classmethod
    def drawn(cls, ranges: Augmentation, seeds: Array) -> "Moves":
        """Those of the pictures with these `seeds` [n] uint64, uniform in `ranges`."""
        draws = (seeds_of(seeds, np.arange(_DRAWS)[:, None]) >> np.uint64(11)) * 2.0**-53  # in [0, 1)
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

    def sources(self, height: int, width: int) -> Array:
        """Where each pixel comes from, as `kernels.warp` takes it: the inverse map, [n, 2, 3] float32."""
        cos, sin = np.cos(self.turn) / self.size, np.sin(self.turn) / self.size
        linear = np.array(
            [[self.mirrored * (cos + self.slant * sin), self.mirrored * (sin - self.slant * cos)], [-sin, cos]]
        )
        x, y = (width - 1) / 2, (height - 1) / 2
        moved = np.array([x + self.right, y + self.down])
        offset = np.array([[x], [y]]) - (linear * moved).sum(axis=1)
        return np.concatenate([linear, offset[:, None]], axis=1).transpose(2, 0, 1).astype(np.float32, order="C")


def noise_seeds(seeds: Array) -> Array:
    """Of the noise that bends the pictures with these `seeds` [n] uint64: what follows the numbers that move them."""
    return seeds_of(seeds, np.array(_DRAWS))


def smoothing(side: int, deviation: float) -> Array:
    """The matrix [side, side] float32 that smooths a line of noise by a Gaussian of this standard deviation.

    At the ends, where a part of the Gaussian is missing, the rest is made stronger, so that noise keeps the same
    variance everywhere.
    """
    reach = int(np.ceil(4 * deviation))
    whole = np.exp(-0.5 * (np.arange(-reach, reach + 1) / deviation) ** 2)
    whole /= whole.sum()
    places = np.arange(side)
    apart = places[:, None] - places
    found = np.where(abs(apart) <= reach, whole[np.clip(apart + reach, 0, 2 * reach)], 0.0)
    strength = np.sqrt((whole**2).sum() / (found**2).sum(axis=1, keepdims=True))
    return np.asarray(found * strength, np.float32)


_STREAM = int.from_bytes(b"augment")


def augmented(
    dataset: Dataset, ranges: Augmentation | None, seed: int, *, ahead: bool = False
) -> "Examples | Augmented":
    """The training examples of `dataset`, which every epoch changes within `ranges`; None leaves them as they are.

    Another thread may change them `ahead`, unless a program's own code makes them, which may use what all share.
    """
    if ranges is None:
        return dataset.train
    check_unscaled(dataset.train.ids, flag("augment"))
    ahead = ahead and not isinstance(dataset.train, Asked)
    return Augmented(dataset.train, ranges, picture_shape(dataset, ranges), seed, ahead)


@dataclass(frozen=True, eq=False)
class Augmented:
    """`examples` as they are; and, in an epoch, changed at random within `ranges`.

    How a picture is changed depends on (seed, epoch, its number) alone: not on who reads it, with which others.

    Attributes:
        examples: the pictures.
        ranges: of the changes.
        shape: (channels, height, width) of a picture.
        seed: of all chance.
        ahead: whether another thread changes them before they are asked for, where it is known which come next.
        epoch: in which they are read; None for outside of training.
    """

    examples: Examples
    ranges: Augmentation
    shape: tuple[int, int, int]
    seed: int
    ahead: bool = False
    epoch: int | None = None

    def __len__(self) -> int:
        return len(self.examples)

    @property
    def in_turn(self) -> bool:
        """Whether they come one after another, as of a stream."""
        return isinstance(self.examples, Asked) and self.examples.in_turn

    def in_epoch(self, epoch: int) -> "Augmented":
        """The same pictures as they are in `epoch`."""
        examples = self.examples.in_epoch(epoch) if isinstance(self.examples, Asked) else self.examples
        return replace(self, examples=examples, epoch=epoch)

    def take(self, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        """The pictures at `index` [batch], as `Examples.take` gives them; in an epoch, changed."""
        if self.epoch is None:
            return self.examples.take(index, dtype)
        exact = torch.float64 if dtype == torch.float64 else torch.float32
        batch = self.examples.take(index, exact)
        seeds = seeds_of(self._start, index.numpy())
        sources = Moves.drawn(self.ranges, seeds).sources(*self.shape[1:])
        x = torch.empty(batch.x.shape, dtype=dtype)
        out = Memory(x.view(-1, *self.shape)).array
        warp(batch.x.view(-1, *self.shape).numpy(), sources, self._bends(seeds), out)
        return Batch(x, batch.y if batch.y is None or not batch.y.is_floating_point() else batch.y.to(dtype))

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype = torch.float32) -> Iterator[Batch]:
        """What `take` gives for each of `indices`, perhaps made ahead."""
        make = partial(self.take, dtype=dtype)
        return made_ahead(make, indices) if self.ahead else map(make, indices)

    def chunks(self, size: int = CHUNK_ROWS, dtype: torch.dtype = torch.float32) -> Iterator[Batch]:
        """All of them in order, at most `size` at a time."""
        if self.epoch is None:
            return self.examples.chunks(size, dtype)
        return (self.take(index, dtype) for index in torch.split(torch.arange(len(self)), size))

    @cached_property
    def _start(self) -> int:
        """The seed of the epoch."""
        return derive_seed(self.seed, _STREAM, self.epoch or 0)

    def _bends(self, seeds: Array) -> Array:
        """The elastic deformation of each picture, as `warp` takes it."""
        bends = np.empty((len(seeds) if self.ranges.elastic else 0, 2, *self.shape[1:]), np.float32)
        if len(bends):
            smooth_noise(noise_seeds(seeds), *self._smoothing, bends)
        return bends

    @cached_property
    def _smoothing(self) -> tuple[Array, Array]:
        down, across = (smoothing(side, self.ranges.smoothness) for side in self.shape[1:])
        return down * np.float32(self.ranges.elastic), np.ascontiguousarray(across.T)


Given = TypeVar("Given")
Made = TypeVar("Made")


def made_ahead(make: Callable[[Given], Made], givens: Iterable[Given], depth: int = 2) -> Iterator[Made]:
    """`make` of each of `givens`, in their order, of which one thread makes up to `depth` before they are asked for.

    It pays where `make` takes long and lets go of Python's lock. What `make` raises is raised here, in its turn; the
    thread ends with the iterator, also with one that is left before its end.
    """
    remaining = iter(givens)
    # A new thread would start with the program's number of torch threads, not with the run's.
    pool = ThreadPoolExecutor(1, "anabranch-ahead", set_threads, (torch.get_num_threads(),))
    try:
        waiting: deque[Future[Made]] = deque(pool.submit(make, given) for given in islice(remaining, depth))
        while waiting:
            made = waiting.popleft().result()
            waiting.extend(pool.submit(make, given) for given in islice(remaining, 1))
            yield made
    finally:
        pool.shutdown(cancel_futures=True)


def picture_shape(dataset: Dataset, ranges: Augmentation) -> tuple[int, int, int]:
    """(channels, height, width) of the pictures of `dataset`, which `ranges` are to change."""
    shape = shape_of_pictures(dataset)
    if shape is None or len(shape) != 3:
        raise UsageError(
            f"{flag('augment')} changes pictures, but {dataset.name} has {_found(dataset)}: leave it out, or give "
            "pictures as arrays [n, height, width] or [n, channels, height, width]."
        )
    check_channels_first(shape, dataset.name)
    check_in_sight(ranges, shape[1], shape[2])
    return shape[0], shape[1], shape[2]


def check_in_sight(ranges: Augmentation, height: int, width: int) -> None:
    """Refuse to move pictures of this size away."""
    if ranges.reach >= min(height, width):
        raise UsageError(
            f"{flag('augment')} would move pictures of {height} x {width} pixels by up to {ranges.reach:g}, out of "
            "sight: use a smaller shift or crop."
        )


def _found(dataset: Dataset) -> str:
    return f"examples {list(dataset.shape)}" if dataset.shape else f"rows of {dataset.train.width} features"
