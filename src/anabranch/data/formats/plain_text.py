"""Reading of text files for language models, as consecutive windows of tokens."""

import codecs
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.formats.catalogue import (
    DEFAULT_DATASET,
    FORMATS,
    TEXT_SUFFIXES,
    format_suffix,
)
from anabranch.data.formats.json_text import JSON_SUFFIXES, extract_documents, starts_like_json
from anabranch.data.tables.text import open_decompressed, translate_read_errors
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.decoding import detect_encoding
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice

DOCUMENT_SEPARATOR = "\n\n"  # For a tokenizer that has no token to end a text.
_ARCHIVE_SUFFIXES = (".zst", ".zstd", ".lz4", ".7z", ".tgz", ".tar")  # These are not decompressed.
_SAMPLE_BYTES = 1 << 16
_CONTROL = re.compile(rb"[\x00-\x08\x0e-\x19\x1c-\x1f]")  # Without whitespace, escape and the end-of-file mark of DOS.
_CHUNK_CHARACTERS = 1 << 20  # Tokenizers need about a hundred times the memory of their input.


class Tokenizer(Protocol):
    """Conversion between text and token ids."""

    @property
    def unit(self) -> str:
        """The word for one token in messages: "byte" or "token"."""
        ...

    def encode(self, content: bytes, name: str) -> Tensor:
        """Return the int64 tokens [n] of `content`, which messages call `name`."""
        ...

    def encode_documents(self, documents: Sequence[str], name: str) -> Tensor:
        """Return the int64 tokens [n] of `documents`, with a separator after each."""
        ...

    def find_start_tokens(self) -> tuple[int, ...]:
        """Return the tokens that the model expects before every text. `encode` does not add them."""
        ...

    def decode(self, tokens: list[int]) -> str:
        """Return the text of `tokens`."""
        ...


class ByteTokenizer:
    """A tokenizer whose tokens are the 256 byte values."""

    unit = "byte"

    def encode(self, content: bytes, name: str) -> Tensor:
        try:
            content.decode()
        except UnicodeDecodeError as error:
            notice(f"{name} is not UTF-8 (at byte {error.start:,}). The model gets its bytes as they are.")
        return torch.from_numpy(np.frombuffer(content, np.uint8).astype(np.int64))

    def encode_documents(self, documents: Sequence[str], name: str) -> Tensor:
        return self.encode(DOCUMENT_SEPARATOR.join([*documents, ""]).encode(), name)

    def find_start_tokens(self) -> tuple[int, ...]:
        return ()

    def decode(self, tokens: list[int]) -> str:
        return bytes(tokens).decode(errors="replace")


def _decode(content: bytes, name: str, reader: str) -> str:
    try:
        return content.decode().removeprefix("\N{BYTE ORDER MARK}")
    except UnicodeDecodeError as error:
        raise DataError(
            f"{name} is not UTF-8 (at byte {error.start:,}), which {reader} requires. "
            "Save it as UTF-8, or convert it with: iconv -f ENCODING -t utf-8"
        ) from error


def iter_text_chunks(content: bytes, name: str) -> Iterator[str]:
    """Decode the UTF-8 `content` of the file `name`, and yield it in chunks that end with a line."""
    text = _decode(content, name, "the model's tokenizer")
    start = 0
    while start < len(text):
        stop = text.find("\n", start + _CHUNK_CHARACTERS) + 1 or len(text)
        yield text[start:stop]
        start = stop


@dataclass(frozen=True)
class Text:
    """The tokens of a text file.

    Attributes:
        tokens: The int64 tokens [n].
        source: How the text was obtained, such as "200 records, field 'text'". Empty if it is the file's bytes.
    """

    tokens: Tensor
    source: str = ""


