"""Errors know the options that they speak of, which each surface spells in its own way."""

import subprocess
from pathlib import Path

import pytest

from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.formatting import shell_quote
from anabranch.utils.notices import Notice, notice


@pytest.mark.parametrize("kind", [UsageError, DataError])
def test_options_in_a_sentence(kind: type[UsageError | DataError]) -> None:
    error = kind(f"a --colour of {flag('batch_size')} 5 in my_file=x, or {flag('resume', 'runs/a b')}: leave it out.")
    assert str(error) == "a --colour of --batch-size 5 in my_file=x, or --resume 'runs/a b': leave it out."
    assert error.in_python() == "a --colour of batch_size 5 in my_file=x, or resume=True: leave it out."
    assert str(kind(f"{error.marked} (rank 1)")) == f"{error} (rank 1)"


def test_a_value_belongs_to_its_option() -> None:
    error = UsageError(
        f"leave out {flag('labels', 'its class')}, or {flag('resume', Path('-run'))}, or {flag('resume')}"
    )
    assert str(error) == "leave out --labels 'its class', or --resume ./-run, or --resume"
    assert error.in_python() == "leave out labels='its class', or resume=True, or resume"


@pytest.mark.processes
@pytest.mark.parametrize("name", ["my run $(date)", "Bob's", "-x", "two\nlines\\'", "\x1b7 é\udce9", "~", "plain"])
def test_a_quoted_path_names_the_same_in_a_shell(name: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    word = shell_quote(Path(name))
    assert word.isprintable()
    assert subprocess.run(["bash", "-c", f"test -f {word}"], cwd=tmp_path, check=False).returncode == 0


def test_names_in_a_sentence_are_text() -> None:
    name = "\x1b[31mtwo\nlines\u202e \udce9 é"
    error = UsageError(f"there is no {name}")
    assert str(error) == error.in_python() == r"there is no \x1b[31mtwo\nlines\u202e \udce9 é"
    with pytest.warns(Notice) as warned:
        notice(f"see {name}")
    assert str(warned[0].message) == r"see \x1b[31mtwo\nlines\u202e \udce9 é"
