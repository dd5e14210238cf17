"""The checks of `.ci/check` as tests, so that `.ci/full` divides their time among its shards."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from time_limits import scale_timeout

SCRIPT = Path(__file__).parents[1] / ".ci/check"
CHECKS = re.findall(r"^  (\w+)\)$", SCRIPT.read_text(), re.MULTILINE)


@pytest.mark.checks
@pytest.mark.timeout(scale_timeout(1200))
@pytest.mark.parametrize("check", CHECKS)
def test_check_passes(check):
    environment = {name: value for name, value in os.environ.items() if name != "ANABRANCH_PAGES"}  # as in the gate
    done = subprocess.run([SCRIPT, check], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.checks
@pytest.mark.timeout(scale_timeout(1800))
def test_light_installation_works_with_the_oldest_torch():
    done = subprocess.run([SCRIPT.with_name("light"), "--oldest"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    oldest = re.search(r'"torch>=([\d.]+)"', (SCRIPT.parents[1] / "pyproject.toml").read_text())[1]
    assert f"torch {oldest}." in done.stdout


def test_gate_has_a_stage_for_every_check():
    assert CHECKS
    assert sorted(re.findall(r'^ *stage ".*" \.ci/check (\w+)', SCRIPT.with_name("run").read_text(), re.M)) == sorted(
        CHECKS
    )
