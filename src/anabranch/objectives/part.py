"""A part of a network that is trained by itself: neither outputs nor gradients of the other parts are asked for."""

from collections.abc import Callable
from typing import Protocol

from torch import Tensor

from anabranch.comm.base import Communicator

Shape = tuple[int, ...]
Cost = Callable[[Tensor], Tensor]
"""Outputs [batch, …] to a mean over the batch, []."""
Slope = tuple[float, Tensor, Tensor | None]


class Part(Protocol):
    """Some layers, one after another.

    Attributes:
        number: of the part, from the inputs on.
        comm: of the ranks that have the parts, in their order; None: this is all of the network.
        count: how many parts there are.
        shapes: of an example that it takes, and of what it gives; nothing where no other part is asked for it.
    """

    number: int
    count: int
    comm: Communicator | None
    shapes: tuple[Shape, Shape]

    def outputs(self, x: Tensor) -> Tensor:
        """[batch, …], as they are when the network is used."""
        ...

    def gradient(self, x: Tensor, cost: Cost | None = None, y: Tensor | None = None) -> Slope:
        """What the outputs cost, and its gradients: to the weights [P]; to the inputs [batch, …], unless they are data.

        Args:
            x: inputs.
            cost: of the outputs; None: the loss of the network.
            y: the targets of that loss.
        """
        ...
