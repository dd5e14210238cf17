"""Whether a module of the user's own can be trained on the data: it looks at a few examples, and forgets them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.parameter import is_lazy
from torch.utils._pytree import tree_map, tree_map_only

from anabranch.data import Dataset, Examples
from anabranch.data.tensors import moved
from anabranch.errors import UsageError, flag
from anabranch.models.flat import flat_parameters
from anabranch.models.modes import fixed_noise
from anabranch.models.state import preserving, state_tensors
from anabranch.objectives import Loss
from anabranch.objectives.numerics import Numerics
from anabranch.types import Batch
from anabranch.utils.imports import raised
from anabranch.utils.notices import notice

_OF_CLASSES = (nn.CrossEntropyLoss, nn.NLLLoss, nn.MultiMarginLoss)


def try_out(
    name: str,
    module: nn.Module,
    dataset: Dataset,
    numerics: Numerics,
    loss: Loss | None = None,
    original: nn.Module | None = None,
    sharing: str | None = None,
) -> bool:
    """Let `module` look at a few examples; whether its outputs are logits of classes, of which some may not occur.

    Without a `loss` they must be: it is cross-entropy. `original` is what `module` was copied from, if it was;
    `sharing` the option that gives each rank a part of it alone, if one does.
    """
    _check_place(name, module, numerics.device)
    _check_state(name, module)
    flat_parameters(module)  # refuses parameters of several kinds, or none
    if dataset.train.labels is None:
        raise UsageError(
            f"{name} learns from labels, but {dataset.name} has none: give labels, or use {flag('model')} dbn."
        )
    batch = moved(dataset.train.take(_telling(dataset.train.labels), numerics.weights), numerics.device)
    try:
        output = output_of(module, batch, dataset.train.max_batch)
    except Exception as error:  # a user's code may raise anything
        raise raised(f"{name}, given {batch} of {dataset.name},", error) from error
    shape = list(output.shape) if isinstance(output, Tensor) else type(output).__name__
    outputs = shape[1] if isinstance(shape, list) and len(shape) == 2 else 0
    more = outputs > dataset.classes and (loss is None or _compares_classes(loss))
    classifies = dataset.classes > 0 and (outputs == dataset.classes or more)
    if loss is not None:
        with untouched(module):  # which the loss may call
            values = [_try_loss(loss, output, batch.y, f"{name}'s output {shape}") for _ in range(2)]
        _check_trained(name, values, module, original, sharing)
    elif dataset.targets:
        if outputs != dataset.outputs:
            raise UsageError(f"{name} gives {shape}, but {dataset.name} has {dataset.predicted}: give each an output.")
    elif not dataset.classes:
        raise UsageError(f"{dataset.name} has targets of a regression, and {name} no loss for them: give one.")
    elif not classifies:
        raise UsageError(
            f"{name} gives {shape} for a batch of {len(batch)}, but {dataset.name} needs logits "
            f"[{len(batch)}, {dataset.classes}], one for each class."
        )
    return classifies


def for_trials(dataset: Dataset, batch_size: int | None) -> Dataset:
    """Make the trial passes on `dataset`, which have two examples, respect a `batch_size` of one."""
    return dataset.with_max_batch(1) if batch_size == 1 else dataset


def as_taken(module: nn.Module, dataset: Dataset, numerics: Numerics) -> Dataset:
    """`dataset` in the shape in which a module of the user's own takes its images: see `shape_taken`."""
    if dataset.shape is None or dataset.train.shape is not None:
        return dataset
    return dataset.in_shape(shape_taken(module, dataset.train, dataset.shape, numerics.weights))


def shape_taken(
    module: nn.Module, examples: Examples, shape: tuple[int, ...] | None, dtype: torch.dtype
) -> tuple[int, ...] | None:
    """`shape`, (channels, height, width), if `module` takes images only so; None where it takes them as rows.

    What takes neither gets rows: whoever uses them will see what is wrong.
    """
    for candidate in candidate_shapes(shape, ids=examples.ids is not None):
        with suppress(Exception):  # a user's code may raise anything
            output_of(module, replace(examples, shape=candidate).take(trial_rows(examples), dtype), examples.max_batch)
            return candidate
    return None


def candidate_shapes(shape: tuple[int, ...] | None, *, ids: bool) -> list[tuple[int, ...] | None]:
    """List the shapes in which a module may take an example of `shape`, the preferred one first. None is a row."""
    if shape is None:
        return [None]
    # Readers add a channel to every matrix, as to a grey image.
    return [None, shape[1:], shape] if ids and shape[:1] == (1,) else [None, shape]


def trial_rows(examples: Examples) -> Tensor:
    """Return the indices of the examples of a trial pass: two, because batch normalization rejects one."""
    return torch.arange(min(2, len(examples)))


def try_alone(name: str, module: nn.Module, dataset: Dataset, remedy: str) -> None:
    """Let `module` look at a single example as in training: batch normalization, for one, cannot."""
    batch = dataset.train.take(torch.arange(1), next(module.parameters()).dtype)
    try:
        with untouched(module):
            output_of(module if module.training else module.train(), batch)
    except Exception as error:  # a user's code may raise anything
        reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
        raise UsageError(
            f"some batches would be of one example, with which {name} cannot be trained ({reason}): {remedy}."
        ) from error


