"""A resumed run that changes its plan, or returns to a checkpoint."""

import itertools
import json
import os
import shutil

import pytest
import torch
from cli_helpers import checkpoints, error_message_of, interrupting_training, read_step_log, summary, write_data

import anabranch
from anabranch.cli.main import main
from anabranch.training import setup
from anabranch.training.checkpoint.format import find_damage, list_steps
from anabranch.training.run_directory import RunDirectory

DILOCO = "--workers 2 --strategy diloco --every 2 --outer-learning-rate 0.7 --outer-momentum 0.5"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_data(tmp_path)


def train(out, options=""):
    common = "train --data tiny.npz --model mlp:16-8-3 --batch-size 4 --threads 1 --optimizer adamw --lr 0.01"
    assert main(f"{common} --out {out} {options}".split()) == 0


def resume(options):
    assert main(f"train --resume {options}".split()) == 0


def get_hash(path):
    return summary(RunDirectory(path).path)["weights_sha256"]


def read_output(capsys):
    return " ".join("".join(capsys.readouterr()).split())


def list_logged_steps(path):
    return [line["step"] for line in read_step_log(path) if line["kind"] == "step"]


@pytest.mark.parametrize(
    "strategy",
    [
        "",
        *(
            pytest.param(options, marks=pytest.mark.slow)
            for options in ("--workers 3", DILOCO, DILOCO.replace("diloco", "streaming-diloco"), "--eval-every 7")
        ),
    ],
)
def test_extending_the_constant_phase_of_wsd_gives_the_weights_of_the_longer_run(strategy, tmp_path, capsys):
    options = f"--schedule wsd --warm-up-steps 3 --keep-every 10 {strategy}"
    train("long", f"--max-steps 60 {options}")
    train("run", f"--max-steps 30 {options}")
    short = get_hash(tmp_path / "run")
    resume("run:20 --max-steps 60")
    assert "jumps" not in read_output(capsys)
    assert get_hash(tmp_path / "run") == get_hash(tmp_path / "long")
    assert read_step_log(tmp_path / "run") == read_step_log(tmp_path / "long")
    assert get_hash(tmp_path / "run/kept/step-30") == short


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["", "--workers 3 --strategy allreduce", "--eval-every 7"])
@pytest.mark.parametrize(("short", "long"), [("--max-steps 17", "--max-steps 40"), ("--epochs 2", "--epochs 4")])
def test_finished_run_with_a_constant_rate_continues_as_if_it_had_been_longer(strategy, short, long, tmp_path):
    train("long", f"--schedule constant {strategy} {long}")
    train("run", f"--schedule constant {strategy} {short}")
    resume(f"run {long}")
    assert get_hash(tmp_path / "run") == get_hash(tmp_path / "long")
    assert list_logged_steps(tmp_path / "run") == list_logged_steps(tmp_path / "long")


def test_schedule_that_jumps_is_reported_with_both_rates(capsys):
    train("run", "--max-steps 10 --schedule cosine")
    resume("run --max-steps 20")
    assert "the learning rate jumps from 0 to 0.005" in read_output(capsys)


