"""The simulated backend, which runs all ranks in one process in virtual time, with bitwise reproducible results."""

from anabranch.comm.simulated.world import SimulatedCommunicator, SimulatedWorld

__all__ = ["SimulatedCommunicator", "SimulatedWorld"]
