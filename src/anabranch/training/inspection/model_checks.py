"""Checks that a user-defined module can be trained on a dataset, using trial passes that leave the module unchanged."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.parameter import is_lazy

from anabranch.data import Dataset, Examples
from anabranch.data.tensors import batch_to_device
from anabranch.errors import UsageError, flag
from anabranch.models.flat import flat_parameters
from anabranch.models.meta import MetaWeights, batch_for_meta
from anabranch.models.modes import find_recurrent_layers, packing_weights
from anabranch.models.state import is_dense, preserving, state_tensors
from anabranch.models.trial import leaving_no_trace
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.measures import is_only_loss
from anabranch.objectives.model_loss import ModelLoss, call_module, logits_cross_entropy, logits_of
from anabranch.objectives.numerics import Numerics
from anabranch.types import Batch
from anabranch.utils.copy_on_write import is_identical, lazy_clone
from anabranch.utils.imports import wrap_user_exception
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import (
    TorchDispatchMode,
    is_compiler_loaded,
    is_dtensor,
    tree_leaves,
    tree_map,
    tree_map_only,
)

_CLASSIFICATION_LOSSES = (nn.CrossEntropyLoss, nn.NLLLoss, nn.MultiMarginLoss)


class MetaModuleError(UsageError):
    """The error for training a module whose weights are on the meta device."""


def check_user_module(
    name: str,
    module: nn.Module,
    dataset: Dataset,
    numerics: Numerics,
    loss: Loss | None = None,
    original: nn.Module | None = None,
    sharding_option: str | None = None,
) -> bool:
    """Validate a user's module and loss with a trial forward pass, and return whether the module is a classifier.

    A classifier outputs one logit per class, and may have extra outputs for classes that do not occur in the data.

    Args:
        name: Name of the module in error messages.
        module: Module to check.
        dataset: Dataset that provides the trial batch.
        numerics: Training device and dtype.
        loss: Custom loss. If None, the outputs must suit the built-in loss: logits, or one value per regression target.
        original: Module that `module` was copied from, if any.
        sharding_option: Name of the option that shards the module across ranks, if one is in use.
    """
    _check_device(name, module, numerics.device)
    _check_state(name, module)
    flat_parameters(module)  # This rejects a module with mixed parameter types or no parameters.
    labels = dataset.train.labels
    if labels is None and not isinstance(loss, ModelLoss):
        remedy = f"Provide labeled data, or use {flag('model')} dbn."
        if dataset.train.take(torch.arange(1)).inputs:
            remedy = "Add a column 'labels', or pass a collate_fn that creates it."
        raise UsageError(f"{name} needs labels, but {dataset.name} has none. {remedy}")
    rows = (
        trial_rows(dataset.train) if labels is None or not dataset.train.holds_labels else _pick_trial_indices(labels)
    )
    batch = _place_batch(dataset.train.take(rows, numerics.weight_dtype), numerics.device)
    if original is not None:
        _check_independent(name, module, original, batch, dataset.train.max_batch, loss)
    try:
        output = run_trial_forward(module, batch, dataset.train.max_batch, partial(call_module, module, loss=loss))
    except Exception as error:  # User code may raise anything.
        raise wrap_user_exception(f"{name}, called on {batch} from {dataset.name},", error) from error
    shape = list(output.shape) if isinstance(output, Tensor) else type(output).__name__
    logits = output if loss is None else logits_of(output)
    if isinstance(loss, ModelLoss) and batch.y is not None and is_only_loss(output):
        with suppress(Exception):  # The module may require its labels.
            logits = logits_of(run_trial_forward(module, batch, dataset.train.max_batch))
    outputs = logits.shape[1] if isinstance(logits, Tensor) and logits.ndim == 2 else 0
    has_extra_logits = outputs > dataset.classes and (loss is None or _is_classification_loss(loss))
    classifies = dataset.classes > 0 and (outputs == dataset.classes or has_extra_logits)
    if loss is not None:
        with leaving_no_trace(module), _accepting_batches(numerics.device):  # The loss may call the module.
            values = [_try_loss(loss, output, batch.y, f"{name}'s output {shape}") for _ in range(2)]
        _check_loss_parameters(name, values, module, original, sharding_option)
    elif dataset.targets:
        if outputs != dataset.outputs:
            raise UsageError(
                f"{name} returns {shape}, but {dataset.name} has {dataset.target_description}. Return one output per "
                "target."
            )
    elif not dataset.classes:
        raise UsageError(f"{dataset.name} has regression targets, but no loss was specified for {name}. Pass a loss.")
    elif not classifies:
        raise UsageError(
            f"{name} returns {shape} for a batch of {len(batch)}, but {dataset.name} needs logits of shape "
            f"[{len(batch)}, {dataset.classes}]. Return one logit per class."
        )
    return classifies


def limit_trial_batch(dataset: Dataset, batch_size: int | None) -> Dataset:
    """Limit the trial batches for checking a user's module to one example if `batch_size` is 1.

    Return the dataset with that limit, or unchanged for other batch sizes. Without this limit, the trial forward passes
    that check a user's module use two examples.
    """
    return dataset.with_max_batch(1) if batch_size == 1 else dataset


def reshape_for_module(module: nn.Module, dataset: Dataset, numerics: Numerics) -> Dataset:
    """Return `dataset` with its images in the shape that the user's `module` accepts: flat rows or image tensors."""
    if dataset.shape is None or dataset.train.shape is not None:
        return dataset
    return dataset.with_shape(find_input_shape(module, dataset.train, dataset.shape, numerics.weight_dtype))


