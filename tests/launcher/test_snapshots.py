"""A job is one snapshot of its files with one identity, and keeps its secrets."""

import json
import os
import random
import subprocess
from pathlib import Path

import psutil
import pytest
from launched import LOOPBACK, PYTHON, UNCHECKED, make_starter

from anabranch.launcher.boot import anabranch_snapshot
from anabranch.launcher.paths import read_configured

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = """\
import os, sys, anabranch, numpy, torch
RATE = {rate}
for name in sys.argv[1:-1]:
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE * len(name))
    replica = anabranch.spread(model, optimizer, {out})
    targets = torch.full((80, 1), {target})
    for y in replica.prepare(torch.utils.data.DataLoader(targets, batch_size=4)):
        optimizer.zero_grad()
        (model(torch.ones_like(y)) - y).square().mean().backward()
        optimizer.step()
        if os.environ.get("STOP") == name and replica.steps == 9:
            open("best", "w").write("early")
            raise OSError
    replica.finish()
    open("best", "w").write("late")
    print("result", name, model.weight.item(), flush=True)
"""
COMMANDS = (("python", "train.py", "a", "data"), ("python", "train.py", "a", "bb", "data"), ("sh", "both.sh", "data"))


@pytest.fixture
def start(request, tmp_path):
    return make_starter(request, tmp_path)


def write_project(folder, rate=0.02, data=1.0, out="", target="float(open(sys.argv[-1]).read())"):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT.format(rate=rate, out=out, target=target))
    (folder / "both.sh").write_text("set -e\npython train.py a data\npython train.py bb data\n")
    (folder / "data").write_text(str(data))


def read_results(output):
    return {words[1]: float(words[2]) for words in map(str.split, output.splitlines()) if words[:1] == ["result"]}


def train_alone(names, rate=0.02, data=1.0):
    return pytest.approx({name: data * (1 - (1 - 2 * rate * len(name)) ** 20) for name in names}, rel=1e-5)


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEQUENCES", "6"))))
def test_each_run_in_a_random_sequence_gives_the_model_of_its_own_version(start, tmp_path, seed):
    draw = random.Random(seed)
    folder = tmp_path / "host"
    command = COMMANDS[seed % 3]
    names = ["a", "bb"][: 1 + bool(seed % 3)]
    out = "out='run'" * (seed % 2)
    options = [*UNCHECKED, *draw.choice([["--send", "train.py"], ["--send-nothing"]][: 1 + ("sh" not in command)])]
    version = {"rate": 0.02, "data": 1.0}
    stopped = None  # the version of the unfinished job
    models = set()
    for _ in range(5):
        version = version | draw.choice([{}, {}, {"rate": draw.uniform(0.01, 0.05)}, {"data": draw.uniform(1, 2)}])
        write_project(folder, **version, out=out)
        flags = draw.choice([[], [], ["--new"], ["--resume"] * (stopped == version)])
        is_resumed = stopped and "--new" not in flags
        stop = "" if is_resumed else draw.choice(["", *names])
        run = start("host", *options, *flags, "--", *command, environment={"STOP": stop})
        if is_resumed and not flags and (stopped != version or not out):
            assert "--resume" in run.finish(2)
        elif stop:
            run.finish(1)
            stopped = version
        else:
            assert read_results(run.finish()) == train_alone(names, **version)
            stopped = None
            models |= {max(x.glob("checkpoint-*/rank-0*")).read_bytes() for x in folder.glob("run/host")}
        assert models <= {path.read_bytes() for path in folder.glob("run/**/rank-0*")}


def test_both_sites_of_a_sweep_keep_the_code_with_which_it_began(start, tmp_path):
    write_project(tmp_path / "host")
    host = start("host", *UNCHECKED, "--start-sites", "2", "--send", "train.py", "--", *COMMANDS[2])
    token = host.read_token()
    write_project(tmp_path / "host", rate=0.3)
    assert "keeps the version" in start("host", "--send", "train.py").finish(2)
    friend = start("join", token, "--yes", place="friend")
    friend.await_text("Fetching")
    assert token not in psutil.Process(friend.process.pid).cmdline()
    assert read_results(host.finish()) == train_alone(["a", "bb"])
    assert read_results(friend.finish()) == train_alone(["a", "bb"])
    assert [path.stat().st_mode & 0o077 for path in (tmp_path / "friend").glob("job-*")] == [0]


@pytest.mark.parametrize("options", [LOOPBACK, UNCHECKED, (*LOOPBACK, "--own-data")])
def test_site_with_other_examples_needs_own_data(start, tmp_path, options):
    write_project(tmp_path / "host")
    write_project(tmp_path / "friend", data=3.0)
    host = start("host", *options, "--start-sites", "2", "--", *COMMANDS[0])
    friend = start("join", host.read_token(), "--", *COMMANDS[0], place="friend")
    if "--own-data" in options:
        assert read_results(friend.finish()) == read_results(host.finish()) != train_alone("a")
        return
    friend.await_text("--own-data")
    assert friend.process.wait()
    if options == UNCHECKED:
        assert read_results(host.finish()) == train_alone("a")


