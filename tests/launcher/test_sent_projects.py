"""Whole projects travel from `host` to a friend who has only the token, and nothing arrives unseen."""

import fnmatch
import json
import random
import re
import sys
from contextlib import closing

import pytest
from launched import LOOPBACK, PYTHON, UNCHECKED, make_starter
from lives import SCRIPT, Life
from tool_inputs import write_inputs

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.skipif(sys.platform == "win32", reason="uses a pty")]

PAIR = ("--start-sites", "2")
LOOP = """\
import anabranch, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
replica = anabranch.spread(model, optimizer)
for x in replica.prepare(torch.utils.data.DataLoader(torch.linspace(0, 1, 160)[:, None], 8)):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
replica.finish()
"""
# It runs its arguments on a terminal, on which it agrees to the one question.
AGREEING = """\
import os, pty, sys
def read(terminal):
    text = os.read(terminal, 4096)
    if b"[y/N]" in text:
        os.write(terminal, b"y\\n")
    return text.replace(b"\\r", b"")
sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:], read)))
"""
ON_TERMINAL = (PYTHON, "-c", AGREEING, PYTHON, "-m", "anabranch")


@pytest.fixture
def start(request, tmp_path):
    return make_starter(request, tmp_path)


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def list_fetched(friend):
    [folder] = friend.folder.glob("job-*")
    return set(json.loads(next(friend.folder.glob(".anabranch/*/fetched")).read_text())), folder


def draw_project(draw):
    """Return the files of a project, its arguments, the names that it needs, and those that must stay."""
    modules = [f"{draw.choice(['', 'lib/', 'lib/deep/'])}module{number}.py" for number in range(draw.randint(1, 15))]
    classes = draw.sample(["runs", "walks", "a\N{IDEOGRAPHIC SPACE}b"], 2)
    examples = [f"data/{name}/{number}.txt" for name in classes for number in range(draw.randint(1, 9))]
    private = draw.sample(["taxes/return.pdf", "diary.txt", "lib/notes.md", "old.py", ".env", "out/model.bin"], 4)
    secrets = draw.sample(["data/kaggle.json", "data/prod.env", "lib/secrets.yaml", "data/id_rsa", "data/.netrc"], 3)
    lines = ["import pathlib, sys", *(f"import {name[:-3].replace('/', '.')}" for name in modules)]
    lines += [
        "settings = open('con' + 'fig.ini').read()",
        "texts = [path.read_text() for path in sorted(pathlib.Path('da' + 'ta').rglob('*.txt'))]",
        f"assert len(texts) == {len(examples)}",
        "open('metrics.csv', 'a').write('start')",
        "open(pathlib.Path('plots', 'loss.txt'), 'w').close()",
    ]
    files = dict.fromkeys([*modules, *examples, *private, *secrets, "config.ini", "plots/old.png"], "value = 1\n")
    files |= {"train.py": "\n".join([*lines, LOOP]), "data/login.yaml": f"hf: hf_{'x' * 34}"}
    arguments = draw.sample(["--data=data", "--output_dir=.", "--save_dir=out", "--metrics=metrics.csv"], 2)
    needed = {*modules, *examples, "train.py", "config.ini"}
    return files, arguments, needed, {*private, *secrets, "data/login.yaml", "metrics.csv", "plots/old.png"}


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full_only) for seed in range(1, 6))])
def test_random_project_arrives_as_the_host_has_listed_it(start, tmp_path, seed):
    files, arguments, needed, private = draw_project(random.Random(seed))
    write(tmp_path / "host", files)
    host = start("host", *LOOPBACK, *PAIR, "--", "python", "train.py", *arguments, program=ON_TERMINAL)
    friend = start("join", host.read_token(), "-y", place="friend")
    friend.finish()
    listing = host.finish().partition("Other sites get the command")[2].partition("To add a machine")[0]
    fetched, folder = list_fetched(friend)
    assert fetched == needed
    assert not [name for name in private - {"metrics.csv"} if (folder / name).exists()]
    unshown = set(fetched)
    for name, count in re.findall(r"(?m)^ +[\d.]+ \w*B  (.+?)(?: \((\d+) files\))?$", listing):
        pattern = name.encode().decode("unicode_escape") + "*" * name.endswith("/")
        shown = {x for x in fetched if fnmatch.fnmatch(x, pattern) and ("/" in x) == ("/" in name)}
        assert len(shown) == int(count or 1)
        unshown -= shown
    assert not unshown


