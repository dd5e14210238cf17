"""Tests of concurrent pushes on MPI: additions are all applied, and puts overwrite each other."""

import json
from pathlib import Path
from typing import Any

import pytest
from launching import find_mpirun, run_mpi
from mpi_pushes import TIMES

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path"),
]


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("pushes")
    process = run_mpi(4, Path(__file__).parent / "mpi_pushes.py", [str(folder / "out.json")], folder)
    assert (folder / "out.json").exists(), f"{process.returncode}: {process.stdout} {process.stderr}"
    content: dict[str, Any] = json.loads((folder / "out.json").read_text())
    return content


@pytest.mark.parametrize(
    ("hosting", "workers", "shards"),
    [("window contiguous", 4, 4), ("window hashed", 4, 1), ("ranks:1 contiguous", 3, 1), ("ranks:2 hashed", 2, 3)],
)
def test_concurrent_additive_pushes_sum_exactly(
    results: dict[str, Any], hosting: str, workers: int, shards: int
) -> None:
    assert results[f"{hosting} Add"] == [workers * TIMES, workers * TIMES]
    assert results[f"{hosting} Add pushes"] == workers * TIMES * shards


@pytest.mark.parametrize(("hosting", "first"), [("ranks:1 contiguous", 1), ("ranks:2 hashed", 2)])
def test_first_server_receives_module_buffers_of_first_worker(
    results: dict[str, Any], hosting: str, first: int
) -> None:
    assert results[f"{hosting} Add buffers"] == first


@pytest.mark.parametrize("hosting", ["window contiguous", "ranks:1 contiguous"])
def test_concurrent_puts_overwrite_each_other(results: dict[str, Any], hosting: str) -> None:
    """Some of the updates of three or four workers are lost, but at least the last one remains."""
    workers = 3 if hosting.startswith("ranks") else 4
    _, most = results[f"{hosting} Put"]
    assert 1 <= most < workers * TIMES
    assert results[f"{hosting} Put pushes"] % TIMES == 0


def test_lock_free_shared_memory_loses_less_than_half_of_additions(results: dict[str, Any]) -> None:
    least, most = results["shared contiguous Add"]
    assert 0.5 * 4 * TIMES < least <= most <= 4 * TIMES
