"""An experiment recognizes divergence by the recorded class of the error, not by the wording of its message."""

from pathlib import Path

import pytest

from anabranch.errors import AnabranchError, DivergedError
from anabranch.experiments.cell import Cell, finalize_cell, start_cell

DIVERGING = ("train", "--model", "mlp:64-16-10", "--epochs", "2", "--learning-rate", "1e38")


@pytest.mark.processes
@pytest.mark.parametrize(
    "backend", [("--backend", "single"), ("--backend", "mpi", "--workers", "2")], ids=["single", "mpi"]
)
def test_diverging_run_is_recorded_as_diverged_instead_of_raising(backend: tuple[str, ...], tmp_path: Path) -> None:
    cell = Cell("steep", (*DIVERGING, *backend), may_diverge=True)
    code = start_cell(cell, tmp_path).wait()
    assert finalize_cell(cell, tmp_path, code, "", 1.0).diverged


def test_failed_run_is_not_classified_as_diverged_from_its_error_message_alone(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    with pytest.raises(AnabranchError, match="other failed with exit code 1"):
        finalize_cell(Cell("other", ("train",), may_diverge=True), tmp_path, 1, DivergedError.remedy, 1.0)
