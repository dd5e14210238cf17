"""Backpropagation (Rumelhart, Hinton & Williams 1986) with autograd, for any module and loss."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import accumulate
from typing import cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.models.flat import FlatParameters, split_into_views, trained_parameters
from anabranch.models.modes import evaluating, find_recurrent_layers, has_hooks, packing_weights
from anabranch.models.state import CurrentBuffers, ModuleState
from anabranch.objectives.base import (
    GradientReadyCallback,
    LossAndGradients,
    NetworkPart,
    Objective,
    OutputLoss,
    Precision,
    RandomStream,
    Shape,
    loss_to_scalar,
)
from anabranch.objectives.factors import LinearFactors, SufficientFactors
from anabranch.objectives.model_loss import ModelLoss, call_module, zero_if_unlabeled
from anabranch.objectives.numerics import ModuleNoise
from anabranch.objectives.probabilities import LossOfProbabilities
from anabranch.objectives.sharing import share_state
from anabranch.optim import FlatOptimizer, Shapes
from anabranch.types import Batch
from anabranch.utils.torch_compat import copy_each, get_backward_pass_id, tree_map_only

Loss = Callable[[Tensor, Tensor], Tensor]
"""Function that maps outputs [batch, …] and targets [batch, …] to a scalar loss, averaged over the batch."""

_LOSS_PREFIX = "loss:"  # Prefix of the state entries that belong to the loss module.
_STANDARD_PACKAGES = ("torch.nn.modules.", "anabranch.models.")
_MIN_CAPTURED = 2**21  # Weights. For a smaller model, the hooks take longer than they save.


def is_standard_layer(kind: type[nn.Module]) -> bool:
    """Return whether modules of this class come from torch or from this library, and so use all their parameters."""
    return kind.__module__.startswith(_STANDARD_PACKAGES)


class BackPropagation(Objective):
    """Objective that computes the mean `loss` of `module` on a batch and differentiates it with autograd.

    Dropout and similar layers draw from torch's global RNGs. The objective swaps in its own RNG state around each
    gradient computation, so that replicas in one process do not affect each other.

    Gradients are computed in training mode. If the module is in evaluation mode, `train()` is called on it. If it is
    already in training mode, submodules in evaluation mode, such as a frozen batch norm, stay in evaluation mode.

    Args:
        module: Model whose parameters are trained in place, unless they do not require a gradient. Its buffers, such
            as running statistics, stay local to the rank within an epoch.
        loss: Loss function of the outputs and targets. Default: cross-entropy on logits.
        precision: "bf16-mixed" runs the module under autocast.
        seed: Seed of the module's random numbers until the first `start_epoch`.
        forward: Optional faster implementation of the module's forward pass.
        draws: Whether the module or the loss may draw random numbers. If not, the RNGs are not swapped, which takes
            a fifth of a small network's step.

    Example:
        >>> import torch
        >>> from anabranch import Batch, Rule
        >>> from anabranch.objectives import BackPropagation
        >>> objective = BackPropagation(torch.nn.Linear(2, 2))
        >>> batch = Batch(torch.eye(2), torch.tensor([0, 1]))
        >>> loss, gradient = objective.gradient(batch)
        >>> gradient.shape  # 4 weights and 2 biases
        torch.Size([6])
        >>> optimizer = Rule(learning_rate=0.1).build(objective.weights)
        >>> losses = [objective.descend(batch, optimizer) for _ in range(10)]
        >>> losses[-1] < loss
        True
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        loss: Loss = F.cross_entropy,
        precision: Precision = "float32",
        seed: int = 0,
        forward: Callable[[Tensor], Tensor] | None = None,
        draws: bool = True,
    ) -> None:
        self._forward_pass, self._draws = forward, draws
        self._module, self._loss, self._precision = module, loss, precision
        self._flat = FlatParameters(trained_parameters(module))
        self._weights, self._parameters = self._flat.weights, self._flat.parameters
        self._state, self._buffers = ModuleState(module, [self._flat]), CurrentBuffers(module)
        self._gradient = torch.zeros_like(self._weights)
        self._parts = split_into_views(self._gradient, self._parameters)
        self._ends = list(accumulate(part.numel() for part in self._parts))
        # A loss may have buffers, such as a running center. A loss with trained parameters is part of the module.
        loss = loss.function if isinstance(loss, ModelLoss | LossOfProbabilities) else loss
        separate = isinstance(loss, nn.Module) and all(part is not loss for part in module.modules())
        self._loss_state = ModuleState(cast(nn.Module, loss)) if separate else None
        self._unused: list[int] = []
        # Stacks of standard layers use all their parameters, so ranks need not exchange the unused ones in each step.
        self._uses_all = all(is_standard_layer(type(part)) for part in module.modules())
        self._noise = ModuleNoise(self._weights.device, seed)
        self._factors: LinearFactors | None = None
        self._recurrent = find_recurrent_layers(module)
        # Small gradients are captured too. They would stay between the large ones, and fragment the heap.
        self._captured = range(len(self._parts) if len(self._weights) >= _MIN_CAPTURED else 0)
        self._steps_in_parts = True  # whether the last optimizer could do without the flat gradient
        self._has_single_pass: bool | None = None  # whether no step has run autograd twice; None before the first

    @property
    def weights(self) -> Tensor:
        """The trained parameters as one flat tensor of shape [P], in the order of `module.parameters()`."""
        return self._weights

    def shapes(self) -> Shapes:
        """Return the shapes of the trained parameters, in order."""
        return [parameter.shape for parameter in self._parameters]

    def start_epoch(self, seed: int) -> None:
        """Seed the module's random numbers for the next epoch."""
        self._noise.seed(seed)

    def streams(self) -> Sequence[RandomStream]:
        """Return the RNGs that the module draws from, for checkpointing."""
        return self._noise.streams()

    def buffers(self) -> Sequence[Tensor]:
        """Return the module's buffers."""
        return self._buffers

    def state(self) -> dict[str, Tensor]:
        """Return the module's buffers, its extra state, and the parameters that were frozen during training."""
        of_loss = self._loss_state.tensors() if self._loss_state else {}
        return self._state.tensors() | {_LOSS_PREFIX + name: tensor for name, tensor in of_loss.items()}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the state of the module and the loss from tensors that `state` returned earlier."""
        self._state.load({name: tensor for name, tensor in tensors.items() if not name.startswith(_LOSS_PREFIX)})
        if self._loss_state:
            self._loss_state.load(
                {name.removeprefix(_LOSS_PREFIX): x for name, x in tensors.items() if name.startswith(_LOSS_PREFIX)}
            )

    def share_state(self, comm: Communicator, examples: int | None = None, *, pool: bool = False) -> None:
        """Synchronize the buffers and other state of the module and the loss across ranks. Collective."""
        share_state(comm, self._state, examples, pool=pool)
        if self._loss_state:
            share_state(comm, self._loss_state, examples, pool=pool)

    def parameter_names(self) -> frozenset[str]:
        """Return the names that the module's parameters have now."""
        return frozenset(name for name, _ in self._module.named_parameters())

    def adopt_changes(self) -> bool:
        """Copy parameter changes made by user code into the flat weight tensor.

        Return whether any parameter was frozen or unfrozen.

        Raises:
            UsageError: A parameter requires a gradient but is not among the weights.
        """
        frozen = set(self._flat.frozen)
        self._flat.pull()
        self._state.check_trainable()
        return frozen != self._flat.frozen

    def unused(self) -> Sequence[int] | None:
        """Return the indices of the parameters that received no gradient from the last batch.

        Return None if the model always uses all of its parameters.
        """
        return None if self._uses_all else self._unused

    def writes_weights(self) -> bool | None:
        """Return whether computing a gradient changes the weights, or None if it runs a user's code, which might."""
        modules = list(self._module.modules())
        if any(isinstance(part, nn.Embedding | nn.EmbeddingBag) and part.max_norm is not None for part in modules):
            return True
        is_standard_loss = str(getattr(self._loss, "__module__", "")).startswith(("torch.nn.", "anabranch."))
        is_modified = any(has_hooks(part) or "forward" in vars(part) for part in modules)
        return False if self._uses_all and is_standard_loss and not is_modified else None

    def use_buffers(self, weights: Tensor, gradient: Tensor) -> None:
        """Move the module to `weights` [P], which hold the same values, and write gradients to `gradient` [P]."""
        self._flat.move_to(weights)
        self._weights, self._gradient = weights, gradient
        self._parts = split_into_views(gradient, self._parameters)
        for parameter, part in zip(self._parameters, self._parts, strict=True):
            if parameter.grad is not None:
                parameter.grad = part

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over the batch and its flat gradient of shape [P].

        Raises:
            UsageError: The batch has no labels.
        """
        with self._hooked(self._capture, self._captured):
            loss = self._differentiate(batch)
        self._flatten_gradients()
        return loss, self._gradient

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        """Return the loss and gradient, calling `ready` as soon as each parameter's gradient has been computed.

        Reentrant activation checkpointing, or a module that calls `backward` itself, runs autograd several times, and
        each run may add to a gradient. The first call looks for that, and reports the gradient only at the end. So do
        all calls for such a module.
        """
        if self._flat.aliases:  # The gradients of tied parameters are final only after they have been summed.
            return Objective.gradient_in_parts(self, batch, ready)
        reported: set[int] = set()
        passes: set[int] = set()

        def report(index: int) -> None:
            reported.add(index)
            ready(self._gradient, self._ends[index] - self._parts[index].numel(), self._ends[index])

        def on_gradient(index: int, parameter: Tensor) -> None:
            if index in reported:
                raise UsageError(
                    "A parameter received a second gradient after its first had been sent to the other workers. Use "
                    "activation checkpointing with use_reentrant=False, or pass Allreduce(overlap=False) or "
                    "--no-overlap."
                )
            passes.add(get_backward_pass_id())
            self._capture(index, parameter)
            if self._has_single_pass and len(passes) == 1 and parameter.grad is self._parts[index]:
                report(index)

        indices = range(len(self._parameters))
        with self._hooked(on_gradient, indices):
            loss = self._differentiate(batch)
        self._has_single_pass = self._has_single_pass is not False and len(passes) <= 1
        self._flatten_gradients()
        for index in reversed(indices):
            if index not in reported:
                report(index)
        return loss, self._gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss, the gradient, and the output gradients and inputs of each linear layer."""
        if self._factors is None:
            self._factors = LinearFactors(self._module)
        with self._factors.collecting():
            loss, gradient = self.gradient(batch)
        return loss, gradient, self._factors.get_verified_factors(gradient)

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """Take one optimizer step on `batch` and return the loss. The cache hint `again` is ignored.

        If possible, the optimizer reads each parameter's gradient directly, which saves copying them into one tensor.
        The result is bitwise identical either way.
        """
        with nullcontext() if self._steps_in_parts else self._hooked(self._capture, self._captured):
            loss = self._differentiate(batch)
        gradients = [gradient for gradient in self._dense_gradients() if gradient is not None]
        is_regular = not (self._unused or self._flat.aliases)
        self._steps_in_parts = is_regular and optimizer.step_in_parts(self._flat.parts, gradients)
        if not self._steps_in_parts:
            self._flatten_gradients()
            optimizer.step(self._gradient, self._unused)
        return loss

    def part(self) -> NetworkPart:
        """Return the whole module as one `NetworkPart`, for strategies that train groups of layers independently."""
        return LocalNetworkPart(self, self._module)

    def differentiate(
        self, outputs: Callable[[], Tensor], cost: OutputLoss | None, y: Tensor | None
    ) -> tuple[float, Tensor]:
        """Return the loss and flat gradient for a custom forward function `outputs` and loss function `cost`.

        The loss is `cost(result)` or, if `cost` is None, the objective's loss with the targets `y`.
        """
        value = self._backward(outputs, cost or partial(self._compute_loss, y))
        self._flatten_gradients()
        return value, self._gradient

    def _differentiate(self, batch: Batch) -> float:
        """Run the forward and backward pass, leave the gradients in `.grad`, and return the mean loss."""
        if not self._module.training:
            self._module.train()
        forward = partial(call_module, self._module, batch, self._loss)
        if self._forward_pass is not None:
            forward = partial(self._forward_pass, batch.x)
        return self._backward(forward, partial(self._compute_loss, batch.y))

    def _compute_loss(self, y: Tensor | None, output: Tensor) -> Tensor:
        if isinstance(self._loss, ModelLoss):
            return zero_if_unlabeled(self._loss(output, y), y)
        if y is None:
            raise UsageError(
                "Backpropagation needs labels, but the data has none. Provide labeled data. Unlabeled data can only "
                "be used to pretrain a DBN."
            )
        value = self._loss(output, y)
        return value if self._loss is F.cross_entropy else zero_if_unlabeled(value, y)

    @property
    def _caches_casts(self) -> bool:
        return True

    def _backward(self, outputs: Callable[[], Tensor], cost: OutputLoss) -> float:
        """Compute the loss `cost(outputs())`, backpropagate it into the parameters' `.grad`, and return it."""
        for parameter in self._parameters:
            parameter.grad = None  # Otherwise autograd would add to the previous gradient.
        device = "cpu" if self.weights.is_meta else self.weights.device.type
        packing = packing_weights(self._recurrent) if self._recurrent else nullcontext()
        is_mixed = self._precision == "bf16-mixed"
        sets_autocast = is_mixed or torch.is_autocast_enabled(device) or self._draws
        with torch.enable_grad(), self._noise.activate() if self._draws else nullcontext(), packing:
            with (
                torch.autocast(device, torch.bfloat16, is_mixed, self._caches_casts) if sets_autocast else nullcontext()
            ):
                output = outputs()
            if is_mixed:
                output = tree_map_only(Tensor, _to_float32, output)
            value = cost(output)
            torch.autograd.backward(value)
        self._flat.pull()  # The forward pass may have replaced `.data` or frozen a layer.
        self._unused = [index for index, parameter in enumerate(self._parameters) if parameter.grad is None]
        return loss_to_scalar(value)

    def _dense_gradients(self) -> list[Tensor | None]:
        """Return the dense gradient of each parameter, or None for a parameter that the loss does not depend on."""
        return [_to_dense(parameter.grad) for parameter in self._parameters]

    @contextmanager
    def _hooked(self, hook: Callable[[int, Tensor], object], indices: Sequence[int]) -> Iterator[None]:
        """Call `hook(index, parameter)` whenever autograd has added to the gradient of one of these parameters."""
        with ExitStack() as stack:
            for index in indices:
                if (leaf := self._parameters[index]).requires_grad:
                    stack.enter_context(leaf.register_post_accumulate_grad_hook(partial(hook, index)))  # type: ignore[no-untyped-call]
            yield

    def _capture(self, index: int, parameter: Tensor) -> None:
        """Move a dense gradient into the flat one, so that autograd can reuse its memory for the next layer."""
        gradient, part = parameter.grad, self._parts[index]
        if gradient is None or gradient is part or gradient.layout is not torch.strided or gradient.requires_grad:
            return
        if (gradient.shape, gradient.dtype, gradient.device) == (part.shape, part.dtype, part.device):
            parameter.grad = part.copy_(gradient)

    def _flatten_gradients(self) -> None:
        """Copy all parameter gradients into the flat gradient, and point each `.grad` at its slice."""
        gradients = self._dense_gradients()
        pairs = zip(self._parts, gradients, strict=True)
        if copies := [(part, new) for part, new in pairs if new is not None and new is not part]:
            copy_each([part for part, _ in copies], [new for _, new in copies])
        for parameter, part, new in zip(self._parameters, self._parts, gradients, strict=True):
            if new is None:
                part.zero_()
            parameter.grad = part
        for alias in self._flat.aliases:
            if alias.index not in self._unused:
                alias.view_of(self._parts[alias.owner]).add_(self._parts[alias.index])
                self._parts[alias.index].zero_()
                self._unused = [index for index in self._unused if index != alias.owner]


