"""A hosted job survives whatever ends its commands, and its record tells how far it has come."""

import json
import re
import shlex
import shutil
import signal
import time
from contextlib import closing

import pytest
from launched import HERE, UNCHECKED
from lives import Life, live
from site_threads import wait_until
from time_limits import scale_timeout

from anabranch.sites import Offer

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def life(tmp_path):
    with closing(Life(tmp_path)) as life:
        yield life


@pytest.fixture
def long_life(tmp_path):
    with closing(Life(tmp_path, epochs=100)) as life:
        life.order("slow")
        yield life


def flatten(text):
    return " ".join(text.split())


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.full_only) for seed in range(2, 8))])
def test_random_life_loses_no_saved_step_and_ends_with_equal_weights(tmp_path, seed):
    assert live(tmp_path, seed)


@pytest.mark.parametrize("habits", [["shuffles"], pytest.param(["shuffles", "saves"], marks=pytest.mark.full_only)])
def test_loop_without_out_resumes_its_copy_in_a_renamed_folder_and_then_deletes_it(life, habits):
    output = flatten(life.host(*habits, FAIL_AT="13").finish())
    assert "its last training has failed" in output
    assert "resumes it from step 13" in output
    assert list(life.folder.glob("a/.anabranch/job-1/host/saved/**/*.safetensors"))
    (life.folder / "a").rename(life.folder / "b")
    output = flatten(life.resume(*habits, machine="b").finish())
    assert "This site resumes from step 13" in output
    assert "epochs that are finished will be empty" in output
    assert life.read_steps() == list(range(1, 31))
    assert life.read_result("b") == life.train_alone("shuffles")
    assert not list(life.folder.glob("**/*.safetensors"))


@pytest.mark.parametrize("habit", ["saves", pytest.param("out", marks=pytest.mark.full_only)])
def test_failure_after_a_validation_keeps_the_order_of_the_next_epoch(life, habit):
    habits = ("validates", "shuffles", "scheduler", habit)
    life.host(*habits, FAIL_AFTER="2").finish()
    life.resume(*habits).finish()
    assert life.read_result("a") == life.train_alone(*habits)


@pytest.mark.parametrize("habit", [pytest.param("restores_early", marks=pytest.mark.full_only), "restores_late"])
def test_script_that_restores_its_own_state_wins(life, habit):
    life.host(habit, FAIL_AT="13").finish()
    assert "restored a state of its own" in flatten(life.resume(habit).finish())
    assert len(life.read_steps()) == 13 + 20
    assert life.read_result("a") == life.train_alone()


@pytest.mark.full_only
def test_job_with_out_resumes_after_its_folder_was_renamed(life):
    life.host("out", options=["--new"], FAIL_AT="13").finish()
    (life.folder / "a").rename(life.folder / "b")
    assert "This site resumes from step 13" in flatten(life.host("out", machine="b").finish())
    assert life.read_steps() == list(range(1, 31))


@pytest.mark.full_only
def test_new_job_does_not_pass_off_the_checkpoint_of_another_as_its_result(life):
    life.host("out").finish()
    assert "earlier-job-1" in life.host("out", "shifted").finish()
    assert life.read_result("a") == life.train_alone("shifted")


@pytest.mark.full_only
def test_friend_waits_for_the_host_and_a_plain_host_there_names_its_checkpoint(long_life):
    life = long_life
    host = life.host()
    token = host.read_token()
    friend = life.start("b", "join", token, "--yes")
    life.await_steps("ab")
    assert "site2" in life.start("b", "status").finish()
    host.kill()
    friend.await_text("The host does not answer")
    assert "stop `join` with Ctrl-C, and run `anabranch host --take-over" in flatten(
        life.start("b", "status").finish(1)
    )
    friend.process.terminate()
    friend.process.wait(scale_timeout(60))
    saved = life.read_saved()
    output = flatten(life.start("b", "join", token, ANABRANCH_JOIN_SECONDS="2").finish(1))
    assert f"This site has saved step {saved}" in output
    assert "anabranch host --take-over site2-" in output
    [files] = life.folder.glob("b/job-*")
    for place in ("b", f"b/{files.name}"):
        assert f"saved step {saved} in" in flatten(life.host(machine=place).finish(2))
    count = len(life.read_steps())
    host = life.resume()
    host.await_text("for site2")
    life.start("b", "join", token)
    life.await_steps("a")
    assert min(life.read_steps()[count:]) >= saved
    record = json.loads((life.folder / "a/.anabranch/job-1/job.json").read_text())
    assert record["saved"]["site2"] >= saved
    assert record["sites"] == ["host", "site2"]


@pytest.mark.full_only
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("signals", [1, 2])
def test_site_finishes_its_step_after_one_signal_and_not_after_two(long_life, number, signals):
    life = long_life
    host = life.host(ANABRANCH_HEARTBEAT_SECONDS="60")
    life.await_steps("a")
    life.order("a.lingers")
    host.await_text("lingering")
    committed = life.read_steps()[-1]
    for _ in range(signals):
        host.process.send_signal(number)
        time.sleep(scale_timeout(2))
    life.order("a.lingers", holds=signals == 2)
    host.process.wait(scale_timeout(40))
    assert life.read_saved() == committed + (signals == 1)


