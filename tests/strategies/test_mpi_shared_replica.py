"""Test of workers that share a replica on MPI: bitwise results with one active worker, and a failure under ULFM."""

import json
from pathlib import Path

import pytest
from launching import find_mpirun, run_mpi
from mpi_shared_replica import EPOCHS, WORKERS, make_strategy

from anabranch.strategies import FixedEpochs
from anabranch.testing.tasks import examples, train


@pytest.mark.processes
@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_shared_replica_survives_failure_of_one_of_three_workers(tmp_path: Path) -> None:
    script = Path(__file__).parent / "mpi_shared_replica.py"
    process = run_mpi(1 + WORKERS, script, [str(tmp_path)], tmp_path, extra=["--with-ft", "ulfm"])
    results = {path.stem: json.loads(path.read_text()) for path in tmp_path.glob("*.json")}
    assert sorted(results) == ["0", "2", "3"], f"{process.returncode}: {process.stdout} {process.stderr}"
    weights = [[task["weights"] for task in tasks] for tasks in results.values()]
    assert all(rank_weights == weights[0] for rank_weights in weights)

    unshared = train(make_strategy((2,), group_size=1), WORKERS, stopping=FixedEpochs(EPOCHS), servers=1)
    assert weights[0][0] == unshared[0].weights.tolist()

    best = examples().features.mean(0).tolist()
    for actual, task in zip(weights[0][1:], results["0"][1:], strict=True):
        assert actual == pytest.approx(best, abs=0.15)
        assert task["traffic"]["dead_workers"] == [0]
        assert task["traffic"]["examples"]["applied"] >= 60 * EPOCHS
        assert task["traffic"]["fetches"] < task["traffic"]["pushes"]
