"""Decoding of equally sized image files into one array."""

import json
import warnings
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image, ImageOps, UnidentifiedImageError

from anabranch.data.tensors import Array
from anabranch.errors import AnabranchError, DataError, UsageError
from anabranch.utils.cores import count_usable_cores
from anabranch.utils.formatting import shell_quote
from anabranch.utils.global_state import exclusive
from anabranch.utils.status import with_progress

_MIN_PIXELS_FOR_THREADS = 20_000  # Pixels per image. For smaller images, Python code dominates and threads do not help.
_ORIENTATION, _SIDEWAYS = 0x0112, range(5, 9)  # The EXIF orientation tag, and its values that swap height and width.
_GRAY_MODES = ("1", "L", "La", "LA", "I", "F")
_CHUNK = 1024  # Number of images compared at a time.
_NEAR_WHITE = 224  # An image with no pixel darker than this is practically invisible on a white background.


class _ImageHeader(NamedTuple):
    size: tuple[int, int]  # width, height
    gray: bool
    gray16: bool  # 16-bit grayscale
    color16: bool  # 16-bit color, of which Pillow returns only the high 8 bits
    transparent: bool  # may have transparent pixels


def read_images(files: Sequence[Path], folder: Path) -> tuple[Array, list[str]]:
    """Decode the image `files` in `folder` into one array, and return it with notes for the user.

    The shape is [n, h, w] if all images are grayscale, and [n, 3, h, w] otherwise. Values range from 0 to 255 and are
    uint8, or float32 if 16-bit grayscale images need fractional values. Transparent pixels become white, or black if
    all images would otherwise be blank. EXIF orientation is applied. Only the first frame or page of a file is used.
    """
    with exclusive(warnings.catch_warnings()):
        warnings.simplefilter("ignore")  # Pillow warns about corrupt metadata that is not used here.
        headers = [_read_header(file) for file in with_progress(files, len(files), "scanning images")]
        size, channels = headers[0].size, 1 if all(header.gray for header in headers) else 3
        if (other := next((index for index, header in enumerate(headers) if header.size != size), None)) is not None:
            raise _size_mismatch_error([header.size for header in headers], files, other, folder)
        exact = any(header.gray16 for header in headers)
        pixels = np.empty((len(files), channels, size[1], size[0]), np.float32 if exact else np.uint8)

        def decode(index: int, background: str) -> None:
            image = _decode_image(files[index], gray=channels == 1, exact=exact, background=background)
            if image.shape[-2:] != pixels.shape[-2:]:  # The EXIF orientation was stored after the pixel data.
                sizes = [size] * len(files)
                sizes[index] = (image.shape[-1], image.shape[-2])
                raise _size_mismatch_error(sizes, files, index, folder)
            pixels[index] = image

        def decode_all(background: str) -> None:
            with ThreadPoolExecutor(count_usable_cores()) as pool:
                map_fn = pool.map if size[0] * size[1] > _MIN_PIXELS_FOR_THREADS else map
                results = map_fn(partial(decode, background=background), range(len(files)))
                for _ in with_progress(results, len(files), "reading images"):
                    pass

        notes = []
        decode_all("white")
        if any(header.transparent for header in headers) and pixels.min() >= _NEAR_WHITE:
            decode_all("black")
            notes.append("The images are white on a transparent background. Using black as the background.")
    if len(files) > 1 and all((chunk == pixels[0]).all() for chunk in _chunks(pixels)):
        notes.append("All images are identical, so a model cannot learn anything from them.")
    if exact and all((chunk == chunk.round()).all() for chunk in _chunks(pixels)):
        pixels = pixels.astype(np.uint8)
    elif exact:
        notes.append("16-bit grayscale values were divided by 257, so that white is 255 as in 8-bit images.")
    if any(header.color16 for header in headers):
        notes.append(_describe_rounding(pixels))
    return (np.ascontiguousarray(pixels[:, 0]) if channels == 1 or _is_grayscale(pixels) else pixels), notes


def _read_header(file: Path) -> _ImageHeader:
    with _open_image(file) as image:
        is_sideways = "exif" in image.info and image.getexif().get(_ORIENTATION) in _SIDEWAYS
        width, height = image.size
        gray16 = image.mode.startswith("I")
        color16 = not gray16 and any("16" in str(tile[3]) for tile in getattr(image, "tile", ()))
        size, gray = (height, width) if is_sideways else (width, height), gray16 or image.mode in _GRAY_MODES
        return _ImageHeader(size, gray, gray16, color16, transparent=_has_transparency(image))


