"""The launcher's own lines, which share a terminal with the command's output."""

import sys
import time
from contextlib import suppress
from pathlib import Path

from anabranch.utils.formatting import escape_unprintable, format_bit_rate, format_bytes, format_time_span
from anabranch.utils.output import get_terminal_width, wrap_for_stream

_SHOWN_LINES = 15
_READ_BYTES = 16_384
_REDRAW_SECONDS = 0.1
_LOGGED_SECONDS = 20.0


def say(message: str, command: str = "") -> None:
    """Print `message` to standard error, above any progress bar of tqdm. A `command` gets an unwrapped line."""
    lines = wrap_for_stream(f"anabranch: {message}", sys.stderr)
    text = "\n".join([*lines, f"  {escape_unprintable(command)}"] if command else lines)
    with suppress(OSError, ValueError):  # The terminal may have been closed.
        if bars := sys.modules.get("tqdm"):
            bars.tqdm.write(text, file=sys.stderr, nolock=True)
        else:
            print(text, file=sys.stderr)
        sys.stderr.flush()


def read_last_lines(path: Path, count: int) -> list[str]:
    """Return the last `count` lines of the log at `path` that have any text."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - _READ_BYTES))
        return [line for line in file.read().decode(errors="replace").splitlines() if line.strip()][-count:]


def show_last_lines(path: Path) -> None:
    """Print the end of the log at `path`, which usually has the reason why its command has failed."""
    for line in read_last_lines(path, _SHOWN_LINES):
        print(f"  {escape_unprintable(line)}", file=sys.stderr)


def append_to_log(path: Path, line: str) -> None:
    """Add `line` to the log at `path`, with the time. A full disk is no reason to end a job."""
    with suppress(OSError), path.open("a", encoding="utf-8") as file:
        file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {escape_unprintable(line)}\n")


class ProgressLine:
    """One line that a terminal keeps up to date until `close`. Any other stream gets a line now and then.

    That is only if it `is_logged`.
    """

    def __init__(self, *, is_logged: bool = True) -> None:
        self._is_logged = is_logged
        self._is_terminal = sys.stderr.isatty()
        self._began = time.monotonic()
        self._shown_at = 0.0
        self._width = 0

    @property
    def seconds(self) -> float:
        """The time since the work began."""
        return time.monotonic() - self._began

    @property
    def is_due(self) -> bool:
        """Whether `show` would print anything."""
        return self.seconds - self._shown_at > (_REDRAW_SECONDS if self._is_terminal else _LOGGED_SECONDS)

    def show(self, text: str) -> None:
        """Print `text` if that `is_due`."""
        if not self.is_due:
            return
        self._shown_at = self.seconds
        if self._is_terminal:
            self._width = get_terminal_width() - 1
            print(f"\r{escape_unprintable(text)[: self._width]:{self._width}}", end="", file=sys.stderr, flush=True)
        elif self._is_logged:
            say(text)

    def close(self) -> None:
        """Erase the line."""
        if self._width:
            print(f"\r{'':{self._width}}\r", end="", file=sys.stderr, flush=True)


class ByteProgress(ProgressLine):
    """The progress of `doing` something with a `total` of bytes."""

    def __init__(self, doing: str, total: int) -> None:
        super().__init__()
        self._doing = doing
        self._total = total
        self._done = 0

    def count(self, size: int) -> None:
        """Count `size` further bytes."""
        self._done += size
        if self.is_due and self._done:
            rate = self._done / self.seconds
            left = format_time_span(max(0, self._total - self._done) / rate)
            amounts = f"{format_bytes(self._done)} of {format_bytes(self._total)}"
            self.show(f"{self._doing} {amounts} at {format_bit_rate(rate)}, {left} left")