def read_text(
    name: str,
    tokenizer: Tokenizer,
    field: str | None = None,
    *,
    raw: bool = False,
    takes_binary: bool = True,
    keeps_mark: bool = False,
) -> Text:
    """Read the file at the path `name`, which holds plain text or JSON records, and may be compressed.

    Args:
        name: Path of the file.
        tokenizer: The model's tokenizer.
        field: Field of the JSON records that holds the text. Default: detected.
        raw: Whether to take JSON and UTF-16 as they are.
        takes_binary: Whether the model also reads a binary file, as bytes.
        keeps_mark: Whether to keep a byte-order mark, which only a tokenizer of bytes would read.
    """
    content, suffix = _read_file(name)
    if not keeps_mark:
        content = content.removeprefix(codecs.BOM_UTF8)
    if raw:
        return Text(tokenizer.encode(content, name))
    sources = []
    codec = detect_encoding(content, _SAMPLE_BYTES)
    is_wide = codec and codec.startswith(("utf-16", "utf-32"))
    # Token ids of two or four bytes can be valid there too, but the smallest ones are control characters.
    if codec and is_wide and not _CONTROL.search(content[:_SAMPLE_BYTES].decode(codec, "ignore").encode()):
        sources.append(codec[:6].upper())
        try:
            content = content.decode(codec).encode()
        except UnicodeDecodeError as error:
            raise DataError(
                f"{name} begins as {sources[0]}, but is invalid at byte {error.start:,}. Save it again as UTF-8."
            ) from error
    if suffix in JSON_SUFFIXES or starts_like_json(content):
        try:
            documents, field = extract_documents(_decode(content, name, "JSON"), name, field)
        except DataError as error:
            if suffix in JSON_SUFFIXES or field is not None:
                raise
            notice(f"{name} looks like JSON, but is read as plain text, with its braces and keys. {error.marked}")
        else:
            sources.append(format_count(len(documents), "JSON record") + (f", field '{field}'" if field else ""))
            return Text(tokenizer.encode_documents(documents, name), ", ".join(sources))
    if _is_binary(content):
        remedy = f"If it holds token ids, rename it to end in .bin, or set their type with {flag('token_dtype')}."
        if not takes_binary:
            raise DataError(f"{name} is a binary file, but the model needs text or token ids. {remedy}")
        if suffix != ".bin":
            notice(f"{name} is a binary file, and is read as bytes. {remedy}")
    return Text(tokenizer.encode(content, name), ", ".join(sources))


def _is_binary(content: bytes) -> bool:
    """Return whether the start of `content` has more control characters than a text has."""
    sample = content[:_SAMPLE_BYTES]
    is_utf8 = "\N{REPLACEMENT CHARACTER}" not in sample.decode(errors="replace")[:-1]
    allowed = 0.1 if is_utf8 else 0.02  # Zeros may separate the documents of a text.
    return len(_CONTROL.findall(sample)) > max(4, allowed * len(sample))


def looks_like_prose(sample: bytes) -> bool:
    """Return whether `sample` consists mostly of words, unlike a table of numbers or a binary file."""
    text = sample.decode(detect_encoding(sample) or "utf-8", errors="replace")
    visible = "".join(text.split())
    has_columns = text.count("\t") >= text.count("\n") > 0
    return len(visible) >= 200 and not has_columns and sum(map(str.isalpha, visible)) > 0.6 * len(visible)


def find_text_file(name: str) -> Path:
    """Return the path of a language model's file `name`, or raise `UsageError` if there is none."""
    try:
        path = Path(name).expanduser()
        if not path.is_file():
            if name == DEFAULT_DATASET:
                raise UsageError(
                    f"A language model needs text, but DATA is missing. Pass a text file as {flag('data')}."
                )
            problem = "is not a file" if path.exists() else "is not an existing file"
            raise UsageError(f"A language model needs text, but {name} {problem}. Pass a text file as {flag('data')}.")
    except (OSError, RuntimeError) as error:  # `expanduser` raises RuntimeError for an unknown user.
        raise UsageError(f"Cannot read {name} ({error}). Pass a readable text file.") from error
    return path


def _read_file(name: str) -> tuple[bytes, str]:
    """Return the decompressed content of the file `name`, and the suffix of its format."""
    path = find_text_file(name)
    if (suffix := format_suffix(path)) in (*_ARCHIVE_SUFFIXES, *FORMATS) and suffix not in TEXT_SUFFIXES:
        remedy = "Decompress it first" if suffix in _ARCHIVE_SUFFIXES else "Save its text as a .txt or .jsonl file"
        raise UsageError(f"A language model needs plain text, but {name} is a {suffix} file. {remedy}.")
    with translate_read_errors(path), open_decompressed(path) as file:
        content = file.read()
    if not content:
        raise DataError(f"{name} is empty. Pass a file that contains text.")
    return content, suffix


def make_windows(tokens: Tensor, context: int, start: Sequence[int] = ()) -> Examples:
    """Cut `tokens` [n] into windows of `context` tokens, each of which begins with the tokens `start`.

    The windows do not overlap, and a shorter remainder is left out. The labels are the windows themselves, because a
    causal language model shifts them.
    """
    length = context - len(start)
    windows = tokens[: len(tokens) // length * length].view(len(tokens) // length, length)
    if start:
        windows = torch.cat([torch.tensor(start).expand(len(windows), -1), windows], 1)
    return Examples(windows, windows, uncounted=True, ids="int64")
