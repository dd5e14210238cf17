"""The end of a torch.distributed session."""

import json
from pathlib import Path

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


EXIT_SCRIPT = """
import atexit
from pathlib import Path

import torch
from anabranch.comm.torch.world import join


def count_gloo_workers():
    return sum("gloo_runloop" in path.read_text() for path in Path("/proc/self/task").glob("*/comm"))


atexit.register(lambda: print(f"stopped {running - count_gloo_workers()}"))  # runs after Anabranch's handlers
comm = join(2)
part = comm.split(0)
for each in [comm, part] * 20:
    each.broadcast(torch.zeros(3), 0)
running = count_gloo_workers()
[comm, part][comm.rank]._group.barrier()  # A collective that never completes must not hold up the exit.
"""


@pytest.mark.processes
def test_ranks_of_a_command_stop_gloo_workers_before_the_interpreter_exits(tmp_path):
    (tmp_path / "script.py").write_text(EXIT_SCRIPT)
    result = run_torch(2, [str(tmp_path / "script.py")], tmp_path, seconds=60)
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.count("stopped 4") == 2


@pytest.mark.processes
@pytest.mark.parametrize("ranks", [2, 3])
def test_rank_that_is_slow_to_connect_gets_the_error_of_one_that_fails_at_once(tmp_path, ranks):
    done = run_torch(ranks, [str(Path(__file__).with_name("slow_connection_ranks.py")), str(tmp_path)], tmp_path)
    assert done.returncode == 0, done.stderr
    for rank in range(ranks):
        cases = json.loads((tmp_path / f"{rank}.json").read_text())
        causes = {name: {error.split(" (rank")[0] for error in errors} for name, errors in cases.items()}
        assert causes == {name: {"UsageError: The cause."} for name in ("session", "split", "barrier", "mesh")}
