"""Reading of text files for language models, as consecutive windows of tokens."""

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.formats.catalogue import COMPRESSION_SUFFIXES, FORMATS, TEXT_SUFFIXES
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.notices import notice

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

    def decode(self, tokens: list[int]) -> str:
        return bytes(tokens).decode(errors="replace")


def iter_text_chunks(content: bytes, name: str) -> Iterator[str]:
    """Decode the UTF-8 `content` of the file `name`, and yield it in chunks that end with a line."""
    try:
        text = content.decode().removeprefix("\N{BYTE ORDER MARK}")
    except UnicodeDecodeError as error:
        raise DataError(
            f"{name} is not UTF-8 (at byte {error.start:,}), which the model's tokenizer requires. Convert it, for "
            "example with: iconv -f latin1 -t utf-8"
        ) from error
    start = 0
    while start < len(text):
        stop = text.find("\n", start + _CHUNK_CHARACTERS) + 1 or len(text)
        yield text[start:stop]
        start = stop


def read_tokens(name: str, tokenizer: Tokenizer) -> Tensor:
    """Read the text file at the path `name`, and return its int64 tokens [n]."""
    try:
        path = Path(name).expanduser()
        if not path.is_file():
            problem = "is not a file" if path.exists() else "is not an existing file"
            raise UsageError(f"A language model needs text, but {name} {problem}. Pass a text file as {flag('data')}.")
        suffix = path.suffix.lower()
        if suffix in (*COMPRESSION_SUFFIXES, *FORMATS) and suffix not in TEXT_SUFFIXES:
            remedy = "Decompress it first" if suffix in COMPRESSION_SUFFIXES else "Save its text as a .txt file"
            raise UsageError(f"A language model needs plain text, but {name} is a {suffix} file. {remedy}.")
        content = path.read_bytes()
    except (OSError, RuntimeError) as error:  # `expanduser` raises RuntimeError for an unknown user.
        raise UsageError(f"Cannot read {name} ({error}). Pass a readable text file.") from error
    if not content:
        raise DataError(f"{name} is empty. Pass a file that contains text.")
    return tokenizer.encode(content, name)


def make_windows(tokens: Tensor, context: int) -> Examples:
    """Cut `tokens` [n] into windows of `context` tokens that do not overlap. A shorter remainder is left out.

    The labels are the windows themselves, because a causal language model shifts them.
    """
    windows = tokens[: len(tokens) // context * context].view(-1, context)
    return Examples(windows, windows, uncounted=True, ids="int64")
