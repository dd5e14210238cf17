"""Detection of a softmax or a sigmoid at the end of a user's module, and the choice of a loss that suits it."""

from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.data import Examples
from anabranch.data.tensors import batch_to_device
from anabranch.models.modes import eval_mode
from anabranch.models.trial import leaving_no_trace, without_compiling
from anabranch.objectives import Loss
from anabranch.objectives.model_loss import ModelLoss, logits_of
from anabranch.objectives.outputs import OutputKind, Outputs
from anabranch.objectives.probabilities import FinalActivation, LossOfProbabilities
from anabranch.training.inspection.model_checks import OperationWatch, run_trial_forward, trial_rows
from anabranch.types import Batch

_ACTIVATIONS: dict[str, FinalActivation] = {
    "softmax": "final softmax",
    "_softmax": "final softmax",
    "sigmoid": "final sigmoid",
    "sigmoid_": "final sigmoid",
}
_CLAMP = 1e-3  # A module may keep its probabilities this far from 0 and 1.
_ROUNDING = 1e-5


class _LastActivation(OperationWatch):
    """A mode that keeps the results of the last softmax and of the last sigmoid."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.results: dict[FinalActivation, Tensor] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        if activation := _ACTIVATIONS.get(func.__name__.partition(".")[0]):
            self.results[activation] = result.clone()
        return result


def find_output_kind(module: nn.Module, examples: Examples, outputs: Outputs) -> OutputKind:
    """Return the activation in which `module` ends, or the configured `outputs` if it returns no probabilities."""
    if outputs == "linear":
        return outputs
    activations = list[FinalActivation | None]()

    def forward(batch: Batch) -> None:
        with eval_mode(module), without_compiling(), _LastActivation() as watch:
            output = batch.through(module)
        activations.append(_identify(logits_of(output), watch.results))

    with suppress(Exception):  # Other code reports the errors of a module.
        run_trial_forward(module, _take_trial_batch(module, examples), examples.max_batch, forward)
    return (activations[0] or outputs) if len(set(activations)) == 1 else outputs


def _identify(output: Tensor, results: dict[FinalActivation, Tensor]) -> FinalActivation | None:
    output = output.cpu().double()
    for activation, result in results.items():
        values = result.cpu().double().flatten()
        if len(values) == output.numel() and torch.allclose(output.flatten(), values, rtol=0, atol=_CLAMP):
            return activation
    # The module may have a softmax in other operations, or return the mean of several.
    is_distribution = output.shape[1] > 1 and output.min() >= 0 and (output.sum(1) - 1).abs().max() < _ROUNDING
    return "final softmax" if is_distribution else None


def adapt_loss(loss: Loss, module: nn.Module, examples: Examples, activation: FinalActivation) -> Loss:
    """Return `loss`, changed to accept probabilities if it would take those that `module` returns for logits."""
    if isinstance(loss, ModelLoss | LossOfProbabilities):
        return loss
    adapted = LossOfProbabilities(loss, activation)
    owners = nn.ModuleList([module, loss]) if isinstance(loss, nn.Module) else module

    def evaluate(function: Any) -> float:
        with leaving_no_trace(owners), eval_mode(module):
            return float(function(run_trial_forward(module, batch, examples.max_batch), batch.y).detach())

    with suppress(Exception):  # A loss may work only in training mode.
        batch = _take_trial_batch(module, examples)
        if abs(evaluate(adapted) - evaluate(loss)) > 0:
            return adapted
    return loss


def _take_trial_batch(module: nn.Module, examples: Examples) -> Batch:
    parameter = next(p for p in module.parameters() if p.is_floating_point())
    return batch_to_device(examples.take(trial_rows(examples), parameter.dtype), parameter.device)
