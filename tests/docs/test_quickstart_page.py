"""docs/quickstart.md: the steps run, and print what the page shows.

The page takes a minute, because a shortened comparison would print something else.
"""

import json
import re
import runpy
import sys

import pytest
from running import Ran
from shown_output import assert_shown, pair_outputs

PAGE = "docs/quickstart.md"


def test_page_shows_the_real_output(ran: Ran) -> None:
    pairs = pair_outputs(PAGE, ran)
    assert len(pairs) == 6
    for shown, output in pairs:
        assert_shown(shown, output, exact="Budget:" in output)  # a plan trains nothing


def test_every_training_step_learns_without_a_notice(ran: Ran) -> None:
    output = "".join(step.output for step in ran.steps)
    errors = [float(error) for error in re.findall(r"test error (\d+\.\d)%", output)]
    assert len(errors) >= 5
    assert max(errors) < 8
    assert "Notice" not in output


def test_both_strategies_beat_one_process(ran: Ran) -> None:
    ranking = ran.steps[-1].names["result"].ranking
    assert ranking[-1].strategy == "one process"
    assert all(1.2 < row.speed_up < 4 for row in ranking[:-1])


def test_real_processes_end_with_the_weights_of_the_simulation(ran: Ran) -> None:
    real, simulated = ran.folder / "runs/real", ran.folder / "runs/simulated"
    assert json.loads((real / "summary.json").read_text())["world"] == "torch"
    assert (real / "model.safetensors").read_bytes() == (simulated / "model.safetensors").read_bytes()


def test_script_prints_the_same_result_when_it_is_run_again(
    ran: Ran, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(ran.folder)
    monkeypatch.syspath_prepend(ran.folder)
    monkeypatch.setitem(sys.modules, "digits", None)  # so that the imported module is removed afterwards
    del sys.modules["digits"]
    runpy.run_path("train.py")
    assert capsys.readouterr().out == ran.python_results()[-1].output
