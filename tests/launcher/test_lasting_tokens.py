"""A friend who lends a machine once, for all jobs of a folder."""

import asyncio
import json
import os
import signal
import sys
from contextlib import closing
from dataclasses import replace

import psutil
import pytest
from launched import PYTHON, Run, make_starter
from lives import find_port
from site_threads import wait_until

from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.launcher.coordinator import HostCoordinator
from anabranch.launcher.folder import JobFolder, JobRecord
from anabranch.launcher.lasting import adopt_place, read_place, share_tunnel
from anabranch.sites import DialError, Offer, Relay, SharedFiles, Token, fetch_offer, fetch_status, fetch_ticket
from anabranch.training.run_directory import RunDirectory

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="uses a shell and a terminal")]

SCRIPT = """\
import json, os, sys, anabranch, torch
rate, steps = float(sys.argv[1]), 100
if os.environ.get("FAULT") == sys.argv[1]:
    raise RuntimeError("no \\x1b[2J<b>card</b>")
torch.manual_seed(0)
x = torch.frombuffer(bytearray(open(sys.argv[2], "rb").read(48 * steps)), dtype=torch.uint8).double().view(-1, 6) / 255
model = torch.nn.Linear(6, 1).double()
optimizer = torch.optim.SGD(model.parameters(), lr=rate)
replica = anabranch.spread(model, optimizer)
for batch in replica.prepare(torch.utils.data.DataLoader(x, 8)):
    optimizer.zero_grad()
    (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    if rate == 0.02 and replica.steps == 90:  # The check ends earlier.
        raise ArithmeticError("diverged")
replica.finish()
json.dump(model.weight[0].tolist(), open(f"weights-{rate}.json", "w"))
"""
HOST = "anabranch host --new --no-check --start-sites 2 -- python train.py"


@pytest.fixture
def invite(tmp_path, monkeypatch, capsys):
    """Return a function that prints a lasting token in the folder of a host that has a script and data."""
    (tmp_path / "host").mkdir()
    monkeypatch.chdir(tmp_path / "host")
    monkeypatch.setenv("no_proxy", "*")
    (tmp_path / "host/train.py").write_text(SCRIPT)
    (tmp_path / "host/data.bin").write_bytes(os.urandom(2_000_000))
    address = ("--address", f"127.0.0.1:{find_port()}")

    def run(name="west", options=address):
        assert main(["invite", name, "--lasting", *options]) == 0
        return Token.parse(capsys.readouterr().out, "")

    return run


def serve(number, **fields):
    """Return the running coordinator of a new job, as `host` starts it."""
    job = JobFolder(number)
    job.write_shared(SharedFiles(Offer(["python", str(number)]), job.path, {}))
    coordinator = HostCoordinator(job, job.get_site())
    job.write(coordinator.start(adopt_place(JobRecord(**fields), may_tunnel=True)))
    return closing(coordinator)


def ask(request, token, *arguments):
    return asyncio.run(request(Relay("127.0.0.1", int(token.address.rpartition(":")[2]), token), *arguments))


def find_refusal(request, token):
    with pytest.raises(DialError) as caught:
        ask(request, token)
    return str(caught.value)


def test_lasting_token_gets_another_token_for_each_job_until_it_is_revoked(invite):
    lasting = invite()
    with serve(1):
        first = ask(fetch_ticket, lasting).token
        assert ask(fetch_ticket, lasting).token == first
        assert ask(fetch_offer, first).command == ["python", "1"]
        assert ask(fetch_status, lasting, 10)["round"] == 0
        assert "does not know" in find_refusal(fetch_ticket, first)
    with serve(2):
        second = ask(fetch_ticket, lasting).token
        assert ask(fetch_offer, second).command == ["python", "2"]
        assert "certificate" in find_refusal(fetch_offer, first)
        for earlier in (first, lasting):
            assert "does not know" in find_refusal(fetch_offer, replace(second, secret=earlier.secret))
        assert main(["revoke", "west"]) == 0
        assert "revoked" in find_refusal(fetch_ticket, lasting)
        assert "revoked" in find_refusal(fetch_offer, second)


def test_first_lasting_token_also_opens_the_job_that_already_runs(invite):
    with serve(1, listen="127.0.0.1:0"):
        assert ask(fetch_offer, ask(fetch_ticket, invite(options=())).token).command == ["python", "1"]
        assert adopt_place(JobRecord(), may_tunnel=True).listen is None  # A second job must not fail for the port.
    assert adopt_place(JobRecord(), may_tunnel=True).listen == JobFolder(1).read().listen


def test_all_jobs_get_the_relay_and_the_tunnels_key_of_the_lasting_token(invite):
    token = invite(options=("--address", "127.0.0.1:1", "--relay", "http://127.0.0.1:2"))
    assert Token.parse(token.reveal(), "") == token
    for job in map(JobFolder, (1, 2)):
        share_tunnel(job, record := adopt_place(JobRecord(), may_tunnel=True))
        assert job.keys.find_tunnel(record.relay) == token.tunnel
    assert adopt_place(JobRecord(), may_tunnel=False).relay is None
    with pytest.raises(UsageError, match="only with `anabranch join`"):
        Relay("127.0.0.1", 1, token).choose_name(None)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("a --lasting --read-only", "cannot be combined with --read-only"),
        ("a --internet", "need --lasting"),
        ("host --lasting", "Choose another"),
        ("a --lasting --relay ftp://x", "--relay must be"),
    ],
)
def test_wrong_options_of_invite_make_no_token(arguments, text, invite, capsys):
    assert main(["invite", *arguments.split()]) == 2
    assert text in capsys.readouterr().err
    assert read_place() is None


