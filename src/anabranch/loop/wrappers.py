"""Support for `spread`: handling of DDP and optimizer wrappers, buffer broadcasts, and weight consistency checks."""

import gc
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import all_gather_object, broadcast_named_tensors, find_differences, hash_on_device
from anabranch.errors import DivergedError, UsageError
from anabranch.models.flat import DEVICE_MAP_REMEDY
from anabranch.models.state import ModuleState, is_dense
from anabranch.objectives.base import is_all_finite
from anabranch.utils.copy_on_write import get_address
from anabranch.utils.framework_compat import (
    awaits_static_graph,
    find_hidden_ddp,
    get_running_ddp,
    is_fsdp1_parameter,
    set_hidden_ddp_sync,
)
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import (
    copy_each,
    get_buffer_table,
    get_version,
    is_compiler_loaded,
    supports_step_hooks,
    to_local,
)


class BufferBroadcast:
    """A helper that broadcasts the module's buffers from rank 0 after each step, as `DistributedDataParallel` does.

    This makes the `allreduce` strategy match DDP.

    The running statistics of torch's batch normalization travel in one message in every step. The other buffers are
    not sent as long as no rank has changed one.

    An ordinary step must not read the device, so it looks only at torch's version counters. They miss writes through
    `.data`. Once a comparison of the values has found such a write, the buffers are sent in every step.
    """

    def __init__(self, module: nn.Module, *, enabled: bool) -> None:
        self.enabled = enabled and next(module.buffers(), None) is not None  # DDP, too, decides this at the start
        self._state = ModuleState(module, all_frozen=True)  # It only loads buffers, so it need not hash a frozen base.
        self._owners = [
            (name and f"{name}.", owner)
            for name, owner in module.named_modules()
            if get_buffer_table(owner) and type(owner).__module__ != nn.BatchNorm1d.__module__
        ]
        self._norms = [owner for owner in module.modules() if type(owner).__module__ == nn.BatchNorm1d.__module__]
        self._has_hidden_writes = False
        self._equal_after = 0  # the last step after which the values were compared
        self._record()

    def has_changes(self, step: int, *, compares_values: bool) -> bool:
        """Return whether this rank may have changed a buffer since the last broadcast.

        `step` is the number of the current optimizer step, counted from 1. With `compares_values`, hashes of the
        buffers are compared too, which detects writes through `.data`.
        """
        if not self.enabled or self._has_hidden_writes or self._list_versions() != self._versions:
            return self.enabled
        if compares_values and self._hashes:
            hashes = zip(self._hashes, self._buffers().values(), strict=True)
            self._has_hidden_writes = not all(torch.equal(old, hash_on_device(x)) for old, x in hashes)
            if self._has_hidden_writes and step > self._equal_after + 1:
                notice(
                    f"A buffer was changed through .data after step {self._equal_after:,}, and is broadcast only from "
                    f"step {step:,} on. To get the result of DDP, change it in place under torch.no_grad()."
                )
            self._equal_after = step
        return self._has_hidden_writes

    def broadcast(self, comm: Communicator, device: torch.device) -> None:
        """Broadcast the buffers from rank 0, through memory on `device`. Collective."""
        self._state.load_buffers(broadcast_named_tensors(comm, self._buffers(), device=device))
        self._record()

    def broadcast_statistics(self, comm: Communicator) -> None:
        """Broadcast the batch-norm statistics from rank 0, so that all ranks validate alike. Collective."""
        norms = self._norms if self.enabled else []
        # A backward pass that is still to come would refuse buffers with another version, but not a write to `data`.
        parts = [to_local(x).data.view(-1).view(torch.uint8) for norm in norms for x in norm.buffers()]
        if parts:
            comm.broadcast(message := torch.cat(parts), 0)
            copy_each(parts, message.split_with_sizes([len(part) for part in parts]))

    def _record(self) -> None:
        self._versions = self._list_versions()
        is_watched = self.enabled and not self._has_hidden_writes
        self._hashes = [hash_on_device(x) for x in self._buffers().values()] if is_watched else []

    def _buffers(self) -> dict[str, Tensor]:
        return {
            prefix + name: to_local(buffer)
            for prefix, owner in self._owners
            for name, buffer in get_buffer_table(owner).items()
            if buffer is not None and is_dense(buffer)
        }

    def _list_versions(self) -> list[object]:
        return [(id(x), get_address(x), 0 if x.is_inference() else get_version(x)) for x in self._buffers().values()]


_DISTRIBUTED_OPTIMIZERS = {"ZeroRedundancyOptimizer", "PostLocalSGDOptimizer"}


