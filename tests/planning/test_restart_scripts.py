"""The scripts that keep a site running: `restart.sh`, and those for Slurm."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from time_limits import scale_timeout

import anabranch
from anabranch import errors

pytestmark = pytest.mark.slow

TINY = "transformer:layers=1,hidden=32,vocabulary=256,sequence_length=16"


@pytest.fixture(scope="module")
def plan():
    job = {"nodes": 3, "sites": 3, "steps": 1000, "curves": False, "coordinator": "127.0.0.1:9"}
    return anabranch.plan(TINY, "ethernet-1g", strategies="diloco --every 10,allreduce", **job)


@pytest.fixture
def start(plan, tmp_path):
    """Return a function that starts a script, with the given shell code in place of some programs."""
    plan.save(tmp_path)
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"

    def run(script, *arguments, **programs):
        for name, text in ({"sleep": ":"} | programs).items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
            (tmp_path / name).chmod(0o755)
        command = ["sh", f"scripts/diloco-every-10/{script}", *arguments]
        environment = os.environ | {"PATH": path, "SLURM_JOB_ID": "7"}
        return subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True)

    return run


def finish(process):
    text = process.communicate(timeout=scale_timeout(60))[1]
    return process.returncode, text


def wait_for(path):
    deadline = time.monotonic() + scale_timeout(20)
    while not (path.exists() and path.read_text()):
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_one_of_three_sites_may_be_missing_except_under_allreduce(plan):
    assert " --min-sites 2 " in plan["diloco"].commands[1]
    assert " --min-sites 3 " in plan["allreduce"].commands[1]
    assert " --keep-every 200 " in plan["diloco"].commands[1]


@pytest.mark.parametrize(("successful_run", "code", "runs"), [(3, 0, 3), (99, 1, 11)])
def test_failed_site_is_restarted_until_it_finishes_but_not_for_ever(start, tmp_path, successful_run, code, runs):
    program = f'echo "$@" >> runs.txt; [ $(wc -l < runs.txt) = {successful_run} ]'
    assert finish(start("restart.sh", "1", anabranch=program))[0] == code
    lines = (tmp_path / "runs.txt").read_text().splitlines()
    assert len(lines) == runs
    assert "--site 1/3" in lines[0]


@pytest.mark.processes
def test_site_that_train_refuses_is_not_restarted(start):
    code, text = finish(start("restart.sh", "0"))  # Its data is still a placeholder.
    assert (code, text.count("DATA") > 0, "restarts in" in text) == (2, True, False)
    assert "is not restarted" in text


def test_only_errors_that_would_recur_are_final():
    final = [errors.UsageError, errors.JobFinished, errors.DivergedError, errors.CheckpointError]
    passing = [errors.CoordinatorSilent, errors.CommunicationError, errors.StorageError, errors.RunLost]
    assert [kind for kind in final + passing if kind.is_final] == final


@pytest.mark.parametrize("arguments", [[], ["3"]])
def test_restart_needs_the_number_of_a_site(start, arguments):
    code, text = finish(start("restart.sh", *arguments))
    assert code
    assert "number of the site" in text or "There is no" in text


SAVING = "trap 'echo saved >> events; exit 143' TERM; echo $$ > pid; while :; do /bin/sleep 0.05; done"


def test_signal_stops_the_site_and_the_restarts(start, tmp_path):
    process = start("restart.sh", "0", anabranch=SAVING)
    wait_for(tmp_path / "pid")
    process.terminate()
    assert finish(process)[0] == 143
    assert (tmp_path / "events").read_text() == "saved\n"


@pytest.mark.parametrize(("number", "events"), [(signal.SIGUSR1, "saved\nrequeue 7\n"), (signal.SIGTERM, "saved\n")])
def test_slurm_script_requeues_after_its_checkpoint_unless_it_is_cancelled(start, tmp_path, number, events):
    slurm = {"srun": 'exec "$@"', "scancel": "kill $(cat pid)", "scontrol": 'echo "$@" >> events'}
    process = start("site-0.sbatch", anabranch=SAVING, **slurm)
    wait_for(tmp_path / "pid")
    process.send_signal(number)
    if number == signal.SIGTERM:  # Slurm sends it to the tasks too.
        os.kill(int((tmp_path / "pid").read_text()), number)
    finish(process)
    assert (tmp_path / "events").read_text() == events
