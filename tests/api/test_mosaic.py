import io

import torch
from matplotlib import image

from anabranch.api.sampling import SPACING_BRIGHTNESS, encode_png, make_mosaic


def test_mosaic_places_tiles_in_row_major_order_with_spacing() -> None:
    mosaic = make_mosaic(torch.tensor([[[0.0]], [[1.0]], [[0.25]]]), columns=2)
    assert mosaic.tolist() == [
        [0, SPACING_BRIGHTNESS, 1],
        [SPACING_BRIGHTNESS, SPACING_BRIGHTNESS, SPACING_BRIGHTNESS],
        [0.25, SPACING_BRIGHTNESS, SPACING_BRIGHTNESS],
    ]


def test_mosaic_of_one_tile_has_no_spacing() -> None:
    tile = torch.rand(1, 3, 4)
    assert torch.equal(make_mosaic(tile, 1), tile[0])


def test_encode_png_upscales_small_images() -> None:
    pixels = torch.tensor([[0.0, 1.0], [0.2, 2.0]])  # values above 1 are clipped to white
    decoded = image.imread(io.BytesIO(encode_png(pixels)), format="png")
    assert decoded.shape == (900, 900, 4)
    corners = decoded[[0, 0, -1, -1], [0, -1, 0, -1], 0]
    assert torch.allclose(torch.from_numpy(corners), torch.tensor([0.0, 1.0, 0.2, 1.0]), atol=1 / 255)


def test_mosaic_and_png_preserve_color() -> None:
    green = torch.tensor([0.0, 1.0, 0.0]).expand(2, 3, 4, 3)
    mosaic = make_mosaic(green, columns=2)
    assert mosaic.shape == (3, 9, 3)
    assert mosaic[0, 4].tolist() == [SPACING_BRIGHTNESS] * 3
    decoded = image.imread(io.BytesIO(encode_png(mosaic)), format="png")
    assert decoded.shape[:2] == (300, 900)
    assert decoded[0, 0, :3].tolist() == decoded[-1, -1, :3].tolist() == [0, 1, 0]


def test_encode_png_keeps_the_size_of_large_images() -> None:
    assert image.imread(io.BytesIO(encode_png(torch.zeros(1000, 20)))).shape == (1000, 20, 4)
