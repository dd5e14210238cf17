"""`anabranch join`: sites that bring only a token and their data. Each test starts several processes."""

import json
import re
from contextlib import ExitStack

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from site_launcher import Launcher
from site_threads import RelayCoordinator, wait_until
from time_limits import scale_timeout

from anabranch.cli.main import main
from anabranch.training.checkpoint.format import read_state
from anabranch.training.run_directory import RunDirectory, list_checkpoints

pytestmark = pytest.mark.processes

GPT = "gpt:layers=1,width=16,heads=2,context=16"


class Job(Launcher):
    """A relay in this process, tokens with its address, and the commands of the sites east and west."""

    def __init__(self, folder, stack, capsys):
        super().__init__(folder, stack)
        self.relay, self.capsys = RelayCoordinator(folder), capsys
        stack.callback(self.relay.stop)
        self.runs = {name: RunDirectory(folder / "runs" / name) for name in ("east", "west")}
        for name, options in {"east": "", "west": "", "monitor": "--read-only"}.items():
            token = self.run(
                f"invite {name} --keys {self.relay.keys.path} --address 127.0.0.1:{self.relay.port} {options}"
            )
            (folder / f"{name}.token").write_text(token)

    def run(self, command, code=0):
        assert main(command.split()) == code, self.capsys.readouterr()
        output = self.capsys.readouterr()
        return " ".join((output.err if code else output.out).split())

    def train(self, options):
        common = "--token-file east.token --min-sites 2 --out runs/east --auto-resume"
        return self.start("east", "train", *options.split(), *common.split())

    def join(self, options="", processes=1):
        return self.start("west", "join", "west.token", *options.split(), processes=processes)

    def finish(self, *sites):
        wait_until(lambda: any(codes := [site.poll() for site in sites]) or None not in codes, 120)
        assert [site.poll() for site in sites] == [0, 0], f"{self.read('east')}\n\n{self.read('west')}"
        assert len({run.read_summary()["weights_sha256"] for run in self.runs.values()}) == 1

    def stop(self, *sites):
        for site in sites:
            site.terminate()
        for site in sites:
            site.wait(scale_timeout(60))

    def evaluate(self, run, options=""):
        self.run(f"evaluate {run} {options} --json figures.json")
        return json.loads((self._folder / "figures.json").read_text())


@pytest.fixture
def job(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield Job(tmp_path, stack, capsys)


@pytest.mark.parametrize("processes", [pytest.param(1, marks=pytest.mark.core), 2])
def test_early_site_with_a_shorter_text_adopts_a_language_model_and_its_derived_options(processes, job, tmp_path):
    (tmp_path / "east.txt").write_text("The river splits and joins again. " * 150)
    (tmp_path / "west.txt").write_text("A boat passes the mill. " * 110)
    west = job.join("west.txt", processes)
    job.await_text("west", "Waiting for the first site to start the job")
    job.finish(job.train(f"east.txt --model {GPT} --strategy diloco --epochs 3 --batch-size 8 --lr 0.01"), west)
    east, west = (run.read_config() for run in job.runs.values())
    assert f"adopts the job's --model {GPT}" in job.read("west")
    assert [west[name] for name in ("learning_rate", "outer_momentum")] == [0.01, east["outer_momentum"]]
    assert (west["model_parallel"], west["batch_size"]) == (processes, east["batch_size"])
    assert job.runs["west"].read_summary()["test_loss"] < 3
    assert f"--model={GPT}" in job.run("status --token-file monitor.token")


def test_sharded_site_adopts_split_batches_and_accumulates_its_share(job, tmp_path):
    (tmp_path / "book.txt").write_text("The river splits and joins again. " * 150)
    recipe = f"book.txt --model {GPT} --max-steps 40 --batch-size 12 --lr 0.01 --strategy averaging --every 2"
    job.finish(job.train(f"{recipe} --split-batches"), job.join("book.txt --batch-size 4", 2))
    assert "each batch of 12 examples by their speeds. This site computes at most 4 at once" in job.read("west")
    job.run(f"train {recipe} --out alone")
    alone, *sites = (run.read_summary() for run in (RunDirectory(tmp_path / "alone"), *job.runs.values()))
    assert sum(site["tasks"][0]["examples"] for site in sites) == alone["tasks"][0]["examples"]
    assert sites[0]["test_loss"] < 2


def write_images(folder, counts, seed):
    """Write noisy images, each with a bright stripe at one of two places that its class has."""
    rng = np.random.default_rng(seed)
    for name, rows in counts.items():
        (folder / name).mkdir(parents=True)
        for number in range(30):
            pixels = rng.integers(0, 90, (6, 6), dtype=np.uint8)
            pixels[rows[number % len(rows)]] += 160
            Image.fromarray(pixels).save(folder / name / f"{number}.png")


def test_image_folders_of_which_one_lacks_a_class_beat_each_sites_own_model(job, tmp_path):
    write_images(tmp_path / "east", {"ash": [0], "elm": [1], "oak": [2]}, 0)
    write_images(tmp_path / "west", {"elm": [3], "oak": [4]}, 1)
    write_images(tmp_path / "pooled", {"ash": [0], "elm": [1, 3], "oak": [2, 4]}, 2)
    write_images(tmp_path / "other", {"elm": [3], "yew": [5]}, 3)
    options = "--model mlp --max-steps 100"
    east = job.train(f"east {options} --strategy averaging --every 5")
    assert re.search("has the class 'yew', but the job has only .* --classes", job.run("join west.token other", 1))
    job.finish(east, job.join("west"))
    for name in job.runs:
        job.run(f"train {name} {options} --classes ash,elm,oak --out alone-{name}")
    errors = [job.evaluate(run, "--data pooled")["error"] for run in ("runs/west", "alone-east", "alone-west")]
    assert errors[0] < 0.05 < min(errors[1:])
    assert job.evaluate("runs/west")["error"] == job.runs["west"].read_summary()["test_error"]


def make_houses(low, high, towns, seed):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"area": rng.uniform(low, high, 300), "age": rng.uniform(0, 50, 300)})
    table["town"] = rng.choice(towns, 300)
    table["price"] = 30 * np.sqrt(table.area) - table.age + 40 * (table.town == "Weir") + rng.normal(0, 2, 300)
    return table.round(2)


