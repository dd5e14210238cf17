"""`anabranch revoke`: end the tokens of one name, and with them that site's part in the job."""

import dataclasses
from collections.abc import Sequence
from typing import Annotated

import tyro

from anabranch.cli.invite import find_keys
from anabranch.errors import UsageError
from anabranch.launcher.folder import LASTING_KEYS, JobFolder
from anabranch.launcher.lasting import revoke_for_all_jobs
from anabranch.utils.command_line import parse_options
from anabranch.utils.formatting import format_count
from anabranch.utils.output import print_wrapped

DESCRIPTION = """\
A running coordinator closes the site's connections within a second, and the other sites continue without it. The site
keeps the weights that it has already received. A lasting token ends for all jobs.
"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch revoke`."""

    name: Annotated[str, tyro.conf.Positional, tyro.conf.arg(metavar="NAME")]
    """The name that was passed to `anabranch invite`."""
    keys: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = None
    """The directory of the keys. Default: that of this folder's `anabranch host` or `anabranch coordinator`."""
    job: Annotated[int | None, tyro.conf.arg(metavar="N")] = None
    """The number of the job of `anabranch host`, if this folder has several. Default: the running one."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch revoke` with the command-line `arguments`, and return 0."""
    options = parse_options(Arguments, arguments, "anabranch revoke", DESCRIPTION)
    has_only_lasting = LASTING_KEYS.certificate.exists() and not JobFolder.list_all()
    if options.keys is None and (has_only_lasting or LASTING_KEYS.has_name(options.name)):
        if options.job is not None:
            raise UsageError(f"{options.name} has a lasting token, which ends only for all jobs. Remove --job.")
        count = revoke_for_all_jobs(options.name)
    else:
        count = find_keys(options.keys, options.job)[0].revoke(options.name)
    print_wrapped(f"Revoked {format_count(count, 'token')} of {options.name}.")
    return 0
