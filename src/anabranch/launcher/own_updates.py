"""The watch for a checked loop that updates its weights without an optimizer of torch, which no step hook would see.

A few such updates may only prepare the real training. So the loop is stopped when it lasts, or is about to save.
"""

import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import wraps
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.hosted.site import process

_WATCHED_TENSORS = 4
_MAX_CHANGES = 200
_MAX_SECONDS = 60.0


class _Seen(NamedTuple):
    """The `norm` of a tensor in its last backward pass, and the number of its `changes` between two of those."""

    norm: float
    changes: int = 0


def watch_updates(on_training: Callable[[], None]) -> None:
    """Call `on_training` if weights change between backward passes outside a site, and that lasts or gets saved."""
    seen = WeakIdKeyDictionary()
    first_changes = list[float]()  # the time of the first, once there has been one

    def review(loss: object) -> None:
        for leaf in islice(_iter_leaves(loss), _WATCHED_TENSORS):
            norm = float(torch.linalg.vector_norm(leaf.detach().to_dense(), 1))
            earlier = seen.get(leaf, _Seen(norm))  # type: ignore[no-untyped-call]
            seen[leaf] = _Seen(norm, earlier.changes + int(norm != earlier.norm))
            if norm == earlier.norm:
                continue
            if not first_changes:
                first_changes.append(time.monotonic())
                _watch_saving(on_training)
            if earlier.changes >= _MAX_CHANGES or time.monotonic() - first_changes[0] > _MAX_SECONDS:
                on_training()

    def wrap(differentiate: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(differentiate)
        def review_and_differentiate(*args: Any, **keywords: Any) -> Any:
            if not process.is_site:
                review([*args, *keywords.values()][0])
            return differentiate(*args, **keywords)

        return review_and_differentiate

    torch.autograd.backward = wrap(torch.autograd.backward)
    torch.autograd.grad = wrap(torch.autograd.grad)


def _watch_saving(on_save: Callable[[], None]) -> None:
    """Call `on_save` before a process that is no site saves tensors in its working folder, or over a file."""
    import safetensors.torch

    def wrap(save: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(save)
        def check_and_save(*args: Any, **keywords: Any) -> Any:
            target = [*args, *keywords.values()][1]
            path = Path(target).resolve() if isinstance(target, str | os.PathLike) else None
            if path and not process.is_site and (path.is_relative_to(Path.cwd().resolve()) or path.exists()):
                on_save()
            return save(*args, **keywords)

        return check_and_save

    torch.save = torch.serialization.save = wrap(torch.save)
    safetensors.torch.serialize_file = wrap(safetensors.torch.serialize_file)  # type: ignore[attr-defined]


def _iter_leaves(loss: object) -> Iterator[Tensor]:
    """Yield the tensors that get a gradient from `loss`, the nearest first."""
    losses = loss if isinstance(loss, list | tuple) else [loss]
    queue = deque(each.grad_fn for each in losses if isinstance(each, Tensor) and each.grad_fn)
    visited = set(queue)
    while queue:
        node = queue.popleft()
        leaf = getattr(node, "variable", None)
        if isinstance(leaf, Tensor) and not leaf.is_meta and type(leaf.data) is Tensor:
            yield leaf
        for following, _ in node.next_functions:
            if following is not None and following not in visited:
                visited.add(following)
                queue.append(following)
