"""docs/gpus.md: the check and the Slurm scripts run, with the CPU in place of a GPU."""

import json

import pytest
from programs import has_no_mpi
from running import Ran

PAGE = "docs/gpus.md"


@pytest.mark.skipif(has_no_mpi(), reason="no mpirun beside this Python or on the path")
@pytest.mark.parametrize(("run", "backend"), [("cnn", "mpi"), ("cnn-nccl", "torch")])
def test_slurm_script_trains_on_two_workers(ran: Ran, run: str, backend: str) -> None:
    summary = json.loads((ran.folder.parent / "scratch/you" / run / "summary.json").read_text())
    assert (summary["world"], summary["workers"]) == (backend, 2)


def test_doctor_compares_with_ddp_and_fsdp_under_torchrun(ran: Ran) -> None:
    output = " ".join(ran.command_results("torchrun")[0].output.split())
    assert "equals DDP" in output
    assert "on FSDP2" in output
