"""Tests of the spinning barrier on real ranks. As a script, this file is the program of the ranks."""

import os
import platform
import random
import sys
import time
from pathlib import Path

import pytest
import torch

from anabranch.comm import spin
from anabranch.comm.mapped import allocate_shared
from anabranch.comm.torch import TorchCommunicator
from anabranch.errors import CommunicationError


def run_rank(folder: Path, machine: str) -> None:
    comm = TorchCommunicator.world()
    if machine == "arm-without-numba":
        platform.machine = lambda: "aarch64"
        if comm.rank == 2:
            sys.modules["numba"] = None
    barrier, written = spin.SpinBarrier(comm), allocate_shared(comm, torch.zeros(comm.size)).numpy()
    delays, blocked = random.Random(comm.rank), 0
    spin._PATIENCE_SECONDS = 2e-4  # Ranks often lose patience just as the last one arrives.
    for number in range(200):
        time.sleep(delays.uniform(0, 4e-4) if number else 0.1 * comm.rank)
        written[comm.rank] = number
        blocked += barrier.wait() > 0
        assert (written == number).all()
        blocked += barrier.wait() > 0
    comm.allreduce(extremes := torch.tensor([blocked, -blocked]), "max")
    assert extremes.tolist() == [blocked, -blocked]
    assert blocked if machine == "this" else blocked == 400
    comm.barrier()
    if comm.rank == 1:
        os._exit(0)
    with pytest.raises(CommunicationError):
        barrier.wait()
    (folder / f"survivor-{comm.rank}").touch()
    os._exit(0)


@pytest.mark.processes
@pytest.mark.parametrize("machine", ["this", "arm-without-numba"])
def test_ranks_agree_on_when_to_block_and_notice_a_dead_rank(tmp_path: Path, machine: str) -> None:
    from torch_ranks import run_torch

    process = run_torch(3, [__file__, str(tmp_path), machine], tmp_path, seconds=60)
    assert sorted(path.name for path in tmp_path.glob("survivor-*")) == ["survivor-0", "survivor-2"], process.stderr


if __name__ == "__main__":
    run_rank(Path(sys.argv[1]), sys.argv[2])
