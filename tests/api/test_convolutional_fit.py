"""`fit("cnn", …)`: pictures in every form that programs have them in."""

from typing import Any

import numpy as np
import pytest
import torch

import anabranch
from anabranch.errors import UsageError
from anabranch.utils.notices import Notice

LABELS = np.arange(40) % 2
PICTURES = np.random.default_rng(0).random((40, 8, 8), np.float32)
COLOURED = np.random.default_rng(0).random((40, 3, 8, 8), np.float32)


def weights(x: Any, model: str = "cnn:conv2@3-2", **options: Any) -> list[torch.Tensor]:
    found = anabranch.fit(model, (x, LABELS), epochs=1, threads=1, progress=False, **options)
    return [parameter.detach() for parameter in found.model.parameters()]


def test_rows_and_pictures_give_the_same_bits() -> None:
    rows, *others = (weights(x) for x in (PICTURES.reshape(40, 64), PICTURES, torch.from_numpy(PICTURES[:, None])))
    for other in others:
        assert all(torch.equal(mine, its) for mine, its in zip(rows, other, strict=True))
    assert not torch.equal(rows[0], weights(PICTURES, augment="shift=1")[0])


def test_colours_have_channels_in_front() -> None:
    assert weights(COLOURED)[0].shape == (2, 3, 3, 3)
    for model in ("cnn", "cnn:3x8x8-conv2@3-2"):
        with pytest.raises(UsageError, match="those of the data are 8 x 8 x 3: move the channels to the front"):
            weights(COLOURED.transpose(0, 2, 3, 1), model)


def test_pictures_that_a_model_takes_for_others_are_told() -> None:
    with pytest.warns(Notice, match="the pictures of the data are 1 x 4 x 16, but the model takes them as 1 x 16 x 4"):
        weights(PICTURES.reshape(40, 4, 16), "cnn:16x4-conv2@3-2")
