"""MPI backend for ranks launched by mpirun or srun. Importing any module of this package initializes MPI."""

from anabranch.comm.mpi.communicator import MpiCommunicator

__all__ = ["MpiCommunicator"]
