"""What a person should know although nothing has failed: data that are not used, inputs that no network learns from."""

import sys
import warnings
from contextlib import nullcontext
from pathlib import Path

from anabranch.utils.formatting import visible
from anabranch.utils.global_state import exclusive

_HERE = str(Path(__file__).parents[1])


class Notice(UserWarning):
    """One sentence, with its remedy. The commands print it; in a program it is a warning like others."""


def notice(sentence: str) -> None:
    """Warn of something at the line of the program that called Anabranch."""
    level, frame = 2, sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_HERE):
        level, frame = level + 1, frame.f_back
    with exclusive(nullcontext()):  # another thread may be ignoring or recording warnings
        warnings.warn(visible(sentence), Notice, stacklevel=level)
