"""Fast CPU backpropagation (Rumelhart, Hinton & Williams 1986) through fully connected layers.

With activations o⁰ = x and oˡ = σ(Wˡ oˡ⁻¹ + bˡ), softmax outputs p and the cross-entropy loss,

    δᴸ = (p - target) / n        δˡ = (δˡ⁺¹ Wˡ⁺¹) ∘ σ'        ∂/∂Wˡ = δˡᵀ oˡ⁻¹        ∂/∂bˡ = Σ δˡ

Autograd derives the same gradients in `BackPropagation`, which this module is tested against. Here the training loop
allocates no memory, all work between the matmuls runs in fused kernels, and the SGD update is part of the backward
pass.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.kernels import Memory, Noise, sigmoid_backward, sigmoid_forward, softmax_delta
from anabranch.kernels.feedforward import relu_backward, relu_forward, tanh_backward, tanh_forward
from anabranch.models.flat import FlatParameters
from anabranch.models.modes import has_hooks
from anabranch.objectives.base import FlatObjective, GradientReadyCallback, Precision, check_width
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.layer import Layer
from anabranch.optim import FlatOptimizer
from anabranch.types import Batch

_KERNELS: dict[type[nn.Module], tuple[Callable[..., None], Callable[..., None]]] = {
    nn.Sigmoid: (sigmoid_forward, sigmoid_backward),
    nn.ReLU: (relu_forward, relu_backward),
    nn.Tanh: (tanh_forward, tanh_backward),
}
"""Forward and backward kernel of each activation function."""


class FusedBackPropagation(FlatObjective[Noise]):
    """Cross-entropy objective that trains an MLP with fused CPU kernels instead of autograd.

    The MLP may have sigmoid, ReLU or tanh activations, and dropout. Dropout is applied even if the network is in
    evaluation mode.

    Args:
        network: MLP such as `models.mlp` builds. `find_fused_activation` checks whether a network is supported.
        precision: "bf16-mixed" runs matmuls in bfloat16 and keeps weights, biases, sums and updates in float32.
        seed: Seed of the dropout noise until the first `start_epoch`.

    Raises:
        UsageError: The network is not supported.
    """

    def __init__(self, network: nn.Module, *, precision: Precision = "float32", seed: int = 0) -> None:
        if (units := find_fused_activation(network)) is None:
            raise UsageError(
                "FusedBackPropagation supports only a plain sequence of linear layers and activations. "
                "Use BackPropagation for this network."
            )
        super().__init__(network, Noise(seed))
        self._activate, self._delta = _KERNELS[units]
        self._flattens = isinstance(next(network.children()), nn.Flatten)
        linear = [module for module in network.modules() if isinstance(module, nn.Linear)]
        self._sizes = [module.weight.numel() + module.out_features for module in linear]
        self._flat, self._precision = FlatParameters(list(network.parameters())), precision
        self._layers = self._make_layers()
        dropout = next((module.p for module in network.modules() if isinstance(module, nn.Dropout)), 0.0)
        self._keep = self._layers[0].number(1 - dropout)
        self._spaces: dict[int, _Workspace] = {}
        self._velocity: Tensor | None = None
        self._velocities: tuple[Tensor, ...] = ()

    def writes_weights(self) -> bool:
        """Return False, because computing a gradient only reads the weights."""
        return False

    def use_buffers(self, weights: Tensor, gradient: Tensor) -> None:
        """Move the network to `weights` [P], which hold the same values, and write gradients to `gradient` [P]."""
        self._flat.move_to(weights)
        self._weights, self._gradient = weights, gradient
        self._layers = self._make_layers()

    def _make_layers(self) -> list[Layer]:
        weights, gradients = self._split_by_layer(self._weights), self._split_by_layer(self._gradient)
        parts = zip(weights, gradients, self._shapes[::2], strict=True)
        return [Layer(w, g, shape, self._precision) for w, g, shape in parts]

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean cross-entropy over the batch and its flat gradient of shape [P].

        Raises:
            UsageError: The batch has no labels, or has the wrong number of features.
        """
        return self.gradient_in_parts(batch, _ignore_ready)

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        """Return the loss and gradient, calling `ready` for each layer's gradient slice, last layer first."""
        loss, space = self._forward(batch)
        end = len(self._gradient)
        for index in reversed(range(len(self._layers))):
            self._backward_through(space, index)
            self._layers[index].differentiate(space.deltas_t[index], space.activations[index].tensor)
            ready(self._gradient, end - self._sizes[index], end)
            end -= self._sizes[index]
        return loss, self._gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss, the gradient, and the output gradients and inputs of each layer."""
        loss, gradient = self.gradient(batch)
        space = self._spaces[len(batch)]
        starts = accumulate([0, *self._sizes[:-1]])
        layers = zip(starts, space.deltas, space.activations[:-1], strict=True)
        return loss, gradient, [SufficientFactors(start, d.tensor, o.tensor) for start, d, o in layers]

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        """Take one optimizer step and return the loss. SGD updates are applied layer by layer in the backward pass."""
        sgd = optimizer.momentum
        if sgd is None:
            return super().descend(batch, optimizer)
        if self._velocity is not sgd.velocity:
            self._velocity, self._velocities = sgd.velocity, self._split_by_layer(sgd.velocity)
        loss, space = self._forward(batch, again=again)
        for index in reversed(range(len(self._layers))):
            self._backward_through(space, index)  # This must read the layer's weights before they are updated.
            inputs = space.activations[index].tensor
            self._layers[index].descend(space.deltas_t[index], inputs, sgd, self._velocities[index])
        return loss

    def _forward(self, batch: Batch, *, again: bool = False) -> tuple[float, "_Workspace"]:
        """Run the forward pass, and return the loss and the workspace that holds the activations.

        The logits in the workspace are overwritten with their gradients.
        """
        if batch.y is None:
            raise UsageError(
                "Backpropagation needs labels, but the data has none. Provide labeled data. Unlabeled data can only "
                "be used to pretrain a DBN."
            )
        labels, batch = batch.y.numpy(), Batch(batch.x.flatten(1)) if self._flattens else batch
        n, top = len(batch), self._layers[-1]
        space = self._spaces.get(n) or self._new_workspace(n)
        check_width(batch, self._layers[0].w.shape[1])
        space.activations[0].tensor.copy_(batch.x)
        for layer, below, above in zip(self._layers, space.activations[:-1], space.activations[1:], strict=True):
            layer.refresh(unchanged=again)
            layer.up(below.tensor, above.tensor)
            if layer is not top:
                self._activate(above.array, layer.weights.biases, self._noise.state, self._keep)
        outputs = space.activations[-1].array
        return softmax_delta(outputs, top.weights.biases, labels, top.gradient.biases), space

    def _backward_through(self, space: "_Workspace", index: int) -> None:
        """Backpropagate through layer `index` to get the previous layer's output and bias gradients.

        This does nothing for the first layer.
        """
        if index:
            below, bias = space.deltas[index - 1], self._layers[index - 1].gradient.biases
            self._layers[index].down(space.deltas[index].tensor, below.tensor)
            self._delta(below.array, space.activations[index].array, self._keep, bias)

    def _split_by_layer(self, flat: Tensor) -> tuple[Tensor, ...]:
        """Split a flat tensor of shape [P] into one view per layer."""
        return torch.split(flat, self._sizes)

    def _new_workspace(self, n: int) -> "_Workspace":
        widths = [self._layers[0].w.shape[1], *(layer.w.shape[0] for layer in self._layers)]
        self._spaces[n] = _Workspace(n, widths, self._layers[0].w.dtype)
        return self._spaces[n]


class SigmoidBackPropagation(FusedBackPropagation):
    """Cross-entropy objective that trains an MLP with sigmoid activations, using fused CPU kernels.

    Args:
        network: Sigmoid MLP on the CPU, such as `models.mlp` or `DBN.classifier` builds.
        precision: "bf16-mixed" runs matmuls in bfloat16 and keeps weights, biases, sums and updates in float32.
        seed: Seed of the dropout noise until the first `start_epoch`.
    """

    def __init__(self, network: nn.Module, *, precision: Precision = "float32", seed: int = 0) -> None:
        if not is_sigmoid_mlp(network):
            raise UsageError(
                "SigmoidBackPropagation supports only a sequence of linear layers and sigmoids on the CPU. "
                "Use BackPropagation for this network."
            )
        super().__init__(network, precision=precision, seed=seed)


def _ignore_ready(_gradient: Tensor, _start: int, _stop: int) -> None:
    """No-op callback for callers that do not need each layer's gradient as soon as it is computed."""


