"""The default strategy yields to allreduce in a run that would otherwise synchronize only at its end."""

import json
import warnings

import pytest
import torch
from torch import nn

import anabranch
from anabranch.cli.main import main

GPT = "gpt:layers=1,width=8,heads=1,context=8"


def fit(**options):
    torch.manual_seed(0)
    with warnings.catch_warnings(action="ignore"):
        return anabranch.fit(nn.Linear(64, 10), "digits", **{"batch_size": 10, "progress": False} | options)


@pytest.mark.parametrize("workers", [2, 3, 16])
def test_a_run_within_its_first_epoch_equals_allreduce(workers):
    default, allreduce = (fit(workers=workers, max_steps=5, **named) for named in ({}, {"strategy": "allreduce"}))
    assert default.summary["strategy"] == "allreduce"
    assert torch.equal(default.model.weight, allreduce.model.weight)


@pytest.mark.parametrize(
    ("options", "strategy"),
    [
        ({"max_steps": 72}, "allreduce"),
        ({"max_steps": 73}, "averaging"),
        ({"max_steps": 36, "accumulate": 2}, "allreduce"),
        ({"max_steps": 37, "accumulate": 2}, "averaging"),
        ({"max_steps": 5, "compress": "bf16"}, "allreduce"),
        ({"max_steps": 5, "every": 2}, "averaging"),
        ({"max_steps": 5, "strategy": "averaging"}, "averaging"),
        ({"max_steps": 5, "workers": 1}, "averaging"),
        ({"epochs": 1}, "averaging"),
    ],
)
def test_only_a_default_that_would_synchronize_once_is_replaced(options, strategy):
    assert fit(**{"workers": 2} | options).summary["strategy"] == strategy


@pytest.mark.parametrize("first", [{}, {"strategy": "averaging"}])
def test_a_resumed_run_keeps_its_strategy(first, tmp_path):
    options = {"workers": 2, "max_steps": 6, "eval_every": 2, "out": tmp_path, "resume": True}
    stopped = fit(max_seconds=0, **options, **first)
    continued = fit(**options)
    assert continued.summary["strategy"] == stopped.summary["strategy"]
    assert continued.summary["tasks"][0]["steps"] == 6


@pytest.mark.slow
def test_the_command_says_that_one_pass_of_a_language_model_uses_allreduce(tmp_path, capsys):
    (tmp_path / "book.txt").write_text("A river leaves the main stream and joins it again. " * 20)
    command = ["train", str(tmp_path / "book.txt"), "--model", GPT, "--workers", "2", "--epochs", "1"]
    assert main([*command, "--out", str(tmp_path / "run")]) == 0
    assert "Using allreduce" in capsys.readouterr().out
    assert main([*command, "--out", str(tmp_path / "run"), "--auto-resume"]) == 0
    assert json.loads((tmp_path / "run/summary.json").read_text())["strategy"] == "allreduce"


@pytest.mark.slow
def test_a_sweep_uses_one_strategy_for_all_counts(tmp_path, capsys):
    options = ["--model", "mlp", "--workers", "1,2,4", "--max-steps", "3", "--timing-only", "--out", str(tmp_path)]
    assert main(["simulate", *options]) == 0
    output = capsys.readouterr().out
    assert output.count("Using allreduce") == 1
    assert "allreduce on " in output
