"""docs/compare.md: its comparisons have several contenders, and its defaults are those of the command."""

import shlex

from markdown_pages import read
from running import Ran
from understood import understood

from anabranch.experiments.comparison.options import CompareArguments
from anabranch.experiments.comparison.terms import parse_candidates
from anabranch.training.config.arguments import parse

PAGE = "docs/compare.md"


def test_its_commands_compare_strategies(ran: Ran) -> None:
    done = ran.of_commands("anabranch", "compare")
    assert len(done) == 4
    for each in done:
        options = understood(each.command[1:])
        assert isinstance(options, CompareArguments), shlex.join(each.command)
        assert len(parse_candidates(options.strategies, 4)) >= 3
    assert len(list(ran.folder.rglob("comparison.json"))) == 4


def test_its_defaults_are_those_of_the_command() -> None:
    options = parse([], "anabranch compare", "", CompareArguments)
    assert f"learning rates ({options.budget} unless given)" in read(PAGE)
    assert f"(`--seeds`, {options.seeds} unless given)" in read(PAGE)
