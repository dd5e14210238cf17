"""Conversion between a strategy's flat state on one shard and per-parameter DTensors, for checkpoints.

`torch.distributed.checkpoint` saves one copy of each plain tensor, but every shard of a DTensor, and it can load a
DTensor into other shards. The entries of a sharded state are:

    NAME@PARAMETER    that parameter's part of a tensor with a value per weight, such as "common@head.weight"
    NAME@shardNofM    a tensor of a user's strategy whose layout is unknown, which only the same shard can load
    shards            a table of which each rank holds some rows: their numbers, and its detected weight edits
    NAME              a tensor that is equal on all shards, or a DTensor of an outer torch optimizer
"""

import re
from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import Shard, distribute_tensor

from anabranch.errors import UsageError
from anabranch.loop.runner import Runner
from anabranch.loop.saving.runner_state import EDITS
from anabranch.loop.shard_group import ShardGroup, distribute_like
from anabranch.models.flat import split_into_views
from anabranch.optim.user import TorchOptimizers
from anabranch.strategies.runtime.roles import Role, name_fragment
from anabranch.strategies.runtime.task import get_roles
from anabranch.utils.torch_compat import is_dtensor, remove_wrapper_names, to_local

_TABLE = "shards"
_ROWS = 256  # The table's shape must not depend on the number of shards.
_OUTER_MOMENTUM = re.compile(r"optimizer\.\d+\.momentum_buffer")
_FRAGMENT_NUMBER = re.compile(r"\.\d+")
_PER_WEIGHT: tuple[Role, ...] = ("global weights", "residual", "pending update")
_SCALARS = ("steps", "worth of ")


