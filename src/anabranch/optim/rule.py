"""Update rules of torch.optim on one flat tensor, with schedules by the epoch."""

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

from anabranch.errors import UsageError, unknown_name
from anabranch.kernels import Memory
from anabranch.kernels.products import PLAIN, in_force
from anabranch.kernels.update import momentum_step_of_all
from anabranch.utils.global_state import exclusive

RuleName = Literal["sgd", "adagrad", "adam", "adamw"]
Schedule = Literal["constant", "linear", "cosine"]
Decay = Literal["all", "weights"]
WEIGHT_DECAY = 0.01
"""Of adamw, as torch has it."""
Shapes = Sequence[torch.Size]
"""Of the parameters that a flat tensor holds, in their order."""
Length = Callable[[Tensor], Tensor]
"""Of a vector [P] like the weights, [], wherever all of it is."""
OptimizerKind = TypeVar("OptimizerKind", bound=torch.optim.Optimizer)


@dataclass(frozen=True)
class Rule:
    """An update rule and its schedule, as data.

    Attributes:
        name: which rule of torch.optim.
        learning_rate: at the start.
        momentum: of SGD; the other rules have their own.
        early_momentum: until `early_epochs` have passed (Hinton's guide: 0.5 for five epochs, then 0.9).
        early_epochs: length of that phase, in epochs.
        schedule: course of the learning rate: constant, or falling to zero over `epochs` and staying there (linear,
            cosine).
        epochs: length of the schedule, in epochs; a rate that falls must be given one.
        nesterov: whether SGD looks ahead by its momentum, as torch has it; nothing where that is 0.
        beta_1: decay of the mean gradient of adam and adamw (Kingma & Ba 2015), which is their momentum.
        beta_2: decay of their mean square.
        epsilon: what they add to its root.
        clip_norm: the greatest norm of a gradient; a longer one is scaled down to it, in place, before the update.
            Who pushes gradients does so before.
        warm_up: epochs in which the learning rate rises linearly, before the schedule begins.
        decay: what the weight decay of adamw makes smaller: all parameters, or weights alone, those of two and more
            dimensions.
        weight_decay: by which part of themselves, for each unit of the learning rate (Loshchilov & Hutter 2019).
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

    def __post_init__(self) -> None:
        if self.name not in get_args(RuleName):
            raise unknown_name("update rule", self.name, get_args(RuleName))
        if self.schedule not in get_args(Schedule):
            raise unknown_name("schedule", self.schedule, get_args(Schedule))
        if self.schedule != "constant" and self.epochs is None:
            raise UsageError(f"a {self.schedule} schedule falls to zero over some epochs: give Rule(…, epochs=…), too.")
        if not (math.isfinite(self.learning_rate) and self.learning_rate > 0):
            raise UsageError(f"the learning rate must be a positive number, not {self.learning_rate}.")
        for value in (self.momentum, self.early_momentum):
            if not 0 <= value < 1:
                raise UsageError(f"momentum must lie in [0, 1), not {value}.")
        if not (0 <= self.beta_1 < 1 and 0 <= self.beta_2 < 1):
            raise UsageError(f"beta_1 and beta_2 must lie in [0, 1), not {self.beta_1} and {self.beta_2}.")
        if not (math.isfinite(self.epsilon) and self.epsilon > 0):
            raise UsageError(f"epsilon must be a positive number, not {self.epsilon}.")
        if self.early_epochs < 0:
            raise UsageError(f"the early phase cannot last {self.early_epochs} epochs: use 0 or more.")
        if not 0 <= self.weight_decay < math.inf:
            raise UsageError(f"a weight decay must be 0 or more, not {self.weight_decay}: try {WEIGHT_DECAY}.")
        if self.clip_norm is not None and not (math.isfinite(self.clip_norm) and self.clip_norm > 0):
            raise UsageError(f"gradients are clipped to a norm above 0, not to {self.clip_norm}: try 1.")
        if self.warm_up < 0:
            raise UsageError(f"a warm-up cannot last {self.warm_up} epochs: use 0 or more.")
        if self.epochs is not None and self.warm_up and self.warm_up >= self.epochs:
            raise UsageError(f"a warm-up of {self.warm_up} epochs leaves none of {self.epochs}: use a shorter one.")

    @property
    def is_plain(self) -> bool:
        """Whether a step is the gradient times the learning rate."""
        return self.name == "sgd" and not (self.momentum or self.early_momentum)

    @property
    def length(self) -> int:
        """Of the schedule, in epochs."""
        return max(1, self.epochs or 1, self.warm_up)

    def build(self, weights: Tensor, shapes: Shapes | None = None, length: Length | None = None) -> "FlatOptimizer":
        """The rule at work on `weights` [P], which hold parameters of these `shapes`, if that is known.

        `length` measures gradients of which only a part is here.

        Raises:
            UsageError: it is not known, but the rule tells parameters apart by it.
        """
        return FlatOptimizer(self, weights, shapes, length)


DEFAULT_RULE = Rule()
"""Plain SGD at a rate of 0.1."""

AHEAD = "ahead"
"""In an optimizer's state: η μ of the last step, where SGD looks ahead."""

