"""The format of `Spread.state_dict`: its header, its keys, and the checks before a state is loaded."""

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.loop.ranks.runner_group import RunnerGroup
from anabranch.loop.saving.runner_state import check_state, drop_codec_state, is_replicated
from anabranch.loop.setup import Setup
from anabranch.models import extra_state
from anabranch.optim.stored import pad_json
from anabranch.utils.torch_compat import to_local

if TYPE_CHECKING:
    from anabranch.loop.saving.sharded_state import ShardedState

STATE_FORMAT = 4
"""The format version of `Spread.state_dict`.

Format 1 had no header, no module state and only one optimizer. Format 2 did not record the rank. Format 4 holds the
DTensors of a sharded module. The state of any other module still has format 3.
"""
_UNSHARDED_FORMAT = 3

_HEADER = "header"
_NOTES = "job notes"  # Only a job whose sites have agreed on any has this entry.
MODULE_PREFIX = "module."


class StateFormat:
    """The conversion between a state dict and the states of a loop's runners and module.

    Args:
        setup: The arguments of `spread`.
        groups: The runners of each optimizer.
        name: The name of the strategy.
    """

    def __init__(self, setup: Setup, groups: Sequence[RunnerGroup], name: str) -> None:
        self._setup = setup
        self._groups = groups
        self._name = name
        self._runners = [runner for group in groups for runner in group.runners]
        self._sharded: list[ShardedState] = []
        if shards := setup.shard_group:
            from anabranch.loop.saving import sharded_state  # Most modules are not sharded.

            self._sharded = [sharded_state.ShardedState(shards, runner) for runner in self._runners]

    def export_runners(self, place: tuple[int, int], views: ExitStack | None) -> dict[str, Tensor]:
        """Return the header and the entries of `Runner.state`. `place` is this rank and the number of ranks."""
        state = {_HEADER: self._make_header(place)}
        for number, group in enumerate(self._groups):
            entries = self._sharded[number].export(group.state()) if self._setup.shard_group else group.state(views)
            state |= {_get_key_prefix(number) + name: tensor for name, tensor in entries.items()}
        if self._setup.split and (notes := self._setup.split.notes.describe()):
            state[_NOTES] = torch.frombuffer(bytearray(json.dumps(notes).encode()), dtype=torch.uint8)
        return state

    def restore_notes(self, state: Mapping[str, Tensor]) -> None:
        """Give the loop's feed the notes in `state`, if that has any."""
        if self._setup.split and _NOTES in state:
            self._setup.split.notes.restore(json.loads(state[_NOTES].cpu().numpy().tobytes()))

    def export_module(self, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the entries for the module's buffers and other `tensors`."""
        shards = self._setup.shard_group
        exported = shards.distribute_state(tensors) if shards else tensors
        return {MODULE_PREFIX + name: tensor for name, tensor in exported.items()}

    def read_module(self, state: Mapping[str, Tensor]) -> dict[str, Tensor] | None:
        """Return this rank's part of the module's tensors in `state`, or None if its format has none."""
        if _HEADER not in state:
            return None
        return {name: to_local(x) for name, x in _select_entries(state, MODULE_PREFIX).items()}

    @torch.no_grad()
    def read_runners(self, state: Mapping[str, Tensor], place: tuple[int, int]) -> list[dict[str, Tensor]]:
        """Return the flat tensors that each runner loads from `state`. `place` is this rank and the number of ranks.

        Raises:
            UsageError: `state` does not match the strategy, the module or the rank.
        """
        header = extra_state.decode(state[_HEADER], torch.device("cpu")) if _HEADER in state else {}
        self._check_header(header)
        prefixes = [_get_key_prefix(number) for number in range(1, len(self._groups))]
        others = (_HEADER, MODULE_PREFIX, *prefixes)
        first = {name: x for name, x in state.items() if not name.startswith(others) and name != _NOTES}
        runner_states = [first, *(_select_entries(state, prefix) for prefix in prefixes)]
        if self._setup.shard_group:
            runner_states = [each.flatten(x) for each, x in zip(self._sharded, runner_states, strict=True)]
        pairs = zip(self._groups, runner_states, strict=True)
        runner_states = [dict(part) for group, state in pairs for part in group.split_state(state)]
        rank, size = header.get("rank", place)
        for runner, runner_state in zip(self._runners, runner_states, strict=True):
            current = runner.state()
            if self._setup.elastic_group and self._name == "allreduce":
                drop_codec_state(runner_state, current)
            check_state(runner_state, current, runner.task, built_in=runner.built_in)
            if (
                (rank, size) != place
                and not self._setup.elastic_group
                and not is_replicated(runner_state, runner.task, built_in=runner.built_in)
            ):
                raise UsageError(
                    f"Rank {place[0]} of {place[1]} got the state dict of rank {rank} of {size}, but under "
                    f"{self._name} each rank has its own state. Give every rank its own file, or its own key in "
                    "torch.distributed.checkpoint. To change the number of ranks, load only the module's weights."
                )
        return runner_states

    def _check_header(self, header: Mapping[str, Any]) -> None:
        if header.get("format", 1) > STATE_FORMAT:
            raise UsageError(
                f"The state dict has format {header['format']}, which this version of Anabranch cannot read. Upgrade "
                "Anabranch."
            )
        optimizers = len(self._setup.optimizers)
        if header and (header["strategy"], header["optimizers"]) != (self._name, optimizers):
            raise UsageError(
                f"The state dict was saved with strategy {header['strategy']} and {header['optimizers']} optimizer(s), "
                f"but this loop uses {self._name} and {optimizers}. Resume with the same strategy and "
                "optimizers, or load only the module's weights."
            )
        if (header.get("format") == STATE_FORMAT) != bool(self._setup.shard_group):
            saved, current = ("an unsharded", "sharded") if self._setup.shard_group else ("a sharded", "not sharded")
            raise UsageError(
                f"The state dict belongs to {saved} module, but this one is {current}. Apply fully_shard in both "
                "runs, even with one process per site, or load only the module's weights."
            )

    def _make_header(self, place: tuple[int, int]) -> Tensor:
        """Return the header of a state dict. It is padded to a fixed length, for `torch.distributed.checkpoint`."""
        version = STATE_FORMAT if self._setup.shard_group else _UNSHARDED_FORMAT
        fields = {"format": version, "strategy": self._name, "optimizers": len(self._setup.optimizers)}
        text = json.dumps(fields | {"rank": place}, separators=(",", ":"))
        header = torch.tensor(list(text.encode()), dtype=torch.uint8, device="cpu")
        return pad_json(header, len(extra_state.encode(_HEADER, fields)))


def _get_key_prefix(number: int) -> str:
    """Return the prefix of the state dict keys of the optimizer with index `number`. It is empty for the first."""
    return f"{number}/" if number else ""


def _select_entries(state: Mapping[str, Tensor], prefix: str) -> dict[str, Tensor]:
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}
