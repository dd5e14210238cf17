"""Assigning GPUs to processes, tested with mock GPUs."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import anabranch
from anabranch.errors import UsageError
from anabranch.training.config.schema import Config, Device
from anabranch.training.device import resolve_device
from anabranch.training.world import resolve_backend
from anabranch.utils import gpus
from anabranch.utils.launch_info import local_rank
from anabranch.utils.notices import Notice


@pytest.fixture(autouse=True)
def usable_cards(monkeypatch):
    monkeypatch.setattr(gpus, "find_obstacle", lambda index=0: ("", ""))  # A CUDA build would ask the driver.


def config(device: Device) -> Config:
    return replace(Config(), training=replace(Config().training, device=device))


@pytest.mark.parametrize("device", ["auto", "cuda"])
def test_local_ranks_are_assigned_gpus_round_robin(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    taken: list[int] = []
    monkeypatch.setattr(gpus, "count", lambda: 4)
    monkeypatch.setattr(torch.cuda, "set_device", taken.append)
    for rank in range(6):
        monkeypatch.setattr("anabranch.training.device.local_rank", lambda rank=rank: rank)
        assert resolve_device(config(device)).training.device == "cuda"
    assert taken == [0, 1, 2, 3, 0, 1]


def test_missing_gpu_error_distinguishes_cpu_only_torch_builds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpus, "count", lambda: 0)
    for cuda, why in ((None, "torch .* was built without CUDA"), ("13.0", "torch cannot find one. Use")):
        monkeypatch.setattr(torch.version, "cuda", cuda)
        with pytest.raises(UsageError, match=f"--device cuda needs a GPU, but {why}"):
            resolve_device(config("cuda"))


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, 0),
        ({"OMPI_COMM_WORLD_SIZE": "8", "OMPI_COMM_WORLD_RANK": "5", "OMPI_COMM_WORLD_LOCAL_RANK": "1"}, 1),
        ({"SLURM_STEP_NUM_TASKS": "8", "SLURM_PROCID": "7", "SLURM_LOCALID": "3"}, 3),
        ({"PMI_RANK": "2", "PMI_SIZE": "4", "MPI_LOCALNRANKS": "2", "MPI_LOCALRANKID": "0"}, 0),
        ({"WORLD_SIZE": "8", "RANK": "6", "LOCAL_RANK": "2", "TORCHELASTIC_RUN_ID": "none"}, 2),
        ({"LOCAL_RANK": "2", "SLURM_LOCALID": "1"}, 0),  # stale variables in a single-process run
    ],
)
def test_local_rank_is_read_from_the_launcher_environment(environment: dict[str, str], expected: int) -> None:
    assert local_rank(environment) == expected


@pytest.fixture
def cuda(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Four mock GPUs, of which `current` is selected, on a machine where this process is MPI's local rank 1."""
    state = SimpleNamespace(current=0)

    @contextmanager
    def device(index: int) -> Iterator[None]:
        before, state.current = state.current, index
        try:
            yield
        finally:
            state.current = before

    monkeypatch.setattr(gpus, "count", lambda: 4)
    monkeypatch.setattr(torch.cuda, "device", device)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: state.current)
    monkeypatch.setattr(torch.cuda, "set_device", lambda index: setattr(state, "current", index))
    for name, value in {"SIZE": "2", "RANK": "1", "LOCAL_RANK": "1"}.items():
        monkeypatch.setenv(f"OMPI_COMM_WORLD_{name}", value)
    return state


def module_on(device: str) -> Any:
    return SimpleNamespace(parameters=lambda: [SimpleNamespace(device=torch.device(device))])


@pytest.mark.parametrize(("current", "module", "expected"), [(0, "cpu", 1), (3, "cpu", 3), (3, "cuda:2", 2)])
def test_run_uses_the_gpu_chosen_by_the_user_and_restores_the_current_device(
    cuda: SimpleNamespace, current: int, module: str, expected: int
) -> None:
    cuda.current = current
    with gpus.using(1, module_on(module)):
        resolve_device(resolve_backend(config("cuda")))
        assert cuda.current == expected
    assert cuda.current == current


def test_warning_is_given_when_ranks_may_share_the_first_gpu(cuda: SimpleNamespace) -> None:
    with pytest.warns(Notice, match=r"call torch.cuda.set_device\(1\)"), gpus.using(1, module_on("cuda:0")):
        assert cuda.current == 0


def test_fit_selects_the_gpu_before_mpi_starts(cuda: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    def join(_world: str) -> None:
        raise ConnectionError(f"joining on GPU {cuda.current}")

    monkeypatch.setattr("anabranch.api.session.open_session", join)
    with pytest.raises(ConnectionError, match="on GPU 1"):
        anabranch.fit("mlp:64-10", "digits", device="cuda")
    assert cuda.current == 0


def test_resolve_backend_selects_the_gpu_of_the_local_rank(cuda: SimpleNamespace) -> None:
    resolve_backend(config("auto"))
    assert cuda.current == 1
