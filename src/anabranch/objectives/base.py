"""The `Objective` protocol, through which strategies access a model: flat weights and the gradient on a batch."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Literal, Protocol, cast

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.models.flat import flat_parameters
from anabranch.objectives.factors import SufficientFactors
from anabranch.optim import FlatOptimizer, Shapes, compute_total_norm
from anabranch.types import Batch

Shape = tuple[int, ...]
OutputLoss = Callable[[Tensor], Tensor]
"""Function that maps outputs [batch, …] to a scalar loss, averaged over the batch."""
LossAndGradients = tuple[float, Tensor, Tensor | None]
"""Loss, gradient with respect to the weights, and gradient with respect to the inputs (None for the first layers)."""


class NetworkPart(Protocol):
    """Group of consecutive layers that is trained on its own, without waiting for the rest of the network.

    Attributes:
        number: Index of this part, counted from the input.
        count: Number of parts in the network.
        comm: Communicator of the ranks that hold the parts, in order. None if this part is the whole network.
        shapes: Input and output shape of one example. They are empty if this part is the whole network.
    """

    number: int
    count: int
    comm: Communicator | None
    shapes: tuple[Shape, Shape]

    def outputs(self, x: Tensor) -> Tensor:
        """Run these layers on `x` in evaluation mode, and return their outputs of shape [batch, …]."""
        ...

    def gradient(self, x: Tensor, cost: OutputLoss | None = None, y: Tensor | None = None) -> LossAndGradients:
        """Return the loss on inputs `x` and its gradients with respect to the flat weights and to `x`.

        The gradients have the shapes [P] and [batch, …].

        The input gradient is None for the first part, whose inputs are data.

        Args:
            x: Inputs of these layers.
            cost: Loss as a function of the outputs. Default: the network's loss, with the targets `y`.
            y: Targets for the network's loss.
        """
        ...


Precision = Literal["float32", "bf16-mixed", "float64", "tf32"]
"""Floating-point precision of training.

