"""Counting the parameters, FLOPs and activations of a training step."""

import torch
from torch import nn

from anabranch.data import Dataset, Examples
from anabranch.models import RBM, mlp
from anabranch.models.flat import flat_parameters
from anabranch.simulation.cluster import Load
from anabranch.simulation.loads import count_module_load, estimate_step_load
from anabranch.training.roofline import backprop_matmuls, contrastive_divergence_matmuls, denoising_matmuls, mlp_matmuls


def dataset(width: int) -> Dataset:
    examples = Examples(torch.rand(12, width), torch.arange(12) % 3)
    return Dataset("random", examples, examples, classes=3)


def test_contrastive_divergence_operation_counts_match_hand_calculation() -> None:
    """A 784-500 RBM makes three Gibbs passes and computes the statistics of both phases."""
    load = estimate_step_load(contrastive_divergence_matmuls(784, 500, k=1), "contrastive")
    assert load == Load("contrastive", 784 * 500 + 784 + 500, 5 * 2 * 784 * 500, 500 + 784 + 500)
    assert load.parameters == len(flat_parameters(RBM(784, 500)))
    assert (
        estimate_step_load(contrastive_divergence_matmuls(784, 500, k=3), "contrastive").activations
        == 3 * (500 + 784) + 500
    )


def test_denoising_step_has_the_same_operation_counts_as_contrastive_divergence() -> None:
    assert estimate_step_load(denoising_matmuls(784, 500), "contrastive") == estimate_step_load(
        contrastive_divergence_matmuls(784, 500, k=1), "contrastive"
    )


def test_backprop_operation_counts_match_hand_calculation() -> None:
    """An 8-4-3 MLP has two forward matmuls, one input gradient (none for the first layer) and two weight gradients."""
    load = estimate_step_load(mlp_matmuls([8, 4, 3]), "backprop")
    assert load == Load("backprop", 8 * 4 + 4 + 4 * 3 + 3, 2 * (8 * 4 + 4 * 3) * 2 + 2 * 4 * 3, 4 + 3 + 4)
    assert load.parameters == len(flat_parameters(mlp([8, 4, 3])))


def test_overlapping_convolution_windows_count_each_activation_once() -> None:
    """3x3 filters on 6x6 pixels: 2 maps of 4x4, then 4 maps of 2x2, then 3 outputs."""
    matmuls = backprop_matmuls(((9, 2), (18, 4), (16, 3)), (16, 4, 1))
    assert estimate_step_load(matmuls, "autograd").activations == (32 + 16 + 3) + (16 + 32)


def test_operation_counts_of_a_traced_module_match_the_analytic_estimate() -> None:
    counted, expected = (
        count_module_load(mlp([8, 4, 3], activation="relu"), dataset(8)),
        estimate_step_load(mlp_matmuls([8, 4, 3]), "autograd"),
    )
    assert (counted.kind, counted.parameters, counted.flop) == (expected.kind, expected.parameters, expected.flop)
    assert counted.activations == 2 * (4 + 4 + 3)  # outputs of linear, relu, linear, in both passes


def test_counting_the_operations_of_a_cnn_does_not_change_its_state() -> None:
    module = nn.Sequential(
        nn.Unflatten(1, (1, 6, 6)), nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.ReLU(), nn.Flatten(), nn.Linear(32, 3)
    )
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    load = count_module_load(module, dataset(36))
    forward = 2 * 16 * 9 * 2 + 2 * 32 * 3  # 4x4 positions, 9 weights, 2 channels, then the linear layer
    # Backward: both weight gradients, and the linear layer's input gradient. The convolution's input needs none.
    assert load.flop == 2 * forward + 2 * 32 * 3
    assert load.parameters == sum(p.numel() for p in module.parameters())
    assert all(torch.equal(before[name], tensor) for name, tensor in module.state_dict().items())
