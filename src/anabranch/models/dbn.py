"""The deep belief network: a stack of restricted Boltzmann machines (Hinton, Osindero & Teh 2006)."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.models.mlp import mlp
from anabranch.models.rbm import RBM, VisibleUnits


class DBN(nn.Module):
    """Deep belief network: a stack of restricted Boltzmann machines (RBMs).

    Each RBM keeps its parameters in a separate flat tensor, because the layers are trained one after another.

    Args:
        sizes: Number of units in each layer, starting with the input.
        units: Type of the lowest RBM's visible units. All other RBMs have Bernoulli units.
        groups: Size of each group of visible units, if `units` is "potts" or "mixed". See `RBM`.
        std: Standard deviation of the initial weights. Biases start at zero.
        generator: RNG for the initial weights. Default: torch's global RNG.
        dtype: Data type of the parameters.

    Example:
        >>> import torch
        >>> from anabranch.models import DBN
        >>> dbn = DBN([64, 32, 16])
        >>> x = torch.rand(8, 64)
        >>> dbn(x).shape
        torch.Size([8, 16])
        >>> dbn.reconstruct(x).shape
        torch.Size([8, 64])
        >>> dbn.classifier(10)(x).shape
        torch.Size([8, 10])
    """

    def __init__(
        self,
        sizes: Sequence[int],
        *,
        units: VisibleUnits = "bernoulli",
        groups: Sequence[int] = (),
        std: float = 0.01,
        generator: torch.Generator | None = None,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        if len(sizes) < 2:
            raise UsageError(f"A DBN needs an input size and at least one hidden size, but got sizes {list(sizes)}.")
        super().__init__()
        self.rbms = nn.ModuleList(
            iter_rbms(sizes, units=units, groups=groups, std=std, generator=generator, dtype=dtype)
        )

    @classmethod
    def from_rbms(cls, rbms: Sequence[RBM]) -> "DBN":
        """Build a DBN from existing RBMs, lowest first. The RBMs are not copied."""
        dbn = cls.__new__(cls)
        nn.Module.__init__(dbn)
        dbn.rbms = nn.ModuleList(rbms)
        return dbn

    @property
    def layers(self) -> list[RBM]:
        """List of the RBMs in the stack, lowest first."""
        return [rbm for rbm in self.rbms if isinstance(rbm, RBM)]

    @property
    def sizes(self) -> list[int]:
        """Number of units in each layer, starting with the input."""
        return [self.layers[0].visible] + [rbm.hidden for rbm in self.layers]

    def forward(self, x: Tensor) -> Tensor:
        """Map the inputs `x` of shape [batch, input] to the top layer's mean-field activations."""
        return self.propagate_up(x, len(self.layers))

    def propagate_up(self, x: Tensor, layer: int) -> Tensor:
        """Return the mean-field activations of hidden layer `layer` for the inputs `x` of shape [batch, input].

        Layer 1 is the lowest hidden layer. Layer 0 is the input itself.
        """
        for rbm in self.layers[:layer]:
            x = rbm(x)
        return x

    def propagate_down(self, h: Tensor, layer: int) -> Tensor:
        """Map the activations `h` of hidden layer `layer` down to mean-field inputs of shape [batch, input].

        Layer 1 is the lowest hidden layer. Layer 0 is the input itself.
        """
        for rbm in reversed(self.layers[:layer]):
            h = rbm.visible_mean(h)
        return h

    def sample_down(self, h: Tensor, layer: int, generator: torch.Generator) -> Tensor:
        """Sample inputs of shape [batch, input] from the states `h` of hidden layer `layer`, one layer at a time."""
        for rbm in reversed(self.layers[:layer]):
            h = rbm.sample_visible(h, generator)
        return h

    def reconstruct(self, x: Tensor) -> Tensor:
        """Reconstruct `x` of shape [batch, input] with a mean-field pass up to the top layer and back down."""
        return self.propagate_down(self(x), len(self.layers))

    def sample(self, count: int, *, steps: int, generator: torch.Generator) -> Tensor:
        """Generate samples by Gibbs sampling in the top RBM, followed by one mean-field pass down.

        Args:
            count: Number of independent samples.
            steps: Number of full Gibbs steps in the top RBM.
            generator: RNG for the sampling.

        Returns:
            Mean activations of the input units, [count, input].
        """
        top = self.layers[-1]
        below = top.sample(count, steps=steps, generator=generator)
        return self.propagate_down(below, len(self.layers) - 1)

    def classifier(
        self, classes: int, *, dropout: float = 0.0, generator: torch.Generator | None = None
    ) -> nn.Sequential:
        """Build a sigmoid MLP from copies of the DBN's weights, with a new output layer on top.

        The network returns logits [batch, classes]. The cross-entropy loss applies the softmax.

        Args:
            classes: Number of outputs.
            dropout: Dropout probability after each hidden layer.
            generator: RNG for the initial weights of the output layer.
        """
        sizes = [*self.sizes, classes]
        network = mlp(sizes, activation="sigmoid", dropout=dropout, generator=generator, dtype=self._dtype)
        linear = [layer for layer in network if isinstance(layer, nn.Linear)]
        with torch.no_grad():
            for rbm, layer in zip(self.layers, linear[:-1], strict=True):
                layer.weight.copy_(rbm.weight)
                layer.bias.copy_(rbm.hidden_bias)
        return network

    @property
    def _dtype(self) -> torch.dtype:
        return self.layers[0].weight.dtype


def iter_rbms(
    sizes: Sequence[int],
    *,
    units: VisibleUnits = "bernoulli",
    groups: Sequence[int] = (),
    std: float = 0.01,
    generator: torch.Generator | None = None,
    dtype: torch.dtype = torch.float32,
) -> Iterator[RBM]:
    """Yield the RBMs of a `DBN` one at a time, so that the whole stack need not fit in memory."""
    kinds: list[VisibleUnits] = [units] + ["bernoulli"] * (len(sizes) - 2)
    for visible, hidden, kind in zip(sizes[:-1], sizes[1:], kinds, strict=True):
        yield RBM(
            visible,
            hidden,
            units=kind,
            groups=groups if kind in ("potts", "mixed") else (),
            std=std,
            generator=generator,
            dtype=dtype,
        )
