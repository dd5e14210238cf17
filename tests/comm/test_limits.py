"""Limits of the libraries and the system: MPI's counts, the address of NCCL's store, and shared memory."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch
from launching import run_mpi

from anabranch.comm import mapped
from anabranch.comm.base import Feature
from anabranch.comm.nccl import open_store
from anabranch.comm.simulated import SimulatedWorld


@pytest.mark.processes
def test_mpi_splits_a_tensor_that_is_too_long_for_one_call(tmp_path):
    done = run_mpi(3, Path(__file__).with_name("long_tensor_ranks.py"), [], tmp_path)
    assert done.returncode == 0, done.stderr


def test_store_of_one_machine_listens_only_on_the_loopback_interface():
    store = open_store(SimpleNamespace(rank=0, size=2, provides={Feature.SHARED}, broadcast=lambda *_, **__: None))
    sockets = [each for each in psutil.Process().net_connections() if each.status == psutil.CONN_LISTEN]
    assert [each.laddr.ip for each in sockets if each.laddr.port == store.port] == ["127.0.0.1"]


def test_shared_file_has_no_name_when_it_gets_its_space(monkeypatch):
    links, reserve = [], mapped.reserve_space
    monkeypatch.setattr(
        mapped, "reserve_space", lambda file, n: links.append(os.fstat(file).st_nlink) or reserve(file, n)
    )
    first, second = SimulatedWorld(2).run(lambda comm: mapped.allocate_shared(comm, torch.ones(5)))
    first[0] = 3
    assert (links, second.tolist()) == ([0], [3, 1, 1, 1, 1])


def test_room_is_kept_for_mpi_only_if_it_is_in_use(monkeypatch, tmp_path):
    monkeypatch.setattr(mapped, "get_free_bytes", lambda _: 1000)
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", sys.modules.get("mpi4py.MPI"))
    assert not mapped._has_room(tmp_path, 1000, 4)
    monkeypatch.delitem(sys.modules, "mpi4py.MPI")
    assert mapped._has_room(tmp_path, 1000, 4)
