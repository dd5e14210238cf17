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
from launching import find_mpirun, run_mpi
from torch_ranks import run_torch

# Compiling the device takes half a minute. In the gate, it stands in for the `cuda` tier.
pytestmark = [pytest.mark.processes, pytest.mark.core]

MAIN = Path(__file__).with_name("second_device_main.py")


@pytest.fixture(name="library", scope="module")
def _library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    library = tmp_path_factory.mktemp("second") / "second.so"
    if reason := second_device.build(library):
        pytest.skip(reason)
    return library


@pytest.fixture(name="results", scope="module")
def _results(library: Path) -> dict[str, Any]:
    folder = library.parent
    data = write_images(folder)
    command = [sys.executable, str(MAIN), str(library), data, str(folder / "found.json")]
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


@pytest.mark.parametrize("backend", ["torch", "mpi"])
def test_native_allreduce_reduces_on_the_device(backend: str, library: Path, tmp_path: Path) -> None:
    script, arguments = MAIN.with_name("second_device_ranks.py"), [str(library), backend]
    if backend == "torch":
        done = run_torch(3, [str(script), *arguments], tmp_path)
    elif find_mpirun():
        done = run_mpi(3, script, arguments, tmp_path)
    else:
        pytest.skip("no mpirun")
    assert done.returncode == 0, done.stderr[-4000:]


def test_metrics_are_computed_on_the_training_device(results: dict[str, Any]) -> None:
    assert results["metrics"] == {"accuracy": 1.0}


def test_training_synchronizes_with_device_only_once_per_epoch(results: dict[str, Any]) -> None:
    assert results["waits"] == dict.fromkeys(results["waits"], 1)  # The one wait is for the epoch's example indices.