def test_new_rate_applies_from_the_checkpoint_on(tmp_path):
    model = anabranch.fit(torch.nn.Linear(1, 2), (torch.ones(8, 1), torch.arange(8) % 2), max_steps=1, progress=False)
    start = {name: x.clone() for name, x in model.model.state_dict().items()}
    data = torch.ones(8, 1), torch.zeros(8, dtype=torch.long)
    options = {"batch_size": 4, "optimizer": "sgd", "momentum": 0.0, "schedule": "constant"}
    options |= {"out": tmp_path / "run", "progress": False, "loss": torch.nn.functional.cross_entropy}
    anabranch.fit(model.model, data, max_steps=2, learning_rate=0.5, **options)
    result = anabranch.fit(model.model, data, max_steps=4, learning_rate=0.1, resume=True, **options)
    expected = torch.nn.Linear(1, 2)
    expected.load_state_dict(start)
    for rate in (0.5, 0.5, 0.1, 0.1):
        expected.zero_grad()
        torch.nn.functional.cross_entropy(expected(data[0]), data[1]).backward()
        torch.optim.SGD(expected.parameters(), lr=rate).step()
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict())


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["", DILOCO])
@pytest.mark.parametrize("change", ["--batch-size 7", "--accumulate 2", "--seed 5", "--lr 0.001"])
def test_changed_run_resumes_bitwise_after_an_interruption(strategy, change, tmp_path, monkeypatch):
    train("run", f"--max-steps 30 --keep-every 4 {strategy}")
    unchanged = get_hash(tmp_path / "run")
    shutil.copytree("run", "copy")
    resume(f"run:8 {change}")
    with interrupting_training(monkeypatch, steps=6):
        assert main(f"train --resume copy:8 {change}".split()) != 0
    resume("copy")
    assert get_hash(tmp_path / "run") == get_hash(tmp_path / "copy") != unchanged
    assert list_logged_steps(tmp_path / "copy") == list(range(30))


def test_repeating_the_command_does_not_return_again(tmp_path, monkeypatch, capsys):
    train("run", "--max-steps 20 --keep-every 5")
    command = ["train", "--resume", "run:5", "--lr", "0.001"]
    with interrupting_training(monkeypatch, steps=7):
        assert main(command) != 0
    capsys.readouterr()
    assert main(command) == 0
    assert "has already returned to step 5" in read_output(capsys)
    finished = (tmp_path / "run/summary.json").read_text()
    assert main(command) == 0
    assert (tmp_path / "run/summary.json").read_text() == finished
    assert [path.name for path in tmp_path.glob("run/kept/*")] == ["step-20"]
    (change,) = RunDirectory(tmp_path / "run").read_changes()
    assert (change["step"], change["returned_from"], change["options"]) == (5, 20, {"learning_rate": [0.01, 0.001]})
    resume("run:5 --lr 0.002")
    assert (tmp_path / "run/kept/step-20-2").is_dir()


def test_return_to_the_newest_checkpoint_is_not_repeated_and_the_original_command_keeps_the_change(tmp_path, capsys):
    train("run", "--max-steps 10 --keep-every 5")
    for _ in range(2):
        resume("run:10 --max-steps 20 --lr 0.001")
    finished = (tmp_path / "run/summary.json").read_text()
    capsys.readouterr()
    train("run", "--max-steps 10 --auto-resume")
    assert "it continues with --learning-rate 0.001, --max-steps 20" in read_output(capsys)
    assert (tmp_path / "run/summary.json").read_text() == finished
    assert len(RunDirectory(tmp_path / "run").read_changes()) == 1


def test_fit_keeps_the_options_that_a_resumed_call_omits(tmp_path):
    anabranch.fit("mlp", "tiny.npz", max_steps=4, seed=5, accumulate=2, batch_size=4, out="run", progress=False)
    anabranch.fit("mlp", "tiny.npz", max_steps=8, resume="run", progress=False)
    assert [change["options"] for change in RunDirectory(tmp_path / "run").read_changes()] == [{"max_steps": [4, 8]}]


class Kill(BaseException):
    pass


