"""Shared test setup: one thread for bitwise reproducible results, no Hypothesis deadlines and no HTML reports."""

import ctypes
import gc
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

# NumPy and SciPy read this on import. OpenBLAS threads spin while they wait for each other, so a regression that takes
# 0.1 s can take 10 s when all cores are busy.
os.environ["OPENBLAS_NUM_THREADS"] = "1"
# Torch's threads spin 300,000 times by default, which makes two concurrent runs on two cores ten times slower.
os.environ["GOMP_SPINCOUNT"] = "1000"
# Without cached bytecode, every subprocess would compile the package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.path.insert(0, str(Path(__file__).parent / "support"))
# The tests' subprocesses import the helpers too.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [sys.path[0], os.environ.get("PYTHONPATH")]))

import selection
import shortcuts
import torch
from hypothesis import Phase, find, settings, strategies
from time_limits import scale_timeout

if TYPE_CHECKING:
    from rank_pair import RankPair
    from running import Ran
    from tiny_paper import CompletedRuns

# Skip the 5 MB HTML report after each of several hundred runs. The report tests enable it themselves.
os.environ["ANABRANCH_PAGES"] = "none"
# A coordinator of the tests is on loopback, and must see neither the user's token nor the user's proxy.
os.environ.pop("ANABRANCH_TOKEN", None)
os.environ["no_proxy"] = ",".join(filter(None, [os.environ.get("no_proxy") or os.environ.get("NO_PROXY"), "127.0.0.1"]))
os.environ.setdefault("PYTEST_TIMEOUT", str(scale_timeout(300)))
sys.dont_write_bytecode = False  # cache bytecode in this process too
shortcuts.collect_garbage_rarely()
shortcuts.skip_fsync()
torch.set_num_threads(1)
# A shell makes background jobs ignore Ctrl-C, and the tests' subprocesses would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
settings.register_profile("shared machine", deadline=None)
settings.load_profile("shared machine")

if sys.platform == "win32" and hasattr(ctypes.windll.ntdll, "wine_get_version"):
    import _winapi

    vars(_winapi).pop("CopyFile2", None)  # Wine 8 aborts in it, and `shutil.copy2` can do without.

    def pytest_runtest_setup(item: pytest.Item) -> None:
        """Let Hypothesis read the constants of all packages, which it takes for ours here, before it times a test."""
        if item.get_closest_marker("hypothesis"):
            find(strategies.lists(strategies.integers(), min_size=200), any, settings=settings(phases=[Phase.generate]))


# These need a launcher, MPI or memory that processes share, which are tested only on Linux.
LINUX_ONLY = [
    "utils/test_launch_info.py",
    "*/test_mpi_*.py",
    *(f"comm/test_{name}.py" for name in ("chain", "limits", "mapped", "meta", "platform", "torch_conformance")),
]
collect_ignore_glob = [] if sys.platform == "linux" else LINUX_ONLY


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(selection)


@pytest.fixture(scope="session")
def _start_hypothesis() -> None:
    """Let Hypothesis make its generator. It then looks for the referrers of that, and cannot see frozen ones."""
    find(strategies.none(), lambda _: True, settings=settings(database=None, derandomize=True))


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors(_start_hypothesis: None) -> None:
    """Hide modules and collected tests from the garbage collector, and from `spread`, which lists all objects."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    """Reset torch to one thread, because a command that runs in this process may change the count."""
    yield
    torch.set_num_threads(1)


@pytest.fixture(scope="module")
def warm_python() -> Iterator[None]:
    """Make `sys.executable` an interpreter that has already imported torch, Numba and Anabranch."""
    from warm_python import python

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "executable", python())
        yield


@pytest.fixture(scope="module")
def warm_transformers() -> None:
    """Make the warm Python import transformers."""
    from warm_python import preload_transformers

    preload_transformers()


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> "Iterator[RankPair]":
    """Two processes in a Gloo group, which run the functions of a test module."""
    from rank_pair import RankPair
    from warm_python import python

    pair = RankPair(python(), tmp_path_factory.mktemp("ranks"))
    yield pair
    pair.close()


@pytest.fixture(scope="session")
def finished(tmp_path_factory: pytest.TempPathFactory) -> "CompletedRuns":
    """Completed runs of the tiny paper. They take seconds to start, so tests share them and must not modify them."""
    from tiny_paper import run_quick

    return run_quick(tmp_path_factory.mktemp("tiny") / "cells")


@pytest.fixture(scope="module")
def ran(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> "Ran":
    """Result of running all code blocks of the docs page that the test module names in `PAGE`."""
    from running import run_page

    return run_page(request.module.PAGE, tmp_path_factory.mktemp("page") / "stage")
