"""A run that its time limit ended continues when it is resumed with a larger limit."""

import json
import math
import shutil
from pathlib import Path

import pytest
import torch
from torch import nn

import anabranch
from anabranch.cli.main import main
from anabranch.training import journal
from anabranch.training.checkpoint.manager import TIME_LIMIT
from anabranch.training.resume import load_run_config
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.notices import Notice

MLP = ["--model", "mlp:64-10", "--epochs", "3"]
DBN = ["--model", "dbn:64-8-8", "--epochs", "3", "--finetune-epochs", "3"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(*options, out="run"):
    assert main(["train", *options, "--out", out]) == 0
    return json.loads(Path(out, "summary.json").read_text())


def resume(*options):
    return train("--resume", "run", *options)


def epochs(summary):
    return [task["epochs"] for task in summary["tasks"]]


def fit(**options):
    torch.manual_seed(0)
    return anabranch.fit(nn.Linear(64, 10), "digits", **{"epochs": 3, "progress": False, "out": "run"} | options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "limit"),
    [(MLP, "1e6"), ([*MLP, "--workers", "2", "--strategy", "diloco"], "inf"), (DBN, "None")],
)
def test_run_resumed_after_its_time_limit_matches_an_uninterrupted_run(options, limit):
    assert set(epochs(train(*options, "--max-seconds", "0"))) == {1}
    assert set(epochs(resume())) == {1}
    continued, unlimited = resume("--max-seconds", limit), train(*options, out="whole")
    assert set(epochs(continued)) == {3}
    assert continued["weights_sha256"] == unlimited["weights_sha256"]
    assert Path("run/steps.jsonl").read_text().count("\n") == Path("whole/steps.jsonl").read_text().count("\n")
    assert len(list_checkpoints(Path("run/checkpoints"))) <= 2


@pytest.mark.slow
def test_asynchronous_run_resumes_with_a_larger_time_limit():
    assert epochs(train(*MLP, "--workers", "2", "--strategy", "downpour", "--max-seconds", "0")) == [1]
    assert epochs(resume("--max-seconds", "1e6")) == [3]


@pytest.mark.slow
def test_resume_continues_only_if_the_time_limit_is_raised():
    train(*MLP, "--max-seconds", "1e-9")
    assert epochs(resume("--max-seconds", "0")) == epochs(resume("--max-seconds", "1e-9")) == [1]
    assert epochs(resume("--max-seconds", "2e-9")) == epochs(resume("--max-seconds", "2e-9")) == [2]
    assert load_run_config(RunDirectory(Path("run"))).run.max_seconds == 2e-9


def test_time_limited_run_resumes_from_a_checkpoint_without_a_stop_reason():
    train(*MLP, "--max-seconds", "0")
    state = list_checkpoints(Path("run/checkpoints"))[-1] / "state.json"
    content = json.loads(state.read_text())
    del content["progress"]["running"][TIME_LIMIT]
    state.write_text(json.dumps(content))
    assert epochs(resume("--max-seconds", "1e6")) == [3]


def test_resuming_after_checkpoints_were_deleted_warns_and_does_not_train(capsys):
    before = train(*MLP, "--max-seconds", "0")
    shutil.rmtree("run/checkpoints")
    assert resume("--max-seconds", "1e6") == before
    assert "cannot continue" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The time limit ended")
@pytest.mark.parametrize("limit", [1e6, math.inf, None])
def test_fit_resumed_with_a_larger_time_limit_matches_an_unlimited_run(limit):
    fit(max_seconds=0)
    continued, unlimited = fit(max_seconds=limit, resume=True), fit(out=None)
    assert torch.equal(continued.model.weight, unlimited.model.weight)


@pytest.mark.filterwarnings("ignore:The time limit ended")
@pytest.mark.parametrize("limit", [0, 1e5])
def test_run_stopped_by_a_callback_does_not_train_further_on_resume(limit):
    fit(max_seconds=limit, on_epoch=lambda *_: True)
    assert epochs(fit(max_seconds=1e6, resume=True).summary) == [1]


def test_run_stopped_by_patience_does_not_train_further_on_resume():
    options = {"epochs": 20, "patience": 1, "learning_rate": 1e-30}
    before = epochs(fit(max_seconds=1e5, **options).summary)
    assert epochs(fit(max_seconds=1e6, resume=True, **options).summary) == before == [2]


@pytest.fixture
def _impatient(monkeypatch):
    """Let a time limit end an epoch at once."""
    monkeypatch.setattr(journal, "MIN_INTERRUPT_SECONDS", 0)


@pytest.mark.usefixtures("_impatient")
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"epochs": None, "max_steps": 30, "workers": 3},
        {"epochs": None, "max_steps": 30, "eval_every": 20, "keep": "best"},
        {"strategy": "diloco", "every": 4, "workers": 16, "batch_size": 20},
        {"strategy": "streaming-diloco", "every": 4, "workers": 2, "epochs": 1},
    ],
    ids=str,
)
def test_limit_acts_within_an_epoch_and_a_larger_one_continues_without_a_trace(options):
    with pytest.warns(Notice, match="The time limit ended training after step 1"):
        stopped = fit(max_seconds=0, **options)
    assert stopped.summary["tasks"][0][TIME_LIMIT]
    assert stopped.test_error is not None
    continued, unlimited = fit(resume=True, **options), fit(out="whole", **options)
    assert torch.equal(continued.model.weight, unlimited.model.weight)
    assert continued.losses == unlimited.losses
    assert continued.summary["tasks"][0]["examples"] == unlimited.summary["tasks"][0]["examples"]


@pytest.mark.usefixtures("_impatient")
def test_limit_acts_within_an_epoch_without_a_run_directory():
    with pytest.warns(Notice, match="after step 1"):
        assert fit(max_seconds=0, out=None, workers=2, batch_size=10).summary["tasks"][0]["examples"] == 20


@pytest.mark.slow
@pytest.mark.usefixtures("_impatient")
def test_dbn_stopped_within_an_epoch_continues_like_an_unlimited_one():
    assert set(epochs(train(*DBN, "--max-seconds", "0"))) == {1}
    assert resume("--max-seconds", "inf")["weights_sha256"] == train(*DBN, out="whole")["weights_sha256"]


def test_limit_that_cannot_act_gets_a_notice():
    with pytest.warns(Notice, match="max_seconds has no effect"):
        fit(max_seconds=100, epochs=1, strategy="downpour", workers=2, batch_size=100, out=None)
