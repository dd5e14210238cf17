"""Warnings about problems that do not stop a run, such as unused data or uninformative features."""

import contextlib
import re
import sys
import warnings
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from anabranch.errors import spell_options
from anabranch.utils.global_state import exclusive

_PACKAGE_DIR = str(Path(__file__).parents[1])
_reported: ContextVar[set[str] | None] = ContextVar("reported", default=None)
_is_hidden = ContextVar("is_hidden", default=False)
_printer: Callable[[str], None] | None = None
_shown: dict[Any, Any] = {}  # the registry by which `warnings` omits repetitions
_NAME_OR_DETAIL = re.compile(r"((?<!\w)'[^']*'|(?:[Cc]olumn|feature) \d+)|such as.*|-?\d[\d,.e+-]*|s\b")


class Notice(UserWarning):
    """The warning category for problems that do not stop a run.

    The command line prints these warnings, and Python programs receive them through `warnings`.
    """


@contextlib.contextmanager
def skip_repeated_notices(reported: set[str]) -> Iterator[None]:
    """Issue each notice once across all blocks that share the set `reported`, such as the chunks of one file.

    Notices count as the same if they differ only in numbers, plurals and the examples after "such as".
    """
    token = _reported.set(reported)
    try:
        yield
    finally:
        _reported.reset(token)


@contextlib.contextmanager
def reporting_replaced(*paths: Path) -> Iterator[None]:
    """Issue a notice for each of `paths` that was already a file, once the block has written them."""
    existing = [path for path in paths if path.is_file()]
    yield
    for path in existing:
        notice(f"Replaced the existing file {path}.")


@contextlib.contextmanager
def hiding_notices() -> Iterator[None]:
    """Drop the notices of a block that only tries something."""
    token = _is_hidden.set(True)
    try:
        yield
    finally:
        _is_hidden.reset(token)


def set_notice_printer(printer: Callable[[str], None]) -> None:
    """Pass all notices to `printer` in place of `warnings`, where a library's filter could hide them."""
    global _printer
    _printer = printer


def forget_shown_notices() -> None:
    """Let earlier notices appear again. `warnings` shows each once per process, and a notebook outlives many runs."""
    with exclusive(warnings.catch_warnings()):  # Any change of the filters resets the records.
        pass


def notice(message: str) -> None:
    """Issue a `Notice` warning, attributed to the line of user code that called Anabranch."""
    if _is_hidden.get():
        return
    if (reported := _reported.get()) is not None:
        if (topic := _NAME_OR_DETAIL.sub(r"\1", message)) in reported:
            return
        reported.add(topic)
    if _printer:
        _printer(spell_options(message))
        return
    level, frame = 2, sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_filename.startswith((_PACKAGE_DIR, contextlib.__file__)):
        level, frame = level + 1, frame.f_back
    with exclusive(contextlib.nullcontext()):  # another thread may be ignoring or recording warnings
        if frame.f_code.co_filename.startswith(_PACKAGE_DIR):
            # A greenlet's stack has no user code, and a line of Anabranch's source would look like a traceback.
            warnings.warn_explicit(spell_options(message), Notice, "<anabranch>", 0, __name__, _shown)
        else:
            warnings.warn(spell_options(message), Notice, stacklevel=level)