_SKIPPED = "skipped"  # in Adam's state: how many steps each parameter has missed


@dataclass(frozen=True)
class Momentum:
    """What an update v ← coefficient · v + g; w ← w - learning_rate · v needs, for those who do it themselves.

    Attributes:
        velocity: v [P], the optimizer's own.
        learning_rate: in force now.
        coefficient: of momentum, in force now.
    """

    velocity: Tensor
    learning_rate: float
    coefficient: float


class FlatOptimizer:
    """A torch optimizer over one flat tensor, its schedule, and its state as named tensors."""

    def __init__(self, rule: Rule, weights: Tensor, shapes: Shapes | None = None, length: Length | None = None) -> None:
        if shapes is None and rule.decay == "weights" and len(weights):
            raise UsageError(
                "to tell weights from biases the rule needs the parameters' shapes: have the objective say."
            )
        self._rule, self._weights, self._shapes = rule, weights, shapes or [weights.shape]
        self._sizes = [shape.numel() for shape in self._shapes]
        self._length = length or partial(length_of_parts, self._sizes)
        self._optimizer = _optimizer(rule, weights)
        self._scheduler = _scheduler(rule, self._optimizer)
        self._epoch = 0
        # Our own pass is faster than torch's, but rounds otherwise.
        self._compiled = self.is_light and not rule.is_plain and weights.is_cpu and in_force() != PLAIN
        self._set_momentum()

    @property
    def learning_rate(self) -> float:
        """In force now."""
        return float(self._optimizer.param_groups[0]["lr"])

    @property
    def worth(self) -> float:
        """How far a gradient of 1 moves a weight now; 1 under rules whose steps do not grow with gradients."""
        return self.learning_rate if self._rule.name == "sgd" else 1.0

    @property
    def is_light(self) -> bool:
        """Whether an update takes next to no time beside its gradient: one of SGD without looking ahead."""
        return self._rule.name == "sgd" and not self._rule.nesterov

    @property
    def momentum(self) -> Momentum | None:
        """What a fused update needs under SGD; None under the other rules, and where SGD does more."""
        return self._sgd() if self.is_light and self._rule.clip_norm is None else None

    def _sgd(self) -> Momentum:
        state = self._optimizer.state[self._weights]
        if state.get("momentum_buffer") is None:
            state["momentum_buffer"] = torch.zeros_like(self._weights)
        group = self._optimizer.param_groups[0]
        return Momentum(state["momentum_buffer"], float(group["lr"]), float(group["momentum"]))

    def step(self, gradient: Tensor, skip: Sequence[int] = ()) -> None:
        """Update the weights in place. Meta tensors have nothing to update, but are measured.

        Args:
            gradient: The gradient [P].
            skip: Indices of parameters that have no gradient. As in torch, neither they nor their state change. This
                needs the parameters' shapes.
        """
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
        elif self._compiled and gradient.shape == self._weights.shape and (sgd := self._sgd()).coefficient:
            w, v, g = (Memory(x).array for x in (self._weights, sgd.velocity, gradient))
            momentum_step_of_all(w, v, g, w.dtype.type(sgd.learning_rate), w.dtype.type(sgd.coefficient))
            return
        else:
            self._weights.grad = gradient
            self._optimizer.step()
        group = self._optimizer.param_groups[0]
        if self._rule.name == "sgd" and self._rule.momentum and not group["momentum"]:
            self._keep_velocity(gradient)
        if group.get("nesterov"):  # kept, for the schedules may have gone on when somebody asks
            ahead = torch.tensor(group["lr"] * group["momentum"], dtype=torch.float64)
            self._optimizer.state[self._weights][AHEAD] = ahead

    def _step_each_parameter(self, gradient: Tensor, skip: Container[int]) -> None:
        """Let torch's optimizer step on the views of the parameters, each with its own count of steps."""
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
        """Return the missing entries of the state. Torch would create them for each view, not for the flat tensor."""
        state, weights = self._optimizer.state[self._weights], self._weights
        if self._rule.name in ("adam", "adamw"):
            names = [name for name in ("exp_avg", "exp_avg_sq") if name not in state]
            counters = {"step": weights.new_zeros((), dtype=torch.float32), _SKIPPED: torch.zeros(len(self._sizes))}
            return counters | {name: torch.zeros_like(weights) for name in names}
        needs_velocity = self._optimizer.param_groups[0].get("momentum") and "momentum_buffer" not in state
        return {"momentum_buffer": torch.zeros_like(weights)} if needs_velocity else {}

    def step_in_parts(self, weights: list[Tensor], gradients: list[Tensor]) -> bool:
        """As `step`, to the same bits, with all of `weights` in parts and a gradient for each; or nothing, and False.

        Only plain gradient descent rounds alike wherever parts end.
        """
        rule = self._rule
        if self._weights.is_meta or rule.name != "sgd" or rule.momentum or rule.early_momentum or rule.clip_norm:
            return False
        torch._foreach_add_(weights, gradients, alpha=-self.learning_rate)
        return True

    def without_look_ahead(self) -> Tensor:
        """Where the weights are without the look-ahead of Nesterov's momentum, [P]; not to be written to.

        What torch steps on then is w = x - η μ v, where the next gradient is taken: this is x, with η and μ of the last
        step. Other rules do not look ahead: it is `weights` itself.
        """
        state = self._optimizer.state.get(self._weights, {})
        ahead = float(state.get(AHEAD, 0.0))
        return torch.add(self._weights, state["momentum_buffer"], alpha=ahead) if ahead else self._weights

    def would_make(self, gradient: Tensor) -> Tensor:
        """The weights [P] after a step with `gradient` [P], of a rule without a schedule; nothing is changed."""
        weights = self._weights.clone()
        trial = FlatOptimizer(self._rule, weights, self._shapes, self._length)
        trial.restore(self.state())
        trial.step(gradient)
        return weights

    def advance(self, epoch: int) -> None:
        """Bring the schedules to the start of `epoch` (counted from 0). Only forward."""
        with exclusive(warnings.catch_warnings()):
            # A resumed run brings the schedule forward before its first update: the others were in an earlier process.
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step", UserWarning)
            # Earlier releases of torch warn of how their own SequentialLR begins its next schedule.
            warnings.filterwarnings("ignore", "The epoch parameter in `scheduler.step", UserWarning)
            while self._epoch < epoch:
                if self._epoch < self._rule.length:  # a cosine would rise again
                    self._scheduler.step()
                self._epoch += 1
        self._set_momentum()

    def state(self) -> dict[str, Tensor]:
        """Momentum buffers, accumulators and counters, by name; empty before the first step."""
        return dict(self._optimizer.state.get(self._weights, {}))

    def restore(self, state: dict[str, Tensor]) -> None:
        """Take over what `state()` returned, on any device. The schedule is not in it: `advance` sets that."""
        if state:
            self._optimizer.state[self._weights] = {name: self._own(name, tensor) for name, tensor in state.items()}

    def _own(self, name: str, tensor: Tensor) -> Tensor:
        """A copy where torch looks for it: a counter that its kernel does not read is on the CPU."""
        counted = name == "step" and self._optimizer.param_groups[0]["fused"]
        there = self._weights.device if (tensor.dim() and name != _SKIPPED) or counted else torch.device("cpu")
        return tensor.to(there, copy=True)

    def _decay_weights(self, skip: Container[int]) -> None:
        """What torch's rule does to all parameters, which it is told to leave alone."""
        if self._rule.name != "adamw":
            return
        for index, part in enumerate(torch.split(self._weights, self._sizes)):
            if len(self._shapes[index]) > 1 and index not in skip:
                part.mul_(1 - self.learning_rate * self._rule.weight_decay)

    def _keep_velocity(self, gradient: Tensor) -> None:
        """While there is no momentum torch leaves v ← 0 · v + g out, but the first step with momentum needs it."""
        state = self._optimizer.state[self._weights]
        velocity = state.get("momentum_buffer")
        state["momentum_buffer"] = gradient.clone() if velocity is None else velocity.copy_(gradient)

    def _set_momentum(self) -> None:
        if self._rule.name == "sgd" and self._rule.early_epochs:
            early = self._epoch < self._rule.early_epochs
            momentum = self._rule.early_momentum if early else self._rule.momentum
            self._optimizer.param_groups[0]["momentum"] = momentum


