"""Exchanging meta tensors costs the same messages and simulated time as exchanging real tensors."""

import pytest
import torch
from test_exchange import EXAMPLE_COUNT, HELD, WANTED

from anabranch.comm.costs import Account
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.models.parallel.layout import Exchange, get_box_shape
from anabranch.simulation.cluster import NetworkCosts, Placement, load_cluster


def run_exchange(device: str, held: str, wanted: str) -> tuple[list[list[int]], list[Account]]:
    """Run an exchange and its adjoint, and return each rank's received shape and time breakdown."""
    cluster = load_cluster("ethernet-1g")
    world = SimulatedWorld(3, NetworkCosts(cluster, Placement(cluster.nodes, 3, 1)))

    def program(comm: SimulatedCommunicator) -> list[int]:
        exchange = Exchange(comm, HELD[held], WANTED[wanted])
        x = torch.ones(get_box_shape(HELD[held].boxes(EXAMPLE_COUNT)[comm.rank]), device=device)
        received = exchange.redistribute(x, EXAMPLE_COUNT)
        back = exchange.adjoint(received, EXAMPLE_COUNT)
        exchange.wait_for_sends()
        assert back.device == received.device == x.device
        assert back.shape == x.shape
        return list(received.shape)

    return world.run(program), world.ledger.accounts()


@pytest.mark.parametrize("wanted", WANTED)
@pytest.mark.parametrize("held", HELD)
def test_meta_tensors_cost_the_same_simulated_time_and_bytes_as_cpu_tensors(held: str, wanted: str) -> None:
    shapes, accounts = run_exchange("meta", held, wanted)
    assert (shapes, accounts) == run_exchange("cpu", held, wanted)
    assert bool(sum(account.sent for account in accounts)) == (HELD[held] != WANTED[wanted])
