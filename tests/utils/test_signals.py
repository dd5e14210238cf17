"""Messages about stopping a run, which depend on the signal and the launcher."""

import os
import signal

import pytest

from anabranch.utils.signals import (
    LAUNCHER_KILL_MESSAGE,
    SAVING_MESSAGE,
    SLURM_STOP_MESSAGE,
    format_stop_advice,
    format_stop_message,
)

if os.name != "posix":
    pytest.skip("Windows has neither these signals nor these launchers", allow_module_level=True)

MPIRUN = {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_RANK": "0"}
BUILTIN_LAUNCHER = MPIRUN | {"ANABRANCH_REPORT": "/dev/shm/anabranch-1/report"}
BATCH = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "0", "SLURM_TASK_PID": "1"}
SRUN = BATCH | {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_TASK_PID": str(os.getpgrp())}


@pytest.mark.parametrize(
    ("number", "environment", "expected"),
    [
        (signal.SIGINT, {}, SAVING_MESSAGE),
        (signal.SIGTERM, {}, SAVING_MESSAGE),
        (signal.SIGINT, MPIRUN, LAUNCHER_KILL_MESSAGE.format(launcher="mpirun")),
        (signal.SIGTERM, BATCH | MPIRUN, LAUNCHER_KILL_MESSAGE.format(launcher="mpirun")),
        (signal.SIGUSR1, MPIRUN, SAVING_MESSAGE),
        (signal.SIGUSR1, BUILTIN_LAUNCHER, SAVING_MESSAGE),
        (signal.SIGTERM, BATCH, SLURM_STOP_MESSAGE),
        (signal.SIGUSR1, BATCH, SAVING_MESSAGE),
        (signal.SIGINT, SRUN, LAUNCHER_KILL_MESSAGE.format(launcher="srun")),
        (signal.SIGTERM, SRUN, SLURM_STOP_MESSAGE),
        (signal.SIGUSR1, SRUN, SAVING_MESSAGE),
    ],
)
def test_stop_message_mentions_a_checkpoint_only_if_the_launcher_allows_time_to_save_it(
    number: signal.Signals, environment: dict[str, str], expected: str
) -> None:
    assert format_stop_message(number, environment) == expected


def test_sigusr1_is_recommended_under_launchers_where_ctrl_c_cannot_save_a_checkpoint() -> None:
    assert format_stop_advice({}) == format_stop_advice(BUILTIN_LAUNCHER) == format_stop_advice(BATCH) == ""
    assert "kill -USR1" in format_stop_advice(MPIRUN)
    assert format_stop_advice(SRUN).endswith("To stop with a checkpoint, run `scancel --signal=USR1 7.0`.")
