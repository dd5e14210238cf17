"""The end of a torch.distributed session."""

import pytest
from torch_ranks import run_torch

SCRIPT = """
from contextlib import suppress
from pathlib import Path

import torch
from anabranch.comm.processes import open_session
from anabranch.errors import RankFailed


def count_gloo_workers():
    return sum("gloo_runloop" in path.read_text() for path in Path("/proc/self/task").glob("*/comm"))


kept = []
for fails in (False, True):
    with suppress(ValueError, RankFailed), open_session("torch") as comm:
        kept += [comm, comm.split(0)]
        for each in kept[-2:] * 20:
            each.broadcast(torch.zeros(3), 0)
        comm.barrier()
        running = count_gloo_workers()
        comm.barrier()
        if fails:
            raise ValueError
    # Each of the two communicators had two workers.
    assert count_gloo_workers() == running - 4, (fails, running, count_gloo_workers())
"""


@pytest.mark.processes
def test_session_stops_gloo_workers_that_could_abort_an_exiting_interpreter(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = run_torch(2, [str(tmp_path / "script.py")], tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
