"""The interface that every paper reproduction implements, and the setup that precedes its experiment."""

import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, Protocol

import torch

from anabranch.errors import UsageError, no_mpi_library
from anabranch.experiments.cell import Cell, Outcome, read_cell_dtype
from anabranch.experiments.findings import Findings
from anabranch.objectives import Precision
from anabranch.training.config.schema import DtypeOption
from anabranch.training.device import resolve_cpu_precision
from anabranch.utils.cores import count_usable_cores
from anabranch.utils.launch import find_mpirun, mpirun_command
from anabranch.utils.status import logger

PLAIN_DEFAULTS = ("--defaults", "plain")
"""Arguments added to each run of a paper. The published results were obtained with the plain defaults."""


@dataclass(frozen=True)
class Repeats:
    """The number of repetitions of a paper's experiment and what varies each time, such as "5 seeds".

    `count` is the number of repetitions, and `noun` names what varies between them.
    """

    count: int
    noun: str


@dataclass(frozen=True)
class Scope:
    """User settings that select how much of a paper's experiment is run.

    Attributes:
        quick: Whether to run the shortened version.
        repeats: Number of repetitions of each result. None selects the default of the full or quick version.
        dtype: Training precision, unless the experiment fixes it.
        measured: Whether to also time two workers with MPI on this machine, in addition to the simulations.
    """

    quick: bool = False
    repeats: int | None = None
    dtype: Precision = "float32"
    measured: bool = True


class Paper(Protocol):
    """Interface for reproducing the experiment of a published paper.

    Its runs are described as data, so they can be listed, costed and resumed.
    """

    @property
    def title(self) -> str:
        """Authors, year and title of the paper."""
        ...

    @property
    def quick_differences(self) -> tuple[str, ...]:
        """Descriptions of how the quick version differs from the full experiment."""
        ...

    @property
    def repeats(self) -> Repeats | None:
        """The repetitions of each run in the full experiment, such as 5 seeds, or None if no run is repeated."""
        ...

    @property
    def fixed_dtype(self) -> Precision | None:
        """The floating-point precision that this paper's experiment requires, or None if the user can choose it."""
        ...

    def cells(self, scope: Scope) -> list[Cell]:
        """Return the commands to run for this paper. `scope` selects the full or a shortened experiment."""
        ...

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Build the result tables and figures from `outcomes`, which maps run names to their results.

        If `outcomes` is a `PartialResults`, tables and figures that need an unfinished run are omitted.
        """
        ...


BackendChoice = Literal["auto", "simulated", "mpi"]


def get_mpi_skip_reason(backend: BackendChoice) -> str:
    """Return why the wall-clock MPI runs will be skipped, or an empty string if they will run."""
    if backend == "simulated":
        return "--backend simulated"
    if backend == "auto" and count_usable_cores() < 2:
        return "timing two workers needs at least two cores"
    try:
        check_mpi_launch()
    except UsageError as error:
        if backend == "mpi":
            raise
        return str(error).rstrip(".")
    return ""


def resolve_scope_dtype(scope: Scope, requested: DtypeOption, paper: Paper, folder: Path) -> Scope:
    """Choose the floating-point dtype for a paper's experiment, and return a copy of `scope` that uses it.

    A `requested` dtype other than "auto" is used as is.

    "auto" selects the dtype of the runs already in `folder`, or else the one that suits this machine. Runs must not
    resolve it themselves: the choice depends on a timing, so on a busy machine the rows of one table could differ.
    """
    if requested != "auto":
        return replace(scope, dtype=requested)
    if stored_dtype := _find_stored_dtype(folder, paper, scope):
        logger.info(f"--dtype auto: using {stored_dtype} to match the existing runs.")
        return replace(scope, dtype=stored_dtype)
    torch.set_num_threads(1)  # Every cell runs on one thread.
    return replace(scope, dtype=resolve_cpu_precision(requested))


def _find_stored_dtype(folder: Path, paper: Paper, scope: Scope) -> Precision | None:
    """Return the dtype of the experiment runs already in `folder`, or None if none has started.

    Only runs that depend on `Scope.dtype` count, and the first one that has started decides.
    """
    return next(
        (dtype for cell in _list_dtype_dependent_cells(paper, scope) if (dtype := read_cell_dtype(cell, folder))), None
    )


def _list_dtype_dependent_cells(paper: Paper, scope: Scope) -> list[Cell]:
    float32_cells, float64_cells = (paper.cells(replace(scope, dtype=dtype)) for dtype in ("float32", "float64"))
    return [cell for cell, changed in zip(float32_cells, float64_cells, strict=True) if cell != changed]


MPI_TIMEOUT_SECONDS = 60.0  # A working MPI starts two ranks in about half a second.

_LOAD_MPI = "import mpi4py; mpi4py.rc.initialize = False; import mpi4py.MPI"
_CHECK_WORLD_SIZE = "from mpi4py import MPI; raise SystemExit(MPI.COMM_WORLD.Get_size() != 2)"


def check_mpi_launch() -> None:
    """Raise `UsageError` unless two MPI ranks can be started and join the same communicator."""
    mpirun = find_mpirun()
    if not _succeeds([sys.executable, "-c", _LOAD_MPI]):
        raise no_mpi_library()
    with tempfile.TemporaryDirectory(prefix="anabranch-") as temp_directory:
        command = [*mpirun_command(mpirun, 2, temp_directory), sys.executable, "-c", _CHECK_WORLD_SIZE]
        if not _succeeds(command):
            raise UsageError(
                f"Two MPI ranks started with {mpirun} could not connect to each other. If `{mpirun} -n 2 hostname` "
                "works, set MPI4PY_LIBMPI to the libmpi.so that belongs to that mpirun."
            )


def _succeeds(command: Sequence[str]) -> bool:
    quiet = subprocess.DEVNULL
    try:
        process = subprocess.run(
            command, stdin=quiet, stdout=quiet, stderr=quiet, timeout=MPI_TIMEOUT_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        return False
    return process.returncode == 0
