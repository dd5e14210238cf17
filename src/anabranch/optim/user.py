"""Torch optimizers that a user creates, behind the interface of `FlatOptimizer`."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.optim import SGD, Optimizer, SparseAdam

from anabranch.comm.base import get_untimed
from anabranch.comm.tensors import broadcast_named_tensors
from anabranch.errors import UsageError
from anabranch.optim.clipping import NormFunction
from anabranch.optim.factories import (
    OptimizerFactory,
    OuterOptimizerFactory,
    ScaledOptimizer,
    SchedulerFactory,
    make_optimizers,
)
from anabranch.optim.flat import FlatOptimizer, Shapes
from anabranch.optim.partition import divide_weights
from anabranch.optim.rule import DEFAULT_RULE, Rule
from anabranch.optim.stored import UserSettings, decode_state, encode_state, is_plain_value, join_class_names, pad_state
from anabranch.utils.copy_on_write import get_writable_address
from anabranch.utils.torch_compat import has_step_hooks, load_optimizer_state

OptimizerBuilder = Callable[[Rule, Tensor, Shapes | None, NormFunction | None], FlatOptimizer]
"""A function with the arguments of `Rule.build`, including the rule, that creates the optimizer of a model."""

_NAMES_SHOWN = 3
_ADAMS = (optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam)
_ELEMENT_WISE = (SGD, *_ADAMS, optim.Adagrad, optim.Adadelta, optim.RMSprop, optim.Rprop, optim.ASGD)


class TorchOptimizers(FlatOptimizer):
    """One or more torch optimizers whose parameters are views of a flat tensor, stepped with a flat gradient.

    Args:
        optimizers: The optimizers.
        parameters: The consecutive views of `weights`.
        weights: The flat tensor [P].
        rule: Settings of which only the clipping and the schedule are used.
        length: Function that computes the gradient norm for clipping.
        scheduler: Function that creates a scheduler for each optimizer.
        scale: Factor for all learning rates. It applies after the schedule, which may set absolute rates.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        parameters: Sequence[nn.Parameter],
        weights: Tensor,
        rule: Rule = DEFAULT_RULE,
        length: NormFunction | None = None,
        scheduler: SchedulerFactory | None = None,
        scale: float = 1.0,
    ) -> None:
        self._optimizers, self._parameters, self._scale = optimizers, parameters, scale
        super().__init__(replace(rule, early_epochs=0), weights, [p.shape for p in parameters], length, scheduler)
        self._parts = self._split(weights)
        sparse = [each for each in optimizers if isinstance(each, SparseAdam)]
        self._sparse = {id(p) for p in _iter_parameters(sparse)}

    @classmethod
    def over_views(cls, factory: OuterOptimizerFactory, weights: Tensor, shapes: Shapes | None) -> "TorchOptimizers":
        """Create the outer optimizers that `factory` returns for views of `weights` with the given `shapes`."""
        shapes = shapes or [weights.shape]
        parts = weights.split_with_sizes([shape.numel() for shape in shapes])
        parameters = [nn.Parameter(part.view(shape)) for part, shape in zip(parts, shapes, strict=True)]
        optimizers = make_optimizers(factory, list(parameters), "outer_optimizer")
        named = {f"number {index} of shape {list(p.shape)}": p for index, p in enumerate(parameters)}
        _check_coverage(optimizers, named, named, "outer_optimizer")
        return cls(optimizers, parameters, weights)

    def _make_optimizers(self) -> Sequence[Optimizer]:
        return self._optimizers

    def _describe_settings(self) -> UserSettings:
        indices = {id(p): index for index, p in enumerate(self._parameters)}
        groups = [
            {name: value for name, value in group.items() if is_plain_value(value)}
            | {"params": [indices.get(id(p)) for p in group["params"]], "scale": self._scale}
            for optimizer in self._optimizers
            for group in optimizer.param_groups
        ]
        return UserSettings(join_class_names(self._optimizers), groups)

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first parameter group in the next update, or 0 if it has none."""
        return float(self._optimizer.param_groups[0].get("lr") or 0) * self._scale

    @property
    def step_scale(self) -> float:
        """The ratio of step size to gradient size: the learning rate if all optimizers are SGD, and otherwise 1."""
        return self.learning_rate if all(isinstance(each, SGD) for each in self._optimizers) else 1.0

    @property
    def has_cheap_step(self) -> bool:
        """False, because the step is never fused with the backward pass."""
        return False

    def step_in_parts(self, weights: list[Tensor], gradients: list[Tensor]) -> bool:  # noqa: ARG002
        """Return False, because only `step` is supported."""
        return False

    def _split(self, flat: Tensor) -> list[Tensor]:
        """Return a view of `flat` for each parameter. It is empty if another rank updates the parameter."""
        parts = zip(flat.split_with_sizes(self._sizes), self._shapes, strict=True)
        return [x.view(shape) if len(x) == shape.numel() else x for x, shape in parts]

    def plan_slices(self, ranks: int, *, skips: bool) -> list[int] | None:  # noqa: ARG002
        """Return the lengths of slices of whole parameters, or None if an optimizer may need to see all parameters."""
        if self.find_not_elementwise():
            return None
        return divide_weights([shape.numel() for shape in self._shapes], ranks, "between parameters")

    def find_not_elementwise(self) -> str:
        """Return the name of an optimizer that is not known to update each weight separately, or "" if all are."""
        for each in self._optimizers:
            if type(each) not in _ELEMENT_WISE:
                return type(each).__name__
            if has_step_hooks(each):
                return f"{type(each).__name__} with step hooks"
        return ""

    def locate_state(self) -> list[list[str]]:
        """Return, for each parameter, the names in `preallocated_state` of the tensors with a value per weight."""
        has_state = any(each.state for each in self._optimizers)
        with nullcontext() if has_state else self._trial_step(torch.zeros_like(self._weights)):
            names = {id(x): name for name, x in self._get_state().items()}
            return [
                [names[id(x)] for x in state.get(p, {}).values() if isinstance(x, Tensor) and x.shape == p.shape]
                for _, p, state in self._iter_states()
            ]

    def _replace_parameters(self, previous: Tensor) -> None:  # noqa: ARG002
        self._parts = self._split(self._weights)

    def _iter_states(self) -> Iterator[tuple[int, Tensor, dict[Tensor, Any]]]:
        """Yield the index of each parameter, the parameter, and the `state` of the optimizer that holds it."""
        states = {id(p): each.state for each in self._optimizers for p in _iter_parameters([each])}
        return ((index, p, states[id(p)]) for index, p in enumerate(self._parameters))

    def _gather_state(self) -> dict[Any, Any]:
        """Return the state of each parameter by its index, from the rank that updates it. Collective."""
        gathered = {index: state[p] for index, p, state in self._iter_states() if p in state}
        if self._partition:
            comm, local_state = get_untimed(self._partition.comm), encode_state(gathered)
            for rank in range(comm.size):
                received = broadcast_named_tensors(comm, local_state, rank)
                gathered |= {} if rank == comm.rank else decode_state(received)
        return gathered

    def _keep_own_state(self, state: dict[Any, Any]) -> None:
        for index, p, optimizer_state in self._iter_states():
            optimizer_state.pop(p, None)
            if index in state and self._sizes[index] == p.numel():
                optimizer_state[p] = state[index]

    def _update(self, gradient: Tensor, skip: Sequence[int]) -> None:
        stepped, skipped = [], set(skip)
        previous = [(p, p.grad) for p in self._parameters] if self._partition else []
        for index, (p, part, g) in enumerate(zip(self._parameters, self._parts, self._split(gradient), strict=True)):
            # A parameter outside the flat tensor is frozen, or shares the memory of one that has its gradient.
            if (
                index in skipped
                or not p.requires_grad
                or get_writable_address(p) != get_writable_address(part)
                or p.shape != part.shape
            ):
                p.grad = None
            else:
                p.grad = g.to_sparse(1) if id(p) in self._sparse else g
                stepped.append((p, part))
        with self._scaled_rates():
            for optimizer in self._optimizers:
                optimizer.step()
        for p, part in stepped:
            if get_writable_address(p) != get_writable_address(part):  # The optimizer has assigned to `.data`.
                p.data = part.copy_(p.detach())
        for p, grad in previous:  # Callbacks may look at the gradients of all parameters.
            p.grad = grad

    @contextmanager
    def _scaled_rates(self) -> Iterator[None]:
        rates = [(g, g["lr"]) for g in self._schedules.groups if self._scale != 1 and g.get("lr") is not None]
        for group, rate in rates:
            group["lr"] = rate * self._scale
        try:
            yield
        finally:
            for group, rate in rates:
                group["lr"] = rate

    def preview_step(self, gradient: Tensor) -> Tensor:
        """Return the flat weights that a step with `gradient` would produce, without changing the optimizers."""
        with self._trial_step(gradient.clone()):
            return self._weights.clone()

    def preallocated_state(self) -> dict[str, Tensor]:
        """Return an equivalent of `state` whose names and shapes are the same before and after the first step."""
        state = self.state()
        if any(each.state for each in self._optimizers):
            return pad_state(state, like=state)
        with self._trial_step(torch.zeros_like(self._weights)):
            return pad_state(state, like=self.state())

    @contextmanager
    def _trial_step(self, gradient: Tensor) -> Iterator[None]:
        """Take a step with `gradient`, and undo it when the context ends."""
        before, states = self._weights.clone(), deepcopy([each.state_dict() for each in self._optimizers])
        if not self._weights.is_meta:
            self._update(gradient, ())
        yield
        self._weights.copy_(before)
        for optimizer, state in zip(self._optimizers, states, strict=True):
            _load_state_dict(optimizer, state)

    def _get_state(self) -> dict[str, Tensor]:
        gathered = self._gather_state() if self._partition else {}
        for index, p, optimizer_state in self._iter_states():
            if index in gathered:
                optimizer_state[p] = gathered[index]
        states = [optimizer.state_dict() for optimizer in self._optimizers]
        if gathered:
            self._keep_own_state(gathered)
        for state in states:  # Other values, such as functions, are hyperparameters that the factory sets again.
            state["param_groups"] = [
                {name: value for name, value in group.items() if is_plain_value(value) or isinstance(value, Tensor)}
                for group in state["param_groups"]
            ]
        return encode_state(states)

    def share_state(self) -> dict[str, Tensor]:
        from anabranch.optim.sharing import share_optimizers  # Only sites need it.

        return share_optimizers(self._optimizers, self._parameters)

    def adopt_state(self, tensors: Mapping[str, Tensor]) -> None:
        from anabranch.optim.sharing import adopt_optimizers

        adopt_optimizers(self._optimizers, self._parameters, tensors)

    def _load_state(self, state: dict[str, Tensor]) -> None:
        for optimizer, saved in zip(self._optimizers, decode_state(state), strict=True):
            pairs = zip(optimizer.param_groups, saved["param_groups"], strict=True)
            # A schedule is replayed from the initial rates.
            saved["param_groups"] = [
                new | old | ({} if self._schedules.is_constant else {"lr": new["lr"]}) for new, old in pairs
            ]
            _load_state_dict(optimizer, saved)


def _load_state_dict(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Load `saved` into `optimizer`, and undo torch's conversion of state tensors to the dtype of their parameter."""
    load_optimizer_state(optimizer, saved)
    indices = [index for group in saved["param_groups"] for index in group["params"]]
    for index, parameter in zip(indices, _iter_parameters([optimizer]), strict=True):
        for name, value in saved["state"].get(index, {}).items():
            loaded = optimizer.state[parameter].get(name)
            if isinstance(value, Tensor) and isinstance(loaded, Tensor) and loaded.dtype != value.dtype:
                optimizer.state[parameter][name] = value.to(loaded.device)


