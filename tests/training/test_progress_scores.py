"""Progress output shows the test scores that were just measured, and the progress of a long final evaluation."""

import io
import re
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from rich.console import Console
from torch import nn

import anabranch
from anabranch import Epoch, TaskInfo
from anabranch.cli.main import main
from anabranch.training.callbacks import progress
from anabranch.training.callbacks.progress import BarDisplay, PlainDisplay
from anabranch.types import Step

X = torch.rand(100, 4, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0.5).long()


def show(kind: type[PlainDisplay] | type[BarDisplay], **scores: Any) -> str:
    stream = io.StringIO()
    display = kind(Console(file=stream, force_terminal=kind is BarDisplay, width=80))
    display.on_task_begin(TaskInfo("training", 1, 5000, max_steps=5000))
    display.on_epoch(Epoch("training", 1, "loss", 0.1234, 0.1234, 10, 0.1, 0.0, steps=5000, last=True, **scores))
    display.close()
    return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", stream.getvalue()).strip().splitlines()[-1]


@pytest.mark.parametrize(
    ("scores", "plain", "bar"),
    [
        ({"test_error": 0.0529, "test_loss": 0.2}, "test error 5.29%", "test 5.29%"),
        ({"test_error": 0.0}, "test error 0.00%", "test 0.00%"),
        ({"test_loss": 2.345, "metrics": {"f1": 0.5, "x" * 60: 1.0}}, "test loss 2.345, f1 0.5", "test 2.345"),
        ({"metrics": {"none": None, "f1": 0.5}}, "test f1 0.5", "test 0.5"),
        ({"log_likelihood": -85.25}, "test log-likelihood -85.25", "test -85.25"),
    ],
)
def test_progress_line_shows_the_test_score_within_80_columns(scores: dict[str, Any], plain: str, bar: str) -> None:
    for kind, expected in ((PlainDisplay, plain), (BarDisplay, bar)):
        line = show(kind, **scores)
        assert expected in line
        assert "step 5,000/5,000" in line
        assert len(line) <= 80


@pytest.mark.parametrize("kind", [PlainDisplay, BarDisplay])
def test_progress_line_has_no_test_score_unless_one_was_measured(kind: type[PlainDisplay]) -> None:
    assert "test" not in show(kind)


def test_each_progress_line_has_the_score_of_its_evaluation(capsys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PlainDisplay, "pause", 0)
    result = anabranch.fit(nn.Linear(4, 2), DATA, strategy="allreduce", workers=3, max_steps=6, eval_every=2, threads=1)
    shown = re.findall(r"^training: step .* test error (\S+%)", capsys.readouterr().out, re.MULTILINE)
    assert shown == [f"{epoch.test_error:.2%}" for epoch in result.epochs]
    assert len(shown) == 3


@pytest.mark.slow
def test_score_on_a_validation_split_is_not_called_a_test_score(capsys: Any, tmp_path: Any) -> None:
    options = "--model mlp --epochs 1 --test-each-epoch --validation-fraction 0.2"
    assert main(["train", *options.split(), "--out", str(tmp_path / "run")]) == 0
    assert re.search(r"^training: epoch 1/1, loss \S+, validation error ", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.parametrize(("seconds_per_batch", "expected"), [(0, []), (1, [("8", "3")])])
def test_only_a_long_final_evaluation_shows_progress(
    seconds_per_batch: int, expected: list[tuple[str, str]], capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, model = SimpleNamespace(now=0), nn.Linear(4, 2)
    model.register_forward_hook(lambda *_: setattr(clock, "now", clock.now + seconds_per_batch))
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    anabranch.fit(model, DATA, epochs=2, batch_size=4, test_each_epoch=True, threads=1)
    assert re.findall(r"examples evaluated: (\d+) of 20, (\d+) s left", capsys.readouterr().out) == expected


@pytest.mark.parametrize("max_steps", [1000, None])
@pytest.mark.parametrize(("kind", "expected"), [(PlainDisplay, r" (9\d|10\d) s left"), (BarDisplay, "0:01:40")])
def test_time_left_ignores_the_steps_that_a_site_has_missed(kind, expected, max_steps, monkeypatch):
    now, stream = 0.0, io.StringIO()
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now))
    display = kind(Console(file=stream, force_terminal=kind is BarDisplay, width=80, get_time=lambda: now))
    display.is_site = True
    display.on_task_begin(TaskInfo("training", 50, 20, max_steps=max_steps))
    for index in (0, 1, *range(880, 900)):
        now += 1
        display.on_step("training", Step(index, index // 20, 1.0, 1))
    display.on_epoch(Epoch("training", 45, "loss", 1.0, 1.0, 20, 0.1, 0.0, steps=900))
    display.close()
    assert re.search(expected, stream.getvalue())


def test_time_left_ignores_a_wait_for_a_missing_site(monkeypatch):
    now, stream = 0.0, io.StringIO()
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now))
    display = PlainDisplay(Console(file=stream, width=80))
    display.tokens, display.is_site = SimpleNamespace(length=64, workers=1), True
    display.on_task_begin(TaskInfo("training", 1, 100, max_steps=100))
    now += 300  # until the other site has started
    for index in range(50):
        if index == 30:
            display.exclude_wait()
            now += 600
        now += 1
        display.on_step("training", Step(index, 0, 1.0, 1))
    lines = re.findall(r"step (\d+)/100, .* (\d+) s left", stream.getvalue())
    assert int(lines[-1][0]) > 40
    assert all(int(step) + int(left) == 100 for step, left in lines)


@pytest.mark.parametrize("kind", [PlainDisplay, BarDisplay])
@pytest.mark.parametrize("length", [None, 64])
def test_speed_ignores_waits_for_missing_sites(monkeypatch, kind, length):
    now, stream = 0.0, io.StringIO()
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: now))
    display = kind(Console(file=stream, width=120, get_time=lambda: now))
    display.tokens = length and SimpleNamespace(length=length, workers=1)
    display.is_site = True
    display.on_task_begin(TaskInfo("training", 2, 50))
    now += 300  # until the other site has started
    for index in range(50):
        if index == 30:
            display.exclude_wait()
            now += 600
        now += 1
        display.on_step("training", Step(index, 0, 1.0, 12))
    display.on_epoch(Epoch("training", 1, "loss", 1.0, 1.0, 600, 0.1, 0.0, steps=50))
    display.close()
    speeds = re.findall(r"([\d.]+)(?: [a-z]+)?/s", stream.getvalue())
    assert set(map(float, speeds)) == {12 * (length or 1)}
