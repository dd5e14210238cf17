"""Two hosts on this machine, made of network namespaces by the scripts of a folder: `rig.sh` and `rigrun.sh`. As root.

RATE=1000mbit rig.sh up 2                     makes the hosts mph0 and mph1, which reach each other by these names
rigrun.sh RANKS RANKS-A-HOST OPTIONS -- …     is an mpirun over them
rig.sh on mph1 …                              runs a command on one
rig.sh down                                   ends them
"""

import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from anabranch.utils.launch import find_mpirun

HOSTS = ("mph0", "mph1")
AS_ROOT = {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}


@dataclass(frozen=True)
class Rig:
    """Two hosts, and how commands get there.

    Attributes:
        scripts: their folder.
        mbit: per second, of each wire.
        private: a folder of this run alone, for the rig's state and for shared memory.
    """

    scripts: Path
    mbit: int
    private: Path

    @property
    def environment(self) -> dict[str, str]:
        """Of all commands."""
        path = f"{Path(find_mpirun()).parent}:{os.environ.get('PATH', '')}"
        return os.environ | AS_ROOT | {"PATH": path, "RATE": f"{self.mbit}mbit", "RIG_DIR": str(self.private)}

    @property
    def mpirun(self) -> list[str]:
        """Before a program: starts a rank of it on each host."""
        settings = {
            "mpi_yield_when_idle": "1",
            "btl_tcp_flags": "send,inplace",  # as Anabranch has it, but `-m mpi4py` starts MPI before that
            "btl_sm_backing_directory": str(self.private),
            "osc_sm_backing_directory": str(self.private),
        }
        options = itertools.chain.from_iterable(("--mca", name, value) for name, value in settings.items())
        return [str(self.scripts / "rigrun.sh"), "2", "1", *options, "--"]

    def on(self, host: str) -> list[str]:
        """Before a command: runs it on `host`."""
        return [str(self.scripts / "rig.sh"), "on", host]

    @contextmanager
    def up(self) -> Iterator[None]:
        """The hosts, for a while.

        Raises:
            SystemExit: there are network namespaces already.
        """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # as Ctrl-C does: the hosts are taken down
        script, environment = str(self.scripts / "rig.sh"), self.environment
        there = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout.split()
        if there:  # somebody else's: the rig's end would end them
            raise SystemExit(f"there are network namespaces already ({', '.join(there[:3])}, …): take them down first")
        try:
            subprocess.run([script, "up", "2"], env=environment, check=True)
            yield
        finally:
            subprocess.run([script, "down"], env=environment, check=True)
