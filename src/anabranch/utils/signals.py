"""A wish to stop, from outside: Ctrl-C, a scheduler's SIGTERM, or the launcher's SIGUSR1."""

import os
import signal
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from anabranch.utils.launch_info import killed_by

SAVING = "stopping at the end of this epoch or before, and saving; Ctrl-C again: at once"
ENDING = "stopping at the end of this epoch; Ctrl-C again: at once"
IN_A_HURRY = (
    "stopping: {launcher} ends its ranks within two seconds, in which a checkpoint must be written; a SIGUSR1 instead "
    "has them save first"
)
IN_A_JOB = "stopping at the end of this epoch or before, and saving, if Slurm waits so long (after scancel, 30 seconds)"

MPIRUNS = ("mpirun", "mpiexec", "orterun", "prterun")


class StopFlag:
    """Holds the number of the first signal that asked this process to stop; 0 until then."""

    def __init__(self) -> None:
        self.signal_number = 0

    @contextmanager
    def listening(self, *, announce: bool, saving: bool = True) -> Iterator["StopFlag"]:
        """Catch the signals; a second SIGINT stops at once. `announce` says so on standard error.

        Where nothing is being saved a SIGINT alone is caught.

        Only a program's main thread can: in another one nothing is caught.
        """
        if threading.current_thread() is not threading.main_thread():
            yield self
            return

        def handle(number: int, _frame: FrameType | None) -> None:
            if number == signal.SIGINT and self.signal_number:
                raise KeyboardInterrupt
            # The launcher forwards a Ctrl-C as SIGUSR1, for mpirun kills its ranks at a SIGINT.
            self.signal_number = signal.SIGINT if number == signal.SIGUSR1 else number
            if announce:
                print(f"\n{announcement(number) if saving else ENDING}", file=sys.stderr, flush=True)

        caught = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1) if saving else (signal.SIGINT,)
        before = {number: signal.signal(number, handle) for number in caught}
        try:
            yield self
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


def announcement(number: int, environment: Mapping[str, str] = os.environ) -> str:
    """What a run says when signal `number` asks it to stop: it depends on who sends it, and who waits for its end."""
    launcher = killed_by(environment)
    if (number == signal.SIGINT and launcher) or (number == signal.SIGTERM and launcher == "mpirun"):
        return IN_A_HURRY.format(launcher=launcher)
    return IN_A_JOB if number == signal.SIGTERM and "SLURM_JOB_ID" in environment else SAVING


def how_to_stop(environment: Mapping[str, str] = os.environ) -> str:
    """What a run says at its start where Ctrl-C would not save: at its end the launcher may let nobody speak."""
    launcher = killed_by(environment)
    if not launcher:
        return ""
    how = f":  scancel --signal=USR1 {environment.get('SLURM_JOB_ID')}.{environment.get('SLURM_STEP_ID')}"
    if launcher == "mpirun":
        parent = os.getppid()
        name = Path(f"/proc/{parent}/comm")
        known = name.exists() and name.read_text(encoding="utf-8").startswith(MPIRUNS)
        how = f":  kill -USR1 {parent}" if known else ", send it a SIGUSR1 (kill -USR1)"
    return f"Ctrl-C has {launcher} end its ranks at once; to stop with a checkpoint{how}"
