"""The record of a run, `steps.jsonl`, read again: see `record.py` for what is written there. No torch."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from anabranch.errors import CheckpointError

_STEP = '{"kind": "step"'  # how most lines begin


def read_record(path: Path, *, steps: bool = False) -> Iterator[dict[str, Any]]:
    """The lines of epochs and traffic, in order; with `steps` all lines, which takes longer.

    A last line that is half written is left out, and where there is no file there are no lines.

    Raises:
        CheckpointError: a line is damaged.
    """
    if not path.is_file():
        return
    with path.open(encoding="utf-8") as lines:
        for text in lines:
            if not text.endswith("\n"):
                return
            if steps or not text.startswith(_STEP):
                yield _parsed(text, path)


def damaged(path: Path) -> CheckpointError:
    """The error for a file of a run that cannot be read."""
    return CheckpointError(f"{path} cannot be read: restore it from a copy, or delete it, to leave out what it shows.")


def _parsed(text: str, path: Path) -> dict[str, Any]:
    try:
        line: dict[str, Any] = json.loads(text)
    except ValueError as error:
        raise damaged(path) from error
    return line
