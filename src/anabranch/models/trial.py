"""Trial passes through a user's model and loss, which leave no trace and draw as few random numbers as possible."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

import torch
from torch import nn

from anabranch.models.contents import keep_attributes, keep_contents
from anabranch.models.modes import fixed_noise
from anabranch.models.state import is_quantized, preserving
from anabranch.utils.torch_compat import get_forward_hook_tables, is_compiler_loaded


@contextmanager
def leaving_no_trace(module: nn.Module, *owners: object, on_host: bool = False) -> Iterator[None]:
    """Restore the tensors, modes, attributes and forward hooks of `module`, and the random state, after the block.

    That includes what `keep_contents` finds in its attributes, and in those of the `owners`. Quantized layers are left
    to themselves. `on_host` is that of `preserving`.
    """
    # The attributes that hold iterators must change after `preserving` has restored them.
    with fixed_noise(module), ExitStack() as undo, preserving(module, on_host=on_host):
        seen = set[int]()
        for part in module.modules():
            if not is_quantized(part):
                keep_attributes(part, undo, seen)
                for hooks in get_forward_hook_tables(part):
                    undo.callback(_remove_new_hooks, hooks, set(hooks))
        for owner in owners:
            keep_contents(vars(owner), undo, seen)
        yield


def _remove_new_hooks(hooks: dict[int, object], known: set[int]) -> None:
    """Remove what a pass has added to `hooks`. transformers would add it again, once its flag has been restored."""
    for key in hooks.keys() - known:
        del hooks[key]


@contextmanager
def training_on_trial(module: nn.Module, *owners: object) -> Iterator[None]:
    """Like `leaving_no_trace`, for backward passes. They begin without gradients."""
    with leaving_no_trace(module, *owners, on_host=True), ExitStack() as stack, torch.enable_grad():
        for parameter in module.parameters():
            stack.callback(setattr, parameter, "grad", parameter.grad)
            parameter.grad = None
        if not module.training:
            module.train()
        yield


def without_compiling() -> AbstractContextManager[object]:
    """Return a context in which compiled code runs as it was written. Each other mode and shape would be compiled."""
    return torch.compiler.set_stance("force_eager") if is_compiler_loaded() else nullcontext()


@contextmanager
def without_noise(module: nn.Module) -> Iterator[None]:
    """Turn off dropout and batch statistics in `module`. The caller must be `preserving` it, which turns them on."""
    with ExitStack() as stack:
        for part in module.modules():
            _silence(part, is_root=part is module)
            vars(part)["train"] = lambda *_, part=part, **__: part  # A trainer calls it before each pass.
            stack.callback(vars(part).pop, "train", None)
        yield


def _silence(part: nn.Module, *, is_root: bool) -> None:
    """Turn off the noise of a single layer. A module with layers keeps its mode, since that may select its loss."""
    if isinstance(part, nn.RNNBase | nn.MultiheadAttention):  # cuDNN differentiates only in training mode.
        part.dropout = 0.0
    elif not is_root and next(part.children(), None) is None and not is_quantized(part):
        part.training = False
    if isinstance(part, nn.Dropout):  # Attention reads this for a fused kernel.
        part.p = 0.0


def evaluate_inner_modules(module: nn.Module, undo: ExitStack) -> None:
    """Put everything inside `module` in evaluation mode until `undo` closes, unless that would cost memory."""
    for part in module.modules():
        needs_training = isinstance(part, nn.RNNBase) or getattr(part, "gradient_checkpointing", False)
        if not (part is module or needs_training or is_quantized(part)):
            undo.callback(setattr, part, "training", part.training)
            part.training = False
