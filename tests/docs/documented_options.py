"""Parse a documented command in full, since the tests run only a shortened form."""

from collections.abc import Sequence

from anabranch.experiments.comparison.options import CompareArguments
from anabranch.experiments.comparison.terms import parse_candidates
from anabranch.experiments.split_study import SplitArguments
from anabranch.training.config.arguments import Arguments, SimulateArguments, TrainArguments, parse
from anabranch.utils.command_line import parse_options
from anabranch.utils.option_names import resolve_aliases

KINDS: dict[str, type[Arguments]] = {
    "train": TrainArguments,
    "simulate": SimulateArguments,
    "compare": CompareArguments,
}


def parse_command(argv: Sequence[str]) -> Arguments | SplitArguments | None:
    """Parse the arguments after `anabranch`. Return None for commands that are not checked separately.

    Raises:
        UsageError: If an option is unknown or its value is invalid.
    """
    command, *options = argv
    if {"-h", "--help"} & {*options}:
        return None
    if command == "split":
        return parse_options(SplitArguments, resolve_aliases(options), "anabranch split", "")
    if command not in KINDS or "--resume" in options:
        return None
    if command == "simulate" and "--workers" in options:  # simulate parses this list separately
        at = options.index("--workers")
        del options[at : at + 2]
    parsed = parse(options, f"anabranch {command}", "", KINDS[command])
    if isinstance(parsed, CompareArguments):
        parse_candidates(parsed.strategies, parsed.parallel.workers)
    return parsed
