"""Augmented pictures are a pure function of (seed, epoch, number), and outside of training as they are."""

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
from anabranch.errors import UsageError
from anabranch.strategies import Shard
from anabranch.strategies.shard import EpochVaryingRows

ALL = Augmentation.parse("digits,elastic=10:2,flip,crop=1")
N, SIDE = 24, 8


def pictures(channels: int = 1, dtype: torch.dtype = torch.uint8) -> Dataset:
    stored = torch.randint(256, (N, channels * SIDE * SIDE), generator=torch.Generator().manual_seed(0)).to(dtype)
    part = Examples(stored, torch.arange(N), scale=torch.tensor(1 / 255, dtype=torch.float64))
    return Dataset("small pictures", part, part, classes=N, shape=(channels, SIDE, SIDE))


def changed(dataset: Dataset, ranges: Augmentation = ALL, seed: int = 0) -> AugmentedExamples:
    found = augment_training_set(dataset, ranges, seed)
    assert isinstance(found, AugmentedExamples)
    return found


def seen(workers: int, epoch: int) -> dict[int, Tensor]:
    """Every picture of an epoch by its label, whoever trains on it."""

    def program(comm: Communicator) -> dict[int, Tensor]:
        shard = Shard.for_rank(changed(pictures()), comm, 5, seed=1)
        return {int(y): x for batch in shard.batches(epoch) for x, y in zip(batch.x, batch.y, strict=True)}

    return {label: x for part in SimulatedWorld(workers).run(program) for label, x in part.items()}


def test_any_number_of_workers_sees_the_same_pictures() -> None:
    alone = seen(1, epoch=3)
    assert len(alone) == N
    for workers in (2, 3):
        together = seen(workers, epoch=3)
        assert all(torch.equal(alone[label], x) for label, x in together.items())
        assert len(together) == N


def test_pictures_made_ahead_are_the_same() -> None:
    indices = torch.split(torch.randperm(N, generator=torch.Generator().manual_seed(1)), 5)
    here, ahead = (augment_training_set(pictures(), ALL, 0, prefetch=ahead) for ahead in (False, True))
    assert isinstance(here, AugmentedExamples)
    assert isinstance(ahead, AugmentedExamples)
    found = [[batch.x for batch in rows.in_epoch(1).take_each(indices)] for rows in (here, ahead)]
    assert all(torch.equal(one, other) for one, other in zip(*found, strict=True))


def test_every_epoch_seed_and_number_has_its_own() -> None:
    examples = Examples(torch.rand(1, SIDE * SIDE).expand(3, -1))
    dataset = Dataset("one picture", examples, examples, image_shape=(SIDE, SIDE))
    found = [changed(dataset, seed=seed).in_epoch(epoch).take(torch.arange(3)).x for seed in (0, 1) for epoch in (0, 1)]
    assert len(torch.cat(found).unique(dim=0)) == 12


def test_outside_of_an_epoch_pictures_are_as_they_are() -> None:
    dataset = pictures()
    rows, index = changed(dataset), torch.tensor([3, 1])
    assert isinstance(rows, EpochVaryingRows)
    assert torch.equal(rows.take(index).x, dataset.train.take(index).x)
    assert torch.equal(torch.cat([batch.x for batch in rows.chunks(7)]), dataset.train.take(torch.arange(N)).x)


def test_chunks_of_an_epoch_are_its_pictures() -> None:
    rows = changed(pictures()).in_epoch(2)
    assert torch.equal(torch.cat([batch.x for batch in rows.chunks(7)]), rows.take(torch.arange(N)).x)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float32, torch.float64, torch.int16])
def test_how_numbers_are_stored_does_not_matter(dtype: torch.dtype) -> None:
    stored, plain = (changed(pictures(dtype=kind)).in_epoch(0).take(torch.arange(N)).x for kind in (dtype, torch.uint8))
    torch.testing.assert_close(stored, plain)
    assert 0 <= stored.min() <= stored.max() <= 1


def test_channels_move_together_in_the_shape_that_a_module_takes() -> None:
    dataset = pictures(channels=3)
    rows, shaped = (changed(each).in_epoch(0) for each in (dataset, dataset.with_shape(dataset.shape)))
    x = shaped.take(torch.arange(N)).x
    assert x.shape == (N, 3, SIDE, SIDE)
    assert torch.equal(x.flatten(1), rows.take(torch.arange(N)).x)
    grey = replace(dataset.train, features=dataset.train.features[:, : SIDE * SIDE].repeat(1, 3))
    together = changed(replace(dataset, train=grey)).in_epoch(0).take(torch.arange(N)).x.view(N, 3, -1)
    assert torch.equal(together[:, 0], together[:, 2])


def test_random_transforms_of_a_data_set_of_torch_go_on() -> None:
    """Its items are asked for in every epoch, and then changed."""
    source = torch.utils.data.TensorDataset(torch.rand(N, 1, SIDE, SIDE), torch.arange(N) % 2)
    rows = changed(from_torch(source, test=source), Augmentation(flip=True))
    x, index = rows.take(torch.arange(N)).x.view(N, SIDE, SIDE), torch.arange(N)
    found = rows.in_epoch(0).take(index).x.view(N, SIDE, SIDE)
    mirrored = [torch.equal(one, other.flip(1)) for one, other in zip(found, x, strict=True)]
    kept = [torch.equal(one, other) for one, other in zip(found, x, strict=True)]
    assert np.logical_xor(mirrored, kept).all()
    assert any(mirrored)
    assert any(kept)


def test_square_rows_of_pixels_are_pictures() -> None:
    part = Examples(torch.rand(4, 81))
    assert changed(Dataset("rows", part, part)).shape == (1, 9, 9)


@pytest.mark.parametrize(
    ("width", "shape", "terms", "sentence"),
    [
        (13, None, "digits", "changes pictures, but these has rows of 13 features: leave it out, or give pictures as"),
        (48, (4, 12), "digits", r"but these has examples \[4, 12\]"),
        (108, (6, 6, 3), "photos", "those of these are 6 x 6 x 3: move the channels to the front"),
        (64, (1, 8, 8), "shift=5,crop=3", "pictures of 8 x 8 pixels by up to 8, out of sight"),
    ],
)
def test_what_cannot_be_changed_is_refused(
    width: int, shape: tuple[int, ...] | None, terms: str, sentence: str
) -> None:
    part = Examples(torch.rand(4, width))
    with pytest.raises(UsageError, match=sentence):
        augment_training_set(Dataset("these", part, part, shape=shape), Augmentation.parse(terms), 0)
