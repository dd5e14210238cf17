"""TOML files as editors and shells save them: UTF-8 or UTF-16, a byte-order mark or none, any ends of lines."""

import json
import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError


def read_tables(path: Path, what: str) -> dict[str, Any]:
    """The tables of the file at `path`, which `what` names in a sentence: "configuration".

    Raises:
        UsageError: no such file, no text, or no TOML.
    """
    try:
        content = path.read_bytes()
    except OSError as error:
        raise UsageError(f"cannot read the {what} {path}: {error.strerror}.") from error
    text = _text(content, path)
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # which is what tomllib's own are, and Python's of endless numbers
        raise UsageError(f"{path} is not valid TOML: {error}{_typeset(text, str(error))}.") from error


def _typeset(text: str, fault: str) -> str:
    """The spaces and quotes of web pages and word processors look like those that TOML wants."""
    place = re.search(r"at line (\d+)", fault)
    sign = re.search("[\u00a0\u2018-\u201f]", text.split("\n")[int(place[1]) - 1]) if place else None
    return f"; that line has a {unicodedata.name(sign[0]).lower()}, type a plain one" if sign else ""


def _text(content: bytes, path: Path) -> str:
    encoding = json.detect_encoding(content)  # by the mark, or by zero bytes, of which TOML has none
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        name = encoding.removesuffix("-sig").upper()
        line = 1 + error.object[: error.start].decode(encoding, "ignore").count("\n")
        byte = error.object[error.start]
        raise UsageError(
            f"{path} is no {name} text: line {line} has the byte 0x{byte:02x}, which is of another "
            "encoding, such as Windows-1252; save the file as UTF-8."
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")
