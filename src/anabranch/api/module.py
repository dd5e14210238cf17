"""A program's own module as a run trains it: in place, and by other workers of the same process in copies."""

import copy
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils._pytree import tree_leaves, tree_map_only

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.errors import DivergedError, UsageError
from anabranch.models import DBN
from anabranch.models.flat import find_aliases, restore_aliases
from anabranch.models.state import Structure, is_dense
from anabranch.objectives import Loss
from anabranch.objectives.numerics import Numerics
from anabranch.objectives.sharing import share_module_tensors

# A fallback for half-precision and mixed-dtype modules whose `forward` fails with the float32 weights of `fit`.
#
# Such a module has casts like `x.bfloat16()` in its code. Its weights stay in float32 as master copies, and are cast to
# their own dtypes for each forward pass. The cast is differentiable, so the gradients arrive in float32.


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


class WithLoss(nn.Module):
    """`module`, which alone computes, and a loss whose parameters are trained with its own."""

    def __init__(self, module: nn.Module, loss: nn.Module) -> None:
        super().__init__()
        self.module, self.loss, self.training = module, loss, module.training

    def forward(self, *places: Tensor, **names: Tensor) -> Any:
        """What the module makes of its inputs."""
        return self.module(*places, **names)


def name_of(module: nn.Module) -> str:
    """What a program knows it by."""
    return f"{name_of(module.module)} with its loss" if isinstance(module, WithLoss) else type(module).__name__


def learner(module: nn.Module, loss: Loss | None) -> nn.Module:
    """What is trained: `module`, and with it the loss where that is a module with parameters that it has not."""
    if not isinstance(loss, nn.Module):
        return module
    known = {id(parameter) for parameter in module.parameters()}
    own = any(parameter.requires_grad and id(parameter) not in known for parameter in loss.parameters())
    return WithLoss(module, loss) if own else module


@contextmanager
def in_place(module: nn.Module, loss: Loss | None, numerics: Numerics) -> Iterator[None]:
    """Convert `module` and its loss to the dtype and device of `numerics` for training, and back afterwards.

    Parameters stay the same objects, because hooks and the user's optimizers refer to them. Afterwards they hold the
    trained values in their original memory and dtype, and gradients and modes are as before. After a divergence the
    whole module is as before.
    """
    parts = nn.ModuleList([module, *([loss] if isinstance(loss, nn.Module) else [])])
    modes = [(part, part.training) for part in parts.modules()]
    named = _tensors(parts, numerics.device)
    before = {name: (tensor.data, tensor.grad if tensor.is_leaf else None) for name, tensor in named}
    tensors = [tensor for _, tensor in named]
    aliases, structure, fallback = find_aliases(tensors), Structure(parts), own_dtype_fallback(module)
    for tensor in tensors:
        tensor.grad = None
        dtype = numerics.weights if tensor.is_floating_point() else tensor.dtype
        tensor.data = tensor.data.to(numerics.device, dtype, copy=True)
    restore_aliases(tensors, aliases)
    diverged = False
    try:
        with fallback:
            yield
    except DivergedError:
        diverged = True
        structure.restore()
        raise
    finally:
        _move_back(_tensors(parts, numerics.device), before, keep_values=not diverged)
        for part, training in modes:
            part.training = training


def _move_back(
    named: list[tuple[str, Tensor]], before: Mapping[str, tuple[Tensor, Tensor | None]], *, keep_values: bool
) -> None:
    first = next(iter(before.values()))[0] if before else None
    for name, tensor in named:
        trained = tensor.data
        memory, gradient = before.get(name, (None, None))
        if memory is None or memory.shape != trained.shape:
            like = first if memory is None else memory  # a buffer that training has created or resized
            assert like is not None
            dtype = like.dtype if like.is_floating_point() and trained.is_floating_point() else trained.dtype
            memory = trained.to(like.device, dtype) if keep_values or memory is None else memory
        elif (
            keep_values and is_dense(memory) and not torch.equal(memory.to(trained), trained)
        ):  # else copying would only round it
            memory.copy_(trained)
        tensor.grad = None
        tensor.data, tensor.grad = memory, gradient


def _tensors(module: nn.Module, device: torch.device) -> list[tuple[str, Tensor]]:
    """Parameters and buffers, but for those that no run accepts."""
    tensors = [*module.named_parameters(), *module.named_buffers()]
    places = ("cpu", device.type)
    return [(name, tensor) for name, tensor in tensors if not is_lazy(tensor) and tensor.device.type in places]


def share_module(comm: Communicator, module: nn.Module) -> None:
    """Give `module` rank 0's parameters, buffers and extra state. Collective."""
    if any(map(is_lazy, module.parameters())):
        raise UsageError(
            f"{name_of(module)} has lazy layers, whose shapes are not known yet: let it see a batch first."
        )
    entries = [[name, str(x.dtype), list(x.shape)] for name, x in module.named_parameters()]
    layout = json.dumps([entries, list(module.state_dict())])
    if share_text(comm, layout) != layout:
        raise UsageError(f"{name_of(module)} has other tensors than rank 0's: make the same model on all ranks.")
    comm.barrier()  # nothing is sent that does not fit
    share_module_tensors(comm, module)


def replicas(module: nn.Module, loss: Loss | None, count: int) -> list[tuple[nn.Module, Loss | None]]:
    """For each of `count` workers of one process a module and its loss: the first has the given ones, others copies."""
    workers, aliases = [(module, loss)], find_aliases(list(module.parameters()))
    for _ in range(count - 1):
        copied, its_loss = _copied(module, loss)
        restore_aliases(list(copied.parameters()), aliases)
        for parameter, twin in zip(module.parameters(), copied.parameters(), strict=True):
            if not twin.is_leaf:  # TorchScript copies parameters with a graph
                twin.detach_().requires_grad_(parameter.requires_grad)
            for hook in (parameter._backward_hooks or {}).values():  # which deepcopy leaves out
                twin.register_hook(hook)  # type: ignore[no-untyped-call]
            for hook in (getattr(parameter, "_post_accumulate_grad_hooks", None) or {}).values():
                twin.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
        workers.append((copied, its_loss))
    return workers


def _copied(module: nn.Module, loss: Loss | None) -> tuple[nn.Module, Loss | None]:
    def memo() -> dict[int, Any]:
        """Copy the tensors that deepcopy rejects for having a graph, such as the weight of the `weight_norm` hook."""
        values = (x for part in module.modules() for x in (*vars(part).values(), *part.buffers(recurse=False)))
        return {id(x): x.detach().clone() for x in values if isinstance(x, Tensor) and not x.is_leaf}

    try:
        try:
            return copy.deepcopy((module, loss), memo())  # together: a loss that holds the module holds its copy then
        except Exception:  # a loss may hold what has no copies, such as an open file: then all share it
            return copy.deepcopy(module, memo()), loss
    except Exception as error:  # a user's code may raise anything
        raise UsageError(
            f"{name_of(module)} cannot be copied for a worker ({error}): make it one that deepcopy takes, or "
            "start the workers by mpirun, where each trains its own."
        ) from error


def trained_model(given: nn.Module | str, model: nn.Module, network: nn.Module | None) -> nn.Module:
    """What the caller of `fit` gets: the module that was given, or what its name made; of a DBN its classifier."""
    if isinstance(given, nn.Module) and not isinstance(given, DBN):
        return given
    return model if network is None else network