def clip(gradient: Tensor, norm: float, length: Length) -> Tensor:
    """Scale a gradient [P] down to `norm` if it is longer, as `clip_grad_norm_` of torch does; the factor []."""
    factor = torch.clamp(norm / (length(gradient) + 1e-6), max=1.0)
    if not gradient.is_cpu or factor.item() != 1:  # a GPU would have to be waited for
        gradient.mul_(factor)
    return factor


def length_of_parts(sizes: list[int], x: Tensor) -> Tensor:
    """Of a vector [P], from those of its parts of these `sizes`."""
    lengths = torch.stack(torch._foreach_norm(x.split_with_sizes(sizes)))
    found: Tensor = torch.linalg.vector_norm(lengths)
    return found


def _optimizer(rule: Rule, weights: Tensor) -> torch.optim.Optimizer:
    # Fused: one pass over memory instead of one per arithmetic operation. Adagrad has that on the CPU alone.
    fused = weights.device.type == "cpu" if rule.name == "adagrad" else not weights.is_meta
    # On the CPU, the fused SGD of torch 2.13 updates only the last elements of a half-precision tensor.
    fused = fused and not (weights.is_cpu and weights.dtype.itemsize < 4)
    common: dict[str, Any] = {"lr": rule.learning_rate, "fused": fused}
    averages: dict[str, Any] = {"betas": (rule.beta_1, rule.beta_2), "eps": rule.epsilon}
    match rule.name:
        case "sgd":
            ahead = rule.nesterov and rule.momentum > 0  # torch refuses to look ahead by nothing
            return _eager(torch.optim.SGD)([weights], momentum=rule.momentum, nesterov=ahead, **common)
        case "adagrad":
            return _eager(torch.optim.Adagrad)([weights], **common)
        case "adam":
            return _eager(torch.optim.Adam)([weights], **averages, **common)
        case "adamw":
            decay = rule.weight_decay if rule.decay == "all" else 0.0
            return _eager(torch.optim.AdamW)([weights], weight_decay=decay, **averages, **common)


