"""A "warm" Python that has already imported torch, Numba and Anabranch, for tests that do not check startup.

`python()` returns a drop-in replacement for the interpreter, with this environment's mpirun next to it. It sends each
script or module to a fork server, whose child runs it with the caller's standard streams, directory and environment.
Signals and the exit status are forwarded. An MPI rank then starts in 0.1 s instead of 3 s.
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
import threading
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

FORWARDED_SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1")]

PYTHON_ENV_VAR = "WARM_PYTHON"
"""Environment variable with the path of the warm Python."""

PROGRAM = """\
#!/bin/sh
case "$1" in
  -m | *.py) exec "{python}" -IS "{file}" request "{socket_path}" "$@" ;;
  *) exec "{python}" "$@" ;;
esac
"""


def python() -> str:
    """Start the fork server if necessary, and return the path of the warm Python."""
    return _start_server()[0]


def preload_transformers() -> None:
    """Make the fork server import transformers, which would take each process five seconds. Few tests need it."""
    server = _start_server()[1]
    server.stdin.write(b"transformers.models.gpt2.modeling_gpt2 transformers.models.auto.tokenization_auto\n")
    server.stdin.flush()
    assert server.stdout.readline() == b"ready\n"


@cache
def _start_server() -> tuple[str, Any]:
    import anabranch.experiments.process

    folder = Path(tempfile.mkdtemp(prefix="warm-python-"))
    socket_path, mpirun = folder / "socket", Path(sys.executable).parent / "mpirun"
    _write(folder / "python", PROGRAM.format(python=sys.executable, file=__file__, socket_path=socket_path))
    if mpirun.exists():
        _write(folder / "mpirun", f'#!/bin/sh\nexec "{mpirun}" "$@"\n')
    process = subprocess.Popen(
        [sys.executable, __file__, "serve", socket_path],
        env=os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    atexit.register(process.communicate)  # closing its standard input stops the server
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"
    os.environ[PYTHON_ENV_VAR] = str(folder / "python")
    # This has no effect if an experiment has already started its fork server.
    anabranch.experiments.process.PRELOADED = "warm_cells"
    return os.environ[PYTHON_ENV_VAR], process


def _write(program: Path, text: str) -> None:
    program.write_text(text)
    program.chmod(stat.S_IRWXU)


def serve(socket_path: str) -> dict[str, Any] | None:
    """Serve requests until standard input, which names further modules to import, is closed.

    In a forked child, return the request to run.
    """
    import shortcuts

    shortcuts.schedule_as_batch()
    atexit.register(shortcuts.skip_library_teardown)  # before the libraries register theirs, so that it runs after them
    shortcuts.prepare_for_forking()
    shortcuts.skip_static_destructors()
    server = socket.socket(socket.AF_UNIX)
    server.bind(socket_path)
    server.listen(64)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap the supervisor processes automatically
    print("ready", flush=True)
    with selectors.DefaultSelector() as selector:
        selector.register(server, selectors.EVENT_READ)
        selector.register(0, selectors.EVENT_READ)
        while True:
            if any(key.fileobj == 0 for key, _ in selector.select()):
                if not (modules := os.read(0, 4096).decode().split()):
                    break
                shortcuts.preload(modules)
                print("ready", flush=True)
                continue
            connection, _ = server.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                server.close()
                return supervise(connection)
            connection.close()
    for path in Path(socket_path).parent.iterdir():
        path.unlink()
    Path(socket_path).parent.rmdir()
    return None


def supervise(connection: socket.socket) -> dict[str, Any]:
    """Fork the process for one request, report its PID and exit code, and kill it if the client disconnects.

    Only the forked process returns from this function.
    """
    _, files, _, _ = socket.recv_fds(connection, 1, 3)
    request: dict[str, Any] = json.loads(connection.makefile().readline())
    child = os.fork()
    if child == 0:
        connection.close()
        for number, file in enumerate(files):
            os.dup2(file, number)
            os.close(file)
        return request
    for file in (0, 1, 2, *files):  # readers wait for EOF on these
        os.close(file)
    connection.sendall(f"{child}\n".encode())
    status = None

    def kill_on_disconnect() -> None:
        with suppress(OSError):
            connection.recv(1)
        if status is None:
            os.kill(child, signal.SIGKILL)

    threading.Thread(target=kill_on_disconnect, daemon=True).start()  # conda's Python has no `os.pidfd_open`
    _, status = os.waitpid(child, 0)
    with suppress(OSError):
        connection.sendall(f"{os.waitstatus_to_exitcode(status)}\n".encode())
    os._exit(0)


def run(argv: list[str], folder: str, environment: dict[str, str]) -> None:
    """Run a script or module as `python *argv` would."""
    import numpy as np
    import torch

    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    if environment.get("PYTHONUNBUFFERED"):
        sys.stdout.reconfigure(line_buffering=True)
    np.random.seed()
    torch.set_num_threads(int(environment.get("OMP_NUM_THREADS", len(os.sched_getaffinity(0)))))
    sys.executable = environment.get(PYTHON_ENV_VAR, sys.executable)  # for ranks that the program starts
    is_module = argv[0] == "-m"
    sys.argv = argv[is_module:]
    added = [path for path in environment.get("PYTHONPATH", "").split(os.pathsep) if path and path not in sys.path[1:]]
    sys.path[:1] = [folder if is_module else str(Path(argv[0]).resolve().parent), *added]
    if is_module:
        runpy.run_module(argv[1], run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(argv[0], run_name="__main__")


def run_on_server(socket_path: str, argv: list[str]) -> int:
    """Run `argv` on the fork server, forward signals to it, and mirror its exit status."""
    signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED_SIGNALS)  # until there is a process to forward them to
    server = socket.socket(socket.AF_UNIX)
    server.connect(socket_path)
    socket.send_fds(server, [b"."], [0, 1, 2])
    request = {"argv": argv, "folder": str(Path.cwd()), "environment": dict(os.environ)}
    server.sendall(json.dumps(request).encode() + b"\n")
    replies = server.makefile()
    child = int(replies.readline())

    def forward(number: int, _frame: object) -> None:
        with suppress(ProcessLookupError):
            os.kill(child, number)

    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
    code = int(replies.readline())
    if code < 0:
        if -code not in (signal.SIGKILL, signal.SIGSTOP):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    return code


if __name__ == "__main__":
    if sys.argv[1] == "request":
        sys.exit(run_on_server(sys.argv[2], sys.argv[3:]))
    if request := serve(sys.argv[2]):
        run(**request)
