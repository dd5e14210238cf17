"""Objectives that wrap another objective, for example to add gradient accumulation or an L2 penalty."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import isfinite

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.models import trained_parameters
from anabranch.objectives.base import GradientReadyCallback, NetworkPart, Objective, RandomStream, loss_to_scalar
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.label_counts import LabelCounter
from anabranch.optim import FlatOptimizer, Shapes
from anabranch.types import Batch
from anabranch.utils.portable import choose_sum_dtype


class Wrapped(Objective):
    """Base class for objectives that wrap another one. It delegates weights, state and RNGs to that objective.

    Subclasses implement `gradient`, for example to add a penalty or to charge simulated time.
    """

    def __init__(self, objective: Objective) -> None:
        self._objective = objective

    @property
    def inner(self) -> Objective:
        """The wrapped objective."""
        return self._objective

    @property
    def weights(self) -> Tensor:
        """The wrapped objective's flat weights, of shape [P]."""
        return self._objective.weights

    def shapes(self) -> Shapes | None:
        """Return the shapes of the wrapped objective's parameters."""
        return self._objective.shapes()

    def pieces_of(self, examples: int) -> None:
        """Tell the wrapped objective that the next batches are microbatches of a minibatch of size `examples`."""
        self._objective.pieces_of(examples)

    def part(self) -> NetworkPart:
        """Return the wrapped objective's layers on this rank, for strategies that train layer groups separately."""
        return self._objective.part()

    def length(self, x: Tensor) -> Tensor:
        """Return the L2 norm of `x` of shape [P], as computed by the wrapped objective."""
        return self._objective.length(x)

    def is_finite(self) -> bool:
        """Return whether all of the wrapped objective's weights are finite."""
        return self._objective.is_finite()

    def applied(self, weights: int) -> None:
        self._objective.applied(weights)

    def start_epoch(self, seed: int) -> None:
        """Seed the wrapped objective's RNGs for the next epoch."""
        self._objective.start_epoch(seed)

    def streams(self) -> Sequence[RandomStream]:
        """Return the wrapped objective's RNGs, for checkpointing."""
        return self._objective.streams()

    def buffers(self) -> Sequence[Tensor]:
        """Return the wrapped objective's buffers, such as batch-norm statistics."""
        return self._objective.buffers()

    def state(self) -> dict[str, Tensor]:
        """Return the wrapped objective's tensors, other than the weights, that must be checkpointed."""
        return self._objective.state()

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the wrapped objective's state from `tensors`."""
        self._objective.load_state(tensors)

    def share_state(self, comm: Communicator, examples: int | None = None, *, pool: bool = False) -> None:
        """Synchronize the wrapped objective's state across ranks. Collective."""
        self._objective.share_state(comm, examples, pool=pool)

    def parameter_names(self) -> frozenset[str]:
        """Return the names that the wrapped objective's parameters have now."""
        return self._objective.parameter_names()

    def adopt_changes(self) -> bool:
        """Copy parameter changes made by user code into the wrapped objective's flat weight tensor.

        Return whether any parameter was frozen or unfrozen.
        """
        return self._objective.adopt_changes()

    def unused(self) -> Sequence[int] | None:
        """Return the indices of the wrapped objective's parameters that received no gradient from the last batch."""
        return self._objective.unused()


