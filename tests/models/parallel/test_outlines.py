"""What has no memory travels as what has: the same messages, at the same virtual times."""

import pytest
import torch
from test_exchange import EXAMPLE_COUNT, HELD, WANTED

from anabranch.comm.costs import Account
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.models.parallel.layout import Exchange, get_box_shape
from anabranch.simulation.cluster import NetworkCosts, Placement, load_cluster


def travelled(device: str, held: str, wanted: str) -> tuple[list[list[int]], list[Account]]:
    """Shapes that came, there and back on every rank, and what the ranks' time went to."""
    cluster = load_cluster("ethernet-1g")
    world = SimulatedWorld(3, NetworkCosts(cluster, Placement(cluster.nodes, 3, 1)))

    def program(comm: SimulatedCommunicator) -> list[int]:
        exchange = Exchange(comm, HELD[held], WANTED[wanted])
        x = torch.ones(get_box_shape(HELD[held].boxes(EXAMPLE_COUNT)[comm.rank]), device=device)
        found = exchange.redistribute(x, EXAMPLE_COUNT)
        back = exchange.adjoint(found, EXAMPLE_COUNT)
        exchange.wait_for_sends()
        assert back.device == found.device == x.device
        assert back.shape == x.shape
        return list(found.shape)

    return world.run(program), world.ledger.accounts()


@pytest.mark.parametrize("wanted", WANTED)
@pytest.mark.parametrize("held", HELD)
def test_outlines_take_as_long_as_values(held: str, wanted: str) -> None:
    shapes, accounts = travelled("meta", held, wanted)
    assert (shapes, accounts) == travelled("cpu", held, wanted)
    assert bool(sum(account.sent for account in accounts)) == (HELD[held] != WANTED[wanted])
