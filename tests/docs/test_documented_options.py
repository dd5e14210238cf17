"""Every option that the docs name is accepted by the parser of the command that they name.

An option that stands alone must be accepted by `anabranch train`, or by a command or script that its page
names. The commands run up to the end of their parsing.
"""

import argparse
import re
import runpy
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import tyro
from markdown_pages import ROOT, blocks, inline_texts, pages, read
from shell import join_continued_lines

from anabranch import Averaging
from anabranch.cli.main import COMMANDS, _run_command
from anabranch.errors import UsageError
from anabranch.strategies.registry.catalogue import CATALOGUE
from anabranch.utils.fields import option
from anabranch.utils.option_names import STRATEGY_ALIASES, resolve_aliases

# The changelog also names the options of earlier releases.
PAGES = [page for page in pages() if page != "CHANGELOG.md"]
PAGES += sorted(str(path.relative_to(ROOT)) for path in (ROOT / "examples").iterdir() if path.suffix in (".md", ".py"))

OTHER_PROGRAMS = {"mpirun", "srun", "scancel", "torchrun", "pip", "pytest", "ruff", ".ci/full"}
OTHER_OPTIONS = {
    *("--map-by", "--mca", "--oversubscribe", "--with-ft"),  # mpirun
    *("--cpus-per-task", "--distribution", "--ntasks-per-node"),  # Slurm
    *("--nproc-per-node", "--standalone"),  # torchrun
    "--shm-size",  # Docker
}
FLAG = re.compile(r"(?<![\w-])--[a-z][\w-]*")
SCRIPT = re.compile(r"(?:benchmarks(?:/\w+)?|examples)/\w+\.py")
STRATEGIES = {*CATALOGUE, *STRATEGY_ALIASES}
QUOTED_STRATEGY = re.compile(rf"""["']((?:{"|".join(STRATEGIES)}) --[^"']*)["']""")
CUSTOM = f"{__name__}:Custom"


@dataclass(frozen=True)
class Custom(Averaging):
    """A strategy with the fields that docs/extending.md uses as examples."""

    top_k: int = 8
    warm: bool = True
    seed: int = 0
    backup: int = 0
    layers: int = option(1, flag="depth")


@dataclass(frozen=True)
class Mention:
    """Arguments in the docs, and the command or script that they name, if any. Prose may omit required arguments."""

    line: int
    program: str | None
    arguments: tuple[str, ...]
    is_prose: bool = True


class Parsed(BaseException):
    """Stops a program when it has parsed its arguments."""


def find_mentions(page: str) -> Iterator[Mention]:
    if page.endswith(".py"):
        yield from read_free_text(1, read(page))
        return
    for line, text, is_code in inline_texts(page):
        if FLAG.search(text):
            yield from read_command(line, text, is_prose=True) if is_code else read_free_text(line, text)
    for block in blocks(page):
        if block.language != "sh":
            yield from read_free_text(block.line + 1, block.text)
            continue
        for number, text in join_continued_lines(block.text):
            for command in filter(FLAG.search, re.split(r"&|;|\|", re.sub(r"(^|\s)#.*", "", text))):
                yield from read_command(block.line + number, command, is_prose=False)


def read_free_text(first_line: int, text: str) -> Iterator[Mention]:
    for line, content in enumerate(text.splitlines(), first_line):
        for strategy in QUOTED_STRATEGY.findall(content):
            yield from read_command(line, strategy, is_prose=False)
        for flag in FLAG.findall(QUOTED_STRATEGY.sub("", content)):
            yield from read_command(line, flag, is_prose=True)


def read_command(line: int, text: str, *, is_prose: bool) -> Iterator[Mention]:
    """Yield what `text` passes to a command or script, or else the options that it consists of."""
    words = ["1" if re.fullmatch("[A-Zμ]", word) else word for word in shlex.split(text)]  # N stands for a number
    words = [CUSTOM if word == "module:Class" else word for word in takewhile(lambda word: word != ">", words)]
    start = next((n for n, word in enumerate(words) if word == "anabranch" or SCRIPT.fullmatch(word)), None)
    if start is not None:
        program, *arguments = words[start + (words[start] == "anabranch") :]
    elif words[0] in COMMANDS:
        program, *arguments = words
    elif words[0] in STRATEGIES or re.fullmatch(r"\w+:\w+", words[0]):
        program, arguments = "train", ["--strategy", *words]
    elif OTHER_PROGRAMS & {*words} or words[0].partition("=")[0] in OTHER_OPTIONS:
        return
    else:
        program, arguments = None, words
    if program in ("host", "join") and "anabranch" in arguments:  # They do not read the options of their command.
        yield from read_command(line, shlex.join(arguments[arguments.index("anabranch") :]), is_prose=is_prose)
    if any(map(FLAG.match, arguments)):
        yield Mention(line, program, tuple(arguments), is_prose)
    if "--strategies" in arguments[:-1]:  # The command parses each of them later, as the options of a run.
        for strategy in arguments[arguments.index("--strategies") + 1].split(","):
            yield from read_command(line, strategy, is_prose=False)


def find_programs(page: str) -> list[str]:
    """Return the commands and scripts to which the lone options of `page` may belong."""
    named = [name for name in COMMANDS if re.search(rf"(anabranch |`){name}[ `\n]", read(page))]
    scripts = [page] if page.endswith(".py") else SCRIPT.findall(read(page))
    return list(dict.fromkeys(["train", *named, *scripts]))


