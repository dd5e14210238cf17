"""Back-propagation (Rumelhart, Hinton & Williams 1986) with any loss, as a gradient on flat weights."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils._pytree import tree_map_only

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.models.flat import FlatParameters, trained_parameters, views
from anabranch.models.modes import evaluating
from anabranch.models.state import CurrentBuffers, ModuleState
from anabranch.objectives.base import Cost, Objective, Part, Precision, Ready, Shape, Slope, Stream, number
from anabranch.objectives.factors import LinearFactors, SufficientFactors
from anabranch.objectives.numerics import ModuleNoise
from anabranch.objectives.sharing import share_state
from anabranch.optim import FlatOptimizer, Shapes
from anabranch.types import Batch

Loss = Callable[[Tensor, Tensor], Tensor]
"""(output [batch, …], targets [batch, …]) to the mean loss over the batch, []."""

_LOSS = "loss:"  # prefix of the state of the loss
_STANDARD = ("torch.nn.modules.", "anabranch.models.")


class BackPropagation(Objective):
    """The mean `loss` of `module` over a batch, differentiated by torch.

    Noise inside the module (dropout) comes from torch's global generators; they are exchanged for this objective's own
    state around each gradient, so that replicas in one process do not draw from each other's stream.

    Gradients are taken in training mode: a module in evaluation mode is put into it, with all its parts. Of one that is
    in training mode, parts that were put into evaluation mode (a frozen batch normalization) stay there.

    Args:
        module: its parameters are trained in place, but for those that require no gradient. Buffers (running
            statistics) stay local to the rank within an epoch.
        loss: cross-entropy on logits by default.
        precision: bf16-mixed runs the module under autocast.
        seed: of the noise until the first `start_epoch`.
        through: what computes the module's outputs faster than the module, if anything does.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        loss: Loss = F.cross_entropy,
        precision: Precision = "float32",
        seed: int = 0,
        through: Callable[[Tensor], Tensor] | None = None,
    ) -> None:
        self._through = through
        self._module, self._loss, self._precision = module, loss, precision
        self._flat = FlatParameters(trained_parameters(module))
        self._weights, self._parameters = self._flat.weights, self._flat.parameters
        self._state, self._buffers = ModuleState(module, [self._flat]), CurrentBuffers(module)
        self._gradient = torch.zeros_like(self._weights)
        self._parts = views(self._gradient, self._parameters)
        self._ends = list(accumulate(part.numel() for part in self._parts))
        # A loss may have buffers, such as a running center. One with trained parameters is part of the module.
        separate = isinstance(loss, nn.Module) and all(part is not loss for part in module.modules())
        self._loss_state = ModuleState(cast(nn.Module, loss)) if separate else None
        self._unused: list[int] = []
        # Stacks of standard layers use all their parameters. That spares the ranks a message in every step.
        self._uses_all = all(type(part).__module__.startswith(_STANDARD) for part in module.modules())
        self._noise = ModuleNoise(self._weights.device, seed)
        self._factors: LinearFactors | None = None

    @property
    def weights(self) -> Tensor:
        """[P], in the order of `module.parameters()`, without the frozen ones."""
        return self._weights

    def shapes(self) -> Shapes:
        """Of the parameters that are trained."""
        return [parameter.shape for parameter in self._parameters]

    def start_epoch(self, seed: int) -> None:
        """Seed the module's noise of the coming epoch."""
        self._noise.seed(seed)

    def streams(self) -> Sequence[Stream]:
        """The module's."""
        return self._noise.streams()

    def buffers(self) -> Sequence[Tensor]:
        """Return the module's buffers."""
        return self._buffers

    def state(self) -> dict[str, Tensor]:
        """Return the module's buffers, its extra state, and the parameters that were frozen during training."""
        of_loss = self._loss_state.tensors() if self._loss_state else {}
        return self._state.tensors() | {_LOSS + name: tensor for name, tensor in of_loss.items()}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore a copy of `state`."""
        self._state.load({name: tensor for name, tensor in tensors.items() if not name.startswith(_LOSS)})
        if self._loss_state:
            self._loss_state.load(
                {name.removeprefix(_LOSS): x for name, x in tensors.items() if name.startswith(_LOSS)}
            )

    def share_state(self, comm: Communicator, examples: int | None = None, *, pool: bool = False) -> None:
        """See `Objective.share_state`."""
        share_state(comm, self._state, examples, pool=pool)
        if self._loss_state:
            share_state(comm, self._loss_state, examples, pool=pool)

    def adopt_changes(self) -> bool:
        """See `Objective.adopt_changes`.

        Raises:
            UsageError: A parameter requires a gradient but is not among the weights.
        """
        frozen = set(self._flat.frozen)
        self._flat.pull()
        self._state.check_trainable()
        return frozen != self._flat.frozen

    def unused(self) -> Sequence[int] | None:
        """See `Objective.unused`."""
        return None if self._uses_all else self._unused

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Mean loss over the batch, and its gradient [P].

        Raises:
            UsageError: the batch has no labels.
        """
        loss = self._differentiate(batch)
        self._gather()
        return loss, self._gradient

    def gradient_in_parts(self, batch: Batch, ready: Ready) -> tuple[float, Tensor]:
        """As `gradient`, parameter by parameter, as torch finds them."""
        if self._flat.aliases:  # their gradients are added to those of other parameters
            return Objective.gradient_in_parts(self, batch, ready)
        left = dict(enumerate(self._parameters))

        def take(number: int, parameter: Tensor) -> None:
            del left[number]
            gradient, part = _dense(parameter.grad), self._parts[number]
            if gradient is None:
                part.zero_()
            else:
                part.copy_(gradient)
            ready(self._gradient, self._ends[number] - part.numel(), self._ends[number])

        hooks = [
            one.register_post_accumulate_grad_hook(partial(take, number))  # type: ignore[no-untyped-call]
            for number, one in left.items()
            if one.requires_grad
        ]
        try:
            loss = self._differentiate(batch)
        finally:
            for hook in hooks:
                hook.remove()
        for place, parameter in reversed(list(left.items())):  # on which the loss does not depend
            take(place, parameter)
        for parameter, part in zip(self._parameters, self._parts, strict=True):
            parameter.grad = part
        return loss, self._gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As `gradient`, with the errors and activations of linear layers."""
        if self._factors is None:
            self._factors = LinearFactors(self._module)
        with self._factors.collecting():
            loss, gradient = self.gradient(batch)
        return loss, gradient, self._factors.of(gradient)

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """As `Objective.descend`, to the same bits, without bringing gradients together where nothing needs that."""
        loss = self._differentiate(batch)
        found = [gradient for gradient in self._found() if gradient is not None]
        if self._unused or self._flat.aliases or not optimizer.step_in_parts(self._flat.parts, found):
            self._gather()
            optimizer.step(self._gradient, self._unused)
        return loss

    def part(self) -> Part:
        """All of the module."""
        return Layers(self, self._module)

    def differentiate(self, outputs: Callable[[], Tensor], cost: Cost | None, y: Tensor | None) -> tuple[float, Tensor]:
        """What `outputs` cost, by the loss where no other `cost` is given, and its gradient [P]."""
        value = self._back(outputs, cost or partial(self._loss_of, y))
        self._gather()
        return value, self._gradient

    def _differentiate(self, batch: Batch) -> float:
        """The mean loss; its gradient is left with the parameters."""
        if not self._module.training:
            self._module.train()
        through = partial(batch.through, self._module) if self._through is None else partial(self._through, batch.x)
        return self._back(through, partial(self._loss_of, batch.y))

    def _loss_of(self, y: Tensor | None, output: Tensor) -> Tensor:
        if y is None:
            raise UsageError("back-propagation needs labels, but the data have none: give labels, or train a DBN only.")
        return self._loss(output, y)

    def _back(self, outputs: Callable[[], Tensor], cost: Cost) -> float:
        """The cost; its gradient is left with the parameters."""
        for parameter in self._parameters:
            parameter.grad = None  # torch leaves a new gradient as it is, but would add it to one that is there
        device = "cpu" if self.weights.is_meta else self.weights.device.type
        with torch.enable_grad(), self._noise.in_force():
            with torch.autocast(device, torch.bfloat16, enabled=self._precision == "bf16-mixed"):
                output = outputs()
            if self._precision == "bf16-mixed":
                output = tree_map_only(Tensor, _whole, output)
            value = cost(output)
            torch.autograd.backward(value)
        self._flat.pull()  # the forward pass may have replaced `.data`, or frozen a layer
        self._unused = [index for index, parameter in enumerate(self._parameters) if parameter.grad is None]
        return number(value)

    def _found(self) -> list[Tensor | None]:
        """The gradient of each parameter, dense; None of one on which the loss does not depend."""
        return [_dense(parameter.grad) for parameter in self._parameters]

    def _gather(self) -> None:
        """Bring the gradients of all parameters into one tensor, and have the parameters keep these parts of it."""
        found = self._found()
        torch._foreach_copy_(
            [part for part, new in zip(self._parts, found, strict=True) if new is not None],
            [new for new in found if new is not None],
        )
        for parameter, part, new in zip(self._parameters, self._parts, found, strict=True):
            if new is None:
                part.zero_()
            parameter.grad = part
        for alias in self._flat.aliases:
            if alias.index not in self._unused:
                alias.view_of(self._parts[alias.owner]).add_(self._parts[alias.index])
                self._parts[alias.index].zero_()
                self._unused = [index for index in self._unused if index != alias.owner]


def _dense(gradient: Tensor | None) -> Tensor | None:
    """A gradient, whose layout torch chooses, with a place for every number."""
    return gradient if gradient is None or gradient.layout is torch.strided else gradient.to_dense()


def _whole(output: Tensor) -> Tensor:
    """One of a module's outputs as the loss is computed: in float32, whatever autocast has made of it."""
    return output.float() if output.is_floating_point() else output


