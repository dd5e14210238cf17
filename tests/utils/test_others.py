"""Others' share of the cores' time, on one core, so that it is the same on any machine."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from anabranch.utils.cores import LoadMonitor, format_load_warning

COMPUTE = "import time\nwhile time.process_time() < {}: pass"


@pytest.fixture(autouse=True)
def one_core() -> Iterator[None]:
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(before)})
    yield
    os.sched_setaffinity(0, before)


@pytest.mark.processes
def test_what_nobody_here_has_started_is_others() -> None:
    """A shell that ends at once leaves its program to the system."""
    watch = LoadMonitor()
    subprocess.run(["sh", "-c", '"$0" -c "$1" &', sys.executable, COMPUTE.format(1)], check=True)
    time.sleep(0.8)
    assert format_load_warning(watch.measure_other_load()).startswith("other programs had ")


@pytest.mark.processes
@pytest.mark.parametrize("ended", [True, False])
def test_what_this_process_has_started_is_its_own(ended: bool) -> None:
    watch, began = LoadMonitor(), time.monotonic()
    more = "" if ended else "\nprint(flush=True)\ninput()"
    with subprocess.Popen(
        [sys.executable, "-c", COMPUTE.format(0.6) + more], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        child.stdout.readline()  # or its end
        if ended:
            child.wait()
        share, part = watch.measure_other_load(), 0.6 / (time.monotonic() - began)
        child.kill()
    assert share <= 1 - part + 0.1


def test_little_is_not_worth_a_word() -> None:
    assert format_load_warning(0.05) == ""
    assert format_load_warning(0.446) == (
        "other programs had 45 % of the cores' time meanwhile, so that these times are too long: measure again when "
        "nothing else runs"
    )