"bf16-mixed" runs matmuls in bfloat16 and keeps weights, statistics and updates in float32. "tf32" is float32, except
that a GPU rounds matmul operands to 10 mantissa bits.
"""


GradientReadyCallback = Callable[[Tensor, int, int], None]
"""Callback `(gradient, start, stop)` that is called when `gradient[start:stop]` has its final values."""


def weight_dtype(precision: Precision) -> torch.dtype:
    """Return the dtype of weights, gradients and network inputs under `precision`."""
    return torch.float64 if precision == "float64" else torch.float32


def matmul_dtype(precision: Precision) -> torch.dtype:
    """Return the dtype of matmul operands under `precision`. RBM training data is stored in this dtype."""
    return torch.bfloat16 if precision == "bf16-mixed" else weight_dtype(precision)


def check_width(batch: Batch, width: int) -> None:
    """Raise a `UsageError` unless the batch has shape [n, width].

    Without this check, `copy_` would silently broadcast a single column.
    """
    if batch.x.dim() != 2 or batch.x.shape[1] != width:
        shape = " x ".join(str(size) for size in batch.x.shape)
        raise UsageError(
            f"A batch of shape {shape} does not fit a model with {width} inputs. Pass shape [examples, {width}]."
        )


def loss_to_scalar(loss: Tensor) -> float:
    """Return a scalar `loss` as a float on the CPU, or as a detached tensor on other devices to avoid a device sync.

    The tensor stands in for a float in all arithmetic on losses. A `Task` later reads many of them at once.
    """
    return loss.item() if loss.device.type == "cpu" else cast(float, loss.detach())


def is_all_finite(x: Tensor) -> bool:
    """Return whether `x` holds no infinity or NaN, without the temporaries of its size that `isfinite` allocates."""
    if x.is_floating_point() and x.numel():
        extremes = torch.aminmax(x.detach())  # NaN propagates to both
        if x.is_cpu:  # Elsewhere, each value that is read waits for the device.
            return all(math.isfinite(value.item()) for value in extremes)
        x = torch.stack(extremes)
    return bool(x.isfinite().all())


class Objective(Protocol):
    """Interface through which a training strategy accesses a model's flat weights, loss and gradient.

    A strategy finds its objective in `task.objective`, and usually needs only three members: `weights`, which it
    changes in place; `gradient`, to average gradients before a step; and `descend`, to take a local step. In shapes, P
    is the total number of weights.

    `fit` builds the objective from a module and a loss. Write your own for a gradient that autograd cannot give:
    inherit from this class and implement `weights`, `gradient` and `start_epoch`. The other methods have defaults. An
    objective that draws random numbers seeds its own RNG in `start_epoch`, and returns it from `streams`. To train
    the objective, pass it to a `Task`.

    Example:
        Least squares with an explicit gradient, and 100 steps on one batch:

        >>> import torch
        >>> from anabranch import Batch, Rule
        >>> from anabranch.objectives import Objective
        >>> class LeastSquares(Objective):
        ...     def __init__(self, features):
        ...         self._weights = torch.zeros(features)
        ...
        ...     @property
        ...     def weights(self):
        ...         return self._weights
        ...
        ...     def gradient(self, batch):
        ...         residual = batch.x @ self._weights - batch.y
        ...         return residual.square().mean().item() / 2, batch.x.T @ residual / len(batch)
        ...
        ...     def start_epoch(self, seed):
        ...         pass  # it draws no random numbers
        >>> objective, batch = LeastSquares(2), Batch(torch.eye(2), torch.tensor([2.0, -4.0]))
        >>> objective.gradient(batch)
        (5.0, tensor([-1.,  2.]))
        >>> optimizer = Rule("sgd", learning_rate=0.5).build(objective.weights)
        >>> for _ in range(100):
        ...     loss = objective.descend(batch, optimizer)
        >>> objective.weights.round(decimals=3)
        tensor([ 2., -4.])
    """

    @property
    def weights(self) -> Tensor:
        """All trained weights as one contiguous tensor of shape [P]. The model's parameters are views of it."""
        ...

    def shapes(self) -> Shapes | None:
        """Return the shapes of the parameters in `weights`, in order, or None if they are unknown.

        Optimizers use the shapes to distinguish weight matrices from biases.
        """
        return None

    def length(self, x: Tensor) -> Tensor:
        """Return the L2 norm of `x`, a flat vector with one value per weight.

        Under model parallelism, the norm covers the shards of all ranks.
        """
        shapes = self.shapes()
        return compute_total_norm([len(x)] if shapes is None else [shape.numel() for shape in shapes], x)

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over the batch and its flat gradient of shape [P].

        The weights are not changed. The next call may overwrite the gradient tensor, so clone it to keep it.

        On devices other than the CPU, the loss may be a scalar tensor instead of a float, to avoid a device sync.
        """
        ...

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        """Return the loss and gradient, passing each finished gradient slice to `ready` during the backward pass.

        The call is `ready(gradient, start, stop)`.

        This lets a strategy overlap communication with the backward pass. Each element is reported once, and the last
        ones come first. The default implementation reports the whole gradient at the end.
        """
        loss, gradient = self.gradient(batch)
        ready(gradient, 0, len(gradient))
        return loss, gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss, the gradient, and each layer's sufficient factors (its inputs and output gradients).

        The product of a layer's two factors is its weight gradient.

        Each weight matrix has at most one pair, and the default implementation returns none. The next call overwrites
        both the gradient and the factors.
        """
        return *self.gradient(batch), ()

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """Compute the gradient on `batch`, take one optimizer step, and return the loss.

        Subclasses may fuse the two operations, which can change the rounding.

        Args:
            batch: Training examples.
            optimizer: Optimizer that updates `weights`.
            again: Whether the weights are unchanged since the previous call returned. If so, cached values such as a
                bfloat16 copy of the weights can be reused.
        """
        loss, gradient = self.gradient(batch)
        optimizer.step(gradient, self.unused() or ())
        return loss

    def unused(self) -> Sequence[int] | None:
        """Return the indices of the parameters that received no gradient from the last batch.

        The indices refer to `shapes`. Optimizers skip these parameters, as torch's do. None means that all parameters
        always receive a gradient.
        """
        return None

    def pieces_of(self, examples: int) -> None:  # noqa: ARG002
        """Declare that the next batches are microbatches of one minibatch with `examples` examples in total.

        The caller sums the gradients of the parts.

        Override this if the loss has a term that depends on the minibatch size, such as an L2 penalty.
        """
        return

    def part(self) -> NetworkPart:
        """Return the layers that this rank holds, for strategies that train groups of layers separately.

        Raises:
            UsageError: The objective does not train a feed-forward network with autograd.
        """
        raise UsageError(
            "This strategy trains groups of network layers separately, which the objective does not support. "
            "Choose another strategy."
        )

    def applied(self, weights: int) -> None:  # noqa: ARG002
        """Charge the simulated clock for the time of a weight update. `weights` is the number of values updated.

        Strategies call this for work outside `descend`, such as applying another rank's update. The default
        implementation does nothing.
        """
        return

    def is_finite(self) -> bool:
        """Return whether all weights are finite."""
        return is_all_finite(self.weights)

    def start_epoch(self, seed: int) -> None:
        """Seed all of the objective's RNGs from `seed`, so that a resumed epoch draws the same random numbers."""
        ...

    def streams(self) -> Sequence["RandomStream"]:
        """Return the objective's RNGs, whose states are saved in mid-epoch checkpoints."""
        return ()

    def buffers(self) -> Sequence[Tensor]:
        """Return the model's tensors that change in training but are not weights, such as batch-norm statistics.

        They are sent to a dedicated parameter server, because the model is evaluated and saved there.
        """
        return []

    def state(self) -> dict[str, Tensor]:
        """Return the tensors, other than the weights, that must be checkpointed between epochs."""
        return {}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore tensors that `state` returned earlier. The default implementation copies them in place."""
        for name, tensor in self.state().items():
            if name in tensors:
                tensor.copy_(tensors[name])

    def share_state(self, comm: Communicator, examples: int | None = None, *, pool: bool = False) -> None:  # noqa: ARG002
        """Synchronize the model's buffers and other state across ranks at the end of an epoch. Collective.

        Args:
            comm: Communicator of the ranks to synchronize.
            examples: Number of examples that this rank trained on in the epoch. With None, all take rank 0's state.
            pool: Whether to combine batch-norm statistics over the examples of all ranks.
        """
        return

    def parameter_names(self) -> frozenset[str]:
        """Return the names that the model's parameters have now. It is empty if user code cannot change them."""
        return frozenset()

    def adopt_changes(self) -> bool:
        """Update the flat weights after an evaluation or a callback has modified the model's parameters.

        Returns:
            Whether any parameter was frozen or unfrozen.
        """
        return False


