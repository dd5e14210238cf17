"""The launcher's own lines, which share a terminal with the command's output."""

import sys
import time
from contextlib import suppress
from pathlib import Path

from anabranch.utils.formatting import escape_unprintable
from anabranch.utils.output import wrap_for_stream

_SHOWN_LINES = 15
_READ_BYTES = 16_384


def say(message: str, command: str = "") -> None:
    """Print `message` to standard error, above any progress bar of tqdm. A `command` gets an unwrapped line."""
    lines = wrap_for_stream(f"anabranch: {message}", sys.stderr)
    text = "\n".join([*lines, f"  {escape_unprintable(command)}"] if command else lines)
    with suppress(OSError, ValueError):  # The terminal may have been closed.
        if bars := sys.modules.get("tqdm"):
            bars.tqdm.write(text, file=sys.stderr)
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
