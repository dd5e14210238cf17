"""Virtual hosts on this machine, built from network namespaces. Requires Linux, root and iproute2.

The scripts in `rig_scripts/` create them. `--rig FOLDER` selects other scripts, which must support these commands:

- `RATE=1000mbit SLOTS=2 rig.sh up 2` creates the hosts mph0 and mph1, which reach each other by these names.
- `rigrun.sh RANKS RANKS-PER-HOST OPTIONS -- COMMAND` runs mpirun across the hosts.
- `rig.sh on mph1 COMMAND` runs a command on one host.
- `rig.sh down` removes the hosts.
- `rig_delay.py 2 DELAY-MS MBIT [LAST-HOST'S-MBIT]` creates the same hosts with a delay, prints a line, and removes them
  on SIGTERM.
"""

import argparse
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from anabranch.utils.launch import find_mpirun

SCRIPTS = Path(__file__).resolve().with_name("rig_scripts")
HOSTS = ("mph0", "mph1")
AS_ROOT = {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
_NOT_CREATED = "Could not create the virtual hosts: see the error above. If this is a container, make it privileged."


def add_rig_option(parser: argparse.ArgumentParser, *, is_always_used: bool = False) -> None:
    """Add `--rig [FOLDER]`. Its value is the directory of the scripts, or None if the benchmark runs without hosts."""
    if is_always_used:
        text = "Directory of the scripts that create the virtual hosts. Default: benchmarks/harness/rig_scripts."
    else:
        text = (
            "Run on virtual hosts with a slow link, as root, instead of on loopback. "
            "The scripts in FOLDER create them. Default: benchmarks/harness/rig_scripts."
        )
    parser.add_argument(
        "--rig",
        nargs="?",
        type=lambda folder: Path(folder).resolve(),
        const=SCRIPTS,
        default=SCRIPTS if is_always_used else None,
        metavar="FOLDER",
        help=text,
    )


def check_rig(scripts: Path) -> None:
    """Exit with a remedy if the scripts in `scripts` cannot create hosts on this machine."""
    if not (scripts / "rig.sh").is_file():
        raise SystemExit(f"{scripts} has no rig.sh. Pass --rig without a folder to use the repository's scripts.")
    if sys.platform != "linux":
        raise SystemExit(f"Virtual hosts are network namespaces, which {sys.platform} lacks. Run this on Linux.")
    if os.geteuid() != 0:
        raise SystemExit(f"Creating virtual hosts requires root. Start the script with: sudo {sys.executable}")
    if missing := [program for program in ("ip", "tc") if not shutil.which(program)]:
        raise SystemExit(
            f"Creating virtual hosts requires {' and '.join(missing)} on the PATH. "
            "Install iproute2, for example with: apt-get install iproute2"
        )
    namespaces = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    if existing := re.findall(r"^mph\S*", namespaces, re.MULTILINE):  # Taking the rig down would destroy them.
        raise SystemExit(
            f"Virtual hosts already exist: {', '.join(existing)}. "
            f"If no other benchmark is running, remove them with: {scripts / 'rig.sh'} down"
        )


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
        last_mbit: Speed of the last host's link, if that differs. It needs a delay.
    """

    scripts: Path
    mbit: float
    private: Path
    per_host: int = 1
    delay_ms: float = 0
    hosts: int = len(HOSTS)
    last_mbit: float = 0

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
        check_rig(self.scripts)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # Remove the hosts, as on Ctrl-C.
        script, environment = str(self.scripts / "rig.sh"), self.environment
        if self.delay_ms:
            command = [
                sys.executable,
                str(self.scripts / "rig_delay.py"),
                *map(str, (self.hosts, self.delay_ms, self.mbit)),
                *([str(self.last_mbit)] if self.last_mbit else []),
            ]
            with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as switch:
                try:
                    if not switch.stdout.readline():
                        raise SystemExit(f"{_NOT_CREATED} A link with a delay also needs /dev/net/tun.")
                    yield
                finally:
                    switch.terminate()
                    switch.stdout.read()
            return
        try:
            if subprocess.run([script, "up", str(self.hosts)], env=environment, check=False).returncode:
                raise SystemExit(_NOT_CREATED)
            yield
        finally:
            subprocess.run([script, "down"], env=environment, check=True)
