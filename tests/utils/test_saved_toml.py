"""TOML files as editors and shells save them."""

import codecs
import re
from pathlib import Path

import pytest

from anabranch.errors import UsageError
from anabranch.utils.toml import read_tables

TEXT = '# Größe\n[data]\ndata = "Zürich"\n'
MEANS = {"data": {"data": "Zürich"}}


@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-16-le"),
        TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
        TEXT.replace("\n", "\r\n").encode("utf-16"),
        TEXT.replace("\n", "\r").encode(),
    ],
    ids=["plain", "mark", "utf-16", "big-endian", "no-mark", "mark-crlf", "utf-16-crlf", "cr"],
)
def test_any_encoding_that_can_be_told(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "c.TOML").write_bytes(content)
    assert read_tables(tmp_path / "c.TOML", "configuration") == MEANS


def test_an_empty_file(tmp_path: Path) -> None:
    (tmp_path / "c.toml").write_bytes(b"")
    assert read_tables(tmp_path / "c.toml", "configuration") == {}


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (
            'a = 1\nb = "Zürich"\n'.encode("cp1252"),
            "is no UTF-8 text: line 2 has the byte 0xfc, which is of another encoding",
        ),
        ("a = 1\n".encode("utf-16") + b"x", "is no UTF-16 text: line 2 has the byte 0x78, "),
        (b"a = ", "is not valid TOML: "),
        (
            "a = 1\nb = “no”\n".encode(),
            "is not valid TOML: Invalid value (at line 2, column 5); that line has a left double quotation mark",
        ),
        (
            "a =\u00a01".encode(),
            "is not valid TOML: Invalid value (at line 1, column 4); that line has a no-break",
        ),
        (b"a = " + b"[" * 5000, "is not valid TOML: "),
    ],
)
def test_what_cannot_be_read(content: bytes, says: str, tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(content)
    with pytest.raises(UsageError, match=re.escape(f"{path} {says}")):
        read_tables(path, "configuration")


def test_no_file(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"cannot read the configuration .*no\.toml: No such file or directory\."):
        read_tables(tmp_path / "no.toml", "configuration")
