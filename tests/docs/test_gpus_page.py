"""docs/gpus.md: its Slurm script, on this machine's CPU, leaves a run."""

import json

import pytest
from programs import has_no_mpi
from running import Ran

PAGE = "docs/gpus.md"


@pytest.mark.skipif(has_no_mpi(), reason="no mpirun beside this Python or on the path")
def test_its_script_leaves_a_run(ran: Ran) -> None:
    summary = json.loads((ran.folder.parent / "scratch/you/cnn/summary.json").read_text())
    assert (summary["world"], summary["workers"]) == ("mpi", 2)