@dataclass(frozen=True)
class UserOptimizer:
    """The functions with which each worker creates its optimizers and schedulers.

    Attributes:
        optimizer: Function of the worker's module. None selects the optimizer that the strategy's `Rule` names.
        scheduler: Function of an optimizer. None selects the schedule of the `Rule`.
    """

    optimizer: OptimizerFactory | None = None
    scheduler: SchedulerFactory | None = None

    def bind(self, module: nn.Module) -> OptimizerBuilder:
        """Return a function that builds the optimizer for the flat weights of the trainable parameters of `module`."""
        trained = {name: p for name, p in module.named_parameters() if p.requires_grad}

        def build(rule: Rule, weights: Tensor, shapes: Shapes | None, length: NormFunction | None) -> FlatOptimizer:
            if self.optimizer is None:
                return FlatOptimizer(rule, weights, shapes, length, self.scheduler)
            function, scale = self.optimizer, 1.0
            while isinstance(function, ScaledOptimizer):
                scale *= function.scale
                function = function.function
            with _requiring_grad(list(trained.values())):  # A resumed run may have frozen some since it began.
                optimizers = make_optimizers(function, module, "optimizer")
            _check_coverage(optimizers, trained, dict(module.named_parameters()), "optimizer")
            parameters = list(trained.values())
            return TorchOptimizers(optimizers, parameters, weights, rule, length, self.scheduler, scale)

        return build


