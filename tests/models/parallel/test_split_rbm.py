"""An RBM sharded over several ranks matches the unsharded RBM, including its random samples."""

from collections.abc import Callable

import pytest
import torch

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.models import RBM
from anabranch.models.parallel.rbm import SplitRBM
from anabranch.objectives import ContrastiveDivergence, DenoisingAutoencoder, Objective, PlainContrastiveDivergence
from anabranch.types import Batch

OBJECTIVES: dict[str, Callable[[RBM], Objective]] = {
    "contrastive": lambda rbm: ContrastiveDivergence(rbm, k=2, seed=5),
    "persistent": lambda rbm: ContrastiveDivergence(rbm, k=2, chains=5, sampled=True, seed=5),
    "denoising": lambda rbm: DenoisingAutoencoder(rbm, seed=5),
    "plain": lambda rbm: PlainContrastiveDivergence(rbm, k=2, seed=5),
}


def rbm() -> RBM:
    return RBM(30, 22, std=0.3, generator=torch.Generator().manual_seed(3))


@pytest.mark.parametrize("ranks", [2, 4])
@pytest.mark.parametrize("name", OBJECTIVES)
def test_sharded_rbm_gradients_match_the_unsharded_rbm(name: str, ranks: int) -> None:
    batches = [Batch(torch.rand(7, 30, generator=torch.Generator().manual_seed(number))) for number in range(3)]

    def gradients(objective: Objective) -> list[torch.Tensor]:
        return [objective.gradient(batch)[1].clone() for batch in batches]

    def program(comm: Communicator) -> list[torch.Tensor | None]:
        shard = SplitRBM(rbm(), comm)
        return [shard.pieces.gather_full(comm, gradient) for gradient in gradients(OBJECTIVES[name](shard))]

    actual = SimulatedWorld(ranks).run(program)[0]
    for sharded, expected in zip(actual, gradients(OBJECTIVES[name](rbm())), strict=True):
        assert sharded is not None
        torch.testing.assert_close(sharded, expected, atol=1e-5, rtol=1e-4)


def test_sharded_rbm_activations_match_the_unsharded_rbm() -> None:
    x = torch.rand(7, 30, generator=torch.Generator().manual_seed(0))
    hidden = rbm()(x)

    def program(comm: Communicator) -> None:
        shard = SplitRBM(rbm(), comm)
        assert (shard.visible, shard.hidden) == (30, 22)
        torch.testing.assert_close(shard(x), hidden)
        torch.testing.assert_close(shard.visible_mean(hidden), rbm().visible_mean(hidden))

    SimulatedWorld(3).run(program)
