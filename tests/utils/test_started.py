"""Who started this process: told by the variables that mpirun (Open MPI 4 and 5) and Slurm 22.05 set."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import anabranch
from anabranch.errors import UsageError
from anabranch.utils.launch_info import (
    count_joinable_ranks,
    count_mpi_ranks,
    count_torchrun_ranks,
    detach_from_slurm_step,
    get_launcher_rank,
    reject_torchrun,
)

THE_TASK = str(os.getpgrp())  # as if this process were what srun started, or ran in its script
A_SHELL = "1"  # as if it were typed in a shell that srun started

STEP = {"SLURM_STEP_ID": "0", "SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1", "SLURM_TASK_PID": A_SHELL}
PMIX = {"PMIX_RANK": "0", "PMIX_NAMESPACE": "slurm.pmix.1.0", "PMIX_SECURITY_MODE": "munge,native"}
PMI2 = {"PMI_RANK": "0", "PMI_SIZE": "1", "PMI_FD": "10", "PMI_JOBID": "6.0"}
OF_TWO = {"SLURM_STEP_NUM_TASKS": "2", "PMI_SIZE": "2"}
MPIRUN = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_RANK": "3", "PMIX_RANK": "3"}


@pytest.mark.parametrize(
    ("environment", "ranks", "rank", "joinable"),
    [
        pytest.param({}, 0, 0, 0, id="nobody"),
        pytest.param(MPIRUN, 4, 3, 4, id="mpirun"),
        pytest.param(MPIRUN | {"OMPI_COMM_WORLD_SIZE": "1", "OMPI_COMM_WORLD_RANK": "0"}, 0, 0, 1, id="mpirun -n 1"),
        pytest.param({"PMI_SIZE": "2", "PMI_RANK": "1"}, 2, 1, 2, id="a launcher with PMI"),
        pytest.param({"PMIX_RANK": "2"}, 1, 2, 1, id="one that does not say how many"),
        pytest.param(STEP, 0, 0, 1, id="srun"),
        pytest.param(STEP | PMIX, 0, 0, 1, id="srun --mpi=pmix"),
        pytest.param(STEP | PMI2, 0, 0, 1, id="srun --mpi=pmi2"),
        pytest.param(STEP | OF_TWO | {"SLURM_PROCID": "1"}, 2, 1, 2, id="srun -n 2"),
        pytest.param(STEP | PMIX | OF_TWO, 2, 0, 2, id="srun -n 2 --mpi=pmix"),
        pytest.param(STEP | PMIX | OF_TWO | {"SLURM_PTY_PORT": "34653"}, 0, 0, 1, id="typed in srun -n 2 --pty bash"),
        pytest.param(STEP | PMI2 | OF_TWO | {"SLURM_PTY_PORT": "34653"}, 0, 0, 1, id="the same with pmi2"),
        pytest.param(
            STEP | PMIX | OF_TWO | {"SLURM_PTY_PORT": "34653", "SLURM_TASK_PID": THE_TASK},
            2,
            0,
            2,
            id="srun -n 2 --pty",
        ),
        pytest.param(
            STEP | PMIX | OF_TWO | {"SLURM_PTY_PORT": "34653"} | MPIRUN, 4, 3, 4, id="mpirun typed in srun --pty bash"
        ),
        pytest.param(
            STEP | MPIRUN | {"SLURM_STEP_NUM_TASKS": "5"}, 4, 3, 4, id="mpirun, its daemons on other nodes by srun"
        ),
    ],
)
def test_ranks_are_told_by_the_environment(environment: dict[str, str], ranks: int, rank: int, joinable: int) -> None:
    assert count_mpi_ranks(environment) == ranks
    assert get_launcher_rank(environment) == rank
    assert count_joinable_ranks(environment) == joinable


@pytest.mark.parametrize("plugin", [PMIX, PMI2])
def test_a_process_alone_in_a_step_forgets_the_plugin(plugin: dict[str, str]) -> None:
    """Else an mpirun that it starts is told to use Slurm's."""
    environment = STEP | plugin | {"PMIX_MCA_psec": "native"}
    detach_from_slurm_step(environment)
    assert environment == STEP | {"PMIX_MCA_psec": "native"}


@pytest.mark.parametrize("environment", [STEP | PMIX | OF_TWO, STEP | MPIRUN | {"OMPI_COMM_WORLD_SIZE": "1"}, PMIX])
def test_ranks_keep_what_they_find_each_other_by(environment: dict[str, str]) -> None:
    left = dict(environment)
    detach_from_slurm_step(left)
    assert left == environment


TORCHRUN = {"TORCHELASTIC_RUN_ID": "none", "RANK": "0", "LOCAL_RANK": "0"}
SCRIPT = """\
import numpy
from torch import nn

import anabranch

x = numpy.eye(16, dtype="float32")
for world in ("auto", "single"):
    module = nn.Linear(16, 2)
    fit = anabranch.fit(module, (x, x[:, 0].astype(int)), epochs=1, progress=False, world=world)
    print(f"{world}: {fit.summary['world']}, {fit.summary['workers']}, {float(module.weight.sum()):.6f}", flush=True)
"""


@pytest.mark.processes
def test_a_script_under_torchrun_trains_on_all_its_processes(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--local-addr", "127.0.0.1"]
    torchrun += ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0"]
    done = subprocess.run(
        [*torchrun, str(tmp_path / "script.py")], capture_output=True, text=True, check=False, timeout=200
    )
    assert done.returncode == 0, done.stderr
    together = re.findall(r"auto: torch, 2, -?\d+\.\d{6}", done.stdout)  # two that print at once may share a line
    assert len(together) == 2
    assert len(set(together)) == 1
    assert done.stdout.count("single: single, 1, ") == 2


def test_a_command_and_a_loop_for_mpi_are_refused_under_torchrun(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in {**TORCHRUN, "WORLD_SIZE": "4"}.items():
        monkeypatch.setenv(name, value)
    anabranch.mpi.cache_clear()
    with pytest.raises(
        UsageError, match=r"torchrun has started 4 processes.* mpirun -n 4 python script\.py  or use --world torch\.$"
    ):
        anabranch.mpi()


@pytest.mark.parametrize(
    ("environment", "ranks"),
    [
        ({}, 0),
        ({"WORLD_SIZE": "4", "RANK": "1"}, 0),  # of another scheduler
        (TORCHRUN | {"WORLD_SIZE": "1"}, 0),
        (TORCHRUN | {"WORLD_SIZE": "4", "RANK": "1"}, 4),
        (STEP | OF_TWO | TORCHRUN | {"WORLD_SIZE": "4", "RANK": "1"}, 4),  # srun has started a torchrun on each node
    ],
)
def test_processes_of_torchrun_are_ranks_but_not_of_mpi(environment: dict[str, str], ranks: int) -> None:
    assert count_torchrun_ranks(environment) == ranks
    if ranks:
        assert (count_mpi_ranks(environment), get_launcher_rank(environment)) == (0, 1)
        with pytest.raises(UsageError, match="mpirun -n 4 "):
            reject_torchrun("python script.py", environment)
    else:
        reject_torchrun("python script.py", environment)
