"""A network on several ranks computes what the whole one does, within rounding."""

import pytest
import torch
from networks import MODELS, made, minibatch
from torch import nn

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.comm.wrappers import Counting
from anabranch.errors import UsageError
from anabranch.models import mlp
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.plan import CUTS, Cut, build_split_plan
from anabranch.objectives import BackPropagation, Penalised
from anabranch.objectives.outputs import back_propagation
from anabranch.types import Batch


@pytest.mark.slow
@pytest.mark.parametrize("microbatches", [1, 3])
@pytest.mark.parametrize("cut", CUTS)
@pytest.mark.parametrize("ranks", [2, 3, 4])
@pytest.mark.parametrize("model", MODELS)
def test_loss_gradient_and_outputs_are_those_of_the_whole(model: str, ranks: int, cut: Cut, microbatches: int) -> None:
    whole, width = made(model)
    batch = minibatch(width)
    if cut == "layers" and ranks == 4 and model != "filters":
        with pytest.raises(UsageError, match="the network has 3 layers with weights for 4 ranks"):
            build_split_plan(whole, (width,), ranks, cut)
        return
    expected, gradient = BackPropagation(whole).gradient(batch)
    outputs = whole(batch.x)

    def program(comm: Communicator) -> torch.Tensor | None:
        network = SplitNetwork(build_split_plan(whole, (width,), ranks, cut), comm, microbatches)
        loss, own = back_propagation(network).gradient(batch)
        assert loss == pytest.approx(expected, abs=1e-6)
        torch.testing.assert_close(network(batch.x), outputs, atol=1e-6, rtol=1e-5)
        return network.pieces.gather_full(comm, own)

    found, *others = SimulatedWorld(ranks).run(program)
    assert others == [None] * (ranks - 1)
    assert found is not None
    torch.testing.assert_close(found, gradient, atol=1e-6, rtol=1e-5)


def test_the_penalty_is_that_of_all_weights() -> None:
    whole, width = made("filters")
    batch = minibatch(width)
    expected, _ = Penalised(BackPropagation(whole), whole, 3.0).gradient(batch)

    def program(comm: Communicator) -> float:
        network = SplitNetwork(build_split_plan(whole, (width,), 2), comm)
        return back_propagation(network, penalty=3.0).gradient(batch)[0]

    assert SimulatedWorld(2).run(program) == pytest.approx([expected] * 2, rel=1e-5)


@pytest.mark.parametrize("cut", ["units", "layers"])
def test_a_gradient_is_as_long_as_that_of_the_whole(cut: Cut) -> None:
    whole, batch = mlp([6, 8, 8, 5]), minibatch(6)
    one = BackPropagation(whole)
    expected = float(one.length(one.gradient(batch)[1]))

    def program(comm: Communicator) -> float:
        objective = back_propagation(SplitNetwork(build_split_plan(whole, (6,), 2, cut), comm))
        return float(objective.length(objective.gradient(batch)[1]))

    assert SimulatedWorld(2).run(program) == pytest.approx([expected] * 2, rel=1e-5)


def test_a_value_crosses_the_cut_once_for_each_rank_that_wants_it() -> None:
    """Of 784-8-8-10 on two ranks: each layer's own half of 8 units up, and its half of the sums down again."""
    whole, examples = mlp([784, 8, 8, 10]), 6

    def program(comm: Communicator) -> int:
        counting = Counting(comm)
        objective = back_propagation(SplitNetwork(build_split_plan(whole, (784,), 2), counting))
        objective.gradient(minibatch(784, examples))
        return counting.nbytes["isend"]

    hidden, outputs = 2 * 2 * 4, 5  # of two layers, up and down, half of 8 units; half of 10 outputs, up
    assert SimulatedWorld(2).run(program) == [4 * examples * (hidden + outputs)] * 2


class Doubled(nn.Module):
    """A layer of a user's own, whose units see one unit each."""

    cut_axis = 1

    def __init__(self, units: int) -> None:
        super().__init__()
        self.gain, self.bias = nn.Parameter(torch.linspace(1, 2, units)), nn.Parameter(torch.tensor(0.5))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return 2 * self.gain * x + self.bias

    def needs(self, start: int, stop: int) -> tuple[int, int]:
        return start, stop

    def pieces(self, start: int, stop: int) -> dict[str, tuple[int, int, int]]:
        return {"gain": (0, start, stop)}

    def part(self, start: int, stop: int) -> nn.Module:
        return Doubled(stop - start)


def test_a_layer_of_a_user_s_own() -> None:
    whole = nn.Sequential(nn.Linear(6, 8), Doubled(8), nn.Tanh(), nn.Linear(8, 5))
    batch = minibatch(6)
    _, gradient = BackPropagation(whole).gradient(batch)

    def program(comm: Communicator) -> torch.Tensor | None:
        network = SplitNetwork(build_split_plan(whole, (6,), 2), comm)
        assert len(network.stages) == 2  # the layer has what it wants
        return network.pieces.gather_full(comm, back_propagation(network).gradient(batch)[1])

    found = SimulatedWorld(2).run(program)[0]
    assert found is not None
    torch.testing.assert_close(found, gradient, atol=1e-6, rtol=1e-5)


