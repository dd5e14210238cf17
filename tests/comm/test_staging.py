"""Tensors of a device for communicators of the CPU's memory, with the CPU as the device: everything is copied."""

import pytest
import torch
from conformance import CHECKS, checks_of

from anabranch.comm import Communicator, Feature, SimulatedWorld
from anabranch.comm.staging import StagingCommunicator, wrap_for_device
from anabranch.errors import Unsupported

CPU = torch.device("cpu")
STAGED = checks_of(frozenset(Feature) - {Feature.SHARED})


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("name", STAGED)
def test_it_is_a_communicator_like_others(name: str, size: int) -> None:
    SimulatedWorld(size).run(lambda comm: CHECKS[name](StagingCommunicator(comm, CPU)))


def test_processes_share_no_memory_of_a_device() -> None:
    def program(comm: Communicator) -> None:
        staging = StagingCommunicator(comm, CPU)
        assert Feature.SHARED not in staging.provides
        with pytest.raises(Unsupported, match="processes share no memory on cpu: use --world simulated, whose workers"):
            staging.shared(torch.zeros(3))

    SimulatedWorld(2).run(program)


def test_who_needs_none_has_none() -> None:
    def program(comm: Communicator) -> bool:
        return wrap_for_device(comm, CPU) is comm and wrap_for_device(comm, torch.device("cuda")) is comm

    assert SimulatedWorld(1).run(program) == [True]
