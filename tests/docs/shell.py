"""Split a shell block into simple commands. Anything more complex needs a real shell."""

import re
import shlex
from dataclasses import dataclass

ASSIGNMENT = re.compile(r"(?P<name>[A-Za-z_]\w*)=(?P<value>.*)", re.DOTALL)
OPERATOR = re.compile(r"[();<>|&]+")
CONTROL = {"if", "for", "while", "until", "case", "{", "function", "!"}


class NeedsShell(ValueError):
    """The block uses a pipe, redirection, loop or other syntax beyond a sequence of commands."""


@dataclass(frozen=True)
class Command:
    """One command, before variable expansion.

    Attributes:
        line: Line number within the block, starting at 1.
        settings: Variable assignments for this command, or for all later commands if `argv` is empty.
        argv: The program and its arguments.
    """

    line: int
    settings: tuple[tuple[str, str], ...]
    argv: tuple[str, ...]


def commands(text: str) -> list[Command]:
    """Return the commands of a block, split at `&&` and `;`.

    Raises:
        NeedsShell: If the block is more than a sequence of simple commands.
    """
    return [
        _command(number, argv)
        for number, line in join_continued_lines(text)
        for argv in _split(_tokenize(line))
        if argv
    ]


def join_continued_lines(text: str) -> list[tuple[int, str]]:
    """Return numbered lines, with backslash continuations joined."""
    lines: list[tuple[int, str]] = []
    is_continuation = False
    for number, line in enumerate(text.splitlines(), 1):
        if is_continuation:
            first, before = lines.pop()
            lines.append((first, before[:-1] + line))
        else:
            lines.append((number, line))
        is_continuation = line.endswith("\\")
    return lines


def _tokenize(line: str) -> list[str]:
    reader = shlex.shlex(line, posix=True, punctuation_chars=True)
    reader.whitespace_split = True
    try:
        return list(reader)
    except ValueError as error:  # a quoted string that spans lines
        raise NeedsShell(line) from error


def _split(argv: list[str]) -> list[list[str]]:
    parts: list[list[str]] = [[]]
    for token in argv:
        if token in ("&&", ";"):
            parts.append([])
        elif OPERATOR.fullmatch(token) or "$(" in token or "`" in token or (not parts[-1] and token in CONTROL):
            raise NeedsShell(" ".join(argv))
        else:
            parts[-1].append(token)
    return parts


def _command(line: int, argv: list[str]) -> Command:
    settings = []
    rest = list(argv[1:] if argv[0] == "export" else argv)
    while rest and (match := ASSIGNMENT.fullmatch(rest[0])):
        settings.append((match["name"], match["value"]))
        rest.pop(0)
    return Command(line, tuple(settings), tuple(rest))