def _has_transparency(image: Image.Image) -> bool:
    return image.mode.endswith(("A", "a")) or "transparency" in image.info


def _decode_image(file: Path, *, gray: bool, exact: bool, background: str) -> Array:
    """Decode one image file to an array of shape [h, w] if `gray`, or [3, h, w] otherwise.

    Transparent pixels are filled with `background`.

    16-bit grayscale values are scaled to [0, 255], and rounded unless `exact` is set.
    """
    with _open_image(file) as image:
        ImageOps.exif_transpose(image, in_place=True)
        if image.mode.startswith(("I", "F")):
            values = _check_16_bit(np.asarray(image), file)
            return values / np.float32(257) if exact else ((values + 128) // 257).astype(np.uint8)  # 65535 is 255 * 257
        if _has_transparency(image):
            rgba = image.convert("RGBA")
            image = Image.alpha_composite(Image.new("RGBA", rgba.size, background), rgba)
        pixels = np.asarray(image.convert("L" if gray else "RGB"))
        return pixels if gray else pixels.transpose(2, 0, 1)


def _check_16_bit(values: Array, file: Path) -> Array:
    if values.dtype.kind == "f" or values.min() < 0 or values.max() > 0xFFFF:
        raise DataError(f"{file} has 32-bit pixels, whose value range is unknown. Save it as an 8-bit or 16-bit image.")
    return values.astype(np.int32)


@contextmanager
def _open_image(file: Path) -> Iterator[Image.Image]:
    """Open an image with Pillow, and convert its exceptions to user-facing errors."""
    try:
        # Given a path, Pillow would memory-map an uncompressed TIFF and ignore its orientation, so pass a stream.
        with file.open("rb") as stream, Image.open(stream) as image:
            yield image
    except (AnabranchError, MemoryError):
        raise
    except UnidentifiedImageError as error:
        raise DataError(f"{file} is not a valid image. Save it again or remove it.") from error
    except Image.DecompressionBombError as error:
        raise DataError(f"Image {file} has too many pixels to load. Resize it.") from error
    except Exception as error:  # Pillow raises almost any exception on a corrupt file.
        if isinstance(error, OSError) and error.errno is not None:
            raise UsageError(f"Cannot read {file} ({error.strerror}). Check its permissions.") from error
        if "out of memory" in str(error):  # This is how Pillow's decoders report it.
            raise MemoryError from error
        raise DataError(f"Image {file} is corrupt ({error}). Save it again or remove it.") from error


def _is_grayscale(pixels: Array) -> bool:
    """Return whether all color channels are equal, as in grayscale images that were saved as RGB."""
    return all((chunk[:, 1:] == chunk[:, :1]).all() for chunk in _chunks(pixels))


def _chunks(pixels: Array) -> Iterator[Array]:
    return (pixels[start : start + _CHUNK] for start in range(0, len(pixels), _CHUNK))


def _describe_rounding(pixels: Array) -> str:
    brightest = int(pixels.max())
    hint = (
        f". The brightest pixel is now {brightest} of 255, so rescale to the full 16-bit range first"
        if brightest < 64
        else ""
    )
    return f"16-bit color values were rounded to 8 bits{hint}."


def _size_mismatch_error(
    sizes: Sequence[tuple[int, int]], files: Sequence[Path], other: int, folder: Path
) -> DataError:
    """Build the error that reports images of different sizes.

    Its message includes a shell command that makes resized copies.

    `other` is the index of an image whose size differs from that of the first image.
    """
    (width, height), count = Counter(sizes).most_common(1)[0]
    if 2 * count <= len(sizes):
        width, height = 64, 64
    resolved = folder.resolve()
    copy = resolved.parent / f"{resolved.name}-{width}x{height}"
    suffixes = ", ".join(f'"{suffix}"' for suffix in sorted({file.suffix for file in files}))
    script = (
        "from pathlib import Path; from PIL import Image, ImageOps as O; "
        f"[O.fit(O.exif_transpose(i := Image.open(f)), ({width}, {height})).save(f, i.format) "
        f'for e in [{suffixes}] for f in Path({json.dumps(str(copy), ensure_ascii=False)}).rglob("[!.]*" + e)]'
    )
    first, second = (f"{files[index]} ({sizes[index][0]} x {sizes[index][1]})" for index in (0, other))
    return DataError(
        f"The images in {folder} have different sizes, such as {first} and {second}. Make resized copies with: "
        f"cp -r {shell_quote(folder)} {shell_quote(copy)} && python -c {shell_quote(script)}"
    )
