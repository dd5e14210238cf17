"""Pictures as files: their pixels come back as a person sees them."""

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
from anabranch.data.legacy.rules import translate_rules
from anabranch.errors import DataError, UsageError

Array = npt.NDArray[Any]
GREY = np.array([[0, 50, 100], [150, 200, 255]], np.uint8)
COLOUR = np.stack([GREY, GREY // 2, 255 - GREY], axis=2)


def read_one(path: Path) -> Array:
    return read_images([path], path.parent)[0][0]


@pytest.mark.parametrize("suffix", sorted(SUFFIXES - {".jpg", ".jpeg", ".webp", ".pbm", ".gif"}))
def test_every_exact_format(suffix: str, tmp_path: Path) -> None:
    Image.fromarray(GREY).save(tmp_path / f"grey{suffix}")
    assert read_one(tmp_path / f"grey{suffix}").tolist() == GREY.tolist()
    if suffix != ".pgm":
        Image.fromarray(COLOUR).save(tmp_path / f"colour{suffix}")
        assert read_one(tmp_path / f"colour{suffix}").tolist() == COLOUR.transpose(2, 0, 1).tolist()


@pytest.mark.parametrize("suffix", [".jpg", ".jpeg", ".webp"])
def test_formats_that_lose_detail(suffix: str, tmp_path: Path) -> None:
    Image.fromarray(np.full((8, 8, 3), [200, 100, 50], np.uint8)).save(tmp_path / f"a{suffix}")
    found = read_one(tmp_path / f"a{suffix}")
    assert found.shape == (3, 8, 8)
    assert np.abs(found.astype(int) - np.array([200, 100, 50]).reshape(3, 1, 1)).max() < 8


def test_palettes_and_two_colours(tmp_path: Path) -> None:
    image = Image.fromarray(np.array([[0, 1], [1, 2]], np.uint8), "P")
    image.putpalette([255, 0, 0, 0, 255, 0, 0, 0, 255])
    for name in ("a.png", "a.gif"):
        image.save(tmp_path / name)
        assert read_one(tmp_path / name).tolist() == [[[255, 0], [0, 0]], [[0, 255], [255, 0]], [[0, 0], [0, 255]]]
    Image.fromarray(GREY > 120).save(tmp_path / "a.pbm")
    assert read_one(tmp_path / "a.pbm").tolist() == [[0, 0, 0], [255, 255, 255]]


def test_transparent_parts_show_white(tmp_path: Path) -> None:
    pixels = np.array([[[10, 20, 30, 255], [10, 20, 30, 0]]], np.uint8)
    Image.fromarray(pixels).save(tmp_path / "a.png")
    assert read_one(tmp_path / "a.png").tolist() == [[[10, 255]], [[20, 255]], [[30, 255]]]
    Image.fromarray(np.array([[[10, 255], [10, 0]]], np.uint8), "LA").save(tmp_path / "b.png")
    assert read_one(tmp_path / "b.png").tolist() == [[10, 255]]
    Image.fromarray(GREY).save(tmp_path / "c.png", transparency=0)
    assert read_one(tmp_path / "c.png").tolist() == [[255, 50, 100], [150, 200, 255]]


def test_white_drawings_without_a_background_lie_on_black(tmp_path: Path) -> None:
    """As icons for dark themes: on white nothing would be seen of them."""
    for name, seen in (("a.png", [0, 255]), ("b.png", [255, 100])):
        Image.fromarray(np.array([[[255, seen[0]], [255, seen[1]]]], np.uint8), "LA").save(tmp_path / name)
    files = [tmp_path / "a.png", tmp_path / "b.png"]
    found, notes = read_images(files, tmp_path)
    assert found.tolist() == [[[0, 255]], [[255, 100]]]
    assert notes == ["The pictures are white on a transparent background, which is taken for black."]
    found, notes = read_images(files, tmp_path, behavior=translate_rules(3))
    assert (found.tolist(), notes) == (
        [[[255, 255]]] * 2,
        ["All pictures are alike: nothing can be learnt from them."],
    )


@pytest.mark.parametrize("suffix", [".png", ".tif", ".pgm"])
def test_greys_of_16_bits(suffix: str, tmp_path: Path) -> None:
    Image.fromarray(GREY.astype(np.uint16) * 257).save(tmp_path / f"a{suffix}")
    found, notes = read_images([tmp_path / f"a{suffix}"], tmp_path)
    assert found[0].tolist() == GREY.tolist()
    assert (found.dtype, notes) == (np.uint8, [])


def test_greys_of_12_bits_in_16(tmp_path: Path) -> None:
    """Scanners use so many: none is lost, and other pictures of 8 bits mean the same."""
    values = GREY.astype(np.uint16) * 16 + 1
    Image.fromarray(values).save(tmp_path / "a.png")
    found, notes = read_images([tmp_path / "a.png"], tmp_path)
    assert (found[0] * 257).round().tolist() == values.tolist()
    assert notes == ["Greys of 16 bits were divided by 257, so that white is 255, as it is in 8 bits."]
    found, notes = read_images([tmp_path / "a.png"], tmp_path, behavior=translate_rules(3))
    assert (found.dtype, found.max()) == (np.uint8, 16)
    dark = "of which the brightest is now 16 of 255: spread them over all 16 bits first."
    assert notes == [f"Greys of 16 bits were rounded to 8, {dark}"]


def test_colours_of_16_bits(tmp_path: Path) -> None:
    """Pillow reads 8 of them."""
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in COLOUR.astype(np.uint16) * 16)
    parts = {b"IHDR": struct.pack(">IIBBBBB", 3, 2, 16, 2, 0, 0, 0), b"IDAT": zlib.compress(rows), b"IEND": b""}
    chunks = [
        struct.pack(">I", len(x)) + name + x + struct.pack(">I", zlib.crc32(name + x)) for name, x in parts.items()
    ]
    (tmp_path / "a.png").write_bytes(b"\x89PNG\r\n\x1a\n" + b"".join(chunks))
    _, notes = read_images([tmp_path / "a.png"], tmp_path)
    assert notes[0].startswith("Colours of 16 bits were rounded to 8, of which the brightest is now 15 of 255: ")


def test_numbers_without_a_range(tmp_path: Path) -> None:
    Image.fromarray(GREY.astype(np.float32)).save(tmp_path / "a.tif")
    with pytest.raises(DataError, match=r"a\.tif has pixels of 32 bits, whose range is not known: save it with 8 or"):
        read_one(tmp_path / "a.tif")


@pytest.mark.parametrize("suffix", [".png", ".tif", ".jpg"])
def test_what_a_camera_says_of_its_orientation(suffix: str, tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6  # to be turned clockwise
    large = GREY.repeat(8, 0).repeat(8, 1)
    Image.fromarray(large).save(tmp_path / f"a{suffix}", exif=exif, **({"quality": 100} if suffix == ".jpg" else {}))
    found = read_one(tmp_path / f"a{suffix}").astype(int)
    assert found.shape == (24, 16)
    assert np.abs(found[::8, ::8] - np.rot90(GREY, -1)).max() <= 2


def test_one_coloured_picture_makes_all_have_channels(tmp_path: Path) -> None:
    Image.fromarray(GREY).save(tmp_path / "a.png")
    Image.fromarray(COLOUR).save(tmp_path / "b.png")
    files = [tmp_path / "a.png", tmp_path / "b.png"]
    found, _ = read_images(files, tmp_path)
    assert found.tolist() == [np.stack([GREY] * 3).tolist(), COLOUR.transpose(2, 0, 1).tolist()]
    Image.fromarray(GREY).convert("RGB").save(tmp_path / "b.png")
    assert read_images(files, tmp_path)[0].tolist() == [GREY.tolist()] * 2


def test_large_pictures_are_decoded_by_threads_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decode, "count_usable_cores", lambda: 4)
    files = [tmp_path / f"{number:02}.png" for number in range(30)]
    for number, file in enumerate(files):
        Image.new("L", (160, 150), number).save(file)
    found, _ = read_images(files, tmp_path)
    assert found.shape == (30, 150, 160)
    assert found.min(axis=(1, 2)).tolist() == found.max(axis=(1, 2)).tolist() == list(range(30))
    files[7].write_bytes(files[7].read_bytes()[:60])
    with pytest.raises(DataError, match=r"07\.png is damaged \(.*\): save it again, or take it away\."):
        read_images(files, tmp_path)


@pytest.mark.parametrize("suffix", [".png", ".jpg", ".gif", ".tif", ".webp"])
def test_damaged_pictures(suffix: str, tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    good, path = tmp_path / f"good{suffix}", tmp_path / f"a{suffix}"
    Image.fromarray(rng.integers(0, 256, (40, 40), np.uint8)).save(good)
    for length in (0, 10, good.stat().st_size // 2):
        path.write_bytes(good.read_bytes()[:length])
        with pytest.raises(DataError, match=re.escape(f"{path} is ")) as caught:
            read_images([good, path], tmp_path)
        assert "take it away" in str(caught.value)


def test_no_permission_and_too_little_memory_are_no_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UsageError, match=r"gone\.png cannot be read \(No such file or directory\)"):
        read_one(tmp_path / "gone.png")
    Image.fromarray(GREY).save(tmp_path / "a.png")

    def short(*_: object, **__: object) -> None:
        raise OSError("out of memory error when reading image file")

    monkeypatch.setattr(decode.ImageOps, "exif_transpose", short)
    with pytest.raises(MemoryError):
        read_one(tmp_path / "a.png")


def test_a_huge_picture_is_not_damaged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Image.fromarray(GREY).save(tmp_path / "a.png")
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 2)
    with pytest.raises(DataError, match=r"a\.png has too many pixels for a data set: make it smaller\."):
        read_one(tmp_path / "a.png")


@pytest.mark.processes
def test_different_sizes_and_the_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "my scans"
    (folder / "a").mkdir(parents=True)
    for name, size in (("1.png", (8, 6)), ("2.png", (8, 6)), ("3.jpg", (30, 20))):
        Image.new("L", size, 99).save(folder / "a" / name)
    (folder / "a" / "._1.png").write_bytes(b"of macOS")
    files = sorted(folder.glob("a/[!.]*"))
    with pytest.raises(DataError) as caught:
        read_images(files, folder)
    said, _, remedy = str(caught.value).partition("made by  ")
    assert said == (
        f"{folder} has pictures of different sizes, such as {folder}/a/1.png (8 x 6) and {folder}/a/3.jpg (30 x 20): "
        "use copies of one size, "
    )
    monkeypatch.chdir(folder)
    with pytest.raises(DataError, match=re.escape(f"made by  cp -r . '{folder}-8x6' && python -c ")):
        read_images(files, Path())
    subprocess.run(["sh", "-c", remedy.replace("python", sys.executable, 1)], check=True)
    copies = tmp_path / "my scans-8x6"
    assert read_images(sorted(copies.glob("a/[!.]*")), copies)[0].tolist() == np.full((3, 6, 8), 99).tolist()


def test_a_late_mark_of_the_camera(tmp_path: Path) -> None:
    """PNG may tell the orientation behind the pixels, where it is seen once these are decoded."""
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.fromarray(GREY).save(tmp_path / "b.png", exif=exif)
    content = (tmp_path / "b.png").read_bytes()
    at, end = content.index(b"eXIf") - 4, content.index(b"IDAT") - 4
    last = content.index(b"IEND") - 4
    (tmp_path / "b.png").write_bytes(content[:at] + content[end:last] + content[at:end] + content[last:])
    Image.fromarray(GREY).save(tmp_path / "a.png")
    with pytest.raises(DataError, match=r"a\.png \(3 x 2\) and .*b\.png \(2 x 3\)"):
        read_images([tmp_path / "a.png", tmp_path / "b.png"], tmp_path)
