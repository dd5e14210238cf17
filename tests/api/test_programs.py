"""Programs as users write them after reading the manual. Each has its own assertions."""

from pathlib import Path

import pytest
from forked import call_in_folder, run_program


@pytest.mark.processes
@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob("programs/*.py")), ids=lambda path: path.stem)
def test_program_ends_well(path, tmp_path):
    (tmp_path / "work").mkdir()
    call_in_folder(tmp_path / "work", run_program, path)
