"""Optimizer settings, and wrappers that apply a torch.optim optimizer and its schedule to one flat tensor."""

import inspect
import math
import warnings
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, TypeVar, get_args

import torch
from torch import Tensor
from torch.optim import lr_scheduler

from anabranch.errors import UsageError, flag, unknown_name
from anabranch.kernels import Memory
from anabranch.kernels.products import PLAIN, get_matmul_backend
from anabranch.kernels.update import momentum_step_without_decay
from anabranch.utils.deprecation import with_deprecated_names
from anabranch.utils.global_state import exclusive

RuleName = Literal["sgd", "adagrad", "adam", "adamw"]
Schedule = Literal["constant", "linear", "cosine"]
Decay = Literal["all", "weights"]
WEIGHT_DECAY = 0.01
"""The default weight decay of AdamW, the same as in torch."""
Shapes = Sequence[torch.Size]
"""The shapes of the parameters in a flat tensor, in order."""
NormFunction = Callable[[Tensor], Tensor]
"""A function that returns the scalar L2 norm of a flat vector [P], including any shards on other ranks."""
OptimizerKind = TypeVar("OptimizerKind", bound=torch.optim.Optimizer)


@dataclass(frozen=True)
class Rule:
    """The settings of an optimizer and its learning rate schedule.

    Attributes:
        name: Optimizer from torch.optim: "sgd", "adagrad", "adam" or "adamw".
        learning_rate: Base learning rate, which the warm-up and the schedule scale.
        momentum: Momentum of SGD. The other optimizers ignore it.
        early_momentum: Momentum of SGD in the first `early_epochs` epochs. Hinton's practical guide to training RBMs
            uses 0.5 for five epochs, and then 0.9.
        early_epochs: Number of epochs that use `early_momentum`.
        schedule: Learning rate schedule. "linear" and "cosine" decay to zero over `epochs` or `steps`, and then
            stay at zero.
        epochs: Length of the schedule in epochs, including the warm-up. The rate changes once per epoch.
        nesterov: Whether SGD uses Nesterov momentum, as defined by torch. Ignored if `momentum` is 0.
        beta_1: Decay rate of the first-moment estimate of Adam and AdamW (Kingma & Ba 2015).
        beta_2: Decay rate of the second-moment estimate of Adam and AdamW.
        epsilon: Term that Adam and AdamW add to the square root of the second moment.
        clip_norm: Maximum gradient norm. A larger gradient is scaled down in place before the update. Workers that push
            gradients to a server clip them before pushing.
        warm_up: Number of epochs in which the learning rate rises linearly, before the schedule starts.
        decay: Parameters that AdamW's weight decay applies to: "all", or "weights" (two or more dimensions).
        weight_decay: Decoupled weight decay of AdamW (Loshchilov & Hutter 2019). Each step shrinks the parameters by
            this fraction times the learning rate.
        steps: Length of the schedule in updates, including the warm-up. The rate then changes after every update, as
            with the schedules of transformers, and `epochs` does not affect it.
        warm_up_steps: Number of updates in which the learning rate rises linearly from zero.

    Raises:
        UsageError: If a setting is unknown or out of range.

    Example:
        Pass a rule to a strategy, as in `anabranch.Allreduce(rule)`, or build an optimizer from it:

        >>> import torch
        >>> from anabranch.optim import Rule
        >>> rule = Rule("sgd", learning_rate=0.5, schedule="linear", epochs=2)
        >>> weights = torch.ones(2)
        >>> optimizer = rule.build(weights)
        >>> optimizer.step(torch.tensor([1.0, -1.0]))
        >>> weights.tolist()
        [0.5, 1.5]
        >>> optimizer.advance(epoch=1)
        >>> optimizer.learning_rate
        0.25
    """

    name: RuleName = "sgd"
    learning_rate: float = 0.1
    momentum: float = 0.0
    early_momentum: float = 0.0
    early_epochs: int = 0
    schedule: Schedule = "constant"
    epochs: int | None = None
    nesterov: bool = False
    beta_1: float = 0.9
    beta_2: float = 0.999
    epsilon: float = 1e-8
    clip_norm: float | None = None
    warm_up: int = 0
    decay: Decay = "all"
    weight_decay: float = WEIGHT_DECAY
    steps: int | None = None
    warm_up_steps: int = 0

    def __post_init__(self) -> None:
        if self.name not in get_args(RuleName):
            raise unknown_name("optimizer", self.name, get_args(RuleName))
        if self.schedule not in get_args(Schedule):
            raise unknown_name("schedule", self.schedule, get_args(Schedule))
        if self.decay not in get_args(Decay):
            raise unknown_name("decay", self.decay, get_args(Decay))
        self._check_steps()
        if self.schedule != "constant" and self.epochs is None and self.steps is None:
            raise UsageError(f"The {self.schedule} schedule requires a number of epochs. Pass Rule(..., epochs=N).")
        if not (math.isfinite(self.learning_rate) and self.learning_rate > 0):
            raise UsageError(f"The learning rate must be a positive number, but got {self.learning_rate}.")
        for value in (self.momentum, self.early_momentum):
            if not 0 <= value < 1:
                raise UsageError(f"Momentum must be in [0, 1), but got {value}.")
        if not (0 <= self.beta_1 < 1 and 0 <= self.beta_2 < 1):
            raise UsageError(f"Adam's beta_1 and beta_2 must be in [0, 1), but got {self.beta_1} and {self.beta_2}.")
        if not (math.isfinite(self.epsilon) and self.epsilon > 0):
            raise UsageError(f"Adam's epsilon must be a positive number, but got {self.epsilon}.")
        if self.early_epochs < 0:
            raise UsageError(f"The number of early-momentum epochs must be 0 or more, but got {self.early_epochs}.")
        if not 0 <= self.weight_decay < math.inf:
            raise UsageError(
                f"Weight decay must be finite and 0 or more, but got {self.weight_decay}. Try {WEIGHT_DECAY}."
            )
        if self.clip_norm is not None and not (math.isfinite(self.clip_norm) and self.clip_norm > 0):
            raise UsageError(f"The gradient clipping norm must be a positive number, but got {self.clip_norm}. Try 1.")
        if self.warm_up < 0:
            raise UsageError(f"The number of warm-up epochs must be 0 or more, but got {self.warm_up}.")
        if self.epochs is not None and self.warm_up and self.warm_up >= self.epochs:
            raise UsageError(
                f"The warm-up of {self.warm_up} epochs must be shorter than the total of {self.epochs} epochs. "
                "Use a shorter warm-up."
            )

    def _check_steps(self) -> None:
        if self.steps is not None and self.steps < 1:
            raise UsageError(f"The length of the schedule must be 1 step or more, but got {self.steps}.")
        if self.warm_up_steps < 0:
            raise UsageError(f"The number of warm-up steps must be 0 or more, but got {self.warm_up_steps}.")
        if self.is_per_update and self.warm_up:
            raise UsageError(
                f"A warm-up in epochs ({flag('warm_up')}) cannot be combined with a schedule in steps. "
                f"Use {flag('warm_up_steps')} instead."
            )
        if self.warm_up_steps and self.steps is None and self.schedule != "constant":
            raise UsageError(
                f"The {self.schedule} schedule with a warm-up in steps requires a number of steps. "
                "Pass Rule(..., steps=N)."
            )
        if self.steps is not None and self.warm_up_steps > self.steps:
            raise UsageError(
                f"The warm-up of {self.warm_up_steps} steps is longer than the total of {self.steps} steps. "
                "Use a shorter warm-up."
            )

    @property
    def is_per_update(self) -> bool:
        """Whether the learning rate changes after every update, instead of once per epoch."""
        return bool(self.warm_up_steps) or (self.steps is not None and self.schedule != "constant")

    def compute_rate(self, updates: int) -> float:
        """Return the learning rate that follows `updates` updates, for a schedule in steps."""
        if updates < self.warm_up_steps:
            return self.learning_rate * (updates / self.warm_up_steps)
        if self.steps is None or self.schedule == "constant":
            return self.learning_rate
        if updates >= self.steps:
            return 0.0
        length = self.steps - self.warm_up_steps
        if self.schedule == "linear":
            return self.learning_rate * ((self.steps - updates) / length)
        return self.learning_rate * (0.5 * (1 + math.cos(math.pi * ((updates - self.warm_up_steps) / length))))

    @property
    def is_plain(self) -> bool:
        """Whether the optimizer is SGD without momentum."""
        return self.name == "sgd" and not (self.momentum or self.early_momentum)

    @property
    def length(self) -> int:
        """The length of the learning rate schedule in epochs, at least 1."""
        return max(1, self.epochs or 1, self.warm_up)

    def build(
        self, weights: Tensor, shapes: Shapes | None = None, length: NormFunction | None = None
    ) -> "FlatOptimizer":
        """Create an optimizer with these settings that updates `weights` in place.

        Args:
            weights: Flat parameter tensor [P].
            shapes: Shapes of the parameters in `weights`, if known.
            length: Function that computes the gradient norm for clipping, if this rank holds only a shard.

        Raises:
            UsageError: If `decay` is "weights" and `shapes` is None.
        """
        return FlatOptimizer(self, weights, shapes, length)


