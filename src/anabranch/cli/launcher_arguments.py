"""The options of `host` and `check`, which precede a command of the user."""

from collections.abc import Mapping, Sequence

from anabranch.cli.command_split import check_dashes, split_command
from anabranch.errors import ANY_TOKEN_PREFIX, UsageError
from anabranch.utils.command_options import ForeignOption, parse_plain_options


def parse_launcher[T](
    kind: type[T], arguments: Sequence[str], usage: str, description: str, hints: Mapping[str, str] | None = None
) -> tuple[T, list[str]]:
    """Return the options of `kind` in the `arguments` of `host` or `check`, and the user's command.

    `hints` holds advice for flags that users may try although the command does not have them.
    """
    flags, command = split_command(arguments)
    if flags and ANY_TOKEN_PREFIX.match(flags[0]):
        raise UsageError(f"`{usage}` takes no token. To enter that token's job, use `anabranch join`.")
    check_dashes(arguments, usage)
    try:
        return parse_plain_options(kind, flags, usage, description, hints), command
    except ForeignOption as error:
        raise UsageError(f"{error.marked} Those of your program belong after its name.") from None
