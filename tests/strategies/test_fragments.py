"""The fragments of Streaming DiLoCo on shards are those of the full model."""

from functools import partial
from itertools import product

import pytest
import torch

from anabranch.comm.simulated import SimulatedWorld
from anabranch.models.parallel.team_sync import LockstepCommunicator
from anabranch.models.shard_layout import find_rows
from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.strategies import StreamingDiLoCo
from anabranch.strategies.sync.fragments import Block
from anabranch.testing.tasks import make_shard, train, train_on

SHAPES = [torch.Size(shape) for shape in [(1,), (7, 3), (2, 5), (4,)]]


def test_a_block_counts_its_elements_before_any_position():
    positions = torch.arange(60).view(3, 4, 5)
    for offset, shape in product([(0, 0, 0), (1, 2, 1)], [(2, 2, 4), (1, 1, 1), (0, 2, 4)]):
        held = positions[tuple(slice(start, start + length) for start, length in zip(offset, shape, strict=True))]
        counts = [Block(positions.shape, offset, shape).count_before(position) for position in range(-1, 62)]
        assert counts == [int((held < position).sum()) for position in range(-1, 62)]


def take_rows(flat, part, parts):
    tensors = [x.view(shape) for x, shape in zip(flat.split([shape.numel() for shape in SHAPES]), SHAPES, strict=True)]
    return [x[find_rows(x.shape, part, parts)] for x in tensors]


class Rows(Objective):
    """A loss that is a sum over the weights, restricted to one part's rows."""

    def __init__(self, part=0, parts=1):
        self._rows = take_rows(torch.randn(36, generator=generator(2), dtype=torch.float64), part, parts)
        self._scale = torch.cat([x.flatten() for x in self._rows])
        self._weights = torch.zeros_like(self._scale)

    @property
    def weights(self):
        return self._weights

    def shapes(self):
        return [x.shape for x in self._rows]

    def gradient(self, batch):
        difference = self._weights - (self._scale * 9 * batch.x.mean()).sin()
        return float(difference.square().sum()), difference

    def start_epoch(self, seed):
        pass


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("outer", [None, partial(torch.optim.Adam, lr=0.1)])
@pytest.mark.parametrize(("workers", "parts"), [(1, 2), (3, 3), (2, 8)])  # the eighth part is empty
def test_row_shards_train_like_the_full_model(workers, parts, outer):
    strategy = StreamingDiLoCo(Rule("sgd", 0.05, 0.5), every=6, fragments=3, compress="none", outer_optimizer=outer)

    def program(comm):
        worker, part = divmod(comm.rank, parts)
        replica, team = comm.split(worker), comm.split(part)
        lockstep = LockstepCommunicator(team, replica, by_rows=True)
        return train_on(lockstep, strategy, partial(Rows, part, parts), part=make_shard(worker, workers)).weights

    whole = train(strategy, workers, Rows)[0].weights
    for rank, weights in enumerate(SimulatedWorld(workers * parts).run(program)):
        expected = torch.cat([x.flatten() for x in take_rows(whole, rank % parts, parts)])
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-12)
