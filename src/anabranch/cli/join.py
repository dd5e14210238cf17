"""`anabranch join`: train as another site of a job, with a command of the user or with `train`."""

import shutil
import sys
from collections.abc import Sequence
from functools import partial
from itertools import pairwise, takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from anabranch.cli.command_split import check_dashes, has_command, split_command
from anabranch.errors import UsageError
from anabranch.launcher.command import check_command
from anabranch.launcher.join import (
    TRAIN,
    JoinOptions,
    is_token,
    join_job,
    join_offered_job,
    join_with_command,
    keep_token,
    read_addressed_token,
    read_hosted_token,
)
from anabranch.launcher.staying import join_all_jobs
from anabranch.utils.command_options import parse_plain_options

if TYPE_CHECKING:
    from anabranch.training.config.arguments import TrainArguments

COMMAND_DESCRIPTION = """\
The command waits for the job, and adopts its strategy. It may be any that `anabranch host` takes. The token is kept in
.anabranch, and the same command brings the site back. The exit code is that of the command.
"""
DESCRIPTION = """\
The site waits for the job, and adopts its model, optimizer, schedule, length, strategy and preparation of the data. The
same command resumes it. By default it uses a GPU if there is one, writes to runs/NAME with the name in the token, and
shards the model over the processes of torchrun. It takes the options of `anabranch train`, such as --out for another
directory, or --model if the job's is a local folder or your own code.

With only a token from `anabranch host`, it fetches that job's command and files. It asks before it runs anything but
`anabranch train` on data, unless it gets --yes, and before it installs packages, unless it gets --install. With a
command after two dashes, it runs that as the site. With a lasting token, it stays for all jobs of the host, until
Ctrl-C. For the options of these forms, run `anabranch join --help --`.
"""
_SWITCHES = ("--yes", "--install", "--new", "--allow-other-steps")


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch join` with the command-line `arguments`, and return the exit code."""
    join_flags = split_command(arguments)[0]
    arguments = [*("--yes" if word == "-y" else word for word in join_flags), *arguments[len(join_flags) :]]
    switches = list(takewhile(lambda word: word in _SWITCHES, arguments))
    if (rest := arguments[len(switches) :]) and not rest[0].startswith("-"):
        arguments = [rest[0], *switches, *rest[1:]]
    has_token = bool(arguments) and not arguments[0].startswith("-")
    others = arguments[1:] if has_token else arguments
    if not has_token and "--help" not in split_command(others)[0]:
        raise UsageError("`anabranch join` needs the token or its file first, as in: anabranch join west.token")
    if has_token and not is_token(arguments[0]) and any(map(is_token, takewhile(_is_positional, others))):
        raise UsageError("The token must directly follow `anabranch join`. Remove the words between them.")
    if has_command("join", arguments):
        flags, command = split_command(others)
        options = parse_plain_options(JoinOptions, flags, "anabranch join", COMMAND_DESCRIPTION)
        check_command(command, "anabranch join TOKEN")
        if (token := read_hosted_token(arguments[0])) and token.is_lasting:
            return join_all_jobs(token, options, partial(join_with_command, command=command), runs_offer=False)
        return join_job(arguments[0], options, command)
    check_dashes(_find_command(others), "anabranch join TOKEN")
    token = None if "--help" in others else read_hosted_token(arguments[0])
    of_launcher, of_train = _split_options(others)
    if token is None and "--help" not in others and any(word in _SWITCHES for word in others):
        read_addressed_token(arguments[0])  # `train` would blame the switch for a damaged token.
    has_data = token is not None and bool(of_train) and _names_data(of_train)
    if token is None or (has_data and not token.is_lasting):
        return _train(others, [*arguments[:1]])
    options = parse_plain_options(JoinOptions, of_launcher, "anabranch join", DESCRIPTION)
    if has_data:
        command = [sys.executable, *TRAIN, *of_train]
        return join_all_jobs(token, options, partial(join_with_command, command=command), runs_offer=False)
    join = partial(join_offered_job, train=partial(_train, of_train, is_new=options.new), own_arguments=of_train)
    return join_all_jobs(token, options, join, runs_offer=True) if token.is_lasting else join(token, options)


def _is_positional(word: str) -> bool:
    return not word.startswith("-")


def _find_command(arguments: Sequence[str]) -> Sequence[str]:
    """Return the `arguments` from the first program that has arguments and is no option's value, if there is one."""
    for index, (before, word) in enumerate(pairwise(["", *arguments[:-1]])):
        is_value = before.startswith("-") and before not in _SWITCHES and "=" not in before
        if not is_value and _is_program(word):
            return arguments[index:]
    return []


def _is_program(word: str) -> bool:
    """Return whether `word` names a program on the search path, and no data in this folder."""
    return shutil.which(word) is not None and not Path(word).exists()


def _split_options(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return those of the `arguments` that the launcher reads, and those of `anabranch train`."""
    of_launcher = list[str]()
    others = list[str]()
    for before, word in pairwise(["", *arguments]):
        is_read = before == "--join" or word.partition("=")[0] in ("--join", *_SWITCHES)
        (of_launcher if is_read else others).append(word)
    return of_launcher, others


def _parse(arguments: Sequence[str]) -> "TrainArguments":
    """Parse the options of `anabranch train`, and report a mistake under this command's name."""
    from anabranch.training.config.arguments import TrainArguments, parse  # The launcher needs no torch.
    from anabranch.training.config.schema import Config

    return parse(arguments, "anabranch join", DESCRIPTION, TrainArguments, Config().with_options(device="auto"))


def _names_data(arguments: Sequence[str]) -> bool:
    from anabranch.data.formats.catalogue import DEFAULT_DATASET
    from anabranch.training.config.arguments import as_config, list_flags

    is_named = as_config(_parse(arguments)).data.data != DEFAULT_DATASET or DEFAULT_DATASET in arguments
    return is_named or bool({"data", "config", "resume"} & list_flags(arguments))


def _train(arguments: Sequence[str], job: Sequence[str], *, is_new: bool = False) -> int:
    """Train as a site with the user's `arguments`. `job` has the token, and then any arguments from its host."""
    from anabranch.cli import train
    from anabranch.cli.site_arguments import list_joining_arguments

    arguments = [*job[1:], *arguments]
    _parse(arguments)
    return train.main([*arguments, *list_joining_arguments(keep_token(job[0]), arguments, is_new=is_new)])