def test_resume_refuses_data_that_are_drawn_anew(start, tmp_path):
    write_project(tmp_path / "host", target="numpy.random.default_rng().random()")
    start("host", *UNCHECKED, "--", *COMMANDS[0], environment={"STOP": "a"}).finish(1)
    assert "other examples" in start("host", *UNCHECKED, "--resume", "--", *COMMANDS[0]).finish(1)


def test_resumed_loop_keeps_the_files_that_it_replaces(start, tmp_path):
    write_project(tmp_path / "host")
    start("host", *UNCHECKED, "--", *COMMANDS[0], environment={"STOP": "a"}).finish(1)
    assert "own variables" in start("host", *UNCHECKED, "--", *COMMANDS[0]).finish(2)
    start("host", *UNCHECKED, "--resume", "--", *COMMANDS[0]).finish()
    assert [path.read_text() for path in sorted(tmp_path.glob("host/**/best"))] == ["early", "late"]


def test_training_does_not_resume_a_failed_one_with_other_arguments(start, tmp_path):
    write_project(tmp_path / "host")
    line = "python train.py a data; python train.py bb data"
    output = start("host", *UNCHECKED, "--", "sh", "-c", line, environment={"STOP": "a"}).finish(1)
    assert "Training 1 of this command has not finished" in output


@pytest.mark.parametrize("name", ["job.json", "offer.json", "host/saved-1.json"])
def test_deeply_nested_file_is_named_and_does_not_block_a_new_job(start, tmp_path, name):
    write_project(tmp_path / "host")
    start("host", *UNCHECKED, "--", *COMMANDS[0], environment={"STOP": "a"}).finish(1)
    (tmp_path / "host/.anabranch/job-1" / name).write_text("[" * 100_000)
    assert f"{Path(name).name} is damaged" in start("host", *UNCHECKED, "--", *COMMANDS[0]).finish(2)
    start("host", *UNCHECKED, "--new", "--", *COMMANDS[0]).finish()


def test_categories_of_a_private_table_leave_only_as_hashes(start, tmp_path):
    for place, firms in (("host", ["Alder Mills", "Birch"]), ("friend", ["BIRCH", "Elm"])):
        (tmp_path / place).mkdir()
        rows = (f"{firms[n % 2]},{n * 7 % 11 / 3},{'late' if n % 3 else 'paid'}\n" for n in range(300))
        strays = "Birch,ask Alder,paid\n" * (place == "host") + "Birch,pending,paid\n"
        (tmp_path / place / "orders.csv").write_text("firm,amount,outcome\n" + "".join(rows) + strays)
    options = (*UNCHECKED, "--send-nothing", "--no-split-batches", "--start-sites", "2")
    host = start("host", *options, "--", "anabranch", "train", "orders.csv", "--target", "outcome", "--epochs", "1")
    output = start("join", host.read_token(), "orders.csv", place="friend").finish()
    assert "only as hashes" in host.finish()
    assert "new categories, such as 'Elm'" in " ".join(output.split())
    assert not any(b"Alder" in path.read_bytes() for path in (tmp_path / "friend").rglob("*") if path.is_file())
    assert "Alder" in (tmp_path / "host/runs/job-1/data.json").read_text()


def test_all_ways_to_list_a_folder_give_the_order_of_the_snapshot(tmp_path):
    names = [f"images/{number}.png" for number in random.Random(0).sample(range(30), 30)]
    (tmp_path / "images").mkdir()
    for name in sorted(names):
        (tmp_path / name).touch()
    (tmp_path / "snapshot").write_text(json.dumps({"folder": str(tmp_path.resolve()), "order": names, "code": {}}))
    program = f"""
import anabranch_snapshot; anabranch_snapshot.follow_snapshot("snapshot")
import glob, os, pathlib
folder = pathlib.Path("images")
for listed in (os.listdir(folder), next(os.walk("images"))[2], glob.glob("*/*"), folder.iterdir(), folder.rglob("*")):
    assert ["images/" + os.path.basename(x) for x in listed] == {names}
"""
    environment = os.environ | {"PYTHONPATH": str(Path(anabranch_snapshot.__file__).parent)}
    subprocess.run([PYTHON, "-c", program], cwd=tmp_path, env=environment, check=True)


@pytest.mark.parametrize("piece", ['{"q":"1+1=","a":"2"},', "o=", "-", "/a", "{,"])
def test_path_is_found_in_a_long_configuration_without_spaces(tmp_path, monkeypatch, piece):
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").touch()
    Path("c.json").write_text(piece * (250_000 // len(piece)) + ',"data=rows.csv"')
    assert read_configured(Path("c.json"), tmp_path)[0] == ["rows.csv"]


@pytest.mark.parametrize("words", [["--hub_token", "made-up-value"], ["-c", "train --api-key made-up-value"]])
def test_credential_in_the_command_stops_the_host_before_any_token(start, words):
    output = start("host", *UNCHECKED, "--", "sh", *words).finish(2)
    assert "environment variable" in output
    assert "made-up" not in output
    assert "anabranch join" not in output