def find_input_shape(
    module: nn.Module, examples: Examples, shape: tuple[int, ...] | None, dtype: torch.dtype
) -> tuple[int, ...] | None:
    """Return the example shape that `module` accepts, such as (channels, height, width), or None for flat rows.

    Flat rows are preferred. They are also the fallback if no shape works, so that a later pass reports the error.
    """
    for candidate in candidate_shapes(shape, ids=examples.ids is not None):
        with suppress(Exception):  # User code may raise anything.
            run_trial_forward(
                module, replace(examples, shape=candidate).take(trial_rows(examples), dtype), examples.max_batch
            )
            return candidate
    return None


def candidate_shapes(shape: tuple[int, ...] | None, *, ids: bool) -> list[tuple[int, ...] | None]:
    """Return the input shapes to try for examples of `shape`, in order of preference. None means a flat row."""
    if shape is None:
        return [None]
    # Data readers add a channel dimension to every matrix, as if it were a grayscale image.
    return [None, shape[1:], shape] if ids and shape[:1] == (1,) else [None, shape]


def trial_rows(examples: Examples) -> Tensor:
    """Return the indices of the first two examples, for a trial forward pass.

    Two are needed because batch normalization rejects a batch of one.
    """
    return torch.arange(min(2, len(examples)))


def check_single_example(name: str, module: nn.Module, dataset: Dataset, remedy: str, loss: Loss | None = None) -> None:
    """Raise `UsageError` if `module` cannot train on a batch of one example, as with batch normalization."""
    batch = dataset.train.take(torch.arange(1), next(module.parameters()).dtype)
    try:
        with leaving_no_trace(module):
            run_trial_forward(
                module if module.training else module.train(), batch, forward=partial(call_module, module, loss=loss)
            )
    except Exception as error:  # User code may raise anything.
        reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
        raise UsageError(
            f"Some batches would have only one example, which {name} cannot train on ({reason}). To avoid this, "
            f"{remedy}."
        ) from error


