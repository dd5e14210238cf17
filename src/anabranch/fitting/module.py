"""A program's own module as a run trains it: in place, and by other workers of the same process in copies."""

import copy
import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from anabranch.comm.base import Communicator
from anabranch.comm.staging import reaching
from anabranch.comm.tensors import share_tensors, share_text
from anabranch.errors import DivergedError, UsageError
from anabranch.models import DBN
from anabranch.objectives import Loss
from anabranch.objectives.numerics import Numerics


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
    """Have `module` and its loss compute in `numerics`, and be trained.

    Parameters stay the objects that they are, for hooks and a program's own optimizers know them, but training moves
    their values into one flat tensor, on the device that it is on. Afterwards these are in the memory and of the dtype
    that were theirs before, and gradients and modes are as they were; after a divergence the values are, too.
    """
    parts = nn.ModuleList([module, *([loss] if isinstance(loss, nn.Module) else [])])
    modes = [(part, part.training) for part in parts.modules()]
    before = {
        name: (tensor.data, tensor.grad if tensor.is_leaf else None)
        for name, tensor in _tensors(parts, numerics.device)
    }
    for _, tensor in _tensors(parts, numerics.device):
        tensor.grad = None
        dtype = numerics.weights if tensor.is_floating_point() else tensor.dtype
        tensor.data = tensor.data.to(numerics.device, dtype, copy=True)
    learnt = True
    try:
        yield
    except DivergedError:
        learnt = False
        raise
    finally:
        for name, tensor in _tensors(parts, numerics.device):
            values, gradient = before.get(name, (tensor.data, None))
            if values.shape != tensor.shape:
                continue  # a buffer that has grown
            if learnt and not torch.equal(values.to(tensor.data), tensor.data):  # else it would only be rounded
                values.copy_(tensor.data)
            tensor.grad = None
            tensor.data, tensor.grad = values, gradient
        for part, training in modes:
            part.training = training


def _tensors(module: nn.Module, device: torch.device) -> list[tuple[str, Tensor]]:
    """Parameters and buffers, but for those that no run accepts."""
    tensors = [*module.named_parameters(), *module.named_buffers()]
    places = ("cpu", device.type)
    return [(name, tensor) for name, tensor in tensors if not is_lazy(tensor) and tensor.device.type in places]


def share_module(comm: Communicator, module: nn.Module) -> None:
    """Give `module` rank 0's parameters and buffers. Collective.

    Raises:
        UsageError: it has other tensors than rank 0's.
    """
    mine = json.dumps([[name, str(x.dtype), list(x.shape)] for name, x in module.state_dict().items()])
    if share_text(comm, mine) != mine:
        raise UsageError(f"{name_of(module)} has other tensors than rank 0's: make the same model on all ranks.")
    comm.barrier()  # nothing is sent that does not fit
    for tensor in module.state_dict().values():
        share_tensors(reaching(comm, tensor.device), [tensor])


def replicas(module: nn.Module, loss: Loss | None, count: int) -> list[tuple[nn.Module, Loss | None]]:
    """For each of `count` workers of one process a module and its loss: the first has the given ones, others copies.

    Raises:
        UsageError: it cannot be copied.
    """
    found = [(module, loss)]
    for _ in range(count - 1):
        copied, its_loss = _copied(module, loss)
        for parameter, twin in zip(module.parameters(), copied.parameters(), strict=True):
            for hook in (parameter._backward_hooks or {}).values():  # which deepcopy leaves out
                twin.register_hook(hook)  # type: ignore[no-untyped-call]
            for hook in (getattr(parameter, "_post_accumulate_grad_hooks", None) or {}).values():
                twin.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
        found.append((copied, its_loss))
    return found


def _copied(module: nn.Module, loss: Loss | None) -> tuple[nn.Module, Loss | None]:
    try:
        try:
            return copy.deepcopy((module, loss))  # together: a loss that holds the module holds its copy then
        except Exception:  # a loss may hold what has no copies, such as an open file: then all share it
            return copy.deepcopy(module), loss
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
