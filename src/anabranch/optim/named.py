"""Creation of the torch optimizer that a `Rule` names."""

import inspect
from typing import Any

import torch
from torch import Tensor

from anabranch.optim.settings import RuleSettings
from anabranch.utils.portable import is_portable


def make_named_optimizer(rule: RuleSettings, weights: Tensor) -> torch.optim.Optimizer:
    """Create the optimizer `rule.name` with the flat tensor `weights` as its only parameter."""
    # A fused optimizer makes one pass over memory instead of one per operation. Fused Adagrad is CPU-only.
    fused = weights.device.type == "cpu" if rule.name == "adagrad" else not weights.is_meta
    # On the CPU, the fused SGD of torch 2.13 updates only the last elements of a half-precision tensor.
    fused = fused and not (weights.is_cpu and weights.dtype.itemsize < 4)
    fused = fused and not is_portable(weights.device)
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
        case "adamw" | "muon":  # `Muon` steps the matrices itself.
            decay = rule.weight_decay if rule.decay == "all" else 0.0
            return _without_compile_wrappers(torch.optim.AdamW)([weights], weight_decay=decay, **adam_options, **common)


def _without_compile_wrappers[OptimizerKind: torch.optim.Optimizer](
    optimizer_class: type[OptimizerKind],
) -> type[OptimizerKind]:
    """Return a subclass of `optimizer_class` that avoids importing torch.compile, which takes about a second."""
    add_param_group, step = (
        inspect.unwrap(optimizer_class.add_param_group),
        torch.no_grad()(inspect.unwrap(optimizer_class.step)),
    )
    step.hooked = True  # Skip torch's profiler wrapper, which takes as long as the step itself for a small network.
    return type(optimizer_class.__name__, (optimizer_class,), {"add_param_group": add_param_group, "step": step})
