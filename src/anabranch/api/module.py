"""Handling of the user's module during `fit`: dtype and device conversion, copies for workers, and broadcasting."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from anabranch.api.spill import spilled
from anabranch.errors import DivergedError, UsageError
from anabranch.models import DBN
from anabranch.models.copying import copy_module
from anabranch.models.flat import find_aliases, restore_aliases
from anabranch.models.frozen import copy_values
from anabranch.models.state import StructureSnapshot, is_dense
from anabranch.objectives import Loss
from anabranch.objectives.numerics import Numerics
from anabranch.objectives.sharing import WithLoss, get_module_name
from anabranch.utils.copy_on_write import can_share, get_address, is_copy_on_write, is_identical, lazy_clone
from anabranch.utils.torch_compat import (
    call_after_backward_pass,
    get_buffer_table,
    get_parameter_table,
    tree_leaves,
    tree_map_only,
)

_HALF = {torch.float16, torch.bfloat16}


class _Casts(Enum):
    NOTHING = 0
    WEIGHTS = 1
    WEIGHTS_AND_INPUTS = 2


class _Choice:
    """A cache of the dtype casts that a half-precision module needs for its `forward` to run.

    The choices are no casts, casts of the weights, or casts of both weights and inputs.
    All workers' copies of a module share one instance.
    """

    def __init__(self) -> None:
        self.casts = _Casts.NOTHING

    def __deepcopy__(self, _: object) -> Self:
        return self


def original_dtype_fallback(module: nn.Module) -> AbstractContextManager[None]:
    """Return a context in which `module` falls back to its original half precision if it fails in float32.

    The original dtypes are those that the module has at this call.

    A half-precision or mixed-dtype module may have casts like `x.bfloat16()` in its code, which clash with the float32
    weights of `fit`. The weights then stay in float32 as master copies and are cast to their original dtypes for each
    forward pass. The cast is differentiable, so the gradients arrive in float32.
    """
    dtypes = {p.dtype for p in module.parameters() if p.is_floating_point()}
    needed = (dtypes & _HALF or len(dtypes) > 1) and not isinstance(module, torch.jit.ScriptModule)
    return _Forward(module).installed() if needed else nullcontext()


class _Forward:
    """A wrapper for `module.forward` that handles a dtype error by retrying in the module's original dtypes."""

    keeps_function = True  # for `has_hooks`

    def __init__(self, module: nn.Module) -> None:
        self.__wrapped__: Callable[..., Any] = module.forward
        self._module, self._choice = module, _Choice()
        self._input_dtype = next(p.dtype for p in module.parameters() if p.is_floating_point())
        self._slots: list[tuple[Any, str, torch.dtype]] = [
            (table, name, tensor.dtype)
            for part in module.modules()
            for table in (get_parameter_table(part), get_buffer_table(part))
            for name, tensor in table.items()
            if tensor is not None and tensor.is_floating_point()
        ]
        self._displaced: list[Tensor] = []  # the module's tensors while a backward pass uses their casts

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Temporarily replace the module's `forward` with this wrapper, which retries after dtype errors."""
        attributes = vars(self._module)
        previous = {name: value for name, value in attributes.items() if name == "forward"}
        attributes["forward"] = self
        try:
            yield
        finally:
            self._end_backward()  # a failed backward pass leaves the cast tensors in place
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
        """Swap in the module's original-dtype (such as bfloat16) weights `casts` until the backward pass ends.

        Activation checkpointing needs them, because it reruns the forward pass.
        """
        if not self._displaced:
            self._displaced = [table[name] for table, name, _ in self._slots]
            self._assign(casts)
            call_after_backward_pass(self._end_backward)

    def _end_backward(self) -> None:
        self._assign(self._displaced)
        self._displaced = []

    def _assign(self, tensors: list[Tensor]) -> None:
        for (table, name, _), tensor in zip(self._slots, tensors, strict=False):
            table[name] = tensor


def _cast(values: Any, dtype: torch.dtype) -> Any:
    return tree_map_only(Tensor, lambda x: x.to(dtype) if x.is_floating_point() else x, values)


def bundle_with_loss(module: nn.Module, loss: Loss | None) -> nn.Module:
    """Return `module`, wrapped together with `loss` if the loss has trainable parameters of its own."""
    if not isinstance(loss, nn.Module):
        return module
    module_ids = {id(parameter) for parameter in module.parameters()}
    has_own_parameters = any(
        parameter.requires_grad and id(parameter) not in module_ids for parameter in loss.parameters()
    )
    return WithLoss(module, loss) if has_own_parameters else module


@contextmanager
def converted_in_place(module: nn.Module, loss: Loss | None, numerics: Numerics) -> Iterator[None]:
    """Convert `module` and its loss to the dtype and device of `numerics` for training, and back afterwards.

    Parameters stay the same objects, because hooks and the user's optimizers refer to them. Afterwards they hold the
    trained values in their original memory and dtype, and their gradients and the training modes are restored. After a
    divergence the module's entire original state is restored.
    """
    modules = nn.ModuleList([module, *([loss] if isinstance(loss, nn.Module) else [])])
    modes = [(submodule, submodule.training) for submodule in modules.modules()]
    named = _get_named_tensors(modules, numerics.device)
    originals = {name: (tensor.data, tensor.grad if tensor.is_leaf else None) for name, tensor in named}
    tensors = [tensor for _, tensor in named]
    aliases, structure, fallback = find_aliases(tensors), StructureSnapshot(modules), original_dtype_fallback(module)
    for tensor in tensors:
        tensor.grad = None
        dtype = numerics.weight_dtype if tensor.is_floating_point() else tensor.dtype
        tensor.data = _copy_to(tensor, numerics.device, dtype)
    restore_aliases(tensors, aliases)
    diverged = False
    try:
        with spilled([originals[name][0] for name, tensor in named if tensor.requires_grad]), fallback:
            yield
    except DivergedError:
        diverged = True
        structure.restore()
        raise
    finally:
        _move_back(_get_named_tensors(modules, numerics.device), originals, keep_values=not diverged)
        for submodule, training in modes:
            submodule.training = training


