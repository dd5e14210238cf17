"""Checkpoints that store replicated state once, and that each rank writes while training continues."""

import errno
import json
import os
import shutil
import signal
import threading
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import anabranch
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import Interrupted, StorageError
from anabranch.strategies import TaskState
from anabranch.training.checkpoint import writer as checkpoint_writer
from anabranch.training.checkpoint.manager import CheckpointManager, Progress, load_newest
from anabranch.training.run_directory import RunDirectory, list_checkpoints

PROGRESS = Progress({"task": "training"}, [], 0, [], 0, "")
STORED = Path(__file__).parents[2] / "tests/migrations/stored"
PATIENCE = 60  # seconds after which a test that would hang fails


def on_ranks(folder, size, action, interval=0):
    def program(comm):
        model = {"weight": torch.ones(2)}
        return action(CheckpointManager(RunDirectory(folder), comm.rank, lambda: model, interval), comm)

    return SimulatedWorld(size).run(program)


def state_of(value):
    return TaskState(tensors={"weights": torch.full((3,), float(value))})


def list_names(folder):
    return sorted(path.name for path in (folder / "checkpoints").iterdir())


@pytest.fixture
def before_writing(monkeypatch):
    """A list of functions that are called with the path of each tensor file of a checkpoint before it is written."""
    hooks, write = [], checkpoint_writer.write_tensors

    def write_tensors(path, tensors, metadata):
        for hook in hooks:
            hook(path)
        write(path, tensors, metadata)

    monkeypatch.setattr(checkpoint_writer, "write_tensors", write_tensors)
    return hooks


def fill_disk_at(name):
    def hook(path):
        if path.as_posix().endswith(name):
            raise OSError(errno.ENOSPC, "No space left on device")

    return hook


def test_copy_is_dropped_only_if_it_is_labeled_and_equal(tmp_path):
    def make(rank):
        tensors = {"equal": torch.ones(2), "edited": torch.full((2,), float(rank == 2)), "own": torch.ones(2)}
        return TaskState(tensors=tensors, scopes={"equal": "replicated", "edited": "replicated"})

    on_ranks(tmp_path, 3, lambda manager, comm: manager.save(PROGRESS, make(comm.rank), comm))
    stored = [set(load_file(tmp_path / f"checkpoints/000001/rank-{rank}.safetensors")) for rank in range(3)]
    assert stored == [{"equal", "edited", "own"}, {"own"}, {"edited", "own"}]
    for rank in range(3):
        restored = load_newest(tmp_path / "checkpoints", rank).state
        torch.testing.assert_close(restored.tensors, make(rank).tensors, rtol=0, atol=0)


@pytest.mark.parametrize("size", [1, 3, 16])
def test_copy_is_published_once_all_ranks_have_written_without_another_call(size, before_writing, tmp_path):
    proceed = threading.Event()
    before_writing.append(lambda path: path.name == f"rank-{size - 1}.safetensors" and proceed.wait(PATIENCE))

    def action(manager, comm):
        manager.save(PROGRESS, state := state_of(comm.rank), comm, wait=False)
        state.tensors["weights"].fill_(-1)
        return manager

    managers = on_ranks(tmp_path, size, action, interval=1e-9)
    assert not list_checkpoints(tmp_path / "checkpoints")
    assert not managers[-1].is_due()
    proceed.set()
    managers[0].wait_locally()
    assert managers[-1].is_due()
    assert list_names(tmp_path) == ["000001"]
    assert len(list((tmp_path / "checkpoints/000001").iterdir())) == size + 2
    for rank in range(size):
        assert load_newest(tmp_path / "checkpoints", rank).state.tensors["weights"].tolist() == [rank] * 3


@pytest.mark.parametrize("wait", [False, True])
@pytest.mark.parametrize("file", ["rank-0", "rank-2", "model"])
def test_full_disk_on_one_rank_is_raised_on_all_and_loses_nothing(file, wait, before_writing, tmp_path):
    before_writing.append(fill_disk_at(f"000002.partial/{file}.safetensors"))

    def save_twice(manager, comm):
        for value in (1, 2):
            manager.save(PROGRESS, state_of(value), comm, wait=wait)
        manager.finish()

    def action(manager, comm):
        with pytest.raises(StorageError, match=r"No space left to write .* --resume"):
            save_twice(manager, comm)

    on_ranks(tmp_path, 3, action)
    assert list_names(tmp_path) == ["000001"]
    assert load_newest(tmp_path / "checkpoints", 2).state.tensors["weights"].tolist() == [1] * 3


