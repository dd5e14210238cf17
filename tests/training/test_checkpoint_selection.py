"""Resuming from damaged checkpoints, and checkpoints that are kept permanently."""

import errno
import os
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch

from anabranch.cli.main import main
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import CheckpointError, StorageError
from anabranch.strategies import TaskState
from anabranch.training.checkpoint import format as checkpoint_format
from anabranch.training.checkpoint.manager import CheckpointManager, Progress, load_newest, load_virtual_times
from anabranch.training.checkpoint.selection import select_checkpoint
from anabranch.training.listing import find_entries
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.notices import Notice


def save(run, *values, ranks=1):
    def program(comm):
        manager = CheckpointManager(run, comm.rank, lambda: {"weight": torch.ones(2)}, 0)
        for value in values:
            progress = Progress({"task": "training"}, [], 0, [], 0, "")
            manager.save(progress, TaskState(tensors={"weights": torch.tensor([value])}), comm)

    SimulatedWorld(ranks).run(program)


def list_names(folder):
    return sorted(path.name for path in folder.iterdir())


def read_value(run):
    return int(load_newest(run.checkpoints, 0).state.tensors["weights"])


@pytest.fixture
def run(tmp_path):
    return RunDirectory(tmp_path)


@pytest.fixture
def hashed(monkeypatch):
    """The paths that are hashed for verification."""
    paths, compute = [], checkpoint_format.compute_checksum
    monkeypatch.setattr(checkpoint_format, "compute_checksum", lambda path: paths.append(path) or compute(path))
    return paths


@pytest.fixture
def trained(tmp_path):
    """A run of two workers that has written its last checkpoint, but no summary, and its trained model."""
    rng = np.random.default_rng(0)
    np.savez(tmp_path / "data.npz", x=rng.random((60, 4)), y=np.arange(60) % 2)
    run = RunDirectory(tmp_path / "runs/run")
    options = "--model mlp:4-4-2 --epochs 3 --batch-size 8 --workers 2 --backend simulated --checkpoint-seconds 0"
    assert main(["train", str(tmp_path / "data.npz"), *options.split(), "--out", str(run.path)]) == 0
    model = run.read_model()
    run.delete_results()
    run.model.unlink()
    return run, model


def test_resuming_hashes_each_file_once(trained, hashed):
    run, _ = trained
    files = list(list_checkpoints(run.checkpoints)[-1].glob("*.safetensors"))
    assert main(["train", "--resume", str(run.path)]) == 0
    assert Counter(hashed) == Counter(files)


def test_resuming_falls_back_to_previous_checkpoint(trained, capsys):
    run, model = trained
    previous, newest = list_checkpoints(run.checkpoints)
    (newest / "rank-1.safetensors").write_bytes(b"")
    assert main(["train", "--resume", str(run.path)]) == 0
    message = " ".join(capsys.readouterr().err.split())
    assert message.count(f"Resuming from checkpoint {previous.name}.") == 1
    assert "until the next checkpoint is complete" in message
    assert run.read_model() == model


@pytest.mark.parametrize("ranks", [1, 2, 5])
@pytest.mark.parametrize("file", ["rank-0.safetensors", "rank-2.safetensors", "model.safetensors", "state.json"])
def test_all_ranks_fall_back_whichever_file_is_damaged(file, ranks, run):
    save(run, 1, 2, ranks=3)
    (run.checkpoints / "000002" / file).write_bytes(b"")
    with pytest.warns(Notice, match=f"000002 is damaged .{file}"):
        assert SimulatedWorld(ranks).run(lambda comm: select_checkpoint(run, comm).name) == ["000001"] * ranks
    assert list_names(run.checkpoints) == ["000001", "000002.damaged"]


def test_simulated_cluster_falls_back_before_it_reads_its_clocks(run):
    save(run, 1, 2)
    run.config.touch()
    (run.checkpoints / "000002/state.json").unlink()
    with pytest.warns(Notice, match="Resuming from checkpoint 000001"):
        assert load_virtual_times(run.checkpoints) == []
    assert read_value(run) == 1


def test_next_checkpoint_deletes_damaged_ones_but_no_copy_of_the_user(run):
    save(run, 1, 2)
    (run.checkpoints / "000002/model.safetensors").unlink()
    (run.checkpoints / "000002 copy.damaged").mkdir()
    with pytest.warns(Notice, match="until the next checkpoint is complete"):
        select_checkpoint(run)
    save(run, 3)
    assert list_names(run.checkpoints) == ["000001", "000002", "000002 copy.damaged"]


def test_error_names_all_damaged_checkpoints_if_none_is_intact(run):
    save(run, 1, 2)
    for checkpoint in list_checkpoints(run.checkpoints):
        (checkpoint / "model.safetensors").unlink()
    with pytest.raises(CheckpointError, match=r"000002 is damaged .*000001 is damaged .* no intact checkpoint"):
        select_checkpoint(run)
    assert list_names(run.checkpoints) == ["000001", "000002"]


def test_finished_run_does_not_fall_back_by_itself(run):
    save(run, 1, 2)
    run.summary.touch()
    (run.checkpoints / "000002/model.safetensors").unlink()
    with pytest.raises(CheckpointError, match="to resume from checkpoint 000001"):
        select_checkpoint(run)


def test_nothing_is_kept_without_a_checkpoint(run):
    assert run.keep_newest_checkpoint("mine") is None
    assert not run.kept.exists()


def refuse(*_):
    raise OSError(errno.EPERM, "Operation not permitted")


@pytest.mark.parametrize("has_links", [True, False])
def test_kept_checkpoints_outlive_later_ones_and_each_other(has_links, run, monkeypatch):
    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    save(run, 1, 2)
    first = run.keep_newest_checkpoint("site 0/2")
    file = Path("checkpoints/000002/rank-0.safetensors")
    assert (first / file).samefile(run.path / file) == has_links
    save(run, 3, 4, 5)
    second = run.keep_newest_checkpoint("site 0/2")
    assert list_names(run.kept) == ["site 0-2", "site 0-2-2"]
    assert [read_value(RunDirectory(path)) for path in (first, second)] == [2, 5]


def test_failure_to_keep_a_checkpoint_leaves_nothing(run, monkeypatch):
    save(run, 1)
    monkeypatch.setattr(os, "link", refuse)
    monkeypatch.setattr(shutil, "copyfile", refuse)
    with pytest.raises(StorageError):
        run.keep_newest_checkpoint("mine")
    assert not list_names(run.kept)


def test_kept_checkpoint_is_not_listed_and_resumes_on_its_own(trained):
    run, model = trained
    shutil.rmtree(list_checkpoints(run.checkpoints)[-1])
    kept = run.keep_newest_checkpoint("mine")
    for folder in (run.path.parent, run.path):
        assert [entry.path for entry in find_entries(folder)] == [run.path]
    shutil.rmtree(run.checkpoints)
    run.steps.write_text("")
    assert main(["train", "--resume", str(kept)]) == 0
    assert RunDirectory(kept).read_model() == model