@pytest.mark.processes
@pytest.mark.full_only
def test_one_join_trains_in_all_jobs_of_a_shell_loop_and_fetches_the_data_once(invite, request, tmp_path):
    start = make_starter(request, tmp_path)
    friend = start("join", invite().reveal(), "--yes", place="friend")
    friend.await_text("Waiting for the host's next job")
    host = f"{HOST.replace('--no-check', '--invite 1')} $rate data.bin"
    loop = f"for rate in 0.01 0.02 0.03; do {host}; sed -i.old s/sum/amax/ train.py; done"
    queue = start("-c", loop, program=["sh"])
    earlier = queue.read_token()
    queue.await_text("  anabranch join ", 3)
    assert "certificate" in find_refusal(fetch_offer, Token.parse(earlier, ""))
    queue.finish()
    friend.await_text("Waiting for the host's next job", 4)
    assert friend.output.count("The sites split each batch") == 3
    assert "ArithmeticError: diverged" in friend.output
    assert friend.output.count("With --yes") == friend.output.count(" 2 MB, to job-") == 1
    assert len(list(friend.folder.rglob("data.bin"))) == 1
    for rate, script in (("0.01", SCRIPT), ("0.03", SCRIPT.replace("sum", "amax"))):
        start("-c", script, rate, tmp_path / "host/data.bin", program=[PYTHON], place="alone").finish()
        alone, *others = (json.loads(x.read_text()) for x in sorted(tmp_path.rglob(f"weights-{rate}.json")))
        assert others == [pytest.approx(alone, abs=1e-9)] * 2
    invite("east")
    assert main(["revoke", "west"]) == 0
    with serve(4):
        assert "this token was revoked" in friend.finish(2)


@pytest.mark.processes
def test_failure_of_a_friend_reaches_the_host_and_neither_delays_it_nor_ends_the_wait(invite, request, tmp_path):
    start = make_starter(request, tmp_path)
    friend = start("join", invite().reveal(), "--yes", place="friend", environment={"FAULT": "0.01"})
    output = start(*HOST.split()[1:], "0.01", "data.bin").finish()
    assert "  RuntimeError: no \\x1b[2J<b>card</b>\n" in output
    friend.await_text("Waiting for the host's next job", 2)
    friend.process.send_signal(signal.SIGINT)
    assert "--send" not in friend.finish(130) + output.partition("has failed")[2]


@pytest.mark.processes
def test_unanswered_question_ends_with_its_job_and_a_late_answer_does_not_count(invite, request, tmp_path):
    keyboard, terminal = os.openpty()
    request.addfinalizer(lambda: [os.close(each) for each in (keyboard, terminal)])
    friend = Run(tmp_path / "friend", [PYTHON, "-m", "anabranch", "join", invite().reveal()], stdin=terminal)
    request.addfinalizer(friend.process.wait)
    request.addfinalizer(friend.process.kill)
    with serve(1) as coordinator:
        friend.await_text("Run it?")
        coordinator.reports.is_finished = True
        friend.await_text("Waiting for the host's next job", 2)
    os.write(keyboard, b"y\n")
    with serve(2) as coordinator:
        friend.await_text("Run it?", 2)
        os.write(keyboard, b"n\n")
        wait_until(lambda: coordinator.reports.excused == {"west"})
        assert not coordinator.reports.mismatches
    friend.await_text("Waiting for the host's next job", 3)
    assert "Nothing was fetched or run" in friend.output


@pytest.mark.processes
def test_command_that_is_left_over_from_a_job_ends_when_the_next_begins(invite, request, tmp_path):
    command = [PYTHON, "-c", "import time; print('sleeping', flush=True); time.sleep(600)"]
    friend = make_starter(request, tmp_path)("join", invite().reveal(), "--", *command, place="friend")
    for number in (1, 2):
        with serve(number):
            friend.await_text("sleeping", number)
    assert "no longer answers" in friend.output
    friend.process.send_signal(signal.SIGINT)
    friend.finish(130)


@pytest.mark.processes
@pytest.mark.full_only
def test_job_of_only_data_needs_no_question_and_leaves_no_process(invite, request, tmp_path):
    start = make_starter(request, tmp_path)
    (tmp_path / "host/book.txt").write_text("".join(f"Boat {n} passes the mill.\n" for n in range(400)))
    friend = start("join", invite().reveal(), place="friend")
    job = "train book.txt --model gpt:layers=1,width=16,heads=2,context=16 --max-steps 5"
    start("host", "--no-check", "--start-sites", "2", "--", "anabranch", *job.split()).finish()
    friend.await_text("Waiting for the host's next job", 2)
    assert not psutil.Process(friend.process.pid).children()
    first, second = (RunDirectory(path).read_summary()["weights_sha256"] for path in tmp_path.glob("*/runs/*"))
    assert first == second
