"""A network partitioned over several ranks matches the unpartitioned network, up to rounding."""

import pytest
import torch
from networks import MODELS, build_network, minibatch
from torch import nn

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.comm.wrappers import Counting
from anabranch.errors import UsageError
from anabranch.models import mlp
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.plan import PARALLELISMS, Parallelism, build_split_plan
from anabranch.objectives import BackPropagation, Penalised
from anabranch.objectives.outputs import back_propagation
from anabranch.types import Batch


@pytest.mark.sampled(for_each="parallelism")
@pytest.mark.slow
@pytest.mark.parametrize("microbatches", [1, 3])
@pytest.mark.parametrize("parallelism", PARALLELISMS)
@pytest.mark.parametrize("ranks", [2, 3, 4])
@pytest.mark.parametrize("model", MODELS)
def test_loss_gradient_and_outputs_match_the_unpartitioned_network(
    model: str, ranks: int, parallelism: Parallelism, microbatches: int
) -> None:
    full_model, width = build_network(model)
    batch = minibatch(width)
    if parallelism == "pipeline" and ranks == 4 and model != "conv":
        with pytest.raises(UsageError, match="4 ranks needs a layer with weights, but the network has only 3"):
            build_split_plan(full_model, (width,), ranks, parallelism)
        return
    expected, gradient = BackPropagation(full_model).gradient(batch)
    outputs = full_model(batch.x)

    def program(comm: Communicator) -> torch.Tensor | None:
        network = SplitNetwork(build_split_plan(full_model, (width,), ranks, parallelism), comm, microbatches)
        loss, local_gradient = back_propagation(network).gradient(batch)
        assert loss == pytest.approx(expected, abs=1e-6)
        torch.testing.assert_close(network(batch.x), outputs, atol=1e-6, rtol=1e-5)
        return network.pieces.gather_full(comm, local_gradient)

    actual, *others = SimulatedWorld(ranks).run(program)
    assert others == [None] * (ranks - 1)
    assert actual is not None
    torch.testing.assert_close(actual, gradient, atol=1e-6, rtol=1e-5)


def test_l2_penalty_includes_the_weights_of_all_shards() -> None:
    full_model, width = build_network("conv")
    batch = minibatch(width)
    expected, _ = Penalised(BackPropagation(full_model), full_model, 3.0).gradient(batch)

    def program(comm: Communicator) -> float:
        network = SplitNetwork(build_split_plan(full_model, (width,), 2), comm)
        return back_propagation(network, penalty=3.0).gradient(batch)[0]

    assert SimulatedWorld(2).run(program) == pytest.approx([expected] * 2, rel=1e-5)


@pytest.mark.parametrize("parallelism", ["tensor", "pipeline"])
def test_gradient_norm_matches_the_unpartitioned_network(parallelism: Parallelism) -> None:
    full_model, batch = mlp([6, 8, 8, 5]), minibatch(6)
    one = BackPropagation(full_model)
    expected = float(one.length(one.gradient(batch)[1]))

    def program(comm: Communicator) -> float:
        objective = back_propagation(SplitNetwork(build_split_plan(full_model, (6,), 2, parallelism), comm))
        return float(objective.length(objective.gradient(batch)[1]))

    assert SimulatedWorld(2).run(program) == pytest.approx([expected] * 2, rel=1e-5)


def test_tensor_parallelism_sends_no_activation_twice_to_the_same_rank() -> None:
    """In 784-8-8-10 on two ranks, each rank sends half of a layer's activations and half of their gradients."""
    full_model, examples = mlp([784, 8, 8, 10]), 6

    def program(comm: Communicator) -> int:
        counting = Counting(comm)
        objective = back_propagation(SplitNetwork(build_split_plan(full_model, (784,), 2), counting))
        objective.gradient(minibatch(784, examples))
        return counting.nbytes["isend"]

    hidden, outputs = 2 * 2 * 4, 5  # 2 layers x 2 passes x half of 8 units; half of 10 outputs, forward only
    assert SimulatedWorld(2).run(program) == [4 * examples * (hidden + outputs)] * 2


class Doubled(nn.Module):
    """A user-defined elementwise layer that implements the `Divisible` protocol."""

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


def test_user_defined_shardable_layer_gets_the_correct_gradient() -> None:
    full_model = nn.Sequential(nn.Linear(6, 8), Doubled(8), nn.Tanh(), nn.Linear(8, 5))
    batch = minibatch(6)
    _, gradient = BackPropagation(full_model).gradient(batch)

    def program(comm: Communicator) -> torch.Tensor | None:
        network = SplitNetwork(build_split_plan(full_model, (6,), 2), comm)
        assert len(network.stages) == 2  # the custom layer needs no exchange of its own
        return network.pieces.gather_full(comm, back_propagation(network).gradient(batch)[1])

    actual = SimulatedWorld(2).run(program)[0]
    assert actual is not None
    torch.testing.assert_close(actual, gradient, atol=1e-6, rtol=1e-5)


def partitioned_gradient(
    full_model: nn.Module, batch: Batch, ranks: int, parallelism: Parallelism
) -> torch.Tensor | None:
    """Return the full gradient, gathered from the shards."""

    def program(comm: Communicator) -> torch.Tensor | None:
        network = SplitNetwork(build_split_plan(full_model, batch.x.shape[1:], ranks, parallelism), comm)
        return network.pieces.gather_full(comm, back_propagation(network).gradient(batch)[1])

    return SimulatedWorld(ranks).run(program)[0]


