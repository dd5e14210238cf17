"""Handling of DDP and other wrappers, buffer broadcasts, and the check that ranks agree."""

import gc
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import gather_all, share_named_tensors
from anabranch.errors import DivergedError, UsageError
from anabranch.models.state import ModuleState, fingerprint, is_dense
from anabranch.utils.notices import notice

# The broadcast of rank 0's buffers after each step, by which `allreduce` equals `DistributedDataParallel`.


class BufferBroadcast:
    """Keeps the buffers of `module` equal on all ranks, if `enabled`.

    Two things save messages without changing the result. The statistics of torch's batch normalization are left out,
    because training does not read them. And nothing is sent while no rank has changed a buffer.
    """

    def __init__(self, module: nn.Module, *, enabled: bool) -> None:
        self.enabled = enabled and next(module.buffers(), None) is not None  # DDP, too, decides this at the start
        self._state = ModuleState(module)
        self._owners = [
            (name and f"{name}.", owner)
            for name, owner in module.named_modules()
            if owner._buffers and type(owner).__module__ != nn.BatchNorm1d.__module__
        ]
        self._shared = self._fingerprint()

    def is_due(self) -> bool:
        """Return whether this rank has changed a buffer since the last `share`."""
        return self.enabled and self._fingerprint() != self._shared

    def share(self, comm: Communicator) -> None:
        """Give all ranks rank 0's buffers. Collective."""
        self._state.load_buffers(share_named_tensors(comm, self._buffers()))
        self._shared = self._fingerprint()

    def _buffers(self) -> dict[str, Tensor]:
        return {
            prefix + name: buffer
            for prefix, owner in self._owners
            for name, buffer in owner._buffers.items()
            if buffer is not None and is_dense(buffer)
        }

    def _fingerprint(self) -> list[object]:
        # The hash alone would miss a permutation.
        buffers = self._buffers().values()
        return [(id(x), 0 if x.is_inference() else x._version, fingerprint(x).tolist()) for x in buffers]


_DISTRIBUTED_OPTIMIZERS = {"ZeroRedundancyOptimizer", "PostLocalSGDOptimizer"}


def unwrap_optimizers(given: Any) -> list[Optimizer]:
    """Return the torch optimizers in `given`: one or a sequence, each perhaps in a Lightning or Accelerate wrapper."""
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


_ROUNDING = 1e-6  # of a parameter's largest element


def find_differences(comm: Communicator, tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the tensors whose checksums differ between the ranks. Collective."""
    if comm.size == 1:
        return []
    contents = (x.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy() for x in tensors.values())
    sums = torch.tensor([zlib.crc32(content.data) for content in contents], device="cpu")
    comm.allreduce(extremes := torch.stack([sums, -sums]), "max")
    return [name for name, gap in zip(tensors, extremes.sum(0).tolist(), strict=True) if gap]


def check_same_weights(
    comm: Communicator, parameters: Mapping[str, Tensor], optimizers: Sequence[Optimizer], steps: int, *, loaded: bool
) -> None:
    """Make sure that `parameters` are finite and equal on all ranks. Collective.

    Args:
        comm: The ranks.
        parameters: The parameters, by name.
        optimizers: All optimizers that `spread` was given.
        steps: How many steps they have made.
        loaded: Whether any rank has just loaded weights.
    """
    optimized = {id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
    # A frozen parameter may be a mask of infinities.
    trained = [p for p in parameters.values() if p.requires_grad or (id(p) in optimized and p.grad is not None)]
    finite = torch.tensor([all(bool(p.isfinite().all()) for p in trained)], device="cpu").long()
    comm.allreduce(finite, "sum")
    if int(finite) < comm.size:
        raise DivergedError(
            f"a gradient or weight became infinite or NaN by step {steps:,}: {DivergedError.remedy}, or look for "
            "extreme values in the data."
        )
    differing = {name: parameters[name].detach() for name in find_differences(comm, parameters)}
    if not differing:
        return
    cause = _find_cause(comm, {name: parameters[name] for name in differing}, optimizers, steps, loaded=loaded)
    first = share_named_tensors(comm, differing)
    pairs = [(x.cpu().double(), first[name].double()) for name, x in differing.items()]
    close = all((x - y).abs().max() <= _ROUNDING * y.abs().max() for x, y in pairs)
    if cause or not all(gather_all(comm, close)):
        cause = cause or (
            "Something has changed them differently on each rank, such as the loop itself, a forward pass that writes "
            "to its weights, or different optimizer settings or states. Apply the same changes on all ranks."
        )
        raise UsageError(f"the ranks have different values of {next(iter(differing))} after {steps:,} steps. {cause}")
    for name, tensor in differing.items():
        tensor.copy_(first[name])
    notice("the ranks' weights differed by rounding, as they can on different processors. All now have rank 0's.")


def _find_cause(
    comm: Communicator, differing: Mapping[str, Tensor], optimizers: Sequence[Optimizer], steps: int, *, loaded: bool
) -> str:
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    rates = gather_all(comm, [float(group.get("lr") or 0) for group in groups])
    optimized = {id(p) for group in groups for p in group["params"]}
    if loaded:
        return "They have loaded different weights. Load the same weights on every rank, or load before spread."
    if not steps:
        return (
            "The weights were changed, but step() of the optimizer that spread was given has never been called. If it "
            "wraps another optimizer, as SAM does, pass the inner one."
        )
    if foreign := [name for name, p in differing.items() if p.requires_grad and id(p) not in optimized]:
        return (
            f"{foreign[0]} belongs to no optimizer that spread was given. Pass all optimizers of the module: "
            "spread(module, [first, second])."
        )
    if other := next((rate for rate in rates if rate != rates[0]), None):
        return (
            f"Their learning rates differ ({rates[0]} and {other}). A scheduler such as ReduceLROnPlateau must see the "
            "same value on all ranks: average the loss over the ranks first."
        )
    return ""