@pytest.mark.slow
def test_kill_at_any_point_of_a_return_loses_no_checkpoint(tmp_path, monkeypatch):
    train("original", "--max-steps 12 --keep-every 4")
    original = {
        step: (path / "model.safetensors").read_bytes()
        for step, path in list_steps(RunDirectory(tmp_path / "original")).items()
    }
    change_plan, hashes = setup.change_plan, set()

    def change_until_killed(*arguments):
        calls = itertools.count()

        def make_mortal(function):
            def call(*values, **keywords):
                if next(calls) >= point:  # A dead process cleans nothing up either.
                    raise Kill
                return function(*values, **keywords)

            return call

        with monkeypatch.context() as patch:
            for name in ("replace", "rename", "unlink", "link", "mkdir", "rmdir"):
                patch.setattr(os, name, make_mortal(getattr(os, name)))
            change_plan(*arguments)

    for point in itertools.count():
        run = shutil.copytree("original", tmp_path / f"run{point}")
        with monkeypatch.context() as patch:
            patch.setattr(setup, "change_plan", change_until_killed)
            try:
                resume(f"{run}:4 --lr 0.001")
                break
            except Kill:
                pass
        for is_repeated in (False, True):
            if is_repeated:
                resume(f"{run}:4 --lr 0.001")
            paths = [path for each in (run, *run.glob("kept/step*")) for path in checkpoints(each)]
            assert not any(map(find_damage, paths))
            assert set(original.values()) <= {(path / "model.safetensors").read_bytes() for path in paths}
        hashes.add(get_hash(run))
    assert point > 15
    assert hashes == {get_hash(run)}


def test_diverged_run_gives_the_command_that_saves_it(tmp_path, capsys):
    train("run", "--max-steps 8 --keep-every 4 --optimizer sgd --schedule constant")
    capsys.readouterr()
    assert main(["train", "--resume", "run", "--max-steps", "40", "--lr", "1e30"]) != 0
    assert "(4, 8), run: anabranch train --resume run:STEP --learning-rate RATE" in read_output(capsys)
    assert main(["evaluate", "run"]) == 0
    resume("run:8 --learning-rate 0.005")
    assert list_logged_steps(tmp_path / "run") == list(range(40))


def test_kept_checkpoints_outlast_newer_ones_and_cleaning(tmp_path):
    train("run", "--max-steps 26 --keep-every 10 --checkpoint-seconds 0")
    first, second, _, last = list_steps(RunDirectory(tmp_path / "run"))
    assert (first, second, last) == (10, 20, 26)
    assert main(["runs", ".", "--clean", "--yes"]) == 0
    assert list(list_steps(RunDirectory(tmp_path / "run"))) == [10, 20]


@pytest.mark.slow
def test_report_lists_and_marks_each_change(tmp_path):
    train("run", "--max-steps 10 --keep-every 5")
    resume("run:5 --batch-size 8")
    resume("run --max-steps 15")
    assert main(["report", "run"]) == 0
    page = (tmp_path / "run/report.html").read_text(encoding="utf-8")
    assert "Returned from step 10; --batch-size from 4 to 8. The earlier state is in kept/step-10." in page
    assert "--max-steps from 10 to 15" in page
    assert all(f'"x0":{step},"x1":{step}' in page.replace(" ", "") for step in (5, 10))
    formats = [json.loads((path / "state.json").read_text())["format"] for path in checkpoints(tmp_path / "run")]
    assert set(formats) == {7}


@pytest.mark.parametrize(
    ("start", "change", "message"),
    [
        ("--max-steps 9 --keep-every 4", "run:5", "no checkpoint at step 5. Its nearest steps are 4, 8, 9"),
        ("--max-steps 9", "run --max-steps 5", "has reached step 9, so this plan leaves nothing to train"),
        ("--max-steps 9", "run --lr 0.5", "has reached step 9, so this plan leaves nothing to train"),
        ("--max-steps 9", "run --seed 7", "Give each seed its own --out"),
        ("--max-steps 9", "run --weight-decay 0.5", "--weight-decay"),
        ("--epochs 1 --workers 2 --strategy downpour --optimizer sgd", "run:6", "needs a synchronous strategy"),
        ("--epochs 1 --workers 2 --strategy downpour --optimizer sgd", "run --epochs 2", "--epochs 1"),
    ],
)
def test_impossible_change_is_explained_and_alters_nothing(start, change, message, tmp_path, capsys):
    train("run", start)
    files = {path: path.read_bytes() for path in (tmp_path / "run").rglob("*") if path.is_file()}
    assert message in error_message_of(capsys, 2, "train", "--resume", *change.split())
    assert {path: path.read_bytes() for path in (tmp_path / "run").rglob("*") if path.is_file()} == files
