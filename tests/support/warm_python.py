"""A Python that has imported torch, Numba and Anabranch already, for tests that are not about a program's start.

`python()` is a program like Python, with this environment's mpirun beside it. Each of its processes that is to run a
script or a module hands that to a process that waits, whose child runs it, with the caller's files, folder and
environment; signals are passed on, and both end alike. So a rank of MPI starts in a tenth of a second, not in three.
"""

import atexit
import json
import os
import runpy
import selectors
import signal
import socket
import stat
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)

PROGRAM_IS = "WARM_PYTHON"
"""Environment variable: the program's path."""

PROGRAM = """\
#!/bin/sh
case "$1" in
  -m | *.py) exec "{python}" -IS "{file}" ask "{place}" "$@" ;;
  *) exec "{python}" "$@" ;;
esac
"""


@cache
def python() -> str:
    """The program's path."""
    from anabranch.experiments import cell

    folder = Path(tempfile.mkdtemp(prefix="warm-python-"))
    place, mpirun = folder / "socket", Path(sys.executable).parent / "mpirun"
    _write(folder / "python", PROGRAM.format(python=sys.executable, file=__file__, place=place))
    if mpirun.exists():
        _write(folder / "mpirun", f'#!/bin/sh\nexec "{mpirun}" "$@"\n')
    process = subprocess.Popen(
        [sys.executable, __file__, "wait", place],
        env=os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    atexit.register(process.communicate)  # which closes its standard input, and it ends
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"
    os.environ[PROGRAM_IS] = str(folder / "python")
    # Unless an experiment has begun already: its cells start ranks as always.
    cell.PRELOADED = "warm_cells"
    os.environ["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parent), *os.environ.get("PYTHONPATH", "").split()])
    return os.environ[PROGRAM_IS]


def _write(program: Path, text: str) -> None:
    program.write_text(text)
    program.chmod(stat.S_IRWXU)


def wait(place: str) -> dict[str, Any] | None:
    """Serve until standard input is closed; in a child: what it is to run."""
    import shortcuts

    shortcuts.schedule_as_batch()
    atexit.register(shortcuts.skip_library_teardown)  # before the libraries register theirs, so that it runs after them
    shortcuts.prepare_for_forking()
    shortcuts.skip_static_destructors()
    server = socket.socket(socket.AF_UNIX)
    server.bind(place)
    server.listen(64)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for the keepers
    print("ready", flush=True)
    with selectors.DefaultSelector() as selector:
        selector.register(server, selectors.EVENT_READ)
        selector.register(0, selectors.EVENT_READ)
        while all(key.fileobj != 0 for key, _ in selector.select()):
            connection, _ = server.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                server.close()
                return keep(connection)
            connection.close()
    for path in Path(place).parent.iterdir():
        path.unlink()
    Path(place).parent.rmdir()
    return None


def keep(connection: socket.socket) -> dict[str, Any]:
    """Fork the process of one program, tell its number and its end, and kill it when nobody waits for that any more.

    Returns in that process alone.
    """
    _, files, _, _ = socket.recv_fds(connection, 1, 3)
    asked: dict[str, Any] = json.loads(connection.makefile().readline())
    child = os.fork()
    if child == 0:
        connection.close()
        for number, file in enumerate(files):
            os.dup2(file, number)
            os.close(file)
        return asked
    for file in (0, 1, 2, *files):  # others read them to their end
        os.close(file)
    connection.sendall(f"{child}\n".encode())
    with selectors.DefaultSelector() as selector:
        selector.register(connection, selectors.EVENT_READ)
        selector.register(os.pidfd_open(child), selectors.EVENT_READ)
        if any(key.fileobj is connection for key, _ in selector.select()):
            os.kill(child, signal.SIGKILL)
    _, status = os.waitpid(child, 0)
    with suppress(OSError):
        connection.sendall(f"{os.waitstatus_to_exitcode(status)}\n".encode())
    os._exit(0)


def run(words: list[str], folder: str, environment: dict[str, str]) -> None:
    """As Python does with `words` behind its name."""
    import numpy as np
    import torch

    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    np.random.seed()
    torch.set_num_threads(int(environment.get("OMP_NUM_THREADS", len(os.sched_getaffinity(0)))))
    sys.executable = environment.get(PROGRAM_IS, sys.executable)  # for ranks that the program starts
    is_module = words[0] == "-m"
    sys.argv = words[is_module:]
    added = [path for path in environment.get("PYTHONPATH", "").split(os.pathsep) if path and path not in sys.path]
    sys.path[:1] = [folder if is_module else str(Path(words[0]).resolve().parent), *added]
    if is_module:
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(words[0], run_name="__main__")


def ask(place: str, words: list[str]) -> int:
    """Have `words` run, and end as they do."""
    signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON)  # until there is a process to pass them on to
    server = socket.socket(socket.AF_UNIX)
    server.connect(place)
    socket.send_fds(server, [b"."], [0, 1, 2])
    asked = {"words": words, "folder": str(Path.cwd()), "environment": dict(os.environ)}
    server.sendall(json.dumps(asked).encode() + b"\n")
    answers = server.makefile()
    child = int(answers.readline())

    def pass_on(number: int, _frame: object) -> None:
        with suppress(ProcessLookupError):
            os.kill(child, number)

    for number in PASSED_ON:
        signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, PASSED_ON)
    code = int(answers.readline())
    if code < 0:
        if -code not in (signal.SIGKILL, signal.SIGSTOP):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    return code


if __name__ == "__main__":
    if sys.argv[1] == "ask":
        sys.exit(ask(sys.argv[2], sys.argv[3:]))
    if asked := wait(sys.argv[2]):
        run(**asked)
