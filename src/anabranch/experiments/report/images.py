"""Pixels as PNG: single images, and grids of signed weights, in blue and orange or as small colour pictures."""

import io
import math
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

Pixels = NDArray[np.uint8]
Values = NDArray[Any]

GAP = 1  # pixels between the tiles of a grid
WIDEST = 340  # CSS pixels of a grid
NEGATIVE, NOTHING, POSITIVE = (0, 114, 178), (250, 250, 250), (213, 94, 0)  # Okabe and Ito's blue and vermillion


def png(pixels: Pixels) -> bytes:
    """[height, width] grey, [height, width, 3] in colour, or 4 with opacity, as PNG. Equal input makes equal bytes."""
    buffer = io.BytesIO()
    Image.fromarray(pixels).save(buffer, format="PNG", optimize=True)
    return buffer.getvalue()


def size_of(content: bytes) -> tuple[int, int]:
    """(width, height) of an image file."""
    with Image.open(io.BytesIO(content)) as image:
        return image.size


def columns_for(count: int) -> int:
    """Of a grid that is about square."""
    return max(1, math.ceil(math.sqrt(count)))


def signed(weights: Values) -> Pixels:
    """[n, height, width] weights as colours [n, height, width, 3]: each with a scale of its own, nothing is white."""
    largest = np.abs(weights).max(axis=(1, 2), keepdims=True)
    scaled = weights / np.where(largest > 0, largest, 1.0)
    ends = np.where(scaled[..., None] < 0, np.array(NEGATIVE), np.array(POSITIVE))
    amount = np.abs(scaled)[..., None]
    colours: Pixels = np.round(np.array(NOTHING) * (1 - amount) + ends * amount).astype(np.uint8)
    return colours


def coloured(filters: Values) -> Pixels:
    """[n, 3, height, width] weights as [n, height, width, 3]: each with a scale of its own, nothing is grey."""
    largest = np.abs(filters).max(axis=(1, 2, 3), keepdims=True)
    scaled = filters / np.where(largest > 0, largest, 1.0)
    colours: Pixels = np.round(127.5 * (1 + scaled)).astype(np.uint8).transpose(0, 2, 3, 1)
    return colours


def grid(tiles: Pixels, columns: int) -> Pixels:
    """Tiles [n, height, width] grey, or [n, height, width, 3], as [height, width, 4]: what is between is clear."""
    if tiles.ndim == 3:
        tiles = np.repeat(tiles[..., None], 3, axis=3)
    tiles = np.concatenate([tiles, np.full((*tiles.shape[:3], 1), 255, np.uint8)], axis=3)
    count, height, width, _ = tiles.shape
    rows = -(-count // columns)
    whole: Pixels = np.zeros((rows * (height + GAP) - GAP, columns * (width + GAP) - GAP, 4), np.uint8)
    for n, tile in enumerate(tiles):
        top, left = n // columns * (height + GAP), n % columns * (width + GAP)
        whole[top : top + height, left : left + width] = tile
    return whole


def shown_size(picture: Values, widest: int = WIDEST) -> tuple[int, int]:
    """(width, height): a whole number of screen pixels for each of the picture's, if it is small enough."""
    height, width = picture.shape[:2]
    times = max(1, widest // width)
    return width * times, height * times
