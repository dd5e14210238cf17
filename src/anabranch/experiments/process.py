"""Subprocesses that run one `anabranch` command, and that their parent can stop with a checkpoint.

The parent sends the number of a signal through a pipe, and the subprocess raises that signal in itself. Unlike sending
the signal directly, this also works on Windows.

Where subprocesses are not forked, each imports this module before it is shielded from Ctrl-C. So it must stay light.
"""

import io
import os
import runpy
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import ModuleType

from anabranch.api.report.output import REPORTS_ENV_VAR
from anabranch.experiments.failure import FAILURE_FILE
from anabranch.utils.platforms import detach_from_terminal, get_process_context, signal_self

SINGLE_THREAD_ENV = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
"""Environment that limits a cell to one thread. Otherwise the matmuls of concurrent cells compete for all cores."""

MODULE = "-m"
"""Marker for a cell's first argument: the second argument then names a module to run instead of `anabranch`."""

PRELOADED = "anabranch.cli.preloaded"
"""Module that the fork server imports. It is named by a string because experiments must not import the CLI layer."""

# Held to start a subprocess and to collect its exit code. Starting one also collects the codes of all that have ended.
# The fork server sends each code once, and a second thread that reads at the same time would replace it with 255.
_process_lock = threading.Lock()


class CellProcess:
    """Subprocess that runs one `anabranch` command.

    The subprocess stops when its parent exits. It does not receive the terminal's Ctrl-C directly.

    Args:
        arguments: Command-line arguments of `anabranch`.
        stderr_path: File that receives standard error. Standard output is discarded.
        failure: File in which the command records the class of the error that ends it.
    """

    def __init__(self, arguments: Sequence[str], stderr_path: Path, failure: Path | None = None) -> None:
        with _process_lock, _single_threaded():
            context = get_process_context(PRELOADED)
        child_end, self._requests = context.Pipe(duplex=False)
        self._requests_lock = threading.Lock()
        self._stderr_path, self._ended = stderr_path, threading.Event()
        environment = (
            os.environ
            | SINGLE_THREAD_ENV
            | {REPORTS_ENV_VAR: "none", FAILURE_FILE: str(failure.absolute()) if failure else ""}
        )
        run_arguments = (list(arguments), environment, Path.cwd(), stderr_path.absolute(), child_end)
        self._process = context.Process(target=_run, args=run_arguments, daemon=True)
        with _process_lock, _hide_main_module():
            self._process.start()
        child_end.close()

    @property
    def pid(self) -> int:
        """Process ID of the subprocess."""
        assert self._process.pid is not None  # it was started
        return self._process.pid

    def wait(self) -> int:
        """Wait for the subprocess and return its exit code, or the negated number of the signal that killed it.

        Only one thread may call this method. Other threads use `has_exited`.
        """
        wait([self._process.sentinel])
        with _process_lock:
            self._process.join()
        self._ended.set()
        with self._requests_lock:
            self._requests.close()
        code = self._process.exitcode
        return 1 if code is None else code

    def has_exited(self, timeout: float) -> bool:
        """Return whether the subprocess has exited, waiting up to `timeout` seconds.

        The exit is noticed only when another thread's call to `wait` returns.
        """
        return self._ended.wait(timeout)

    def read_stderr(self) -> str:
        """Return the text that the subprocess has written to standard error."""
        return self._stderr_path.read_text(encoding="utf-8", errors="replace") if self._stderr_path.exists() else ""

    def terminate(self) -> None:
        """Ask the subprocess to stop at the end of the current epoch."""
        self._request_signal(signal.SIGTERM)

    def interrupt(self) -> None:
        """Ask the subprocess to stop without finishing the epoch.

        Call `terminate` before this method.
        """
        self._request_signal(signal.SIGINT)

    def _request_signal(self, number: int) -> None:
        with self._requests_lock, suppress(OSError):  # The subprocess has exited.
            self._requests.send(number)

    def kill(self) -> None:
        """Kill the subprocess immediately, without notifying its child processes."""
        if not self.has_exited(0):
            self._process.kill()


@contextmanager
def _hide_main_module() -> Iterator[None]:
    """Temporarily hide `__main__`, so that multiprocessing does not rerun the user's script in each subprocess."""
    main, stand_in = sys.modules["__main__"], ModuleType("__main__")
    vars(stand_in).update(vars(main), __spec__=None, __file__=None)  # other threads still find its names
    sys.modules["__main__"] = stand_in
    try:
        yield
    finally:
        sys.modules["__main__"] = main


@contextmanager
def _single_threaded() -> Iterator[None]:
    """Limit OpenMP and BLAS to one thread in a fork server that starts in this block.

    The limit must be set now, because numerical libraries read their thread count at import time.
    """
    saved_environment = {name: os.environ.get(name) for name in SINGLE_THREAD_ENV}
    os.environ.update(SINGLE_THREAD_ENV)
    try:
        yield
    finally:
        for name, value in saved_environment.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def _run(
    arguments: list[str], environment: dict[str, str], working_directory: Path, stderr_path: Path, parent: Connection
) -> None:
    """Run the command in the subprocess, with the parent's environment and working directory."""
    detach_from_terminal()  # Ctrl-C must reach only the parent: a run treats a second signal as a request to abort.
    os.chdir(working_directory)
    os.environ.clear()
    os.environ.update(environment)
    null = os.open(os.devnull, os.O_RDWR)
    for target, source in (
        (0, null),
        (1, null),
        (2, os.open(stderr_path, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o666)),
    ):
        os.dup2(source, target)
    # The original streams fail on Windows if they were made for a console.
    sys.stdout, sys.stderr = _RedirectedStream(1), _RedirectedStream(2)
    threading.Thread(target=_raise_requested_signals, args=(parent,), daemon=True).start()
    sys.argv = arguments[1:] if arguments[0] == MODULE else ["anabranch", *arguments]
    runpy.run_module(sys.argv[0], run_name="__main__")


class _RedirectedStream(io.TextIOWrapper):
    """A UTF-8 stream for a standard file descriptor that has been redirected to a file or the null device."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(io.FileIO(descriptor, "w", closefd=False), "utf-8", "backslashreplace", write_through=True)

    def isatty(self) -> bool:
        return False  # Windows takes the null device for a terminal.


def _raise_requested_signals(parent: Connection) -> None:
    """Raise each signal that the parent asks for, and SIGTERM when it exits and thereby closes its end of the pipe."""
    with suppress(EOFError, OSError):
        while True:
            signal_self(parent.recv())
    signal_self(signal.SIGTERM)