def run_trial_forward(
    module: nn.Module, batch: Batch, max_batch: int | None = None, forward: Callable[[Batch], Any] | None = None
) -> Any:
    """Run a trial forward pass on `batch` without changing the module's state, and return a copy of the output.

    Args:
        module: The user's module.
        batch: One or two examples.
        max_batch: Training batch size. If it is 1, the examples are passed through the module one at a time.
        forward: Function that calls the module on a batch. Default: `Batch.through`.
    """
    if max_batch == 1 and len(batch) > 1:
        with suppress(Exception):  # `check_single_example` reports a module that rejects single examples.
            outputs = [run_trial_forward(module, part, forward=forward) for part in batch.split(len(batch))]
            return tree_map(lambda *xs: torch.cat(xs) if isinstance(xs[0], Tensor) and xs[0].ndim else xs[0], *outputs)
    device = next((p.device for p in module.parameters()), batch.x.device)
    with leaving_no_trace(module), torch.no_grad(), packing_weights(find_recurrent_layers(module)):
        batch = _place_batch(batch, device)
        with _accepting_batches(device):
            return tree_map_only(Tensor, Tensor.clone, forward(batch) if forward else batch.through(module))


def _place_batch(batch: Batch, device: torch.device) -> Batch:
    return batch_for_meta(batch) if device.type == "meta" else batch_to_device(batch, device)


def _accepting_batches(device: torch.device) -> AbstractContextManager[object]:
    """Return the context in which a module on `device` can run on the result of `_place_batch`."""
    return MetaWeights() if device.type == "meta" else nullcontext()  # type: ignore[no-untyped-call]


