"""Affine and elastic transforms, checked against their definitions on tiny images."""

import numpy as np
import numpy.typing as npt
import pytest

from anabranch.data.augmentation.description import Augmentation
from anabranch.data.augmentation.rows import AffineParams, smoothing_matrix
from anabranch.kernels import warp

IMAGE = np.array([[1, 2, 3], [4, 5, 6], [7, 8, 9]], np.float32)
SEEDS = np.random.default_rng(0).integers(2**63, size=4000).astype(np.uint64)


def transformed(image: npt.NDArray[np.float32] = IMAGE, **changes: float) -> list[list[float]]:
    """Return the image after applying only the specified transforms."""
    identity = {"mirrored": 1, "slant": 0, "size": 1, "turn": 0, "right": 0, "down": 0}
    params = AffineParams(**{name: np.array([value], float) for name, value in (identity | changes).items()})
    out = np.empty((1, 1, *image.shape), np.float32)
    warp(image[None, None], params.inverse_matrices(*image.shape), np.empty((0, 2, *image.shape), np.float32), out)
    return [[round(float(value), 4) for value in row] for row in out[0, 0]]


def test_identity_transform_leaves_image_unchanged() -> None:
    assert transformed() == IMAGE.tolist()


def test_positive_rotation_is_clockwise() -> None:
    assert transformed(turn=np.pi / 2) == [[7, 4, 1], [8, 5, 2], [9, 6, 3]]


def test_shift_pads_with_edge_pixels() -> None:
    assert transformed(right=1) == [[1, 1, 2], [4, 4, 5], [7, 7, 8]]
    assert transformed(down=-0.5) == [[2.5, 3.5, 4.5], [5.5, 6.5, 7.5], [7, 8, 9]]


def test_zoom_is_about_the_image_center() -> None:
    assert transformed(size=2) == [[3, 3.5, 4], [4.5, 5, 5.5], [6, 6.5, 7]]


def test_shear_shifts_top_and_bottom_rows_in_opposite_directions() -> None:
    assert transformed(slant=1) == [[2, 3, 3], [4, 5, 6], [7, 7, 8]]


def test_flip_reverses_an_image_of_even_width() -> None:
    assert transformed(np.array([[1, 2, 3, 4]], np.float32), mirrored=-1) == [[4, 3, 2, 1]]


def test_transforms_compose_in_the_order_flip_rotate_shift() -> None:
    assert transformed(mirrored=-1, turn=np.pi / 2, right=1) == [[9, 9, 6], [8, 8, 5], [7, 7, 4]]


def test_sampled_transform_parameters_are_uniform_within_their_ranges() -> None:
    params = AffineParams.sample(Augmentation(rotate=90, scale=0.1, shear=0.2, shift=2, flip=True), SEEDS)
    for values, middle, radius in (
        (params.turn, 0, np.pi / 2),
        (params.size, 1, 0.1),
        (params.slant, 0, 0.2),
        (params.right, 0, 2),
        (params.down, 0, 2),
    ):
        assert abs(values - middle).max() <= radius
        fractions = np.histogram(values, 4, (middle - radius, middle + radius))[0] / len(SEEDS)
        assert abs(fractions - 0.25).max() < 0.04
    assert abs((params.mirrored == -1).mean() - 0.5) < 0.04


def test_crop_offsets_are_uniformly_distributed_integers() -> None:
    params = AffineParams.sample(Augmentation(crop=2), SEEDS)
    for values in (params.right, params.down):
        offsets, counts = np.unique(values, return_counts=True)
        assert offsets.tolist() == [-2, -1, 0, 1, 2]
        assert abs(counts / len(SEEDS) - 0.2).max() < 0.04


def test_enabling_other_augmentations_does_not_change_rotation_angles() -> None:
    rotation_only = AffineParams.sample(Augmentation(rotate=15), SEEDS)
    combined = AffineParams.sample(Augmentation(rotate=15, shift=1, flip=True, crop=3), SEEDS)
    assert (rotation_only.turn == combined.turn).all()


@pytest.mark.parametrize("deviation", [0.5, 4.0, 30.0])
def test_smoothed_noise_has_equal_variance_at_every_pixel(deviation: float) -> None:
    """The variance is that of an untruncated unit Gaussian: 1 / (2 sqrt(pi) deviation) in 1-D for a wide kernel."""
    variances = (smoothing_matrix(28, deviation).astype(float) ** 2).sum(axis=1)
    assert np.ptp(variances) < 1e-6
    if deviation > 1:
        assert variances[0] == pytest.approx(1 / (2 * np.sqrt(np.pi) * deviation), rel=1e-3)
