"""The watch for a checked loop that updates its weights without an optimizer of torch, which no step hook would see."""

from collections import deque
from collections.abc import Callable, Iterator
from functools import wraps
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.utils.hosted_site import process

_WATCHED_TENSORS = 4
_PARAMETER_CHANGES = 2
_TENSOR_CHANGES = 200  # A search for an adversarial input changes that for a while, and trains nothing.


class _Seen(NamedTuple):
    """The `norm` of a tensor in its last backward pass, and the number of its `changes` between two of those."""

    norm: float
    changes: int = 0


def watch_updates(on_training: Callable[[], None]) -> None:
    """Call `on_training` if weights keep changing between backward passes while the process is no site."""
    seen = WeakIdKeyDictionary()

    def review(loss: object) -> None:
        for leaf in islice(_iter_leaves(loss), _WATCHED_TENSORS):
            norm = float(torch.linalg.vector_norm(leaf.detach().to_dense(), 1))
            earlier = seen.get(leaf, _Seen(norm))  # type: ignore[no-untyped-call]
            seen[leaf] = now = _Seen(norm, earlier.changes + int(norm != earlier.norm))
            if now.changes >= (_PARAMETER_CHANGES if isinstance(leaf, nn.Parameter) else _TENSOR_CHANGES):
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
