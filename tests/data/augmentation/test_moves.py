"""Each change against its definition, on pictures that are small enough to be moved by hand."""

import numpy as np
import numpy.typing as npt
import pytest

from anabranch.data.augmentation.description import Augmentation
from anabranch.data.augmentation.rows import AffineParams, smoothing_matrix
from anabranch.kernels import warp

PICTURE = np.array([[1, 2, 3], [4, 5, 6], [7, 8, 9]], np.float32)
SEEDS = np.random.default_rng(0).integers(2**63, size=4000).astype(np.uint64)


def moved(picture: npt.NDArray[np.float32] = PICTURE, **changes: float) -> list[list[float]]:
    """`picture` after these changes and no others."""
    still = {"mirrored": 1, "slant": 0, "size": 1, "turn": 0, "right": 0, "down": 0}
    moves = AffineParams(**{name: np.array([value], float) for name, value in (still | changes).items()})
    out = np.empty((1, 1, *picture.shape), np.float32)
    warp(picture[None, None], moves.inverse_matrices(*picture.shape), np.empty((0, 2, *picture.shape), np.float32), out)
    return [[round(float(value), 4) for value in row] for row in out[0, 0]]


def test_nothing_changes_nothing() -> None:
    assert moved() == PICTURE.tolist()


def test_a_quarter_turn_is_clockwise() -> None:
    assert moved(turn=np.pi / 2) == [[7, 4, 1], [8, 5, 2], [9, 6, 3]]


def test_a_shift_repeats_the_edge() -> None:
    assert moved(right=1) == [[1, 1, 2], [4, 4, 5], [7, 7, 8]]
    assert moved(down=-0.5) == [[2.5, 3.5, 4.5], [5.5, 6.5, 7.5], [7, 8, 9]]


def test_twice_the_size_is_about_the_centre() -> None:
    assert moved(size=2) == [[3, 3.5, 4], [4.5, 5, 5.5], [6, 6.5, 7]]


def test_a_slant_moves_rows_against_each_other() -> None:
    assert moved(slant=1) == [[2, 3, 3], [4, 5, 6], [7, 7, 8]]


def test_a_mirror_image_also_of_an_even_width() -> None:
    assert moved(np.array([[1, 2, 3, 4]], np.float32), mirrored=-1) == [[4, 3, 2, 1]]


def test_changes_follow_one_another_in_one_map() -> None:
    """First the mirror image, then a quarter turn, then a pixel to the right."""
    assert moved(mirrored=-1, turn=np.pi / 2, right=1) == [[9, 9, 6], [8, 8, 5], [7, 7, 4]]


def test_draws_fill_their_ranges_evenly() -> None:
    moves = AffineParams.sample(Augmentation(rotate=90, scale=0.1, shear=0.2, shift=2, flip=True), SEEDS)
    for values, middle, reach in (
        (moves.turn, 0, np.pi / 2),
        (moves.size, 1, 0.1),
        (moves.slant, 0, 0.2),
        (moves.right, 0, 2),
        (moves.down, 0, 2),
    ):
        assert abs(values - middle).max() <= reach
        shares = np.histogram(values, 4, (middle - reach, middle + reach))[0] / len(SEEDS)
        assert abs(shares - 0.25).max() < 0.04
    assert abs((moves.mirrored == -1).mean() - 0.5) < 0.04


def test_crops_are_of_whole_pixels_each_as_often() -> None:
    moves = AffineParams.sample(Augmentation(crop=2), SEEDS)
    for values in (moves.right, moves.down):
        found, counts = np.unique(values, return_counts=True)
        assert found.tolist() == [-2, -1, 0, 1, 2]
        assert abs(counts / len(SEEDS) - 0.2).max() < 0.04


def test_a_further_term_changes_no_other() -> None:
    turned = AffineParams.sample(Augmentation(rotate=15), SEEDS)
    more = AffineParams.sample(Augmentation(rotate=15, shift=1, flip=True, crop=3), SEEDS)
    assert (turned.turn == more.turn).all()


@pytest.mark.parametrize("deviation", [0.5, 4.0, 30.0])
def test_smoothed_noise_is_as_strong_everywhere(deviation: float) -> None:
    """As strong as a whole Gaussian of weight 1 leaves it: of a wide one, 1 / (2 sqrt(pi) deviation) in one line."""
    strengths = (smoothing_matrix(28, deviation).astype(float) ** 2).sum(axis=1)
    assert np.ptp(strengths) < 1e-6
    if deviation > 1:
        assert strengths[0] == pytest.approx(1 / (2 * np.sqrt(np.pi) * deviation), rel=1e-3)
