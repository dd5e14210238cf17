"""`anabranch coordinator` and `anabranch train --join`, as separately started processes."""

import json
import os
import re
import signal
import socket
import subprocess
from contextlib import ExitStack

import numpy as np
import pytest
from site_launcher import TIMESTAMP, Launcher
from site_threads import wait_until
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from time_limits import scale_timeout

from anabranch.cli.main import main
from anabranch.training.checkpoint.format import list_steps
from anabranch.training.listing import describe_run
from anabranch.training.run_directory import RunDirectory


@pytest.fixture
def launcher(tmp_path):
    with ExitStack() as stack:
        yield Launcher(tmp_path, stack)


# The runs must be long enough to learn, and to be killed before they end.
@pytest.mark.processes
@pytest.mark.parametrize(("strategy", "processes", "epochs"), [("streaming-diloco", 1, 8), ("diloco", 2, 2)])
def test_site_is_killed_and_the_other_saves_waits_stops_and_resumes(strategy, processes, epochs, launcher, tmp_path):
    _, address = launcher.start_coordinator()
    options = [
        "--model",
        "mlp:64-200-10",
        "--strategy",
        strategy,
        "--every",
        "8",
        "--epochs",
        str(epochs),
        "--batch-size",
        "16",
    ]
    options += ["--join", address, "--min-sites", "2", "--checkpoint-seconds", "1000", "--threads", "1"]
    options += ["--parallelism", "fsdp", "--model-parallel", "2"] * (processes > 1)
    folders = {name: RunDirectory(tmp_path / name) for name in "ab"}
    a, b = (launcher.start(n, "train", *options, "--site", n, "--out", n, processes=processes) for n in "ab")
    wait_until(lambda: len(folders["b"].read_membership()) > 3, 120)
    for process in list_processes(b):
        os.kill(process, signal.SIGKILL)
    launcher.await_text("a", "Waiting for 1 more site besides a.")
    launcher.await_text("a", "The job needs 2 sites (--min-sites")
    launcher.await_text("coordinator", "waits for 1 more to join")
    wait_until(lambda: folders["a"].find_newest_model())
    committed = folders["a"].read_membership()[-1]
    a.terminate()
    assert a.wait(scale_timeout(60)) != 0
    assert "Resume with: anabranch train --resume a" in launcher.read("a")

    b.wait(scale_timeout(60))
    sites = [launcher.start(name, "train", "--resume", name, processes=processes) for name in "ab"]
    assert [site.wait(scale_timeout(200)) for site in sites] == [0, 0], launcher.read("a") + launcher.read("b")
    assert len({folder.read_summary()["weights_sha256"] for folder in folders.values()}) == 1
    assert folders["a"].read_summary()["test_error"] < 0.2
    rounds = [entry for entry in folders["a"].read_membership() if entry["kind"] == "round"]
    assert [entry["parent"] for entry in rounds[1:]] == [entry["id"] for entry in rounds[:-1]]  # none was lost
    assert committed in rounds
    steps = [line["step"] for line in folders["a"].read_record(steps=True) if line["kind"] == "step"]
    assert len(set(steps)) == len(steps)
    assert folders["a"].read_config().run.checkpoint_seconds == 1000
    assert "between sites sent" in launcher.read("a")
    launcher.await_text("coordinator", "finished at step")
    assert main(["report", str(tmp_path / "b")]) == 0
    assert "This run is one of 2 sites" in folders["b"].report.read_text()
    assert "This site received the state of a" in folders["b"].report.read_text()
    assert json.loads(folders["b"].summary.read_text())["tasks"][0]["link"]["waiting"] > 0


@pytest.mark.core
@pytest.mark.processes
def test_killed_site_of_a_language_model_returns_to_the_running_job_with_the_same_command(launcher, tmp_path):
    _, address = launcher.start_coordinator()
    (tmp_path / "book.txt").write_text("The river splits and joins again. " * 300)
    command = "train book.txt --model transformer:layers=1,hidden=32,vocabulary=256,sequence_length=16 --max-steps 200"
    command += f" --strategy diloco --every 5 --join {address} --min-sites 2 --auto-resume --threads 1"
    folders = {name: RunDirectory(tmp_path / name) for name in "ab"}
    a, b = (launcher.start(name, *command.split(), "--site", name, "--out", name) for name in "ab")
    wait_until(lambda: len(folders["b"].read_membership()) > 1, 120)
    b.kill()
    launcher.await_text("a", "Waiting for 1 more site besides a. Site b has left, because")
    launcher.await_text("coordinator", "b has left or failed")
    b = launcher.start("b", *command.split(), "--site", "b", "--out", "b")
    assert b.wait(scale_timeout(200)) == 0, launcher.read("b")
    assert a.wait(scale_timeout(60)) == 0, launcher.read("a")
    assert re.search(r"one of 2 sites; all took part in 3\d of 40 rounds Shares of the tokens", launcher.read("a"))
    complete, missed = re.search(r"in (\d+) of 40 rounds. This site missed (\d+)", launcher.read("b")).groups()
    assert int(complete) + int(missed) == 40
    assert "200 steps, mean loss" in launcher.read("b")
    assert "across sites: adamw, lr" in launcher.read("a")
    assert "membership.jsonl" in launcher.read("b")
    assert describe_run(folders["b"]).description[-1] == "diloco site"
    assert [folder.read_config().run.checkpoint_seconds for folder in folders.values()] == [300, 300]
    assert len({folder.read_summary()["weights_sha256"] for folder in folders.values()}) == 1


