"""`anabranch train --parallelism fsdp`: real processes, checkpoints, and resuming on other numbers of processes."""

import json
import shutil
import signal
import subprocess
import sys
import time

import numpy as np
import pytest
import torch
from cli_helpers import read_step_log
from safetensors.torch import load_file

from anabranch.cli.main import main
from anabranch.training.checkpoint.manager import TIME_LIMIT
from anabranch.training.run_directory import list_checkpoints

pytestmark = pytest.mark.processes

MODEL = "transformer:layers=2,hidden=64,heads=4,vocabulary=256,sequence_length=64"
RUN = ["--model", MODEL, "--strategy", "diloco", "--every", "5", "--max-steps", "22", "--batch-size", "8"]
RUN += ["--workers", "2", "--test-fraction", "0.01"]
FSDP = ["--model-parallel", "2", "--parallelism", "fsdp"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with token ids, and the run `whole` that was trained on them without sharding."""
    folder = tmp_path_factory.mktemp("fsdp")
    text = " ".join(f"{number} times {number} is {number**2}." for number in range(3000))
    np.save(folder / "tokens.npy", np.frombuffer(text.encode(), np.uint8).astype(np.uint16))
    assert main(["train", str(folder / "tokens.npy"), *RUN, "--out", str(folder / "whole")]) == 0
    return folder


def read_weights(run):
    return torch.cat([x.flatten() for _, x in sorted(load_file(run / "model.safetensors").items())])


def check_close(run, folder):
    expected = read_weights(folder / "whole")
    assert (read_weights(run) - expected).norm() < 1e-4 * expected.norm()
    loss, expected_loss = (json.loads((x / "summary.json").read_text())["test_loss"] for x in (run, folder / "whole"))
    assert loss == pytest.approx(expected_loss, rel=1e-4)
    norms = ([line.get("gradient_norm", 0) for line in read_step_log(x)] for x in (run, folder / "whole"))
    norms, expected_norms = ([norm for norm in each if norm] for each in norms)
    assert len(norms) == 22
    assert norms == pytest.approx(expected_norms, rel=1e-3)
    assert loss < np.log(256) - 1


@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("backend", ["torch", "mpi", "simulated"])
def test_sharded_run_equals_the_unsharded_one(backend, folder, tmp_path):
    assert main(["train", str(folder / "tokens.npy"), *RUN, *FSDP, "--backend", backend, "--out", str(tmp_path)]) == 0
    check_close(tmp_path, folder)
    files = list_checkpoints(tmp_path / "checkpoints")[-1].glob("*.safetensors")
    stored = sum(
        x.nbytes for file in files for x in load_file(file).values() if x.numel() > 8 and x.is_floating_point()
    )
    assert stored <= (3 * 2 + 3) * read_weights(tmp_path).nbytes


@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("layout", [["--workers", "2"], FSDP], ids=["workers", "shards"])
def test_time_limit_stops_all_processes_within_an_epoch(layout, folder, tmp_path):
    np.save(tmp_path / "long.npy", np.tile(np.load(folder / "tokens.npy"), 100))
    command = ["train", str(tmp_path / "long.npy"), "--model", MODEL, "--batch-size", "2", "--test-fraction", "0.0001"]
    assert main([*command, *layout, "--backend", "torch", "--max-seconds", "0", "--out", str(tmp_path / "run")]) == 0
    task = json.loads((tmp_path / "run/summary.json").read_text())["tasks"][0]
    assert task[TIME_LIMIT]
    assert 0 < task["examples"] < len(np.load(tmp_path / "long.npy")) // 64 // 2
    assert list_checkpoints(tmp_path / "run/checkpoints")


@pytest.mark.usefixtures("warm_python")
def test_sharded_muon_resumes_on_other_numbers_of_processes(folder, tmp_path):
    """Three processes divide no matrix evenly, and leave one of them without work in the last turn."""
    model = "transformer:layers=2,hidden=16,heads=2,gated,qk_norm,vocabulary=256,sequence_length=16"
    command = ["train", str(folder / "tokens.npy"), "--model", model, "--optimizer", "muon", "--dtype", "float64"]
    command += ["--epochs", "3", "--subsample", "0.01", "--test-fraction", "0.002", "--batch-size", "12"]
    whole, run = tmp_path / "whole", tmp_path / "run"
    assert main([*command, "--out", str(whole)]) == 0
    shards = ["--parallelism", "fsdp", "--backend", "torch", "--model-parallel"]
    assert main([*command, *shards, "3", "--max-seconds", "0", "--out", str(run)]) == 0
    assert json.loads((run / "summary.json").read_text())["tasks"][0][TIME_LIMIT]
    assert main(["train", "--resume", str(run), "--model-parallel", "2", "--max-seconds", "inf"]) == 0
    torch.testing.assert_close(read_weights(run), read_weights(whole), rtol=1e-7, atol=1e-9)


@pytest.mark.parametrize("strategy", [["demo"], ["allreduce", "--compress", "powersgd"]])
def test_simulated_backend_refuses_what_real_processes_would(strategy, folder, tmp_path, capsys):
    command = ["train", str(folder / "tokens.npy"), "--model", MODEL, "--workers", "2", "--max-steps", "2", *FSDP]
    assert main([*command, "--backend", "simulated", "--strategy", *strategy, "--out", str(tmp_path)]) == 2
    assert "needs the full model" in " ".join(capsys.readouterr().err.split())


def make_command(folder):
    return ["train", str(folder / "tokens.npy"), *RUN, *FSDP, "--backend", "torch", "--eval-every", "3"]


@pytest.fixture(scope="module")
def stopped(folder, warm_python):
    """A sharded run that was interrupted after its first checkpoint."""
    run = folder / "stopped"
    command = [sys.executable, "-m", "anabranch", *make_command(folder), "--checkpoint-seconds", "0", "--out", run]
    with subprocess.Popen(command) as process:
        while process.poll() is None and not list_checkpoints(run / "checkpoints"):
            time.sleep(0.01)
        process.send_signal(signal.SIGINT)
    assert process.returncode == 130
    return run


@pytest.mark.parametrize("options", ["--model-parallel 1", "--model-parallel 3", "--backend simulated"])
def test_stopped_run_resumes_on_any_number_of_processes(folder, stopped, options, tmp_path):
    resumed = shutil.copytree(stopped, tmp_path / "resumed")
    assert main(["train", "--resume", str(resumed), *options.split()]) == 0
    check_close(resumed, folder)


@pytest.mark.core
def test_stopped_run_resumes_exactly_on_the_same_processes(folder, stopped, tmp_path):
    resumed = shutil.copytree(stopped, tmp_path / "resumed")
    assert main(["train", "--resume", str(resumed)]) == 0
    check_close(resumed, folder)
    assert main([*make_command(folder), "--out", str(tmp_path / "uninterrupted")]) == 0
    assert torch.equal(read_weights(resumed), read_weights(tmp_path / "uninterrupted"))
