"""Long-lived Gloo ranks, usually two, that run functions on request. They are replaced after an error or a hang."""

import gc
import os
import pickle
import subprocess
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any

from time_limits import scale_timeout

TIMEOUT_SECONDS = 60  # a call takes well under a second, but the first may compile kernels on a busy machine
GRACE_SECONDS = 1  # for the other rank to report, after one has failed
# The folders with the functions that the ranks call.
FOLDERS = [str(Path(__file__).parents[1] / name) for name in ("differential", "integrations", "loop")]


class RankError(Exception):
    """A rank raised an exception, died or did not answer."""


class RankPair:
    def __init__(self, python: str, folder: Path, size: int = 2) -> None:
        self._python, self._folder, self._size = python, folder, size
        self._processes: list[subprocess.Popen[bytes]] = []
        self._connections: list[Connection] = []
        self._starts = 0

    def run(self, function: Callable[..., Any], *args: Any, timeout: float = TIMEOUT_SECONDS) -> list[Any]:
        """Call `function(*args)` on all ranks, and return their results."""
        return self._call(self._size, function, args, timeout)

    def run_on_first(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call `function(*args)` on rank 0 only."""
        return self._call(1, function, args, TIMEOUT_SECONDS)[0]

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        for connection in self._connections:
            connection.close()
        self._processes, self._connections = [], []

    def _start(self) -> None:
        self._starts += 1
        store = self._folder / f"store-{self._starts}"
        path = os.pathsep.join([*FOLDERS, os.environ["PYTHONPATH"]])
        for rank in range(self._size):
            ours, theirs = Pipe()
            with theirs:  # passed as standard input, because the warm Python forwards only the standard streams
                command = [self._python, __file__, str(rank), str(self._size), str(store)]
                environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": path}
                self._processes.append(subprocess.Popen(command, stdin=theirs.fileno(), env=environment))
            self._connections.append(ours)

    def _call(self, ranks: int, function: Callable[..., Any], args: tuple[Any, ...], timeout: float) -> list[Any]:
        if not self._processes:
            self._start()
        try:
            for connection in self._connections[:ranks]:
                connection.send((function, args))
            return self._collect(ranks, timeout)
        except BaseException:
            self.close()  # the group may be in the middle of a collective
            raise

    def _collect(self, ranks: int, timeout: float) -> list[Any]:
        pending = {connection: rank for rank, connection in enumerate(self._connections[:ranks])}
        results, errors = {}, {}
        deadline = time.monotonic() + scale_timeout(timeout)
        while pending and (ready := wait(list(pending), max(0, deadline - time.monotonic()))):
            for connection in ready:
                rank = pending.pop(connection)
                try:
                    succeeded, value = connection.recv()
                except (EOFError, ConnectionError):
                    succeeded, value = False, "the process died"
                (results if succeeded else errors)[rank] = value
            if errors:
                deadline = min(deadline, time.monotonic() + GRACE_SECONDS)
        errors |= dict.fromkeys(pending.values(), "no answer in time")
        if errors:
            raise RankError("\n".join(f"rank {rank}: {error}" for rank, error in errors.items()))
        return [results[rank] for rank in range(ranks)]


def serve(rank: int, size: int, store: Path) -> None:
    import torch.distributed as dist

    dist.init_process_group("gloo", store.as_uri(), rank=rank, world_size=size)
    warnings.simplefilter("error")  # the filters of pyproject.toml
    warnings.filterwarnings("ignore", ".*(would train equally well|no better than guessing|of a round of)", UserWarning)
    connection = Connection(os.dup(0))
    while True:
        try:
            request = connection.recv_bytes()
        except EOFError:
            os._exit(0)
        try:
            function, args = pickle.loads(request)
            # Not `send`, which would move tensors to shared memory.
            answer = pickle.dumps((True, function(*args)))
        except BaseException as error:
            answer = pickle.dumps((False, f"{type(error).__name__}: {error}\n{traceback.format_exc()}"))
        connection.send_bytes(answer)
        gc.collect()
        gc.freeze()  # `spread` lists all objects that are not frozen, and imports and Numba leave many


if __name__ == "__main__":
    serve(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
