"""What all tests share: one thread, so that results have the same bits everywhere; no verdict by the clock, no page."""

import gc
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

# Read when NumPy and SciPy are imported. The threads of their library spin while they wait for each other: a regression
# of a tenth of a second takes ten where all cores are busy.
os.environ["OPENBLAS_NUM_THREADS"] = "1"
# Those of torch, too, for 300,000 turns: two runs beside each other on two cores take ten times as long as one.
os.environ["GOMP_SPINCOUNT"] = "1000"
# Else each process that a test starts compiles our files anew.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.path.insert(0, str(Path(__file__).parent / "support"))

import shortcuts
import torch
from hypothesis import settings

if TYPE_CHECKING:
    from running import Ran
    from tiny_paper import Finished

# A page of five megabytes at the end of each of some hundred runs; the tests of the report ask for theirs.
os.environ["ANABRANCH_PAGES"] = "none"
sys.dont_write_bytecode = False  # as above, for this process
shortcuts.collect_garbage_rarely()
shortcuts.skip_fsync()
shortcuts.cache_parsers()
torch.set_num_threads(1)
# A shell that starts the suite in the background has it ignore Ctrl-C, and so all processes that the tests start.
signal.signal(signal.SIGINT, signal.default_int_handler)
settings.register_profile("shared machine", deadline=None)
settings.load_profile("shared machine")

TIERS = {"fast", "slow", "processes", "docs", "browser", "papers", "benchmark"}
TIER_OF_FOLDER = {"docs": "docs", "papers": "papers"}
TIER_OF_FIXTURE = {"finished": "papers", "warm_python": "processes", "ranks": "processes"}


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give each test without a tier marker the tier of its folder or fixtures, or else the fast one."""
    for item in items:
        if not TIERS & {marker.name for marker in item.iter_markers()}:
            # `ranks` is also a common name for a parameter.
            fixtures = set(item.fixturenames) - (item.callspec.params.keys() if hasattr(item, "callspec") else set())
            by_fixture = next((tier for name, tier in TIER_OF_FIXTURE.items() if name in fixtures), "fast")
            item.add_marker(TIER_OF_FOLDER.get(item.path.parent.name, by_fixture))


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> None:
    """Hide modules and collected tests from the garbage collector, and from `spread`, which lists all objects."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    """A command that a test calls in this process may leave torch another number of threads."""
    yield
    torch.set_num_threads(1)


@pytest.fixture(scope="module")
def warm_python() -> Iterator[None]:
    """Python programs that tests start here have imported everything."""
    from warm_python import python

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "executable", python())
        yield


@pytest.fixture(scope="session")
def finished(tmp_path_factory: pytest.TempPathFactory) -> "Finished":
    """The tiny paper's cells, which no test may change: each is a process that takes seconds to start."""
    from tiny_paper import run_quick

    return run_quick(tmp_path_factory.mktemp("tiny") / "cells")


@pytest.fixture(scope="module")
def ran(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> "Ran":
    """The page that a module of tests names as its PAGE, run from top to bottom."""
    from running import run_page

    return run_page(request.module.PAGE, tmp_path_factory.mktemp("page") / "stage")
