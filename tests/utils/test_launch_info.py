"""Detecting the launcher from the variables that mpirun (Open MPI 4 and 5), Slurm 22.05 and torchrun set."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from time_limits import scale_timeout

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

TASK_PID = str(os.getpgrp())  # as if srun had started this process or its script
SHELL_PID = "1"  # as if this process were started from an interactive shell under srun

STEP = {"SLURM_STEP_ID": "0", "SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1", "SLURM_TASK_PID": SHELL_PID}
PMIX = {"PMIX_RANK": "0", "PMIX_NAMESPACE": "slurm.pmix.1.0", "PMIX_SECURITY_MODE": "munge,native"}
PMI2 = {"PMI_RANK": "0", "PMI_SIZE": "1", "PMI_FD": "10", "PMI_JOBID": "6.0"}
TWO_TASKS = {"SLURM_STEP_NUM_TASKS": "2", "PMI_SIZE": "2"}
MPIRUN = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_RANK": "3", "PMIX_RANK": "3"}


@pytest.mark.parametrize(
    ("environment", "ranks", "rank", "joinable"),
    [
        pytest.param({}, 0, 0, 0, id="no launcher"),
        pytest.param(MPIRUN, 4, 3, 4, id="mpirun"),
        pytest.param(MPIRUN | {"OMPI_COMM_WORLD_SIZE": "1", "OMPI_COMM_WORLD_RANK": "0"}, 0, 0, 1, id="mpirun -n 1"),
        pytest.param({"PMI_SIZE": "2", "PMI_RANK": "1"}, 2, 1, 2, id="a launcher with PMI"),
        pytest.param({"PMIX_RANK": "2"}, 1, 2, 1, id="PMIx without a size"),
        pytest.param(STEP, 0, 0, 1, id="srun"),
        pytest.param(STEP | PMIX, 0, 0, 1, id="srun --mpi=pmix"),
        pytest.param(STEP | PMI2, 0, 0, 1, id="srun --mpi=pmi2"),
        pytest.param(STEP | TWO_TASKS | {"SLURM_PROCID": "1"}, 2, 1, 2, id="srun -n 2"),
        pytest.param(STEP | PMIX | TWO_TASKS, 2, 0, 2, id="srun -n 2 --mpi=pmix"),
        pytest.param(
            STEP | PMIX | TWO_TASKS | {"SLURM_PTY_PORT": "34653"}, 0, 0, 1, id="typed in srun -n 2 --pty bash"
        ),
        pytest.param(STEP | PMI2 | TWO_TASKS | {"SLURM_PTY_PORT": "34653"}, 0, 0, 1, id="typed in srun --pty, pmi2"),
        pytest.param(
            STEP | PMIX | TWO_TASKS | {"SLURM_PTY_PORT": "34653", "SLURM_TASK_PID": TASK_PID},
            2,
            0,
            2,
            id="srun -n 2 --pty",
        ),
        pytest.param(
            STEP | PMIX | TWO_TASKS | {"SLURM_PTY_PORT": "34653"} | MPIRUN,
            4,
            3,
            4,
            id="mpirun typed in srun --pty bash",
        ),
        pytest.param(
            STEP | MPIRUN | {"SLURM_STEP_NUM_TASKS": "5"}, 4, 3, 4, id="mpirun, its daemons on other nodes by srun"
        ),
    ],
)
def test_rank_and_world_size_are_detected_from_launcher_variables(
    environment: dict[str, str], ranks: int, rank: int, joinable: int
) -> None:
    assert count_mpi_ranks(environment) == ranks
    assert get_launcher_rank(environment) == rank
    assert count_joinable_ranks(environment) == joinable


@pytest.mark.parametrize("plugin", [PMIX, PMI2])
def test_pmi_environment_variables_are_removed_in_a_single_task_slurm_step(plugin: dict[str, str]) -> None:
    """Otherwise, an mpirun that this process starts would use Slurm's PMI plugin."""
    environment = STEP | plugin | {"PMIX_MCA_psec": "native"}
    detach_from_slurm_step(environment)
    assert environment == STEP | {"PMIX_MCA_psec": "native"}


@pytest.mark.parametrize("environment", [STEP | PMIX | TWO_TASKS, STEP | MPIRUN | {"OMPI_COMM_WORLD_SIZE": "1"}, PMIX])
def test_mpi_ranks_keep_their_pmi_variables(environment: dict[str, str]) -> None:
    remaining = dict(environment)
    detach_from_slurm_step(remaining)
    assert remaining == environment


TORCHRUN = {"TORCHELASTIC_RUN_ID": "none", "RANK": "0", "LOCAL_RANK": "0"}
SCRIPT = """\
import numpy
from torch import nn

import anabranch

x = numpy.eye(16, dtype="float32")
for backend in ("auto", "single"):
    module = nn.Linear(16, 2)
    fit = anabranch.fit(module, (x, x[:, 0].astype(int)), epochs=1, progress=False, backend=backend)
    print(f"{backend}: {fit.summary['world']}, {fit.summary['workers']}, {float(module.weight.sum()):.6f}", flush=True)
"""


@pytest.mark.processes
def test_fit_under_torchrun_trains_on_all_processes_unless_backend_is_single(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--local-addr", "127.0.0.1"]
    torchrun += ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0"]
    done = subprocess.run(
        [*torchrun, str(tmp_path / "script.py")],
        capture_output=True,
        text=True,
        check=False,
        timeout=scale_timeout(200),
    )
    assert done.returncode == 0, done.stderr
    together = re.findall(r"auto: torch, 2, -?\d+\.\d{6}", done.stdout)  # concurrent prints may share a line
    assert len(together) == 2
    assert len(set(together)) == 1
    assert done.stdout.count("single: single, 1, ") == 2


def test_mpi_communicator_raises_usage_error_under_torchrun(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in {**TORCHRUN, "WORLD_SIZE": "4"}.items():
        monkeypatch.setenv(name, value)
    anabranch.mpi.cache_clear()
    with pytest.raises(
        UsageError, match=r"torchrun started 4 processes.*`mpirun -n 4 python script\.py`, or use --backend torch\.$"
    ):
        anabranch.mpi()


@pytest.mark.parametrize(
    ("environment", "ranks"),
    [
        ({}, 0),
        ({"WORLD_SIZE": "4", "RANK": "1"}, 0),  # set by another scheduler
        (TORCHRUN | {"WORLD_SIZE": "1"}, 0),
        (TORCHRUN | {"WORLD_SIZE": "4", "RANK": "1"}, 4),
        (STEP | TWO_TASKS | TORCHRUN | {"WORLD_SIZE": "4", "RANK": "1"}, 4),  # srun has started a torchrun on each node
    ],
)
def test_torchrun_processes_are_not_counted_as_mpi_ranks(environment: dict[str, str], ranks: int) -> None:
    assert count_torchrun_ranks(environment) == ranks
    if ranks:
        assert (count_mpi_ranks(environment), get_launcher_rank(environment)) == (0, 1)
        with pytest.raises(UsageError, match="mpirun -n 4 "):
            reject_torchrun("python script.py", environment)
    else:
        reject_torchrun("python script.py", environment)
