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


def count_signatures() -> dict[str, int]:
    """Return the number of compiled or cached signatures of each kernel."""
    exports: dict[str, Any] = {name: getattr(kernels, name) for name in kernels.__all__}
    return {name: len(kernel.machine.signatures) for name, kernel in exports.items() if hasattr(kernel, "machine")}


def newly_compiled(later: dict[str, int], earlier: dict[str, int]) -> list[str]:
    return [name for name in later if later[name] > earlier[name]]


def train_rbms(precision: Precision, n: int) -> None:
    """Run every variant of contrastive divergence and denoising with batch size `n`."""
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
    """Run backpropagation with and without dropout, with batch size `n`."""
    dtype = weight_dtype(precision)
    batch = Batch(torch.rand(n, 6, dtype=dtype), torch.zeros(n, dtype=torch.int64))
    for dropout in (0.0, 0.5):
        network = mlp([6, 5, 4, 3], activation="sigmoid", dropout=dropout, dtype=dtype)
        trained = SigmoidBackPropagation(network, precision=precision)
        trained.descend(batch, Rule(momentum=0.9).build(trained.weights))
        trained.gradient(batch)


def compiled_later(precision: Precision) -> tuple[list[str], list[str]]:
    """Return the kernels that training and that loading uint8 data compile after `warm_up`. Needs a fresh process."""
    torch.set_num_threads(1)
    warm_up(precision, augmented=True)
    ready = count_signatures()
    for n in (1, 6):
        train_rbms(precision, n)
        train_networks(precision, n)
    trained = count_signatures()
    BYTES.take(torch.arange(3), matmul_dtype(precision))  # for contrastive divergence
    BYTES.take(torch.arange(3), weight_dtype(precision))  # for back-propagation
    changed = AugmentedExamples(BYTES, Augmentation.parse("shift=0.1,elastic=1"), (1, 2, 3), seed=0).in_epoch(1)
    for dtype in (matmul_dtype(precision), weight_dtype(precision)):
        changed.take(torch.arange(3), dtype)
    return newly_compiled(trained, ready), newly_compiled(count_signatures(), trained)


def each_compiled_later() -> list[tuple[list[str], list[str]]]:
    """Run `compiled_later` for each precision in a forked child, in which nothing is compiled yet."""
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as processes:
        return processes.map(compiled_later, PRECISIONS, chunksize=1)


@pytest.fixture(scope="module")
def later() -> dict[Precision, tuple[list[str], list[str]]]:
    """The results of `compiled_later` by precision, from a new process, because earlier tests compile kernels here."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return dict(zip(PRECISIONS, process.submit(each_compiled_later).result(), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("precision", PRECISIONS)
def test_training_compiles_no_kernels_after_warm_up(
    precision: Precision, later: dict[Precision, tuple[list[str], list[str]]]
) -> None:
    assert later[precision][0] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "precision",
    ["float32", "bf16-mixed", "float64"],
)
def test_loading_uint8_data_compiles_no_kernels_after_warm_up(
    precision: Precision, later: dict[Precision, tuple[list[str], list[str]]]
) -> None:
    assert later[precision][1] == []


@pytest.mark.parametrize("precision", PRECISIONS)
def test_second_warm_up_compiles_no_kernels(precision: Precision) -> None:
    warm_up(precision)
    ready = count_signatures()
    warm_up(precision)
    assert count_signatures() == ready
