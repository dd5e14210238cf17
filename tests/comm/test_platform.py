"""Platform limits: full shared memory, systems without Linux calls, and the GPU of MPI's progress thread."""

import os
import sys
import threading
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import torch
from launching import find_mpirun, run_mpi
from time_limits import scale_timeout

from anabranch.comm import mapped, spin
from anabranch.comm.simulated import SimulatedWorld
from anabranch.comm.torch import TorchCommunicator
from anabranch.utils import files, launch_info, platforms
from anabranch.utils.launch import ExitReport

needs_mpi = pytest.mark.skipif(find_mpirun() is None, reason="no mpirun")

TWO_RANKS = """
import torch
from anabranch.comm import mapped, spin
from anabranch.comm.mpi import MpiCommunicator, window

comm = MpiCommunicator.world()
spin.platform.machine = lambda: "aarch64"
x = torch.ones(100_000)
comm.allreduce(x)
assert comm._nodes.find(x) and x.eq(2).all()

comm = MpiCommunicator.world()
if comm.rank == 0:
    mapped._create_file = lambda folders: ""
else:
    window.get_free_bytes = lambda folder: 1000
comm.allreduce(x)
assert not comm._nodes.find(x) and x.eq(4).all()
for open_memory in (comm.shared, comm.window):
    try:
        with open_memory(x):
            raise AssertionError("expected an allocation failure")
    except mapped.SharedMemoryUnavailable:
        comm.barrier()
"""


@pytest.mark.processes
@needs_mpi
def test_shared_memory_shortage_on_one_rank_makes_allocation_fail_on_all_ranks(tmp_path):
    script = tmp_path / "ranks.py"
    script.write_text(TWO_RANKS)
    done = run_mpi(2, script, [], tmp_path)
    assert done.returncode == 0, done.stderr


def test_mpi_uses_the_temporary_directory_when_dev_shm_is_small(monkeypatch):
    monkeypatch.setattr(files, "get_free_bytes", lambda folder: 64 << 20)
    assert files.choose_mpi_folder(2) == files.DEV_SHM
    assert files.choose_mpi_folder(8) != files.DEV_SHM


def test_shared_tensor_is_not_placed_in_a_nearly_full_directory(tmp_path, monkeypatch):
    free = {tmp_path / "small": 1 << 20, tmp_path / "large": 1 << 30}
    for folder in free:
        folder.mkdir()
    monkeypatch.setattr(mapped, "_list_directories", lambda: list(free))
    monkeypatch.setattr(mapped, "get_free_bytes", free.get)
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", sys.modules.get("mpi4py.MPI"))  # as under MPI
    paths, create = [], mapped._create_file
    monkeypatch.setattr(mapped, "_create_file", lambda folders: paths.append(create(folders)) or paths[-1])
    SimulatedWorld(2).run(lambda comm: mapped.allocate_shared(comm, torch.ones(25)))
    assert [Path(path).parent.name for path in paths] == ["large"]


def test_file_space_is_reserved_even_if_posix_fallocate_is_unavailable(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "posix_fallocate")
    with (tmp_path / "file").open("wb") as file:
        platforms.reserve_space(file.fileno(), 1_500_000)
    assert (tmp_path / "file").stat().st_size == 1_500_000


def test_reading_an_empty_exit_report_returns_none(tmp_path):
    (tmp_path / "report").touch()
    assert ExitReport.read(tmp_path / "report") is None


def test_barrier_is_surrounded_by_memory_fences_on_weakly_ordered_processors(monkeypatch):
    arrivals = []
    monkeypatch.setattr(spin.platform, "machine", lambda: "aarch64")
    monkeypatch.setattr("anabranch.kernels.machine.memory_fence", lambda: arrivals.append(barrier._arrivals[0]))
    barrier = spin.SpinBarrier(TorchCommunicator.single())
    barrier.wait()
    assert (arrivals[0], arrivals[-1]) == (0, 1)


@pytest.mark.parametrize(("value", "expected"), [("0", False), ("1", True)])
def test_environment_variable_overrides_cuda_aware_mpi_detection(value, expected, monkeypatch):
    monkeypatch.setattr(launch_info, "mpi_library", lambda: "libmpi.so")
    monkeypatch.setattr(launch_info.ctypes, "CDLL", MagicMock())
    monkeypatch.setenv("ANABRANCH_CUDA_AWARE_MPI", value)
    assert launch_info.is_cuda_aware.__wrapped__() == expected


@needs_mpi
def test_mpi_background_thread_sets_its_cuda_device_before_transferring_data(monkeypatch):
    from anabranch.comm.mpi import buffers

    engine, events, advanced = buffers.ProgressEngine(threaded=True), [], threading.Event()
    monkeypatch.setattr(buffers, "PROGRESS", engine)
    monkeypatch.setattr(buffers, "is_cuda_aware", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_stream", MagicMock())
    monkeypatch.setattr(torch.cuda, "set_device", lambda gpu: events.append((threading.current_thread().name, gpu)))

    class Transfer:
        def advance(self):
            events.append("advance")
            advanced.set()

    buffers.as_mpi_buffer(MagicMock(device=torch.device("cuda:1"), dtype=torch.float32))
    engine.register(Transfer())
    assert advanced.wait(scale_timeout(60))
    engine.stop()
    assert events[:2] == [("anabranch-mpi", torch.device("cuda:1")), "advance"]