@pytest.mark.full_only
@pytest.mark.parametrize("command", ["python -m project.train", "bash run.sh"])
def test_package_and_shell_script_need_no_send(start, tmp_path, command):
    files = {"project/__init__.py": "", "project/train.py": f"import shared\n{LOOP}", "shared.py": "", "other.py": ""}
    write(tmp_path / "host", files | {"run.sh": "cd . && python -m project.train\n"})
    host = start("host", *LOOPBACK, *PAIR, "--", *command.split())
    friend = start("join", host.read_token(), "--yes", place="friend")
    friend.finish()
    host.finish()
    assert list_fetched(friend)[0] - {"run.sh"} == files.keys() - {"other.py"}


@pytest.mark.full_only
def test_host_learns_of_a_missing_file_and_changes_the_offer_while_a_friend_trains_on(tmp_path):
    with closing(Life(tmp_path, epochs=400)) as life:
        life.order("slow")
        script = tmp_path / "a" / SCRIPT
        script.write_text(
            script.read_text().replace("habits =", "machine == 'c' and __import__('ex' + 'tra')\nhabits =")
        )
        write(tmp_path / "a", {"extra.py": "", "notes/diary.txt": ""})
        host = life.host(options=["--send", "notes", "--invite", "2"])
        host.await_text("  anabranch join ", 2)
        tokens = re.findall(r"  anabranch join (\S+)\n", host.output)
        friend = life.start("b", "join", tokens[0], "--yes")
        life.await_steps("b")
        life.start("c", "join", tokens[1], "--yes").finish(1)
        host.await_text("lacks extra.py")
        script.write_text(script.read_text())
        life.start("a", "host", "--send", "extra.py", "--withdraw", "notes").finish()
        late = life.start("c", "join", tokens[1], "--yes")
        life.await_steps("cb")
        assert list_fetched(late)[0] == {SCRIPT, "extra.py"}
        assert friend.output.count("prepares to join") == 1


@pytest.mark.full_only
def test_late_friend_gets_the_first_content_of_a_file_that_the_job_rewrites(start, tmp_path):
    script = f"assert open('state.txt').read() == 'first'\n{LOOP}".replace(
        "    optimizer.step()", "    optimizer.step()\n    open('state.txt', 'w').write('later')"
    )
    write(tmp_path / "host", {"train.py": script, "state.txt": "first"})
    host = start("host", *LOOPBACK, *PAIR, "--", "python", "train.py", "state.txt")
    token = host.read_token()
    host.await_text("Waiting for")
    (host.folder / "state.txt").write_text("later")
    start("join", token, "--yes", place="friend").finish()
    host.finish()


@pytest.mark.full_only
def test_trl_gets_the_files_of_its_configuration_once_the_host_has_agreed(start, tmp_path):
    pytest.importorskip("trl")
    (folder := tmp_path / "host").mkdir()
    write_inputs(folder)
    settings = {"model_name_or_path": "model", "dataset_name": "chats", "output_dir": "out", "max_steps": 8}
    settings |= {"use_cpu": "true", "bf16": "false", "max_length": 16, "report_to": "none"}
    write(folder, {"job.yaml": "".join(f"{name}: {value}\n" for name, value in settings.items())})
    host = start("host", *LOOPBACK, *PAIR, "--", "trl", "sft", "--config", "job.yaml", program=ON_TERMINAL)
    friend = start("join", host.read_token(), "--yes", place="friend")
    friend.finish()
    assert host.finish().count("[y/N]") == 1
    fetched, files = list_fetched(friend)
    assert {name.partition("/")[0] for name in fetched} == {"job.yaml", "model", "chats"}
    assert (files / "out/model.safetensors").read_bytes() == (folder / "out/model.safetensors").read_bytes()


def test_command_that_is_too_long_is_named_before_any_token(start):
    output = start("host", *UNCHECKED, "--", "python", "-c", "pass", *["word"] * 2000).finish(2)
    assert "8,000 characters" in output
    assert "anabranch join" not in output
