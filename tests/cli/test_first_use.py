"""Mistakes that people make in their first job with a friend get an answer with the remedy, and without a wait."""

import sys
from dataclasses import replace

import pytest
from site_threads import RelayCoordinator

from anabranch.cli.main import main
from anabranch.utils.output import print_error

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _invited(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    relay = RelayCoordinator(tmp_path)
    (tmp_path / "me.token").write_text(replace(relay.keys.invite("me"), address=relay.address).reveal())
    yield
    relay.stop()


@pytest.mark.parametrize(
    ("command", "code", "answer"),
    [
        ("train --steps 20", 2, "Did you mean --max-steps?"),
        ("train --token me.token", 2, "Did you mean --token-file?"),
        ("train --model gpt", 2, "DATA is missing"),
        ("train --preset ma", 2, "docs/papers/ma2014.md"),
        ("join me.token bok.txt", 2, "bok.txt does not exist"),
        ("join me.token digits --test-data tset.csv", 2, "tset.csv does not exist"),
        ("join me.token digits --model hf:./modle", 2, "model folder ./modle does not exist"),
        ("join me.token digits --tokenizer ./tokeniser", 2, "tokenizer folder ./tokeniser does not exist"),
        ("join me.token digits --init-from runs/bsae", 2, "No run found in runs/bsae"),
        ("status me.token --json", 0, '"not started"'),
        ("status my.token", 2, "Cannot read"),
        ("doctor me.token", 0, "https://127.0.0.1"),
        ("invite you --keys keys --address HOST:29400", 0, "HOST is a placeholder"),
    ],
)
def test_command_answers(command, code, answer, capfd):
    assert main(command.split()) == code
    assert answer in "".join(capfd.readouterr())


def test_terminal_gets_the_command_of_an_error_on_its_own_line(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    print_error(f"anabranch: {'The run has stopped. ' * 5}Resume with: anabranch train --resume runs/me")
    lines = capsys.readouterr().err.splitlines()
    assert lines[-1] == "  anabranch train --resume runs/me"
    assert max(map(len, lines)) <= 80
