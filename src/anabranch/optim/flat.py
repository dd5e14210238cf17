"""`FlatOptimizer`, which applies a torch.optim optimizer and its schedule to one flat tensor."""

from collections.abc import Container, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.kernels import Memory
from anabranch.kernels.products import PLAIN, get_matmul_backend
from anabranch.kernels.update import momentum_step_without_decay
from anabranch.optim.clipping import NormFunction, NormMode, combine_norms, compute_total_norm, scale_to_norm
from anabranch.optim.factories import SchedulerFactory
from anabranch.optim.named import make_named_optimizer
from anabranch.optim.partition import Cuts, Partition, divide_weights
from anabranch.optim.schedules import SCHEDULE_KEYS, Schedules
from anabranch.optim.settings import RuleSettings
from anabranch.optim.stored import PER_WEIGHT, SETTINGS_KEY, UserSettings
from anabranch.utils.torch_compat import add_to_each

Shapes = Sequence[torch.Size]
"""The shapes of the parameters in a flat tensor, in order."""

AHEAD = "ahead"
"""The optimizer state key for η μ (learning rate times momentum) of the last Nesterov step."""

_SKIPPED = "skipped"  # The key in Adam's state for the number of steps that each parameter has skipped.


def _is_per_weight(name: str, state: Tensor) -> bool:
    return bool(state.dim()) and name != _SKIPPED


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


