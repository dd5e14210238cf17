"""Whole scripts as sites and as ranks, in real processes."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from site_threads import Coordinator, RelayCoordinator
from time_limits import scale_timeout
from torch_ranks import make_torchrun_command

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_python")]
HERE = Path(__file__).parent


@pytest.mark.usefixtures("warm_transformers")
@pytest.mark.parametrize("framework", ["loop", "accelerate", "trainer", "lightning"])
def test_unequal_sites_survive_a_kill_and_beat_one_site(framework, tmp_path, request):
    relay = RelayCoordinator(tmp_path)
    request.addfinalizer(relay.stop)
    (tmp_path / "alone").mkdir()

    def launch(name, *address, cwd=tmp_path):
        environment = os.environ | {"OMP_NUM_THREADS": "1", "ANABRANCH_TOKEN": relay.invite(name)["token"]}
        command = [sys.executable, HERE / "own_scripts.py", framework, name, *address]
        process = subprocess.Popen(command, cwd=cwd, env=environment)
        request.addfinalizer(process.wait)
        request.addfinalizer(process.terminate)
        return process

    east = launch("east", relay.address)
    assert launch("west", relay.address).wait(scale_timeout(90)) in (-signal.SIGKILL, 128 + signal.SIGKILL)
    for process in (launch("west", relay.address), east, launch("east", cwd=tmp_path / "alone")):
        assert process.wait(scale_timeout(90)) == 0
    east, west, alone = (torch.load(tmp_path / f"{name}.pt") for name in ("east", "west", "alone/east"))
    assert east == west
    assert east["steps"] == alone["steps"] == 48
    assert east["loss"] < alone["loss"] / 2


@pytest.fixture
def launch_site(tmp_path, request):
    """A function that starts a script with a kind of loop as the site of some name, at one relay."""
    relay = RelayCoordinator(tmp_path)

    def launch(script, kind, name):
        (tmp_path / f"{name}.token").write_text(replace(relay.keys.invite(name), address=relay.address).reveal())
        command = [sys.executable, HERE / script, kind, name, f"{name}.token"]
        process = subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"OMP_NUM_THREADS": "1"})
        request.addfinalizer(process.wait)
        request.addfinalizer(process.terminate)
        return process

    yield launch
    relay.stop()


def assert_equal_results(processes, folder):
    for process in processes:
        assert process.wait(scale_timeout(90)) == 0
    torch.testing.assert_close(*(torch.load(folder / f"{name}.pt") for name in ("east", "west")), rtol=0, atol=0)


@pytest.mark.parametrize("loop", ["gan", "classifier", "freezing"])
def test_loop_with_epochs_saves_the_same_at_both_sites_after_a_kill(loop, launch_site, tmp_path):
    east, west = (launch_site("ordinary_loops.py", loop, name) for name in ("east", "west"))
    assert west.wait(scale_timeout(90)) in (-signal.SIGKILL, 128 + signal.SIGKILL)
    assert_equal_results([launch_site("ordinary_loops.py", loop, "west"), east], tmp_path)


@pytest.mark.usefixtures("warm_transformers")
@pytest.mark.parametrize("kind", ["ema", "swa", "loss"])
def test_trainers_end_with_equal_averages_and_losses(kind, launch_site, tmp_path):
    assert_equal_results([launch_site("ordinary_trainers.py", kind, name) for name in ("east", "west")], tmp_path)


@pytest.mark.parametrize("kind", ["shuffled", "divided", "ddp", "fsdp"])
def test_processes_get_their_own_batches_and_resume_exactly_after_sigterm(kind, tmp_path):
    coordinator = Coordinator()
    command = [*make_torchrun_command(2), HERE / "managed_ranks.py", kind, str(coordinator.port)]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=scale_timeout(90))


def test_ranks_validate_as_under_ddp_and_share_their_averages_however_they_shard(tmp_path):
    coordinator = Coordinator()
    command = [*make_torchrun_command(3), HERE / "state_ranks.py", coordinator.address]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=scale_timeout(90))
