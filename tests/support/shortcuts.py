"""Remove fixed costs outside Anabranch that thousands of tiny runs would each pay.

They apply to pytest's process and to the warm Python. Tests that start a plain Python run without them.
"""

import ctypes
import gc
import importlib
import inspect
import os
import sys
from collections.abc import Iterable

# Anabranch imports most of these on first use, in up to two seconds each, for which the other ranks wait busily.
PRELOADED_MODULES = (
    "anabranch.cli.preloaded",
    "anabranch.estimators",
    "matplotlib.backends.backend_agg",
    "matplotlib.figure",
    "matplotlib.style",
    "scipy.fft",
    "scipy.optimize",
    "torch._dynamo",
)
LARGE_LIBRARIES = frozenset(
    {"llvmlite", "matplotlib", "numba", "pandas", "scipy", "sklearn", "sympy", "torch", "transformers"}
)


def collect_garbage_rarely() -> None:
    """Use the command's threshold. With Python's, the collector scans the objects of torch and Numba very often."""
    gc.set_threshold(50_000)


def skip_fsync() -> None:
    """Do not wait for the disk, which takes most of the time of a tiny run. No test cuts the power."""
    os.fsync = lambda _file: None


def schedule_as_batch() -> None:
    """Keep a thread that wakes up from preempting the one that woke it. New threads and processes inherit this.

    Gloo's polling thread spins on a lock that the preempted thread still holds, for the rest of its time slice.
    """
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def skip_library_teardown() -> None:
    """Keep the exiting interpreter from freeing the large libraries, for which a forked process copies their memory.

    Everything else ends as usual: the program's objects and Anabranch's are finalized, and so is MPI.
    """
    names = [name for name in sys.modules if name.partition(".")[0] in LARGE_LIBRARIES]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object([sys.modules.pop(name) for name in names]))


def skip_static_destructors() -> None:
    """Exit without the C++ destructors of the libraries loaded so far. Torch's unregister thousands of operators.

    Exit handlers run in reverse order, so those of libraries that are loaded later still run.
    """
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):  # only glibc has it
        libc.on_exit(libc._exit, None)


def preload(modules: Iterable[str]) -> None:
    """Import `modules` for the processes that will be forked from this one."""
    import torch

    sys.modules.setdefault("triton", None)  # It only serves GPUs, and would report the frozen objects as leaks.
    with torch.random.fork_rng():
        for name in modules:
            importlib.import_module(name)
    inspect.stack()  # as torchrun does; the first call resolves the path of every module
    gc.freeze()  # a child that looked at all objects at its end would copy their memory


def prepare_for_forking() -> None:
    """Do once what each process that is forked from this one would repeat: imports, and the parser of `train`."""
    collect_garbage_rarely()
    skip_fsync()
    preload(PRELOADED_MODULES)

    from anabranch.training.config.arguments import TrainArguments, parse

    parse(["--epochs", "1"], "anabranch train", "", TrainArguments)
    gc.freeze()
