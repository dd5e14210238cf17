import io

import torch
from matplotlib import image

from anabranch.api.sampling import SPACING_BRIGHTNESS, encode_png, make_mosaic


def test_tiles_stand_row_by_row_with_gaps_between() -> None:
    whole = make_mosaic(torch.tensor([[[0.0]], [[1.0]], [[0.25]]]), columns=2)
    assert whole.tolist() == [
        [0, SPACING_BRIGHTNESS, 1],
        [SPACING_BRIGHTNESS, SPACING_BRIGHTNESS, SPACING_BRIGHTNESS],
        [0.25, SPACING_BRIGHTNESS, SPACING_BRIGHTNESS],
    ]


def test_a_single_tile_has_no_gaps() -> None:
    tile = torch.rand(1, 3, 4)
    assert torch.equal(make_mosaic(tile, 1), tile[0])


def test_the_png_is_the_picture_enlarged() -> None:
    picture = torch.tensor([[0.0, 1.0], [0.2, 2.0]])  # what is beyond 1 is white
    seen = image.imread(io.BytesIO(encode_png(picture)), format="png")
    assert seen.shape == (900, 900, 4)
    corners = seen[[0, 0, -1, -1], [0, -1, 0, -1], 0]
    assert torch.allclose(torch.from_numpy(corners), torch.tensor([0.0, 1.0, 0.2, 1.0]), atol=1 / 255)


def test_tiles_in_colour_stay_so() -> None:
    green = torch.tensor([0.0, 1.0, 0.0]).expand(2, 3, 4, 3)
    whole = make_mosaic(green, columns=2)
    assert whole.shape == (3, 9, 3)
    assert whole[0, 4].tolist() == [SPACING_BRIGHTNESS] * 3
    seen = image.imread(io.BytesIO(encode_png(whole)), format="png")
    assert seen.shape[:2] == (300, 900)
    assert seen[0, 0, :3].tolist() == seen[-1, -1, :3].tolist() == [0, 1, 0]


def test_large_pictures_keep_their_size() -> None:
    assert image.imread(io.BytesIO(encode_png(torch.zeros(1000, 20)))).shape == (1000, 20, 4)
