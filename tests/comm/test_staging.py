"""Staging device tensors through host memory. The CPU stands in for the device, so every tensor is copied."""

import pytest
import torch
from conformance import CHECKS, select_checks

from anabranch.comm import Communicator, Feature, SimulatedWorld
from anabranch.comm.staging import StagingCommunicator, wrap_for_device
from anabranch.errors import Unsupported

CPU = torch.device("cpu")
STAGED = select_checks(frozenset(Feature) - {Feature.SHARED})


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("name", STAGED)
def test_communication_through_cpu_staging_buffers_gives_correct_results(name: str, size: int) -> None:
    SimulatedWorld(size).run(lambda comm: CHECKS[name](StagingCommunicator(comm, CPU)))


def test_staging_communicator_rejects_shared_memory() -> None:
    def program(comm: Communicator) -> None:
        staging = StagingCommunicator(comm, CPU)
        assert Feature.SHARED not in staging.provides
        with pytest.raises(Unsupported, match=r"cannot share memory on cpu\. Use --backend simulated"):
            staging.shared(torch.zeros(3))

    SimulatedWorld(2).run(program)


def test_simulated_communicator_does_not_stage_tensors_through_host_memory() -> None:
    def program(comm: Communicator) -> bool:
        return wrap_for_device(comm, CPU) is comm and wrap_for_device(comm, torch.device("cuda")) is comm

    assert SimulatedWorld(1).run(program) == [True]