@pytest.mark.core
def test_regression_tables_of_different_scales_beat_each_sites_own_model(job, tmp_path):
    kinds = {"east": (10, 100, ["Ford", "Weir", "Lock"]), "west": (150, 600, ["Weir", "Lock"])}
    make_houses(*kinds["east"], 0).to_csv("east.csv", index=False)
    make_houses(*kinds["west"], 1).iloc[:, ::-1].to_csv("west.csv", index=False)
    pd.concat([make_houses(*kind, 2) for kind in kinds.values()]).to_csv("pooled.csv", index=False)
    options = "--target price --max-steps 300"
    job.finish(job.train(f"east.csv {options} --strategy averaging --every 5"), job.join("west.csv"))
    for name in job.runs:
        job.run(f"train {name}.csv {options} --out alone-{name}")
    runs = ("runs/east", "runs/west", "alone-east", "alone-west")
    east, west, *alone = (
        job.evaluate(run, "--data pooled.csv")["regression"]["root_mean_squared_error"] for run in runs
    )
    assert east == pytest.approx(west)
    assert east < 0.7 * min(alone)
    assert job.evaluate("runs/west")["regression"]["root_mean_squared_error"] < min(alone)
    status = job.run("status --token-file monitor.token --json")
    assert json.loads(status)["options"]["max_steps"] == 300
    assert not re.search(f"Weir|price|town|{tmp_path.name}", status)
    assert "regression on" in job.run("join west.token west.csv")  # A finished run still reads its data alike.


def test_same_command_resumes_after_a_change_of_the_plan_and_a_restart_of_the_coordinator(job):
    sites = job.train("--model mlp:64-10 --strategy diloco --every 4 --max-steps 1000000 --lr 0.1"), job.join()
    wait_until(lambda: len(job.runs["west"].read_membership()) > 3, 120)
    job.stop(*sites)
    state = read_state(list_checkpoints(job.runs["west"].checkpoints)[-1])
    assert state["job"]["definition"]["options"]["max_steps"] == 1_000_000
    job.relay.stop()
    job.relay.start()
    west = job.join()
    job.await_text("west", "Waiting for the other sites, which may have changed the plan")
    steps = state["progress"]["steps"] + 40
    job.finish(job.start("east", *f"train --resume runs/east --max-steps {steps} --lr 0.05".split()), west)
    assert f"adopts the job's --max-steps {steps}, --learning-rate 0.05" in job.read("west")


def test_conflicts_are_named_and_the_definition_survives_a_restart_of_the_coordinator(job):
    east = job.train("--model mlp:64-10 --strategy diloco --every 4 --max-steps 8 --optimizer adamw --seed 3")
    job.await_text("east", "Waiting for 1 more site")
    job.relay.stop()
    job.relay.start()
    conflicts = {"--model": "cnn", "--every": 5, "--max-steps": 9, "--optimizer": "sgd", "--seed": 0, "--min-sites": 3}
    message = job.run("join west.token " + " ".join(f"{name} {value}" for name, value in conflicts.items()), 2)
    assert all(f"{name} is {value} here, but" in message for name, value in conflicts.items()), message
    assert not job.runs["west"].path.exists()
    assert "--dtype float64 to all or none" in job.run("join west.token --dtype float64", 2)
    job.finish(east, job.join("--model mlp --every 4"))


def test_site_must_name_a_users_model_itself(job, tmp_path):
    for name in ("theirs", "mine"):
        (tmp_path / f"{name}.py").write_text("import torch\ndef build():\n    return torch.nn.Linear(64, 10)\n")
    east = job.train("--model theirs:build --strategy averaging --every 4 --max-steps 8")
    assert "pass --model MODULE:FUNCTION" in job.run("join west.token", 2)
    job.finish(east, job.join("--model mine:build"))


def test_trained_weights_win_over_random_ones_and_unrelated_ones_are_refused(job):
    for seed in range(2):
        job.run(f"train --model mlp:64-10 --epochs 3 --lr 0.1 --seed {seed} --out base{seed}")
    options = "--model mlp:64-10 --strategy averaging --every 4 --max-steps 8 --lr 1e-6"
    job.finish(job.train(options), job.join("--init-from base0"))
    assert job.runs["east"].read_summary()["test_error"] < 0.2

    east = job.start("east", *f"train {options} --token-file east.token --min-sites 2 --init-from base0".split())
    assert "its trained weights would be lost" in job.run("join west.token --init-from base1 --out second", 2)
    assert "holds the results of another job" in job.run("join west.token", 2)
    job.run("join west.token --init-from base0 --out second")
    assert east.wait(scale_timeout(60)) == 0
