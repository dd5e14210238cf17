"""`anabranch host`: run a coordinator, and any training command as the first site of its job."""

from collections.abc import Sequence

from anabranch.cli.command_split import check_dashes, split_command
from anabranch.errors import UsageError
from anabranch.launcher.host import HostOptions, host_job
from anabranch.launcher.join import is_token
from anabranch.utils.command_options import parse_plain_options

DESCRIPTION = """\
COMMAND may be `anabranch train`, a script that calls `spread`, or an unedited program with the Trainer of transformers
or Lightning. It may start child processes, or use torchrun. The keys and logs are kept in .anabranch, so the same
command resumes the job with the same tokens. The exit code is that of COMMAND.
"""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch host` with the command-line `arguments`, and return the exit code."""
    flags, command = split_command(arguments)
    if flags and is_token(flags[0]):
        raise UsageError("`anabranch host` starts a new job, and takes no token. To enter one, use `anabranch join`.")
    check_dashes(arguments, "anabranch host")
    return host_job(parse_plain_options(HostOptions, flags, "anabranch host", DESCRIPTION), command)
