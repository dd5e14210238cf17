"""Redistribution of a sharded tensor between layouts, and its adjoint."""

import pytest
import torch

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.models.parallel.layout import (
    EXAMPLES,
    ROWS,
    UNITS,
    Exchange,
    Layout,
    get_relative_slices,
    make_full_intervals,
    split_evenly,
)

SHAPE, EXAMPLE_COUNT = (4, 9, 5), 7
HELD = {
    "rows": Layout(SHAPE, ROWS, ((0, 3), (3, 6), (6, 9))),
    "channels": Layout(SHAPE, UNITS, split_evenly(4, 3)),
    "hybrid": Layout(SHAPE, EXAMPLES, ((0, 1), (1, 2), (2, 3))),
    "one has all": Layout(SHAPE, UNITS, make_full_intervals(4, [False, True, False])),
}
WANTED = {
    "rows and their edges": Layout(SHAPE, ROWS, ((0, 4), (2, 7), (5, 9))),
    "everything": Layout(SHAPE, UNITS, make_full_intervals(4, [True] * 3)),
    "another has all": Layout(SHAPE, UNITS, make_full_intervals(4, [True, False, False])),
    **HELD,
}
FULL_BOX = tuple((0, length) for length in (EXAMPLE_COUNT, *SHAPE))


@pytest.mark.parametrize("wanted", WANTED)
@pytest.mark.parametrize("held", HELD)
def test_backward_pass_of_tensor_redistribution_is_the_adjoint_of_forward(held: str, wanted: str) -> None:
    """Check ⟨F x, y⟩ = ⟨x, F* y⟩ with integers, so that nothing is rounded."""
    rng = torch.Generator().manual_seed(0)
    full = torch.randint(-9, 9, (EXAMPLE_COUNT, *SHAPE), generator=rng).double()

    def program(comm: Communicator) -> tuple[float, float]:
        exchange = Exchange(comm, HELD[held], WANTED[wanted])
        local = get_relative_slices(HELD[held].boxes(EXAMPLE_COUNT)[comm.rank], FULL_BOX)
        window = get_relative_slices(WANTED[wanted].boxes(EXAMPLE_COUNT)[comm.rank], FULL_BOX)
        x = full[local]
        received = exchange.redistribute(x, EXAMPLE_COUNT)
        assert torch.equal(received, full[window])
        y = torch.randint(-9, 9, received.shape, generator=torch.Generator().manual_seed(comm.rank)).double()
        back = exchange.adjoint(y, EXAMPLE_COUNT)
        exchange.wait_for_sends()
        return float((received * y).sum()), float((x * back).sum())

    sums = SimulatedWorld(3).run(program)
    assert sum(ahead for ahead, _ in sums) == sum(back for _, back in sums)
