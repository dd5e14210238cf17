"""Discovery of files of token ids, and of their integer type. Only headers and a small sample are read."""

import io
import math
import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np

from anabranch.data.tables.text import translate_read_errors
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice

TokenDtype = Literal["uint8", "uint16", "uint32", "int32", "int64"]
"""The integer type of a file of token ids that does not state it."""

TOKEN_SUFFIXES = (".npy", ".bin")
_LLMC_HEADER_BYTES = 1024
_LLMC_DTYPES = {20240520: "uint16", 20240801: "uint32"}  # by magic number
_MEGATRON_HEADER = struct.Struct("<9sQBQQ")  # magic, version, type, sequences, documents
_MEGATRON_DTYPES = {1: "uint8", 2: "int8", 3: "int16", 4: "int32", 5: "int64", 8: "uint16"}
_OTHER_CONTENT = {
    b"PK\x03\x04": "a zip archive, such as torch.save writes",
    b"\x80\x02\x8a\x0a": "a pickle",
    b"\x80\x04\x95": "a pickle",
    b"\x80\x05\x95": "a pickle",
    b"\x1f\x8b\x08": "compressed with gzip",
    b"\x28\xb5\x2f\xfd": "compressed with zstd",
}
_SAMPLED_FILES, _BLOCKS, _BLOCK_BYTES = 8, 16, 4096
_MAX_LISTED = 3
_SAVE_IDS = "Save the ids as integers with numpy.save."


@dataclass(frozen=True)
class TokenFile:
    """The layout of an array of token ids in a file.

    Attributes:
        path: Path of the file.
        dtype: Type of the ids.
        shape: (tokens,), or (sequences, tokens in each).
        reason: How the type is known, for messages. Empty for a `.npy` file.
        offset: Size of the header in bytes.
        order: "F" if a matrix is stored column by column.
    """

    path: Path
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    reason: str = ""
    offset: int = 0
    order: Literal["C", "F"] = "C"

    def open(self) -> Array:
        """Map the ids into memory, read-only."""
        with translate_read_errors(self.path):
            _check_size(self.path, self.offset + math.prod(self.shape) * self.dtype.itemsize, "it had at the start")
            return np.memmap(self.path, self.dtype, "r", self.offset, self.shape, self.order)


def list_token_files(folder: Path) -> tuple[list[Path], list[Path]]:
    """Return the token files of `folder` in the order of their names: those to train on, and the held-out ones.

    Held-out files have a name such as `val.bin`, or else such as `test.bin`. Other entries are reported as ignored.
    """
    with translate_read_errors(folder):
        entries = sorted(path for path in folder.iterdir() if not path.name.startswith("."))
    files = [path for path in entries if path.suffix.lower() in TOKEN_SUFFIXES and not path.is_dir()]
    if not files:
        raise UsageError(
            f"A language model needs text or token ids, but the folder {folder} has no .npy or .bin file. Pass a text "
            f"file, or a folder with such files, as {flag('data')}."
        )
    validation, test = (
        [path for path in files if words & set(re.split("[^a-z]+", path.stem.lower()))]
        for words in ({"val", "valid", "validation"}, {"test"})
    )
    training = sorted(set(files) - {*validation, *test})
    training, held_out = (training, validation or test) if training else (files, [])
    used = {each for path in (*training, *held_out) for each in (path, path.with_suffix(".idx"))}
    if ignored := [path for path in entries if path not in used]:
        notice(f"Ignoring {list_names(ignored)} in {folder}.")
    return training, held_out


def list_names(paths: Sequence[Path]) -> str:
    """Return the first few file names of `paths`, for a message."""
    more = f" and {len(paths) - _MAX_LISTED:,} more" if len(paths) > _MAX_LISTED else ""
    return ", ".join(path.name for path in paths[:_MAX_LISTED]) + more


