"""Training keeps near the speed of its matrix products: a ratio of two loops that take turns, never a time.

The margins are wide, and a measurement that another process spoilt is made again: only code that lost much of its speed
fails all three.
"""

from collections.abc import Callable

import torch

from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.data import Examples
from anabranch.models import DBN, RBM
from anabranch.objectives import ContrastiveDivergence, Objective, back_propagation
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.strategies import Averaging, FixedEpochs, Shard, Task
from anabranch.training.roofline import Matmuls, contrastive_divergence_matmuls, make_matmul_step, median_seconds
from anabranch.training.roofline import mlp_matmuls as its_products

BATCH, EXAMPLES, CLASSES = 125, 1250, 10
SECONDS, TRIES = 0.5, 3


def fraction_of_limit(objective: Objective, products: Matmuls, width: int) -> float:
    """The time of `products` alone over that of a step of training: 1 if the step were nothing else."""
    chance = generator(0)
    labels = torch.randint(CLASSES, (EXAMPLES,), generator=chance)
    examples = Examples(torch.rand(EXAMPLES, width, generator=chance), labels)

    def program(comm: SimulatedCommunicator) -> float:
        task = Task(objective, Shard.for_rank(examples, comm, BATCH, seed=0), FixedEpochs(1_000_000))
        steps = Averaging(Rule(learning_rate=0.01, momentum=0.9)).run(task, comm)

        def train() -> None:
            next(steps)

        alone, whole = median_seconds([make_matmul_step(products, BATCH, "float32"), train], SECONDS)
        return alone / whole

    return SimulatedWorld(1).run(program)[0]


def assert_at_least(least: float, measure: Callable[[], float]) -> None:
    found: list[float] = []
    while len(found) < TRIES and max(found, default=0) < least:
        found.append(measure())
    assert max(found) >= least, f"fractions of the matrix products' speed: {found}"


def test_contrastive_divergence_is_near_its_limit() -> None:
    objective = ContrastiveDivergence(RBM(784, 500, generator=generator(1)), weight_cost=0.0002)
    products = contrastive_divergence_matmuls(784, 500, k=1)
    assert_at_least(0.65, lambda: fraction_of_limit(objective, products, 784))


def test_fine_tuning_is_near_its_limit() -> None:
    sizes = [784, 500, 500, 2000]
    network = DBN(sizes, generator=generator(1)).classifier(CLASSES, dropout=0.2, generator=generator(2))
    products = its_products([*sizes, CLASSES])
    assert_at_least(0.5, lambda: fraction_of_limit(back_propagation(network), products, 784))