DEFAULT_RULE = Rule()
"""Plain SGD at a rate of 0.1."""

AHEAD = "ahead"
"""The optimizer state key for η μ (learning rate times momentum) of the last Nesterov step."""

_SKIPPED = "skipped"  # The key in Adam's state for the number of steps that each parameter has skipped.
_UPDATES = "updates"  # The state key for the position of a schedule in steps.


@dataclass(frozen=True)
class Momentum:
    """The state of SGD with momentum, for fused kernels that apply the update themselves.

    The update is v ← coefficient · v + g, and then w ← w - learning_rate · v.

    Attributes:
        velocity: The optimizer's momentum buffer v [P], not a copy.
        learning_rate: Current learning rate.
        coefficient: Current momentum coefficient.
    """

    velocity: Tensor
    learning_rate: float
    coefficient: float


@with_deprecated_names()
class FlatOptimizer:
    """A torch optimizer over one flat tensor, with its schedules. See `Rule.build` for the arguments."""

    def __init__(
        self, rule: Rule, weights: Tensor, shapes: Shapes | None = None, length: NormFunction | None = None
    ) -> None:
        if shapes is None and rule.decay == "weights" and len(weights):
            raise UsageError(
                "Rule(decay='weights') needs the parameter shapes to distinguish weights from biases. "
                "Provide the shapes in the objective, or use decay='all'."
            )
        self._rule, self._weights, self._shapes = rule, weights, shapes or [weights.shape]
        self._sizes = [shape.numel() for shape in self._shapes]
        self._length = length or partial(compute_total_norm, self._sizes)
        self._optimizer = _optimizer(rule, weights)
        self._scheduler = None if rule.is_per_update else _scheduler(rule, self._optimizer)
        self._epoch = 0
        self._set_updates(0)
        # The compiled SGD kernel is faster than torch's, but rounds differently.
        self._compiled = self.has_cheap_step and not rule.is_plain and weights.is_cpu and get_matmul_backend() != PLAIN
        self._set_momentum()

    @property
    def learning_rate(self) -> float:
        """The learning rate of the next update."""
        return float(self._optimizer.param_groups[0]["lr"])

    @property
    def step_scale(self) -> float:
        """The ratio of step size to gradient size: the learning rate for SGD, and 1 for adaptive optimizers.

        The steps of adaptive optimizers do not grow with the gradient.
        """
        return self.learning_rate if self._rule.name == "sgd" else 1.0

    worth = step_scale  # deprecated

    @property
    def has_cheap_step(self) -> bool:
        """Whether an optimizer step is cheap compared with computing the gradient.

        This is true for SGD without Nesterov momentum.
        """
        return self._rule.name == "sgd" and not self._rule.nesterov

    is_light = has_cheap_step  # deprecated

    @property
    def momentum(self) -> Momentum | None:
        """The SGD momentum state for fused update kernels, or None if they do not support this optimizer.

        They support only SGD without Nesterov momentum, gradient clipping or a schedule in steps.
        """
        is_supported = self.has_cheap_step and self._rule.clip_norm is None and not self._rule.is_per_update
        return self._get_sgd_state() if is_supported else None

    def _get_sgd_state(self) -> Momentum:
        state = self._optimizer.state[self._weights]
        if state.get("momentum_buffer") is None:
            state["momentum_buffer"] = torch.zeros_like(self._weights)
        group = self._optimizer.param_groups[0]
        return Momentum(state["momentum_buffer"], float(group["lr"]), float(group["momentum"]))

    def step(self, gradient: Tensor, skip: Sequence[int] = ()) -> None:
        """Update the weights in place.

        For meta tensors, only the norm for clipping is computed, so that its communication is still simulated.

        Args:
            gradient: The gradient [P].
            skip: Indices of parameters that have no gradient. As in torch, neither they nor their state change. This
                needs the parameters' shapes.
        """
        self._update(gradient, skip)
        self.advance_step()

    def advance_step(self) -> None:
        """Advance a schedule in steps by one update. `step` does this, so call it only for a step that is left out."""
        self._set_updates(self._updates + 1)

    def _set_updates(self, updates: int) -> None:
        self._updates = updates
        if self._rule.is_per_update:
            self._optimizer.param_groups[0]["lr"] = self._rule.compute_rate(updates)

    def _update(self, gradient: Tensor, skip: Sequence[int]) -> None:
        skip = skip if len(self._shapes) > 1 else ()
        if self._weights.is_meta:
            if self._rule.clip_norm is not None:
                self._length(gradient)
            return
        if self._rule.clip_norm is not None:
            clip(gradient, self._rule.clip_norm, self._length)
        if self._rule.decay == "weights":
            self._decay_weights(skip)
        if skip or _SKIPPED in self._optimizer.state.get(self._weights, ()):
            self._step_each_parameter(gradient, skip)
        elif self._compiled and gradient.shape == self._weights.shape and (sgd := self._get_sgd_state()).coefficient:
            w, v, g = (Memory(x).array for x in (self._weights, sgd.velocity, gradient))
            momentum_step_without_decay(w, v, g, w.dtype.type(sgd.learning_rate), w.dtype.type(sgd.coefficient))
            return
        else:
            self._weights.grad = gradient
            self._optimizer.step()
        group = self._optimizer.param_groups[0]
        if self._rule.name == "sgd" and self._rule.momentum and not group["momentum"]:
            self._store_velocity(gradient)
        if group.get("nesterov"):  # Store η μ, because the schedules may advance before it is needed.
            ahead = torch.tensor(group["lr"] * group["momentum"], dtype=torch.float64)
            self._optimizer.state[self._weights][AHEAD] = ahead

    def _step_each_parameter(self, gradient: Tensor, skip: Container[int]) -> None:
        """Update each parameter separately, leaving the parameters whose indices are in `skip` unchanged.

        Torch's optimizer runs on one view per parameter, each with its own step count.
        """
        optimizer, group = self._optimizer, self._optimizer.param_groups[0]
        state = self._initial_state() | optimizer.state[self._weights]
        skipped = state[_SKIPPED].tolist() if _SKIPPED in state else [0] * len(self._sizes)
        vectors = {name: torch.split(x, self._sizes) for name, x in state.items() if name != _SKIPPED and x.dim()}
        parts = zip(torch.split(self._weights, self._sizes), torch.split(gradient, self._sizes), strict=True)
        optimizer.state.clear()
        group["params"] = []
        for index, (part, part_gradient) in enumerate(parts):
            if index not in skip:
                part.grad = part_gradient
                group["params"].append(part)
                optimizer.state[part] = {name: views[index] for name, views in vectors.items()}
                if "step" in state:
                    optimizer.state[part]["step"] = state["step"] - skipped[index]
        if group["params"]:
            optimizer.step()
        group["params"] = [self._weights]
        optimizer.state.clear()
        optimizer.state[self._weights] = state
        if "step" in state:
            state["step"] += 1
        if _SKIPPED in state:
            state[_SKIPPED] = torch.tensor([count + (n in skip) for n, count in enumerate(skipped)], device="cpu")

    def _initial_state(self) -> dict[str, Tensor]:
        """Create any missing optimizer state (such as momentum) as flat tensors that cover all parameters.

        Torch would otherwise create separate state tensors for each parameter.
        """
        state, weights = self._optimizer.state[self._weights], self._weights
        if self._rule.name in ("adam", "adamw"):
            names = [name for name in ("exp_avg", "exp_avg_sq") if name not in state]
            counters = {"step": weights.new_zeros((), dtype=torch.float32), _SKIPPED: torch.zeros(len(self._sizes))}
            return counters | {name: torch.zeros_like(weights) for name in names}
        needs_velocity = self._optimizer.param_groups[0].get("momentum") and "momentum_buffer" not in state
        return {"momentum_buffer": torch.zeros_like(weights)} if needs_velocity else {}

    def step_in_parts(self, weights: list[Tensor], gradients: list[Tensor]) -> bool:
        """Take an optimizer step from per-parameter `gradients`, without first copying them into one flat tensor.

        Return False if this optimizer does not support such a step.
        `weights` are views that together cover the flat tensor, with one entry of `gradients` each.

        The result is bitwise identical to `step`. Only SGD without momentum or clipping is supported, because only its
        rounding is independent of how the tensor is split. Otherwise nothing is updated.
        """
        rule = self._rule
        if self._weights.is_meta or rule.name != "sgd" or rule.momentum or rule.early_momentum or rule.clip_norm:
            return False
        torch._foreach_add_(weights, gradients, alpha=-self.learning_rate)
        self.advance_step()
        return True

    def without_look_ahead(self) -> Tensor:
        """Return the flat weights with the look-ahead step of Nesterov momentum undone. Do not modify the result.

        Torch stores w = x - η μ v, the point at which the next gradient is computed. This returns x, using η and μ of
        the last step. Without Nesterov momentum, it returns the weights themselves.
        """
        state = self._optimizer.state.get(self._weights, {})
        ahead = float(state.get(AHEAD, 0.0))
        return torch.add(self._weights, state["momentum_buffer"], alpha=ahead) if ahead else self._weights

    def preview_step(self, gradient: Tensor) -> Tensor:
        """Return the flat weights that a step with `gradient` would produce, without changing the optimizer.

        Schedules in epochs are ignored: the step uses the settings of the first epoch.
        """
        weights = self._weights.clone()
        trial = FlatOptimizer(self._rule, weights, self._shapes, self._length)
        trial.restore(self.state())
        trial.step(gradient)
        return weights

    would_make = preview_step  # deprecated

    def advance(self, epoch: int) -> None:
        """Advance the learning rate and momentum schedules to the start of `epoch`, counted from 0.

        The schedules are never rewound.
        """
        with exclusive(warnings.catch_warnings()):
            # A resumed run advances the schedule before this process has made its first update.
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step", UserWarning)
            # Older torch releases warn about a call that their own SequentialLR makes.
            warnings.filterwarnings("ignore", "The epoch parameter in `scheduler.step", UserWarning)
            while self._epoch < epoch:
                if self._scheduler and self._epoch < self._rule.length:  # A cosine would rise again after its end.
                    self._scheduler.step()
                self._epoch += 1
        self._set_momentum()

    def state(self) -> dict[str, Tensor]:
        """Return the optimizer's state tensors by name: momentum buffers, accumulators and step counters.

        They may be absent before the first step.
        """
        position = {_UPDATES: torch.tensor(self._updates, device="cpu")} if self._rule.is_per_update else {}
        return dict(self._optimizer.state.get(self._weights, {})) | position

    def restore(self, state: dict[str, Tensor]) -> None:
        """Load optimizer state that the method `state` returned, copying it to the right device.

        Use `advance` to restore a schedule in epochs.
        """
        if _UPDATES in state:
            self._set_updates(int(state[_UPDATES]))
        state = {name: tensor for name, tensor in state.items() if name != _UPDATES}
        if state:
            self._optimizer.state[self._weights] = {
                name: self._copy_state_tensor(name, tensor) for name, tensor in state.items()
            }

    def _copy_state_tensor(self, name: str, tensor: Tensor) -> Tensor:
        """Copy an optimizer state tensor to the device on which torch expects it.

        Counters are kept on the CPU, unless a fused kernel reads them.
        """
        is_fused_counter = name == "step" and self._optimizer.param_groups[0]["fused"]
        device = (
            self._weights.device if (tensor.dim() and name != _SKIPPED) or is_fused_counter else torch.device("cpu")
        )
        return tensor.to(device, copy=True)

    def _decay_weights(self, skip: Container[int]) -> None:
        """Apply AdamW's weight decay to the parameters with two or more dimensions, so that biases do not decay.

        Torch's own decay is disabled.
        """
        if self._rule.name != "adamw":
            return
        for index, part in enumerate(torch.split(self._weights, self._sizes)):
            if len(self._shapes[index]) > 1 and index not in skip:
                part.mul_(1 - self.learning_rate * self._rule.weight_decay)

    def _store_velocity(self, gradient: Tensor) -> None:
        """Store `gradient` as the momentum buffer while momentum is 0, in case the schedule raises momentum later.

        Torch skips v ← 0 · v + g in that case, but the first step with momentum needs v.
        """
        state = self._optimizer.state[self._weights]
        velocity = state.get("momentum_buffer")
        state["momentum_buffer"] = gradient.clone() if velocity is None else velocity.copy_(gradient)

    def _set_momentum(self) -> None:
        if self._rule.name == "sgd" and self._rule.early_epochs:
            early = self._epoch < self._rule.early_epochs
            momentum = self._rule.early_momentum if early else self._rule.momentum
            self._optimizer.param_groups[0]["momentum"] = momentum