def inspect_token_files(paths: Sequence[Path], dtype: TokenDtype | None, vocabulary: int) -> list[TokenFile]:
    """Return the layout of each file. Those that do not state their type have the type `dtype`, or one that is guessed.

    Raises:
        DataError: A file is truncated, or holds something other than integers.
    """
    stated = {path: _read_layout(path, is_typed=dtype is not None) for path in paths}
    for file in stated.values():
        if file and dtype and file.dtype.name != dtype and all(stated.values()):
            raise UsageError(
                f"{file.path} states that it holds {file.dtype.name}. Remove {flag('token_dtype', dtype)}."
            )
    if not (raw := [path for path, file in stated.items() if file is None]):
        return [file for file in stated.values() if file]
    guesses = {path: _guess_dtype(_sample_bytes(path), vocabulary) for path in pick_evenly(raw, _SAMPLED_FILES)}
    evident = {guess[0]: path for path, guess in guesses.items() if guess}
    if dtype:
        chosen, reason = str(dtype), "as --token-dtype says"
        for name, path in evident.items():
            if np.dtype(name).itemsize != np.dtype(dtype).itemsize:
                notice(f"{path} is read as {dtype}, but a sample of it looks like {name}. Check {flag('token_dtype')}.")
    elif len(evident) > 1:
        (first, first_path), (second, second_path), *_ = evident.items()
        raise DataError(
            f"{first_path} looks like {first}, but {second_path} like {second}. Give all files one type, or set it "
            f"with {flag('token_dtype')}."
        )
    else:
        default = "uint16" if vocabulary <= 1 << 16 else "uint32", "the usual type for this vocabulary"
        chosen, reason = next(filter(None, guesses.values()), default)
        reason += "; --token-dtype sets another type"
    return [file or _make_raw_layout(path, chosen, reason) for path, file in stated.items()]


