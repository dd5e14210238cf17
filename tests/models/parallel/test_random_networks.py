"""A random partitioned network trains like the unpartitioned one, or raises an error that says why it cannot.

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
from anabranch.models.parallel.plan import PARALLELISMS, Parallelism, build_split_plan
from anabranch.objectives import back_propagation
from anabranch.types import Batch

EXAMPLES = 8
NETWORKS = int(os.environ.get("NETWORKS", "20"))
EXPECTED_ERRORS = (
    "cannot be sharded|shares weights with|needs a layer with|no trainable parameters|too few units"
    "|rows or units to divide|needs the whole batch"
)


def partitioned_gradient(
    model: nn.Sequential, batch: Batch, ranks: int, cut: Parallelism, penalty: float
) -> torch.Tensor:
    """Return the full gradient, gathered from the shards."""
    cuts = build_split_plan(model, batch.x.shape[1:], ranks, cut)

    def program(comm: Communicator) -> torch.Tensor | None:
        shard = SplitNetwork(cuts, comm)
        return shard.pieces.gather_full(
            comm, back_propagation(shard, penalty=penalty, precision="float64").gradient(batch)[1]
        )

    actual = SimulatedWorld(ranks).run(program)[0]
    assert actual is not None
    return actual


def fit_state_dict(module: nn.Module, batch: Batch, workers: int, **parallel_options: Any) -> dict[str, torch.Tensor]:
    """Train for one epoch, and return the weights and running statistics."""
    anabranch.fit(
        *(module, (batch.x, batch.y)),
        **{"test": (batch.x, batch.y), "strategy": "allreduce", "workers": workers, "epochs": 1},
        **{"optimizer": "sgd", "learning_rate": 0.01, "momentum": 0.0, "batch_size": EXAMPLES},
        **{"dtype": "float64", "threads": 1, "progress": False},
        **parallel_options,
    )
    return module.state_dict()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # warnings about very short runs, and about copies in torch
@pytest.mark.parametrize("seed", range(NETWORKS))
def test_random_partitioned_network_trains_like_the_unpartitioned_one(seed: int) -> None:
    rng = random.Random(seed)
    torch.manual_seed(seed)
    model, shape = network(rng)
    batch = Batch(torch.rand(2 * EXAMPLES, *shape, dtype=torch.float64), torch.arange(2 * EXAMPLES) % CLASSES)
    ranks, cut, penalty, workers = (rng.choice(each) for each in ((2, 3, 4), PARALLELISMS, (0.0, 0.5), (1, 2)))
    message = None
    try:
        gradient = partitioned_gradient(model, batch, ranks, cut, penalty)
    except UsageError as error:
        message = str(error)
    if message:
        assert re.search(EXPECTED_ERRORS, message), message
        return

    def describe_failure(detail: str) -> str:
        return f"{cut} on {ranks} ranks: {model}\n{detail}"

    _, expected = back_propagation(copy.deepcopy(model), penalty=penalty, precision="float64").gradient(batch)
    torch.testing.assert_close(gradient, expected, atol=1e-12, rtol=1e-9, msg=describe_failure)
    actual = fit_state_dict(copy.deepcopy(model), batch, workers, model_parallel=ranks, parallelism=cut)
    torch.testing.assert_close(
        actual, fit_state_dict(model, batch, workers), atol=1e-12, rtol=1e-9, msg=describe_failure
    )
