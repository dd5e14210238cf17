"""docs/gpus.md: the Slurm script runs, with the CPU in place of a GPU."""

import json

import pytest
from programs import has_no_mpi
from running import Ran

PAGE = "docs/gpus.md"


@pytest.mark.skipif(has_no_mpi(), reason="no mpirun beside this Python or on the path")
def test_slurm_script_trains_on_two_mpi_workers(ran: Ran) -> None:
    summary = json.loads((ran.folder.parent / "scratch/you/cnn/summary.json").read_text())
    assert (summary["world"], summary["workers"]) == ("mpi", 2)
