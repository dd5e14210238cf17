"""What `host` and `join` do around any command: its arguments, signals and exit code, and the job's folder."""

import json
import os
import signal
import socket
import sys
import venv
from contextlib import closing

import psutil
import pytest
from launched import PYTHON, UNCHECKED, is_running, make_starter
from site_threads import wait_until

from anabranch.cli.main import main
from anabranch.hosted.site import HostedSite
from anabranch.launcher.coordinator import HostCoordinator
from anabranch.launcher.folder import JobFolder, JobRecord
from anabranch.launcher.join import read_addressed_token
from anabranch.sites import Token, check_same_coordinator
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="tests/cli/test_windows_site.py covers Windows")

WAITING = [PYTHON, "-c", "import time; print('waiting', flush=True); time.sleep(300)"]
# A child in the command's session, and one in a session of its own, as torchrun starts its workers.
TREE = """
import signal, subprocess, sys, time
child = "import time; print('ready', flush=True); time.sleep(300)"
children = [subprocess.Popen([sys.executable, "-c", child], start_new_session=each) for each in (False, True)]
signal.signal(signal.SIGINT, lambda *_: sys.exit(children[0].wait() and 7))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(children[0].wait() and 8))
print("ready", flush=True)
time.sleep(300)
"""


@pytest.fixture
def start(request, tmp_path):
    return make_starter(request, tmp_path)


@pytest.fixture
def fail(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command which must fail at once, and returns its message."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments):
        assert main(arguments) == 2
        return capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("host", "The training command is missing"),
        ("host --invite 2 sh train.sh", "Write: anabranch host --invite 2 -- sh train.sh"),
        ("host -- train.py --lr 1", "Write: anabranch host -- python train.py --lr 1"),
        ("host -- no-such-tool", "There is no program no-such-tool"),
        ("host -- train digits", "Write: anabranch host -- anabranch train digits"),
        ("host --resume -- sh train.sh --try-sites=2", "--try-sites comes after the two dashes"),
        ("host -- CUDA_VISIBLE_DEVICES=1 sh", "Set environment variables before"),
        ("host --try-site 2 -- sh", "Did you mean --try-sites?"),
        ("host --try-sites 0 -- sh", "--try-sites must be from 1"),
        ("host --try-sites two -- sh", "Pass an integer"),
        ("host --try-sites 2 --listen 0.0.0.0:1 -- sh", "serves only this machine"),
        ("host --token-file a --invite 2 -- sh", "--token-file cannot be combined with --invite"),
        ("host --address hub -- sh", "has no port"),
        ("host --resume -- sh", "no unfinished job"),
        ("join missing.token -- sh", "Cannot read the token in missing.token"),
        ("join anabranch2.cut -- sh", "damaged or incomplete token"),
        ("join --yes --new missing.token", "Cannot read the token in missing.token"),
        ("join west.token sh train.sh", "Write: anabranch join TOKEN -- sh train.sh"),
        ("join west.token --out test --yes sh train.sh", "Write: anabranch join TOKEN -- sh train.sh"),
        ("check -- train.ipynb", "Export the notebook as a script"),
        ("join west.token --address hub:1 -- sh", "Did you mean --join?"),
        ("host \N{EM DASH} sh train.sh", "Write: anabranch host -- sh train.sh"),
        ("host -- source env.sh", "a command of the shell"),
        ("check --upload 20 Mbit/s -- sh", "without a space: --upload 20Mbit/s"),
        ("host --send a b -- sh", "as in --send a --send b"),
        ("host --split-batches false -- sh", "write --no-split-batches"),
        ("--try-sites 2 host -- sh", "Begin with `anabranch host`"),
        ("check -- python3", "Python has no script"),
        ("join west.token -- python3 train.py", "There is no file train.py"),
        ("host --address 29400 -- sh", "has no host"),
        ("host --strategy diloco --every 10 -- sh", '--strategy "NAME --every VALUE"'),
        ("check --upload 2,5Mbit/s -- sh", "Write a decimal point"),
        ("host anabranch3.cut", "use `anabranch join`."),
        ("check anabranch3.cut", "use `anabranch join`."),
        ("join site2 anabranch3.cut", "Remove the words between them"),
        ("join anabranch join anabranch3.cut", "Remove the words between them"),
        ("host --epochs 5 -- sh", "Those of your program belong after its name"),
        ("host --address hub 29400 -- sh", "--address HOST:29400"),
        ("host --address hub:99999 -- sh", "a port from 1 to 65535"),
        ("check -- sh prepare.sh && sh train.sh", "would get && as an argument"),
    ],
)
def test_mistake_is_named_with_its_remedy(arguments, message, fail):
    assert message in fail(*arguments.split())


