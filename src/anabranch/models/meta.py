"""Running a user's module on the meta device, where tensors have shapes but no values and take no memory."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from anabranch.models.copying import copy_module
from anabranch.types import Batch
from anabranch.utils.torch_compat import TorchDispatchMode, get_parameter_table, tree_leaves, tree_map_only

_MAX_REAL_VALUES = 2**24  # Larger masks and indices are not worth their memory.


class MetaWeights(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A mode in which a module with weights on the meta device accepts CPU tensors.

    Integers and booleans, such as tokens, positions and masks, keep their values until they meet a meta tensor. Code
    that branches on them therefore runs, as many models of transformers do.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        tensors = [x for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor)]
        real = [x for x in tensors if not x.is_meta]
        # The backward pass would change its `.grad`. An empty one is only the marker of older torch's checkpointing.
        if any(x.requires_grad and x.numel() for x in real):
            raise RuntimeError("A tensor that is not on the meta device requires a gradient")
        if len(real) < len(tensors):
            if real:
                args, kwargs = tree_map_only(Tensor, lambda x: x.to("meta"), (args, kwargs))
            if func.__name__ == "_grouped_mm.default":  # Mixtures of experts use it. Its meta kernel needs bfloat16.
                return func(args[0].bfloat16(), args[1].bfloat16(), *args[2:], **kwargs).to(args[0].dtype)
            return func(*args, **kwargs)
        if kwargs.get("device") is None:
            return func(*args, **kwargs)
        result = func(*args, **kwargs | {"device": torch.device("meta")})
        limit = 1 if result.is_floating_point() else _MAX_REAL_VALUES  # LayerDrop branches on a random scalar.
        return result if result.numel() > limit else func(*args, **kwargs | {"device": torch.device("cpu")})


def has_meta_weights(module: nn.Module) -> bool:
    """Return whether any parameter of `module` is on the meta device."""
    return any(parameter.is_meta for parameter in module.parameters())


def copy_to_meta[T](module: nn.Module, companion: T) -> tuple[nn.Module, T]:
    """Copy `module` without the values of its weights, together with a `companion` that may refer to it."""
    memo: dict[int, Any] = {id(buffer): _drop_floats(buffer) for buffer in module.buffers()}
    for part in module.modules():  # `deepcopy` rejects computed attributes, such as the weight of `weight_norm`.
        memo |= {id(x): _drop_floats(x) for x in vars(part).values() if isinstance(x, Tensor) and not x.is_leaf}
    for parameter in module.parameters():
        memo[id(parameter)] = nn.Parameter(torch.empty_like(parameter, device="meta"), parameter.requires_grad)
    return copy_module(module, companion, memo)


def copy_without_weights(module: nn.Module) -> nn.Module:
    """Return a copy of `module` with the values of its buffers, but with its parameters on the meta device."""
    return copy_module(module, None, {id(p): _to_meta(p) for p in module.parameters()})[0]


@contextmanager
def with_meta_parameters() -> Iterator[None]:
    """Put the parameters of the modules that are built in this block on the meta device, but not their buffers."""

    def move(_module: nn.Module, _name: str, parameter: nn.Parameter) -> Any:
        return parameter if parameter.is_meta else _to_meta(parameter)

    with register_module_parameter_registration_hook(move):
        yield


def replace_parameters(module: nn.Module, replace: Callable[[str, nn.Parameter], nn.Parameter | None]) -> None:
    """Put `replace(name, parameter)` in the place of each parameter of `module`, in order. Tied ones stay tied."""
    replacements = {parameter: replace(name, parameter) for name, parameter in module.named_parameters()}
    for part in module.modules():
        table = get_parameter_table(part)
        table.update({name: replacements[p] for name, p in table.items() if p is not None})


def _to_meta(parameter: Tensor) -> nn.Parameter:
    return nn.Parameter(torch.empty(parameter.shape, dtype=parameter.dtype, device="meta"), parameter.requires_grad)


def batch_for_meta(batch: Batch) -> Batch:
    """Return a copy of `batch` for `MetaWeights`: only its integers and booleans keep their values."""
    x, y, inputs = tree_map_only(Tensor, _drop_floats, (batch.x, batch.y, batch.inputs))
    return Batch(x if inputs is None else next(iter((*inputs[0], *inputs[1].values()))), y, inputs, batch.size)


def _drop_floats(tensor: Tensor) -> Tensor:
    is_float = tensor.is_floating_point() or tensor.is_complex()
    return tensor.detach().to("meta" if is_float or tensor.is_meta else "cpu", copy=True)
