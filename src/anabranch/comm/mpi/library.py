"""The one place that loads MPI: importing it starts the MPI library, or says how to get one."""

import os

from anabranch.errors import no_mpi_library
from anabranch.utils.files import DEV_SHM, choose_mpi_folder
from anabranch.utils.launch_info import leave_step, local_ranks

leave_step()

# Over TCP Open MPI has the receiver ask for the body of a large message, and what it asks waits behind the body of its
# own one: at 1 Gbit/s an allreduce takes twice as long. These flags (send, inplace) let it send without being asked.
os.environ.setdefault("OMPI_MCA_btl_tcp_flags", "9")

# Ranks need not agree on this folder: the one that creates a segment sends its path to the others.
if (_folder := choose_mpi_folder(local_ranks())) != DEV_SHM:
    for _component in ("btl_sm", "btl_vader", "osc_sm", "osc_rdma"):
        os.environ.setdefault(f"OMPI_MCA_{_component}_backing_directory", str(_folder))

try:
    from mpi4py import MPI
except (ImportError, RuntimeError) as error:
    raise no_mpi_library() from error

__all__ = ["MPI"]
