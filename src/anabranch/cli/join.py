"""`anabranch join`: train as a further site of a job, with a command of the user or with `train`."""

from collections.abc import Sequence

from anabranch.cli.command_split import has_command, split_command
from anabranch.errors import UsageError
from anabranch.launcher.join import JoinOptions, join_job, keep_token
from anabranch.utils.command_options import parse_plain_options

COMMAND_DESCRIPTION = """\
The command waits for the job, and adopts its strategy. It may be any that `anabranch host` takes. The token is kept in
.anabranch, and the same command brings the site back. The exit code is that of the command.
"""
DESCRIPTION = """\
The site waits for the job, and adopts its model, optimizer, schedule, length, strategy and preparation of the data. The
same command resumes it. By default it uses a GPU if there is one, writes to runs/NAME with the name in the token, and
shards the model over the processes of torchrun. It takes the options of `anabranch train`, such as --out for another
directory, or --model if the job's is a local folder or your own code.

With a command after two dashes, it runs that as the site instead. For the options of that form, run
`anabranch join --help --`.
"""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch join` with the command-line `arguments`, and return the exit code."""
    has_token = bool(arguments) and not arguments[0].startswith("-")
    others = arguments[1:] if has_token else arguments
    if not has_token and "--help" not in split_command(others)[0]:
        raise UsageError("`anabranch join` needs the token's file first, as in: anabranch join west.token book.txt")
    if has_command("join", arguments):
        flags, command = split_command(others)
        options = parse_plain_options(JoinOptions, flags, "anabranch join", COMMAND_DESCRIPTION)
        return join_job(arguments[0], options, command)
    # The launcher needs none of these, which import torch.
    from anabranch.cli import train
    from anabranch.cli.site_arguments import list_joining_arguments
    from anabranch.training.config.arguments import TrainArguments, parse
    from anabranch.training.config.schema import Config

    # A mistake in the options is reported under this command's name.
    parse(others, "anabranch join", DESCRIPTION, TrainArguments, Config().with_options(device="auto"))
    return train.main([*others, *list_joining_arguments(keep_token(arguments[0]), others)])