class _Workspace:
    """Preallocated activations (including the input) and output gradients δ of all layers, for `n` examples."""

    def __init__(self, n: int, widths: list[int], dtype: torch.dtype) -> None:
        self.activations = [Memory(torch.zeros(n, width, dtype=dtype)) for width in widths]
        self.deltas = [Memory(torch.zeros(n, width, dtype=dtype)) for width in widths[1:-1]] + self.activations[-1:]
        self.deltas_t = [delta.tensor.t() for delta in self.deltas]


def is_sigmoid_mlp(network: nn.Module) -> bool:
    """Return whether `SigmoidBackPropagation` can train `network`."""
    return (
        find_fused_activation(network) is nn.Sigmoid
        and isinstance(next(network.children()), nn.Linear)
        and is_on_cpu(network)
    )


def is_on_cpu(network: nn.Module) -> bool:
    """Return whether all parameters of `network` are on the CPU."""
    return all(p.is_cpu for p in network.parameters())


def find_fused_activation(network: nn.Module) -> type[nn.Module] | None:
    """Return the activation class of the MLP `network`, or None if `FusedBackPropagation` cannot train it.

    The network must be an `nn.Sequential` of the form `[Flatten] Linear (activation [Dropout] Linear)*`, with a single
    dropout probability below 1. Each linear layer needs a bias and untied parameters. Nothing may be frozen or have
    hooks, which the kernels would not call. Tanh cannot be combined with dropout, because an output of 0 does not show
    whether the unit was dropped.
    """
    if type(network) is not nn.Sequential or not len(network):
        return None
    flattens = type(first := network[0]) is nn.Flatten and (first.start_dim, first.end_dim) == (1, -1)
    kinds = [type(module) for module in network][flattens:]
    activation = next((kind for kind in kinds if kind in _KERNELS), nn.Sigmoid)
    dropouts = {module.p for module in network if isinstance(module, nn.Dropout)}
    between = [activation, nn.Dropout] if dropouts and activation is not nn.Tanh else [activation]
    expected = [nn.Linear, *[*between, nn.Linear] * ((len(kinds) - 1) // (len(between) + 1))]
    biased = all(module.bias is not None for module in network if isinstance(module, nn.Linear))
    trained = all(p.requires_grad for p in network.parameters())
    untied = len(list(network.parameters())) == 2 * kinds.count(nn.Linear)  # `parameters` lists tied parameters once.
    plain = untied and biased and trained and not any(map(has_hooks, network.modules()))
    return activation if kinds == expected and len(dropouts) <= 1 and dropouts != {1.0} and plain else None
