"""Rank failures under ULFM. mpirun's exit code is unreliable here, so the tests read files that survivors write."""

import json
from pathlib import Path

import pytest
from launching import find_mpirun, run_mpi

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path"),
]
MAIN = Path(__file__).parent / "mpi_rank_failure.py"


def test_surviving_mpi_ranks_detect_a_killed_rank_and_continue_after_shrink(tmp_path: Path) -> None:
    done = run_mpi(3, MAIN, [str(tmp_path)], tmp_path, extra=["--with-ft", "ulfm"])
    seen = {path.stem: json.loads(path.read_text()) for path in tmp_path.glob("*.json")}
    waited = 4 * [[1]]  # a receive and a send, each queried twice
    expected = {"waited": waited, "lost": [1], "failed": [1], "size": 2, "sum": [4.0], "provides": True}
    assert seen == {
        "0": expected | {"events": ["lost [1]", "message from 2"]},
        "2": expected | {"events": []},
    }, f"{done.stdout}\n{done.stderr}"


@pytest.mark.parametrize("delay", [0.31, 0.47, 0.66])
def test_survivors_stay_in_sync_when_a_rank_is_killed_during_shrink(delay: float, tmp_path: Path) -> None:
    """The ranks do nothing but shrink and broadcast, so the kill lands in the middle of a round."""
    main = Path(__file__).parent / "mpi_repeated_shrink.py"
    done = run_mpi(4, main, [str(tmp_path), str(delay)], tmp_path, extra=["--with-ft", "ulfm"])
    if "Segmentation fault" in done.stderr:
        pytest.skip("Open MPI 5 can crash in MPIX_Comm_shrink if a rank dies during the call")
    seen = {path.stem: path.read_text().split() for path in tmp_path.glob("*.txt")}
    assert {rank: int(size) for rank, (size, _) in seen.items()} == {"0": 3, "1": 3, "2": 3}, done.stderr
    assert len({rounds for _, rounds in seen.values()}) == 1


def test_sender_survives_an_acknowledgement_that_it_reads_after_the_death_of_the_receiver(tmp_path: Path) -> None:
    main = Path(__file__).parent / "mpi_late_acknowledgement.py"
    options = ["--with-ft", "ulfm", "--mca", "btl_sm_fbox_max", "0"]  # The fast queues are too short for the backlog.
    done = run_mpi(2, main, [str(tmp_path)], tmp_path, extra=options, seconds=60)
    assert (tmp_path / "outcome").exists(), done.stderr
    assert (tmp_path / "outcome").read_text() in ("lost [1]", "delivered")  # the latter if the death is noticed late
