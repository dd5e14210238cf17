"""`-h` fits on one screen and stays true, and `--help` shows the options by topic."""

import re
import shlex
import subprocess
import sys
from typing import Any

import pytest
import tyro

from anabranch.cli.help import topics
from anabranch.cli.help.summaries import OVERVIEW, SUMMARIES
from anabranch.cli.main import COMMANDS, DATA_COMMANDS, main
from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.comparison.options import CompareArguments
from anabranch.strategies.registry.catalogue import CATALOGUE
from anabranch.training.config.arguments import SimulateArguments, TrainArguments
from anabranch.utils.command_line import list_options

KINDS = {"join": TrainArguments, "train": TrainArguments, "simulate": SimulateArguments, "compare": CompareArguments}


@pytest.fixture
def show(capsys, monkeypatch):
    """Return a function that runs a command in a terminal of 80 columns, and returns its output."""
    monkeypatch.setenv("COLUMNS", "80")

    def run(command: str) -> str:
        assert main(shlex.split(command)) == 0
        return capsys.readouterr().out

    return run


def find_listed(page: str) -> list[str]:
    """Return the names of the options that have an entry in `page`."""
    return re.findall(r"^  --(?:\[no-\])?([a-z0-9-]+)(?: \S*[^\s.:,])?(?:  |$)", page, re.MULTILINE)


@pytest.mark.parametrize("command", ["", *COMMANDS])
def test_short_help_fits_one_screen_with_examples_and_a_way_to_more(command, show):
    lines = show(f"{command} -h").splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert "Examples:" in lines
    assert "--help" in lines[-1]


def test_overview_lists_every_command_and_begins_with_those_for_sites():
    listed = re.findall(r"(?:^  |`)anabranch (\w+)(?:   |`)", OVERVIEW, re.MULTILINE)
    assert listed[:4] == ["host", "join", "check", "plan"]
    assert sorted(listed) == sorted(COMMANDS)


def test_short_help_of_reproduce_lists_every_paper():
    listed = re.findall(r"[a-z]+20\d\d", SUMMARIES["reproduce"].partition("Examples:")[0])
    assert set(listed) == set(PAPERS) - {"tiny"}  # registered by other tests


