"""The conformance checks on torch.distributed, with one launch for each number of ranks."""

import json
from functools import cache
from pathlib import Path

import pytest
from torch_main import checks
from torch_ranks import run_torch

MAIN = Path(__file__).parent / "torch_main.py"
Outcomes = dict[str, list[str | None]]


class Runs:
    """Check outcomes for each number of ranks, computed on first use."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.outcomes = cache(self._run)

    def _run(self, ranks: int) -> tuple[Outcomes, str]:
        out = self._directory / f"{ranks}.json"
        done = run_torch(ranks, [str(MAIN), str(out)], self._directory)
        table: Outcomes = json.loads(out.read_text()) if out.exists() else {}
        return table, f"ended with {done.returncode}\n{done.stdout}\n{done.stderr}"


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Runs:
    return Runs(tmp_path_factory.mktemp("torch"))


@pytest.mark.core
@pytest.mark.processes
@pytest.mark.parametrize(("name", "ranks"), [(name, ranks) for ranks in (2, 4) for name in checks(ranks)])
def test_torch_communicator_implements_communication_operations_correctly(name: str, ranks: int, runs: Runs) -> None:
    table, output = runs.outcomes(ranks)
    assert name in table, f"the check did not finish: {output}"
    for rank, trace in enumerate(table[name]):
        assert trace is None, f"rank {rank}: {trace}"
    assert len(table[name]) == ranks
    assert output == "ended with 0\n\n"
