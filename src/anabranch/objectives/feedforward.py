"""Back-propagation (Rumelhart, Hinton & Williams 1986) through dense layers, at the speed of its matrix products.

With activities o⁰ = x and oˡ = σ(Wˡ oˡ⁻¹ + bˡ), softmax outputs p and cross-entropy loss,

    δᴸ = (p - target) / n        δˡ = (δˡ⁺¹ Wˡ⁺¹) ∘ σ'        ∂/∂Wˡ = δˡᵀ oˡ⁻¹        ∂/∂bˡ = Σ δˡ

which is what torch derives for the same network by itself (`BackPropagation`, the plain version that this is tested
against). Here nothing is allocated in the loop, what stands between the products is a fused kernel, and under SGD the
update is part of the step.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.kernels import Memory, Noise, activate, delta, softmax_delta
from anabranch.kernels.feedforward import rectified_delta, rectify, squash, squashed_delta
from anabranch.models.modes import hooked
from anabranch.objectives.base import FlatObjective, Precision, Ready, check_width
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.layer import Layer
from anabranch.optim import FlatOptimizer
from anabranch.types import Batch

_PASSES: dict[type[nn.Module], tuple[Callable[..., None], Callable[..., None]]] = {
    nn.Sigmoid: (activate, delta),
    nn.ReLU: (rectify, rectified_delta),
    nn.Tanh: (squash, squashed_delta),
}
"""Forward and back."""


class FusedBackPropagation(FlatObjective[Noise]):
    """Cross-entropy of a stack of linear layers with logistic, rectified or tanh units, and perhaps dropout, between.

    Dropout is always at work, whether the network is in training mode or not.

    Args:
        network: as `models.mlp` makes them; `units_of` says whether it is one.
        precision: bf16-mixed multiplies matrices in bfloat16; weights, biases, sums and updates stay in float32.
        seed: of the dropout until the first `start_epoch`.

    Raises:
        UsageError: the network is of another kind.
    """

    def __init__(self, network: nn.Module, *, precision: Precision = "float32", seed: int = 0) -> None:
        if (units := units_of(network)) is None:
            raise UsageError("the network is no plain stack of linear layers and units: use BackPropagation.")
        super().__init__(network, Noise(seed))
        self._activate, self._delta = _PASSES[units]
        self._flattens = isinstance(next(network.children()), nn.Flatten)
        linear = [module for module in network.modules() if isinstance(module, nn.Linear)]
        self._sizes = [module.weight.numel() + module.out_features for module in linear]
        parts = zip(self._cut(self._weights), self._cut(self._gradient), linear, strict=True)
        self._layers = [Layer(weights, gradient, one.weight.shape, precision) for weights, gradient, one in parts]
        dropout = next((module.p for module in network.modules() if isinstance(module, nn.Dropout)), 0.0)
        self._keep = self._layers[0].number(1 - dropout)
        self._spaces: dict[int, _Workspace] = {}
        self._velocity: Tensor | None = None
        self._velocities: tuple[Tensor, ...] = ()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Mean cross-entropy over the batch, and its gradient [P].

        Raises:
            UsageError: the batch has no labels, or is of another width than the input.
        """
        return self.gradient_in_parts(batch, _unheard)

    def gradient_in_parts(self, batch: Batch, ready: Ready) -> tuple[float, Tensor]:
        """As `gradient`, layer by layer."""
        loss, space = self._forward(batch)
        end = len(self._gradient)
        for number in reversed(range(len(self._layers))):
            self._delta_below(space, number)
            self._layers[number].differentiate(space.deltas_t[number], space.activities[number].tensor)
            ready(self._gradient, end - self._sizes[number], end)
            end -= self._sizes[number]
        return loss, self._gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As `gradient`, with δ and the activities below it, of every layer."""
        loss, gradient = self.gradient(batch)
        space = self._spaces[len(batch)]
        starts = accumulate([0, *self._sizes[:-1]])
        layers = zip(starts, space.deltas, space.activities[:-1], strict=True)
        return loss, gradient, [SufficientFactors(start, d.tensor, o.tensor) for start, d, o in layers]

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        """One local step; under SGD the update is part of it, layer by layer on the way back."""
        sgd = optimizer.momentum
        if sgd is None:
            return super().descend(batch, optimizer)
        if self._velocity is not sgd.velocity:
            self._velocity, self._velocities = sgd.velocity, self._cut(sgd.velocity)
        loss, space = self._forward(batch, again=again)
        for number in reversed(range(len(self._layers))):
            self._delta_below(space, number)  # from the weights as they were
            activity = space.activities[number].tensor
            self._layers[number].descend(space.deltas_t[number], activity, sgd, self._velocities[number])
        return loss

    def _forward(self, batch: Batch, *, again: bool = False) -> tuple[float, "_Workspace"]:
        """All activities, and δ of the top layer in place of its outputs; the loss."""
        if batch.y is None:
            raise UsageError("back-propagation needs labels, but the data have none: give labels, or train a DBN only.")
        labels, batch = batch.y.numpy(), Batch(batch.x.flatten(1)) if self._flattens else batch
        n, top = len(batch), self._layers[-1]
        space = self._spaces.get(n) or self._new_space(n)
        check_width(batch, self._layers[0].w.shape[1])
        space.activities[0].tensor.copy_(batch.x)
        for layer, below, above in zip(self._layers, space.activities[:-1], space.activities[1:], strict=True):
            layer.refresh(unchanged=again)
            layer.up(below.tensor, above.tensor)
            if layer is not top:
                self._activate(above.array, layer.weights.biases, self._noise.state, self._keep)
        outputs = space.activities[-1].array
        return softmax_delta(outputs, top.weights.biases, labels, top.gradient.biases), space

    def _delta_below(self, space: "_Workspace", number: int) -> None:
        """δ of the layer below layer `number`, if there is one, and its sum over the batch."""
        if number:
            below, bias = space.deltas[number - 1], self._layers[number - 1].gradient.biases
            self._layers[number].down(space.deltas[number].tensor, below.tensor)
            self._delta(below.array, space.activities[number].array, self._keep, bias)

    def _cut(self, flat: Tensor) -> tuple[Tensor, ...]:
        """The layers' parts of a flat tensor [P]."""
        return torch.split(flat, self._sizes)

    def _new_space(self, n: int) -> "_Workspace":
        widths = [self._layers[0].w.shape[1], *(layer.w.shape[0] for layer in self._layers)]
        self._spaces[n] = _Workspace(n, widths, self._layers[0].w.dtype)
        return self._spaces[n]