def reused_activation_network() -> nn.Sequential:
    """Build a network that reuses one activation module after every layer."""
    unit = nn.Tanh()
    return nn.Sequential(nn.Linear(6, 8), unit, nn.Linear(8, 7), unit, nn.Linear(7, 5), unit)


ARCHITECTURES = {
    "reused activation module": (reused_activation_network, (6,)),
    "ends with flatten": (
        lambda: (
            nn.Sequential(nn.Conv2d(2, 4, 3), nn.Flatten(), nn.Tanh(), nn.Unflatten(1, (4, 6, 4)), nn.MaxPool2d(2))
            .append(nn.Conv2d(4, 5, (3, 2)))
            .append(nn.Flatten())
        ),
        (2, 8, 6),
    ),
    "linear layers on sequences": (
        lambda: nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 3), nn.Flatten(), nn.Linear(12, 5)),
        (4, 6),
    ),
    "dilation and padding": (
        lambda: nn.Sequential(nn.Conv2d(2, 4, 3, padding=(1, 2)), nn.MaxPool2d(2, 1, dilation=2), nn.Flatten()).append(
            nn.Linear(4 * 6 * 6, 5)
        ),
        (2, 8, 6),
    ),
    "padding larger than kernel": (
        lambda: nn.Sequential(nn.Conv2d(2, 4, 1, padding=2), nn.MaxPool2d(3, 2, 1), nn.Flatten(), nn.Linear(120, 5)),
        (2, 8, 6),
    ),
}


@pytest.mark.parametrize("parallelism", PARALLELISMS)
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_common_torch_architectures_are_partitioned_with_correct_gradients(name: str, parallelism: Parallelism) -> None:
    torch.manual_seed(0)
    make, shape = ARCHITECTURES[name]
    full_model = make()
    batch = Batch(torch.rand(10, *shape), torch.arange(10) % 5)
    _, expected = BackPropagation(full_model).gradient(batch)
    actual = partitioned_gradient(full_model, batch, 2, parallelism)
    assert actual is not None
    torch.testing.assert_close(actual, expected, atol=1e-6, rtol=1e-5)


def test_frozen_layers_do_not_count_as_pipeline_stages() -> None:
    torch.manual_seed(0)
    full_model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 7), nn.Tanh(), nn.Linear(7, 5))
    full_model[0].requires_grad_(False)
    batch = minibatch(6)
    actual = partitioned_gradient(full_model, batch, 2, "pipeline")
    assert actual is not None
    torch.testing.assert_close(actual, BackPropagation(full_model).gradient(batch)[1], atol=1e-6, rtol=1e-5)
    with pytest.raises(UsageError, match=r"3 ranks needs a layer with train.* only 2\..*--model-parallel 2 or less"):
        build_split_plan(full_model, (6,), 3, "pipeline")


def test_sharding_a_layer_over_more_ranks_than_it_has_units_raises_usage_error() -> None:
    with pytest.raises(UsageError, match=r"too few units for 9 ranks, so 1 of them.*--model-parallel 8"):
        build_split_plan(mlp([6, 8, 5]), (6,), 9)


def twice(layer: nn.Module) -> nn.Sequential:
    return nn.Sequential(layer, nn.Tanh(), layer, nn.Linear(6, 5))


@pytest.mark.parametrize(
    ("network", "parallelism", "message"),
    [
        (
            nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 5)),
            "tensor",
            r"Layer 1 \(BatchNorm1d\) cannot be sharded",
        ),
        (nn.Sequential(nn.ReLU()), "tensor", "no trainable parameters"),
        (nn.Bilinear(6, 6, 5), "tensor", "Bilinear, because it is not a plain sequence of layers"),
        (twice(nn.Linear(6, 6)), "tensor", r"Layer 2 \(Linear\) shares weights with layer 0"),
        (twice(nn.Linear(6, 6)), "pipeline", r"Layer 2 \(Linear\) shares weights with layer 0"),
        (nn.Sequential(nn.Linear(6, 8), nn.LSTM(8, 5)), "pipeline", r"LSTM.*zeros of shape \[1, 8\], returned tuple"),
        (nn.Sequential(nn.Linear(6, 8), nn.Flatten(0), nn.Linear(8, 5)), "pipeline", r"Flatten.* returned \[8\]"),
    ],
)
def test_unpartitionable_network_raises_usage_error_with_the_cause(
    network: nn.Module, parallelism: Parallelism, message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        build_split_plan(network, (6,), 2, parallelism)


def test_partitioning_a_network_with_unsupported_hooks_raises_usage_error() -> None:
    network = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 5))
    network[1].register_forward_hook(lambda *_: None)
    assert build_split_plan(network, (6,), 2, "pipeline").stages
    with pytest.raises(UsageError, match=r"Layer 1 \(Tanh\) has hooks.*--parallelism pipeline"):
        build_split_plan(network, (6,), 2)
    network[2].weight.register_hook(lambda gradient: gradient / 2)
    with pytest.raises(UsageError, match=r"weights of layer 2 \(Linear\) have hooks.*--model-parallel 1"):
        build_split_plan(network, (6,), 2, "pipeline")


def test_hybrid_parallelism_rejects_batch_norm() -> None:
    network = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(64, 5))
    with pytest.raises(UsageError, match=r"Layer 1 \(BatchNorm2d\) needs the whole batch.*--parallelism pipeline"):
        build_split_plan(network, (1, 6, 6), 2, "hybrid")
