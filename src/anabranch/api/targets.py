"""Conversion of the targets to the shape and dtype that a user's loss expects."""

import warnings
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.data import Dataset, Examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.tensors import batch_to_device
from anabranch.errors import UsageError
from anabranch.models.trial import leaving_no_trace
from anabranch.objectives import Loss
from anabranch.objectives.numerics import Numerics
from anabranch.training.inspection.model_checks import run_trial_forward
from anabranch.types import Batch
from anabranch.utils.global_state import exclusive
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import tree_leaves, tree_map_only

_BROADCAST_WARNING = "Using a target size"
"""The start of the warning that torch emits when a loss broadcasts the targets against the outputs."""


def align_targets(dataset: Dataset, module: nn.Module, loss: Loss | None, numerics: Numerics) -> Dataset:
    """Return `dataset` with its targets in the shape and dtype that `loss` needs for the outputs of `module`.

    Most losses would broadcast targets [n] against outputs [batch, 1] to [batch, batch], and the network would learn
    the mean of all targets. Such targets are reshaped like the outputs. Integer targets are converted to floating
    point if the loss accepts only floats.
    """
    if loss is None or dataset.train.labels is None or len(dataset.train) < 2:
        return dataset
    if (
        isinstance(dataset.train, LazyExamples) and dataset.train.variable_targets
    ):  # the user's collate_fn builds the batches
        return dataset
    batch = batch_to_device(dataset.train.take(_pick_trial_rows(dataset.train), numerics.weight_dtype), numerics.device)
    if batch.y is None or (output := _try_forward(module, batch, dataset.train.max_batch)) is None:
        return dataset
    if isinstance(output, Tensor) and _needs_reshape(output, batch.y, loss):
        if not (batch.y.dim() == 1 and output.dim() == 2):
            actual, expected = (f"[n{''.join(f', {size}' for size in x.shape[1:])}]" for x in (batch.y, output))
            notice(
                f"The targets were reshaped from {actual} to {expected} to match the outputs. Pass them in that "
                "shape to avoid this notice."
            )
        return _with_targets(dataset, output.shape[1:], torch.float32)
    if not batch.y.is_floating_point() and not _accepts_targets(module, loss, output, batch.y):
        for shape, dtype in _iter_target_formats(batch.y):
            if _accepts_targets(module, loss, output, batch.y.reshape(len(batch), *shape).to(dtype)):
                return _with_targets(dataset, shape, dtype)
    _check_no_broadcast(module, loss, output, batch.y)
    return dataset


def _pick_trial_rows(examples: Examples) -> Tensor:
    """Return the indices of two examples for a trial loss computation, with different targets if possible.

    The first index is always 0.
    """
    if (labels := examples.labels) is None or not examples.holds_labels:
        return torch.arange(2)
    others = (labels != labels[0]).reshape(len(labels), -1).any(dim=1).nonzero()
    return torch.tensor([0, int(others[0]) if len(others) else 1])


def _try_forward(module: nn.Module, batch: Batch, max_batch: int | None) -> Any:
    try:
        return run_trial_forward(module, batch, max_batch)
    except Exception:  # the model checks report this error later
        return None


def _needs_reshape(output: Tensor, targets: Tensor, loss: Loss) -> bool:
    """Return whether `targets` must be reshaped like `output` for `loss` to compare them element by element."""
    skip = output.shape == targets.shape or output.numel() != targets.numel() or torch.equal(targets[0], targets[1])
    if skip or len(output) != len(targets):
        return False
    shape, values = output.shape, targets.double()
    original = values if targets.is_floating_point() else targets
    return not _is_per_example_loss(loss, shape, original) and _is_per_example_loss(loss, shape, values.reshape(shape))