def clip(gradient: Tensor, norm: float, length: NormFunction) -> Tensor:
    """Clip the flat `gradient` in place to a maximum `norm`, like `clip_grad_norm_`, and return the factor applied.

    `length` is the function that computes the gradient's norm.
    """
    factor = torch.clamp(norm / (length(gradient) + 1e-6), max=1.0)
    if not gradient.is_cpu or factor.item() != 1:  # On a GPU, `item` would force a synchronization.
        gradient.mul_(factor)
    return factor


def compute_total_norm(sizes: list[int], x: Tensor) -> Tensor:
    """Return the L2 norm of the flat tensor `x` by combining the norms of its segments, whose lengths are `sizes`."""
    norms = torch.stack(torch._foreach_norm(x.split_with_sizes(sizes)))
    total_norm: Tensor = torch.linalg.vector_norm(norms)
    return total_norm


length_of_parts = compute_total_norm  # deprecated


def _optimizer(rule: Rule, weights: Tensor) -> torch.optim.Optimizer:
    # A fused optimizer makes one pass over memory instead of one per operation. Fused Adagrad is CPU-only.
    fused = weights.device.type == "cpu" if rule.name == "adagrad" else not weights.is_meta
    # On the CPU, the fused SGD of torch 2.13 updates only the last elements of a half-precision tensor.
    fused = fused and not (weights.is_cpu and weights.dtype.itemsize < 4)
    common: dict[str, Any] = {"lr": rule.learning_rate, "fused": fused}
    adam_options: dict[str, Any] = {"betas": (rule.beta_1, rule.beta_2), "eps": rule.epsilon}
    match rule.name:
        case "sgd":
            nesterov = rule.nesterov and rule.momentum > 0  # Torch rejects Nesterov with zero momentum.
            return _without_compile_wrappers(torch.optim.SGD)(
                [weights], momentum=rule.momentum, nesterov=nesterov, **common
            )
        case "adagrad":
            return _without_compile_wrappers(torch.optim.Adagrad)([weights], **common)
        case "adam":
            return _without_compile_wrappers(torch.optim.Adam)([weights], **adam_options, **common)
        case "adamw":
            decay = rule.weight_decay if rule.decay == "all" else 0.0
            return _without_compile_wrappers(torch.optim.AdamW)([weights], weight_decay=decay, **adam_options, **common)


