"""Stages that are computed again on the way back: the same bits, and less that is kept."""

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

Found = list[tuple[float, Tensor, dict[str, Tensor]]]


class Halved(nn.Module):
    """Writes into what it is given, and has noise on the way back."""

    def forward(self, x: Tensor) -> Tensor:
        if x.requires_grad:
            x.register_hook(lambda gradient: gradient + 0.01 * torch.rand_like(gradient))
            return x * 0.5
        return x.mul_(0.5)


def normalised() -> nn.Sequential:
    """Noise and running statistics on each of two ranks."""
    torch.manual_seed(3)
    below = nn.Linear(20, 16), nn.BatchNorm1d(16), nn.Dropout(0.4), nn.Tanh(), nn.Linear(16, 14), Halved()
    return nn.Sequential(*below, nn.Linear(14, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Dropout(0.4), nn.Linear(12, 5))


def writing() -> nn.Sequential:
    """The first layer changes the examples."""
    torch.manual_seed(3)
    return nn.Sequential(Halved(), nn.Linear(20, 16), nn.Tanh(), nn.Linear(16, 5))


def trained(make: Callable[[], nn.Sequential], precision: Precision, *, recompute: bool) -> Found:
    """What each rank has after two gradients."""

    def program(comm: Communicator) -> tuple[float, Tensor, dict[str, Tensor]]:
        network = SplitNetwork(build_split_plan(make(), (20,), 2, "layers"), comm, 3, recompute)
        objective = SplitBackPropagation(network, precision=precision)
        losses = [objective.gradient(minibatch(20, 12))[0] for _ in range(2)]
        return sum(losses), objective.gradient(minibatch(20, 12))[1].clone(), objective.state()

    return SimulatedWorld(2).run(program)


@pytest.mark.parametrize(
    ("make", "precision"),
    [(normalised, "float32"), (normalised, "bf16-mixed"), (writing, "bf16-mixed")],  # in float32 torch refuses the last
)
def test_the_bits_are_those_of_what_was_kept(make: Callable[[], nn.Sequential], precision: Precision) -> None:
    kept, again = trained(make, precision, recompute=False), trained(make, precision, recompute=True)
    for (loss, gradient, buffers), (other_loss, other_gradient, others) in zip(kept, again, strict=True):
        assert other_loss == loss
        assert torch.equal(other_gradient, gradient)
        assert buffers.keys() == others.keys()
        assert all(torch.equal(others[name], buffer) for name, buffer in buffers.items())
    counted = [buffers[name] for _, _, buffers in kept for name in buffers if "num_batches" in name]
    assert counted == ([9, 9] if make is normalised else [])


def most_kept(recompute: bool) -> int:
    """Bytes that torch keeps at once on two ranks, for their ways back."""
    held, most = 0, 0

    class Held:
        """One of these tensors; what is not of the 100 examples of a microbatch is weights."""

        def __init__(self, tensor: Tensor) -> None:
            nonlocal held, most
            self.tensor = tensor.detach()
            size = tensor.nbytes if tensor.shape[:1] == (100,) else 0
            held += size
            most = max(most, held)
            weakref.finalize(self, release, size)

    def release(size: int) -> None:
        nonlocal held
        held -= size

    def program(comm: Communicator) -> None:
        network = SplitNetwork(build_split_plan(mlp([20, *[64] * 9, 5]), (20,), 2, "layers"), comm, 8, recompute)
        SplitBackPropagation(network).gradient(minibatch(20, 800))

    with torch.autograd.graph.saved_tensors_hooks(Held, lambda kept: kept.tensor):
        SimulatedWorld(2).run(program)
    assert held == 0
    return most


def test_less_is_kept() -> None:
    """Of eight microbatches those inside one alone, on each rank."""
    assert most_kept(recompute=True) < most_kept(recompute=False) / 4


def test_what_is_computed_again_takes_its_time() -> None:
    """All but the last microbatch go up twice: a third more products, and no message more."""
    with torch.device("meta"):
        network = mlp([784, *[784] * 7, 10])
    kept, again = (
        simulate_step_time(network, 784, 800, ReplicaLayout(2, "layers", 8, recompute), load_cluster("infiniband-hdr"))
        for recompute in (False, True)
    )
    assert again.sent == kept.sent
    assert again.seconds / kept.seconds == pytest.approx(4 / 3, rel=0.05)
