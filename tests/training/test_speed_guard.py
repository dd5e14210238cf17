"""Training must stay close to the speed of its matmuls, measured as the ratio of two interleaved loops.

The margins are wide, and a measurement is tried up to three times in case another process disturbs it. Only a large
slowdown fails all three.
"""

from collections.abc import Callable

import pytest
import torch

from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.data import Examples
from anabranch.models import DBN, RBM
from anabranch.objectives import ContrastiveDivergence, Objective, back_propagation
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.strategies import Averaging, FixedEpochs, Shard, Task
from anabranch.training.roofline import (
    Matmuls,
    contrastive_divergence_matmuls,
    make_matmul_step,
    median_seconds,
    mlp_matmuls,
)

BATCH, EXAMPLES, CLASSES = 125, 1250, 10
SECONDS, TRIES = 0.5, 3


def fraction_of_limit(objective: Objective, matmuls: Matmuls, width: int) -> float:
    """Return the time of `matmuls` alone divided by that of a full training step."""
    rng = generator(0)
    labels = torch.randint(CLASSES, (EXAMPLES,), generator=rng)
    examples = Examples(torch.rand(EXAMPLES, width, generator=rng), labels)

    def program(comm: SimulatedCommunicator) -> float:
        task = Task(objective, Shard.for_rank(examples, comm, BATCH, seed=0), FixedEpochs(1_000_000))
        steps = Averaging(Rule(learning_rate=0.01, momentum=0.9)).run(task, comm)

        def train() -> None:
            next(steps)

        matmul_seconds, step_seconds = median_seconds([make_matmul_step(matmuls, BATCH, "float32"), train], SECONDS)
        return matmul_seconds / step_seconds

    return SimulatedWorld(1).run(program)[0]


def assert_at_least(minimum: float, measure: Callable[[], float]) -> None:
    fractions: list[float] = []
    while len(fractions) < TRIES and max(fractions, default=0) < minimum:
        fractions.append(measure())
    assert max(fractions) >= minimum, f"fractions of the matmul-only speed: {fractions}"


@pytest.mark.slow
def test_contrastive_divergence_runs_at_least_65_percent_as_fast_as_its_bare_matmuls() -> None:
    objective = ContrastiveDivergence(RBM(784, 500, generator=generator(1)), weight_cost=0.0002)
    matmuls = contrastive_divergence_matmuls(784, 500, k=1)
    assert_at_least(0.65, lambda: fraction_of_limit(objective, matmuls, 784))


@pytest.mark.slow
def test_fine_tuning_runs_at_least_half_as_fast_as_its_bare_matmuls() -> None:
    sizes = [784, 500, 500, 2000]
    network = DBN(sizes, generator=generator(1)).classifier(CLASSES, dropout=0.2, generator=generator(2))
    matmuls = mlp_matmuls([*sizes, CLASSES])
    assert_at_least(0.5, lambda: fraction_of_limit(back_propagation(network), matmuls, 784))
