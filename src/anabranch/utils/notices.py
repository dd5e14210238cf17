"""Warnings about problems that do not stop a run, such as unused data or uninformative features."""

import contextlib
import sys
import warnings
from pathlib import Path

from anabranch.errors import spell_options
from anabranch.utils.global_state import exclusive

_PACKAGE_DIR = str(Path(__file__).parents[1])


class Notice(UserWarning):
    """The warning category for problems that do not stop a run.

    The command line prints these warnings, and Python programs receive them through `warnings`.
    """


def notice(message: str) -> None:
    """Issue a `Notice` warning, attributed to the line of user code that called Anabranch."""
    level, frame = 2, sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_filename.startswith((_PACKAGE_DIR, contextlib.__file__)):
        level, frame = level + 1, frame.f_back
    with exclusive(contextlib.nullcontext()):  # another thread may be ignoring or recording warnings
        warnings.warn(spell_options(message), Notice, stacklevel=level)
