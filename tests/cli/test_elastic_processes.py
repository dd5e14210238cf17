"""Results are bitwise identical for any number of processes, after a mid-epoch stop, and after a process failure."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import multiplexed_main
import pytest
from cli_helpers import assert_same_result, checkpoints, error_message_of, resume, summary, train, write_data
from launching import run_mpi
from test_restarts import KILLED_MODEL

from anabranch.cli.main import main
from anabranch.errors import RunLost
from anabranch.strategies.registry.catalogue import CATALOGUE, SELF_CONTAINED
from anabranch.training import journal
from anabranch.training.journal import RunJournal
from anabranch.training.launch import run_with_restarts
from anabranch.utils import watchdog

pytestmark = pytest.mark.usefixtures("warm_python")
RUN = ["--workers", "3", "--batch-size", "4", "--epochs", "2", "--threads", "1"]


@pytest.fixture
def data(tmp_path):
    return write_data(tmp_path / "data")


@contextmanager
def stopped_after(steps):
    """Send SIGTERM after `steps` steps, and let the run stop mid-epoch however short its epochs are."""
    on_step, seen_steps = RunJournal.on_step, []

    def counting(journal, step):
        on_step(journal, step)
        if journal._is_leader:
            seen_steps.append(step)
            if len(seen_steps) == steps:
                os.kill(os.getpid(), signal.SIGTERM)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(journal, "MIN_INTERRUPT_SECONDS", 0.0)
        patch.setattr(journal, "POLL_SECONDS", 1e-9)
        patch.setattr(RunJournal, "on_step", counting)
        yield


# One launch runs all conformance checks and all strategies.
def test_several_workers_per_mpi_process_give_same_weights_as_simulation(tmp_path):
    done = run_mpi(2, Path(multiplexed_main.__file__), ["mpi", "3", str(tmp_path)], tmp_path)
    assert done.returncode == 0, done.stderr
    expected = multiplexed_main.train_all_cases("simulated", 3)
    for rank in range(2):
        assert json.loads((tmp_path / f"{rank}.json").read_text()) == expected


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        *((f"--strategy {name}" + " --every 3" * ("every" in CATALOGUE[name].takes), 5) for name in SELF_CONTAINED),
        ("--persistent --centred", 1),
        ("--strategy allreduce --compress int8 --optimizer adam", 2),
        ("--model dbn:16-8 --model-parallel 2 --persistent", 6),
        ("--model dbn:16-8 --finetune-dropout 0.3 --finetune-batch-size 4", 10),
        ("--model dbn:16-8 --finetune-dropout 0.3 --finetune-batch-size 4 --outputs logistic", 10),
    ],
)
def test_resume_after_mid_epoch_sigterm_matches_uninterrupted_run(options, steps, data, tmp_path, capfd):
    assert train(data, tmp_path / "whole", *RUN, *options.split()) == 0
    with stopped_after(steps):
        assert train(data, tmp_path / "run", *RUN, *options.split()) == 143
    assert f"after step {steps % 4} of epoch" in capfd.readouterr().err
    assert json.loads((checkpoints(tmp_path / "run")[-1] / "state.json").read_text())["progress"]["running"]["position"]
    assert resume(tmp_path / "run") == 0
    assert_same_result(tmp_path / "whole", tmp_path / "run")


@pytest.mark.parametrize("backend", [[], ["--backend", "torch"]])
def test_resume_with_different_process_count_matches_uninterrupted_run(backend, data, tmp_path):
    assert train(data, tmp_path / "whole", *RUN, "--finetune-workers", "one") == 0
    with stopped_after(2):
        assert train(data, tmp_path / "run", *RUN, "--finetune-workers", "one") == 143
    assert main(["runs", str(tmp_path)]) == main(["report", str(tmp_path / "run")]) == 0
    assert resume(tmp_path / "run", "--processes", "2", *backend) == 0
    assert summary(tmp_path / "run")["processes"] == 2
    assert_same_result(tmp_path / "whole", tmp_path / "run")


def test_parameter_server_can_share_a_process_with_workers(data, tmp_path):
    assert train(data, tmp_path / "run", *RUN, "--strategy", "downpour", "--processes", "2") == 0
    assert [summary(tmp_path / "run")[name] for name in ("workers", "servers", "processes")] == [3, 1, 2]


def test_fault_tolerant_training_survives_rank_0_crash_without_restart(data, tmp_path, capfd, monkeypatch):
    (tmp_path / "dying_first.py").write_text(KILLED_MODEL.replace('"1"', '"0"'))
    monkeypatch.chdir(tmp_path)
    options = [*RUN, "--model", "dying_first:net", "--epochs", "6", "--checkpoint-seconds", "0"]
    assert train(data, tmp_path / "whole", *options) == 0
    assert train(data, tmp_path / "run", *options, "--survive") == 0
    output = capfd.readouterr()
    assert "1 of 3 processes failed" in output.out
    assert "resuming after epoch" in output.out
    assert "restart" not in output.err.lower()
    assert_same_result(tmp_path / "whole", tmp_path / "run")


def test_watchdog_kills_frozen_process_but_not_sleeping_process():
    script = "import os, time\nfrom anabranch.utils.watchdog import running_watchdog\nwith running_watchdog(): "
    bodies = f"os.kill(os.getpid(), {signal.SIGSTOP:d})", f"time.sleep({watchdog.SILENT_SECONDS + 1.5})"
    started = [subprocess.Popen([sys.executable, "-c", script + body]) for body in bodies]
    assert [process.wait() for process in started] == [-signal.SIGKILL, 0]


def test_automatic_restarts_are_abandoned_when_the_same_failure_repeats(capfd):
    def start(_):
        raise RunLost("rank 1", "rank 1 failed", None)

    with pytest.raises(RunLost):
        run_with_restarts(start, ["train"], 100)
    assert capfd.readouterr().err.count("of 100") == 2


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--processes 2 --strategy hogwild", "one process per rank"),
        ("--processes 2 --strategy downpour --server window", "one process per rank"),
        ("--processes 5", "at most 4 processes"),
        ("--processes 0", "1 or more"),
        ("--processes 2 --backend simulated", "runs in one process"),
        ("--survive --strategy downpour", "--survive requires a synchronous strategy"),
    ],
)
def test_invalid_processes_or_survive_option_is_usage_error(options, expected, capfd):
    assert expected in error_message_of(capfd, 2, "train", "--workers", "4", *options.split())
