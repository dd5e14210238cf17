"""Wrappers around the user's module and optimizers: which ones `spread` accepts, and how it keeps DDP passive."""

import gc
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from anabranch.api.spread.buffers import BufferBroadcast
from anabranch.errors import UsageError

_DISTRIBUTED_OPTIMIZERS = {"ZeroRedundancyOptimizer", "PostLocalSGDOptimizer"}


def unwrap_optimizers(given: Any) -> list[Optimizer]:
    """Return the torch optimizers in `given`: one or a sequence, each perhaps in a Lightning or Accelerate wrapper.

    Raises:
        UsageError: There is none, or one cannot be driven by step hooks.
    """
    optimizers = []
    for optimizer in given if isinstance(given, Sequence) else [given]:
        while hasattr(optimizer, "optimizer"):
            optimizer = optimizer.optimizer
        kind = type(optimizer).__name__
        if _class_names(optimizer) & _DISTRIBUTED_OPTIMIZERS:
            raise UsageError(
                f"{kind} exchanges weights by itself, which conflicts with the strategy. Use a plain torch optimizer."
            )
        if not hasattr(optimizer, "_optimizer_step_pre_hooks"):
            raise UsageError(
                f"{kind} is not a torch optimizer with step hooks. Pass the torch.optim.Optimizer whose step() updates "
                "the weights, or a list of them."
            )
        optimizers.append(optimizer)
    if not optimizers:
        raise UsageError("the list of optimizers is empty. Pass at least one.")
    return optimizers


def check_module(module: nn.Module) -> None:
    """Raise a `UsageError` unless this rank has all the values of `module`."""
    if isinstance(module, torch.jit.ScriptModule):
        raise UsageError("a TorchScript module takes no hooks. Pass the original module, or use torch.compile.")
    sharded = any("FullyShardedDataParallel" in _class_names(part) for part in module.modules())
    for name, parameter in module.named_parameters():
        if sharded or "DTensor" in _class_names(parameter) or getattr(parameter, "_is_flat_param", False):
            raise UsageError(
                f"parameter {name} is sharded (FSDP or tensor parallelism), but a strategy needs the whole module on "
                "every rank. Pass the module without sharding."
            )
        if parameter.is_meta or isinstance(parameter, nn.UninitializedParameter):
            raise UsageError(f"parameter {name} has no values yet. Initialize the module, or let it see a batch first.")


def _class_names(value: object) -> set[str]:
    """Return the names of all base classes. Importing the classes themselves would take a second."""
    return {kind.__name__ for kind in type(value).__mro__}


class NoSyncHook:
    """A forward pre-hook that stops `DistributedDataParallel` from averaging gradients until `undo` closes.

    If that wrapper does not broadcast buffers, the hook turns off `buffers`, too.
    """

    def __init__(self, module: nn.Module, undo: ExitStack, buffers: BufferBroadcast | None = None) -> None:
        self._undo, self._buffers = undo, buffers
        for part in module.modules():
            self._silence(part)
        if "torch._dynamo" in sys.modules and next(module.parameters(), None) is not None:
            # Code that was compiled earlier does not call new hooks, so look for a wrapper now.
            for wrapper in [x for x in gc.get_objects() if issubclass(type(x), DistributedDataParallel)]:
                if hasattr(wrapper, "reducer") and any(part is module for part in wrapper.modules()):
                    self._silence(wrapper)

    def __call__(self, *_: object) -> None:
        """Find a wrapper outside the module. It is only visible while it calls the module."""
        self._silence(DistributedDataParallel._active_ddp_module)

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copy of the module, such as a moving average, a hook without the ranks' connections."""
        return type(self), (nn.Module(), ExitStack())

    def _silence(self, wrapper: nn.Module | None) -> None:
        if isinstance(wrapper, DistributedDataParallel) and wrapper.require_backward_grad_sync:
            if self._buffers and not wrapper.broadcast_buffers:
                self._buffers.enabled = False
            if wrapper.static_graph and not wrapper._static_graph_delay_allreduce_enqueued:
                raise UsageError(
                    "DistributedDataParallel(static_graph=True) cannot be kept from averaging gradients. Call the "
                    "module without that wrapper: spread does not need it, also not for activation checkpointing."
                )
            self._undo.enter_context(wrapper.no_sync())


class LoadHook:
    """A `load_state_dict` hook that calls `callback`. In a copy of the module it does nothing."""

    def __init__(self, callback: Callable[[], None] | None = None) -> None:
        self._callback = callback

    def __call__(self, *_: object) -> None:
        """Report the call."""
        if self._callback:
            self._callback()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()
