"""A hook before the backward passes of a user's own loop, and the measurement of what its own hooks do within one.

Torch has no hook that sees the loss, and a loss's graph does not show the hooks.
"""

import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor

from anabranch.utils.own_time import own_work, script_work
from anabranch.utils.torch_compat import to_local

HOOK_TOLERANCE = 0.02
"""The relative change of a gradient that may come from adding in half precision."""

_Gradients = Sequence[Tensor | None]
Watcher = Callable[[object], AbstractContextManager[None]]
"""A function that gets the loss, or None if there is no single one, and returns a context for its backward pass."""

_lock = threading.Lock()
_watchers = dict[int, list[Watcher]]()  # by thread
_installed = list[tuple[Any, Any]]()  # torch's function, and that which has replaced it


@contextmanager
def watching_backward(watcher: Watcher) -> Iterator[None]:
    """Let `watcher` wrap this thread's calls of `Tensor.backward` and `torch.autograd.backward`, unless they nest."""
    thread = threading.get_ident()
    with _lock:
        if not _installed:
            _installed.append((torch.autograd.backward, _wrap(torch.autograd.backward)))
            torch.autograd.backward = _installed[0][1]
        _watchers.setdefault(thread, []).append(watcher)
    try:
        yield
    finally:
        with _lock:
            _watchers[thread].remove(watcher)
            if not _watchers[thread]:
                del _watchers[thread]
            # Another library's wrapper around ours must stay.
            if not _watchers and _installed and torch.autograd.backward is _installed[0][1]:
                torch.autograd.backward = _installed.pop()[0]


def _wrap(backward: Callable[..., None]) -> Callable[..., None]:
    running = set[int]()

    @wraps(backward)
    def watched(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
        thread = threading.get_ident()
        if thread not in _watchers or thread in running:
            backward(tensors, grad_tensors, *args, **kwargs)
            return
        loss = tensors[0] if isinstance(tensors, list | tuple) and len(tensors) == 1 else tensors
        running.add(thread)
        try:
            with own_work, ExitStack() as stack:
                for watcher in reversed(_watchers[thread]):
                    stack.enter_context(watcher(loss if grad_tensors is None else None))
                with script_work:
                    backward(tensors, grad_tensors, *args, **kwargs)
        finally:
            running.discard(thread)

    return watched


@contextmanager
def measuring_hooks(loss: Tensor, *, sees_parameters: bool) -> Iterator[list[float]]:
    """Wrap the backward pass of `loss`. Yield a list that gets each factor by which a hook changes a gradient's norm.

    Unless it `sees_parameters`, hooks that run after a gradient was accumulated are left out, as DDP needs.

    Example:
        >>> weights = torch.ones(3, requires_grad=True)
        >>> hook = weights.register_hook(lambda gradient: gradient / 4)
        >>> with measuring_hooks(loss := weights.square().sum(), sees_parameters=True) as factors:
        ...     loss.backward()
        >>> factors
        [0.25]
    """
    probe = _Probe(loss)
    with ExitStack() as undo:
        for node in _list_nodes(loss.grad_fn):
            undo.enter_context(node.register_prehook(partial(probe.receive, node)))
            if not hasattr(node, "variable"):
                undo.enter_context(node.register_hook(partial(probe.send, node)))
            elif sees_parameters:
                undo.enter_context(node.register_prehook(partial(probe.expect_sum, node)))
                undo.enter_context(node.register_hook(partial(probe.compare_sum, node)))
        yield probe.factors


class _Probe:
    """The comparison of what each node of the graph of `loss` receives with what was sent to it."""

    def __init__(self, loss: Tensor) -> None:
        self.factors = list[float]()
        self._sent: dict[tuple[Any, int], Tensor] = {(loss.grad_fn, loss.output_nr): torch.ones_like(loss)}
        self._sums = dict[Any, float]()

    def send(self, node: Any, gradients: _Gradients, received: _Gradients) -> None:
        is_module_hook = type(node).__name__ == "BackwardHookFunctionBackward"  # It passes its gradients on.
        for before, after in zip(received, gradients, strict=True) if is_module_hook else ():
            self._compare(_measure(before), _measure(after))
        for edge, gradient in zip(node.next_functions, gradients, strict=True):
            if gradient is not None and edge[0] is not None:  # A hook may change it in place.
                self._sent[edge] = self._sent[edge] + gradient if edge in self._sent else gradient.clone()

    def receive(self, node: Any, gradients: _Gradients) -> None:
        for number, gradient in enumerate(gradients):
            self._compare(_measure(self._sent.pop((node, number), None)), _measure(gradient))

    def expect_sum(self, node: Any, gradients: _Gradients) -> None:
        [gradient] = gradients
        earlier = node.variable.grad
        self._sums[node] = _measure(gradient if earlier is None or gradient is None else earlier + gradient)

    def compare_sum(self, node: Any, *_: object) -> None:
        self._compare(self._sums.pop(node), _measure(node.variable.grad))

    def _compare(self, before: float, after: float) -> None:
        if before and math.isfinite(before + after) and not math.isclose(before, after, rel_tol=HOOK_TOLERANCE):
            self.factors.append(after / before)


def _list_nodes(root: Any) -> list[Any]:
    nodes = [root]
    seen = {root, None}
    for node in nodes:
        following = {each for each, _ in node.next_functions} - seen
        seen |= following
        nodes += following
    return nodes


def _measure(gradient: Tensor | None) -> float:
    """Return the norm of `gradient`, or NaN if there is none."""
    if gradient is None:
        return math.nan
    values = gradient.coalesce().values() if gradient.is_sparse else to_local(gradient)
    return float(torch.linalg.vector_norm(values.detach(), dtype=torch.promote_types(values.dtype, torch.float32)))
