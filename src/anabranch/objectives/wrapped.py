"""What stands around an objective and changes one thing of it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import isfinite

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.models import trained_parameters
from anabranch.objectives.base import Objective, Part, Ready, Stream, number
from anabranch.objectives.factors import SufficientFactors
from anabranch.optim import Shapes
from anabranch.types import Batch


class Wrapped(Objective):
    """`objective`, for classes that have a gradient, or a price, of their own."""

    def __init__(self, objective: Objective) -> None:
        self._objective = objective

    @property
    def inner(self) -> Objective:
        """What it stands around."""
        return self._objective

    @property
    def weights(self) -> Tensor:
        """[P], the objective's."""
        return self._objective.weights

    def shapes(self) -> Shapes | None:
        """As the objective's."""
        return self._objective.shapes()

    def pieces_of(self, examples: int) -> None:
        """For the objective."""
        self._objective.pieces_of(examples)

    def part(self) -> Part:
        """As the objective's."""
        return self._objective.part()

    def length(self, x: Tensor) -> Tensor:
        """Likewise."""
        return self._objective.length(x)

    def is_finite(self) -> bool:
        """As the objective's."""
        return self._objective.is_finite()

    def start_epoch(self, seed: int) -> None:
        """As the objective's."""
        self._objective.start_epoch(seed)

    def streams(self) -> Sequence[Stream]:
        """As the objective's."""
        return self._objective.streams()

    def buffers(self) -> Sequence[Tensor]:
        """As the objective's."""
        return self._objective.buffers()

    def state(self) -> dict[str, Tensor]:
        """As the objective's."""
        return self._objective.state()

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the inner objective's state."""
        self._objective.load_state(tensors)

    def share_state(self, comm: Communicator, examples: int | None = None, *, pool: bool = False) -> None:
        """Share the inner objective's state."""
        self._objective.share_state(comm, examples, pool=pool)

    def adopt_changes(self) -> bool:
        """Let the inner objective take over changes to its parameters."""
        return self._objective.adopt_changes()

    def unused(self) -> Sequence[int] | None:
        """Return the inner objective's unused parameters."""
        return self._objective.unused()


class Accumulated(Wrapped):
    """`objective`, whose batches are computed in `parts`, one after another.

    Args:
        objective: of a minibatch.
        parts: as equal as can be; of fewer examples each is one.
    """

    def __init__(self, objective: Objective, parts: int) -> None:
        super().__init__(objective)
        self._parts = parts
        self._sum = torch.zeros_like(objective.weights)
        self._unused: list[int] | None = None

    def unused(self) -> Sequence[int] | None:
        """Return the parameters that none of the last batch's minibatches has reached."""
        return self._unused

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """The mean loss over all examples, and the mean [P] of the minibatches' gradients."""
        parts = min(self._parts, len(batch))
        total = 0.0
        self._sum.zero_()
        self._unused = None
        for part in batch.split(parts):
            loss, gradient = self._objective.gradient(part)
            total += loss * len(part)
            self._sum.add_(gradient)
            if (unused := self._objective.unused()) is not None:
                self._unused = [index for index in unused if self._unused is None or index in self._unused]
        return total / len(batch), self._sum.div_(parts)


class Penalised(Wrapped):
    """`objective` with an L2 penalty on the weights of `module`, its parameters of two and more dimensions.

    Args:
        objective: of the same module.
        module: whose parameters they are.
        penalty: λ, of the sum over the examples of a batch.
        squares: sums up those of the weights [P], where others have more of them.

    Raises:
        UsageError: the penalty is negative, or no number.
    """

    def __init__(
        self, objective: Objective, module: nn.Module, penalty: float, squares: Callable[[Tensor], Tensor] | None = None
    ) -> None:
        check_penalty(penalty)
        super().__init__(objective)
        self._penalty, self._squares = penalty, squares or _squares
        self._examples: int | None = None  # of a minibatch, where batches are pieces of one
        self._held = torch.empty_like(objective.weights)
        mask = torch.cat([torch.full((p.numel(),), p.dim() > 1) for p in trained_parameters(module)])
        self._mask = mask.to(self._held.device)  # [P]

    def pieces_of(self, examples: int) -> None:
        """The penalty is that of the minibatch, however many pieces it has."""
        super().pieces_of(examples)
        self._examples = examples

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Mean loss over the batch with the penalty, and its gradient [P]."""
        loss, gradient = self._objective.gradient(batch)
        held, rate = self._hold(batch)
        gradient.add_(held, alpha=rate)
        return loss + self._cost(held, rate), gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As `gradient`; whoever multiplies the factors adds the penalty."""
        loss, gradient, factors = self._objective.gradient_and_factors(batch)
        held, rate = self._hold(batch)
        gradient.add_(held, alpha=rate)
        return loss + self._cost(held, rate), gradient, [replace(one, cost=one.cost + rate) for one in factors]

    def gradient_in_parts(self, batch: Batch, ready: Ready) -> tuple[float, Tensor]:
        """As `gradient`, as the objective finds it."""
        held, rate = self._hold(batch)

        def add(gradient: Tensor, start: int, stop: int) -> None:
            gradient[start:stop].add_(held[start:stop], alpha=rate)
            ready(gradient, start, stop)

        loss, gradient = self._objective.gradient_in_parts(batch, add)
        return loss + self._cost(held, rate), gradient

    def _hold(self, batch: Batch) -> tuple[Tensor, float]:
        """The weights without the biases [P], and λ / m."""
        return torch.mul(self.weights, self._mask, out=self._held), self._penalty / (self._examples or len(batch))

    def _cost(self, held: Tensor, rate: float) -> float:
        return rate / 2 * number(self._squares(held))


def _squares(x: Tensor) -> Tensor:
    return x.square().sum(dtype=torch.float64)


def check_penalty(penalty: float) -> None:
    """Refuse a penalty that is negative, or no number.

    Raises:
        UsageError: naming it.
    """
    if not (isfinite(penalty) and penalty >= 0):
        raise UsageError(f"a penalty on weights must be 0 or more, not {penalty}.")
