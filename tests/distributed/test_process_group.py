"""The "anabranch" backend of torch.distributed. The checks share one mpirun, because its ranks are slow to start."""

import json
import sys
from pathlib import Path

import group_collectives
import group_training
import pytest
from launching import find_mpirun, run_mpi

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path"),
]
MAIN = Path(__file__).parent / "group_main.py"


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> dict[int, dict[str, list[str | None]]]:
    folder = tmp_path_factory.mktemp("group")
    done = run_mpi(4, MAIN, [str(folder)], folder, seconds=280)
    print(f"mpirun ended with {done.returncode}\n{done.stdout}\n{done.stderr}")
    return {int(path.stem): json.loads(path.read_text()) for path in folder.glob("*.json")}


@pytest.mark.core
@pytest.mark.parametrize("ranks", [2, 4])
@pytest.mark.parametrize("name", [*group_collectives.CHECKS, *group_training.CHECKS])
def test_collectives_and_training_work_through_the_custom_process_group(
    name: str, ranks: int, outcomes: dict[int, dict[str, list[str | None]]]
) -> None:
    assert name in outcomes.get(ranks, {}), "the check did not finish"
    for rank, trace in enumerate(outcomes[ranks][name]):
        assert trace is None, f"rank {rank}: {trace}"
    assert len(outcomes[ranks][name]) == ranks


def test_program_exits_cleanly_right_after_an_async_collective(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("warm_python.python", lambda: sys.executable)  # warm Python skips interpreter shutdown
    done = run_mpi(2, Path(__file__).parent / "group_ending.py", [], tmp_path, runner=())
    assert done.returncode == 0, done.stderr


def test_exception_on_one_rank_aborts_all_ranks(tmp_path: Path) -> None:
    done = run_mpi(2, Path(__file__).parent / "group_failure.py", [], tmp_path, runner=())
    assert done.returncode == 1, done.stderr
    assert "ValueError: the second rank is out of examples" in done.stderr
    assert "considers this process rank 1 of at least 2, but in MPI it is rank 0 of 2" in done.stdout
