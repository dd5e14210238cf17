"""The launcher's own lines, which share a terminal with the command's output."""

import sys
import time
from contextlib import suppress
from pathlib import Path

from anabranch.utils.formatting import escape_unprintable
from anabranch.utils.output import wrap_for_stream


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


def append_to_log(path: Path, line: str) -> None:
    """Add `line` to the log at `path`, with the time. A full disk is no reason to end a job."""
    with suppress(OSError), path.open("a", encoding="utf-8") as file:
        file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {escape_unprintable(line)}\n")
