import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import pytest
import torch

from anabranch import kernels
from anabranch.data import Examples
from anabranch.data.augmentation.description import Augmentation
from anabranch.data.augmentation.rows import AugmentedExamples
from anabranch.models import RBM, VisibleUnits, mlp
from anabranch.objectives import ContrastiveDivergence, DenoisingAutoencoder, Precision, SigmoidBackPropagation, warm_up
from anabranch.objectives.base import matmul_dtype, weight_dtype
from anabranch.optim import Rule
from anabranch.types import Batch

PRECISIONS: list[Precision] = ["float32", "bf16-mixed", "float64"]
UNITS: list[VisibleUnits] = ["bernoulli", "gaussian"]
BYTES = Examples(torch.zeros(5, 6, dtype=torch.uint8))


def versions() -> dict[str, int]:
    """For how many combinations of types each kernel has been compiled, or loaded from the disk."""
    found: dict[str, Any] = {name: getattr(kernels, name) for name in kernels.__all__}
    return {name: len(kernel.machine.signatures) for name, kernel in found.items() if hasattr(kernel, "machine")}


def more(later: dict[str, int], earlier: dict[str, int]) -> list[str]:
    return [name for name in later if later[name] > earlier[name]]


def train_machines(precision: Precision, n: int) -> None:
    """Contrastive divergence of every kind, and denoising, in batches of `n`."""
    x = torch.rand(n, 6, dtype=weight_dtype(precision))
    for k, chains in ((1, 0), (3, 0), (1, 7), (2, 7)):
        for units in UNITS:
            rbm = RBM(6, 5, units=units, dtype=x.dtype)
            machine = ContrastiveDivergence(rbm, k=k, chains=chains, weight_cost=0.1, precision=precision)
            machine.descend(Batch(x.to(matmul_dtype(precision))), Rule(momentum=0.9).build(machine.weights))
            machine.gradient(Batch(x))
    for chains in (0, 7):
        rbm = RBM(6, 5, dtype=x.dtype)
        drawn = ContrastiveDivergence(rbm, chains=chains, sampled=True, track_reconstruction=False, precision=precision)
        drawn.gradient(Batch(x))
    for units in UNITS:
        autoencoder = DenoisingAutoencoder(RBM(6, 5, units=units, dtype=x.dtype), precision=precision)
        autoencoder.descend(Batch(x), Rule(momentum=0.9).build(autoencoder.weights))


def train_networks(precision: Precision, n: int) -> None:
    """Back-propagation with and without dropout, in batches of `n`."""
    dtype = weight_dtype(precision)
    batch = Batch(torch.rand(n, 6, dtype=dtype), torch.zeros(n, dtype=torch.int64))
    for dropout in (0.0, 0.5):
        network = mlp([6, 5, 4, 3], activation="sigmoid", dropout=dropout, dtype=dtype)
        trained = SigmoidBackPropagation(network, precision=precision)
        trained.descend(batch, Rule(momentum=0.9).build(trained.weights))
        trained.gradient(batch)


def compiled_later(precision: Precision) -> tuple[list[str], list[str]]:
    """Which kernels training compiles after `warm_up`, and which reading bytes does; for a process of its own."""
    torch.set_num_threads(1)
    warm_up(precision, augmented=True)
    ready = versions()
    for n in (1, 6):
        train_machines(precision, n)
        train_networks(precision, n)
    trained = versions()
    BYTES.take(torch.arange(3), matmul_dtype(precision))  # for contrastive divergence
    BYTES.take(torch.arange(3), weight_dtype(precision))  # for back-propagation
    changed = AugmentedExamples(BYTES, Augmentation.parse("shift=0.1,elastic=1"), (1, 2, 3), seed=0).in_epoch(1)
    for dtype in (matmul_dtype(precision), weight_dtype(precision)):
        changed.take(torch.arange(3), dtype)
    return more(trained, ready), more(versions(), trained)


def each_compiled_later() -> list[tuple[list[str], list[str]]]:
    """That of each precision, in a child each of this process, in which nothing is compiled yet."""
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as processes:
        return processes.map(compiled_later, PRECISIONS, chunksize=1)


@pytest.fixture(scope="module")
def later() -> dict[Precision, tuple[list[str], list[str]]]:
    """What `compiled_later` says of each precision; in this process, earlier tests have compiled all."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return dict(zip(PRECISIONS, process.submit(each_compiled_later).result(), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("precision", PRECISIONS)
def test_training_compiles_nothing_after_it(
    precision: Precision, later: dict[Precision, tuple[list[str], list[str]]]
) -> None:
    assert later[precision][0] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "precision",
    ["float32", "bf16-mixed", "float64"],
)
def test_reading_bytes_compiles_nothing_after_it(
    precision: Precision, later: dict[Precision, tuple[list[str], list[str]]]
) -> None:
    assert later[precision][1] == []


@pytest.mark.parametrize("precision", PRECISIONS)
def test_it_may_be_called_again(precision: Precision) -> None:
    warm_up(precision)
    ready = versions()
    warm_up(precision)
    assert versions() == ready
