"""A hook before the backward passes of a user's own loop. Torch has none that sees the loss."""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from typing import Any

import torch

Watcher = Callable[[object], AbstractContextManager[None]]
"""A function that gets the loss, or None if there is no single one, and returns a context for its backward pass."""

_lock = threading.Lock()
_watchers = dict[int, Watcher]()  # by thread
_installed = list[tuple[Any, Any]]()  # torch's function, and that which has replaced it


@contextmanager
def watching_backward(watcher: Watcher) -> Iterator[None]:
    """Let `watcher` wrap this thread's calls of `Tensor.backward` and `torch.autograd.backward`, unless they nest."""
    thread = threading.get_ident()
    with _lock:
        if not _installed:
            _installed.append((torch.autograd.backward, _wrap(torch.autograd.backward)))
            torch.autograd.backward = _installed[0][1]
        _watchers[thread] = watcher
    try:
        yield
    finally:
        with _lock:
            if _watchers.get(thread) is watcher:
                del _watchers[thread]
            # Another library's wrapper around ours must stay.
            if not _watchers and _installed and torch.autograd.backward is _installed[0][1]:
                torch.autograd.backward = _installed.pop()[0]


def _wrap(backward: Callable[..., None]) -> Callable[..., None]:
    running = set[int]()

    @wraps(backward)
    def watched(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
        thread = threading.get_ident()
        if (watcher := _watchers.get(thread)) is None or thread in running:
            backward(tensors, grad_tensors, *args, **kwargs)
            return
        loss = tensors[0] if isinstance(tensors, list | tuple) and len(tensors) == 1 else tensors
        running.add(thread)
        try:
            with watcher(loss if grad_tensors is None else None):
                backward(tensors, grad_tensors, *args, **kwargs)
        finally:
            running.discard(thread)

    return watched
