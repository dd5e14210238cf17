"""Documented import paths whose import starts MPI."""

import importlib.util
import shutil
from pkgutil import resolve_name

assert importlib.util.find_spec("anabranch.distributed") and importlib.util.find_spec("anabranch.comm.mpi")
if shutil.which("mpirun"):
    assert callable(resolve_name("anabranch.comm.mpi.MpiCommunicator").allreduce)
