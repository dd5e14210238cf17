"""Whatever the network, its parts learn what the whole one does, or a sentence says why there are none.

NETWORKS=2000 pytest tests/models/parallel/test_random_networks.py
"""

import copy
import os
import random
import re
from typing import Any

import pytest
import torch
from random_networks import CLASSES, network
from torch import nn

import anabranch
from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import UsageError
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.plan import CUTS, Cut, build_split_plan
from anabranch.objectives import back_propagation
from anabranch.types import Batch

EXAMPLES = 8
NETWORKS = int(os.environ.get("NETWORKS", "20"))
REFUSED = "cannot be computed in parts|has the weights of|with (trained )?weights|too few units|places for|all examples"


def gradient_in_parts(whole: nn.Sequential, batch: Batch, ranks: int, cut: Cut, penalty: float) -> torch.Tensor:
    """Of all weights, from those of the parts."""
    cuts = build_split_plan(whole, batch.x.shape[1:], ranks, cut)

    def program(comm: Communicator) -> torch.Tensor | None:
        own = SplitNetwork(cuts, comm)
        return own.pieces.gather_full(
            comm, back_propagation(own, penalty=penalty, precision="float64").gradient(batch)[1]
        )

    found = SimulatedWorld(ranks).run(program)[0]
    assert found is not None
    return found


def learnt(module: nn.Module, batch: Batch, workers: int, **sharing: Any) -> dict[str, torch.Tensor]:
    """Weights and running statistics after an update for each minibatch."""
    anabranch.fit(
        *(module, (batch.x, batch.y)),
        **{"test": (batch.x, batch.y), "strategy": "allreduce", "workers": workers, "epochs": 1},
        **{"optimizer": "sgd", "learning_rate": 0.01, "momentum": 0.0, "batch_size": EXAMPLES},
        **{"dtype": "float64", "threads": 1, "progress": False},
        **sharing,
    )
    return module.state_dict()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # of runs that are too short to learn much, and of torch's copies
@pytest.mark.parametrize("seed", range(NETWORKS))
def test_parts_learn_what_the_whole_does(seed: int) -> None:
    chance = random.Random(seed)
    torch.manual_seed(seed)
    whole, shape = network(chance)
    batch = Batch(torch.rand(2 * EXAMPLES, *shape, dtype=torch.float64), torch.arange(2 * EXAMPLES) % CLASSES)
    ranks, cut, penalty, workers = (chance.choice(each) for each in ((2, 3, 4), CUTS, (0.0, 0.5), (1, 2)))
    refused = None
    try:
        gradient = gradient_in_parts(whole, batch, ranks, cut, penalty)
    except UsageError as error:
        refused = str(error)
    if refused:
        assert re.search(REFUSED, refused), refused
        return

    def told(what: str) -> str:
        return f"{cut} on {ranks} ranks: {whole}\n{what}"

    _, expected = back_propagation(copy.deepcopy(whole), penalty=penalty, precision="float64").gradient(batch)
    torch.testing.assert_close(gradient, expected, atol=1e-12, rtol=1e-9, msg=told)
    found = learnt(copy.deepcopy(whole), batch, workers, split=ranks, cut=cut)
    torch.testing.assert_close(found, learnt(whole, batch, workers), atol=1e-12, rtol=1e-9, msg=told)