@pytest.mark.processes
def test_short_help_and_version_do_not_import_torch():
    code = (
        "import sys; from anabranch.cli.main import COMMANDS, main\n"
        "for words in [['-h'], ['--help'], ['--version'], *([name, '-h'] for name in COMMANDS)]:\n"
        "    assert main(words) == 0 and not {'torch', 'numpy'} & set(sys.modules), words"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_flags_in_short_help_exist_and_full_help_states_each_default_once(command, show):
    page = show(f"{command} --help all")
    named = set(re.findall(r"--(?:no-)?([a-z-]+)", SUMMARIES[command].partition("Examples:")[0]))
    of_launcher = show("join --help --") if command == "join" else ""
    assert named - {"lr"} <= set(find_listed(page + of_launcher))
    assert max(map(len, page.splitlines())) <= 80
    assert not re.search(r"\(default|Default: None|\bNone\|", page)
    assert not re.search(r"Default: [^.]*\. (Alias: \S+ )?Default:", " ".join(page.split()))


class Parsed(BaseException):
    """Ends a command after its options have been parsed."""


@pytest.mark.parametrize("text", [OVERVIEW, *SUMMARIES.values()], ids=["overview", *SUMMARIES])
def test_examples_in_short_help_parse(text, monkeypatch, tmp_path):
    def parse_and_stop(*args: Any, parse: Any = tyro.cli, **kwargs: Any) -> None:
        raise Parsed(parse(*args, **kwargs))

    def stop(*_: Any, **__: Any) -> None:
        raise Parsed

    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    monkeypatch.setattr(tyro, "cli", parse_and_stop)
    monkeypatch.setattr("anabranch.cli.host.host_job", stop)
    monkeypatch.setattr("anabranch.cli.join.join_job", stop)
    monkeypatch.setattr("anabranch.cli.check.run_check", stop)
    block = re.sub(r"\\\n +", "", re.search(r"Examples:\n((?: .*\n)+)", text)[1])
    for line in block.splitlines():
        with pytest.raises(Parsed):
            main(shlex.split(line.partition("anabranch ")[2].partition("  ")[0].partition(" > ")[0]))


@pytest.mark.parametrize("command", DATA_COMMANDS)
def test_every_option_is_listed_once_under_a_topic(command, show):
    page = show(f"{command} --help all")
    rejected = {"simulate": {"resume", "backend"}, "compare": {"resume", "patience", "keep"}}.get(command, set())
    if rejected:
        rejected |= {"join", "token-file", "site", "start-sites", "min-sites", "deadline", "backup", "split-batches"}
    assert sorted(find_listed(page)) == sorted(
        {option.name for option in list_options(KINDS[command])} - rejected - {"reader"}
    )
    assert command != "train" or "Other options" not in page


def test_topics_name_only_existing_options():
    groups = [*topics.GENERAL.values(), *topics.SPECIAL.values(), *topics.MODELS.values()]
    names = [*(group[-1] for group in groups), *topics.ADVANCED.values()]
    assert set(" ".join(names).split()) <= {option.name for option in list_options(TrainArguments)}
    for command, sections in topics.OVERVIEWS.items():
        assert {x for _, text, _ in sections for x in text.split()} <= {x.name for x in list_options(KINDS[command])}


@pytest.mark.parametrize("command", DATA_COMMANDS)
def test_help_is_an_overview_that_lists_the_topics(command, show):
    page = show(f"{command} --help")
    assert len(page.splitlines()) < 160
    assert not {"outer-momentum", "gibbs-steps", "finetune-epochs"} & set(find_listed(page))
    assert {*CATALOGUE, "dbn", "hf", "data", "all"} <= set(re.findall(r"[a-z-]+", page.partition("--help TOPIC")[2]))


def test_page_of_each_strategy_lists_the_options_that_it_takes(show):
    for name, entry in CATALOGUE.items():
        expected = {flag.replace("_", "-") for flag in entry.takes} - {"hosting"}
        expected |= {"server", "shards", "copies", "reassign"} if entry.hosted else set()
        assert set(find_listed(show(f"train --help {name}"))) - {"allreduce"} == expected, name


@pytest.mark.parametrize(
    ("command", "shown", "hidden"),
    [
        ("train --help diloco", "Local steps between synchronizations. Default: 500.", "slowmo"),
        ("help simulate ddp", "--compress NAME", "--outer-momentum"),
        ("train --strategy diloco --help", "--outer-momentum FLOAT", "--elasticity"),
        ("compare --strategies 'easgd --every 4,diloco' --help", "--elasticity FLOAT", "--fragments"),
        ("train --help=dbn", "--finetune-epochs INT", "--mlp-start"),
        ("train data.csv --model mlp:4-2 --help", "--mlp-start fan-in", "--gibbs-steps"),
        ("train --model gpt --help", "--optimizer sgd|adagrad|adam|adamw", "Default: sgd"),
        ("train --help strategies", "allreduce, ddp: synchronous SGD", "--every"),
        ("train --help schedule", "--schedule constant|linear|cosine", "--epochs INT"),
        ("simulate --help", "Default: 1,2,4,8.", "--resume"),
        ("compare --help", "Number of workers. Default: 4.", "--checkpoint-seconds"),
    ],
)
def test_help_shows_what_was_asked_for(command, shown, hidden, show):
    page = " ".join(show(command).split())
    assert shown in page
    assert hidden not in page


def test_unknown_topic_is_an_error_with_a_suggestion(capsys):
    assert main(["train", "--help", "dilocco"]) == 2
    assert "Unknown help topic 'dilocco'. Did you mean 'diloco'?" in capsys.readouterr().err