def _is_per_example_loss(loss: Loss, shape: torch.Size, targets: Tensor) -> bool:
    """Return whether `loss` compares each output only with its own target, without broadcasting across examples.

    It does if the loss of two examples equals the mean of their separate losses.
    """
    # The trial outputs lie between the targets, because elsewhere a broadcast L1 loss can equal the correct one. For
    # targets 0 and 1 they are also valid both as logits and as probabilities.
    low, high = float(targets.min()), float(targets.max())
    fractions = torch.linspace(0.3, 0.7, shape.numel(), dtype=torch.float64, device=targets.device)
    outputs = low + (high - low) * fractions.reshape(shape)
    with leaving_no_trace(_as_module(loss)), torch.no_grad(), exclusive(warnings.catch_warnings()):
        warnings.simplefilter("ignore")
        warnings.filterwarnings("error", _BROADCAST_WARNING)
        try:
            batch_loss = loss(outputs, targets)
            separate_losses = torch.stack([loss(outputs[n : n + 1], targets[n : n + 1]) for n in range(2)])
        except Exception:  # a user's code may raise anything
            return False
        return bool(torch.isclose(batch_loss, separate_losses.mean(), rtol=1e-6))


def _iter_target_formats(targets: Tensor) -> Iterator[tuple[torch.Size, torch.dtype]]:
    """Yield (shape, dtype) conversions to try on integer `targets` that the loss function has rejected.

    Each shape is that of one example's target.
    """
    shape = targets.shape[1:]
    if targets.dtype != torch.int64:
        yield shape, torch.int64
    yield shape, torch.float32
    if targets.dim() == 1:  # class labels are stored as [n] even if they were passed as [n, 1]
        yield torch.Size([1]), torch.int64


def _accepts_targets(module: nn.Module, loss: Loss, output: Any, targets: Tensor) -> bool:
    """Return whether `loss` and its backward pass run on `output` and `targets` without an error."""
    leaves = tree_map_only(Tensor, lambda x: x.detach().requires_grad_(x.is_floating_point()), output)
    with (
        leaving_no_trace(module),
        leaving_no_trace(_as_module(loss)),
        torch.enable_grad(),
        exclusive(warnings.catch_warnings()),
    ):
        warnings.simplefilter("ignore")
        try:
            value: object = loss(leaves, targets)
            if isinstance(value, Tensor) and value.requires_grad:
                inputs = [x for x in tree_leaves(leaves) if isinstance(x, Tensor) and x.requires_grad]
                torch.autograd.grad(value.sum(), inputs, allow_unused=True)
        except Exception:  # a user's code may raise anything
            return False
    return True


def _check_no_broadcast(module: nn.Module, loss: Loss, output: Any, targets: Tensor) -> None:
    """Raise a `UsageError` if `loss` broadcasts `targets` against `output`, which torch only warns about."""
    if not isinstance(output, Tensor) or output.numel() == targets.numel():
        return
    with (
        leaving_no_trace(module),
        leaving_no_trace(_as_module(loss)),
        torch.no_grad(),
        exclusive(warnings.catch_warnings(record=True)) as caught,
    ):
        warnings.simplefilter("always")
        try:
            loss(output, targets)
        except Exception:  # the model checks report this error later
            return
    if any(str(warning.message).startswith(_BROADCAST_WARNING) for warning in caught):
        raise UsageError(
            f"The loss would broadcast outputs of shape {list(output.shape)} against targets of shape "
            f"{list(targets.shape)}. Change the model or the targets so that each output has exactly one target."
        )


def _as_module(loss: Loss) -> nn.Module:
    return loss if isinstance(loss, nn.Module) else nn.Module()


def _with_targets(dataset: Dataset, shape: torch.Size, dtype: torch.dtype) -> Dataset:
    train, test = (_convert_targets(part, shape, dtype) for part in (dataset.train, dataset.test))
    return replace(dataset, train=train, test=test, classes=0)


def _convert_targets(examples: Examples, shape: torch.Size, dtype: torch.dtype) -> Examples:
    if examples.labels is None:
        return examples
    held = examples.labels if examples.holds_labels else examples.labels[:1]
    labels = (held if held.is_floating_point() else held.to(dtype)).reshape(len(held), *shape)
    return replace(examples, labels=labels.expand(len(examples), *shape), uncounted=True)