class Accumulated(Wrapped):
    """Gradient accumulation: an objective that splits each batch into minibatches and averages their gradients.

    Args:
        objective: Objective that computes the gradient of one minibatch.
        parts: Number of minibatches, of nearly equal size, or a function that returns it for each batch. A batch with
            fewer examples is split into single examples.
        counter: Rule that weights the minibatches by their labels. Without it, they count equally.
        is_by_size: Function that returns whether they count by their examples instead of equally.
    """

    def __init__(
        self,
        objective: Objective,
        parts: int | Callable[[], int],
        counter: LabelCounter | None = None,
        is_by_size: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(objective)
        self._parts, self._counter = parts, counter
        self._is_by_size = is_by_size
        self._sum = torch.zeros_like(objective.weights)
        self._unused: list[int] | None = None

    def unused(self) -> Sequence[int] | None:
        """Return the indices of the parameters that received no gradient from any minibatch of the last batch."""
        return self._unused

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over the batch and the average of its minibatches' flat gradients."""
        return self._accumulate(batch, None)

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        """Return the loss and gradient, passing its slices to `ready` during the last minibatch's backward pass."""
        return self._accumulate(batch, ready)

    def _accumulate(self, batch: Batch, ready: GradientReadyCallback | None) -> tuple[float, Tensor]:
        count = self._parts() if callable(self._parts) else self._parts
        parts = batch.split(min(count, len(batch)))
        sizes: Sequence[float] = [len(part) for part in parts]
        weights = weigh_minibatches(parts, self._counter, is_by_size=self._is_by_size())
        # A minibatch without labels is left out, because its gradient may be NaN.
        terms = [term for term in zip(parts, weights or [1.0] * len(parts), weights or sizes, strict=True) if term[1]]
        total = 0.0
        self._sum.zero_()
        self._unused = None

        def finish(gradient: Tensor, start: int, stop: int) -> None:
            self._sum[start:stop].add_(gradient[start:stop], alpha=terms[-1][1]).div_(len(parts))
            if ready:
                ready(self._sum, start, stop)

        for number, (part, weight, size) in enumerate(terms, 1):
            if number == len(terms) and ready:
                loss, _ = self._objective.gradient_in_parts(part, finish)
            else:
                loss, gradient = self._objective.gradient(part)
                if number == len(terms):
                    finish(gradient, 0, len(gradient))
                else:
                    self._sum.add_(gradient, alpha=weight)
            total += loss * size
            if (unused := self._objective.unused()) is not None:
                self._unused = [index for index in unused if self._unused is None or index in self._unused]
        return total / sum(weights or sizes), self._sum


def weigh_minibatches(parts: Sequence[Batch], counter: LabelCounter | None, *, is_by_size: bool) -> list[float] | None:
    """Return the weights of the `parts` of a batch, with a mean of 1, or None if they count equally.

    They count by their labels if `counter` finds any masked, and otherwise by their examples if `is_by_size`.
    """
    sizes = [len(part) for part in parts]
    weights = counter.compute_weights([counter.count(part.y) for part in parts], sizes) if counter else None
    if weights is None and is_by_size:
        return [size * len(parts) / sum(sizes) for size in sizes]
    return weights


class Counted(Wrapped):
    """Objective that counts the labels of each batch, and skips a batch that has none.

    Such a batch has no gradient. It reports the previous loss, so that it does not pull a curve or a mean towards 0.

    Args:
        objective: Objective whose loss is a mean over labels.
        counter: Rule that gives the divisor of that loss.
    """

    def __init__(self, objective: Objective, counter: LabelCounter) -> None:
        super().__init__(objective)
        self.counter, self._loss = counter, counter.initial_loss
        self._counted: tuple[Batch, float] | None = None  # On a GPU, counting waits for the device.
        self._is_skipped = False

    def count(self, batch: Batch) -> float:
        """Return the divisor of the loss of `batch`."""
        if self._counted is None or self._counted[0] is not batch:
            self._counted = batch, sum(self.counter.count(part.y) for part in batch.microbatches or (batch,))
        return self._counted[1]

    def unused(self) -> Sequence[int]:
        """Return the indices of the parameters that received no gradient: all, if the last batch had no label."""
        return range(len(self.shapes() or ())) if self._is_skipped else self._objective.unused() or ()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over the labels of the batch, and its flat gradient."""
        if self._skips(batch):
            return self._loss, torch.zeros_like(self.weights)
        self._loss, gradient = self._objective.gradient(batch)
        return self._loss, gradient

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        """Return the loss and gradient, passing each finished slice to `ready`."""
        if self._skips(batch):
            return Objective.gradient_in_parts(self, batch, ready)
        self._loss, gradient = self._objective.gradient_in_parts(batch, ready)
        return self._loss, gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss, the gradient and its factors. A batch without labels is run too, for their shapes."""
        if self._skips(batch) and isinstance(self._objective, Accumulated):
            return Objective.gradient_and_factors(self, batch)
        loss, gradient, factors = self._objective.gradient_and_factors(batch)
        if self._is_skipped:
            zeros = [replace(pair, above=torch.zeros_like(pair.above), cost=0.0) for pair in factors]
            return self._loss, gradient.zero_(), zeros
        self._loss = loss
        return loss, gradient, factors

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        """Take one optimizer step and return the loss. Without labels, only the learning rate schedule advances."""
        if self._skips(batch):
            optimizer.advance_step()
        else:
            self._loss = self._objective.descend(batch, optimizer, again=again)
        return self._loss

    def _skips(self, batch: Batch) -> bool:
        self._is_skipped = not self.count(batch)
        return self._is_skipped


def find_counted(objective: Objective) -> Counted | None:
    """Return the layer of `objective` that counts labels, or None if all its batches count equally."""
    while isinstance(objective, Wrapped) and not isinstance(objective, Counted):
        objective = objective.inner
    return objective if isinstance(objective, Counted) else None


class Penalised(Wrapped):
    """Objective with an added L2 penalty λ‖W‖² / (2m), where m is the minibatch size.

    The penalty applies to parameters with two or more dimensions, so biases are exempt.

    Args:
        objective: Objective to add the penalty to.
        module: Module that `objective` trains.
        penalty: Coefficient λ, relative to the loss summed over a minibatch.
        squares: Function that returns the sum of squares of a vector [P]. Under model parallelism, pass one that sums
            over the shards of all ranks.

    Raises:
        UsageError: The penalty is negative or not finite.
    """

    def __init__(
        self, objective: Objective, module: nn.Module, penalty: float, squares: Callable[[Tensor], Tensor] | None = None
    ) -> None:
        check_penalty(penalty)
        super().__init__(objective)
        self._penalty, self._squares = penalty, squares or _squares
        self._examples: int | None = None  # Minibatch size, if each batch is only a piece of a minibatch.
        self._held = torch.empty_like(objective.weights)
        mask = torch.cat([torch.full((p.numel(),), p.dim() > 1) for p in trained_parameters(module)])
        self._mask = mask.to(self._held.device)  # [P]

    def pieces_of(self, examples: int) -> None:
        """Set the size of the full minibatch, so that the L2 penalty is scaled correctly on its microbatches."""
        super().pieces_of(examples)
        self._examples = examples

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over the batch, including the penalty, and its flat gradient of shape [P]."""
        loss, gradient = self._objective.gradient(batch)
        masked_weights, rate = self._penalty_terms(batch)
        gradient.add_(masked_weights, alpha=rate)
        return loss + self._penalty_loss(masked_weights, rate), gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss, the gradient and each layer's sufficient factors, all including the L2 penalty.

        The factors carry the penalty in their `cost` attribute.
        """
        loss, gradient, factors = self._objective.gradient_and_factors(batch)
        masked_weights, rate = self._penalty_terms(batch)
        gradient.add_(masked_weights, alpha=rate)
        return (
            loss + self._penalty_loss(masked_weights, rate),
            gradient,
            [replace(pair, cost=pair.cost + rate) for pair in factors],
        )

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        """Return the penalized loss and gradient, adding the penalty to each slice before passing it to `ready`."""
        masked_weights, rate = self._penalty_terms(batch)

        def add(gradient: Tensor, start: int, stop: int) -> None:
            gradient[start:stop].add_(masked_weights[start:stop], alpha=rate)
            ready(gradient, start, stop)

        loss, gradient = self._objective.gradient_in_parts(batch, add)
        return loss + self._penalty_loss(masked_weights, rate), gradient

    def _penalty_terms(self, batch: Batch) -> tuple[Tensor, float]:
        """Return the weights to penalize (a flat copy with zeroed biases) and the L2 coefficient for `batch`.

        The coefficient is the penalty divided by the minibatch size.
        """
        return torch.mul(self.weights, self._mask, out=self._held), self._penalty / (self._examples or len(batch))

    def _penalty_loss(self, masked_weights: Tensor, rate: float) -> float:
        return rate / 2 * loss_to_scalar(self._squares(masked_weights))


def _squares(x: Tensor) -> Tensor:
    return x.square().sum(dtype=choose_sum_dtype(x))


def check_penalty(penalty: float) -> None:
    """Check that an L2 penalty coefficient is valid.

    Raises:
        UsageError: The penalty is negative or not finite.
    """
    if not (isfinite(penalty) and penalty >= 0):
        raise UsageError(f"The L2 penalty ({flag('penalty')}) must be finite and 0 or more, but got {penalty}.")
