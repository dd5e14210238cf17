"""Measuring the CPU load of other programs. The tests use one core, so that they behave alike on any machine."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from anabranch.utils.cores import LoadMonitor, format_load_warning

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux measures the load")

COMPUTE = "import time\nwhile time.process_time() < {}: pass"


@pytest.fixture(autouse=True)
def one_core() -> Iterator[None]:
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(before)})
    yield
    os.sched_setaffinity(0, before)


@pytest.mark.processes
def test_orphaned_process_counts_as_external_cpu_load() -> None:
    """The shell exits at once, so its background job is no longer a descendant of this process."""
    monitor = LoadMonitor()
    subprocess.run(["sh", "-c", '"$0" -c "$1" &', sys.executable, COMPUTE.format(1)], check=True)
    time.sleep(0.8)
    assert format_load_warning(monitor.measure_other_load()).startswith("other programs used ")


@pytest.mark.processes
@pytest.mark.parametrize("ended", [True, False])
def test_child_process_does_not_count_as_external_cpu_load(ended: bool) -> None:
    monitor, start = LoadMonitor(), time.monotonic()
    pause = "" if ended else "\nprint(flush=True)\ninput()"
    with subprocess.Popen(
        [sys.executable, "-c", COMPUTE.format(0.6) + pause], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        child.stdout.readline()  # returns at EOF if the child exits
        if ended:
            child.wait()
        share, child_share = monitor.measure_other_load(), 0.6 / (time.monotonic() - start)
        child.kill()
    assert share <= 1 - child_share + 0.1


def test_warning_about_cpu_load_from_other_programs_is_omitted_when_the_load_is_low() -> None:
    assert format_load_warning(0.05) == ""
    assert format_load_warning(0.446) == (
        "other programs used 45% of the CPU time, so the measured times are too long. Measure again on an idle machine"
    )
