"""What the file of a paper says: which runs make up its experiment, and what they come to."""

import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, Protocol

import torch

from anabranch.errors import UsageError, no_mpi_library
from anabranch.experiments.cell import Cell, Outcome, dtype_begun
from anabranch.experiments.findings import Findings
from anabranch.objectives import Precision
from anabranch.training.config.schema import Arithmetic
from anabranch.training.device import decided
from anabranch.utils.cores import cores
from anabranch.utils.launch import find_mpirun, mpirun_command
from anabranch.utils.status import logger

AS_EVER = ("--steps", "plain")
"""What papers' runs leave open was chosen with their figures."""


@dataclass(frozen=True)
class Repeats:
    """How often an experiment does the same: `count` times, each with another of `what`, such as "networks"."""

    count: int
    what: str


@dataclass(frozen=True)
class Scope:
    """What a user asks of an experiment.

    Attributes:
        quick: the shorter form.
        repeats: of every figure; None for as many as that form has.
        dtype: of the training, where the paper does not fix it.
        measured: two workers are timed on this machine's MPI, too, beside all that is simulated.
    """

    quick: bool = False
    repeats: int | None = None
    dtype: Precision = "float32"
    measured: bool = True


class Paper(Protocol):
    """An experiment. Its cells are data, so that they can be listed, costed and resumed."""

    @property
    def title(self) -> str:
        """Authors, year and title."""
        ...

    @property
    def cuts(self) -> tuple[str, ...]:
        """What the quick form leaves out, in sentences."""
        ...

    @property
    def repeats(self) -> Repeats | None:
        """Of the full form; None where nothing is repeated."""
        ...

    @property
    def fixed_dtype(self) -> Precision | None:
        """In which all its runs train; None where the scope's is followed."""
        ...

    def cells(self, scope: Scope) -> list[Cell]:
        """All runs."""
        ...

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Tables and figures, from the outcomes of all cells of that `scope` by their names.

        Of `partial.Known` outcomes, those that lack none.
        """
        ...


# What a user leaves open, decided once and before any cell.
#
# Left to the cells, two of one table were seen to differ in their arithmetic: `auto` is measured, and the machine was
# busy.


World = Literal["auto", "simulated", "mpi"]


def why_unmeasured(world: World) -> str:
    """Why nothing is to be measured on MPI; empty where it is."""
    if world == "simulated":
        return "--world simulated"
    if world == "auto" and cores() < 2:
        return "one core cannot show what two workers gain"
    try:
        try_mpi()
    except UsageError as error:
        if world == "mpi":
            raise
        return str(error).rstrip(".")
    return ""


def with_dtype(scope: Scope, asked: Arithmetic, paper: Paper, folder: Path) -> Scope:
    """`scope` with `asked`; or, where that is auto, with what the cells in `folder` have, else what suits this machine.

    Raises:
        CheckpointError, UsageError: a cell that is there cannot be read.
    """
    if asked != "auto":
        return replace(scope, dtype=asked)
    if kept := _dtype_in(folder, paper, scope):
        logger.info(f"dtype auto: {kept}, as in the runs that are there")
        return replace(scope, dtype=kept)
    torch.set_num_threads(1)  # as every cell has
    return replace(scope, dtype=decided(asked))


def _dtype_in(folder: Path, paper: Paper, scope: Scope) -> Precision | None:
    """What the first run in `folder` that follows a scope's dtype was begun with."""
    return next((dtype for cell in _following(paper, scope) if (dtype := dtype_begun(cell, folder))), None)


def _following(paper: Paper, scope: Scope) -> list[Cell]:
    one, other = (paper.cells(replace(scope, dtype=dtype)) for dtype in ("float32", "float64"))
    return [cell for cell, changed in zip(one, other, strict=True) if cell != changed]


PATIENCE_SECONDS = 60.0  # for two ranks that take half a second where nothing is wrong

_LOAD = "import mpi4py; mpi4py.rc.initialize = False; import mpi4py.MPI"
_MEET = "from mpi4py import MPI; raise SystemExit(MPI.COMM_WORLD.Get_size() != 2)"


def try_mpi() -> None:
    """Start two ranks that do nothing but meet."""
    mpirun = find_mpirun()
    if not _succeeds([sys.executable, "-c", _LOAD]):
        raise no_mpi_library()
    with tempfile.TemporaryDirectory(prefix="anabranch-") as private:
        command = [*mpirun_command(mpirun, 2, private), sys.executable, "-c", _MEET]
        if not _succeeds(command):
            raise UsageError(
                f"two ranks started with {mpirun} did not meet: if  {mpirun} -n 2 hostname  works, set MPI4PY_LIBMPI "
                "to the libmpi.so of that mpirun."
            )


def _succeeds(command: Sequence[str]) -> bool:
    quiet = subprocess.DEVNULL
    try:
        ended = subprocess.run(command, stdin=quiet, stdout=quiet, stderr=quiet, timeout=PATIENCE_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        return False
    return ended.returncode == 0
