"""Activation recomputation in pipeline stages gives bitwise identical results with less memory."""

import weakref
from collections.abc import Callable

import pytest
import torch
from networks import minibatch
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.models import mlp
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.plan import build_split_plan
from anabranch.objectives import Precision
from anabranch.objectives.split import SplitBackPropagation
from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.replica import ReplicaLayout, simulate_step_time

RankResults = list[tuple[float, Tensor, dict[str, Tensor]]]


class Halved(nn.Module):
    """Halve the input, in place if possible, and add noise in the backward pass."""

    def forward(self, x: Tensor) -> Tensor:
        if x.requires_grad:
            x.register_hook(lambda gradient: gradient + 0.01 * torch.rand_like(gradient))
            return x * 0.5
        return x.mul_(0.5)


def normalized_network() -> nn.Sequential:
    """Build a network with dropout and batch normalization in both pipeline stages."""
    torch.manual_seed(3)
    below = nn.Linear(20, 16), nn.BatchNorm1d(16), nn.Dropout(0.4), nn.Tanh(), nn.Linear(16, 14), Halved()
    return nn.Sequential(*below, nn.Linear(14, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Dropout(0.4), nn.Linear(12, 5))


def in_place_network() -> nn.Sequential:
    """Build a network whose first layer modifies its input in place."""
    torch.manual_seed(3)
    return nn.Sequential(Halved(), nn.Linear(20, 16), nn.Tanh(), nn.Linear(16, 5))


def trained(make: Callable[[], nn.Sequential], precision: Precision, *, recompute: bool) -> RankResults:
    """Return each rank's loss, gradient and buffers after three backward passes."""

    def program(comm: Communicator) -> tuple[float, Tensor, dict[str, Tensor]]:
        network = SplitNetwork(build_split_plan(make(), (20,), 2, "pipeline"), comm, 3, recompute)
        objective = SplitBackPropagation(network, precision=precision)
        losses = [objective.gradient(minibatch(20, 12))[0] for _ in range(2)]
        return sum(losses), objective.gradient(minibatch(20, 12))[1].clone(), objective.state()

    return SimulatedWorld(2).run(program)


@pytest.mark.parametrize(
    ("make", "precision"),
    # In float32, torch rejects the in-place network.
    [(normalized_network, "float32"), (normalized_network, "bf16-mixed"), (in_place_network, "bf16-mixed")],
)
def test_recomputation_gives_bitwise_identical_loss_gradients_and_buffers(
    make: Callable[[], nn.Sequential], precision: Precision
) -> None:
    kept, recomputed = trained(make, precision, recompute=False), trained(make, precision, recompute=True)
    for (loss, gradient, buffers), (other_loss, other_gradient, others) in zip(kept, recomputed, strict=True):
        assert other_loss == loss
        assert torch.equal(other_gradient, gradient)
        assert buffers.keys() == others.keys()
        assert all(torch.equal(others[name], buffer) for name, buffer in buffers.items())
    counted = [buffers[name] for _, _, buffers in kept for name in buffers if "num_batches" in name]
    assert counted == ([9, 9] if make is normalized_network else [])


def peak_saved_bytes(recompute: bool) -> int:
    """Return the peak bytes of activations that autograd saves on two ranks."""
    held, peak = 0, 0

    class SavedTensor:
        """A saved tensor. Only activations count, which have the 100 rows of a microbatch."""

        def __init__(self, tensor: Tensor) -> None:
            nonlocal held, peak
            self.tensor = tensor.detach()
            size = tensor.nbytes if tensor.shape[:1] == (100,) else 0
            held += size
            peak = max(peak, held)
            weakref.finalize(self, release, size)

    def release(size: int) -> None:
        nonlocal held
        held -= size

    def program(comm: Communicator) -> None:
        network = SplitNetwork(build_split_plan(mlp([20, *[64] * 9, 5]), (20,), 2, "pipeline"), comm, 8, recompute)
        SplitBackPropagation(network).gradient(minibatch(20, 800))

    with torch.autograd.graph.saved_tensors_hooks(SavedTensor, lambda kept: kept.tensor):
        SimulatedWorld(2).run(program)
    assert held == 0
    return peak


def test_recomputation_reduces_peak_activation_memory() -> None:
    """Each rank stores the activations of only one of the eight microbatches."""
    assert peak_saved_bytes(recompute=True) < peak_saved_bytes(recompute=False) / 4


@pytest.mark.slow
def test_activation_recomputation_makes_a_simulated_step_a_third_longer() -> None:
    """All microbatches but the last run the forward pass twice."""
    with torch.device("meta"):
        network = mlp([784, *[784] * 7, 10])
    kept, recomputed = (
        simulate_step_time(
            network, 784, 800, ReplicaLayout(2, "pipeline", 8, recompute), load_cluster("infiniband-hdr")
        )
        for recompute in (False, True)
    )
    assert recomputed.sent == kept.sent
    assert recomputed.seconds / kept.seconds == pytest.approx(4 / 3, rel=0.05)
