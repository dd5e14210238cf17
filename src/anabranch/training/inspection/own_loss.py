"""Detection of the arguments that a user's module takes, and of whether it computes its own loss."""

import inspect
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.data import Dataset
from anabranch.data.lazy.columns import Columns
from anabranch.data.tensors import batch_to_device
from anabranch.errors import UsageError
from anabranch.models.trial import leaving_no_trace
from anabranch.objectives import Loss
from anabranch.objectives.model_loss import ModelLoss, call_module, logits_cross_entropy, logits_of, loss_of
from anabranch.objectives.numerics import Numerics
from anabranch.objectives.outputs import LOSSES
from anabranch.training.inspection.model_checks import run_trial_forward, trial_rows
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import get_uncompiled, tree_leaves

_FAILED = object()


def find_columns(module: nn.Module) -> Columns:
    """Return the keyword arguments of `module`, looking through the wrappers of PEFT and `torch.compile`."""
    try:
        parameters = list(inspect.signature(module.forward).parameters.values())
    except (TypeError, ValueError):  # TorchScript
        return Columns()
    names = frozenset(p.name for p in parameters if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL))
    if (inner := _unwrap(module)) is not module:
        columns = find_columns(inner)
        return Columns(names | columns.names, columns.takes_any, columns.required)
    required = names & {p.name for p in parameters if p.default is p.empty}
    # The models of transformers name their inputs, and swallow other keywords.
    return Columns(names, any(p.kind is p.VAR_KEYWORD for p in parameters) and not _is_pretrained(module), required)


def choose_loss(
    module: nn.Module,
    loss: Loss | None,
    dataset: Dataset,
    numerics: Numerics,
    columns: Columns,
    *,
    weighted: bool = False,
) -> Loss | None:
    """Return the loss with which to train `module`: a `ModelLoss` if it needs the labels, or None for the built-in one.

    A module that computes a loss is trained on it, unless the user asks for another: by passing a `loss` that works
    without the labels, or class or sample weights (`weighted`), which belong to the built-in loss.
    """
    train, name = dataset.train, type(module).__name__
    if dataset.targets and (loss is not None or not columns.takes_labels):
        return loss
    batch = batch_to_device(train.take(trial_rows(train), numerics.weight_dtype), numerics.device)
    if loss is not None and batch.y is not None and not columns.takes_labels:
        return loss

    def try_forward(candidate: ModelLoss | None, *, training: bool = True) -> Any:
        with suppress(Exception), leaving_no_trace(module):  # `check_user_module` reports errors.
            if module.training != training:
                module.train(training)
            return run_trial_forward(module, batch, train.max_batch, partial(call_module, module, loss=candidate))
        return _FAILED

    def try_loss(function: Any, output: Any) -> Tensor | None:
        with suppress(Exception), leaving_no_trace(module):
            return value if isinstance(value := function(output, batch.y), Tensor) else None
        return None

    plain = try_forward(None)
    if batch.y is None:  # The targets have other names, or the model needs none.
        return loss if loss_of(plain) is None else ModelLoss(loss)
    if loss is not None and plain is not _FAILED and try_loss(loss, plain) is not None:
        return loss
    labeled = try_forward(ModelLoss()) if columns.takes_labels else _FAILED
    if loss_of(labeled) is not None:
        if loss is None and weighted and isinstance(plain, Tensor):
            notice(f"{name} is trained on the built-in loss with your class or sample weights, not on its own loss.")
            return None
        evaluated = try_forward(ModelLoss(), training=False) if loss is None else labeled
        built_in = LOSSES["linear"] if dataset.targets else logits_cross_entropy
        if loss_of(evaluated) is None and try_loss(built_in, evaluated) is not None:
            kind = "squared error" if dataset.targets else "cross-entropy"
            notice(f"{name} computes its loss only in training mode. The test and validation loss are the {kind}.")
            return ModelLoss(partial(_own_loss_or, built_in))
        return ModelLoss(loss)
    if plain is _FAILED and labeled is not _FAILED and columns.names_labels:  # as for teacher forcing
        return ModelLoss(loss)
    if "labels" in columns.names and not isinstance(plain, Tensor) and (labeled is _FAILED or plain is _FAILED):
        return ModelLoss(loss)  # The checks then report what is wrong with the call that includes the labels.
    if loss is None and plain is not _FAILED and (dataset.targets or not train.has_targets):
        _check_unused_loss(name, plain, labeled if "labels" in columns.names and not weighted else plain)
    return logits_cross_entropy if loss is None and not dataset.targets and logits_of(plain) is not plain else loss


def _own_loss_or(fallback: Loss, output: Any, targets: Tensor) -> Tensor:
    own_loss = loss_of(output)
    return fallback(output, targets) if own_loss is None else own_loss


def _check_unused_loss(name: str, plain: Any, labeled: Any) -> None:
    """Raise if the outputs without and with labels show a loss that cannot be used, and warn if they suggest one."""
    if loss_of(plain) is not None and logits_of(plain) is not plain:
        notice(
            f"{name} returns a scalar beside its logits, and is trained on the built-in loss alone. If that is an "
            "auxiliary loss, pass a loss that adds it."
        )
        return
    if labeled is _FAILED:
        problem, remedy = "fails when it is called with labels", "To train on its own loss, fix that call"
    elif _get_shapes(labeled) != _get_shapes(plain):
        problem, remedy = "returns no scalar loss when it gets labels", "To train on its own loss, return the mean"
    else:
        return
    raise UsageError(f"{name} {problem}. {remedy}. Otherwise pass a loss, such as torch.nn.functional.cross_entropy.")


def _get_shapes(output: Any) -> list[torch.Size]:
    return [x.shape for x in tree_leaves(output) if isinstance(x, Tensor)]


def warn_if_partly_evaluating(module: nn.Module) -> None:
    """Warn if a pretrained model inside `module` would be trained in evaluation mode, in which it was loaded."""
    if not module.training:  # Training switches the whole module.
        return
    for part in module.modules():
        if _is_pretrained(part) and not part.training and any(p.requires_grad for p in part.parameters()):
            notice(
                f"{type(part).__name__} is trained in evaluation mode, without dropout, because the module around it "
                "is in training mode and it is not. Call model.train() first to train it in training mode."
            )
            return


def _is_pretrained(module: nn.Module) -> bool:
    return hasattr(type(module), "main_input_name")


def _unwrap(module: nn.Module) -> nn.Module:
    inner = get_uncompiled(module)
    if inner is None and (get_base := getattr(type(module), "get_base_model", None)):
        inner = get_base(module)
    return inner if isinstance(inner, nn.Module) else module
