"""Directories and backups of an earlier job, which must not pass for those of a new one."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from site_threads import wait_until
from test_adoption import job  # noqa: F401 (a fixture)
from time_limits import scale_timeout

from anabranch.cli.main import main
from anabranch.training.checkpoint.format import read_state
from anabranch.training.run_directory import list_checkpoints

# ruff: noqa: F811
pytestmark = pytest.mark.processes
OPTIONS = "--model mlp:4-2 --scale none --strategy averaging --every 5 --lr 0.01 --batch-size 4"
ENDLESS = f"{OPTIONS} --max-steps 1000000"


def write_data(name, seed):
    inputs = np.random.default_rng(seed).normal(size=(400, 4)).astype("float32")
    np.savez(name, x=inputs, y=(inputs[:, 0] > 0).astype(int))


def count_rounds(job, name):
    return sum(entry["kind"] == "round" for entry in job.runs[name].read_membership())


def lose_east_and_coordinator(job):
    write_data("old.npz", 0)
    sites = [job.train(f"old.npz {ENDLESS}"), job.join("old.npz")]
    wait_until(lambda: count_rounds(job, "west") > 2, 120)
    job.stop(*sites)
    job.relay.stop()
    job.relay.start()
    shutil.rmtree("runs/east")
    for name in job.runs:
        Path(f"{name}.log").write_text("")


def test_earlier_checkpoint_is_refused_if_a_site_now_has_other_data(job):
    lose_east_and_coordinator(job)
    write_data("new.npz", 1)
    job.train(f"new.npz {ENDLESS}")
    job.await_text("east", "Waiting for")
    assert job.join("old.npz").wait(scale_timeout(60)) == 2
    assert "the site east had other data. To join the new job, pass a new --out" in job.read("west")
    assert count_rounds(job, "east") == 0


def test_site_with_the_checkpoint_stays_and_turns_away_one_with_other_data(job):
    lose_east_and_coordinator(job)
    write_data("new.npz", 1)
    west = job.join("old.npz")
    job.await_text("west", "Waiting for")
    assert job.train(f"new.npz {ENDLESS}").wait(scale_timeout(60)) == 2
    assert "it had other data in the checkpoint" in job.read("east")
    assert "Then, at west, pass a new --out." in job.read("east")
    job.await_text("west", "is turned away")
    assert count_rounds(job, "east") == 0
    job.train(f"old.npz {ENDLESS}")
    wait_until(lambda: count_rounds(job, "east"), 120)
    assert west.poll() is None


@pytest.mark.parametrize("first", ["east", "west"])
def test_checkpoint_with_a_changed_plan_wins_although_a_site_has_other_data(first, job):
    lose_east_and_coordinator(job)
    write_data("new.npz", 1)
    saved = read_state(list_checkpoints(job.runs["west"].checkpoints)[-1])
    starts = {
        "east": lambda: job.train(f"new.npz {OPTIONS} --max-steps 2000000"),
        "west": lambda: job.start("west", "train", "--resume", "runs/west", "--max-steps", "2000000"),
    }
    starts.pop(first)()
    job.await_text(first, "Waiting for")
    starts.popitem()[1]()
    wait_until(lambda: count_rounds(job, "east"), 120)
    assert job.runs["east"].read_membership()[0]["step"] == saved["progress"]["steps"]
    assert "Then, at west, pass a new --out." in job.read("east")
    assert "It has other data than before." in job.read("west")


@pytest.mark.parametrize("first", ["east", "west"])
def test_recovery_waits_only_for_the_recorded_sites_and_tells_both(first, job, monkeypatch):
    lose_east_and_coordinator(job)
    monkeypatch.setenv("ANABRANCH_HEARTBEAT_SECONDS", "1000")  # The wait for unknown sites would outlast the test.
    saved = read_state(list_checkpoints(job.runs["west"].checkpoints)[-1])
    assert saved["job"]["sites"].keys() == {"east", "west"}
    starts = {"east": lambda: job.train(f"old.npz {ENDLESS}"), "west": lambda: job.join("old.npz")}
    starts.pop(first)()
    job.await_text(first, "Waiting for")
    starts.popitem()[1]()
    wait_until(lambda: count_rounds(job, "east"), 120)
    assert job.runs["east"].read_membership()[0]["step"] == saved["progress"]["steps"]
    assert "Then, at west, pass a new --out." in job.read("east")
    assert "Then, here, pass a new --out." in job.read("west")


def test_finished_job_and_its_backup_are_kept_out_of_the_next(job):
    write_data("old.npz", 0)
    job.finish(job.train(f"old.npz {OPTIONS} --max-steps 10"), job.join("old.npz --backup store"))
    job.capsys.readouterr()
    assert main(["join", "west.token", "old.npz", "--backup", "store"]) == 0
    assert "had already finished, so nothing is trained" in job.capsys.readouterr().err

    Path("east.log").unlink()  # The first job may have waited too.
    job.start("east", *f"train old.npz {OPTIONS} --max-steps 20 --token-file east.token --min-sites 2".split())
    job.await_text("east", "Waiting for 1 more site")
    assert "pass a new --out and a new --backup" in job.run("join west.token old.npz --backup store", 2)
    assert job.run("join west.token old.npz --backup store --out next", 2).endswith("Pass a new --backup.")
    shutil.move("store/west", "store/north")
    assert "backup of another job" in job.run("join west.token old.npz --backup store --out next", 2)
    assert "nothing is trained" not in job.run("join west.token old.npz --backup other --out next")
