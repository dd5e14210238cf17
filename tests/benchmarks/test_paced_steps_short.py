"""A short run of the benchmark of paced steps. It checks the report, not the performance."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "sites" / "paced_steps.py"

pytestmark = [pytest.mark.benchmark, pytest.mark.full_only]


def test_plain_loop_gets_a_row_with_the_choice_of_auto(tmp_path):
    options = ["--rows", "loop", "--scale", "0.03", "--repeats", "1", "--steps", "12", "--out", tmp_path]
    done = subprocess.run([sys.executable, SCRIPT, *options], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    title, link, speed_up, choice, *_ = done.stdout.splitlines()[-1].strip("| ").split(" | ")
    assert (title, link) == ("the same in a plain loop", "loopback")
    assert float(speed_up.split()[0]) > 0
    assert choice
