"""What starts a program as two processes: by mpirun, by torchrun or alone; here or on two hosts."""

import itertools
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Protocol

from anabranch.utils.launch import find_mpirun, mpirun_command
from harness.rig import AS_ROOT, HOSTS, Rig
from harness.team import harness_path

Commands = tuple[Sequence[str], ...]
PORT = 29400  # the first one of those at which torchrun's ranks meet on two hosts
MPI4PY = (sys.executable, "-m", "mpi4py")  # one rank's failure ends the other one, too
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")


class Launcher(Protocol):
    """The commands that start a program, which is a script with its arguments, as two processes."""

    @property
    def environment(self) -> Mapping[str, str]:
        """Of all commands."""
        ...

    def by_mpirun(self, program: Sequence[str]) -> Commands:
        """As ranks of MPI."""
        ...

    def by_torchrun(self, program: Sequence[str]) -> Commands:
        """As ranks of torch.distributed."""
        ...

    def alone(self, program: Sequence[str]) -> Commands:
        """Each by itself."""
        ...


class OneMachine:
    """Two processes of this machine; `private` is a folder for their shared memory."""

    def __init__(self, private: str) -> None:
        self._mpirun = mpirun_command(find_mpirun(), 2, private)
        self.environment = os.environ | AS_ROOT | harness_path()

    def by_mpirun(self, program: Sequence[str]) -> Commands:
        """As ranks of MPI."""
        return ([*self._mpirun, *MPI4PY, *program],)

    def by_torchrun(self, program: Sequence[str]) -> Commands:
        """As ranks of torch.distributed."""
        return ([*TORCHRUN, "--standalone", "--nproc-per-node", "2", *program],)

    def alone(self, program: Sequence[str]) -> Commands:
        """Each by itself."""
        return ([sys.executable, *program],) * 2


class TwoHosts:
    """One process on each host of a rig."""

    def __init__(self, rig: Rig) -> None:
        self._rig, self._ports = rig, itertools.count(PORT)
        self.environment = rig.environment | harness_path()

    def by_mpirun(self, program: Sequence[str]) -> Commands:
        """As ranks of MPI."""
        return ([*self._rig.mpirun, *MPI4PY, *program],)

    def by_torchrun(self, program: Sequence[str]) -> Commands:
        """As ranks of torch.distributed."""
        meeting = ["--nnodes", "2", "--master-addr", HOSTS[0], "--master-port", str(next(self._ports))]
        return tuple(
            [*self._rig.on(host), *TORCHRUN, *meeting, "--node-rank", str(number), *program]
            for number, host in enumerate(HOSTS)
        )

    def alone(self, program: Sequence[str]) -> Commands:
        """Each by itself."""
        return tuple([*self._rig.on(host), sys.executable, *program] for host in HOSTS)