@contextmanager
def _requiring_grad(parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    frozen = [p.requires_grad_() for p in parameters if not p.requires_grad]
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad = False


def _iter_parameters(optimizers: Sequence[Optimizer]) -> Iterator[Tensor]:
    return (p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"])


def _check_coverage(
    optimizers: Sequence[Optimizer], trained: Mapping[str, Tensor], known: Mapping[str, Tensor], function: str
) -> None:
    """Raise unless the optimizers hold each `trained` parameter once, and only parameters that are `known`."""
    names, covered = {id(p): name for name, p in known.items()}, set[int]()
    for parameter in _iter_parameters(optimizers):
        if id(parameter) not in names:
            raise UsageError(
                f"The {function} function optimizes a parameter of shape {list(parameter.shape)} that does not belong "
                "to its argument. Each worker has its own copy of the model, so take the parameters from the argument."
            )
        if id(parameter) in covered:
            raise UsageError(
                f"The {function} function optimizes the parameter {names[id(parameter)]} twice. Put it in one group."
            )
        covered.add(id(parameter))
    if missing := [name for name, p in trained.items() if id(p) not in covered]:
        more = f" and {len(missing) - _NAMES_SHOWN} more" if len(missing) > _NAMES_SHOWN else ""
        raise UsageError(
            f"The {function} function leaves out trainable parameters: {', '.join(missing[:_NAMES_SHOWN])}{more}. "
            "Add them to an optimizer, or freeze them with requires_grad_(False)."
        )