def test_receipts_of_a_killed_run_do_not_complete_a_checkpoint(before_writing, tmp_path):
    for number in (1, 5):
        (leftover := tmp_path / f"checkpoints/.00000{number}.partial").mkdir(parents=True)
        (leftover / "rank-1.json").write_text('{"files": {"rank-1.safetensors": "stale"}}')
    assert RunDirectory(tmp_path).is_checkpoint_file(leftover / "rank-1.json")
    proceed = threading.Event()
    before_writing.append(lambda path: path.name == "rank-1.safetensors" and proceed.wait(PATIENCE))

    def action(manager, comm):
        manager.save(PROGRESS, state_of(1), comm, wait=False)
        return manager

    first, second = on_ranks(tmp_path, 2, action)
    first.close()
    assert list_names(tmp_path) == [".000001.partial"]
    proceed.set()
    second.close()
    assert load_newest(tmp_path / "checkpoints", 1).number == 1


def fit(out, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(100, 200), nn.ReLU(), nn.Linear(200, 2))
    data = (torch.randn(160, 100), torch.arange(160) % 2)
    options = {"workers": 3, "epochs": 4, "batch_size": 8, "strategy": "allreduce"} | options
    return anabranch.fit(model, data, out=out, progress=False, **options).model


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3, 16])
@pytest.mark.parametrize("strategy", ["allreduce", "diloco --every 3"])
def test_size_in_model_sizes(strategy, workers, tmp_path):
    model = fit(tmp_path, strategy=strategy, workers=workers, optimizer="adamw")
    stored = sum(file.stat().st_size for file in list_checkpoints(tmp_path / "checkpoints")[-1].iterdir())
    assert round(stored / sum(p.nbytes for p in model.parameters())) == (
        4 if strategy == "allreduce" else 3 * workers + 3
    )


@pytest.fixture
def due_once(monkeypatch):
    """Make a checkpoint due after the first epoch, and never again."""
    monkeypatch.setattr(CheckpointManager, "is_due", lambda manager: manager._number == 0)


@pytest.mark.slow
@pytest.mark.usefixtures("due_once")
@pytest.mark.parametrize("strategy", ["allreduce", "downpour"])
def test_training_continues_while_a_checkpoint_is_written(strategy, before_writing, tmp_path):
    proceed, waits = threading.Event(), []
    before_writing.append(lambda _: waits.append(proceed.wait(PATIENCE)))
    fit(tmp_path, strategy=strategy, on_epoch=lambda epoch: proceed.set() if epoch.number == 3 else None)
    assert all(waits)
    assert list_names(tmp_path) == ["000001", "000002"]


@pytest.mark.slow
@pytest.mark.usefixtures("due_once")
def test_failed_write_stops_training_without_waiting_for_the_next_checkpoint(before_writing, tmp_path):
    before_writing.append(fill_disk_at("rank-2.safetensors"))
    epochs = []

    def on_epoch(epoch):
        checkpoint_writer.wait_for_writes(tmp_path / "checkpoints")
        epochs.append(epoch.number)

    with pytest.raises(StorageError, match="No space left"):
        fit(tmp_path, on_epoch=on_epoch)
    assert epochs == [1, 2]
    assert list_names(tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["allreduce", "downpour"])
def test_checkpoint_at_a_signal_is_waited_for(strategy, before_writing, tmp_path, monkeypatch):
    monkeypatch.setattr(CheckpointManager, "is_due", lambda _: True)
    in_background = {}
    before_writing.append(lambda path: in_background.update({path.parent: threading.current_thread().name}))
    with pytest.raises(Interrupted):
        fit(tmp_path, strategy=strategy, on_epoch=lambda e: e.number == 2 and os.kill(os.getpid(), signal.SIGTERM))
    assert in_background[min(in_background)] == "anabranch-checkpoint"
    assert in_background[max(in_background)] == "MainThread"


@pytest.mark.parametrize(("number", "run"), [(1, "compressed/topk"), (2, "within-epoch/slowmo"), (3, "frozen/run")])
def test_older_formats_open_and_are_saved_again_as_the_newest(number, run, tmp_path):
    folder = shutil.copytree(STORED / run / "checkpoints", tmp_path / "checkpoints")
    old = list_checkpoints(folder)[-1]
    content = json.loads((old / "state.json").read_text())
    assert content["format"] == number

    def program(comm):
        restored = load_newest(folder, comm.rank)
        manager = CheckpointManager(RunDirectory(tmp_path / "new"), comm.rank, lambda: restored.model, 0)
        manager.save(restored.progress, restored.state, comm)

    SimulatedWorld(content["ranks"]).run(program)
    assert json.loads((tmp_path / "new/checkpoints/000001/state.json").read_text())["format"] == 7
    for rank in range(content["ranks"]):
        new = load_newest(tmp_path / "new/checkpoints", rank)
        torch.testing.assert_close(new.state.tensors, load_file(old / f"rank-{rank}.safetensors"), rtol=0, atol=0)
        torch.testing.assert_close(new.model, load_file(old / "model.safetensors"), rtol=0, atol=0)
