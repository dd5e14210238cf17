"""Scripts that call `spread`, programs that cannot be sites, and `anabranch train`, under `host` and `join`."""

import json
import re
import signal
import sys

import psutil
import pytest
import torch
from launched import HERE, LOOPBACK, PYTHON, UNCHECKED, make_starter
from site_threads import wait_until

from anabranch.launcher.folder import JobFolder
from anabranch.sites import Token
from anabranch.training.run_directory import RunDirectory

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform == "win32", reason="uses signals")]

LOOP = (PYTHON, HERE / "hosted_loop.py")
TORCHRUN = (PYTHON, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")
TRAIN = ("anabranch", "train", "../book.txt", "--model", "gpt:layers=1,width=16,heads=2,context=16")


@pytest.fixture
def start(request, tmp_path):
    (tmp_path / "book.txt").write_text("".join(f"Boat {n} passes the mill.\n" for n in range(400)))
    return make_starter(request, tmp_path)


def read_results(*runs):
    return [json.loads(path.read_text()) for run in runs for path in run.folder.glob("result-*.json")]


def read_state(run):
    return json.loads((run.folder / JobFolder(1).path / "job.json").read_text())["state"]


@pytest.mark.core
def test_script_with_loader_workers_and_two_trainings_gives_its_lone_result_at_two_sites(start):
    options = ("--workers", "1", "--trainings", "2")
    alone = start(*options, program=LOOP, place="alone")
    run = start("host", "--no-check", "--try-sites", "2", "--strategy", "allreduce", "--", *LOOP, *options)
    output = run.finish()
    alone.finish()
    first, second, lone = read_results(run, alone)
    assert first["weights"] == second["weights"]
    assert first["share"] + second["share"] == 1
    torch.testing.assert_close(first["weights"], lone["weights"], atol=1e-5, rtol=0)
    assert output.count("Shares of the examples") == 2
    assert not re.search(r" --[a-z]", output)
    assert read_state(run) == "finished"


def test_arguments_of_the_script_win_and_the_ignored_ones_are_named(start):
    options = json.dumps({"strategy": "averaging", "every": 4, "split_batches": False})
    run = start("host", "--no-check", "--try-sites", "2", "--strategy", "allreduce", "--", *LOOP, "--options", options)
    assert "the launcher's (allreduce) is ignored" in run.finish()
    assert [(each["strategy"], each["share"]) for each in read_results(run)] == [("Averaging", 1)] * 2


@pytest.mark.parametrize(
    ("program", "message"),
    [
        pytest.param(
            "import torch\ntry:\n torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()\nexcept Exception: pass",
            "replica = anabranch.spread(model, optimizer)",
            id="loop",
            marks=pytest.mark.core,
        ),
        pytest.param("import anabranch; anabranch.fit('mlp', 'digits', epochs=1)", "run `anabranch train`", id="fit"),
        pytest.param(
            "import anabranch, torch; m = torch.nn.Linear(1, 1)\n"
            "anabranch.spread(m, torch.optim.SGD(m.parameters()), join='127.0.0.1:1')",
            "would join another job",
            id="own coordinator",
        ),
    ],
)
def test_program_that_would_train_apart_is_stopped_with_a_remedy(program, message, start):
    run = start("host", *UNCHECKED, "--", "sh", "-c", '"$0" -c "$1\nprint(\'trained\' * 2)" || exit 2', PYTHON, program)
    output = run.finish(2)
    assert message in output
    assert "trainedtrained" not in output
    assert "Traceback" not in output


@pytest.mark.parametrize("options", [LOOPBACK, UNCHECKED])
def test_reason_of_a_refusal_follows_the_output_of_torchrun(options, start, tmp_path):
    (tmp_path / "plain.py").write_text("import torch; torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()")
    output = start("host", *options, "--", *TORCHRUN, "../plain.py").finish(1)
    assert "replica = anabranch.spread(model, optimizer)" in output.rpartition("exitcode")[2]


def test_steps_after_the_job_need_an_option(start):
    refused = start("host", *UNCHECKED, "--", *LOOP, "--probe")
    allowed = start("host", *UNCHECKED, "--allow-other-steps", "--", *LOOP, "--probe", place="allowed")
    assert "pass --allow-other-steps" in refused.finish(2)
    allowed.finish()
    assert len(read_results(refused, allowed)) == 1


def test_ranks_of_torchrun_form_one_site_if_they_average_their_gradients(start):
    host = start("host", *UNCHECKED, "--start-sites", "2", "--no-split-batches", "--", *LOOP)
    token = host.read_token()
    assert "Wrap the module in" in start("join", token, "--", *TORCHRUN, LOOP[1], place="friend").finish(1)
    friend = start("join", token, "--", *TORCHRUN, LOOP[1], "--ddp", place="friend")
    friend.finish()
    host.finish()


def test_coordinator_stays_for_the_other_site_and_the_same_command_brings_the_host_back(start, tmp_path):
    (tmp_path / "slow").touch()
    loop = (*LOOP, "--epochs", "60")
    command = ("host", *UNCHECKED, "--start-sites", "2", "--", *loop)
    host = start(*command)
    friend = start("join", host.read_token(), "--", *loop, place="friend")
    wait_until(lambda: read_state(host) == "begun", 100)
    children = psutil.Process(host.process.pid).children()
    next(each for each in children if "--epochs" in each.cmdline()).kill()
    host.await_text("the coordinator stays for site2")
    again = start(*command[:1], "--resume", *command[1 + len(UNCHECKED) :])
    again.await_text("with the state of site2")
    (tmp_path / "slow").unlink()
    friend.finish()
    again.finish()
    host.finish(137)
    first, second = read_results(again, friend)
    assert first["weights"] == second["weights"]
    assert first["steps"] == 480
    assert read_state(host) == "finished"


def test_job_at_a_coordinator_elsewhere_outlives_the_host(start, tmp_path):
    (tmp_path / "slow").touch()
    hub = start("coordinator", "--keys", "keys", *LOOPBACK, place="hub")
    hub.await_text("SHA-256")
    address = re.search(r"Listening on (\S+)\.", hub.output)[1]
    for name in ("east", "west"):
        token = start("invite", name, "--keys", "keys", "--address", address, place="hub").finish()
        (tmp_path / f"{name}.token").write_text(token)
    loop = (*LOOP, "--epochs", "40")
    host = start("host", "--token-file", "../east.token", "--start-sites", "2", "--strategy", "auto", "--", *loop)
    friend = start("join", "../west.token", "--", *loop, place="friend")
    host.await_text("the job has chosen")
    host.process.send_signal(signal.SIGINT)
    output = host.finish(130)
    assert "anabranch join" not in output
    assert "Traceback" not in output
    assert any("KeyboardInterrupt" in log.read_text(encoding="utf-8") for log in tmp_path.rglob("site.log"))
    (tmp_path / "slow").unlink()
    friend.finish()
    assert read_results(friend)[0]["steps"] == 320


def test_further_site_that_fails_at_its_start_ends_the_trial(start):
    script = 'case "$ANABRANCH_HOSTED" in *site2*) echo no memory; exit 5;; esac; sleep 300'
    output = start("host", "--no-check", "--try-sites", "2", "--", "sh", "-c", script).finish(5)
    assert re.search(r"The site site2 has failed with the code 5\..*\n  no memory", output)


def test_train_stops_on_ctrl_c_and_the_same_command_resumes_it_in_folders_of_their_own(start):
    command = ("host", "--no-check", "--try-sites", "2", "--", *TRAIN, "--max-steps", "400")
    run = start(*command)
    wait_until(lambda: (run.folder / ".anabranch/job-1/job.json").exists() and read_state(run) == "begun", 100)
    run.process.send_signal(signal.SIGINT)
    assert "The same command resumes it" in run.finish(130)
    assert "Resuming the unfinished job" in start(*command).finish()
    runs = [RunDirectory(run.folder / "runs" / name) for name in ("job-1", "job-1-site2")]
    assert len({each.read_summary()["weights_sha256"] for each in runs}) == 1
    assert "split_batches = true" in runs[0].config.read_text()


def test_typed_token_joins_a_hosted_train_with_only_data_and_is_stored_nowhere_else(start):
    host = start("host", *UNCHECKED, "--start-sites", "2", "--", *TRAIN, "--max-steps", "20", "--out", "first")
    token = host.read_token()
    friend = start("join", token, "../book.txt", place="friend")
    friend.finish()
    host.finish()
    runs = [RunDirectory(host.folder / "first"), RunDirectory(friend.folder / "runs/site2")]
    assert len({each.read_summary()["weights_sha256"] for each in runs}) == 1
    secret = Token.parse(token, "").secret.encode()
    holders = [path.name for path in friend.folder.rglob("*") if path.is_file() and secret in path.read_bytes()]
    assert holders == ["site.token"]