def _eager(kind: type[OptimizerKind]) -> type[OptimizerKind]:
    """`kind` without the wrappers for torch's compiler, which they would import: a second, for nothing."""
    add_param_group, step = inspect.unwrap(kind.add_param_group), torch.no_grad()(inspect.unwrap(kind.step))
    step.hooked = True  # else torch would wrap it for its profiler, which takes a small network as long as the step
    return type(kind.__name__, (kind,), {"add_param_group": add_param_group, "step": step})


def _scheduler(rule: Rule, optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
    if not rule.warm_up:
        return _course(rule, optimizer, rule.length)
    rising = lr_scheduler.LinearLR(optimizer, start_factor=1 / (rule.warm_up + 1), total_iters=rule.warm_up)
    course = _course(rule, optimizer, max(1, rule.length - rule.warm_up))
    return lr_scheduler.SequentialLR(optimizer, [rising, course], milestones=[rule.warm_up])


def _course(rule: Rule, optimizer: torch.optim.Optimizer, epochs: int) -> lr_scheduler.LRScheduler:
    match rule.schedule:
        case "constant":
            return lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
        case "cosine":
            return lr_scheduler.CosineAnnealingLR(optimizer, T_max=epochs)
        case "linear":
            return lr_scheduler.LinearLR(optimizer, start_factor=1.0, end_factor=0.0, total_iters=epochs)