@pytest.mark.full_only
def test_order_is_kept_if_the_host_first_receives_a_friends_older_state(long_life):
    life = long_life
    habits = ("validates", "shuffles", "saves")
    host = life.host(*habits)
    join = ("b", "join", host.read_token(), "--yes")
    for run, machines in ((life.start(*join), "ab"), (host, "aaaa")):
        life.await_steps(machines)
        run.process.terminate()
        run.process.wait(scale_timeout(60))
    life.order("a.prepares")
    host = life.resume(*habits)
    life.start(*join).await_text("Resuming from step")
    life.order("a.prepares", holds=False)
    life.await_steps("ab")
    life.order("slow", holds=False)
    host.finish()
    assert life.read_result("a") == life.train_alone(*habits)


@pytest.mark.full_only
def test_friend_who_cannot_save_is_not_told_that_ctrl_c_saves(long_life):
    host = long_life.host("out")
    friend = long_life.start("b", "join", host.read_token(), "--yes")
    long_life.await_steps("ab")
    for number in range(1, 5):
        next(long_life.folder.glob("b/job-*/run/site2")).joinpath(f"checkpoint-{number}").touch()
    host.kill()
    friend.await_text("too full for a checkpoint")
    assert "press Ctrl-C" not in friend.output


@pytest.mark.full_only
def test_friend_who_still_prepares_learns_that_the_job_has_finished(long_life):
    long_life.order("b.prepares")
    host = long_life.host()
    friend = long_life.start("b", "join", host.read_token(), "--yes")
    friend.await_text("preparing")
    long_life.order("slow", holds=False)
    host.finish()
    assert "has finished without this site" in friend.finish(1)


@pytest.mark.full_only
@pytest.mark.parametrize("name", ["trainer", "lightning"])
@pytest.mark.parametrize("strategy", ["allreduce", "diloco --every 2"])
def test_trainer_without_checkpoints_continues_at_the_friend(life, name, strategy):
    for place in ("a", "alone"):
        shutil.copy(HERE / "real_trainers.py", life.folder / place)
    command = ("python", "real_trainers.py", name)
    variables = {"EPOCHS": "400", "WAIT_AT": "1"}
    host = life.start("a", "host", *UNCHECKED, "--strategy", strategy, "--", *command, **variables)
    friend = life.start("b", "join", host.read_token(), "--yes", **variables, ANABRANCH_JOIN_SECONDS="8")

    wait_until(lambda: "site2" in json.loads((life.folder / "a/.anabranch/job-1/job.json").read_text())["sites"], 60)
    wait_until(lambda: json.loads((life.folder / "a/.anabranch/job-1/job.json").read_text())["step"] > 150, 60)
    host.kill()
    words = re.search(r"\n  anabranch (host --take-over .*)", friend.finish(1))[1].split()
    output = flatten(life.start("b", *words, "--listen", "127.0.0.1:0", EPOCHS="400").finish())
    assert "The job has finished" in output
    assert "This site uploads nothing to a hub, and reports to no tracker. --publish" in output
    [offer] = life.folder.glob("b/job-*/.anabranch/job-1/offer.json")
    assert Offer.parse(json.loads(offer.read_text())["offer"]).command[0] == "python"
    assert int(re.search(r"This site resumes from step ([\d,]+)", output)[1].replace(",", "")) > 150
    [result] = [json.loads(path.read_text())[name] for path in life.folder.glob("b/**/result-*.json")]
    assert result["steps"] == 400 * (5 if name == "trainer" else 6)
    assert not list(life.folder.glob("b/.anabranch/*/saved"))


def test_host_changes_its_running_job_to_auto_for_good(long_life):
    life = long_life
    host = life.host()
    friend = life.start("b", "join", host.read_token(), "--yes")
    life.await_steps("ab")
    assert "allreduce" in life.start("a", "status").finish()
    assert "changes to the strategy auto" in flatten(life.start("a", "host", "--strategy", "auto").finish())
    wait_until(lambda: all("the job changes to the strategy auto" in flatten(x.output) for x in (host, friend)), 60)
    host.kill()
    friend.process.terminate()
    friend.process.wait(scale_timeout(60))
    take_over = shlex.split(re.search(r"\n  anabranch (host --take-over .*)", friend.output)[1])
    for machine, begin in (("b", lambda: life.start("b", *take_over, "--listen", "127.0.0.1:0")), ("a", life.resume)):
        run = begin()
        life.await_steps(machine)
        place = machine if machine == "a" else f"b/{next(life.folder.glob('b/job-*')).name}"
        wait_until(lambda: "allreduce" not in life.start(place, "status").finish(), 60)  # noqa: B023
        run.kill()