class RandomStream(Protocol):
    """RNG whose state can be saved and restored, such as a `torch.Generator`."""

    def get_state(self) -> Tensor:
        """Return the RNG state as a byte tensor of shape [n]."""
        ...

    def set_state(self, state: Tensor, /) -> object:
        """Restore an RNG state that `get_state` returned."""
        ...


class SeedableStream(RandomStream, Protocol):
    """RNG that can be seeded, saved and restored."""

    def seed(self, seed: int) -> None:
        """Restart the RNG from `seed`."""
        ...


class FlatObjective[N: SeedableStream](Objective):
    """Base class for objectives that train all parameters of `module` as one flat tensor and use a single RNG.

    The parameters are updated in place. The RNG is `noise`.
    """

    def __init__(self, module: nn.Module, noise: N) -> None:
        self._weights, self._shapes = flat_parameters(module), [p.shape for p in module.parameters()]
        self._gradient = torch.zeros_like(self._weights)
        self._noise = noise

    @property
    def weights(self) -> Tensor:
        """The module's parameters as one flat tensor of shape [P], in the order of `module.parameters()`."""
        return self._weights

    def shapes(self) -> Shapes:
        """Return the shapes of the module's parameters, in order."""
        return self._shapes

    def start_epoch(self, seed: int) -> None:
        """Seed the objective's RNG for the next epoch."""
        self._noise.seed(seed)

    def streams(self) -> Sequence[RandomStream]:
        """Return the objective's only RNG in a list, for checkpointing."""
        return [self._noise]
