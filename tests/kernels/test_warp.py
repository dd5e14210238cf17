import numpy as np
import pytest
import torch
from kernel_types import DTYPES, as_array, assert_near, random_normal

from anabranch.kernels import smooth_noise, warp

IMAGE = np.arange(12, dtype=np.float32).reshape(1, 1, 3, 4)
NO_DISPLACEMENT = np.empty((0, 2, 3, 4), np.float32)


def warped(*source: list[float], displacements: np.ndarray = NO_DISPLACEMENT) -> np.ndarray:
    out = np.empty_like(IMAGE)
    warp(IMAGE, np.array([source], np.float32), displacements, out)
    return out[0, 0]


def test_warp_applies_identity_and_flip_matrices() -> None:
    assert (warped([1, 0, 0], [0, 1, 0]) == IMAGE[0, 0]).all()
    assert (warped([-1, 0, 3], [0, 1, 0]) == IMAGE[0, 0, :, ::-1]).all()


def test_warp_interpolates_linearly_and_clamps_at_the_border() -> None:
    right, below = warped([1, 0, 0.5], [0, 1, 0]), warped([1, 0, 0], [0, 1, 1.25])
    assert right.tolist() == [[0.5, 1.5, 2.5, 3], [4.5, 5.5, 6.5, 7], [8.5, 9.5, 10.5, 11]]
    assert below.tolist() == [[5, 6, 7, 8], [8, 9, 10, 11], [8, 9, 10, 11]]
    assert (warped([1, 0, -1e30], [0, 1, 1e30]) == 8).all()


def test_warp_adds_the_displacement_field_to_source_coordinates() -> None:
    displacements = np.zeros((1, 2, 3, 4), np.float32)
    displacements[0, 0, 1, 2], displacements[0, 1, 0, 0] = 0.5, 1
    assert warped([1, 0, 0], [0, 1, 0], displacements=displacements).tolist() == [
        [4, 1, 2, 3],
        [4, 5, 6.5, 7],
        [8, 9, 10, 11],
    ]


@pytest.mark.parametrize("dtype", DTYPES)
def test_warp_shifts_every_channel_of_every_image(dtype: torch.dtype) -> None:
    exact = torch.float64 if dtype == torch.float64 else torch.float32
    images, out = (
        random_normal(2, 3 * 5 * 4, seed=1, dtype=exact).view(2, 3, 5, 4),
        torch.empty(2, 3, 5, 4, dtype=dtype),
    )
    sources = np.array([[[1, 0, 1], [0, 1, 0]], [[1, 0, 0], [0, 1, 2]]], np.float32)
    warp(images.numpy(), sources, np.empty((0, 2, 5, 4), np.float32), as_array(out))
    assert_near(out[0, :, :, :3], images[0, :, :, 1:], dtype)
    assert_near(out[1, :, :3], images[1, :, 2:], dtype)


def test_noise_is_smoothed_along_rows_and_columns() -> None:
    seeds = np.array([3, 2**64 - 1], np.uint64)
    rng = np.random.default_rng(0)
    down, across = rng.random((6, 6), np.float32), rng.random((7, 7), np.float32)
    noise, smooth, alone = (np.empty((count, 2, 6, 7), np.float32) for count in (2, 2, 1))
    smooth_noise(seeds, np.eye(6, dtype=np.float32), np.eye(7, dtype=np.float32), noise)
    smooth_noise(seeds, down, across, smooth)
    smooth_noise(seeds[1:], down, across, alone)
    np.testing.assert_allclose(smooth, down @ noise @ across, rtol=1e-4, atol=1e-5)
    assert (alone[0] == smooth[1]).all()


def test_unsmoothed_noise_is_uniform_and_uncorrelated() -> None:
    noise, one = np.empty((200, 2, 8, 8), np.float32), np.eye(8, dtype=np.float32)
    smooth_noise(np.arange(200).astype(np.uint64) << np.uint64(32), one, one, noise)
    assert noise.min() >= -1
    assert noise.max() < 1
    shares = np.histogram(noise, 4, (-1, 1))[0] / noise.size
    assert abs(shares - 0.25).max() < 0.02
    assert abs(np.corrcoef(noise[:, 0].ravel(), noise[:, 1].ravel())[0, 1]) < 0.03
