"""docs/asynchronous.md: strategy names and example output match the code."""

import json
from pathlib import Path

import pytest
from markdown_pages import read
from programs import has_no_mpi
from running import Ran, run_page

from anabranch.strategies import CATALOGUE
from anabranch.strategies.registry.catalogue import SELF_CONTAINED

PAGE = "docs/asynchronous.md"


def test_documented_commands_write_run_summaries(ran: Ran, tmp_path: Path) -> None:
    pages = (ran, run_page("docs/reference/communication.md", tmp_path / "stage"))
    assert sum(len(page.command_results("anabranch")) for page in pages) >= 4
    summaries = [path for page in pages for path in page.folder.glob("runs/*/summary.json")]
    assert len(summaries) >= (4 if has_no_mpi() else 5)
    assert all(json.loads(path.read_text()) for path in summaries)


@pytest.mark.skipif(has_no_mpi(), reason="no mpirun beside this Python or on the path")
def test_commands_under_mpirun_use_the_mpi_backend(ran: Ran) -> None:
    result = [item for item in ran.command_results("mpirun") if "anabranch" in item.command]
    assert result
    for item in result:
        assert "mpi backend" in item.output, item.command


def test_page_mentions_every_asynchronous_strategy() -> None:
    for name in set(CATALOGUE) - {*SELF_CONTAINED, "sampled-averaging", "admm"}:
        assert f"`{name}`" in read(PAGE)