def pick_evenly(items: Sequence[Any], count: int) -> list[Any]:
    """Return up to `count` evenly spaced `items`, with the first and the last."""
    count = min(count, len(items))
    return [items[number * (len(items) - 1) // max(1, count - 1)] for number in range(count)]


def check_token_array(name: object, dtype: np.dtype[Any], shape: tuple[int, ...]) -> None:
    """Raise `DataError` unless an array of this type and shape can hold token ids."""
    if dtype.hasobject:
        raise DataError(f"{name} holds Python objects, which are never unpickled. Join the sequences. {_SAVE_IDS}")
    if dtype.kind not in "iu":
        raise DataError(f"{name} holds {dtype.name} values, but token ids are integers. {_SAVE_IDS}")
    if len(shape) not in (1, 2):
        raise DataError(
            f"{name} has the shape {list(shape)}, but token ids need [tokens] or [sequences, tokens]. Reshape them."
        )


def holds_text(path: Path) -> bool:
    """Return whether a sample of the file is UTF-8 text."""
    return _is_text(_sample_bytes(path))


def _read_layout(path: Path, *, is_typed: bool) -> TokenFile | None:
    """Return the layout that the file's header or index states, or None if it holds nothing but the ids."""
    with translate_read_errors(path), path.open("rb") as file:
        head = file.read(12)
        if head.startswith(np.lib.format.MAGIC_PREFIX):
            file.seek(0)
            return _read_npy_header(path, file)
    if len(head) == 12 and (dtype := _LLMC_DTYPES.get(int.from_bytes(head[:4], "little"))):
        count = int.from_bytes(head[8:], "little")
        _check_size(path, _LLMC_HEADER_BYTES + count * np.dtype(dtype).itemsize, "its llm.c header states")
        return _make_raw_layout(path, dtype, "as the llm.c header says", _LLMC_HEADER_BYTES)
    if layout := _read_megatron_index(path):
        return layout
    if is_typed:
        return None
    remedy = f"If it holds nothing but ids, set their type with {flag('token_dtype')}."
    if content := next((name for magic, name in _OTHER_CONTENT.items() if head.startswith(magic)), None):
        raise DataError(f"{path} seems to be {content}, and cannot be memory-mapped. {_SAVE_IDS} {remedy}")
    if path.suffix.lower() == ".npy":
        raise DataError(f"{path} does not begin with the header of a .npy file. {remedy}")
    return None


def _read_npy_header(path: Path, file: io.BufferedReader) -> TokenFile:
    formats = np.lib.format
    try:
        read = formats.read_array_header_1_0 if formats.read_magic(file) == (1, 0) else formats.read_array_header_2_0
        shape, by_columns, dtype = read(file)
    except Exception as error:  # NumPy parses the header as Python source, which fails in many ways.
        raise DataError(f"The header of {path} is damaged ({error}). Copy or write the file again.") from error
    check_token_array(path, dtype, shape)
    _check_size(path, file.tell() + math.prod(shape) * dtype.itemsize, "its header states")
    shape = (math.prod(shape),) if 1 in shape else shape
    return TokenFile(path, dtype, shape, offset=file.tell(), order="F" if by_columns else "C")


def _read_megatron_index(path: Path) -> TokenFile | None:
    if not (index := path.with_suffix(".idx")).is_file():
        return None
    with translate_read_errors(index), index.open("rb") as file:
        header = file.read(_MEGATRON_HEADER.size)
        if len(header) < _MEGATRON_HEADER.size or not header.startswith(b"MMIDIDX"):
            notice(f"Ignoring {index}, which is not an index of Megatron.")
            return None
        _, _, code, sequences, _ = _MEGATRON_HEADER.unpack(header)
        if (dtype := _MEGATRON_DTYPES.get(code)) is None:
            raise DataError(f"{index} says that {path.name} does not hold integers (type {code}). {_SAVE_IDS}")
        if sequences:  # An int32 length for each sequence is followed by an int64 offset for each.
            _check_size(index, len(header) + 12 * sequences, "its header states")
            file.seek(len(header) + 4 * (sequences - 1))
            length = int.from_bytes(file.read(4), "little")
            file.seek(len(header) + 12 * sequences - 8)
            end = int.from_bytes(file.read(8), "little") + length * np.dtype(dtype).itemsize
            _check_size(path, end, f"{index.name} states")
    return _make_raw_layout(path, dtype, "as Megatron's .idx file says")


def _make_raw_layout(path: Path, name: str, reason: str, offset: int = 0) -> TokenFile:
    dtype = np.dtype(name).newbyteorder("<")
    count, rest = divmod(path.stat().st_size - offset, dtype.itemsize)
    if rest:
        raise DataError(
            f"{path} is read as {name} ({reason}), but ends with {format_count(rest, 'byte')} of an id. It may be "
            "truncated. Copy or write it again."
        )
    return TokenFile(path, dtype, (count,), reason, offset)


def _check_size(path: Path, expected: int, source: str) -> None:
    if (size := path.stat().st_size) < expected:
        raise DataError(
            f"{path} is truncated: it has {size:,} bytes of the {expected:,} that {source}. Copy or write it again."
        )


def _sample_bytes(path: Path) -> bytes:
    """Return evenly spaced blocks of the file. Each begins and ends at a multiple of 8 bytes."""
    with translate_read_errors(path), path.open("rb", buffering=0) as file:
        blocks = []
        for start in pick_evenly(range(0, path.stat().st_size, _BLOCK_BYTES), _BLOCKS):
            file.seek(start)
            blocks.append(file.read(_BLOCK_BYTES))
    sample = b"".join(blocks)
    return sample[: len(sample) // 8 * 8]


def _is_text(sample: bytes) -> bool:
    cut_characters = 6 * _BLOCKS  # Either end of a block can split a character.
    invalid = sample.decode(errors="replace").count("\N{REPLACEMENT CHARACTER}")
    is_valid = invalid <= min(cut_characters, len(sample) // 100)
    return bool(sample) and is_valid and not re.search(rb"[\x00-\x08\x0e-\x1a]", sample)


def _guess_dtype(sample: bytes, vocabulary: int) -> tuple[str, str] | None:
    """Return the type of the ids in `sample` and the evidence for it, or None if there is none.

    The type must not follow from which ids fit the vocabulary, since any file fits as bytes. It follows from the two
    halves of a word: they are distributed alike if they are two ids, but the upper half of one id is small.
    """
    if not any(sample):
        return None
    if _is_text(sample):
        return "uint8", "because a sample is text"
    for name, half, limit in (("int64", "<u4", 1), ("uint32", "<u2", 64)):
        words = np.frombuffer(sample, half).reshape(-1, 2)
        lower, upper = words[words.any(1)].T
        if np.mean((upper < limit) & (upper < lower)) > 0.9:
            return name, f"because a sample has a small number in every {np.dtype(name).itemsize} bytes"
    even, odd = (np.bincount(half, minlength=256) for half in np.frombuffer(sample, np.uint8).reshape(-1, 2).T)
    values = np.count_nonzero(even + odd)
    chi_squared = ((even - odd) ** 2 / np.maximum(even + odd, 1)).sum()
    if chi_squared > values + 6 * math.sqrt(2 * values):
        return "uint16", "because the even and odd bytes of a sample differ"
    if len(sample) >= _BLOCK_BYTES and (vocabulary <= 256 or values < 256):
        return "uint8", "because the even and odd bytes of a sample are alike"
    return None
