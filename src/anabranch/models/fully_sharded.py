"""A module that torch's `fully_shard` (FSDP2) divides among the processes of a worker, seen as its local shards.

The strategy trains one flat tensor of the shards. FSDP gathers from that tensor too, except where it must pad a shard.
It keeps those in its own memory, and they are written back before each forward pass.
"""

import inspect
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any, Self, cast

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.models.blocks import find_blocks
from anabranch.models.meta import copy_without_weights, replace_parameters
from anabranch.models.shard_layout import ShardedNetwork, ShardLayout, find_rows
from anabranch.utils.torch_compat import (
    get_buffer_table,
    is_persistent,
    is_view,
    share_buffers,
    share_children_and_parameters,
    to_local,
    tree_leaves,
    tree_map_only,
)


class FullyShardedNetwork(ShardedNetwork):
    """One process's part of `module`. Construction and `forward` are collective over `comm`.

    It has the submodules and buffers of `module`, but its parameters are plain tensors: this process's rows of the
    trained parameters.

    Args:
        module: The model, with parameters on the meta device and real buffers. It is sharded in place.
        weights: The name and the full value of each parameter, of which only this process's rows are read.
        comm: Communicator of the worker's processes.
        mesh: The same processes, for torch.
        device: This process's device.
        autocasts: Whether training computes in bfloat16, and so evaluation too.

    Attributes:
        module_type: The class of `module` before it was sharded.
        sharded: The parameters of `module` that are trained, in the order of this module's.
        call_order: A checksum of the order in which blocks have run since `begin_step`.
        used: Indices in `sharded` of the parameters to which this process's examples have given a gradient since then.
    """

    def __init__(
        self,
        module: nn.Module,
        weights: Iterable[tuple[str, Tensor]],
        comm: Communicator,
        mesh: DeviceMesh,
        device: torch.device,
        *,
        autocasts: bool = False,
    ) -> None:
        super().__init__()
        self._autocast_device = device.type if autocasts else None
        self._is_on_demand = False
        self._failure: Exception | None = None
        _check_shardable(module)
        self.comm, self.module_type, self._watched = comm, type(module), set[Tensor]()
        self.begin_step()
        self.layout = ShardLayout(
            {name: p.shape for name, p in module.named_parameters() if p.requires_grad}, comm.size
        )
        twin = copy_without_weights(module)
        self._units = self._shard(module, mesh)
        _allocate(module, device)
        self._parameters_by_name = parameters = cast(dict[str, DTensor], dict(module.named_parameters()))
        with torch.no_grad():
            for name, values in weights:
                parameters[name].to_local().copy_(values[find_rows(values.shape, comm.rank, comm.size)])
        self.sharded = [parameters[name] for name in self.layout.shapes]
        views = dict(zip(self.layout.shapes, _flatten_shards(self.sharded), strict=True))
        module.to(device)  # This makes FSDP look at the memory of its shards again.
        replace_parameters(twin, lambda name, p: nn.Parameter(views[name]) if p.requires_grad else None)
        self._pairs = list(zip([self, *list(twin.modules())[1:]], module.modules(), strict=True))
        share_children_and_parameters(self, twin)
        for local_part, sharded_part in self._pairs:
            share_buffers(local_part, sharded_part)
        self.training = module.training
        self.forward = wraps(module.forward)(partial(self._forward))  # The signature tells where the labels go.

    @property
    def sharded_module(self) -> nn.Module:
        return self._pairs[0][1]

    def begin_step(self) -> None:
        """Reset `call_order` and `used`."""
        self.call_order, self.used = 0, set[int]()

    def list_persistent_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that a state dict includes, by name."""
        return {
            f"{path}.{name}".lstrip("."): buffer
            for path, part in self.named_modules()
            for name, buffer in part.named_buffers(recurse=False)
            if is_persistent(part, name)
        }

    def train(self, mode: bool = True) -> Self:
        self.sharded_module.train(mode)  # It may keep some layers in evaluation mode.
        for local_part, sharded_part in self._pairs:
            local_part.training = sharded_part.training
        return self

    @contextmanager
    def gathering_on_demand(self) -> Iterator[None]:
        def request(number: int, unit: nn.Module, _: object) -> None:
            if _is_sharded(unit):
                self._serve_until(number)

        self._push()
        with ExitStack() as stack:
            self._is_on_demand = True
            stack.callback(setattr, self, "_is_on_demand", False)
            for number, unit in enumerate(self._units):
                hook = partial(request, number)
                stack.enter_context(cast(nn.Module, unit).register_forward_pre_hook(hook, prepend=True))
            yield

    def serve_others(self) -> None:
        self.raise_failure()
        self._serve_until(len(self._units))

    def raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _serve_until(self, wanted: int) -> None:
        """Gather the lowest unit that any process wants, until that is `wanted`.

        The root has the highest number, so it is gathered only when no process is inside a pass and still holds it.
        """
        while True:
            self.comm.allreduce(vote := torch.tensor([-wanted], device="cpu"), "max")
            if -int(vote) == wanted:
                return
            unit = self._units[-int(vote)]
            unit.unshard()
            unit.reshard()

    @torch.no_grad()
    def gather_into(self, full: nn.Module | None) -> None:
        """Copy the weights and buffers into the unsharded module `full`, one at a time. Collective.

        Processes that need no copy pass None.
        """
        self._push()
        targets = {} if full is None else dict(full.named_parameters())
        for name, parameter in self._parameters_by_name.items():
            values = parameter.full_tensor()
            if full is not None:
                targets[name].copy_(values)
        for name, buffer in self.named_buffers(remove_duplicate=False) if full is not None else ():
            path, _, attribute = name.rpartition(".")
            device = next(iter(targets.values())).device
            get_buffer_table(cast(nn.Module, full).get_submodule(path))[attribute] = buffer.to(device, copy=True)

    def _forward(self, *args: Any, **kwargs: Any) -> Any:
        self._push()
        for local_part, sharded_part in self._pairs:
            sharded_part.training = local_part.training
        try:
            return self._evaluate(args, kwargs) if self._is_on_demand else self.sharded_module(*args, **kwargs)
        finally:
            if not torch.is_grad_enabled():
                self._reshard()

    def _evaluate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self.raise_failure()
        # A call that lacks the labels is a question that the evaluation may ask. It must fail before the pass begins.
        inspect.signature(self.sharded_module.forward, follow_wrapped=False).bind(*args, **kwargs)
        try:
            if self._autocast_device is None:
                return self.sharded_module(*args, **kwargs)
            with torch.autocast(self._autocast_device, torch.bfloat16, cache_enabled=False):
                output = self.sharded_module(*args, **kwargs)
            return tree_map_only(Tensor, lambda x: x.float() if x.is_floating_point() else x, output)
        except Exception as error:
            self._failure = error
            raise

    @torch.no_grad()
    def _push(self) -> None:
        self._reshard()  # A unit that is still gathered would ignore the new weights.
        for sharded, values in zip(self.sharded, self.parameters(), strict=True):
            if (shard := to_local(sharded)).data_ptr() != values.data_ptr():
                shard.copy_(values)

    def _reshard(self) -> None:
        for unit in self._units:
            unit.reshard()

    def _shard(self, module: nn.Module, mesh: DeviceMesh) -> list[FSDPModule]:
        """Shard each block that shares no parameter with the rest, and then the remaining parameters together."""
        uses = Counter(id(p) for _, p in module.named_parameters(remove_duplicate=False))
        units = [
            block
            for block in find_blocks(module)
            if Counter(id(p) for _, p in block.named_parameters(remove_duplicate=False)).items() <= uses.items()
        ]
        indices = {p: index for index, p in enumerate(p for p in module.parameters() if p.requires_grad)}
        for number, unit in enumerate([*units, module]):
            places = [
                (part, name, indices[p])
                for part in unit.modules()
                for name, p in part.named_parameters(recurse=False)
                if p in indices
            ]
            unit.register_forward_hook(partial(self._record_call, number, places))
            sharded = fully_shard(unit, mesh=mesh)
            if mesh.device_type == "cpu":  # Gathering the next block early would take memory, but overlap nothing.
                sharded.set_modules_to_backward_prefetch([sharded])
        # A process whose examples skip a layer must still send a gradient for it. Before torch 2.13, FSDP leaves it
        # out, and would then average the gradients of different layers with each other.
        self._fills_gradients = not hasattr(FSDPModule, "set_reduce_scatter_unused_params")
        if not self._fills_gradients:
            cast(FSDPModule, module).set_reduce_scatter_unused_params(True)
        in_blocks = {id(p) for unit in units for p in unit.parameters()}
        has_own = any(id(p) not in in_blocks for p in module.parameters())
        return cast(list[FSDPModule], [*units, *([module] if has_own else [])])

    def _record_call(
        self, number: int, places: list[tuple[nn.Module, str, int]], _unit: nn.Module, _args: object, output: Any
    ) -> Any:
        for part, name, index in places:  # The gathered parameters exist from the first call on.
            if (gathered := getattr(part, name)) not in self._watched:
                self._watched.add(gathered)
                gathered.register_hook(lambda _, index=index: self.used.add(index))
        self.call_order = zlib.crc32(number.to_bytes(4), self.call_order)
        # FSDP's backward hook is lost if the next layer changes a view in place.
        if isinstance(output, Tensor | tuple):
            output = tree_map_only(Tensor, _copy_if_view, output)
        if self._fills_gradients:
            fill = partial(_fill_missing_gradients, [getattr(part, name) for part, name, _ in places])
            for leaf in tree_leaves(output):
                if isinstance(leaf, Tensor) and leaf.requires_grad:
                    leaf.register_hook(fill)  # type: ignore[no-untyped-call]
        return output


def _fill_missing_gradients(gathered: list[Tensor], _output_gradient: Tensor) -> None:
    """Give each of a unit's parameters a gradient of zeros as its backward pass begins, to which autograd adds."""
    for parameter in gathered:
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)


