"""Error messages spell options as flags on the command line and as keywords in Python."""

import subprocess
from pathlib import Path

import pytest

from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.formatting import shell_quote
from anabranch.utils.notices import Notice, notice


@pytest.mark.parametrize("kind", [UsageError, DataError])
def test_error_message_formats_options_as_cli_flags_or_python_keywords(kind: type[UsageError | DataError]) -> None:
    error = kind(f"a --colour of {flag('batch_size')} 5 in my_file=x, or {flag('resume', 'runs/a b')}. Remove it.")
    assert str(error) == "a --colour of --batch-size 5 in my_file=x, or --resume 'runs/a b'. Remove it."
    assert error.in_python() == "a --colour of batch_size 5 in my_file=x, or resume=True. Remove it."
    assert str(kind(f"{error.marked} (rank 1)")) == f"{error} (rank 1)"


def test_error_quotes_option_values_for_the_shell_and_for_python() -> None:
    error = UsageError(f"Remove {flag('labels', 'its class')}, or {flag('resume', Path('-run'))}, or {flag('resume')}")
    assert str(error) == "Remove --labels 'its class', or --resume ./-run, or --resume"
    assert error.in_python() == "Remove labels='its class', or resume=True, or resume"


@pytest.mark.processes
@pytest.mark.parametrize("name", ["my run $(date)", "Bob's", "-x", "two\nlines\\'", "\x1b7 é\udce9", "~", "plain"])
def test_shell_quoted_path_refers_to_the_same_file_in_bash(name: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    quoted = shell_quote(Path(name))
    assert quoted.isprintable()
    assert subprocess.run(["bash", "-c", f"test -f {quoted}"], cwd=tmp_path, check=False).returncode == 0


def test_control_characters_are_escaped_in_errors_and_notices() -> None:
    name = "\x1b[31mtwo\nlines\u202e \udce9 é"
    error = UsageError(f"there is no {name}")
    assert str(error) == error.in_python() == r"there is no \x1b[31mtwo\nlines\u202e \udce9 é"
    with pytest.warns(Notice) as warned:
        notice(f"see {name}")
    assert str(warned[0].message) == r"see \x1b[31mtwo\nlines\u202e \udce9 é"