class FlatOptimizer:
    """A torch optimizer over one flat tensor, with its schedules. See `Rule.build` for the arguments.

    `scheduler` creates a torch scheduler that steps after every update, in place of the schedule of `rule`.

    Attributes:
        norm_mode: When to record the gradient's norm for `take_norm`.
        rate_factor: A factor on the learning rate of normalized steps. No schedule or checkpoint sees it, and
            the weight decay of a step stays the same.
        must_match_other_devices: Whether other devices take the same step, so that it must not round to bfloat16.
        shared_settings: Another site's result of `list_settings`, which then holds within an update.
    """

    must_match_other_devices = False
    norm_mode: NormMode = "clipped"
    rate_factor = 1.0
    shared_settings: Sequence[float] = ()
    _norm: Tensor | None = None
    _partition: Partition | None = None  # If it is set, `_weights` and `_sizes` describe only this rank's slice.

    def __init__(
        self,
        rule: RuleSettings,
        weights: Tensor,
        shapes: Shapes | None = None,
        length: NormFunction | None = None,
        scheduler: SchedulerFactory | None = None,
    ) -> None:
        if shapes is None and rule.decay == "weights" and len(weights):
            raise UsageError(
                "Rule(decay='weights') needs the parameter shapes to distinguish weights from biases. "
                "Provide the shapes in the objective, or use decay='all'."
            )
        if rule.name == "muon" and not weights.is_meta:
            raise UsageError(
                "Muon needs to know the model's layers, so it can update only a worker's whole model in fit, train "
                "or compare. Use 'adamw' here."
            )
        self._rule, self._weights, self._shapes = rule, weights, shapes or [weights.shape]
        self._all_weights, self._sizes = weights, [shape.numel() for shape in self._shapes]
        self._length = length or partial(compute_total_norm, self._sizes)
        self._optimizers = self._make_optimizers()
        self._optimizer = self._optimizers[0]
        self._settings = self._describe_settings()
        self._schedules = Schedules(rule, self._optimizers, scheduler)
        if self._schedules.user_schedulers:
            self._settings = self._settings.with_schedulers(self._schedules.user_schedulers)
        # The compiled SGD kernel is faster than torch's, but rounds differently.
        self._compiled = self.has_cheap_step and not rule.is_plain and weights.is_cpu and get_matmul_backend() != PLAIN
        self._set_momentum()

    def _make_optimizers(self) -> Sequence[torch.optim.Optimizer]:
        return [make_named_optimizer(self._rule, self._weights)]

    def _describe_settings(self) -> UserSettings:
        return UserSettings()

    @property
    def learning_rate(self) -> float:
        """The learning rate of the next update."""
        return float(self._optimizer.param_groups[0]["lr"])

    @property
    def exposed(self) -> Sequence[torch.optim.Optimizer]:
        """The torch optimizers that the user's code has created or been given, and so may change."""
        return self._optimizers if self._settings != UserSettings() else ()

    @property
    def is_scheduled(self) -> bool:
        """Whether a schedule or a scheduler sets the learning rate."""
        return not self._schedules.is_constant

    @property
    def step_scale(self) -> float:
        """The ratio of step size to gradient size: the learning rate for SGD, and 1 for adaptive optimizers.

        The steps of adaptive optimizers do not grow with the gradient.
        """
        return self.learning_rate if self._rule.name == "sgd" else 1.0

    @property
    def has_cheap_step(self) -> bool:
        """Whether an optimizer step is cheap compared with computing the gradient.

        This is true for SGD without Nesterov momentum.
        """
        return self._rule.name == "sgd" and not self._rule.nesterov

    @property
    def momentum(self) -> Momentum | None:
        """The SGD momentum state for fused update kernels, or None if they do not support this optimizer.

        They support only SGD without Nesterov momentum, gradient clipping or a schedule in steps.
        """
        is_supported = self.has_cheap_step and self._rule.clip_norm is None and not self._schedules.is_per_update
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
        length = self._length
        if self._partition:
            slices, clips = self._partition, self._rule.clip_norm is not None  # Clipping cuts between parameters.
            gradient = gradient[slices.own]
            length = partial(slices.compute_total_norm if clips else slices.compute_norm_of_slices, self._sizes)
        if not self._weights.is_meta:
            if self._rule.clip_norm is not None:
                scale_to_norm(gradient, self._rule.clip_norm, norm := length(gradient))
                self._norm = norm if self._norm is None else self._norm
            elif self._needs_norm:
                self._norm = length(gradient)
            with self._adjusting_rates():
                self._update(gradient, skip)
        elif self._rule.clip_norm is not None:
            length(gradient)
        self.advance_step()

    def list_settings(self) -> list[float]:
        """Return the numbers that a schedule may change, such as the rate and the momentum."""
        from anabranch.optim.group_settings import encode_settings  # Only sites need it.

        return encode_settings(self._optimizers)

    def _adjusting_rates(self) -> AbstractContextManager[None]:
        if self.shared_settings:  # Exact steps have no rate factor.
            from anabranch.optim.group_settings import using_settings

            return using_settings(self._optimizers, self.shared_settings)
        if self.rate_factor == 1:
            return nullcontext()
        from anabranch.optim.scaling import raising_rates  # Only split batches need it.

        return raising_rates(self._optimizers, self.rate_factor)

    @property
    def normalizes_steps(self) -> bool:
        """Whether `rate_factor` has any effect."""
        from anabranch.optim.scaling import is_normalizing

        return any(map(is_normalizing, self._optimizers))

    @property
    def _decay(self) -> float:
        """The fraction by which the rule's weight decay shrinks a weight, within an update."""
        return self.learning_rate * self._rule.weight_decay / self.rate_factor

    @property
    def _needs_norm(self) -> bool:
        return self.norm_mode != "clipped" and self._norm is None

    def record_norm(self, gradient: Tensor) -> None:
        """Record the norm of `gradient` [P] for the log, if `step` will get something else, such as its signs."""
        if self.norm_mode == "clipped":  # Clipping will compute the norm of the wrong tensor, so hide that.
            self._norm = torch.tensor(torch.nan, device="cpu")
        elif not gradient.is_meta:
            self._norm = self._length(gradient)

    def take_norm(self) -> Tensor | None:
        """Return the norm, before clipping, of the first gradient since the last call. None or NaN if it is unknown."""
        norm, self._norm = self._norm, None
        return norm

    def advance_step(self) -> None:
        """Advance a schedule in steps by one update. `step` does this, so call it only for a step that is left out."""
        self._schedules.step()

    def _update(self, gradient: Tensor, skip: Sequence[int]) -> None:
        skip = skip if len(self._shapes) > 1 else ()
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
        vectors = {name: torch.split(x, self._sizes) for name, x in state.items() if _is_per_weight(name, x)}
        parts = zip(torch.split(self._weights, self._sizes), torch.split(gradient, self._sizes), strict=True)
        optimizer.state.clear()
        group["params"] = []
        for index, (part, part_gradient) in enumerate(parts):
            if index not in skip and len(part):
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
        if self._schedules.user_schedulers:  # A scheduler may set a momentum.
            return False
        if self.norm_mode == "collective":  # Other ranks may call `step`, and wait for this one's share of the norm.
            return False
        if self._needs_norm:  # Flattening gives the rounding of `step`.
            self._norm = combine_norms([gradient.reshape(-1) for gradient in gradients])
        add_to_each(weights, gradients, alpha=-self.learning_rate)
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
        trial = self._make_trial(weights)
        trial._schedules.restore(self._schedules.state() if self._rule.is_per_update else {})
        trial._load_state(self._get_state())
        trial.step(gradient)
        return weights

    def _make_trial(self, weights: Tensor) -> "FlatOptimizer":
        return FlatOptimizer(self._rule, weights, self._shapes, self._length)

    def plan_slices(self, ranks: int, *, skips: bool) -> list[int] | None:
        """Return the lengths of slices that `ranks` ranks can update with the bits of one whole update, or None.

        `skips` tells whether steps may skip parameters.
        """
        cuts: Cuts = "aligned"
        if self._rule.clip_norm is not None:
            cuts = "between aligned parameters"
        elif skips or _SKIPPED in self._optimizer.state.get(self._weights, ()):
            cuts = "in aligned parameters"
        return divide_weights([shape.numel() for shape in self._shapes], ranks, cuts)

    def shard(self, partition: Partition | None) -> None:
        """From now on, update only this rank's slice, and keep only its state. None undoes this. Collective.

        `step` then reads only that slice of the gradient. The slices must come from `plan_slices`.
        """
        state, sizes = self._gather_state(), [shape.numel() for shape in self._shapes]
        self._partition, self._sizes = partition, partition.count_own(sizes) if partition else sizes
        self.use_weights(self._all_weights)
        self._keep_own_state(state)

    def use_weights(self, weights: Tensor) -> None:
        """From now on, update `weights` [P], to which the model has moved."""
        previous, self._all_weights = self._weights, weights
        self._weights = weights[self._partition.own] if self._partition else weights
        self._replace_parameters(previous)

    def _replace_parameters(self, previous: Tensor) -> None:
        previous.grad = None
        self._optimizer.param_groups[0]["params"] = [self._weights]
        self._optimizer.state[self._weights] = self._optimizer.state.pop(previous, {})

    def _gather_state(self) -> dict[Any, Any]:
        return self._get_state()

    def _keep_own_state(self, state: dict[Any, Any]) -> None:
        if self._partition:
            state |= {name: x[self._partition.own].clone() for name, x in state.items() if _is_per_weight(name, x)}
        self._optimizer.state[self._weights] = state

    def advance(self, epoch: int) -> None:
        """Advance the learning rate and momentum schedules to the start of `epoch`, counted from 0.

        The schedules are never rewound.
        """
        self._schedules.advance(epoch)
        self._set_momentum()

    def state(self) -> dict[str, Tensor]:
        """Return the optimizer's state tensors by name: momentum buffers, accumulators and step counters.

        They may be absent before the first step. After `shard`, this call is collective and gathers the whole state.
        """
        return self._get_state() | self._schedules.state() | self._settings.to_state()

    def preallocated_state(self) -> dict[str, Tensor]:
        """Return an equivalent of `state` whose names and shapes are the same before and after the first step.

        `torch.distributed.checkpoint` loads only the tensors that a new object already has.
        """
        trial = FlatOptimizer(replace(self._rule, decay="all"), weights := self._weights.new_zeros(2))
        trial.step(torch.zeros_like(weights))
        zeros = {
            name: x.new_zeros(()).expand(self._weights.shape if _is_per_weight(name, x) else x.shape)
            for name, x in trial._get_state().items()
        }
        return zeros | self.state()

    def _get_state(self) -> dict[str, Tensor]:
        state = dict(self._optimizer.state.get(self._weights, {}))
        if self._partition:
            state |= {name: self._partition.gather(x) for name, x in sorted(state.items()) if _is_per_weight(name, x)}
        return state

    def share_state(self) -> dict[str, Tensor]:
        """Return the state without the schedule, for another site, as `sharing.py` describes."""
        return {PER_WEIGHT + name if _is_per_weight(name, x) else name: x for name, x in self._get_state().items()}

    def adopt_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Replace the state with what `share_state` has returned at another site."""
        self._optimizer.state.clear()
        self._load_state({name.removeprefix(PER_WEIGHT): x for name, x in tensors.items()})

    def check_state(self, state: Mapping[str, Tensor]) -> None:
        """Raise `CheckpointError` unless `state` was saved with the same user-defined optimizers and schedulers."""
        self._settings.check_state(state)

    def restore(self, state: dict[str, Tensor]) -> None:
        """Load optimizer state that the method `state` returned, copying it to the right device.

        Use `advance` to restore a schedule in epochs.
        """
        if not state:
            return
        self.check_state(state)
        self._schedules.restore(state)
        self._load_state({name: x for name, x in state.items() if name not in (*SCHEDULE_KEYS, SETTINGS_KEY)})

    def _load_state(self, state: dict[str, Tensor]) -> None:
        if state:
            self._optimizer.state[self._weights] = {
                name: self._copy_state_tensor(name, tensor) for name, tensor in state.items()
            }

    def _copy_state_tensor(self, name: str, tensor: Tensor) -> Tensor:
        """Copy an optimizer state tensor to the device on which torch expects it.

        Counters are kept on the CPU, unless a fused kernel reads them.
        """
        is_fused_counter = name == "step" and self._optimizer.param_groups[0]["fused"]
        device = self._weights.device if _is_per_weight(name, tensor) or is_fused_counter else torch.device("cpu")
        return tensor.to(device, copy=True)

    def _decay_weights(self, skip: Container[int]) -> None:
        """Apply AdamW's weight decay to the parameters with two or more dimensions, so that biases do not decay.

        Torch's own decay is disabled.
        """
        if self._rule.name != "adamw":
            return
        for index, part in enumerate(torch.split(self._weights, self._sizes)):
            if len(self._shapes[index]) > 1 and index not in skip:
                part.mul_(1 - self._decay)

    def _store_velocity(self, gradient: Tensor) -> None:
        """Store `gradient` as the momentum buffer while momentum is 0, in case the schedule raises momentum later.

        Torch skips v ← 0 · v + g in that case, but the first step with momentum needs v.
        """
        state = self._optimizer.state[self._weights]
        velocity = state.get("momentum_buffer")
        state["momentum_buffer"] = gradient.clone() if velocity is None else velocity.copy_(gradient)

    def _set_momentum(self) -> None:
        is_cycled = "max_momentum" in self._optimizer.param_groups[0]  # by a scheduler such as OneCycleLR
        if self._rule.name == "sgd" and self._rule.early_epochs and not is_cycled:
            early = self._schedules.epoch < self._rule.early_epochs
            momentum = self._rule.early_momentum if early else self._rule.momentum
            self._optimizer.param_groups[0]["momentum"] = momentum
