"""Output to a terminal whose encoding lacks some characters."""

import sys
from io import BytesIO, TextIOWrapper

import pytest

from anabranch.cli.main import main
from anabranch.utils.output import safe_stdout


def patch_latin1_stdout(monkeypatch: pytest.MonkeyPatch) -> TextIOWrapper:
    """Replace standard output with a Latin-1 stream, as under LANG=de_DE."""
    stream = TextIOWrapper(BytesIO(), "latin-1", newline="\n", write_through=True)
    monkeypatch.setattr(sys, "stdout", stream)
    return stream


def read_output(stream: TextIOWrapper) -> str:
    assert isinstance(stream.buffer, BytesIO)
    return stream.buffer.getvalue().decode("latin-1")


def test_safe_stdout_escapes_unencodable_characters_without_reconfiguring_stdout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stream = patch_latin1_stdout(monkeypatch)
    safe_stdout().write("Straße, ель\n")
    assert read_output(stream) == "Straße, \\u0435\\u043b\\u044c\n"
    assert stream.errors == "strict"


def test_cli_help_escapes_unencodable_characters(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = patch_latin1_stdout(monkeypatch)
    assert main(["--help"]) == 0
    assert "on 1, 2, 4, \\u2026 simulated workers" in read_output(stream)
