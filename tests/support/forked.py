"""Running a user's program or commands in a process of their own, which is forked from one that has torch."""

import multiprocessing
import os
import runpy
import sys
import traceback
import warnings
from pathlib import Path

_CONTEXT = multiprocessing.get_context("forkserver" if sys.platform == "linux" else "spawn")


def run_program(path):
    sys.argv = [Path(path).name]
    runpy.run_path(str(path), run_name="__main__")


def call_in_folder(folder, function, *arguments):
    """Call `function` in a new process that works in `folder`, and fail with its output if it does."""
    output = folder.with_name(f"{folder.name}.txt")
    _CONTEXT.set_forkserver_preload(["torch._dynamo", "numba", "anabranch.api.fit", "anabranch.estimators.rbm"])
    process = _CONTEXT.Process(target=_call, args=(folder, output, dict(os.environ), function, arguments))
    process.start()
    try:
        process.join()
    finally:
        process.kill()
    assert process.exitcode == 0, output.read_text(encoding="utf-8", errors="replace")[-3000:]


def _call(folder, output, variables, function, arguments):
    with output.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    os.environ |= variables | {"PYTHONWARNINGS": "ignore", "PYTHONPATH": os.pathsep.join(sys.path)}
    warnings.simplefilter("ignore")
    multiprocessing.set_start_method(None, force=True)
    try:
        function(*arguments)
    except Exception:
        traceback.print_exc()
        sys.exit(1)