def _without_compile_wrappers(optimizer_class: type[OptimizerKind]) -> type[OptimizerKind]:
    """Return a subclass of `optimizer_class` that avoids importing torch.compile, which takes about a second."""
    add_param_group, step = (
        inspect.unwrap(optimizer_class.add_param_group),
        torch.no_grad()(inspect.unwrap(optimizer_class.step)),
    )
    step.hooked = True  # Skip torch's profiler wrapper, which takes as long as the step itself for a small network.
    return type(optimizer_class.__name__, (optimizer_class,), {"add_param_group": add_param_group, "step": step})


def _scheduler(rule: Rule, optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
    if not rule.warm_up:
        return _make_decay_schedule(rule, optimizer, rule.length)
    warm_up = lr_scheduler.LinearLR(optimizer, start_factor=1 / (rule.warm_up + 1), total_iters=rule.warm_up)
    schedule = _make_decay_schedule(rule, optimizer, max(1, rule.length - rule.warm_up))
    return lr_scheduler.SequentialLR(optimizer, [warm_up, schedule], milestones=[rule.warm_up])


def _make_decay_schedule(rule: Rule, optimizer: torch.optim.Optimizer, epochs: int) -> lr_scheduler.LRScheduler:
    match rule.schedule:
        case "constant":
            return lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
        case "cosine":
            return lr_scheduler.CosineAnnealingLR(optimizer, T_max=epochs)
        case "linear":
            return lr_scheduler.LinearLR(optimizer, start_factor=1.0, end_factor=0.0, total_iters=epochs)
