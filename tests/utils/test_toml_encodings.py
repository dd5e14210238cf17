"""Reading TOML files in the encodings that editors and shells produce."""

import codecs
import re
from pathlib import Path

import pytest

from anabranch.errors import UsageError
from anabranch.utils.toml import read_tables

TEXT = '# Größe\n[data]\ndata = "Zürich"\n'
EXPECTED = {"data": {"data": "Zürich"}}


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
    ids=["plain", "bom", "utf-16", "big-endian", "no-bom", "bom-crlf", "utf-16-crlf", "cr"],
)
def test_toml_is_read_in_utf8_and_utf16_with_any_line_ending(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "c.TOML").write_bytes(content)
    assert read_tables(tmp_path / "c.TOML", "configuration") == EXPECTED


def test_empty_toml_file_has_no_tables(tmp_path: Path) -> None:
    (tmp_path / "c.toml").write_bytes(b"")
    assert read_tables(tmp_path / "c.toml", "configuration") == {}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("a = 1\n".encode("utf-16") + b"x", "is not valid TOML: "),
        (b"a = ", "is not valid TOML: "),
        (
            "a = 1\nb = “no”\n".encode(),
            "is not valid TOML: Invalid value (at line 2, column 5). That line contains a left double quotation mark",
        ),
        (
            "a =\u00a01".encode(),
            "is not valid TOML: Invalid value (at line 1, column 4). That line contains a no-break",
        ),
        (b"a = " + b"[" * 5000, "is not valid TOML: "),
    ],
)
def test_malformed_toml_raises_usage_error_with_path_and_cause(content: bytes, message: str, tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(content)
    with pytest.raises(UsageError, match=re.escape(f"{path} {message}")):
        read_tables(path, "configuration")


def test_missing_toml_file_raises_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"Cannot read the configuration file .*no\.toml: No such file or directory\."):
        read_tables(tmp_path / "no.toml", "configuration")


def test_windows_1252_is_read(tmp_path: Path) -> None:
    (tmp_path / "c.toml").write_bytes('name = "Zürich"'.encode("cp1252"))
    assert read_tables(tmp_path / "c.toml", "cluster") == {"name": "Zürich"}