def _copy_if_view(x: Tensor) -> Tensor:
    return x.clone() if x.requires_grad and is_view(x) else x


def _is_sharded(unit: nn.Module) -> bool:
    """Return whether the parameters that `unit` gathers itself, and not its blocks, are sharded now."""
    return any(isinstance(p, DTensor) for p in unit.parameters(recurse=False)) or any(
        _is_sharded(child) for child in unit.children() if not isinstance(child, FSDPModule)
    )


@torch.no_grad()
def _flatten_shards(parameters: list[DTensor]) -> list[Tensor]:
    """Return copies of the local shards that are views of one flat tensor. Shards without padding move into them."""
    shards = [to_local(parameter) for parameter in parameters]  # The method would return other objects.
    if len({shard.dtype for shard in shards}) != 1:
        return [shard.clone() for shard in shards]  # The objective reports that it cannot train these.
    parts = torch.cat([shard.flatten() for shard in shards]).split_with_sizes([shard.numel() for shard in shards])
    views = [part.view(shard.shape) for part, shard in zip(parts, shards, strict=True)]
    for parameter, shard, view in zip(parameters, shards, views, strict=True):
        if shard.numel() * parameter.device_mesh.size() == parameter.numel():
            shard.data = view
    return views


def _allocate(module: nn.Module, device: torch.device) -> None:
    """Allocate the shards of `module` on `device`, and move its buffers there."""
    buffers = [(part, dict(get_buffer_table(part))) for part in module.modules()]
    module.to_empty(device=device)
    for part, named in buffers:
        get_buffer_table(part).update({name: x.to(device) for name, x in named.items() if x is not None})


_UNSHARDABLE: dict[str, Callable[[nn.Module], bool]] = {
    "has a parameter without dimensions. Give it the shape [1]": lambda part: any(
        not p.dim() for p in part.parameters(recurse=False)
    ),
    "has extra state. Keep it in a buffer": lambda part: type(part).get_extra_state is not nn.Module.get_extra_state,
    "changes its weights because of max_norm. Remove that argument": lambda part: bool(getattr(part, "max_norm", None)),
    "has sparse gradients. Pass sparse=False": lambda part: getattr(part, "sparse", False) is True,
    "is compiled with TorchScript. Pass the original module": lambda part: isinstance(part, torch.jit.ScriptModule),
}


def _check_shardable(module: nn.Module) -> None:
    for name, part in module.named_modules():
        for problem, applies in _UNSHARDABLE.items():
            if applies(part):
                raise UsageError(f"{name or type(part).__name__} {problem}, or remove {flag('parallelism', 'fsdp')}.")
