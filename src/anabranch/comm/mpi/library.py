"""Single import point for mpi4py. Importing it initializes MPI, or raises an error with installation advice."""

import os

from anabranch.errors import MissingPackage, no_mpi_library
from anabranch.utils.files import choose_mpi_folder
from anabranch.utils.launch_info import count_local_ranks, detach_from_slurm_step
from anabranch.utils.packages import check_version
from anabranch.utils.platforms import DEV_SHM

check_version("mpi4py", "MPI")  # Older releases lack the error classes of fault tolerance.
detach_from_slurm_step()

# Over TCP, Open MPI waits for the receiver to request the body of a large message, and that request queues behind the
# receiver's outgoing data. At 1 Gbit/s this doubles the time of an allreduce. These flags (send, inplace) avoid it.
os.environ.setdefault("OMPI_MCA_btl_tcp_flags", "9")

# Ranks need not agree on this folder: the one that creates a segment sends its path to the others.
if (_folder := choose_mpi_folder(count_local_ranks())) != DEV_SHM:
    for _component in ("btl_sm", "btl_vader", "osc_sm", "osc_rdma"):
        os.environ.setdefault(f"OMPI_MCA_{_component}_backing_directory", str(_folder))

try:
    from mpi4py import MPI
except MissingPackage:
    raise
except (ImportError, RuntimeError) as error:
    raise no_mpi_library() from error

__all__ = ["MPI"]