def _to_dense(gradient: Tensor | None) -> Tensor | None:
    """Convert a sparse gradient to a dense one. Dense gradients and None are returned unchanged."""
    return gradient if gradient is None or gradient.layout is torch.strided else gradient.to_dense()


def _to_float32(output: Tensor) -> Tensor:
    """Cast a floating-point output to float32, so that the loss is not computed in autocast's lower precision."""
    return output.float() if output.is_floating_point() else output


class LocalNetworkPart:
    """The group of network layers on this rank, for strategies that train each group independently.

    Args:
        objective: Objective that provides the weights, RNG state and precision.
        module: Module that contains the layers: the whole network, or one pipeline stage.
        number: Index of this group of layers, counted from the input.
        comm: Communicator of the ranks that hold the groups, in order. None for a whole network.
        shapes: Input and output shape of one example.
        on_pass: Callback `(examples, back=...)` that is called for each forward (`back=False`) or backward pass.
    """

    def __init__(
        self,
        objective: BackPropagation,
        module: nn.Module,
        number: int = 0,
        comm: Communicator | None = None,
        shapes: tuple[Shape, Shape] = ((), ()),
        on_pass: Callable[..., None] | None = None,
    ) -> None:
        self.number, self.comm, self.shapes = number, comm, shapes
        self.count = comm.size if comm else 1
        self._objective, self._module, self._on_pass = objective, module, on_pass

    def outputs(self, x: Tensor) -> Tensor:
        with evaluating(self._module), torch.no_grad():
            outputs: Tensor = self._module(x)
        self._report_pass(len(x), back=False)
        return outputs

    def gradient(self, x: Tensor, cost: OutputLoss | None = None, y: Tensor | None = None) -> LossAndGradients:
        if not self._module.training:
            self._module.train()
        x = x.detach().requires_grad_(self.number > 0)
        value, gradient = self._objective.differentiate(partial(self._module, x), cost, y)
        self._report_pass(len(x), back=False)
        self._report_pass(len(x), back=True)
        return value, gradient, x.grad

    def _report_pass(self, examples: int, *, back: bool) -> None:
        if self._on_pass:
            self._on_pass(examples, back=back)
