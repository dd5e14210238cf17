"""`anabranch doctor` under torchrun on CPUs. The `cuda` tier runs it on GPUs."""

import subprocess

import pytest
from time_limits import scale_timeout
from torch_ranks import make_torchrun_command


@pytest.mark.processes
def test_doctor_compares_with_ddp_and_fsdp_without_a_gpu():
    command = [*make_torchrun_command(2), "-m", "anabranch", "doctor", "--width", "32"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=scale_timeout(200))
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(words in " ".join(done.stdout.split()) for words in ("equals DDP", "on FSDP2", "No problems"))
