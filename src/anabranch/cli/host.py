"""`anabranch host`: run a coordinator, and any training command as the first site of its job."""

from collections.abc import Sequence

from anabranch.cli.launcher_arguments import parse_launcher
from anabranch.launcher.host import host_job
from anabranch.launcher.host_options import HostOptions

DESCRIPTION = """\
COMMAND may be `anabranch train`, a script that calls `spread`, or an unedited program with the Trainer of transformers
or Lightning. It may start child processes, or use torchrun. The keys and logs are kept in .anabranch, so the same
command resumes the job with the same tokens. The exit code is that of COMMAND.
"""
_HINTS = dict.fromkeys(
    ("--upload", "--latency", "--ping"),
    "Remove it, since a job measures its link. To predict the gain on a link, use `anabranch check --upload RATE`.",
)


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch host` with the command-line `arguments`, and return the exit code."""
    return host_job(*parse_launcher(HostOptions, arguments, "anabranch host", DESCRIPTION, _HINTS))
