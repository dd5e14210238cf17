"""How ranks agree on errors and settings during setup, tested on simulated ranks."""

from pathlib import Path

import pytest
import torch

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.data import Dataset, Examples
from anabranch.errors import DataError, UsageError
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables
from anabranch.training.resolve import resolve
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.setup import set_up
from anabranch.training.world import run_and_sync_errors


def test_all_ranks_raise_the_error_of_the_lowest_failing_rank() -> None:
    def program(comm: SimulatedCommunicator) -> tuple[type, str, int]:
        def work() -> None:
            if comm.rank:
                raise DataError(f"rank {comm.rank} has no data.")

        try:
            run_and_sync_errors(comm, work)
        except Exception as error:
            return type(error), str(error), getattr(error, "exit_code", 0)
        pytest.fail("nothing was raised")

    assert SimulatedWorld(3).run(program) == [
        (UsageError, "rank 1 has no data. (rank 1)", DataError.exit_code),
        (DataError, "rank 1 has no data.", DataError.exit_code),
        (UsageError, "rank 1 has no data. (rank 1)", DataError.exit_code),
    ]


def test_error_synchronization_returns_the_local_result_when_no_rank_raises() -> None:
    assert SimulatedWorld(3).run(lambda comm: run_and_sync_errors(comm, lambda: comm.rank)) == [0, 1, 2]


def test_all_ranks_use_the_dtype_and_run_directory_chosen_by_rank_0(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("by-0").mkdir()
    examples = Examples(torch.rand(90, 6), torch.arange(90) % 3)
    config = apply_tables(Config(), {"training": {"dtype": "auto"}, "parallel": {"workers": 3, "threads": 1}}, "a test")
    monkeypatch.setattr(
        "anabranch.training.resolve.resolve_cpu_precision", lambda asked: "float64" if asked == "auto" else asked
    )
    loaded: list[tuple[int, str]] = []

    def program(comm: SimulatedCommunicator) -> tuple[str, Path]:
        def resolved(config: Config) -> ResolvedRun:
            loaded.append((comm.rank, config.training.dtype))
            return resolve(config, Dataset("random", examples, examples, 3), 1)

        run, folder = set_up(config, comm, resolved, lambda _: RunDirectory(Path(f"by-{comm.rank}")))
        return run.numerics.precision, folder.path

    assert SimulatedWorld(3).run(program) == [("float64", Path("by-0"))] * 3
    assert loaded[0] == (0, "auto")
    assert sorted(loaded[1:]) == [(1, "float64"), (2, "float64")]
