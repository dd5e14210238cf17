"""Pictures as files, all of one size, decoded into one array."""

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

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.tensors import Array
from anabranch.errors import AnabranchError, DataError, UsageError
from anabranch.utils.cores import cores
from anabranch.utils.formatting import quoted
from anabranch.utils.global_state import exclusive
from anabranch.utils.status import with_progress

_THREADED_ABOVE = 20_000  # pixels of a picture; of smaller ones most is Python's work, which threads do not share
_ORIENTATION, _SIDEWAYS = 0x0112, range(5, 9)  # how a camera was held, where that exchanges height and width
_GREY = ("1", "L", "La", "LA", "I", "F")
_CHUNK = 1024  # pictures
_PALE = 224  # a drawing whose darkest pixel is no darker than this cannot be seen on paper


class _Head(NamedTuple):
    size: tuple[int, int]  # width, height
    grey: bool
    deep: bool  # greys of 16 bits
    cut: bool  # colours of 16 bits, of which Pillow gives the first 8
    clear: bool  # may have transparent parts


def read_pictures(files: Sequence[Path], folder: Path, *, behavior: Behavior = CURRENT) -> tuple[Array, list[str]]:
    """The pictures in `files`, of which `folder` holds all, and notes: [n, h, w] where all are grey, else [n, 3, h, w].

    They run from 0 to 255, as uint8; with greys of 16 bits, that have values between, as float32. Where a picture is
    transparent it is white, as on paper; or black, where all drawings are white. One that the camera marked as turned
    is turned upright. Of an animation or a document the first picture counts.
    """
    with exclusive(warnings.catch_warnings()):
        warnings.simplefilter("ignore")  # Pillow's, of damage to what is not used here
        heads = [_head(file) for file in with_progress(files, len(files), "looking at pictures")]
        size, channels = heads[0].size, 1 if all(head.grey for head in heads) else 3
        if (other := next((index for index, head in enumerate(heads) if head.size != size), None)) is not None:
            raise _different([head.size for head in heads], files, other, folder)
        exact = any(head.deep for head in heads) and behavior.exact_deep_images
        pixels = np.empty((len(files), channels, size[1], size[0]), np.float32 if exact else np.uint8)

        def decode(index: int, behind: str) -> None:
            found = _decoded(files[index], grey=channels == 1, exact=exact, behind=behind)
            if found.shape[-2:] != pixels.shape[-2:]:  # the mark of the camera came after the picture
                sizes = [size] * len(files)
                sizes[index] = (found.shape[-1], found.shape[-2])
                raise _different(sizes, files, index, folder)
            pixels[index] = found

        def decode_all(behind: str) -> None:
            with ThreadPoolExecutor(cores()) as pool:
                spread = pool.map if size[0] * size[1] > _THREADED_ABOVE else map
                every = spread(partial(decode, behind=behind), range(len(files)))
                for _ in with_progress(every, len(files), "reading pictures"):
                    pass

        notes = []
        decode_all("white")
        if any(head.clear for head in heads) and pixels.min() >= _PALE and behavior.detect_background:
            decode_all("black")
            notes.append("The pictures are white on a transparent background, which is taken for black.")
    if len(files) > 1 and all((chunk == pixels[0]).all() for chunk in _chunks(pixels)):
        notes.append("All pictures are alike: nothing can be learnt from them.")
    if exact and all((chunk == chunk.round()).all() for chunk in _chunks(pixels)):
        pixels = pixels.astype(np.uint8)
    elif exact:
        notes.append("Greys of 16 bits were divided by 257, so that white is 255, as it is in 8 bits.")
    elif any(head.deep for head in heads):
        notes.append(_of_depth("Greys", pixels))
    if any(head.cut for head in heads):
        notes.append(_of_depth("Colours", pixels))
    return (np.ascontiguousarray(pixels[:, 0]) if channels == 1 or _colourless(pixels) else pixels), notes


def _head(file: Path) -> _Head:
    with _opened(file) as image:
        turned = "exif" in image.info and image.getexif().get(_ORIENTATION) in _SIDEWAYS
        width, height = image.size
        deep = image.mode.startswith("I")
        cut = not deep and any("16" in str(tile[3]) for tile in getattr(image, "tile", ()))
        size, grey = (height, width) if turned else (width, height), deep or image.mode in _GREY
        return _Head(size, grey, deep, cut, clear=_is_clear(image))