def unwrap_optimizers(wrapped: Any) -> list[Optimizer]:
    """Convert one optimizer or a sequence of them to a list, removing any Lightning or Accelerate wrappers."""
    optimizers = []
    for optimizer in wrapped if isinstance(wrapped, Sequence) else [wrapped]:
        while hasattr(optimizer, "optimizer"):
            optimizer = optimizer.optimizer
        class_name = type(optimizer).__name__
        if _class_names(optimizer) & _DISTRIBUTED_OPTIMIZERS:
            raise UsageError(
                f"The optimizer {class_name} exchanges weights by itself, which conflicts with the strategy passed to "
                "spread(). Use a plain torch optimizer."
            )
        if not supports_step_hooks(optimizer):
            raise UsageError(
                f"{class_name} is not a torch optimizer with step hooks. Pass the torch.optim.Optimizer whose step() "
                "updates the weights, or a list of them."
            )
        optimizers.append(optimizer)
    if not optimizers:
        raise UsageError("The list of optimizers is empty. Pass at least one.")
    return optimizers


_KNOWN_STATES: WeakKeyDictionary[Optimizer, object] = WeakKeyDictionary()


def has_newly_loaded_state(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has loaded a checkpoint since this function was last called with it.

    The load may precede `spread`, so no hook can see it. But it leaves two traces: `optimizer.state` is a new object,
    and each parameter group lists "params" after the hyperparameters, as `state_dict` does.
    """
    is_known = _KNOWN_STATES.get(optimizer) is optimizer.state
    _KNOWN_STATES[optimizer] = optimizer.state
    return not is_known and has_loaded_state(optimizer)


def has_loaded_state(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has ever loaded the state of one that had stepped."""
    keys = [key for key in optimizer.param_groups[0] if key == "params" or key in optimizer.defaults]
    # Accelerate reloads the state of a new optimizer, and Adagrad has a state before its first step.
    states = (state for state in optimizer.state.values() if isinstance(state, dict) and state)
    return keys[0] != "params" == keys[-1] and any(state.get("step", 1) for state in states)


def find_instances(kind: type) -> list[Any]:
    """Return the live instances of `kind` and of its subclasses.

    `gc.get_objects` would also touch objects that another thread is destroying, and so corrupt the memory.
    """
    kinds = [kind]
    for each in kinds:
        kinds += each.__subclasses__()
    return [x for x in gc.get_referrers(*kinds) if type(x) in kinds]


def check_module(module: nn.Module) -> None:
    """Raise a `UsageError` if `module` is no module or a TorchScript one, uses FSDP1 or is uninitialized."""
    if not hasattr(module, "named_parameters"):
        raise UsageError(
            f"spread needs the model itself, but got a value of type {type(module).__name__}. Pass a torch.nn.Module, "
            "as in spread(model, optimizer). Several go into a torch.nn.ModuleList."
        )
    if isinstance(module, torch.jit.ScriptModule):
        raise UsageError(
            "spread does not support TorchScript modules, which cannot have hooks. Pass the original module, or use "
            "torch.compile."
        )
    is_wrapped = any("FullyShardedDataParallel" in _class_names(part) for part in module.modules())
    for name, parameter in module.named_parameters():
        if is_wrapped or is_fsdp1_parameter(parameter):
            raise UsageError(
                f"Parameter {name} is sharded by FullyShardedDataParallel (FSDP1), which spread does not support. "
                "Shard the module with torch.distributed.fsdp.fully_shard (FSDP2) instead."
            )
        if parameter.is_meta and any(hasattr(part, "hf_device_map") for part in module.modules()):
            raise UsageError(
                f"device_map has moved {name} to the CPU or the disk, where it is hidden. {DEVICE_MAP_REMEDY}"
            )
        if parameter.is_meta or isinstance(parameter, nn.UninitializedParameter):
            raise UsageError(
                f"Parameter {name} is uninitialized or on the meta device. Initialize the module, or run one forward "
                "pass if it has lazy layers."
            )


def find_fsdp_modules(module: nn.Module) -> list[Any]:
    """Return the parts of `module` to which `fully_shard` was applied."""
    return [part for part in module.modules() if "FSDPModule" in _class_names(part)]


def _class_names(value: object) -> set[str]:
    """Return the class names of `value` and its base classes, for type checks that avoid slow imports."""
    return {kind.__name__ for kind in type(value).__mro__}


class _Reducer:
    """A `__reduce_ex__` for a module's `table` of hooks, which leaves the `hidden` ids out of pickles and copies."""

    def __init__(self, table: OrderedDict[int, Any]) -> None:
        self._table = table
        self.hidden = set[int]()

    def __call__(self, _protocol: int) -> tuple[Any, ...]:
        return OrderedDict, (), None, None, iter([x for x in self._table.items() if x[0] not in self.hidden])


@contextmanager
def keeping_private(handle: RemovableHandle) -> Iterator[None]:
    """Keep the hook with that `handle` out of its module's pickles and copies, and remove it when the context exits.

    Example:
        >>> import copy, torch
        >>> module = torch.nn.Identity()
        >>> with keeping_private(module.register_forward_pre_hook(lambda *_: print("seen"))):
        ...     module(1), copy.deepcopy(module)(2)
        seen
        (1, 2)
    """
    # The user's own handles refer to this very table, so it cannot be replaced by one of a subclass.
    table: Any = handle.hooks_dict_ref()
    reducer = vars(table).setdefault("__reduce_ex__", _Reducer(table))
    reducer.hidden.add(handle.id)
    try:
        with handle:
            yield
    finally:
        reducer.hidden.remove(handle.id)
        if not reducer.hidden:
            del vars(table)["__reduce_ex__"]


class NoSyncHook:
    """A forward pre-hook that turns off DDP's gradient averaging, because `spread` synchronizes those ranks instead.

    Closing `undo` turns the averaging back on. A DDP wrapper is left alone if its process group shares at most one rank
    with `ranks` and differs from it, as when DDP runs inside a machine and `spread` between machines.

    Args:
        module: The module that is trained.
        undo: Receives the callbacks that restore the wrappers.
        buffers: The buffer broadcast, which is disabled if the wrapper has `broadcast_buffers=False`.
        ranks: The ranks of the strategy, numbered as in torch's default process group.
    """

    def __init__(
        self, module: nn.Module, undo: ExitStack, buffers: BufferBroadcast | None = None, ranks: Collection[int] = ()
    ) -> None:
        self._undo = undo
        self._buffers = buffers
        self._ranks = set(ranks)
        self._disabled: WeakSet[nn.Module] = WeakSet()
        self._inside_site: WeakSet[nn.Module] = WeakSet()
        for part in module.modules():
            self._disable_sync(part)
            self._disable_replicate(part)
        if is_compiler_loaded() and dist.is_initialized() and next(module.parameters(), None) is not None:
            # Code that was compiled earlier does not call new hooks, so look for a wrapper now.
            for wrapper in find_instances(DistributedDataParallel):
                if hasattr(wrapper, "reducer") and any(part is module for part in wrapper.modules()):
                    self._disable_sync(wrapper)

    def __call__(self, *_: object) -> None:
        """Turn off gradient averaging in the `DistributedDataParallel` wrapper that is running the module, if any.

        Such a wrapper can be detected only during its forward pass.
        """
        self._disable_sync(get_running_ddp())

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle an empty placeholder, which holds no communicator."""
        return type(self), (nn.Module(), ExitStack())

    def _disable_replicate(self, module: nn.Module) -> None:
        """Turn off DDP's gradient averaging if torch's composable `replicate` API was applied to `module`.

        `replicate` creates a hidden DDP wrapper and re-enables it in every forward pass, so `no_sync` is not enough. A
        wrapper that averages over other ranks than those that `spread` synchronizes is left alone.
        """
        wrapper = find_hidden_ddp(module)
        if wrapper is not None and self._should_disable(wrapper):
            was_enabled = set_hidden_ddp_sync(module, enabled=False)
            self._undo.callback(set_hidden_ddp_sync, module, enabled=was_enabled)
            # A loop may turn it back on.
            self._undo.enter_context(keeping_private(module.register_forward_pre_hook(self)))

    def _should_disable(self, wrapper: DistributedDataParallel) -> bool:
        if wrapper in self._disabled:
            return True
        if wrapper in self._inside_site or not self._ranks:
            return False
        averaged = set(dist.get_process_group_ranks(wrapper.process_group))
        if averaged == self._ranks:
            return True
        if len(averaged & self._ranks) > 1:
            raise UsageError(
                f"DistributedDataParallel averages over the ranks {sorted(averaged)}, which overlap with those of "
                f"spread, {sorted(self._ranks)}. To use DDP inside each site, give it the process group of its site, "
                "and give spread a process_group with one rank of each site. Otherwise remove the DDP wrapper."
            )
        self._inside_site.add(wrapper)
        return False

    def _disable_sync(self, wrapper: nn.Module | None) -> None:
        if not (isinstance(wrapper, DistributedDataParallel) and wrapper.require_backward_grad_sync):
            return
        if not self._should_disable(wrapper):
            return
        if self._buffers and not wrapper.broadcast_buffers:
            self._buffers.enabled = False
        if awaits_static_graph(wrapper):
            raise UsageError(
                "spread cannot disable the gradient averaging of DistributedDataParallel(static_graph=True). "
                "Remove that wrapper. spread does not need it, even with activation checkpointing."
            )
        if wrapper not in self._disabled:  # Lightning's manual optimization turns it back on after every step
            self._disabled.add(wrapper)
            self._undo.enter_context(wrapper.no_sync())
        # The next forward pass would otherwise overwrite the buffers that each rank has restored.
        wrapper.require_backward_grad_sync = False
        wrapper.require_forward_param_sync = False


class LoadHook:
    """A hook that calls `callback` when the module loads a state dict. A pickled one has no callback."""

    def __init__(self, callback: Callable[[], None] | None = None) -> None:
        self._callback = callback

    def __call__(self, *_: object) -> None:
        if self._callback:
            self._callback()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()


_ROUNDING = 1e-6  # tolerance, relative to a parameter's largest element


def check_same_weights(
    comm: Communicator, parameters: Mapping[str, Tensor], optimizers: Sequence[Optimizer], steps: int, *, loaded: bool
) -> None:
    """Raise an error unless `parameters` are finite and equal on all ranks. Collective.

    Differences within rounding error are fixed by copying rank 0's values.

    Args:
        comm: Communicator of all ranks.
        parameters: Parameters by name.
        optimizers: All optimizers that were passed to `spread`.
        steps: Number of optimizer steps taken so far.
        loaded: Whether any rank has just loaded weights.
    """
    optimized = {id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
    # A frozen parameter may be a mask of infinities.
    trained = [p for p in parameters.values() if p.requires_grad or (id(p) in optimized and p.grad is not None)]
    finite = torch.tensor([all(is_all_finite(to_local(p)) for p in trained)], device="cpu").long()
    comm.allreduce(finite, "sum")
    if int(finite) < comm.size:
        raise DivergedError(
            f"A gradient or weight became infinite or NaN by step {steps:,}. Check the data for extreme values, or "
            f"{DivergedError.remedy}."
        )
    shards = {name: to_local(p) for name, p in parameters.items()}
    differing = {name: shards[name].detach() for name in find_differences(comm, shards)}
    if not differing:
        return
    cause = _find_cause(comm, {name: parameters[name] for name in differing}, optimizers, steps, loaded=loaded)
    leader_values = broadcast_named_tensors(comm, differing)
    pairs = [(x.cpu().double(), leader_values[name].double()) for name, x in differing.items()]
    close = all((x - y).abs().max() <= _ROUNDING * y.abs().max() for x, y in pairs)
    if cause or not all(all_gather_object(comm, close)):
        cause = cause or (
            "Something has changed them differently on each rank, such as the loop itself, a forward pass that writes "
            "to its weights, or different optimizer settings or states. Apply the same changes on all ranks."
        )
        parameter_name = next(iter(differing))
        raise UsageError(f"The ranks have different values of {parameter_name} after {steps:,} steps. {cause}")
    for name, tensor in differing.items():
        tensor.copy_(leader_values[name])
    notice(
        "The ranks' weights differed by rounding errors, which can happen on different processors. All ranks now use "
        "rank 0's weights."
    )


def _find_cause(
    comm: Communicator, differing: Mapping[str, Tensor], optimizers: Sequence[Optimizer], steps: int, *, loaded: bool
) -> str:
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    rates = all_gather_object(comm, [float(group.get("lr") or 0) for group in groups])
    optimized = {id(p) for group in groups for p in group["params"]}
    if loaded:
        return "They have loaded different weights. Load the same weights on every rank, or load before calling spread."
    if not steps:
        return (
            "The weights changed, but step() was never called on the optimizer passed to spread. If that optimizer "
            "wraps another one, as SAM does, pass the inner one."
        )
    if unoptimized := [name for name, p in differing.items() if p.requires_grad and id(p) not in optimized]:
        return (
            f"{unoptimized[0]} is not in any optimizer passed to spread. Pass all optimizers of the module: "
            "spread(module, [first, second])."
        )
    if other := next((rate for rate in rates if rate != rates[0]), None):
        return (
            f"Their learning rates differ ({rates[0]} and {other}). A scheduler such as ReduceLROnPlateau must see the "
            "same value on all ranks: average the loss over the ranks first."
        )
    return ""


def find_ddp_group(module: nn.Module) -> dist.ProcessGroup | None:
    """Return the process group of the first DDP wrapper in `module`, if it has one."""
    return next((part.process_group for part in module.modules() if isinstance(part, DistributedDataParallel)), None)
