"""What a run says when it is asked to stop, or how to ask it: by who started it."""

import os
import signal

import pytest

from anabranch.utils.signals import IN_A_HURRY, IN_A_JOB, SAVING, announcement, how_to_stop

MPIRUN = {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_RANK": "0"}
OURS = MPIRUN | {"ANABRANCH_REPORT": "/dev/shm/anabranch-1/report"}
BATCH = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "0", "SLURM_TASK_PID": "1"}
SRUN = BATCH | {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_TASK_PID": str(os.getpgrp())}


@pytest.mark.parametrize(
    ("number", "environment", "said"),
    [
        (signal.SIGINT, {}, SAVING),
        (signal.SIGTERM, {}, SAVING),
        (signal.SIGINT, MPIRUN, IN_A_HURRY.format(launcher="mpirun")),
        (signal.SIGTERM, BATCH | MPIRUN, IN_A_HURRY.format(launcher="mpirun")),
        (signal.SIGUSR1, MPIRUN, SAVING),
        (signal.SIGUSR1, OURS, SAVING),
        (signal.SIGTERM, BATCH, IN_A_JOB),
        (signal.SIGUSR1, BATCH, SAVING),
        (signal.SIGINT, SRUN, IN_A_HURRY.format(launcher="srun")),
        (signal.SIGTERM, SRUN, IN_A_JOB),
        (signal.SIGUSR1, SRUN, SAVING),
    ],
)
def test_a_checkpoint_is_promised_where_there_is_time(
    number: signal.Signals, environment: dict[str, str], said: str
) -> None:
    assert announcement(number, environment) == said


def test_a_run_says_how_to_stop_it_where_ctrl_c_would_not_save() -> None:
    assert how_to_stop({}) == how_to_stop(OURS) == how_to_stop(BATCH) == ""
    assert "kill -USR1" in how_to_stop(MPIRUN)
    assert how_to_stop(SRUN).endswith("to stop with a checkpoint:  scancel --signal=USR1 7.0")