def test_script_that_is_no_program_gets_its_interpreter(fail, tmp_path):
    (tmp_path / "train.sh").write_text("python train.py")
    assert "anabranch host -- sh train.sh" in fail("host", "--", "train.sh")


def test_quoted_command_is_not_taken_for_a_script(fail):
    assert "Remove the quotes" in fail("check", "--", "python train.py")


def test_file_in_place_of_a_module_is_refused(fail, tmp_path):
    (tmp_path / "train.py").touch()
    assert "Remove -m" in fail("check", "--", PYTHON, "-m", "train.py")


def test_unknown_option_of_the_strategy_is_named_before_the_command_starts(fail, tmp_path):
    assert "Did you mean --compress?" in fail("host", "--strategy", "allreduce --compres int8", "--", "touch", "ran")
    assert not (tmp_path / "ran").exists()


def test_whole_invitation_serves_as_its_token(tmp_path):
    token = Token("site2", bytes(32), "s" * 43).with_hosts("127.0.0.1:29400")
    line = f"  anabranch join {token.reveal()}\n"
    (tmp_path / "site2.token").write_text(line)
    assert read_addressed_token(line) == read_addressed_token(str(tmp_path / "site2.token")) == token


def test_own_address_of_a_command_is_noticed_unless_it_is_the_jobs(tmp_path):
    path = tmp_path / "site2.token"
    path.write_text(Token("site2", bytes(32), "s" * 43).with_hosts("127.0.0.1:29400").reveal())
    check_same_coordinator(str(path), "https://127.0.0.1:29400/", None, None)
    with pytest.warns(Notice, match="own address https://127.0.0.1:1 replaces"):
        check_same_coordinator(str(path), "https://127.0.0.1:1", None, None)


def test_other_command_of_an_unfinished_job_is_shown_and_refused(fail):
    JobFolder(1).write(JobRecord(["sh", "train.sh", "--lr", "0.1", "--fast"], state="begun"))
    message = fail("host", "--", "sh", "train.sh", "--lr", "0.2", "--fast", "--long")
    assert "`--lr 0.1` is now `--lr 0.2`, and `--long` is new. Pass --resume" in message


def test_job_of_format_1_opens_and_a_newer_one_is_named(fail):
    (JobFolder(1).path).mkdir(parents=True)
    path = JobFolder(1).path / "job.json"
    path.write_text('{"format": 1, "command": ["sh"], "state": "begun", "listen": "0.0.0.0:29400"}')
    assert JobFolder.list_all()[-1].read() == JobRecord(["sh"], "begun", listen="0.0.0.0:29400", has_own_data=True)
    path.write_text('{"format": 99}')
    assert "from a newer release" in fail("host", "--", "sh")
    path.write_text("{")
    assert "is damaged" in fail("host", "--", "sh")


