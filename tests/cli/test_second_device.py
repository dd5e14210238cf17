"""End-to-end runs on a device other than the CPU: results match the CPU's, and no step synchronizes."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import second_device
from cli_helpers import write_images

pytestmark = pytest.mark.processes

MAIN = Path(__file__).with_name("second_device_main.py")


@pytest.fixture(name="results", scope="module")
def _results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("second")
    if reason := second_device.build(folder / "second.so"):
        pytest.skip(reason)
    data = write_images(folder)
    command = [sys.executable, str(MAIN), str(folder / "second.so"), data, str(folder / "found.json")]
    path = os.pathsep.join([str(Path(second_device.__file__).parent), os.environ.get("PYTHONPATH", "")])
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    content: dict[str, Any] = json.loads((folder / "found.json").read_text())
    return content


def test_training_errors_on_a_non_cpu_device_match_those_on_the_cpu(results: dict[str, Any]) -> None:
    """A device has its own RNG, so the results of stochastic runs match only approximately."""
    stochastic = {"layers", "persistent", "denoising", "split layers", "vectors"}
    for name, (cpu, second) in results["results"].items():
        assert second == pytest.approx(
            cpu, rel=0.2 if name in stochastic else 1e-3, abs=0.1 if name in stochastic else 0
        ), name


def test_metrics_are_computed_on_the_training_device(results: dict[str, Any]) -> None:
    assert results["metrics"] == {"accuracy": 1.0}


def test_training_synchronizes_with_device_only_once_per_epoch(results: dict[str, Any]) -> None:
    assert results["waits"] == dict.fromkeys(results["waits"], 1)  # The one wait is for the epoch's example indices.
