"""`anabranch doctor` under torchrun on CPUs. The `cuda` tier runs it on GPUs."""

import subprocess
import sys

import pytest


@pytest.mark.processes
def test_doctor_compares_with_ddp_and_fsdp_without_a_gpu():
    launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    command = [sys.executable, *launcher, "-m", "anabranch", "doctor", "--width", "32"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(words in " ".join(done.stdout.split()) for words in ("equals DDP", "on FSDP2", "No problems"))
