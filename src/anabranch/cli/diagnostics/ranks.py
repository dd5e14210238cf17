"""The script that each rank runs in the MPI self-test of `anabranch doctor`.

Usage: `mpirun -n 2 python -m anabranch.cli.diagnostics.ranks FILE SECONDS [survival]`. Rank 0 writes the results to
FILE as JSON. Every rank terminates itself after SECONDS, because a killed mpirun may leave its ranks running.
"""

import json
import os
import sys
from pathlib import Path

from anabranch.utils.platforms import exit_after, rename


def main(file: str, seconds: str, *mode: str) -> int:
    """Run this rank's part of the self-test, and return the exit code.

    With the mode "survival", only check whether MPI can survive a rank failure.
    """
    exit_after(int(seconds))  # before anything that may hang, such as starting MPI
    try:
        results = _probe_fault_tolerance() if mode else _test_communication()
    except Exception as error:  # `anabranch doctor` must report any error
        from anabranch.errors import AnabranchError

        is_anabranch_error = isinstance(error, AnabranchError)
        _write(Path(file), {"error": str(error) if is_anabranch_error else f"{type(error).__name__}: {error}"})
        os._exit(1)  # skip MPI_Finalize, which might wait for the other rank; mpirun terminates that rank
    if results:
        _write(Path(file), results)
    return 0


def _test_communication() -> dict[str, object]:
    """Run the communication tests on two ranks. Return the results on rank 0, and an empty dict on rank 1."""
    from anabranch.cli.diagnostics.exercise import check_operations, measure_timings
    from anabranch.comm.mpi import world as mpi_world
    from anabranch.utils import gpus

    comm = mpi_world.join(2)
    operations, (latency, allreduce) = check_operations(comm), measure_timings(comm)
    if comm.rank:
        return {}
    memory = comm.reads_gpus if gpus.count() else None
    return {"operations": operations, "latency": latency, "allreduce_seconds": allreduce, "gpu_memory": memory}


def _probe_fault_tolerance() -> dict[str, object]:
    from anabranch.comm.base import Feature
    from anabranch.comm.mpi import world as mpi_world

    return {"survives": Feature.FAILURES in mpi_world.join(1).provides}


def _write(file: Path, content: dict[str, object]) -> None:
    partial = file.with_suffix(f".{os.getpid()}")
    partial.write_text(json.dumps(content), encoding="utf-8")
    rename(partial, file)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
