"""Standard output. It may end before the program does: a pipe whose reader has gone, a full disk, none at all."""

import contextlib
import os
import sys
from io import TextIOWrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO, cast

from anabranch.utils.formatting import visible

if TYPE_CHECKING:
    from rich.console import Console


def silence_stdout() -> None:
    """Send all that is still said to nowhere, so that nothing fails for it, not even at the program's end."""
    with contextlib.suppress(OSError, ValueError, AttributeError):  # it may be closed, or no file at all
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def spell_strange_letters() -> None:
    """Have standard output show letters that its encoding lacks as Python's escapes: no name may end a command."""
    if isinstance(sys.stdout, TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


def say(console: "Console", text: str) -> None:
    """Print `text` as one line: not wrapped, and with nothing in it that acts on rich or on the terminal."""
    from rich.text import Text  # here: errors are said without it

    console.print(Text(visible(text)), soft_wrap=True)


class SafeStream:
    """A stream for the course of a run, which goes on when nobody can read of it any more."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        """As the stream's, while it lasts."""
        try:
            return self._stream.write(text)
        except UnicodeEncodeError as error:  # in a program's own output, whose manner is not ours to change
            return self._stream.write(text.encode(error.encoding, "backslashreplace").decode(error.encoding))
        except OSError:
            silence_stdout()
            return len(text)

    def flush(self) -> None:
        """As the stream's, while it lasts."""
        try:
            self._stream.flush()
        except OSError:
            silence_stdout()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def safe_stdout() -> TextIO:
    """Standard output, or, where it was closed, nowhere."""
    if sys.stdout is None:
        return Path(os.devnull).open("w", encoding="utf-8")
    return cast(TextIO, SafeStream(sys.stdout))


def print_line(text: str) -> None:
    """Print `text` at once, with control characters escaped. A closed or full standard output is not an error."""
    if sys.stdout is not None:
        print(visible(text), file=safe_stdout(), flush=True)
