"""Targets as a loss takes them: of the type that they have, beside the outputs that they are compared with."""

import warnings
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from anabranch.data import Dataset, Examples
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.data.tensors import moved
from anabranch.errors import UsageError
from anabranch.objectives import Loss
from anabranch.objectives.numerics import Numerics
from anabranch.training.model_checks import output_of, untouched
from anabranch.types import Batch
from anabranch.utils.global_state import exclusive
from anabranch.utils.notices import notice

_SPREADS = "Using a target size"
"""So torch warns of it."""


def aligned(dataset: Dataset, module: nn.Module, loss: Loss | None, numerics: Numerics) -> Dataset:
    """`dataset` with targets that `loss` compares each with its own output of `module`.

    Most losses would spread targets [n] against outputs [batch, 1], to [batch, batch], and the network would learn the
    mean of all targets: these get the shape of the outputs. Integers become floating point where only these are taken.
    """
    if loss is None or dataset.train.labels is None or len(dataset.train) < 2:
        return dataset
    if isinstance(dataset.train, Asked) and dataset.train.loose:  # a program's own function makes its batches
        return dataset
    batch = moved(dataset.train.take(_differing(dataset.train.labels), numerics.weights), numerics.device)
    if batch.y is None or (output := _outputs(module, batch, dataset.train.max_batch)) is None:
        return dataset
    if isinstance(output, Tensor) and _shifted(output, batch.y, loss):
        if not (batch.y.dim() == 1 and output.dim() == 2):
            found, wanted = (f"[n{''.join(f', {size}' for size in x.shape[1:])}]" for x in (batch.y, output))
            notice(f"the targets {found} are taken as {wanted}, the shape of the outputs: give them so.")
        return _with_targets(dataset, output.shape[1:], torch.float32)
    if not batch.y.is_floating_point() and not _learns(module, loss, output, batch.y):
        for shape, dtype in _ways(batch.y):
            if _learns(module, loss, output, batch.y.reshape(len(batch), *shape).to(dtype)):
                return _with_targets(dataset, shape, dtype)
    _check_spread(module, loss, output, batch.y)
    return dataset


def _differing(labels: Tensor) -> Tensor:
    """The first example and another one, with other targets if there is any."""
    others = (labels != labels[0]).reshape(len(labels), -1).any(dim=1).nonzero()
    return torch.tensor([0, int(others[0]) if len(others) else 1])


def _outputs(module: nn.Module, batch: Batch, max_batch: int | None) -> Any:
    try:
        return output_of(module, batch, max_batch)
    except Exception:  # which `try_out` tells
        return None


def _shifted(output: Tensor, targets: Tensor, loss: Loss) -> bool:
    """Whether there is a target for each output, but only in another shape is it compared with that alone."""
    alike = output.shape == targets.shape or output.numel() != targets.numel() or torch.equal(targets[0], targets[1])
    if alike or len(output) != len(targets):
        return False
    shape, values = output.shape, targets.double()
    given = values if targets.is_floating_point() else targets
    return not _means(loss, shape, given) and _means(loss, shape, values.reshape(shape))


def _means(loss: Loss, shape: torch.Size, targets: Tensor) -> bool:
    """Whether the loss of two examples is the mean of their own, and not of all pairs of outputs and targets."""
    # Between the targets: elsewhere the mean distance of all pairs may be that of their own. Beside targets 0 and 1
    # they may be logits as well as probabilities.
    low, high = float(targets.min()), float(targets.max())
    between = torch.linspace(0.3, 0.7, shape.numel(), dtype=torch.float64, device=targets.device)
    outputs = low + (high - low) * between.reshape(shape)
    with untouched(_as_module(loss)), torch.no_grad(), exclusive(warnings.catch_warnings()):
        warnings.simplefilter("ignore")
        warnings.filterwarnings("error", _SPREADS)
        try:
            together = loss(outputs, targets)
            alone = torch.stack([loss(outputs[n : n + 1], targets[n : n + 1]) for n in range(2)])
        except Exception:  # a user's code may raise anything
            return False
        return bool(torch.isclose(together, alone.mean(), rtol=1e-6))


def _ways(targets: Tensor) -> Iterator[tuple[torch.Size, torch.dtype]]:
    """Shapes of one example and types that a loss may want in place of those of these integers."""
    own = targets.shape[1:]
    if targets.dtype != torch.int64:
        yield own, torch.int64
    yield own, torch.float32
    if targets.dim() == 1:  # classes are kept so, though they were given as [n, 1]
        yield torch.Size([1]), torch.int64


def _learns(module: nn.Module, loss: Loss, output: Any, targets: Tensor) -> bool:
    """Whether `loss` takes them, and has a gradient."""
    leaves = tree_map_only(Tensor, lambda x: x.detach().requires_grad_(x.is_floating_point()), output)
    with untouched(module), untouched(_as_module(loss)), torch.enable_grad(), exclusive(warnings.catch_warnings()):
        warnings.simplefilter("ignore")
        try:
            value: object = loss(leaves, targets)
            if isinstance(value, Tensor) and value.requires_grad:
                inputs = [x for x in tree_leaves(leaves) if isinstance(x, Tensor) and x.requires_grad]
                torch.autograd.grad(value.sum(), inputs, allow_unused=True)
        except Exception:  # a user's code may raise anything
            return False
    return True


def _check_spread(module: nn.Module, loss: Loss, output: Any, targets: Tensor) -> None:
    """Refuse what torch only warns of."""
    if not isinstance(output, Tensor) or output.numel() == targets.numel():
        return
    with (
        untouched(module),
        untouched(_as_module(loss)),
        torch.no_grad(),
        exclusive(warnings.catch_warnings(record=True)) as caught,
    ):
        warnings.simplefilter("always")
        try:
            loss(output, targets)
        except Exception:  # which `try_out` tells
            return
    if any(str(warning.message).startswith(_SPREADS) for warning in caught):
        raise UsageError(
            f"the loss would compare outputs {list(output.shape)} with targets {list(targets.shape)} by spreading one "
            "over the other: give each output a target, or the network as many outputs as there are targets."
        )


def _as_module(loss: Loss) -> nn.Module:
    return loss if isinstance(loss, nn.Module) else nn.Module()


def _with_targets(dataset: Dataset, shape: torch.Size, dtype: torch.dtype) -> Dataset:
    train, test = (_as(part, shape, dtype) for part in (dataset.train, dataset.test))
    return replace(dataset, train=train, test=test, classes=0)


def _as(part: Examples, shape: torch.Size, dtype: torch.dtype) -> Examples:
    if part.labels is None:
        return part
    labels = part.labels if part.labels.is_floating_point() else part.labels.to(dtype)
    return replace(part, labels=labels.reshape(len(part), *shape), uncounted=True)
