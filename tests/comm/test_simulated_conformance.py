"""The conformance checks on the simulator, with and without the `Counting` wrapper."""

import pytest
from conformance import CHECKS

from anabranch.comm import Counting, SimulatedWorld


@pytest.mark.parametrize("size", [1, 2, 4, 7])
@pytest.mark.parametrize("name", CHECKS)
def test_simulated_communicator_implements_communication_operations_correctly(name: str, size: int) -> None:
    SimulatedWorld(size).run(CHECKS[name])


@pytest.mark.parametrize("name", CHECKS)
def test_communication_operations_stay_correct_through_the_counting_wrapper(name: str) -> None:
    SimulatedWorld(3).run(lambda comm: CHECKS[name](Counting(comm)))