def _is_clear(image: Image.Image) -> bool:
    return image.mode.endswith(("A", "a")) or "transparency" in image.info


def _decoded(file: Path, *, grey: bool, exact: bool, behind: str) -> Array:
    """[h, w], or [3, h, w] unless `grey`; greys of 16 bits are rounded unless `exact`; `behind` is a colour."""
    with _opened(file) as image:
        ImageOps.exif_transpose(image, in_place=True)
        if image.mode.startswith(("I", "F")):
            values = _sixteen_bits(np.asarray(image), file)
            return values / np.float32(257) if exact else ((values + 128) // 257).astype(np.uint8)  # 65535 is 255 * 257
        if _is_clear(image):
            seen = image.convert("RGBA")
            image = Image.alpha_composite(Image.new("RGBA", seen.size, behind), seen)
        pixels = np.asarray(image.convert("L" if grey else "RGB"))
        return pixels if grey else pixels.transpose(2, 0, 1)


def _sixteen_bits(values: Array, file: Path) -> Array:
    if values.dtype.kind == "f" or values.min() < 0 or values.max() > 0xFFFF:
        raise DataError(f"{file} has pixels of 32 bits, whose range is not known: save it with 8 or 16 bits.")
    return values.astype(np.int32)


@contextmanager
def _opened(file: Path) -> Iterator[Image.Image]:
    """The picture in a file, and the sentence for whatever is wrong with it."""
    try:
        # Not by its path: Pillow would map an uncompressed TIFF into memory, and leave it as the camera was held.
        with file.open("rb") as stream, Image.open(stream) as image:
            yield image
    except (AnabranchError, MemoryError):
        raise
    except UnidentifiedImageError as error:
        raise DataError(f"{file} is no picture, or is damaged: save it again, or take it away.") from error
    except Image.DecompressionBombError as error:
        raise DataError(f"{file} has too many pixels for a data set: make it smaller.") from error
    except Exception as error:  # Pillow meets damage with almost any exception
        if isinstance(error, OSError) and error.errno is not None:
            raise UsageError(f"{file} cannot be read ({error.strerror}): check its permissions.") from error
        if "out of memory" in str(error):  # as Pillow's decoders say it
            raise MemoryError from error
        raise DataError(f"{file} is damaged ({error}): save it again, or take it away.") from error


def _colourless(pixels: Array) -> bool:
    """Whether colours are stored and none is used, as of digits that were saved as JPEG."""
    return all((chunk[:, 1:] == chunk[:, :1]).all() for chunk in _chunks(pixels))


def _chunks(pixels: Array) -> Iterator[Array]:
    return (pixels[at : at + _CHUNK] for at in range(0, len(pixels), _CHUNK))


def _of_depth(what: str, pixels: Array) -> str:
    brightest = int(pixels.max())
    dark = f", of which the brightest is now {brightest} of 255: spread them over all 16 bits first" * (brightest < 64)
    return f"{what} of 16 bits were rounded to 8{dark}."


def _different(sizes: Sequence[tuple[int, int]], files: Sequence[Path], other: int, folder: Path) -> DataError:
    """Of `sizes` those of the first file and of `other` differ. The remedy leaves the user's own files as they are."""
    (width, height), count = Counter(sizes).most_common(1)[0]
    if 2 * count <= len(sizes):
        width, height = 64, 64
    whole = folder.resolve()
    copy = whole.parent / f"{whole.name}-{width}x{height}"
    endings = ", ".join(f'"{suffix}"' for suffix in sorted({file.suffix for file in files}))
    program = (
        "from pathlib import Path; from PIL import Image, ImageOps as O; "
        f"[O.fit(O.exif_transpose(i := Image.open(f)), ({width}, {height})).save(f, i.format) "
        f'for e in [{endings}] for f in Path({json.dumps(str(copy), ensure_ascii=False)}).rglob("[!.]*" + e)]'
    )
    first, second = (f"{files[at]} ({sizes[at][0]} x {sizes[at][1]})" for at in (0, other))
    return DataError(
        f"{folder} has pictures of different sizes, such as {first} and {second}: use copies of one size, made by  "
        f"cp -r {quoted(folder)} {quoted(copy)} && python -c {quoted(program)}"
    )
