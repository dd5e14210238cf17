"""The mean of a loop's gradients that `spread` starts during the backward pass."""

from pathlib import Path

import pytest
from launching import run_mpi
from torch_ranks import run_torch

SCRIPT = Path(__file__).with_name("early_mean_ranks.py")


@pytest.mark.sampled
@pytest.mark.processes
@pytest.mark.parametrize("backend", ["torch", "mpi"])
@pytest.mark.parametrize("ranks", [2, 3])
def test_overlap_keeps_the_bits_with_accumulation_clipping_and_a_scaler(backend, ranks, tmp_path):
    if backend == "mpi":
        process = run_mpi(ranks, SCRIPT, [backend], tmp_path)
    else:
        process = run_torch(ranks, [str(SCRIPT), backend], tmp_path)
    assert process.returncode == 0, process.stderr
