"""Augmented images are a pure function of (seed, epoch, index), and are unchanged outside of training."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Dataset, Examples, from_torch
from anabranch.data.augmentation.description import Augmentation
from anabranch.data.augmentation.rows import AugmentedExamples, augment_training_set
from anabranch.data.wrapped_rows import EpochVaryingRows
from anabranch.errors import UsageError
from anabranch.strategies import Shard

ALL = Augmentation.parse("digits,elastic=10:2,flip,crop=1")
N, SIDE = 24, 8


def make_images(channels: int = 1, dtype: torch.dtype = torch.uint8) -> Dataset:
    stored = torch.randint(256, (N, channels * SIDE * SIDE), generator=torch.Generator().manual_seed(0)).to(dtype)
    part = Examples(stored, torch.arange(N), scale=torch.tensor(1 / 255, dtype=torch.float64))
    return Dataset("small images", part, part, classes=N, shape=(channels, SIDE, SIDE))


def augment(dataset: Dataset, ranges: Augmentation = ALL, seed: int = 0) -> AugmentedExamples:
    augmented = augment_training_set(dataset, ranges, seed)
    assert isinstance(augmented, AugmentedExamples)
    return augmented


def images_by_label(workers: int, epoch: int) -> dict[int, Tensor]:
    """Return the images that all workers see in one epoch, keyed by label."""

    def program(comm: Communicator) -> dict[int, Tensor]:
        shard = Shard.for_rank(augment(make_images()), comm, 5, seed=1)
        return {int(y): x for batch in shard.batches(epoch) for x, y in zip(batch.x, batch.y, strict=True)}

    return {label: x for part in SimulatedWorld(workers).run(program) for label, x in part.items()}


def test_augmented_images_do_not_depend_on_worker_count() -> None:
    single_worker = images_by_label(1, epoch=3)
    assert len(single_worker) == N
    for workers in (2, 3):
        combined = images_by_label(workers, epoch=3)
        assert all(torch.equal(single_worker[label], x) for label, x in combined.items())
        assert len(combined) == N


def test_prefetching_does_not_change_augmented_images() -> None:
    indices = torch.split(torch.randperm(N, generator=torch.Generator().manual_seed(1)), 5)
    direct, prefetched = (
        augment_training_set(make_images(), ALL, 0, prefetch=prefetched) for prefetched in (False, True)
    )
    assert isinstance(direct, AugmentedExamples)
    assert isinstance(prefetched, AugmentedExamples)
    augmented = [[batch.x for batch in rows.in_epoch(1).take_each(indices)] for rows in (direct, prefetched)]
    assert all(torch.equal(one, other) for one, other in zip(*augmented, strict=True))


def test_augmentation_differs_by_epoch_seed_and_example_index() -> None:
    examples = Examples(torch.rand(1, SIDE * SIDE).expand(3, -1))
    dataset = Dataset("one image", examples, examples, image_shape=(SIDE, SIDE))
    augmented = [
        augment(dataset, seed=seed).in_epoch(epoch).take(torch.arange(3)).x for seed in (0, 1) for epoch in (0, 1)
    ]
    assert len(torch.cat(augmented).unique(dim=0)) == 12


def test_images_are_not_augmented_outside_a_training_epoch() -> None:
    dataset = make_images()
    rows, index = augment(dataset), torch.tensor([3, 1])
    assert isinstance(rows, EpochVaryingRows)
    assert torch.equal(rows.take(index).x, dataset.train.take(index).x)
    assert torch.equal(torch.cat([batch.x for batch in rows.chunks(7)]), dataset.train.take(torch.arange(N)).x)


def test_augmented_images_are_the_same_whether_read_in_chunks_or_by_index() -> None:
    rows = augment(make_images()).in_epoch(2)
    assert torch.equal(torch.cat([batch.x for batch in rows.chunks(7)]), rows.take(torch.arange(N)).x)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float32, torch.float64, torch.int16])
def test_augmentation_does_not_depend_on_storage_dtype(dtype: torch.dtype) -> None:
    stored, plain = (
        augment(make_images(dtype=kind)).in_epoch(0).take(torch.arange(N)).x for kind in (dtype, torch.uint8)
    )
    torch.testing.assert_close(stored, plain)
    assert 0 <= stored.min() <= stored.max() <= 1


def test_augmentation_keeps_image_shape_and_transforms_all_channels_equally() -> None:
    dataset = make_images(channels=3)
    rows, shaped = (augment(each).in_epoch(0) for each in (dataset, dataset.with_shape(dataset.shape)))
    x = shaped.take(torch.arange(N)).x
    assert x.shape == (N, 3, SIDE, SIDE)
    assert torch.equal(x.flatten(1), rows.take(torch.arange(N)).x)
    gray = replace(dataset.train, features=dataset.train.features[:, : SIDE * SIDE].repeat(1, 3))
    combined = augment(replace(dataset, train=gray)).in_epoch(0).take(torch.arange(N)).x.view(N, 3, -1)
    assert torch.equal(combined[:, 0], combined[:, 2])


def test_flip_is_applied_to_some_images_of_a_torch_dataset() -> None:
    source = torch.utils.data.TensorDataset(torch.rand(N, 1, SIDE, SIDE), torch.arange(N) % 2)
    rows = augment(from_torch(source, test=source), Augmentation(flip=True))
    x, index = rows.take(torch.arange(N)).x.view(N, SIDE, SIDE), torch.arange(N)
    augmented = rows.in_epoch(0).take(index).x.view(N, SIDE, SIDE)
    mirrored = [torch.equal(one, other.flip(1)) for one, other in zip(augmented, x, strict=True)]
    unchanged = [torch.equal(one, other) for one, other in zip(augmented, x, strict=True)]
    assert np.logical_xor(mirrored, unchanged).all()
    assert any(mirrored)
    assert any(unchanged)


def test_flattened_square_images_are_reshaped_for_augmentation() -> None:
    part = Examples(torch.rand(4, 81))
    assert augment(Dataset("rows", part, part)).shape == (1, 9, 9)


@pytest.mark.parametrize(
    ("width", "shape", "transforms", "message"),
    [
        (13, None, "digits", "requires images, but toy has rows of 13 features. Remove the option, or pass images"),
        (48, (4, 12), "digits", r"but toy has examples of shape \[4, 12\]"),
        (108, (6, 6, 3), "photos", "the images of toy are 6 x 6 x 3. Move the channels first"),
        (64, (1, 8, 8), "shift=5,crop=3", "images of 8 x 8 pixels by up to 8 pixels, completely out of the frame"),
    ],
)
def test_augmentation_rejects_unsuitable_image_shapes_and_oversized_shifts(
    width: int, shape: tuple[int, ...] | None, transforms: str, message: str
) -> None:
    part = Examples(torch.rand(4, width))
    with pytest.raises(UsageError, match=message):
        augment_training_set(Dataset("toy", part, part, shape=shape), Augmentation.parse(transforms), 0)
