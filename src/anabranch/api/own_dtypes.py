"""A fallback for half-precision and mixed-dtype modules whose `forward` fails with the float32 weights of `fit`.

Such a module has casts like `x.bfloat16()` in its code. Its weights stay in float32 as master copies, and are cast to
their own dtypes for each forward pass. The cast is differentiable, so the gradients arrive in float32.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

_HALF = {torch.float16, torch.bfloat16}


class _Casts(Enum):
    NOTHING = 0
    WEIGHTS = 1
    WEIGHTS_AND_INPUTS = 2


class _Choice:
    """The casts that have worked, shared by the workers' copies of a module."""

    def __init__(self) -> None:
        self.casts = _Casts.NOTHING

    def __deepcopy__(self, _: object) -> Self:
        return self


def own_dtype_fallback(module: nn.Module) -> AbstractContextManager[None]:
    """Record the dtypes of `module` now. Within the returned context it computes in them if it fails otherwise."""
    dtypes = {p.dtype for p in module.parameters() if p.is_floating_point()}
    needed = (dtypes & _HALF or len(dtypes) > 1) and not isinstance(module, torch.jit.ScriptModule)
    return _Forward(module).installed() if needed else nullcontext()


class _Forward:
    """Stands in for `module.forward`."""

    def __init__(self, module: nn.Module) -> None:
        self.__wrapped__: Callable[..., Any] = module.forward
        self._module, self._choice = module, _Choice()
        self._input_dtype = next(p.dtype for p in module.parameters() if p.is_floating_point())
        self._slots: list[tuple[Any, str, torch.dtype]] = [
            (table, name, tensor.dtype)
            for part in module.modules()
            for table in (part._parameters, part._buffers)
            for name, tensor in table.items()
            if tensor is not None and tensor.is_floating_point()
        ]
        self._displaced: list[Tensor] = []  # the module's tensors while a backward pass uses their casts

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Be the module's `forward` within the context."""
        attributes = vars(self._module)
        previous = {name: value for name, value in attributes.items() if name == "forward"}
        attributes["forward"] = self
        try:
            yield
        finally:
            self._end_backward()  # in case it has failed
            del attributes["forward"]
            attributes.update(previous)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        errors = []
        for casts in list(_Casts)[self._choice.casts.value :]:
            try:
                output = self._call(casts, args, kwargs)
            except (RuntimeError, ValueError) as error:
                errors.append(error)
                if "type" not in str(error):
                    break
            else:
                self._choice.casts = casts
                return output
        raise errors[0]

    def _call(self, casts: _Casts, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        master = next(p.dtype for p in self._module.parameters() if p.is_floating_point())
        if casts is _Casts.WEIGHTS_AND_INPUTS:
            args, kwargs = _cast((args, kwargs), self._input_dtype)
        slots = [] if casts is _Casts.NOTHING else self._slots
        originals = [table[name] for table, name, _ in slots]
        try:
            for table, name, dtype in slots:
                table[name] = _cast(table[name], dtype)
            output = self.__wrapped__(*args, **kwargs)
            for tensor in tree_leaves(output) if slots else ():
                if isinstance(tensor, Tensor) and tensor.requires_grad:
                    hook = partial(self._begin_backward, [table[name] for table, name, _ in slots])
                    tensor.register_hook(hook)  # type: ignore[no-untyped-call]
        finally:
            for (table, name, _), original in zip(slots, originals, strict=True):
                # The forward pass may have updated a buffer.
                table[name] = original if isinstance(original, nn.Parameter) else _cast(table[name], master)
        return _cast(output, master)

    def _begin_backward(self, casts: list[Tensor], _: Tensor) -> None:
        """Put the casts back, because activation checkpointing repeats parts of the forward pass."""
        if not self._displaced:
            self._displaced = [table[name] for table, name, _ in self._slots]
            self._assign(casts)
            torch.autograd.Variable._execution_engine.queue_callback(self._end_backward)

    def _end_backward(self) -> None:
        self._assign(self._displaced)
        self._displaced = []

    def _assign(self, tensors: list[Tensor]) -> None:
        for (table, name, _), tensor in zip(self._slots, tensors, strict=False):
            table[name] = tensor


def _cast(values: Any, dtype: torch.dtype) -> Any:
    return tree_map_only(Tensor, lambda x: x.to(dtype) if x.is_floating_point() else x, values)
