"""Whole scripts with split batches, as processes that meet at a relay."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter, defaultdict

import pytest
import split_scripts
import torch
from site_threads import RelayCoordinator, wait_until
from time_limits import scale_timeout
from torch_ranks import make_torchrun_command

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_python", "warm_transformers")]


@pytest.fixture
def launch(framework, tmp_path, request):
    """A function that starts a site. It returns once the job has a first one."""
    relay = RelayCoordinator(tmp_path)

    def launch(test, name, processes=1, sites=("east", "west")):
        for site in sites:
            if not (path := tmp_path / f"{site}.token").exists():
                path.write_text(relay.invite(site)["token"])
        python = make_torchrun_command(processes) if processes > 1 else [sys.executable]
        command = [*python, split_scripts.__file__, framework, test, name, relay.address]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        process = subprocess.Popen(command, cwd=tmp_path, env=environment)
        request.addfinalizer(process.wait)
        request.addfinalizer(process.kill if processes == 1 else process.terminate)
        with relay.watch() as hub:
            wait_until(lambda: hub.job.members or process.poll())
        return process

    yield launch
    relay.stop()


def read_results(processes, folder):
    wait_until(lambda: any(x.poll() for x in processes) or all(x.poll() == 0 for x in processes), 90)
    assert [x.poll() for x in processes] == [0] * len(processes)
    east, west, alone = (torch.load(folder / f"{name}.pt") for name in ("east", "west", "alone"))
    assert east["steps"] == west["steps"] == alone["steps"]
    torch.testing.assert_close(east["weights"], west["weights"], rtol=0, atol=0)
    return east, west, alone


def read_tokens(path):
    steps = defaultdict(Counter)
    for step, tokens in map(json.loads, path.read_text().splitlines()):
        steps[step].update(tokens)
    return steps


@pytest.mark.parametrize("framework", split_scripts.FRAMEWORKS)
def test_sites_take_the_examples_of_a_lone_site_and_end_equal_after_a_kill(launch, tmp_path):
    first = launch("kill local", "east")
    assert launch("kill local", "west").wait(scale_timeout(90)) in (-signal.SIGKILL, 128 + signal.SIGKILL)
    read_results([first, launch("kill local", "west")], tmp_path)
    east, west, alone = (read_tokens(tmp_path / f"{name}.jsonl") for name in ("east", "west", "alone"))
    absent = alone.keys() - west.keys()
    assert min(absent) == split_scripts.KILL_STEP
    assert max(absent) < max(alone)
    for step, tokens in alone.items():
        assert east[step] <= tokens if step in absent else east[step] + west[step] == tokens, step


@pytest.mark.parametrize(
    ("framework", "processes"),
    [
        ("loop", 2),
        ("accelerate", 2),
        ("trainer", 2),
        ("accumulation", 2),
        ("unequal", 1),
        ("dpo", 1),
        ("pytorch_lightning", 1),
        ("lightning", 1),
        ("lightning", 2),
    ],
)
def test_sgd_with_a_mean_in_each_step_gives_the_weights_and_logs_of_a_lone_site(framework, processes, launch, tmp_path):
    east, west, alone = read_results([launch("exact", "east"), launch("exact", "west", processes)], tmp_path)
    torch.testing.assert_close(east["weights"], alone["weights"])
    if (framework, processes) == ("lightning", 2):
        return  # Its own mean over the processes assumes that they have equal batches.
    assert east["logs"] == pytest.approx(alone["logs"], rel=1e-5)
    assert west["logs"] == pytest.approx(alone["logs"], rel=1e-5)


@pytest.mark.parametrize("framework", ["unequal"])
def test_trainer_that_joins_late_with_another_accumulation_gives_the_weights_of_a_lone_site(launch, tmp_path):
    east, _, alone = read_results([launch("exact late", name) for name in ("east", "west")], tmp_path)
    assert 0 < min(read_tokens(tmp_path / "west.jsonl")) < alone["steps"]
    torch.testing.assert_close(east["weights"], alone["weights"])


@pytest.mark.parametrize(
    ("framework", "sites"),
    [
        ("trainer", {"east": 1, "west": 1}),
        ("trainer", {"east": 1, "west": 2, "north": 1}),
        ("lightning", {"east": 1, "west": 1}),
        ("accelerate", {"east": 1, "west": 2}),
    ],
)
def test_adamw_with_the_mean_gradient_gives_the_weights_and_logs_of_a_lone_site(sites, launch, tmp_path):
    east, _, alone = read_results([launch("gradients", *site, sites) for site in sites.items()], tmp_path)
    torch.testing.assert_close(east["weights"], alone["weights"])
    assert east["early"] > east["steps"] / 2 if set(sites.values()) == {1} else not east["early"]
    assert east["logs"] == pytest.approx(alone["logs"], rel=1e-5)


@pytest.mark.parametrize("framework", ["loop", "accelerate", "trainer", "lightning"])
def test_killed_site_returns_to_exact_steps_without_its_outdated_optimizer(launch, tmp_path, capfd):
    first = launch("kill exact", "east")
    assert launch("kill exact", "west").wait(scale_timeout(90))
    read_results([first, launch("kill exact", "west")], tmp_path)
    output = " ".join("".join(capfd.readouterr()).split())
    assert "weights differ" not in output
    assert "follows the oldest" not in output
