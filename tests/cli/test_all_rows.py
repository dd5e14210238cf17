"""`train --test-fraction 0` trains on all examples, and says that its scores are too good."""

import json
from pathlib import Path

import pytest

from anabranch.cli.main import main

pytestmark = pytest.mark.slow


def train(capsys, *arguments):
    assert main(["train", *arguments, "--test-fraction", "0", "--out", "run"]) == 0
    return json.loads(Path("run/summary.json").read_text()), " ".join(capsys.readouterr().out.split())


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_all_four_rows_of_xor_train(capsys):
    Path("xor.csv").write_text("a,b,y\n0,0,0\n0,1,1\n1,0,1\n1,1,0\n")
    summary, output = train(capsys, "xor.csv", "--target", "y", "--epochs", "100")
    assert (summary["examples"], summary["test_error"]) == (400, 0)
    assert "4 training and no test examples" in output
    assert "test error 0.00% (may be too good)" in output
    assert main(["evaluate", "run"]) == 0
    assert "No test set is held out" in capsys.readouterr().err


def test_all_windows_of_a_text_train(capsys):
    Path("book.txt").write_text("abcd" * 330)
    summary, output = train(capsys, "book.txt", "--model", "gpt", "--max-steps", "1")
    assert "10 training and no test windows" in output
    assert "No test set is held out" in summary["score_doubt"]


def test_scores_of_a_validation_set_are_not_doubted(capsys):
    summary, output = train(capsys, "digits", "--validation-fraction", "0.1", "--epochs", "1")
    assert "1,617 training and 180 validation examples" in output
    assert "score_doubt" not in summary
