"""The arguments of a launcher, which end with two dashes and a command of the user."""

import shutil
from collections.abc import Sequence

from anabranch.errors import UsageError
from anabranch.utils.formatting import shell_quote

DASHES = "--"
_ANY_DASHES = "-\N{EN DASH}\N{EM DASH}"  # A chat or an editor may replace two dashes by a long one.


def has_command(name: str, arguments: Sequence[str]) -> bool:
    """Return whether `anabranch NAME` with these `arguments` launches a command."""
    return name in ("host", "check") or (name == "join" and DASHES in arguments)


def split_command(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the `arguments` before the first two dashes, and those after them."""
    index = arguments.index(DASHES) if DASHES in arguments else len(arguments)
    return list(arguments[:index]), list(arguments[index + 1 :])


def check_dashes(arguments: Sequence[str], usage: str) -> None:
    """Raise a `UsageError` if `arguments` have a program, but no dashes before it. `usage` is what precedes them."""
    if DASHES in arguments or "--help" in arguments:
        return
    for index, word in enumerate(arguments):
        if shutil.which(word):
            flags = [each for each in arguments[:index] if each.strip(_ANY_DASHES)]
            fixed = " ".join(map(shell_quote, [*flags, DASHES, *arguments[index:]]))
            raise UsageError(f"Two dashes must precede the training command. Write: {usage} {fixed}")
