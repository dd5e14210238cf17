"""Detection of the launcher or process group that started this process."""

import os
from typing import Literal, get_args

from anabranch.errors import UsageError, unknown_name
from anabranch.utils.launch_info import (
    SINGLE_PROCESS_BACKENDS,
    count_env_init_ranks,
    count_joinable_ranks,
    count_mpi_ranks,
    count_process_group_ranks,
    count_torchrun_ranks,
    is_in_mpi_pool,
    reject_torchrun,
)
from anabranch.utils.notices import notice

BackendName = Literal["auto", "single", "simulated", "mpi", "torch"]


def detect_launched_ranks(requested: BackendName) -> tuple[BackendName, int]:
    """Detect whether MPI or torch.distributed launched this process. Return the backend name and rank count.

    The count is 0 without a launcher. If both MPI and torch.distributed are available, the `requested` backend decides.
    """
    group_size, n_launched = count_process_group_ranks(), count_mpi_ranks()
    by_mpirun = group_size == n_launched and "OMPI_COMM_WORLD_SIZE" in os.environ  # tasks started by srun may lack MPI
    if count_torchrun_ranks() or (group_size and requested != "mpi" and (requested == "torch" or not by_mpirun)):
        return "torch", group_size or count_torchrun_ranks()
    if n_launched == 1 and requested in ("auto", "mpi"):  # the launcher may not report the number of ranks
        from anabranch.comm.mpi.world import size  # starts MPI

        return "mpi", size()
    return "mpi", n_launched


def is_standalone(requested: BackendName) -> bool:
    """Return whether this process trains by itself, ignoring any other processes that a launcher started.

    `requested` is the backend that the user asked for.
    """
    return requested in SINGLE_PROCESS_BACKENDS or (
        requested == "auto" and not count_process_group_ranks() and is_in_mpi_pool()
    )


def check_ranks_launched(backend: BackendName, ranks: int) -> None:
    """Raise if a script requests a multi-process backend but was started without a launcher or process group.

    `ranks` is the number of processes that the run needs.

    With the backend "auto", processes that were launched but have no process group only cause a warning.
    """
    if backend not in get_args(BackendName):
        raise unknown_name("backend", str(backend), get_args(BackendName))
    if backend == "mpi":
        reject_torchrun("python script.py")
    if (
        backend in SINGLE_PROCESS_BACKENDS
        or count_mpi_ranks()
        or (backend != "mpi" and (count_process_group_ranks() or count_torchrun_ranks()))
    ):
        return
    if backend != "mpi" and (world_size := count_env_init_ranks()):
        message = (
            f"WORLD_SIZE is {world_size}, but no process group is initialized, so each process would train separately. "
            'Call torch.distributed.init_process_group("gloo") first, or launch the script with torchrun.'
        )
        if backend == "torch":
            raise UsageError(message)
        notice(message.replace("would train", "trains"))
    elif backend != "auto" and (count_joinable_ranks() if backend == "mpi" else 1) < ranks:
        launcher = "mpirun -n {} python" if backend == "mpi" else "torchrun --nproc-per-node {}"
        raise UsageError(
            f"The {backend} backend needs several processes, but this script was started without a launcher. Run: "
            f"{launcher.format(max(ranks, 2))} script.py"
        )
