"""Two virtual hosts on this machine, built from network namespaces by `rig.sh` and `rigrun.sh`. Requires root.

The scripts must support these commands:

- `RATE=1000mbit SLOTS=2 rig.sh up 2` creates the hosts mph0 and mph1, which reach each other by these names.
- `rigrun.sh RANKS RANKS-PER-HOST OPTIONS -- COMMAND` runs mpirun across the hosts.
- `rig.sh on mph1 COMMAND` runs a command on one host.
- `rig.sh down` removes the hosts.
- `rig_delay.py 2 DELAY-MS MBIT` creates the same hosts with a delay, prints a line, and removes them on SIGTERM.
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
    """Pair of virtual hosts, and the commands to run programs on them.

    Attributes:
        scripts: Directory with rig.sh and rigrun.sh.
        mbit: Speed of each link in Mbit/s.
        private: Directory of this run for the rig's state and for shared memory.
        per_host: Number of ranks on each host.
        delay_ms: One-way delay of the link.
        hosts: Number of hosts.
    """

    scripts: Path
    mbit: int
    private: Path
    per_host: int = 1
    delay_ms: float = 0
    hosts: int = len(HOSTS)

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables for all commands."""
        path = f"{Path(find_mpirun()).parent}:{os.environ.get('PATH', '')}"
        rig = {"RATE": f"{self.mbit}mbit", "SLOTS": str(max(2, self.per_host)), "RIG_DIR": str(self.private)}
        return os.environ | AS_ROOT | {"PATH": path} | rig

    @property
    def mpirun(self) -> list[str]:
        """Command prefix that starts the ranks on each host."""
        settings = {
            "mpi_yield_when_idle": "1",
            "btl_tcp_flags": "send,inplace",  # Anabranch sets this too, but `-m mpi4py` starts MPI earlier.
            "btl_sm_backing_directory": str(self.private),
            "osc_sm_backing_directory": str(self.private),
        }
        options = itertools.chain.from_iterable(("--mca", name, value) for name, value in settings.items())
        return [str(self.scripts / "rigrun.sh"), str(len(HOSTS) * self.per_host), str(self.per_host), *options, "--"]

    def on(self, host: str) -> list[str]:
        """Return the command prefix that runs a command on `host`."""
        return [str(self.scripts / "rig.sh"), "on", host]

    @contextmanager
    def up(self) -> Iterator[None]:
        """Create the hosts, and remove them when the context exits."""
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # Remove the hosts, as on Ctrl-C.
        script, environment = str(self.scripts / "rig.sh"), self.environment
        existing = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout.split()
        if existing:  # Taking the rig down would destroy these unrelated namespaces.
            raise SystemExit(f"Network namespaces already exist ({', '.join(existing[:3])}, …). Remove them first.")
        if self.delay_ms:
            command = [
                sys.executable,
                str(self.scripts / "rig_delay.py"),
                *map(str, (self.hosts, self.delay_ms, self.mbit)),
            ]
            with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as switch:
                try:
                    switch.stdout.readline()
                    yield
                finally:
                    switch.terminate()
                    switch.stdout.read()
            return
        try:
            subprocess.run([script, "up", str(self.hosts)], env=environment, check=True)
            yield
        finally:
            subprocess.run([script, "down"], env=environment, check=True)
