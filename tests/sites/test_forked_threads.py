"""The background threads of a site."""

import subprocess
import sys

import pytest
from time_limits import scale_timeout

# A large pool takes long to build, so that most of these processes would fail.
FORKING_PROGRAM = """
import os, time, torch
from anabranch.sites.system import System

def use_torch():
    time.sleep(max(0, due - time.monotonic()))
    torch.zeros(1 << 17, dtype=torch.uint8)

torch.set_num_threads(16)
torch.get_num_threads()
for _ in range(10):
    if not os.fork():
        due = time.monotonic() + 0.02
        for future in [System().start(use_torch) for _ in range(4)]:
            print(future.exception(), flush=True)
        os._exit(0)
    os.wait()
"""


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
def test_threads_of_a_forked_site_can_begin_to_use_torch_at_the_same_time():
    output = subprocess.check_output([sys.executable, "-c", FORKING_PROGRAM], text=True, timeout=scale_timeout(60))
    assert output.splitlines() == ["None"] * 40
