"""Kills and freezes at fixed points of the protocol. `benchmarks/sites/site_faults.py` injects many more, at random."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from time_limits import scale_timeout
from warm_python import python

HERE = Path(__file__).parent
SCENARIOS = ["undisturbed", "kill_in_exchange", "kill_shard_in_exchange", "kill_ddp_rank_in_exchange"]
SCENARIOS += ["kill_before_vote", "freeze", "kill_in_join"]
SCENARIOS += ["visitors"] if Path("/proc/self/task").exists() else []
CASES = [pytest.param(name, "direct", marks=pytest.mark.core) for name in [*SCENARIOS, "exact_sites", "lost_worker"]]
UNEQUAL = ["unequal_sizes", "unequal_sizes_with_codecs", "return_with_another_size", "unequal_newcomers_catch_up"]
CASES += [(name, path) for name in UNEQUAL for path in ("direct", "relay")]
CASES += [(name, "relay") for name in SCENARIOS]


@pytest.mark.processes
@pytest.mark.parametrize(("scenario", "path"), CASES)
def test_sites_end_with_the_weights_of_a_serial_replay_or_with_an_error(scenario, path, tmp_path):
    command = [python(), HERE / "site_fault_processes.py", tmp_path, scenario, path]
    with (tmp_path / "log").open("w") as log:
        process = subprocess.Popen(command, stderr=log)
    try:
        code = process.wait(scale_timeout(200))
    finally:
        with suppress(FileNotFoundError, ProcessLookupError):
            os.killpg(int((tmp_path / "group").read_text()), signal.SIGKILL)
        process.kill()
        process.wait()
    assert code == 0, (tmp_path / "log").read_text()