def list_processes(launcher):
    """Return the process of a site, or the processes that its torchrun has started."""
    children = subprocess.run(["pgrep", "-P", str(launcher.pid)], capture_output=True, text=True, check=False).stdout
    return [*map(int, children.split())] if "torch.distributed.run" in launcher.args else [launcher.pid]


@pytest.mark.processes
def test_coordinator_listens_on_loopback_only(launcher):
    process, address = launcher.start_coordinator()
    port = int(address.rpartition(":")[2])
    socket.create_connection(("127.0.0.1", port)).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", port))
    assert main(["coordinator", "--no-keys", "--listen", address]) == 2
    process.send_signal(signal.SIGTERM)
    assert process.wait(scale_timeout(30)) == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--site a", "--site has no effect without --join"),
        ("--join 127.0.0.1:1", "Add --site"),
        ("--join nowhere --site a", "HOST:PORT"),
        ("--join 127.0.0.1:1 --site 2/2", "K below N"),
        ("--join 127.0.0.1:1 --site a --workers 3", "use --parallelism fsdp and --model-parallel 3"),
        ("--join 127.0.0.1:1 --site a --strategy gossip", "cannot lose or gain a site"),
        ("--join 127.0.0.1:1 --site a --strategy diloco --keep best", "cannot be combined with --keep"),
        ("--join 127.0.0.1:1 --site a --strategy averaging", "Set --every"),
    ],
)
def test_options_that_do_not_suit_a_site_are_rejected(arguments, message, capsys, tmp_path):
    assert main(["train", "--model", "mlp", "--out", str(tmp_path / "run"), *arguments.split()]) == 2
    assert message in " ".join(capsys.readouterr().err.split())
    assert not (tmp_path / "run").exists()


