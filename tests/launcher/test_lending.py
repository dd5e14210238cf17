"""The host's script is the job: only the host publishes and evaluates, and a friend gets what it has missed."""

import json
import re
import sys
import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from launched import HERE, PYTHON, UNCHECKED, make_starter
from site_threads import RelayCoordinator, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform == "win32", reason="uses signals")]

SCRIPT = (PYTHON, HERE / "publishing_trainers.py")
TRAINERS = ["transformers", "lightning"]


class Hub(BaseHTTPRequestHandler):
    """A hub and a tracker. A token is the name of its account, and `server.posts` has what each has sent."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        account = self.headers.get("Authorization", "").removeprefix("Bearer ")
        url = f"http://{self.headers['Host']}/{account}/out-0"
        answer = {"url": url, "commitUrl": f"{url}/commit/{'0' * 40}", "commitOid": "0" * 40}
        if self.path.startswith("/track/"):
            self.server.posts[self.path.rpartition("/")[2]] += json.loads(body)
        elif "/preupload/" in self.path:
            answer = {
                "files": [{**x, "uploadMode": "regular", "shouldIgnore": False} for x in json.loads(body)["files"]]
            }
        else:
            names = re.findall(rb'"path": ?"([^"]*)"', body)
            self.server.posts[account] += [self.path.replace(account, ""), *(x for x in names if b"events" not in x)]
        self.answer(200, answer)

    def do_GET(self):
        self.answer(404, {"error": "Not found."})

    def answer(self, code, value):
        self.send_response(code)
        self.send_header("Content-Length", str(len(text := json.dumps(value).encode())))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_):
        pass


@pytest.fixture
def hub():
    server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    server.posts = defaultdict(list)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with server:
        yield server
        server.shutdown()


@pytest.fixture
def start(request, tmp_path):
    (tmp_path / "slow").touch()
    return make_starter(request, tmp_path)


def await_file(run, name):
    wait_until(lambda: (run.folder / name).exists() or run.process.poll() is not None, 150)
    assert (run.folder / name).exists(), run.output[-3000:]


def join_at(step, start, host, command, environment=None):
    await_file(host, f"step-{step}")
    friend = start("join", host.read_token(), "--", *command, place="friend", environment=environment)
    friend.await_text("prepares to join")
    return friend


def read_result(run):
    run.finish()
    return json.loads((run.folder / "result.json").read_text())


def assert_lone_results(alone, *runs):
    expected = [pytest.approx(each, abs=1e-5) for each in read_result(alone)["trainings"]]
    assert [read_result(run)["trainings"] for run in runs] == [expected] * len(runs)


def list_outputs(run):
    paths = [path.relative_to(run.folder) for name in ("out-0", "logs") for path in (run.folder / name).rglob("*.*")]
    return sorted(re.sub(r"runs/.*|events.*", "events", x.as_posix()) for x in paths if "anabranch" not in x.name)


@pytest.mark.parametrize("kind", TRAINERS)
def test_late_friend_without_a_login_changes_nothing_for_the_host_and_ends_with_its_best(kind, start, hub, tmp_path):
    def log_in(token):
        address = f"http://127.0.0.1:{hub.server_port}"
        return {"HF_ENDPOINT": address, "HF_HOME": str(tmp_path / "hf"), "HF_HUB_OFFLINE": "0", "HF_TOKEN": token}

    command = (*SCRIPT, kind, "1")
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['tensorboard'] = None")
    (tmp_path / "hold-host").write_text("13")
    alone = start(program=command, place="alone", environment=log_in("alone"))
    host = start("host", *UNCHECKED, "--", *command, environment=log_in("host"))
    friend = join_at(13, start, host, command, log_in("") | {"PYTHONPATH": str(tmp_path)})
    (tmp_path / "hold-host").unlink()
    assert_lone_results(alone, host, friend)
    assert "Site site2 has joined" in host.output
    assert [read_result(run)["evaluated"] for run in (host, friend)] == [read_result(alone)["evaluated"], 0]
    assert list_outputs(host) == list_outputs(alone)
    assert "events" not in " ".join(list_outputs(friend))
    assert hub.posts.keys() == {"alone", "host"}
    assert hub.posts["host"] == pytest.approx(hub.posts["alone"], abs=1e-5)


@pytest.mark.parametrize("kind", TRAINERS)
def test_host_that_was_away_gets_the_best_model_of_that_time_from_a_friend_who_then_leaves(kind, start, tmp_path):
    command = (*SCRIPT, kind, "1")
    (tmp_path / "fail").write_text("2")
    (tmp_path / "hold-friend").write_text("13")
    alone = start(program=command, place="alone")
    first = start("host", *UNCHECKED, "--start-sites", "2", "--", *command)
    friend = start("join", first.read_token(), "--", *command, place="friend")
    await_file(friend, "step-13")
    first.await_text("the coordinator stays")
    host = start("host", "--resume", "--", *command)
    host.await_text("prepares to join")
    (tmp_path / "hold-friend").unlink()
    friend.await_text("Site host has joined")
    friend.kill()
    assert_lone_results(alone, host)


@pytest.mark.parametrize("kind", [*TRAINERS, "loop"])
def test_friend_who_arrives_in_the_second_training_gets_the_result_of_the_first(kind, start, tmp_path):
    command = (*SCRIPT, kind, "2")
    (tmp_path / "slow").unlink()
    (tmp_path / "hold-host").write_text("41")
    alone = start(program=command, place="alone")
    host = start("host", *UNCHECKED, "--", *command)
    friend = join_at(41, start, host, command)
    (tmp_path / "hold-host").rename(tmp_path / "slow")
    assert_lone_results(alone, host, friend)
    assert not (friend.folder / "step-1").exists()
    assert "note:" not in friend.output


@pytest.mark.full_only
@pytest.mark.parametrize("kind", TRAINERS)
def test_host_that_is_away_until_the_end_gets_the_result_without_training(kind, start, tmp_path):
    command = (*SCRIPT, kind, "1")
    (tmp_path / "slow").unlink()
    (tmp_path / "fail").write_text("2")
    alone = start(program=command, place="alone")
    first = start("host", *UNCHECKED, "--start-sites", "2", "--", *command)
    start("join", first.read_token(), "--", *command, place="friend").finish()
    assert "takes that result" in first.finish(1)
    assert_lone_results(alone, start("host", "--", *command))
    assert not (first.folder / "step-3").exists()


@pytest.mark.full_only
def test_only_the_host_validates_with_a_schedule_free_optimizer(start):
    command = (*SCRIPT, "lightning", "1")
    environment = {"SCHEDULE_FREE": "1"}
    alone = start(program=command, place="alone", environment=environment)
    host = start("host", *UNCHECKED, "--start-sites", "2", "--", *command, environment=environment)
    friend = start("join", host.read_token(), "--", *command, place="friend", environment=environment)
    assert_lone_results(alone, host, friend)
    assert read_result(friend)["evaluated"] == 0


@pytest.mark.full_only
def test_coordinator_elsewhere_gives_a_late_friend_the_first_training(start, request, tmp_path):
    relay = RelayCoordinator(tmp_path)
    request.addfinalizer(relay.stop)
    for name in ("east", "west"):
        (tmp_path / name).write_text(relay.keys.invite(name).with_address(relay.address).reveal())
    command = (*SCRIPT, "loop", "2")
    (tmp_path / "slow").unlink()
    (tmp_path / "hold-host").write_text("41")
    alone = start(program=command, place="alone")
    host = start("host", "--no-check", "--token-file", "../east", "--", *command)
    await_file(host, "step-41")
    friend = start("join", "../west", "--", *command, place="friend")
    friend.await_text("takes its result")
    (tmp_path / "hold-host").rename(tmp_path / "slow")
    assert_lone_results(alone, host, friend)


@pytest.mark.full_only
def test_friend_who_arrives_in_the_second_run_of_train_gets_the_first(start):
    train = "anabranch train --model mlp:64-16-10 --epochs 2"
    command = ("sh", "-ec", f"{train} --out one; touch between; {train} --init-from one --out two --start-sites 2")
    host = start("host", *UNCHECKED, "--", *command)
    await_file(host, "between")
    friend = start("join", host.read_token(), "--", *command, place="friend")
    assert "takes its result" in friend.finish()
    host.finish()
    for name in ("one", "two"):
        assert len({(run.folder / name / "model.safetensors").read_bytes() for run in (host, friend)}) == 1
    assert str(host.folder) not in (friend.folder / "one/config.toml").read_text()
    start("evaluate", "one", place="friend").finish()


@pytest.mark.parametrize(("kind", "checkpoint"), [("transformers", "checkpoint-12"), ("lightning", "last.ckpt")])
def test_run_that_began_alone_gets_a_friend_who_lacks_its_checkpoint(kind, checkpoint, start):
    for run in [start(program=(*SCRIPT, kind, "1"), place=x, environment={"STEPS": "12"}) for x in ("host", "alone")]:
        run.finish()
    command = (*SCRIPT, kind, "1", f"out-0/{checkpoint}")
    alone = start(program=command, place="alone")
    host = start("host", *UNCHECKED, "--start-sites", "2", "--", *command)
    assert_lone_results(alone, host, start("join", host.read_token(), "--", *command, place="friend"))
    assert ", with site2." in host.output
    assert "The job begins at step" in host.output
