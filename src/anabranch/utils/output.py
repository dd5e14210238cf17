"""Printing that tolerates a broken pipe, a full disk or a missing standard output."""

import contextlib
import os
import shutil
import sys
import time
from collections.abc import Iterable, Iterator
from io import TextIOWrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO, cast

from anabranch.utils.formatting import COLUMNS, escape_unprintable, wrap_lines
from anabranch.utils.launch_info import TERMINAL, is_user_terminal

if TYPE_CHECKING:
    from rich.console import Console


def silence_stdout() -> None:
    """Redirect standard output to the null device, so that later writes and the flush at exit cannot fail."""
    with contextlib.suppress(OSError, ValueError, AttributeError):  # stdout may be closed, or not a real file
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def escape_unencodable_output() -> None:
    """Make standard output escape characters that its encoding lacks, instead of raising an error."""
    if isinstance(sys.stdout, TextIOWrapper) and sys.stdout.errors in ("strict", "surrogateescape"):
        sys.stdout.reconfigure(errors="backslashreplace")


def write_data_as_utf8() -> None:
    """Let standard output carry data without loss, although a redirection on Windows has the system's code page."""
    if isinstance(sys.stdout, TextIOWrapper) and not sys.stdout.isatty():
        sys.stdout.reconfigure(encoding="utf-8", errors="backslashreplace", newline="")


def print_plain(console: "Console", text: str) -> None:
    """Print `text` as one unwrapped line, without interpreting rich markup or terminal control characters."""
    from rich.text import Text  # imported lazily, because error reporting does not need rich

    console.print(Text(escape_unprintable(text)), soft_wrap=True)


class SafeStream:
    """A wrapper of standard output that discards text after a write error, so that the run can continue."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        """Write `text`, escaping unencodable characters. After an `OSError`, discard all further output."""
        try:
            return self._stream.write(text)
        except UnicodeEncodeError as error:  # the stream belongs to the user's program, so do not reconfigure it
            return self._stream.write(text.encode(error.encoding, "backslashreplace").decode(error.encoding))
        except OSError:
            silence_stdout()
            return len(text)

    def flush(self) -> None:
        """Flush the stream. After an `OSError`, discard all further output."""
        try:
            self._stream.flush()
        except OSError:
            silence_stdout()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


_TIMESTAMP = "%Y-%m-%d %H:%M:%S "


class _StampedStream:
    """A wrapper of a text stream that begins each line with the date and the time."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._is_at_start = True

    def write(self, text: str) -> int:
        """Write `text`, with the time before each line that it begins."""
        for line in text.splitlines(keepends=True):
            self._stream.write(time.strftime(_TIMESTAMP) + line if self._is_at_start else line)
            self._is_at_start = line.endswith("\n")
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextlib.contextmanager
def stamping_logs() -> Iterator[None]:
    """Begin each line of standard output and error with the date and the time, unless the output is a terminal."""
    if sys.stdout is None or sys.stderr is None or is_user_terminal(sys.stdout) or TERMINAL in os.environ:
        yield
        return
    with (
        contextlib.redirect_stdout(cast(TextIO, _StampedStream(sys.stdout))),
        contextlib.redirect_stderr(cast(TextIO, _StampedStream(sys.stderr))),
    ):
        try:
            yield
        except BaseException as error:  # It is printed after this context has ended.
            vars(error)["timestamp"] = time.strftime(_TIMESTAMP)
            raise


def get_timestamp(error: BaseException | None) -> str:
    """Return the beginning of the line for an `error` that has ended `stamping_logs`, and otherwise ""."""
    return str(getattr(error, "timestamp", ""))


def has_timestamps() -> bool:
    """Return whether `stamping_logs` adds the time to the lines of standard output."""
    return isinstance(sys.stdout, _StampedStream)


def safe_stdout() -> TextIO:
    """Return standard output wrapped in a `SafeStream`, or the null device if there is no standard output."""
    if sys.stdout is None:
        return Path(os.devnull).open("w", encoding="utf-8")
    return cast(TextIO, SafeStream(sys.stdout))


def print_line(text: str) -> None:
    """Print and flush `text`, with control characters escaped. A closed or full standard output is not an error."""
    if sys.stdout is not None:
        print(escape_unprintable(text), file=safe_stdout(), flush=True)


def print_lines(lines: Iterable[str]) -> None:
    """Print each of `lines` with `print_line`."""
    for line in lines:
        print_line(line)


def get_terminal_width() -> int:
    """Return the number of columns of the terminal, or 80 if there is none. The variable COLUMNS overrides it."""
    return shutil.get_terminal_size((COLUMNS, 24)).columns


def print_error(message: str) -> None:
    """Print `message` to stderr. A terminal gets whole words, and a final command on its own line to be copied."""
    prose, separator, command = message.partition(": anabranch ")
    if sys.stderr is not None and sys.stderr.isatty() and "\n" not in message:
        lines = wrap_for_stream(prose + separator[:1], sys.stderr)
        message = "\n".join([*lines, f"  anabranch {command}"] if separator else lines)
    print(message, file=sys.stderr, flush=True)


def wrap_for_stream(text: str, stream: TextIO | None) -> list[str]:
    """Wrap `text` at spaces if `stream` is a terminal. In a file or pipe it stays one line, which is easy to search."""
    is_terminal = stream is not None and stream.isatty()
    return wrap_lines(text, get_terminal_width()) if is_terminal else [escape_unprintable(text)]


def print_wrapped(text: str) -> None:
    """Print a sentence, wrapped at spaces if standard output is a terminal."""
    print_lines(wrap_for_stream(text, sys.stdout))
