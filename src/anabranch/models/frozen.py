"""Frozen parameters: finding them, identifying their values, and sharing their memory between workers."""

import hashlib
import threading
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from anabranch.models.flat import find_aliases, restore_aliases
from anabranch.utils.copy_on_write import can_share, is_identical, lazy_clone, read_bytes


def find_frozen(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters of `module` that are not trained, by name. A tied parameter appears under all its names.

    A module in which nothing requires a gradient, such as an RBM, is trained without autograd and has none.
    """
    named = dict(module.named_parameters(remove_duplicate=False))
    if not any(p.requires_grad for p in named.values()):
        return {}
    frozen = {name: p for name, p in named.items() if not any((p.requires_grad, is_lazy(p), p.is_meta))}
    return {name: p for name, p in frozen.items() if p.layout is torch.strided}


def copy_values(tensor: Tensor) -> Tensor:
    """Return a detached copy of a module's `tensor`. The copy of a frozen parameter needs no memory until a write."""
    is_frozen = isinstance(tensor, nn.Parameter) and not tensor.requires_grad
    return lazy_clone(tensor) if is_frozen else tensor.detach().clone()


def compute_digest(tensor: Tensor) -> str:
    """Return the SHA-256 hash of the dtype, shape and values of `tensor`."""
    digest = hashlib.sha256(f"{tensor.dtype}{list(tensor.shape)}".encode())
    digest.update(read_bytes(tensor).data)
    return digest.hexdigest()


class _Built(threading.local):
    """The frozen parameters that `share_frozen` has seen in this thread and that are still in use, by name."""

    def __init__(self) -> None:
        self.parameters: WeakValueDictionary[str, nn.Parameter] = WeakValueDictionary()


_BUILT = _Built()


def share_frozen(module: nn.Module) -> None:
    """Free the frozen parameters of a newly built `module` that equal those of a module from an earlier call.

    The modules then share that memory until one of them writes to it.
    """
    parameters = list(module.parameters())
    aliases = find_aliases(parameters)
    for name, parameter in find_frozen(module).items():
        earlier = _BUILT.parameters.get(name)
        if earlier is not None and _can_replace(earlier, parameter):
            parameter.data = lazy_clone(earlier)
        else:
            _BUILT.parameters[name] = parameter
    restore_aliases(parameters, aliases)


def _can_replace(earlier: Tensor, new: Tensor) -> bool:
    return (
        not earlier.requires_grad
        and can_share(earlier)
        and can_share(new)
        and (earlier.device, earlier.stride()) == (new.device, new.stride())
        and is_identical(earlier, new)
    )