class OperationWatch(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """The base of modes that look at the operations of a trial pass, also within TorchScript."""

    supports_higher_order_operators = True

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Otherwise torch imports its compiler, which takes seconds.


class _TensorWatch(OperationWatch):  # type: ignore[no-untyped-call]
    """A mode that records which of the named `tensors` take part in a computation."""

    def __init__(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._names = {id(tensor): name for name, tensor in tensors}
        self.used: list[str] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not func.__name__.startswith("new_") and "_like" not in func.__name__:  # These read no values.
            self.used += [self._names[id(x)] for x in tree_leaves((args, kwargs)) if id(x) in self._names]
        return func(*args, **kwargs or {})


def _check_independent(
    name: str, module: nn.Module, original: nn.Module, batch: Batch, max_batch: int | None, loss: Loss | None
) -> None:
    """Raise if the copy `module` computes with a trained parameter of `original`, or writes to one of its buffers."""
    watch = _TensorWatch((key, p) for key, p in original.named_parameters() if p.requires_grad)
    buffers = {key: lazy_clone(x) for key, x in original.named_buffers() if is_dense(x)}

    def forward(part: Batch) -> None:
        with watch:
            call_module(module, part, loss)
        # The trial pass restores a buffer that the two modules share.
        watch.used += [
            key for key, x in original.named_buffers() if key in buffers and not is_identical(buffers[key], x)
        ]

    eager = torch.compiler.set_stance("force_eager") if is_compiler_loaded() else nullcontext()
    with eager, preserving(original):
        for training in (True, False):
            with suppress(Exception), leaving_no_trace(module):  # The caller reports errors.
                run_trial_forward(
                    module if module.training == training else module.train(training), batch, max_batch, forward
                )
    if watch.used:
        raise UsageError(
            f"Cannot copy {name} for another worker or run in this process: the copy still uses {watch.used[0]} of the "
            "original. Let forward and the hooks reach the module only through self or their arguments."
        )


def _check_state(name: str, module: nn.Module) -> None:
    if any(is_lazy(tensor) for tensor in (*module.parameters(), *module.buffers())):
        raise UsageError(f"{name} has uninitialized lazy layers. Run one batch through it before training.")
    state_tensors(module)  # This rejects extra state that a checkpoint cannot store.


def _check_device(name: str, module: nn.Module, device: torch.device) -> None:
    tensors = [*module.parameters(), *module.buffers()]
    other_device = next((t.device for t in tensors if t.device.type != device.type), None)
    if other_device is not None:
        alternative = f", or use {flag('device')} cuda" if other_device.type == "cuda" else ""
        raise (MetaModuleError if other_device.type == "meta" else UsageError)(
            f"{name} is on {other_device}, but training uses the {device.type.upper()} device. Pass "
            f"model.{device.type}(){alternative}."
        )
    if tensors and not any(p.requires_grad for p in module.parameters()):
        raise UsageError(f"No parameter of {name} requires a gradient. Unfreeze at least one parameter to train it.")


def _pick_trial_indices(labels: Tensor) -> Tensor:
    """Pick up to two example indices for a trial forward pass, including one with the highest class label.

    The highest label exposes a model that has too few outputs.
    """
    if len(labels) < 2:
        return torch.arange(1)
    highest = 1 if labels.is_floating_point() else int(labels.long().reshape(len(labels), -1).amax(dim=1).argmax())
    return torch.tensor([0, max(highest, 1)])


def _is_classification_loss(loss: Loss) -> bool:
    """Return whether `loss` is one of torch's classification losses, such as cross-entropy.

    These losses accept more logits than the data has classes.
    """
    functions = (F.cross_entropy, F.nll_loss, F.multi_margin_loss, logits_cross_entropy)
    return getattr(loss, "func", loss) in functions or isinstance(loss, (*_CLASSIFICATION_LOSSES, ModelLoss))


def _try_loss(loss: Loss, output: Any, targets: Tensor | None, output_description: str) -> Tensor:
    try:
        value: object = loss(output, cast(Tensor, targets))  # Only a `ModelLoss` gets None.
    except Exception as error:  # User code may raise anything.
        if targets is not None:
            output_description += f" and {str(targets.dtype).removeprefix('torch.')} targets {list(targets.shape)}"
        raise wrap_user_exception(f"The loss, called on {output_description},", error) from error
    if not isinstance(value, Tensor) or value.numel() != 1:
        returned = (
            f"a tensor of shape {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
        )
        raise UsageError(f"The loss returned {returned}. It must return the mean over the batch as a scalar tensor.")
    return value


def _check_loss_parameters(
    name: str, losses: list[Tensor], module: nn.Module, original: nn.Module | None, sharing: str | None
) -> None:
    """Raise or warn if the loss depends on parameters that training `module` would not update.

    `losses` are two evaluations of the loss on the same detached output. A leaf tensor that only one of them depends on
    is a temporary, such as an input that the loss differentiates with respect to, and is ignored.
    """
    leaves = [{id(leaf): leaf for leaf in _find_leaves(loss)} for loss in losses]
    common, module_ids = set.intersection(*map(set, leaves)), {id(p) for p in module.parameters()}
    foreign_ids = common - module_ids
    if sharing and common & (module_ids | {id(p) for p in (original or module).parameters()}):
        raise UsageError(
            f"The loss uses the parameters of {name} directly, but each rank holds only a shard of them. The shards "
            f"would not receive its gradient. Use {flag(sharing)} 1."
        )
    if original is not None and foreign_ids & {id(p) for p in original.parameters()}:
        raise UsageError(
            f"The loss refers to {name} directly, but workers that share a process each train their own copy of it. "
            "The loss would keep using the original. Pass the loss as functools.partial(loss, module), or as a "
            "torch.nn.Module that contains the module, so that both are copied together. Alternatively, start the "
            "workers with mpirun."
        )
    if foreign_ids:
        notice(
            f"The loss has parameters that are not trained with {name}. To train them, make the loss a torch.nn.Module "
            "that contains them. To keep them fixed, call requires_grad_(False) on them."
        )


def _find_leaves(value: Tensor) -> list[Tensor]:
    """Return the leaf tensors of the autograd graph of `value` that require a gradient."""
    if value.grad_fn is None:
        return [value] if value.requires_grad else []
    leaves, seen, stack = list[Tensor](), set[Any](), [value.grad_fn]
    while stack:
        node = stack.pop()
        if node not in seen:
            seen.add(node)
            if type(node).__name__ == "AccumulateGrad" and hasattr(node, "variable"):
                leaves.append(node.variable)
            stack += [following for following, _ in node.next_functions if following is not None]
    return leaves


def check_not_sharded(module: nn.Module) -> None:
    """Raise if the user has already distributed the parameters of `module` over several processes."""
    for name, parameter in module.named_parameters():
        if is_dtensor(parameter):
            raise UsageError(
                f"Parameter {name} is already sharded. Pass the unsharded module with {flag('model_parallel')} N and "
                f"{flag('parallelism', 'fsdp')}, or keep your own sharding and loop, and use anabranch.spread."
            )