class ShardedState:
    """A converter between a strategy's state on one rank and the form in which a sharded model's checkpoint holds it.

    `runner` runs the strategy, and stores its state in flat tensors that cover only this rank's shard of the model. The
    checkpoint has one DTensor per parameter instead, so that `torch.distributed.checkpoint` can reshard it.
    `shard_group` connects the ranks that hold the model's shards.
    """

    def __init__(self, shard_group: ShardGroup, runner: Runner) -> None:
        self._runner = runner
        self._flat = runner.flat
        self._mesh = shard_group.mesh
        self._built_in = runner.built_in
        names = {id(p): remove_wrapper_names(name) for name, p in shard_group.module.named_parameters()}
        self._names = [names[id(p)] for p in self._flat.parameters]
        ranks = self._mesh.mesh.flatten().tolist()
        self._shard = f"shard{ranks.index(dist.get_rank())}of{len(ranks)}"

    def export(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Convert the strategy's flat `state` on this rank to a dictionary with per-parameter DTensors, for saving.

        Converted entries are removed from `state` to save memory.
        """
        table = self._make_table()
        to_local(table)[:, 1:] = state.pop(EDITS)
        result = {_TABLE: table}
        parameters = self._flat.parameters
        for name, parameter in self._find_optimizer_state().items():
            result[name] = distribute_like(parameter, state.pop(name))
        for name, members in self._group_flat_tensors(state).items():
            flat = torch.cat([state.pop(member) for member in members])
            if len(flat):  # empty shards need no entries
                for key, p, part in zip(self._names, parameters, split_into_views(flat, parameters), strict=True):
                    result[f"{name}@{key}"] = distribute_like(p, part)
        return result | {name if self._is_shared(name, x) else f"{name}@{self._shard}": x for name, x in state.items()}

    def flatten(self, sharded: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Convert `sharded`, a dictionary that `export` returned, back to the strategy's flat tensors on this rank.

        Raise a `UsageError` if it was saved for another shard of the model.
        """
        state = {name.removesuffix(f"@{self._shard}"): to_local(x) for name, x in sharded.items()}
        table = self._take_own_rows(sharded)
        del state[_TABLE]
        if len(table):
            state[EDITS] = table[:, 1:].amax(0).double().cpu()
        for name in [key.removesuffix(suffix) for key in state if key.endswith(suffix := f"@{self._names[0]}")]:
            parts = zip(self._names, self._flat.parts, strict=True)
            state[name] = torch.cat([_take(state, f"{name}@{key}", part.shape).flatten() for key, part in parts])
        current = self._runner.state()
        for name, members in self._group_flat_tensors(current).items():
            sizes = [len(current[member]) for member in members]
            if not sum(sizes):
                state |= {member: current[member] for member in members}
            elif name in state:
                state |= dict(zip(members, state.pop(name).split_with_sizes(sizes), strict=True))
        return state

    def _make_table(self) -> Tensor:
        table = torch.zeros(_ROWS, 4, dtype=torch.float64, device="cpu")
        table[:, 0] = torch.arange(_ROWS, device="cpu")
        return distribute_tensor(table, self._mesh, [Shard(0)] * self._mesh.ndim, src_data_rank=None)

    def _take_own_rows(self, sharded: Mapping[str, Tensor]) -> Tensor:
        expected = self._make_table()
        saved = sharded.get(_TABLE)
        if saved is not None and torch.equal(to_local(saved)[:, 0].cpu(), to_local(expected)[:, 0].cpu()):
            # In a very large site, several ranks have no rows.
            mesh = getattr(saved, "device_mesh", self._mesh) if is_dtensor(saved) else self._mesh
            if list(mesh.get_coordinate() or ()) == list(self._mesh.get_coordinate()):
                return to_local(saved)
        raise UsageError(
            f"Rank {dist.get_rank()} got the state dict of another shard. Give every process its own file. To change "
            "the number of processes per site, save and load with torch.distributed.checkpoint."
        )

    def _find_optimizer_state(self) -> dict[str, Tensor]:
        """Return a mapping from the name of each per-parameter optimizer state tensor to its model parameter.

        It covers only torch optimizers that the distributed strategy has created, such as DiLoCo's outer optimizer.
        """
        if not self._built_in:
            return {}
        located = [
            [f"optimizer.{number}.{name}" for name in names]
            for number, optimizer in enumerate(self._runner.task.outer_optimizers)
            if isinstance(optimizer, TorchOptimizers)
            for names in optimizer.locate_state()
        ]
        return {name: p for names, p in zip(located, self._flat.parameters, strict=False) for name in names}

    def _group_flat_tensors(self, state: Mapping[str, Tensor]) -> dict[str, list[str]]:
        """Return the names of the tensors in `state` that hold one value per model weight, in groups.

        A strategy may store such a tensor in several numbered fragments. Each group lists the fragments of one tensor
        in order, under their common name.
        """
        groups: dict[str, list[str]] = {}
        weights = self._flat.weights
        per_weight = get_roles(self._runner.task).list_names(*_PER_WEIGHT)
        per_weight += [name_fragment(role, 0) for role in _PER_WEIGHT]  # Exact steps have placeholders without roles.
        for name, x in state.items():
            if x.dim() != 1 or x.dtype != weights.dtype or name == EDITS or name.startswith(_SCALARS):
                continue
            if self._built_in and (name in per_weight or _OUTER_MOMENTUM.fullmatch(name)):
                groups.setdefault(_FRAGMENT_NUMBER.sub("", name), []).append(name)
            elif len(x) == len(weights) and not (self._built_in and name.startswith("optimizer.")):
                groups[name] = [name]
        return {name: sorted(members, key=lambda member: (len(member), member)) for name, members in groups.items()}

    def _is_shared(self, name: str, x: Tensor) -> bool:
        return self._built_in or name.startswith(_SCALARS) or (name.startswith("optimizer.") and not x.dim())


def _take(state: dict[str, Tensor], key: str, shape: torch.Size) -> Tensor:
    if key not in state or state[key].shape != shape:
        raise UsageError(
            f"The state dict entry '{key}' is missing or of the wrong shape. Load a state dict that was saved with the "
            "same strategy, options and module."
        )
    return state.pop(key)