def _copy_to(tensor: Tensor, device: torch.device, dtype: torch.dtype) -> Tensor:
    original = tensor.data
    converted = original.to(device, dtype)
    return copy_values(tensor) if converted is original else converted


def _move_back(
    named: list[tuple[str, Tensor]], originals: Mapping[str, tuple[Tensor, Tensor | None]], *, keep_values: bool
) -> None:
    first = next(iter(originals.values()))[0] if originals else None
    for name, tensor in named:
        trained = tensor.data
        memory, gradient = originals.get(name, (None, None))
        if memory is None or memory.shape != trained.shape:
            like = first if memory is None else memory  # a buffer that training has created or resized
            assert like is not None
            dtype = like.dtype if like.is_floating_point() and trained.is_floating_point() else trained.dtype
            memory = trained.to(like.device, dtype) if keep_values or memory is None else memory
        elif keep_values and is_dense(memory) and not is_identical(memory.to(trained), trained):
            memory.copy_(trained)  # unchanged tensors are skipped, because the copy would only round them
        tensor.grad = None
        tensor.data, tensor.grad = memory, gradient


def _get_named_tensors(module: nn.Module, device: torch.device) -> list[tuple[str, Tensor]]:
    """Return the parameters and buffers of `module` that are on the CPU or on `device`, with their names.

    Uninitialized lazy tensors are omitted.
    """
    tensors = [*module.named_parameters(), *module.named_buffers()]
    device_types = ("cpu", device.type)
    return [(name, tensor) for name, tensor in tensors if not is_lazy(tensor) and tensor.device.type in device_types]


def make_replicas(module: nn.Module, loss: Loss | None, count: int) -> list[tuple[nn.Module, Loss | None]]:
    """Return `count` pairs (module, loss) for the workers of this process: the originals first, then deep copies.

    All of them share the memory of each frozen parameter, until a module writes to it.
    """
    workers, aliases = [(module, loss)], find_aliases(list(module.parameters()))
    for _ in range(count - 1):
        copied, copied_loss = _copy_with_loss(module, loss)
        _separate_values(module, copied)
        restore_aliases(list(copied.parameters()), aliases)
        workers.append((copied, copied_loss))
    return workers


def _separate_values(module: nn.Module, copied: nn.Module) -> None:
    """Give `copied` the values of `module` in memory of its own, which a custom `__deepcopy__` may not have done."""
    for old, new in zip(*((*each.parameters(), *each.buffers()) for each in (module, copied)), strict=True):
        if (
            old is new
            or type(old) not in (Tensor, nn.Parameter)
            or old.is_meta
            or old.is_quantized
            or not is_dense(old)
        ):
            continue
        if (get_address(old) == get_address(new) and not is_copy_on_write(new)) or not is_identical(old, new):
            new.data = copy_values(old)


def _copy_with_loss(module: nn.Module, loss: Loss | None) -> tuple[nn.Module, Loss | None]:
    def memo() -> dict[int, Any]:
        """Return a `copy.deepcopy` memo that lets the module be copied even if it holds non-leaf tensors.

        The memo maps them to detached copies, because deepcopy rejects them.
        An example is the weight that the `weight_norm` hook computes. The memo also maps frozen parameters to copies
        that share their memory.
        """
        values = (x for part in module.modules() for x in (*vars(part).values(), *part.buffers(recurse=False)))
        copies = {id(x): x.detach().clone() for x in values if isinstance(x, Tensor) and not x.is_leaf}
        parameters = (*module.parameters(), *(loss.parameters() if isinstance(loss, nn.Module) else ()))
        frozen = (p for p in parameters if type(p) is nn.Parameter and not p.requires_grad and can_share(p))
        return copies | {id(p): nn.Parameter(lazy_clone(p), requires_grad=False) for p in frozen}

    try:
        try:
            # Both are copied in one call, so that a loss that refers to the module then refers to the copy.
            return copy_module(module, loss, memo())
        except Exception:  # a loss that cannot be copied, such as one with an open file, is shared by all workers
            return copy_module(module, loss, memo() | {id(loss): loss})
    except Exception as error:  # a user's code may raise anything
        raise UsageError(
            f"Cannot copy {get_module_name(module)} for the other workers in this process ({error}). Make it support "
            "copy.deepcopy, or use mpirun to run each worker in its own process."
        ) from error


def select_result_model(model_argument: nn.Module | str, model: nn.Module, network: nn.Module | None) -> nn.Module:
    """Return the module for `Fit.model`: the user's module, the model built from a name, or a DBN's classifier."""
    if isinstance(model_argument, nn.Module) and not isinstance(model_argument, DBN):
        return model_argument
    return model if network is None else network
