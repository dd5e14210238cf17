"""What a strategy sees of a model: flat weights, and the gradient of a loss on one batch."""

from collections.abc import Callable, Mapping, Sequence
from typing import Generic, Literal, Protocol, TypeVar, cast

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.models.flat import flat_parameters
from anabranch.objectives.factors import SufficientFactors
from anabranch.optim import FlatOptimizer, Shapes, length_of_parts
from anabranch.types import Batch

# A part of a network that is trained by itself: neither outputs nor gradients of the other parts are asked for.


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


Precision = Literal["float32", "bf16-mixed", "float64", "tf32"]
"""Of the arithmetic. bf16-mixed: bfloat16 matrix products, float32 weights, statistics and updates. tf32: float32
whose factors a GPU rounds to 10 bits for its products."""


Ready = Callable[[Tensor, int, int], None]
"""Hears that of a gradient [P] the numbers from one place to another are final."""


def weight_dtype(precision: Precision) -> torch.dtype:
    """The dtype of weights and gradients, and of what a network is given, under `precision`."""
    return torch.float64 if precision == "float64" else torch.float32


def pattern_dtype(precision: Precision) -> torch.dtype:
    """The dtype in which an RBM's patterns are kept under `precision`: that of the products which they go into."""
    return torch.bfloat16 if precision == "bf16-mixed" else weight_dtype(precision)


def check_width(batch: Batch, width: int) -> None:
    """Refuse a batch that is not [n, width], which a copy would stretch where it has a single column."""
    if batch.x.dim() != 2 or batch.x.shape[1] != width:
        found = " x ".join(str(size) for size in batch.x.shape)
        raise UsageError(f"a batch of {found} does not fit a model with {width} inputs: give it [examples, {width}].")


def number(loss: Tensor) -> float:
    """The value of `loss` []. On another device than the CPU it stays there, for to read it is to wait for it.

    What is kept there takes the place of a float in all that is done to losses; a `Task` reads many of them at once.
    """
    return loss.item() if loss.device.type == "cpu" else cast(float, loss.detach())


class Objective(Protocol):
    """A loss over batches as a function of flat weights. It may be noisy: its noise is its own. Inherit from it."""

    @property
    def weights(self) -> Tensor:
        """[P], contiguous; the model's parameters are views of it."""
        ...

    def shapes(self) -> Shapes | None:
        """Of the parameters that `weights` holds, in their order, for rules that tell weights from biases."""
        return None

    def length(self, x: Tensor) -> Tensor:
        """Of a vector [P] like the weights, []; where several ranks share out the network, over all of them."""
        shapes = self.shapes()
        return length_of_parts([len(x)] if shapes is None else [shape.numel() for shape in shapes], x)

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """The mean loss over the batch, and its gradient [P]. The tensor is overwritten by the next call.

        On another device than the CPU the loss is a tensor [] there, which reads like a float: see `number`.
        """
        ...

    def gradient_in_parts(self, batch: Batch, ready: Ready) -> tuple[float, Tensor]:
        """As `gradient`, telling `ready` of every part as soon as it is final: each number once, the last ones first.

        It may say so of all at the end.
        """
        loss, gradient = self.gradient(batch)
        ready(gradient, 0, len(gradient))
        return loss, gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As `gradient`, with the factors of those weight matrices whose gradients are known as products.

        Each matrix has them once. They are overwritten by the next call, too. There may be none.
        """
        return *self.gradient(batch), ()

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002 - for those who can keep something
        """One local step, `gradient` and then `optimizer`; the loss. It may be done faster, with other roundings.

        Args:
            batch: as for `gradient`.
            optimizer: of `weights`.
            again: nothing else has written to the weights since the last call; what was made of them may be kept.
        """
        loss, gradient = self.gradient(batch)
        optimizer.step(gradient, self.unused() or ())
        return loss

    def unused(self) -> Sequence[int] | None:
        """Return the indices into `shapes` of the parameters that the last gradient did not reach.

        Optimizers skip them, as torch's do. None means that every gradient reaches all parameters.
        """
        return None

    def pieces_of(self, examples: int) -> None:  # noqa: ARG002 - for those whose cost has a term for each minibatch
        """Batches are from now on pieces of minibatches of so many examples, whose gradients are added up."""
        return

    def part(self) -> Part:
        """What this rank has of the network, for strategies that train each part of it by itself.

        Raises:
            UsageError: it is no network.
        """
        raise UsageError("this strategy trains the parts of a network, and what is trained here is none.")

    def applied(self, weights: int) -> None:  # noqa: ARG002 - for those who charge it
        """So many weights were updated with what came from elsewhere: a world in virtual time charges it here."""
        return

    def is_finite(self) -> bool:
        """Whether no weight is infinite or NaN."""
        return bool(torch.isfinite(self.weights).all())

    def start_epoch(self, seed: int) -> None:
        """Make all noise until the next call a function of `seed` alone, so that a resumed epoch repeats it."""
        ...

    def streams(self) -> Sequence["Stream"]:
        """Of its noise: a checkpoint within an epoch keeps where they stand."""
        return ()

    def buffers(self) -> Sequence[Tensor]:
        """Tensors of the model that are no weights, but that training changes, such as running statistics.

        They are sent to a rank that serves, for there the model is judged and saved.
        """
        return []

    def state(self) -> dict[str, Tensor]:
        """Return the tensors beside the weights that must survive from one epoch to the next."""
        return {}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore a copy of `state`. By default, write into the tensors that `state` returns."""
        for name, tensor in self.state().items():
            if name in tensors:
                tensor.copy_(tensors[name])

    def share_state(self, comm: Communicator, examples: int | None = None, *, pool: bool = False) -> None:  # noqa: ARG002
        """Make the model's state equal on all ranks, at the end of an epoch. Collective.

        `examples` is the number that this rank has trained on in the epoch. With None, all take rank 0's state.
        With `pool`, batch-norm statistics become those of all ranks' examples.
        """
        return

    def adopt_changes(self) -> bool:
        """Take over what an evaluation or a callback has done to the parameters. Return whether it (un)froze any."""
        return False


class Stream(Protocol):
    """A stream of chance whose place can be kept, as that of a `torch.Generator`."""

    def get_state(self) -> Tensor:
        """Bytes [n]."""
        ...

    def set_state(self, state: Tensor, /) -> object:
        """Go on from what `get_state` gave."""
        ...


class Seeded(Stream, Protocol):
    """One that can be started anew."""

    def seed(self, seed: int) -> None:
        """Start the stream of `seed`."""
        ...


N = TypeVar("N", bound=Seeded)


class FlatObjective(Objective, Generic[N]):
    """The weights of a module, trained in place, with `noise` that goes on until the first `start_epoch`."""

    def __init__(self, module: nn.Module, noise: N) -> None:
        self._weights, self._shapes = flat_parameters(module), [p.shape for p in module.parameters()]
        self._gradient = torch.zeros_like(self._weights)
        self._noise = noise

    @property
    def weights(self) -> Tensor:
        """[P], in the order of the module's parameters."""
        return self._weights

    def shapes(self) -> Shapes:
        """Of these parameters."""
        return self._shapes

    def start_epoch(self, seed: int) -> None:
        """Seed the noise of the coming epoch."""
        self._noise.seed(seed)

    def streams(self) -> Sequence[Stream]:
        """Its one."""
        return [self._noise]