class Layers:
    """The part that is all of an objective's own module, or of what it has of one.

    Args:
        objective: whose weights, noise and precision they are.
        module: the layers.
        number: as of `Part`.
        comm: likewise.
        shapes: likewise.
        worked: hears that so many examples went up, or, with `back`, down again.
    """

    def __init__(
        self,
        objective: BackPropagation,
        module: nn.Module,
        number: int = 0,
        comm: Communicator | None = None,
        shapes: tuple[Shape, Shape] = ((), ()),
        worked: Callable[..., None] | None = None,
    ) -> None:
        self.number, self.comm, self.shapes = number, comm, shapes
        self.count = comm.size if comm else 1
        self._objective, self._module, self._worked = objective, module, worked

    def outputs(self, x: Tensor) -> Tensor:
        with evaluating(self._module), torch.no_grad():
            found: Tensor = self._module(x)
        self._tell(len(x), back=False)
        return found

    def gradient(self, x: Tensor, cost: Cost | None = None, y: Tensor | None = None) -> Slope:
        if not self._module.training:
            self._module.train()
        x = x.detach().requires_grad_(self.number > 0)
        value, gradient = self._objective.differentiate(partial(self._module, x), cost, y)
        self._tell(len(x), back=False)
        self._tell(len(x), back=True)
        return value, gradient, x.grad

    def _tell(self, examples: int, *, back: bool) -> None:
        if self._worked:
            self._worked(examples, back=back)