class SigmoidBackPropagation(FusedBackPropagation):
    """Of logistic units alone."""

    def __init__(self, network: nn.Module, *, precision: Precision = "float32", seed: int = 0) -> None:
        if not fits(network):
            raise UsageError("the network is no stack of linear layers with sigmoids between: use BackPropagation.")
        super().__init__(network, precision=precision, seed=seed)


def _unheard(_gradient: Tensor, _start: int, _stop: int) -> None:
    """Nobody waits for parts."""


class _Workspace:
    """Memory for a step of `n` examples: activities of all layers from the input on, and δ of all layers above it."""

    def __init__(self, n: int, widths: list[int], dtype: torch.dtype) -> None:
        self.activities = [Memory(torch.zeros(n, width, dtype=dtype)) for width in widths]
        self.deltas = [Memory(torch.zeros(n, width, dtype=dtype)) for width in widths[1:-1]] + self.activities[-1:]
        self.deltas_t = [delta.tensor.t() for delta in self.deltas]


def fits(network: nn.Module) -> bool:
    """Whether `SigmoidBackPropagation` can train `network`."""
    return units_of(network) is nn.Sigmoid and isinstance(next(network.children()), nn.Linear) and on_cpu(network)


def on_cpu(network: nn.Module) -> bool:
    """Whether all its parameters are."""
    return all(p.is_cpu for p in network.parameters())


def units_of(network: nn.Module) -> type[nn.Module] | None:
    """The hidden units of a network that `FusedBackPropagation` can train on the CPU; else None.

    It can train a plain sequence (Flatten) Linear (units (Dropout) Linear)*, with one dropout below 1 for all, each
    linear layer with weights and biases of its own, nothing frozen, and no hooks, which it would not call. A tanh of 0
    does not tell whether it was dropped, so these two do not go together.
    """
    if type(network) is not nn.Sequential or not len(network):
        return None
    flattens = type(first := network[0]) is nn.Flatten and (first.start_dim, first.end_dim) == (1, -1)
    kinds = [type(module) for module in network][flattens:]
    units = next((kind for kind in kinds if kind in _PASSES), nn.Sigmoid)
    dropouts = {module.p for module in network if isinstance(module, nn.Dropout)}
    between = [units, nn.Dropout] if dropouts and units is not nn.Tanh else [units]
    expected = [nn.Linear, *[*between, nn.Linear] * ((len(kinds) - 1) // (len(between) + 1))]
    biased = all(module.bias is not None for module in network if isinstance(module, nn.Linear))
    trained = all(p.requires_grad for p in network.parameters())
    own = len(list(network.parameters())) == 2 * kinds.count(nn.Linear)  # it lists what is shared once
    plain = own and biased and trained and not any(map(hooked, network.modules()))
    return units if kinds == expected and len(dropouts) <= 1 and dropouts != {1.0} and plain else None