def sum_of_parts(whole: nn.Module, batch: Batch, ranks: int, cut: Cut) -> torch.Tensor | None:
    """The gradient of all weights, from those of the parts."""

    def program(comm: Communicator) -> torch.Tensor | None:
        network = SplitNetwork(build_split_plan(whole, batch.x.shape[1:], ranks, cut), comm)
        return network.pieces.gather_full(comm, back_propagation(network).gradient(batch)[1])

    return SimulatedWorld(ranks).run(program)[0]


def one_for_all() -> nn.Sequential:
    """The same object behind each layer."""
    unit = nn.Tanh()
    return nn.Sequential(nn.Linear(6, 8), unit, nn.Linear(8, 7), unit, nn.Linear(7, 5), unit)


USUAL = {
    "an activation that stands everywhere": (one_for_all, (6,)),
    "no layer behind the last reshaping": (
        lambda: (
            nn.Sequential(nn.Conv2d(2, 4, 3), nn.Flatten(), nn.Tanh(), nn.Unflatten(1, (4, 6, 4)), nn.MaxPool2d(2))
            .append(nn.Conv2d(4, 5, (3, 2)))
            .append(nn.Flatten())
        ),
        (2, 8, 6),
    ),
    "units behind words": (
        lambda: nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 3), nn.Flatten(), nn.Linear(12, 5)),
        (4, 6),
    ),
    "windows with gaps and edges": (
        lambda: nn.Sequential(nn.Conv2d(2, 4, 3, padding=(1, 2)), nn.MaxPool2d(2, 1, dilation=2), nn.Flatten()).append(
            nn.Linear(4 * 6 * 6, 5)
        ),
        (2, 8, 6),
    ),
    "more edge than window": (
        lambda: nn.Sequential(nn.Conv2d(2, 4, 1, padding=2), nn.MaxPool2d(3, 2, 1), nn.Flatten(), nn.Linear(120, 5)),
        (2, 8, 6),
    ),
}


@pytest.mark.parametrize("cut", CUTS)
@pytest.mark.parametrize("name", USUAL)
def test_what_others_write_is_cut_right(name: str, cut: Cut) -> None:
    torch.manual_seed(0)
    make, shape = USUAL[name]
    whole = make()
    batch = Batch(torch.rand(10, *shape), torch.arange(10) % 5)
    _, expected = BackPropagation(whole).gradient(batch)
    found = sum_of_parts(whole, batch, 2, cut)
    assert found is not None
    torch.testing.assert_close(found, expected, atol=1e-6, rtol=1e-5)


def test_layers_that_are_not_trained_are_no_part_of_their_own() -> None:
    torch.manual_seed(0)
    whole = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 7), nn.Tanh(), nn.Linear(7, 5))
    whole[0].requires_grad_(False)
    batch = minibatch(6)
    found = sum_of_parts(whole, batch, 2, "layers")
    assert found is not None
    torch.testing.assert_close(found, BackPropagation(whole).gradient(batch)[1], atol=1e-6, rtol=1e-5)
    with pytest.raises(UsageError, match="has 2 layers with trained weights for 3 ranks: use --split 2 or less"):
        build_split_plan(whole, (6,), 3, "layers")


def test_more_ranks_than_there_is_to_do() -> None:
    with pytest.raises(
        UsageError, match="too few units for 9 ranks, of which 1 would have nothing to train: use --split 8"
    ):
        build_split_plan(mlp([6, 8, 5]), (6,), 9)


def twice(layer: nn.Module) -> nn.Sequential:
    return nn.Sequential(layer, nn.Tanh(), layer, nn.Linear(6, 5))


@pytest.mark.parametrize(
    ("network", "cut", "sentence"),
    [
        (nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 5)), "units", "layer 1, BatchNorm1d, cannot"),
        (nn.Sequential(nn.ReLU()), "units", "no layers with weights"),
        (nn.Bilinear(6, 6, 5), "units", "Bilinear is no sequence of layers"),
        (twice(nn.Linear(6, 6)), "units", "layer 2, Linear, has the weights of layer 0"),
        (twice(nn.Linear(6, 6)), "layers", "layer 2, Linear, has the weights of layer 0"),
        (nn.Sequential(nn.Linear(6, 8), nn.LSTM(8, 5)), "layers", r"LSTM, given \[1, 8\] zeros, makes tuple"),
        (nn.Sequential(nn.Linear(6, 8), nn.Flatten(0), nn.Linear(8, 5)), "layers", r"Flatten, .* makes \[8\]"),
    ],
)
def test_what_cannot_be_cut_is_named(network: nn.Module, cut: Cut, sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        build_split_plan(network, (6,), 2, cut)


def test_hooks_see_whole_layers() -> None:
    network = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 5))
    network[1].register_forward_hook(lambda *_: None)
    assert build_split_plan(network, (6,), 2, "layers").stages
    with pytest.raises(UsageError, match=r"layer 1, Tanh, has hooks, .* use --cut layers"):
        build_split_plan(network, (6,), 2)
    network[2].weight.register_hook(lambda gradient: gradient / 2)
    with pytest.raises(UsageError, match=r"weights of layer 2, Linear, have hooks, .* use --split 1"):
        build_split_plan(network, (6,), 2, "layers")


def test_running_statistics_are_of_all_examples_or_of_none() -> None:
    network = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(64, 5))
    with pytest.raises(UsageError, match="layer 1, BatchNorm2d, needs all examples at once: use --cut layers"):
        build_split_plan(network, (1, 6, 6), 2, "examples")
