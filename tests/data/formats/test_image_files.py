"""Decoding of image files to the pixels that an image viewer would show."""

import re
import struct
import subprocess
import sys
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from PIL import Image

from anabranch.data.formats.images import decode
from anabranch.data.formats.images.decode import read_images
from anabranch.data.formats.images.files import SUFFIXES
from anabranch.errors import DataError, UsageError

Array = npt.NDArray[Any]
GRAY = np.array([[0, 50, 100], [150, 200, 255]], np.uint8)
COLOR = np.stack([GRAY, GRAY // 2, 255 - GRAY], axis=2)


def read_one(path: Path) -> Array:
    return read_images([path], path.parent)[0][0]


@pytest.mark.parametrize("suffix", sorted(SUFFIXES - {".jpg", ".jpeg", ".webp", ".pbm", ".gif"}))
def test_lossless_formats_round_trip_exactly(suffix: str, tmp_path: Path) -> None:
    Image.fromarray(GRAY).save(tmp_path / f"grey{suffix}")
    assert read_one(tmp_path / f"grey{suffix}").tolist() == GRAY.tolist()
    if suffix != ".pgm":
        Image.fromarray(COLOR).save(tmp_path / f"colour{suffix}")
        assert read_one(tmp_path / f"colour{suffix}").tolist() == COLOR.transpose(2, 0, 1).tolist()


@pytest.mark.parametrize("suffix", [".jpg", ".jpeg", ".webp"])
def test_lossy_formats_round_trip_approximately(suffix: str, tmp_path: Path) -> None:
    Image.fromarray(np.full((8, 8, 3), [200, 100, 50], np.uint8)).save(tmp_path / f"a{suffix}")
    pixels = read_one(tmp_path / f"a{suffix}")
    assert pixels.shape == (3, 8, 8)
    assert np.abs(pixels.astype(int) - np.array([200, 100, 50]).reshape(3, 1, 1)).max() < 8


def test_palette_and_one_bit_images_are_expanded_to_8_bits(tmp_path: Path) -> None:
    image = Image.fromarray(np.array([[0, 1], [1, 2]], np.uint8), "P")
    image.putpalette([255, 0, 0, 0, 255, 0, 0, 0, 255])
    for name in ("a.png", "a.gif"):
        image.save(tmp_path / name)
        assert read_one(tmp_path / name).tolist() == [[[255, 0], [0, 0]], [[0, 255], [255, 0]], [[0, 0], [0, 255]]]
    Image.fromarray(GRAY > 120).save(tmp_path / "a.pbm")
    assert read_one(tmp_path / "a.pbm").tolist() == [[0, 0, 0], [255, 255, 255]]


def test_transparent_pixels_become_white(tmp_path: Path) -> None:
    pixels = np.array([[[10, 20, 30, 255], [10, 20, 30, 0]]], np.uint8)
    Image.fromarray(pixels).save(tmp_path / "a.png")
    assert read_one(tmp_path / "a.png").tolist() == [[[10, 255]], [[20, 255]], [[30, 255]]]
    Image.fromarray(np.array([[[10, 255], [10, 0]]], np.uint8), "LA").save(tmp_path / "b.png")
    assert read_one(tmp_path / "b.png").tolist() == [[10, 255]]
    Image.fromarray(GRAY).save(tmp_path / "c.png", transparency=0)
    assert read_one(tmp_path / "c.png").tolist() == [[255, 50, 100], [150, 200, 255]]


def test_white_icons_on_a_transparent_background_are_composited_onto_black(tmp_path: Path) -> None:
    """Icons for dark themes would be invisible on a white background."""
    for name, alpha in (("a.png", [0, 255]), ("b.png", [255, 100])):
        Image.fromarray(np.array([[[255, alpha[0]], [255, alpha[1]]]], np.uint8), "LA").save(tmp_path / name)
    files = [tmp_path / "a.png", tmp_path / "b.png"]
    pixels, notes = read_images(files, tmp_path)
    assert pixels.tolist() == [[[0, 255]], [[255, 100]]]
    assert notes == ["The images are white on a transparent background. Using black as the background."]


@pytest.mark.parametrize("suffix", [".png", ".tif", ".pgm"])
def test_16_bit_grayscale_is_converted_to_bytes_when_lossless(suffix: str, tmp_path: Path) -> None:
    Image.fromarray(GRAY.astype(np.uint16) * 257).save(tmp_path / f"a{suffix}")
    pixels, notes = read_images([tmp_path / f"a{suffix}"], tmp_path)
    assert pixels[0].tolist() == GRAY.tolist()
    assert (pixels.dtype, notes) == (np.uint8, [])


def test_12_bit_grayscale_in_a_16_bit_file_keeps_its_precision(tmp_path: Path) -> None:
    """Scanners produce 12 bits. The values are rescaled to the range of 8-bit images without rounding."""
    values = GRAY.astype(np.uint16) * 16 + 1
    Image.fromarray(values).save(tmp_path / "a.png")
    pixels, notes = read_images([tmp_path / "a.png"], tmp_path)
    assert (pixels[0] * 257).round().tolist() == values.tolist()
    assert notes == ["16-bit grayscale values were divided by 257, so that white is 255 as in 8-bit images."]


def test_16_bit_color_is_rounded_to_8_bits_with_a_note(tmp_path: Path) -> None:
    """Pillow reads only 8 bits per color channel."""
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in COLOR.astype(np.uint16) * 16)
    parts = {b"IHDR": struct.pack(">IIBBBBB", 3, 2, 16, 2, 0, 0, 0), b"IDAT": zlib.compress(rows), b"IEND": b""}
    chunks = [
        struct.pack(">I", len(x)) + name + x + struct.pack(">I", zlib.crc32(name + x)) for name, x in parts.items()
    ]
    (tmp_path / "a.png").write_bytes(b"\x89PNG\r\n\x1a\n" + b"".join(chunks))
    _, notes = read_images([tmp_path / "a.png"], tmp_path)
    assert notes[0].startswith("16-bit color values were rounded to 8 bits. The brightest pixel is now 15 of 255, ")


def test_32_bit_image_raises_data_error(tmp_path: Path) -> None:
    Image.fromarray(GRAY.astype(np.float32)).save(tmp_path / "a.tif")
    with pytest.raises(
        DataError, match=r"a\.tif has 32-bit pixels, whose value range is unknown\. Save it as an 8-bit"
    ):
        read_one(tmp_path / "a.tif")


@pytest.mark.parametrize("suffix", [".png", ".tif", ".jpg"])
def test_exif_orientation_is_applied(suffix: str, tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6  # rotate clockwise
    large = GRAY.repeat(8, 0).repeat(8, 1)
    Image.fromarray(large).save(tmp_path / f"a{suffix}", exif=exif, **({"quality": 100} if suffix == ".jpg" else {}))
    pixels = read_one(tmp_path / f"a{suffix}").astype(int)
    assert pixels.shape == (24, 16)
    assert np.abs(pixels[::8, ::8] - np.rot90(GRAY, -1)).max() <= 2


def test_grayscale_images_are_converted_to_rgb_if_any_image_is_in_color(tmp_path: Path) -> None:
    Image.fromarray(GRAY).save(tmp_path / "a.png")
    Image.fromarray(COLOR).save(tmp_path / "b.png")
    files = [tmp_path / "a.png", tmp_path / "b.png"]
    pixels, _ = read_images(files, tmp_path)
    assert pixels.tolist() == [np.stack([GRAY] * 3).tolist(), COLOR.transpose(2, 0, 1).tolist()]
    Image.fromarray(GRAY).convert("RGB").save(tmp_path / "b.png")
    assert read_images(files, tmp_path)[0].tolist() == [GRAY.tolist()] * 2


def test_threaded_decoding_preserves_order_and_reports_corrupt_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decode, "count_usable_cores", lambda: 4)
    files = [tmp_path / f"{number:02}.png" for number in range(30)]
    for number, file in enumerate(files):
        Image.new("L", (160, 150), number).save(file)
    pixels, _ = read_images(files, tmp_path)
    assert pixels.shape == (30, 150, 160)
    assert pixels.min(axis=(1, 2)).tolist() == pixels.max(axis=(1, 2)).tolist() == list(range(30))
    files[7].write_bytes(files[7].read_bytes()[:60])
    with pytest.raises(DataError, match=r"07\.png is corrupt \(.*\)\. Save it again or remove it\."):
        read_images(files, tmp_path)


@pytest.mark.parametrize("suffix", [".png", ".jpg", ".gif", ".tif", ".webp"])
def test_truncated_image_raises_data_error(suffix: str, tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    good, path = tmp_path / f"good{suffix}", tmp_path / f"a{suffix}"
    Image.fromarray(rng.integers(0, 256, (40, 40), np.uint8)).save(good)
    for length in (0, 10, good.stat().st_size // 2):
        path.write_bytes(good.read_bytes()[:length])
        with pytest.raises(DataError, match=re.escape(f"{path} is ")) as caught:
            read_images([good, path], tmp_path)
        assert "Save it again or remove it" in str(caught.value)


def test_missing_file_and_out_of_memory_are_not_reported_as_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UsageError, match=r"Cannot read .*gone\.png \(No such file or directory\)"):
        read_one(tmp_path / "gone.png")
    Image.fromarray(GRAY).save(tmp_path / "a.png")

    def out_of_memory(*_: object, **__: object) -> None:
        raise OSError("out of memory error when reading image file")

    monkeypatch.setattr(decode.ImageOps, "exif_transpose", out_of_memory)
    with pytest.raises(MemoryError):
        read_one(tmp_path / "a.png")


def test_oversized_image_is_reported_as_too_large_not_corrupt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Image.fromarray(GRAY).save(tmp_path / "a.png")
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 2)
    with pytest.raises(DataError, match=r"a\.png has too many pixels to load\. Resize it\."):
        read_one(tmp_path / "a.png")


@pytest.mark.processes
def test_mixed_image_sizes_raise_with_a_working_resize_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "my scans"
    (folder / "a").mkdir(parents=True)
    for name, size in (("1.png", (8, 6)), ("2.png", (8, 6)), ("3.jpg", (30, 20))):
        Image.new("L", size, 99).save(folder / "a" / name)
    (folder / "a" / "._1.png").write_bytes(b"of macOS")
    files = sorted(folder.glob("a/[!.]*"))
    with pytest.raises(DataError) as caught:
        read_images(files, folder)
    problem, _, remedy = str(caught.value).partition("Make resized copies with: ")
    assert problem == (
        f"The images in {folder} have different sizes, "
        f"such as {folder}/a/1.png (8 x 6) and {folder}/a/3.jpg (30 x 20). "
    )
    monkeypatch.chdir(folder)
    with pytest.raises(DataError, match=re.escape(f"with: cp -r . '{folder}-8x6' && python -c ")):
        read_images(files, Path())
    subprocess.run(["sh", "-c", remedy.replace("python", sys.executable, 1)], check=True)
    copies = tmp_path / "my scans-8x6"
    assert read_images(sorted(copies.glob("a/[!.]*")), copies)[0].tolist() == np.full((3, 6, 8), 99).tolist()


def test_image_size_check_uses_the_exif_orientation_of_png_files(tmp_path: Path) -> None:
    """A PNG may store its orientation after the pixels, where it is seen only once they are decoded."""
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.fromarray(GRAY).save(tmp_path / "b.png", exif=exif)
    content = (tmp_path / "b.png").read_bytes()
    i, end = content.index(b"eXIf") - 4, content.index(b"IDAT") - 4
    last = content.index(b"IEND") - 4
    (tmp_path / "b.png").write_bytes(content[:i] + content[end:last] + content[i:end] + content[last:])
    Image.fromarray(GRAY).save(tmp_path / "a.png")
    with pytest.raises(DataError, match=r"a\.png \(3 x 2\) and .*b\.png \(2 x 3\)"):
        read_images([tmp_path / "a.png", tmp_path / "b.png"], tmp_path)
