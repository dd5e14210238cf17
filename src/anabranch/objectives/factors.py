"""Sufficient factors (Xie et al. 2014): two matrices whose product is the gradient of a weight matrix.

For a fully connected layer [out, in], the factors are a minibatch's output gradients [rows, out] and input activations
[rows, in]. For a restricted Boltzmann machine, they are the hidden and visible activations of both phases. The factors
are smaller than the gradient if rows · (out + in) < out · in. Chilimbi et al. 2014 send them to a parameter server,
which multiplies them.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor, nn

from anabranch.models.flat import trained_parameters

ROUNDINGS = 32  # Tolerance, in machine epsilons, between a gradient and the product of its factors.


@dataclass(frozen=True)
class SufficientFactors:
    """Gradient of a weight matrix W, stored as two smaller matrices whose product gives the gradient.

    W has shape [out, in], and its gradient is scale · aboveᵀ × below + cost · W.

    Attributes:
        start: Offset of W in the flat weights.
        above: Factor [rows, out] on the output side, such as the gradients of a layer's outputs.
        below: Factor [rows, in] on the input side, such as a layer's inputs.
        scale: Multiplier of the product.
        cost: Coefficient of the L2 penalty on W.
    """

    start: int
    above: Tensor
    below: Tensor
    scale: float = 1.0
    cost: float = 0.0

    @property
    def shape(self) -> tuple[int, int]:
        """Shape of the weight matrix, as (outputs, inputs)."""
        return self.above.shape[1], self.below.shape[1]

    @property
    def stop(self) -> int:
        """End offset (exclusive) of the weight matrix in the flat weights."""
        out, into = self.shape
        return self.start + out * into

    def clone(self) -> "SufficientFactors":
        """Return a copy of these sufficient factors, which stays valid after the next gradient computation."""
        return replace(self, above=self.above.clone(), below=self.below.clone())


def linear_layers(module: nn.Module) -> dict[nn.Linear, int]:
    """Return each linear layer of `module` with the offset of its weight matrix in the flat weights.

    Layers with frozen or tied weights are omitted.
    """
    parameters = trained_parameters(module)
    offsets = dict(zip(map(id, parameters), accumulate([0, *(p.numel() for p in parameters)]), strict=False))
    owners = Counter(id(p) for layer in module.modules() for p in layer.parameters(recurse=False))
    return {
        layer: offsets[id(layer.weight)]
        for layer in module.modules()
        if type(layer) is nn.Linear and id(layer.weight) in offsets and owners[id(layer.weight)] == 1
    }


class LinearFactors:
    """Collector of the inputs and output gradients (sufficient factors) of a module's linear layers during autograd.

    If a layer's weights are also used elsewhere, for example in a penalty, its gradient can differ from the product of
    its factors. This can begin at any minibatch. Therefore every step multiplies both by a random vector, which takes
    one pass over the gradient, and omits the layers whose results differ.
    """

    def __init__(self, module: nn.Module) -> None:
        self._layers = linear_layers(module)
        generator = torch.Generator().manual_seed(0)
        self._probes = {
            offset: torch.randn(layer.in_features, generator=generator).to(layer.weight)
            for layer, offset in self._layers.items()
        }
        self._found: dict[int, list[tuple[Tensor, Tensor]]] = {}  # Factors of each call of a layer, by weight offset.

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Record each linear layer's inputs and output gradients while this context is active."""
        self._found = {}
        hooks = [
            layer.register_forward_hook(partial(self._record_call, offset)) for layer, offset in self._layers.items()
        ]
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()

    def get_verified_factors(self, gradient: Tensor) -> Sequence[SufficientFactors]:
        """Return the sufficient factors of the linear layers, omitting any that do not reproduce the true `gradient`.

        `gradient` is the flat gradient of shape [P]. The layers are in the order of their weights.
        """
        candidates = []
        for offset, uses in sorted(self._found.items()):
            above, below = map(_concatenate, zip(*uses, strict=True))
            candidates.append(SufficientFactors(offset, above, below))
        return [factors for factors in candidates if self._matches_gradient(factors, gradient)]

    def _record_call(self, offset: int, _layer: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        below = inputs[0].detach().flatten(0, -2)

        def record(grad_output: Tensor) -> None:
            self._found.setdefault(offset, []).append((grad_output.flatten(0, -2), below.to(grad_output.dtype)))

        if output.requires_grad:
            output.register_hook(record)  # type: ignore[no-untyped-call]

    def _matches_gradient(self, factors: SufficientFactors, gradient: Tensor) -> bool:
        probe, above, below = self._probes[factors.start], factors.above.to(gradient), factors.below.to(gradient)
        from_factors, from_gradient = (
            above.t() @ (below @ probe),
            gradient[factors.start : factors.stop].view(factors.shape) @ probe,
        )
        bound = torch.finfo(factors.above.dtype).eps + ROUNDINGS * torch.finfo(gradient.dtype).eps
        return bool((from_gradient - from_factors).norm() <= bound * above.norm() * below.norm())


def _concatenate(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate `parts` along the rows, without copying if there is only one."""
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))