def parse_as_command(name: str, arguments: Sequence[str]) -> None:
    """Run `anabranch NAME` until it has parsed `arguments` or printed its help."""
    parse = tyro.cli

    def parse_and_stop(*args: Any, **kwargs: Any) -> None:
        parse(*args, **kwargs)
        raise Parsed

    if "--config" in arguments[:-1]:  # It is read during parsing.
        Path(arguments[arguments.index("--config") + 1]).touch()
    with (
        mock.patch.object(tyro, "cli", parse_and_stop),
        mock.patch("anabranch.cli.host.host_job", side_effect=Parsed),
        mock.patch("anabranch.cli.join.join_job", side_effect=Parsed),
        mock.patch("anabranch.cli.check.run_check", side_effect=Parsed),
        suppress(Parsed),
    ):
        _run_command([name, *arguments])


@cache
def load_parser(script: str) -> argparse.ArgumentParser:
    """Run `script` until it is about to parse its arguments, and return its parser."""

    def stop(parser: argparse.ArgumentParser, *_: Any) -> None:
        raise Parsed(parser)

    if "from transformers" in read(script):
        pytest.importorskip("transformers")
    with (
        mock.patch.object(argparse.ArgumentParser, "parse_known_args", stop),  # parse_args calls it
        mock.patch.object(sys, "argv", [script]),
        mock.patch.object(sys, "path", [str((ROOT / script).parent), *sys.path]),
        pytest.raises(Parsed) as stopped,
    ):
        runpy.run_path(str(ROOT / script), run_name="__main__")
    return stopped.value.args[0]


def parse_as_script(script: str, arguments: Sequence[str]) -> None:
    def fail(message: str) -> None:
        raise UsageError(message)

    if "argparse" not in read(script):
        fail("It takes no options.")
    parser = load_parser(script)
    parser.allow_abbrev = False
    with mock.patch.object(parser, "error", fail), suppress(SystemExit):  # --help exits
        parser.parse_args(arguments)


def find_error(program: str, mention: Mention) -> str | None:
    """Return why `program` rejects the arguments of `mention`, or None if it accepts them."""
    try:
        (parse_as_command if program in COMMANDS else parse_as_script)(program, mention.arguments)
    except UsageError as error:
        if mention.is_prose and re.match(r"the following arguments are required: \w", str(error)):
            # argparse reports an unknown option only once it has all positional arguments.
            return find_error(program, Mention(mention.line, program, ("1", *mention.arguments)))
        last = re.escape(resolve_aliases(mention.arguments)[-1])
        omission = rf"{last} needs a |argument {last}: expected |`anabranch \w+` needs "
        return None if mention.is_prose and re.match(omission, str(error)) else f"{program}: {error}"
    return None


def find_rejected(page: str, mentions: Sequence[Mention]) -> list[str]:
    rejected = []
    for mention in mentions:
        errors = []
        for program in [mention.program] if mention.program else find_programs(page):
            if (error := find_error(program, mention)) is None:
                break
            errors.append(error)
        else:
            rejected.append(f"{page}:{mention.line}: {shlex.join(mention.arguments)}: {' '.join(errors)}")
    return rejected


@pytest.mark.parametrize("page", PAGES)
def test_every_documented_option_is_accepted_by_its_command(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    mentions = list({(each.program, each.arguments): each for each in find_mentions(page)}.values())
    if page in ("docs/extending.md", "docs/reference/custom-strategies.md"):
        for block in blocks("docs/extending.md", "python"):
            if block.file:
                Path(block.file).write_text(block.text, encoding="utf-8")
        mentions = [
            x if x.program else Mention(x.line, "train", ("--strategy", CUSTOM, *x.arguments)) for x in mentions
        ]
    Path("train.py").touch()  # `check` looks for its script while it parses.
    modules = set(sys.modules)
    try:
        rejected = find_rejected(page, mentions)
        assert not rejected, "\n".join(rejected)
    finally:  # Other tests import the page's files from their own directories.
        for path in tmp_path.glob("*.py"):
            if path.stem not in modules:
                sys.modules.pop(path.stem, None)


@pytest.mark.parametrize(
    "text",
    [
        "--no-such-option",
        "--schedule sometimes",
        "--tokens 1B",  # an option of a command that the page does not name
        "diloco --evry 4",
        "anabranch report --epochs 3",
        "mpirun -n 2 anabranch train --workers many",
        "anabranch compare --strategies 'allreduce,diloco --evry 4'",
        "python benchmarks/quality/small_tables.py --no-such-option",
    ],
)
def test_a_wrong_option_is_found(text: str) -> None:
    assert len(find_rejected("docs/algorithms/diloco.md", list(read_command(1, text, is_prose=True)))) == 1


def test_options_are_found_in_prose_tables_code_blocks_and_examples() -> None:
    def find(page: str) -> set[tuple[str | None, tuple[str, ...]]]:
        return {(mention.program, mention.arguments[:2]) for mention in find_mentions(page)}

    assert (None, ("--no-offload",)) in find("docs/algorithms/streaming-diloco.md")
    assert {(None, ("--input-shape", "3x224x224")), ("plan", ("--model", "transformer:llama2-7b"))} <= find(
        "docs/planning.md"
    )
    assert ("train", ("--strategy", "diloco")) in find("examples/plan_cluster.py")
    assert ("examples/finetune_distilgpt2.py", ("--strategy", "diloco")) in find("examples/README.md")
    assert any(program == "benchmarks/speed/compare_ddp.py" for program, _ in find("benchmarks/README.md"))