@pytest.mark.processes
@pytest.mark.parametrize("path", ["direct", pytest.param("relay", marks=pytest.mark.core)])
def test_job_is_watched_while_a_site_fails_and_no_file_or_log_holds_a_token(path, launcher, tmp_path, capsys):
    keys = ["--keys", str(tmp_path / "keys")]
    launcher.start(
        "coordinator", "coordinator", "--listen", "127.0.0.1:0", *(keys if path == "relay" else ["--no-keys"])
    )
    launcher.await_text("coordinator", "Only this machine")
    address, tokens = re.search(r"--join (\S+)", launcher.read("coordinator"))[1], []

    def identify(name, *options):
        if path == "direct":
            return [] if options else ["--site", name]
        assert main(["invite", name, *keys, *options]) == 0
        tokens.append(capsys.readouterr().out)
        (file := tmp_path / f"{len(tokens)}.token").write_text(tokens[-1])
        return ["--token-file", str(file)]

    def read_status():
        assert main(["status", address, *reader, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    def has_figures(status):
        keys = ("loss", "examples_per_second", "link_bytes_per_second")
        return len(status["losses"]) > 1 and [all(map(site.get, keys)) for site in status["sites"]] == [True, True]

    options = ["train", "--model", "mlp:64-200-10", "--strategy", "diloco", "--every", "8", "--max-steps", "1000000"]
    options += ["--join", address, "--min-sites", "2", "--threads", "1", "--tensorboard", "--auto-resume"]
    commands = [[*options, *identify(f"{n}/2"), "--out", f"run{n}"] for n in range(2)]
    reader = identify("reader", "--read-only")
    first, second = (launcher.start(f"site{n}", *command) for n, command in enumerate(commands))
    wait_until(lambda: has_figures(read_status()), 120)
    assert read_status()["total_steps"] == 1_000_000
    second.kill()
    launcher.await_text("coordinator", "Site 1/2 was dropped in round")
    assert main(["status", address, *reader]) == 0
    assert re.search(
        r"1/2 .* has left or failed .* because its process exited", " ".join(capsys.readouterr().out.split())
    )
    first.terminate()
    first.wait(scale_timeout(60))
    reached = read_status()["round"]
    resumed = [launcher.start(f"site{n}", *command) for n, command in enumerate(commands)]
    wait_until(lambda: read_status()["round"] > reached + 2, 120)
    for process in resumed:
        process.terminate()
        process.wait(scale_timeout(60))

    for name in ("coordinator", "site0"):
        lines = [
            line for line in (tmp_path / f"{name}.log").read_text().splitlines() if not line.startswith("anabranch:")
        ]
        assert all(re.match(TIMESTAMP, line) for line in lines), lines
    events = EventAccumulator(str(tmp_path / "run0" / "tensorboard")).Reload()
    assert events.Scalars("sites/round")[0].value == 1
    assert events.Scalars("sites/members")[0].value == 2
    assert RunDirectory(tmp_path / "run0").read_config().parallel.site == "0/2"
    assert main(["report", str(tmp_path / "run0")]) == 0
    files = [file.read_bytes() for file in tmp_path.rglob("*") if file.is_file() and file.suffix != ".token"]
    assert not any(token.strip().rpartition(".")[2].encode() in content for token in tokens for content in files)


@pytest.mark.processes
def test_sharded_sites_diverge_return_extend_and_pass_their_model_on_through_the_relay(launcher, tmp_path, capsys):
    transformers, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
    words = ["?", "one", "two", "three", "four", "five", "six", "seven"]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(words)}, "?"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(tmp_path / "words")
    np.save(tmp_path / "up.npy", np.arange(4000) % 7 + 1)
    np.save(tmp_path / "down.npy", 7 - np.arange(4000) % 7)
    keys = ["--keys", str(tmp_path / "keys")]
    launcher.start("coordinator", "coordinator", "--listen", "127.0.0.1:0", *keys)
    launcher.await_text("coordinator", "Only this machine")
    address = re.search(r"--join (\S+)", launcher.read("coordinator"))[1]
    for n in range(2):
        assert main(["invite", f"{n}/2", *keys]) == 0
        (tmp_path / f"{n}.token").write_text(capsys.readouterr().out)
    runs = [RunDirectory(tmp_path / f"first{n}") for n in range(2)]
    common = f"--join {address} --token-file #.token --min-sites 2 --strategy diloco --every 4 --batch-size 4"
    common += " --parallelism fsdp --model-parallel 2 --threads 1 --schedule constant --lr 0.02"

    def start(options, sites=(0, 1)):
        return [launcher.start(f"{n}", "train", *options.replace("#", str(n)).split(), processes=2) for n in sites]

    def wait(sites):
        return [site.wait(scale_timeout(200)) for site in sites]

    model = "transformer:layers=1,hidden=16,heads=2,vocabulary=8,sequence_length=8,gated=true"
    sites = start(
        f"{common} --model {model} --data up.npy --tokenizer words --keep-every 40 --max-steps 9999 --out first#"
    )
    wait_until(lambda: all(80 in list_steps(run) for run in runs), 120)
    assert main(["evaluate", f"{runs[0].path}:40", "--json", str(tmp_path / "early.json")]) == 0
    assert json.loads((tmp_path / "early.json").read_text())["loss"] < 0.5
    assert [site.poll() for site in sites] == [None, None]
    for site in sites:
        site.terminate()
    wait(sites)

    sites = start("--resume first# --lr 1e30")
    wait_until(lambda: any(f"--resume first{n}:STEP --learning-rate RATE" in launcher.read(n) for n in "01"), 120)
    for site in sites:  # One that has reached its round first waits for the other.
        site.terminate()
    assert 0 not in wait(sites)
    assert wait(start("--resume first#:40 --lr 0.01 --max-steps 48")) == [0, 0], launcher.read("0")
    assert wait(start("--resume first# --max-steps 60")) == [0, 0], launcher.read("0")
    assert len({run.read_summary()["weights_sha256"] for run in runs}) == 1
    assert [entry["step"] for entry in runs[1].read_membership() if entry["kind"] == "round"] == [*range(4, 61, 4)]
    assert 80 in list_steps(RunDirectory(runs[1].path / runs[1].read_changes()[1]["set_aside"]))

    assert wait(start(f"{common} --init-from first# --data down.npy --max-steps 60 --out second#")) == [0, 0]
    for run, text in (("first0:40", "five six"), ("second1", "three two")):
        out = tmp_path / f"exported {text}"
        assert main(["export", str(tmp_path / run), "--out", str(out)]) == 0
        generate = transformers.pipeline("text-generation", str(out))
        assert generate("four", max_new_tokens=2, do_sample=False)[0]["generated_text"].endswith(text)


@pytest.mark.processes
@pytest.mark.parametrize("is_running", [False, True])
def test_site_that_returns_to_a_checkpoint_takes_the_other_with_it(is_running, launcher, tmp_path):
    _, address = launcher.start_coordinator()
    options = f"train --join {address} --model mlp:64-10 --strategy diloco --every 4 --keep-every 20 --threads 1"
    options += " --min-sites 2 --max-steps 1000000"
    runs = {name: RunDirectory(tmp_path / name) for name in "ab"}
    a, b = (launcher.start(name, *options.split(), "--site", name, "--out", name) for name in "ab")
    wait_until(lambda: all(200 in list_steps(run) for run in runs.values()), 120)
    for site in [a] if is_running else [a, b]:
        site.terminate()
        site.wait(scale_timeout(60))
    if not is_running:
        launcher.start("b", "train", "--resume", "b")
    else:  # A change of one site's own batches takes nobody back.
        a = launcher.start("smaller", "train", "--resume", "a", "--batch-size", "4")
        rounds = len(runs["a"].read_membership())
        wait_until(lambda: len(runs["a"].read_membership()) > rounds + 3, 120)
        a.terminate()
        a.wait(scale_timeout(60))
        assert not runs["b"].kept.exists()
    a = launcher.start("a", "train", "--resume", "a:20")
    launcher.await_text("b", "at step 20, with the state of a")
    assert max(list_steps(RunDirectory(next(runs["b"].kept.iterdir())))) >= 200
    assert [change["step"] for change in runs["b"].read_changes()] == [20]
    wait_until(lambda: runs["a"].read_membership()[-1]["step"] > 100, 120)
    a.kill()
    launcher.await_text("b", "Waiting for 1 more site")
    launcher.start("again", "train", "--resume", "a:20")
    launcher.await_text("again", "has joined at step")
    assert "has already returned to step 20" in launcher.read("again")
    assert int(re.search(r"has joined at step ([\d,]+)", launcher.read("again"))[1].replace(",", "")) > 90


@pytest.mark.processes
def test_sites_of_other_sizes_and_batches_train_together_and_one_returns_with_another_size(launcher, tmp_path):
    _, address = launcher.start_coordinator()
    options = f"train --join {address} --model mlp:64-31-10 --strategy streaming-diloco --every 8 --threads 1"
    options += " --min-sites 2 --max-steps 240 --lr 0.1 --checkpoint-seconds 0.2"
    runs = {name: RunDirectory(tmp_path / name) for name in "ab"}
    a = launcher.start("a", *f"{options} --site a --out a --batch-size 8".split())
    sharded = "--parallelism fsdp --model-parallel"
    b = launcher.start("b", *f"{options} --site b --out b --batch-size 24 {sharded} 3".split(), processes=3)
    wait_until(lambda: len(runs["b"].read_membership()) > 10 and runs["b"].find_newest_model(), 120)
    for process in list_processes(b):
        os.kill(process, signal.SIGKILL)
    b.wait(scale_timeout(60))
    b = launcher.start("b", *f"train --resume b {sharded} 2".split(), processes=2)
    assert [site.wait(scale_timeout(200)) for site in (a, b)] == [0, 0], launcher.read("a") + launcher.read("b")
    assert len({run.read_summary()["weights_sha256"] for run in runs.values()}) == 1
    assert runs["a"].read_summary()["test_error"] < 0.2
    assert re.search(r"Shares of the examples: 2\d% at a, 7\d% at b\. The sites' steps would take", launcher.read("a"))


@pytest.mark.processes
def test_default_dbn_learns_on_two_sites_of_which_one_is_killed_inside_a_layer(launcher, tmp_path):
    _, address = launcher.start_coordinator()
    east = launcher.start("east", "train", "--join", address, "--site", "east", "--min-sites", "2", "--out", "east")
    command = ["train", "--wait-for-job", "--auto-resume", "--join", address, "--site", "west", "--out", "west"]
    west = launcher.start("west", *command)
    folders = [RunDirectory(tmp_path / name) for name in ("east", "west")]
    wait_until(lambda: any("layer 2" in entry["task"] for entry in folders[1].read_membership()), 120)
    west.kill()
    west.wait()
    for site in (launcher.start("west", *command), east):
        assert site.wait(scale_timeout(200)) == 0, launcher.read("east") + launcher.read("west")
    assert len({folder.read_summary()["weights_sha256"] for folder in folders}) == 1
    assert folders[0].read_summary()["test_error"] < 0.05
    assert main(["report", str(tmp_path / "west")]) == 0


def test_final_error_of_a_site_has_a_timestamp(capsys, tmp_path):
    assert main(["train", "missing.csv", "--join", "127.0.0.1:1", "--site", "a", "--out", str(tmp_path / "run")])
    assert re.match(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d anabranch: ", capsys.readouterr().err)
