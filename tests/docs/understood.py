"""The options of a command as a page has them: understood, although a shorter form is run."""

from collections.abc import Sequence

import tyro

from anabranch.experiments.comparison.options import CompareArguments
from anabranch.experiments.comparison.terms import parse_candidates
from anabranch.experiments.split_study import SplitArguments
from anabranch.training.config.arguments import Arguments, SimulateArguments, parse

KINDS: dict[str, type[Arguments]] = {"train": Arguments, "simulate": SimulateArguments, "compare": CompareArguments}


def understood(words: Sequence[str]) -> Arguments | SplitArguments | None:
    """The options behind `anabranch`; None of a command that always runs as it stands.

    Raises:
        SystemExit, UsageError: one of them does not exist, or its value is wrong.
    """
    command, *options = words
    if command == "split" and "--help" not in options:
        return tyro.cli(SplitArguments, args=options)
    if command not in KINDS or "--help" in options or "--resume" in options:
        return None
    if command == "simulate" and "--workers" in options:  # a list there, which it reads by itself
        at = options.index("--workers")
        del options[at : at + 2]
    found = parse(options, f"anabranch {command}", "", KINDS[command])
    if isinstance(found, CompareArguments):
        parse_candidates(found.strategies, found.parallel.workers)
    return found
