"""The layout and the integer type of files of token ids. Only headers and a small sample are read."""

import io
import math
import re
import struct
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np

from anabranch.data.formats.token_samples import (
    FULL_SAMPLE,
    QUICK_SAMPLE,
    guess_dtype,
    is_index,
    is_mask,
    measure_zero_runs,
    pick_evenly,
    sample_array,
    sample_bytes,
)
from anabranch.data.formats.token_tables import IDS, PADDING, TABLE_SUFFIXES, cache_ids, list_token_columns
from anabranch.data.tables.text import translate_read_errors
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag, spell_options
from anabranch.utils.formatting import format_count, format_name_list
from anabranch.utils.notices import notice
from anabranch.utils.status import with_progress

TokenDtype = Literal["uint8", "uint16", "uint32", "int32", "int64"]
"""The integer type of a file of token ids that does not state it."""

Guesses = dict[Path, tuple[str, str]]
"""The type of each file whose sample shows one, and the evidence for it."""

RAW_SUFFIXES = (".bin", ".ds")
TOKEN_SUFFIXES = (".npy", *RAW_SUFFIXES, *TABLE_SUFFIXES)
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
_DATATROVE_DTYPES = {2: "uint16", 4: "uint32"}  # by size
_FULLY_SAMPLED_FILES = 8
_MAX_LISTED = 6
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
        copy: The file that is read instead, if the ids in `path` cannot be memory-mapped.
    """

    path: Path
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    reason: str = ""
    offset: int = 0
    order: Literal["C", "F"] = "C"
    copy: Path | None = None

    def open(self) -> Array:
        """Map the ids into memory, read-only."""
        path = self.copy or self.path
        with translate_read_errors(path):
            _check_size(path, self.offset + math.prod(self.shape) * self.dtype.itemsize, "it had at the start")
            return np.memmap(path, self.dtype, "r", self.offset, self.shape, self.order)

    def sample(self, blocks: int = FULL_SAMPLE) -> Array:
        """Return evenly spaced blocks of the ids."""
        return np.frombuffer(sample_bytes(self.copy or self.path, blocks, self.offset), self.dtype)


def inspect_token_files(paths: Sequence[Path], dtype: TokenDtype | None, vocabulary: int) -> list[TokenFile]:
    """Return the layout of each file. Those that do not state their type have the type `dtype`, or one that is guessed.

    Raises:
        DataError: A file is truncated, or holds something other than integers, or the files differ in type.
    """
    tables = [path for path in paths if path.suffix.lower() in TABLE_SUFFIXES]
    copies = dict(zip(tables, _copy_tables(tables, vocabulary), strict=True))
    stated = {path: copies.get(path) or _read_layout(path, is_typed=dtype is not None) for path in paths}
    if not (raw := [path for path, file in stated.items() if file is None]):
        for file in (file for file in stated.values() if file and dtype and file.dtype.name != dtype):
            content = "the type of its ids" if file.copy else f"that it holds {file.dtype.name}"
            raise UsageError(f"{file.path} states {content}. Remove {flag('token_dtype', dtype)}.")
        return [file for file in stated.values() if file]
    guesses = _guess_all(raw, vocabulary)
    chosen, reason = _confirm_dtype(dtype, guesses) if dtype else _choose_dtype(guesses, vocabulary)
    return [file or _make_raw_layout(path, chosen, reason) for path, file in stated.items()]


def _guess_all(paths: Sequence[Path], vocabulary: int) -> Guesses:
    guesses: Guesses = {}
    confirmed = set[str]()
    picked = set(pick_evenly(paths, _FULLY_SAMPLED_FILES))
    for path in paths:
        guess = None if path in picked else guess_dtype(sample_bytes(path, QUICK_SAMPLE), vocabulary)
        if path in picked or (guess and guess[0] not in confirmed):
            guess = guess_dtype(sample_bytes(path), vocabulary)
        if guess:
            guesses[path] = guess
            confirmed.add(guess[0])
    if guesses:
        return guesses
    largest = max(paths, key=lambda path: path.stat().st_size)
    guess = guess_dtype(sample_bytes(largest), vocabulary, trusts_few_ids=True)
    return {largest: guess} if guess else {}


def _confirm_dtype(dtype: TokenDtype, guesses: Guesses) -> tuple[str, str]:
    for name, paths in _group_by_dtype(guesses):
        if np.dtype(name).itemsize != np.dtype(dtype).itemsize:
            notice(
                f"{_list_paths(paths)} is read as {dtype}, but a sample of it looks like {name}. Check "
                f"{flag('token_dtype')}."
            )
    return str(dtype), spell_options(f"as {flag('token_dtype')} says")


def _choose_dtype(guesses: Guesses, vocabulary: int) -> tuple[str, str]:
    if len(groups := _group_by_dtype(guesses)) > 1:
        (most_common, its_paths), *others = groups
        exceptions = ", and ".join(f"{_list_paths(paths)} like {name}" for name, paths in others)
        raise DataError(
            f"{its_paths[0]} looks like {most_common}, but {exceptions}. Give all files one type, or set it with "
            f"{flag('token_dtype')}."
        )
    name, reason = next(iter(guesses.values()), (_get_usual_dtype(vocabulary), "the usual type for this vocabulary"))
    return name, spell_options(f"{reason}; {flag('token_dtype')} sets another type")


def _group_by_dtype(guesses: Guesses) -> list[tuple[str, list[Path]]]:
    """Return each guessed type with its files, the most frequent first."""
    groups = defaultdict[str, list[Path]](list)
    for path, (name, _) in guesses.items():
        groups[name].append(path)
    return sorted(groups.items(), key=lambda group: -len(group[1]))


def _get_usual_dtype(vocabulary: int) -> str:
    return "uint16" if vocabulary <= 1 << 16 else "uint32"


def _list_paths(paths: Sequence[Path]) -> str:
    return format_name_list([str(path) for path in paths], _MAX_LISTED)


def _copy_tables(paths: Sequence[Path], vocabulary: int) -> list[TokenFile]:
    """Return the layouts of plain copies of the ids in Parquet or Arrow files."""
    if not paths:
        return []
    dtype, files, unused = np.dtype(_get_usual_dtype(vocabulary)).newbyteorder("<"), [], set[str]()
    for path in with_progress(paths, len(paths), "Reading tables"):
        copy, columns = cache_ids(path, dtype), list_token_columns(path)
        reason = f"from the column {IDS}" + (f", without the padding in {PADDING}" if PADDING in columns else "")
        files.append(TokenFile(path, dtype, (copy.stat().st_size // dtype.itemsize,), reason, copy=copy))
        unused |= set(columns) - {IDS, PADDING}
    if unused:
        notice(f"Ignoring {format_name_list(sorted(unused))} in {_list_paths(paths)}. The loss covers all of {IDS}.")
    return files


def states_its_type(path: Path) -> bool:
    """Return whether the file has a header or an index, and so certainly holds token ids."""
    return _read_layout(path, is_typed=True) is not None


def list_companions(path: Path) -> list[Path]:
    """Return the paths of the files that may state the type of the ids in `path`."""
    if path.suffix.lower() == ".ds":
        return [path.with_name(f"{path.name}.metadata"), path.with_name(f"{path.name}.index")]
    return [path.with_suffix(".idx")]


def holds_side_data(path: Path) -> bool:
    """Return whether a sample of the file looks like a mask or an index, and not like token ids."""
    if path.suffix.lower() in TABLE_SUFFIXES:
        return False
    with translate_read_errors(path), path.open("rb") as file:
        is_npy = file.read(len(np.lib.format.MAGIC_PREFIX)) == np.lib.format.MAGIC_PREFIX
        file.seek(0)
        stated = _read_npy_header(path, file) if is_npy else None
    if stated and stated.dtype.kind not in "iubf":
        return False
    dtypes = [stated.dtype] if stated else [np.dtype(name) for name in ("u1", "<u2", "<u4", "<u8")]

    def looks_so(blocks: int) -> bool:
        sample = sample_bytes(path, blocks, stated.offset if stated else 0)
        views = [np.frombuffer(sample, dtype, len(sample) // dtype.itemsize) for dtype in dtypes]
        # Bytes of 0 and 1 are a mask of any type, and a mask of wider integers has no other bytes.
        return is_mask(views[0]) or any(map(is_index, views))

    return looks_so(QUICK_SAMPLE) and looks_so(FULL_SAMPLE)


def check_is_written(name: str, parts: Sequence[TokenFile | Array]) -> None:
    """Issue a notice if a sample of `parts` has long runs of zeros. Messages call an array `name`."""
    shares = {}
    for part in parts:
        if not isinstance(part, TokenFile):
            shares[name] = measure_zero_runs(sample_array(part))
        elif len(parts) <= _FULLY_SAMPLED_FILES or measure_zero_runs(part.sample(QUICK_SAMPLE)):
            shares[str(part.path)] = measure_zero_runs(part.sample())
    if names := [f"{path} (about {share:.0%})" for path, share in shares.items() if share]:
        notice(
            f"There are long runs of zeros in {format_name_list(names, _MAX_LISTED)}. They are trained and evaluated "
            "on like other ids. If they are padding, or the file was not written to its end, remove them."
        )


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


def _read_layout(path: Path, *, is_typed: bool) -> TokenFile | None:
    """Return the layout that the file's header or index states, or None if it holds nothing but the ids."""
    with translate_read_errors(path), path.open("rb") as file:
        head = file.read(12)
        if head.startswith(np.lib.format.MAGIC_PREFIX):
            file.seek(0)
            stated = _read_npy_header(path, file)
            check_token_array(path, stated.dtype, stated.shape)
            _check_size(path, stated.offset + math.prod(stated.shape) * stated.dtype.itemsize, "its header states")
            return stated
    if len(head) == 12 and (dtype := _LLMC_DTYPES.get(int.from_bytes(head[:4], "little"))):
        count = int.from_bytes(head[8:], "little")
        _check_size(path, _LLMC_HEADER_BYTES + count * np.dtype(dtype).itemsize, "its llm.c header states")
        return _make_raw_layout(path, dtype, "as the llm.c header says", _LLMC_HEADER_BYTES)
    if layout := _read_datatrove_files(path) if path.suffix.lower() == ".ds" else _read_megatron_index(path):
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
    shape = (math.prod(shape),) if len(shape) == 2 and 1 in shape else shape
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


def _read_datatrove_files(path: Path) -> TokenFile | None:
    metadata, index = list_companions(path)
    if metadata.is_file():  # Its lines are "TOKENIZER|BYTES PER ID" and the number of ids.
        with translate_read_errors(metadata), metadata.open("rb") as file:
            match = re.match(rb".*\|([24])\s*\n([0-9]{1,18})\b", file.read(1 << 12))
        if match:
            _check_size(path, int(match[1]) * int(match[2]), f"{metadata.name} states")
            return _make_raw_layout(path, _DATATROVE_DTYPES[int(match[1])], "as datatrove's metadata say")
    if index.is_file() and index.stat().st_size >= 8:  # It has the end of each document as a uint64.
        with translate_read_errors(index), index.open("rb") as file:
            file.seek(-8, io.SEEK_END)
            count = int.from_bytes(file.read(), "little")
        for size, dtype in _DATATROVE_DTYPES.items():
            if count * size == path.stat().st_size:
                return _make_raw_layout(path, dtype, "as datatrove's index says")
        notice(f"Ignoring {index}, which does not match the size of {path.name}. That file may be truncated.")
    return None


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
