"""Launchers that start a script as two processes, on one machine or on two hosts."""

import itertools
import os
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from anabranch.utils.launch import find_mpirun, mpirun_command
from harness.group import harness_path
from harness.rig import AS_ROOT, HOSTS, Rig

Commands = tuple[Sequence[str], ...]
PORT = 29400  # first port for torchrun's rendezvous on two hosts
MPI4PY = (sys.executable, "-m", "mpi4py")  # aborts both ranks if one fails
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")


class Launcher(Protocol):
    """Builder of the commands that start `program` (a script and its arguments) as two processes."""

    @property
    def environment(self) -> Mapping[str, str]:
        """Environment variables for all commands."""
        ...

    def with_mpirun(self, program: Sequence[str]) -> Commands:
        """Return the commands that start `program` as MPI ranks."""
        ...

    def with_torchrun(self, program: Sequence[str]) -> Commands:
        """Return the commands that start `program` as torch.distributed ranks."""
        ...

    def alone(self, program: Sequence[str]) -> Commands:
        """Return the commands that start `program` as independent processes."""
        ...


class OneMachine:
    """Launcher for two processes on this machine. `private` is a directory for their shared memory."""

    def __init__(self, private: str) -> None:
        self._mpirun = mpirun_command(find_mpirun(), 2, private)
        self.environment = os.environ | AS_ROOT | harness_path()

    def with_mpirun(self, program: Sequence[str]) -> Commands:
        return ([*self._mpirun, *MPI4PY, *program],)

    def with_torchrun(self, program: Sequence[str]) -> Commands:
        return ([*TORCHRUN, "--standalone", "--nproc-per-node", "2", *program],)

    def alone(self, program: Sequence[str]) -> Commands:
        return ([sys.executable, *program],) * 2


class TwoHosts:
    """Launcher for the hosts of a `Rig`."""

    def __init__(self, rig: Rig) -> None:
        self._rig, self._ports = rig, itertools.count(PORT)
        self.environment = rig.environment | harness_path()

    def with_mpirun(self, program: Sequence[str]) -> Commands:
        return ([*self._rig.mpirun, *MPI4PY, *program],)

    def with_torchrun(self, program: Sequence[str]) -> Commands:
        rendezvous = ["--nnodes", "2", "--master-addr", HOSTS[0], "--master-port", str(next(self._ports))]
        rendezvous += ["--nproc-per-node", str(self._rig.per_host)]
        return tuple(
            [*self._rig.on(host), *TORCHRUN, *rendezvous, "--node-rank", str(number), *program]
            for number, host in enumerate(HOSTS)
        )

    def alone(self, program: Sequence[str]) -> Commands:
        return tuple([*self._rig.on(host), sys.executable, *program] for host in HOSTS)


@contextmanager
def open_launcher(rig: Path | None, mbit: int, delay_ms: float = 0) -> Iterator[Launcher]:
    """Yield a launcher for this machine, or for two hosts that exist until the context exits."""
    with tempfile.TemporaryDirectory(prefix="benchmark-") as private:
        if rig is None:
            yield OneMachine(private)
            return
        hosts = Rig(rig, mbit, Path(private), delay_ms=delay_ms)
        with hosts.up():
            yield TwoHosts(hosts)