def output_of(
    module: nn.Module, batch: Batch, max_batch: int | None = None, forward: Callable[[Batch], Any] | None = None
) -> Any:
    """Compute a copy of the output of `module` for a trial batch, and leave the module unchanged.

    Args:
        module: the user's module.
        batch: one or two examples.
        max_batch: the size of a training batch. If it is 1, the examples go through the module one by one.
        forward: calls the module. Default: `Batch.through`.
    """
    if max_batch == 1 and len(batch) > 1:
        with suppress(Exception):  # `try_alone` reports a module that rejects single examples
            outputs = [output_of(module, part, forward=forward) for part in batch.split(len(batch))]
            return tree_map(lambda *xs: torch.cat(xs) if isinstance(xs[0], Tensor) and xs[0].ndim else xs[0], *outputs)
    device = next((p.device for p in module.parameters()), batch.x.device)
    with untouched(module), torch.no_grad():
        batch = moved(batch, device)
        return tree_map_only(Tensor, Tensor.clone, forward(batch) if forward else batch.through(module))


@contextmanager
def untouched(module: nn.Module) -> Iterator[None]:
    """While it lasts `module` is only tried: its tensors, its modes and the state of random numbers forget it."""
    with preserving(module), fixed_noise(module):
        yield


def _check_state(name: str, module: nn.Module) -> None:
    if any(is_lazy(tensor) for tensor in (*module.parameters(), *module.buffers())):
        raise UsageError(f"{name} has lazy layers, whose shapes are not known yet: let it see a batch first.")
    state_tensors(module)  # rejects extra state that no checkpoint could hold


def _check_place(name: str, module: nn.Module, device: torch.device) -> None:
    tensors = [*module.parameters(), *module.buffers()]
    elsewhere = next((t.device for t in tensors if t.device.type != device.type), None)
    if elsewhere is not None:
        there = f", or use {flag('device')} cuda" if elsewhere.type == "cuda" else ""
        raise UsageError(
            f"{name} is on {elsewhere}, but training here is on the {device.type.upper()}: give it "
            f"model.{device.type}(){there}."
        )
    if tensors and not any(p.requires_grad for p in module.parameters()):
        raise UsageError(f"no parameter of {name} requires a gradient, so there is nothing to train: unfreeze some.")


def _telling(labels: Tensor) -> Tensor:
    """Two examples, if there are as many, one with the highest class, for which a network may have no output."""
    if len(labels) < 2:
        return torch.arange(1)
    highest = 1 if labels.is_floating_point() else int(labels.long().reshape(len(labels), -1).amax(dim=1).argmax())
    return torch.tensor([0, max(highest, 1)])


def _compares_classes(loss: Loss) -> bool:
    """Whether its outputs are scores of classes, of which more may be known than occur."""
    known = (F.cross_entropy, F.nll_loss, F.multi_margin_loss)
    return getattr(loss, "func", loss) in known or isinstance(loss, _OF_CLASSES)


def _try_loss(loss: Loss, output: Any, targets: Tensor | None, what: str) -> Tensor:
    assert targets is not None  # looked at before
    try:
        value: object = loss(output, targets)
    except Exception as error:  # a user's code may raise anything
        kind = str(targets.dtype).removeprefix("torch.")
        raise raised(f"the loss, given {what} and targets {list(targets.shape)} of {kind},", error) from error
    if not isinstance(value, Tensor) or value.numel() != 1:
        found = f"a tensor {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
        raise UsageError(f"the loss gives {found}, not the mean over the batch as a scalar tensor: reduce it.")
    return value


def _check_trained(
    name: str, losses: list[Tensor], module: nn.Module, original: nn.Module | None, sharing: str | None
) -> None:
    """Refuse a loss that would learn, but not with `module`.

    Its values are of one output, without a gradient. What only one of them depends on was made for it, such as inputs
    with respect to which a loss differentiates.
    """
    found = [{id(leaf): leaf for leaf in _leaves(loss)} for loss in losses]
    common, own = set.intersection(*map(set, found)), {id(p) for p in module.parameters()}
    others = common - own
    if sharing and common & (own | {id(p) for p in (original or module).parameters()}):
        raise UsageError(
            f"the loss names {name}, of which each rank has a part alone, and these parts would not learn from it: use "
            f"{flag(sharing)} 1."
        )
    if original is not None and others & {id(p) for p in original.parameters()}:
        raise UsageError(
            f"the loss names {name}, but of several workers in one process all except the first train copies of it: "
            "give functools.partial(loss, module), or a torch.nn.Module that holds the module, which are copied with "
            "it; or start the workers by mpirun."
        )
    if others:
        notice(
            f"the loss has parameters that are not trained with {name}: make it a torch.nn.Module that holds them; or, "
            "if they are to stay as they are, freeze them by requires_grad_(False)."
        )


def _leaves(value: Tensor) -> list[Tensor]:
    """The tensors that `value` has a gradient with respect to."""
    if value.grad_fn is None:
        return [value] if value.requires_grad else []
    found, seen, waiting = list[Tensor](), set[Any](), [value.grad_fn]
    while waiting:
        node = waiting.pop()
        if node not in seen:
            seen.add(node)
            if type(node).__name__ == "AccumulateGrad" and hasattr(node, "variable"):
                found.append(node.variable)
            waiting += [following for following, _ in node.next_functions if following is not None]
    return found