def test_taken_port_is_named_before_the_command_starts(fail, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        message = fail("host", "--address", address, "--", "touch", "started")
    assert f"Cannot listen on {address}: Address already in use. Pass --listen" in message
    assert not (tmp_path / "started").exists()


@pytest.mark.processes
def test_wrong_strategy_is_named_before_the_command_starts(fail):
    assert "Did you mean diloco?" in fail("host", "--strategy", "dilocco --every 4", "--", "sh").replace("'", "")


@pytest.mark.processes
def test_host_says_how_many_tokens_its_start_still_needs(start):
    host = start("host", *UNCHECKED, "--start-sites", "4", "--invite", "1", "--", *WAITING)
    host.await_text("The job waits for 4 sites, which needs 2 more tokens.")


def test_default_port_yields_to_the_next_if_it_is_taken(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    coordinator = HostCoordinator(JobFolder(1), JobFolder(1).get_own_site(JobRecord()))
    with socket.create_server(("127.0.0.1", 0)) as taken, closing(coordinator):
        port = taken.getsockname()[1]
        monkeypatch.setattr("anabranch.launcher.coordinator.DEFAULT_PORT", port)
        record = coordinator.start(JobRecord())
    chosen = int(record.listen.rpartition(":")[2])
    assert port < chosen < port + 20
    assert record.invited_address.endswith(f":{chosen}")


@pytest.mark.parametrize(
    ("folder", "moved"),
    [("out/", "out-site2"), ("out-site2/v0", "out-site2/v0"), (".", "site2"), ("s3://bucket/a", "s3://bucket/a-site2")],
)
def test_further_site_on_this_machine_gets_an_output_folder_of_its_own(folder, moved):
    assert HostedSite("", "", "", "", "", output_name="site2").move_output(folder) == moved


@pytest.mark.processes
def test_command_gets_its_arguments_and_environment_and_the_launcher_loads_no_torch(start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import os; os.environ['OWN_HOOK'] = __file__; value = 5")
    script = (
        "import json, os, sys, sitecustomize; variables = ('OWN_HOOK', 'MPLBACKEND', 'OPENBLAS_NUM_THREADS');"
        "json.dump([sys.argv[1:], sitecustomize.value, *map(os.environ.get, variables)], open('seen.json', 'w'));"
        "sys.exit(9)"
    )
    launcher = (
        "import os, sys; del os.environ['OPENBLAS_NUM_THREADS'], os.environ['OWN_HOOK'];"
        "from anabranch.cli.main import main; code = main(sys.argv[1:]);"
        "print('loaded', sorted({'torch', 'tyro'} & set(sys.modules))); sys.exit(code)"
    )
    words = ["--lr", "1", "-h", "--help=x", "--", "two words", "$HOME"]
    paths = os.pathsep.join([str(tmp_path), os.environ["PYTHONPATH"]])
    run = start(
        *("host", *UNCHECKED, "--", PYTHON, "-c", script, *words),
        program=(PYTHON, "-c", launcher),
        environment={"PYTHONPATH": paths, "MPLBACKEND": "module://own"},
    )
    assert "loaded []" in run.finish(9)
    seen = json.loads((run.folder / "seen.json").read_text())
    assert seen == [words, 5, str(tmp_path / "sitecustomize.py"), "module://own", None]


@pytest.mark.processes
@pytest.mark.parametrize(("flags", "cause"), [([], "has started no Trainer"), (["-I"], "Do not use python -I")])
def test_command_that_ends_without_joining_is_an_error(flags, cause, start):
    output = start("host", *UNCHECKED, "--", PYTHON, *flags, "-c", "pass").finish(3)
    assert "has ended without joining the job" in output
    assert cause in output


@pytest.mark.processes
def test_interpreter_without_anabranch_gets_its_pip_command(start, tmp_path):
    venv.create(tmp_path / "bare", symlinks=True)
    (tmp_path / "torch.py").touch()
    python = tmp_path / "bare/bin/python"
    run = start(
        "host", *UNCHECKED, "--", "sh", "-c", f"PYTHONPATH=${{PYTHONPATH%%:*}}:.. {python} -c 'import torch'; true"
    )
    assert f"{python} -m pip install ." in run.finish(2)


@pytest.mark.processes
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 7), (signal.SIGTERM, 8), (9, -9)])
def test_signal_reaches_the_whole_tree_and_no_process_is_left(number, code, start):
    run = start("host", *UNCHECKED, "--", PYTHON, "-c", TREE)
    run.await_text("ready\n", 3)
    descendants = psutil.Process(run.process.pid).children(recursive=True)
    run.process.send_signal(number)
    run.finish(code)
    wait_until(lambda: not any(map(is_running, descendants)), 10 if number == 9 else 0.1)


@pytest.mark.processes
def test_same_command_prints_the_same_tokens_and_other_commands_find_the_job(start, monkeypatch, capsys):
    command = ("host", "--invite", "2", *UNCHECKED, "--", *WAITING)
    first = start(*command)
    first.await_text("waiting\n")
    assert "already running in this folder" in start(*command).finish(2)
    monkeypatch.chdir(first.folder)
    token = Token.parse(first.read_token(), "")
    assert main(["status", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["state"] == "not started"
    assert main(["invite", "anna"]) == 0
    assert Token.parse(capsys.readouterr().out, "").address == token.address
    assert main(["revoke", "site3"]) == 0
    first.process.terminate()
    first.finish(143)
    assert main(["status"]) == 1
    assert "This folder's job is not running" in capsys.readouterr().err
    second = start(*command[:4], "--", *WAITING)  # The job remembers where it listens.
    second.await_text("waiting\n")
    assert second.read_token() == token.reveal()
    assert "as site3" in first.output
    assert "as site3" not in second.output
    assert "The token of site3 was revoked" in second.output


@pytest.mark.processes
def test_join_keeps_a_typed_token_private_and_refuses_that_of_another_job(start):
    host = start("host", *UNCHECKED, "--", *WAITING)
    token = host.read_token()
    secret = Token.parse(token, "").secret
    friend = start("join", token, "--", *WAITING, place="friend")
    friend.await_text("waiting\n")
    for child in psutil.Process(friend.process.pid).children(recursive=True):
        assert secret not in f"{child.cmdline()} {child.environ()}"
    (saved,) = [path for path in friend.folder.rglob("*") if path.is_file() and secret in path.read_text()]
    assert saved.stat().st_mode & 0o777 == 0o600
    assert (friend.folder / ".anabranch/.gitignore").read_text().endswith("\n*\n")
    other = start("host", *UNCHECKED, "--", *WAITING, place="other")
    address = Token.parse(other.read_token(), "").address
    refusal = start("join", token, "--join", address, "--", *WAITING, place="third").finish(2)
    assert "does not fit this token" in refusal
    assert secret not in refusal
