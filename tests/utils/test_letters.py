"""What is said to a terminal that lacks some letters."""

import sys
from io import BytesIO, TextIOWrapper

import pytest

from anabranch.cli.main import main
from anabranch.utils.output import safe_stdout


def latin(monkeypatch: pytest.MonkeyPatch) -> TextIOWrapper:
    """Standard output as under LANG=de_DE."""
    stream = TextIOWrapper(BytesIO(), "latin-1", write_through=True)
    monkeypatch.setattr(sys, "stdout", stream)
    return stream


def written(stream: TextIOWrapper) -> str:
    assert isinstance(stream.buffer, BytesIO)
    return stream.buffer.getvalue().decode("latin-1")


def test_a_run_in_a_program_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = latin(monkeypatch)
    safe_stdout().write("Straße, ель\n")
    assert written(stream) == "Straße, \\u0435\\u043b\\u044c\n"
    assert stream.errors == "strict"


def test_a_command_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = latin(monkeypatch)
    assert main(["--help"]) == 0
    assert "on 1, 2, 4, \\u2026 simulated workers" in written(stream)
