"""The repeated blocks of a module, which are the units of sharding, compilation and activation checkpointing."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint


def find_blocks(module: nn.Module) -> list[nn.Module]:
    """Return the entries with parameters of the outermost `ModuleList`, `ModuleDict` and `Sequential` containers."""
    is_container = isinstance(module, nn.ModuleList | nn.ModuleDict | nn.Sequential)
    blocks: list[nn.Module] = []
    for child in module.children():
        is_stage = isinstance(child, nn.Sequential) and any(map(_has_children, child))
        if not is_container or is_stage or type(child).forward is nn.Module.forward:
            blocks += find_blocks(child)
        elif next(child.parameters(), None) is not None:
            blocks.append(child)
    return list(dict.fromkeys(blocks))


@contextmanager
def recomputing(module: nn.Module) -> Iterator[bool]:
    """Make `module` recompute activations in the backward pass, and yield whether it has any part that can.

    Each block keeps only its input. A sequence of n single layers is divided into about √n segments.
    Results do not change.
    """
    blocks = find_patchable_blocks(module)
    forwards: dict[nn.Module, Callable[..., Any]] = {
        block: partial(_call_with_checkpoint, block.forward, [block]) for block in blocks
    }
    for part in () if blocks else module.modules():
        if isinstance(part, nn.Sequential) and type(part).forward is nn.Sequential.forward and len(part) > 2:
            forwards[part] = partial(_run_segments, list(part))
    with replacing_forwards(module, forwards):
        yield bool(forwards)


def find_patchable_blocks(module: nn.Module) -> list[nn.Module]:
    """Return the blocks of `module` that consist of several layers, and whose `forward` can be replaced."""
    return [block for block in find_blocks(module) if _has_children(block) and _is_patchable(block)]


@contextmanager
def replacing_forwards(module: nn.Module, forwards: Mapping[nn.Module, Callable[..., Any]]) -> Iterator[None]:
    """Give parts of `module` other `forwards`, and turn off its key-value cache."""
    with ExitStack() as stack:
        for part, forward in forwards.items():
            stack.enter_context(_replacing(part, "forward", wraps(part.forward)(forward)))
        # With their cache, the blocks of transformers would be compiled one by one, or add to it a second time.
        for config in {id(each): each for part in module.modules() if (each := vars(part).get("config"))}.values():
            if getattr(config, "use_cache", False):
                stack.enter_context(_replacing(config, "use_cache", False))
        yield


def _has_children(module: nn.Module) -> bool:
    return next(module.children(), None) is not None


def _is_patchable(module: nn.Module) -> bool:
    return not isinstance(module, torch.jit.ScriptModule)


@contextmanager
def _replacing(owner: object, name: str, value: object) -> Iterator[None]:
    previous = {name: vars(owner)[name]} if name in vars(owner) else {}
    vars(owner)[name] = value
    try:
        yield
    finally:
        del vars(owner)[name]
        vars(owner).update(previous)


def _run_segments(layers: Sequence[nn.Module], x: Any) -> Any:
    def run(segment: Sequence[nn.Module], x: Any) -> Any:
        # The input is kept for the second pass, so a layer must not overwrite it.
        x = x.clone() if isinstance(x, Tensor) and any(getattr(each, "inplace", False) for each in segment) else x
        for layer in segment:
            x = layer(x)
        return x

    length = math.ceil(math.sqrt(len(layers)))
    for start in range(0, len(layers), length):
        segment = layers[start : start + length]
        x = _call_with_checkpoint(partial(run, segment), segment, x)
    return x


def _call_with_checkpoint(
    forward: Callable[..., Any], owners: Sequence[nn.Module], /, *args: Any, **kwargs: Any
) -> Any:
    if not torch.is_grad_enabled():
        return forward(*args, **kwargs)
    return checkpoint(
        partial(forward, **kwargs),
        *args,
        use_reentrant=False,
        context_fn=lambda: (nullcontext(), _KeptBuffers(owners)),
    )


class _KeptBuffers:
    """A context that undoes changes to the buffers, so that a batch counts only once in running statistics."""

    def __init__(self, owners: Sequence[nn.Module]) -> None:
        self._owners = owners

    def __enter__(self) -> None:
        self._saved = [(buffer, buffer.clone()) for owner in self._owners for buffer in owner.buffers()]

    def __exit__(self, *_: object) -> None:
        for buffer, values in self._saved:
            buffer.data.copy_(values)
