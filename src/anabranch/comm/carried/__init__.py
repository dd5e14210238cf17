"""More ranks than processes: each process carries some, which take turns as simulated ranks do."""

from anabranch.comm.carried.carrier import carried_by
from anabranch.comm.carried.communicator import CarriedWorld

__all__ = ["CarriedWorld", "carried_by"]
