"""Dividing the state of a worker among another number of parts, when a run that uses FSDP is resumed.

A tensor is laid out like a range of the unsharded flat weights, or like one parameter, or it is not sharded. The names
that the task, the optimizers and the strategies give their tensors tell which, and the lengths must confirm it.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, count, takewhile
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.errors import CheckpointError, flag
from anabranch.models.shard_layout import ShardLayout, find_rows
from anabranch.models.state import FROZEN, UNTRAINED
from anabranch.optim.schedules import SCHEDULE_KEYS
from anabranch.optim.stored import SETTINGS_KEY, locate_state_tensors
from anabranch.strategies.runtime.roles import FRAGMENT_PREFIXES, name_fragment
from anabranch.utils.notices import notice
from anabranch.utils.zeros import restore_zeros

_UNSHARDED = re.compile(
    r"(objective|correction|within the epoch|best\.state)\..*|best\.\d+|worth of .*"
    r"|parts|round|evaluation intervals|loss by labels|outer settings|data order|errors of all sites"
)
_FLAT = re.compile(r"(best\.)?weights|common|centre|slow|momentum|sum|squares|unsent|unfinished update")
_FRAGMENT = re.compile(rf"(?:{'|'.join(FRAGMENT_PREFIXES.values())})\.(\d+)")
_OPTIMIZER = re.compile(r"optimizer\.(\d+)\.(.+)")


@dataclass(frozen=True)
class RowOffsets:
    """The rows of each trained parameter that the parts of a worker hold, as `state.json` records them.

    Attributes:
        shapes: Full shape of each parameter by name, in the order of the flat weights.
        offsets: For each parameter, the first row of each part, and then the number of rows.
        parts: Number of parts.
    """

    shapes: Mapping[str, torch.Size]
    offsets: Mapping[str, Sequence[int]]
    parts: int

    @classmethod
    def divide(cls, shapes: Mapping[str, torch.Size], parts: int) -> "RowOffsets":
        """Return the offsets at which FSDP divides parameters with the given `shapes`."""
        offsets = {name: [0, *(find_rows(x, part, parts).stop for part in range(parts))] for name, x in shapes.items()}
        return cls(shapes, offsets, parts)

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "RowOffsets":
        """Read what `to_json` returned."""
        parameters = content["parameters"].items()
        shapes = {name: torch.Size(each["shape"]) for name, each in parameters}
        return cls(shapes, {name: each["offsets"] for name, each in parameters}, content["parts"])

    def to_json(self) -> dict[str, Any]:
        """Return the entry for `state.json`."""
        parameters = {name: {"shape": list(x), "offsets": self.offsets[name]} for name, x in self.shapes.items()}
        return {"parts": self.parts, "parameters": parameters}

    @cached_property
    def ranges(self) -> list[range]:
        """The range of each parameter in the unsharded flat weights."""
        sizes = [shape.numel() for shape in self.shapes.values()]
        return [range(end - size, end) for size, end in zip(sizes, accumulate(sizes), strict=True)]

    def iter_held(self, part: int, span: range) -> Iterator[range]:
        """Yield, for each parameter, the elements of `span` in the unsharded flat weights that `part` holds."""
        for (name, shape), full_range in zip(self.shapes.items(), self.ranges, strict=True):
            start, stop = (full_range.start + row * shape[1:].numel() for row in self.offsets[name][part : part + 2])
            yield range(max(start, span.start), min(stop, span.stop))

    def count_held(self, part: int, span: range) -> int:
        """Return how many elements of `span` in the unsharded flat weights `part` holds."""
        return sum(map(len, self.iter_held(part, span)))

    def get_shape(self, part: int, index: int) -> torch.Size:
        """Return the shape of the rows that `part` holds of the parameter with the given `index`."""
        name, shape = list(self.shapes.items())[index]
        rows = self.offsets[name][part + 1] - self.offsets[name][part]
        return shape if rows and not shape else torch.Size([rows, *shape[1:]])


@dataclass(frozen=True)
class Sharding:
    """The division of a worker among processes by FSDP.

    Attributes:
        layout: The rows of each parameter that the parts hold.
        comm: Communicator of the parts of this worker.
        frozen: Hashes of the full frozen parameters, by name. Checkpoints hold these in place of the values.
    """

    layout: ShardLayout
    comm: Communicator
    frozen: Mapping[str, str] = field(default_factory=dict)

    @property
    def offsets(self) -> RowOffsets:
        """The layout in the form that checkpoints record."""
        return RowOffsets.divide(self.layout.shapes, self.layout.parts)


def reshard(
    parts: Sequence[dict[str, Tensor]], old: RowOffsets, new: RowOffsets, part: int, is_leader: bool = False
) -> dict[str, Tensor]:
    """Return the task state of `part` under the layout `new`, from the states of all `parts` under the layout `old`.

    Only the rows of `part` are read. The leader gives notice of tensors whose layout is not known.

    Raises:
        CheckpointError: A tensor is sharded in a way that cannot be carried over.
    """
    if old == new or not any(parts):
        return restore_zeros(parts[part if old == new else 0])
    return _Resharder([*map(restore_zeros, parts)], old, new, part, is_leader).run()


class _Resharder:
    """One call of `reshard`, with its arguments."""

    def __init__(
        self, parts: Sequence[dict[str, Tensor]], old: RowOffsets, new: RowOffsets, part: int, is_leader: bool
    ) -> None:
        self._parts, self._old, self._new, self._part, self._is_leader = parts, old, new, part, is_leader
        self._first, self._nearest = parts[0], parts[part if part < len(parts) else 0]
        self._all = range(sum(map(len, old.ranges)))
        names = takewhile(self._first.__contains__, (name_fragment("global weights", number) for number in count()))
        sizes = [sum(x.numel() for x in self._collect(name) if x is not None) for name in names]
        fragments = [range(end - size, end) for size, end in zip(sizes, accumulate(sizes), strict=True)]
        self._fragments = fragments if sum(sizes) == len(self._all) else []

    def run(self) -> dict[str, Tensor]:
        # Part 0 has rows of every parameter, so it has every sharded tensor.
        tensors: dict[str, Tensor] = {}
        for name in self._first:
            if (match := _OPTIMIZER.fullmatch(name)) and match[2] == "structure":
                tensors |= self._carry_user_optimizer(int(match[1]))
        for name in dict.fromkeys([*self._first, *self._nearest]):
            match = _OPTIMIZER.fullmatch(name)
            if not (match and f"optimizer.{match[1]}.structure" in self._first):
                tensors[name] = self._carry(name)
        return tensors

    def _collect(self, name: str) -> list[Tensor | None]:
        return [tensors.get(name) for tensors in self._parts]

    def _get_optimized_span(self, number: int) -> range:
        """Return the weights of an optimizer. Those after the first are the outer optimizers of the fragments."""
        return self._fragments[number - 1] if 0 < number <= len(self._fragments) else self._all

    def _carry(self, name: str) -> Tensor:
        pieces, nearest = self._collect(name), (self._nearest if name in self._nearest else self._first)[name]
        if name.endswith((FROZEN, UNTRAINED)):
            raise self._error(name, "belongs to a parameter that was frozen or edited during training")
        present = [x for x in pieces if x is not None]
        if _UNSHARDED.fullmatch(name) or not any(x.dim() and x.numel() for x in present):
            return nearest
        if match := _OPTIMIZER.fullmatch(name):
            is_per_weight = match[2] not in (*SCHEDULE_KEYS, SETTINGS_KEY, "skipped")
            return self._cut(name, pieces, self._get_optimized_span(int(match[1]))) if is_per_weight else nearest
        if not nearest.is_floating_point():  # counters, statuses, random generators and positions in the data
            return nearest
        if (match := _FRAGMENT.fullmatch(name)) and int(match[1]) < len(self._fragments):
            return self._cut(name, pieces, self._fragments[int(match[1])])
        if self._fits(pieces, self._all):
            # If an unknown tensor has this length by chance, `Task.keep` rejects its new length.
            if self._is_leader and not _FLAT.fullmatch(name):
                notice(f"The strategy's tensor '{name}' has one value per weight, so it is resharded like the weights.")
            return self._cut(name, pieces, self._all)
        if name.endswith("weights") or any(x.shape != nearest.shape for x in present):
            raise self._error(name, "is not laid out like the weights")
        if self._is_leader and not all(x.equal(nearest) for x in present):
            notice(
                f"The strategy's tensor '{name}' differs between the processes of a worker, and cannot be resharded. "
                "Each process continues with its own values, and a new one with those of the first."
            )
        return nearest

    def _carry_user_optimizer(self, number: int) -> dict[str, Tensor]:
        prefix, span = f"optimizer.{number}.", self._get_optimized_span(number)
        states = [{k.removeprefix(prefix): x for k, x in part.items() if k.startswith(prefix)} for part in self._parts]
        # Parts number their tensors differently if one of them has no state for a parameter.
        places = [locate_state_tensors(state) if state else {} for state in states]
        first = next(
            (index for index, full_range in enumerate(self._old.ranges) if full_range.start == span.start), None
        )
        tensors = {prefix + key: x for key, x in states[0].items()}
        for place, key in places[0].items():
            if first is None:
                raise self._error(prefix + key, "belongs to a fragment that does not consist of whole parameters")
            index, name = first + place[0], prefix + key
            pieces = [state[at[place]] if place in at else None for state, at in zip(states, places, strict=True)]
            if not tensors[name].dim() and (place[1] == "step" or self._old.get_shape(0, index)):
                if any(x is not None and not x.equal(tensors[name]) for x in pieces):
                    raise self._error(name, f"is the optimizer's '{place[1]}', which differs between the processes")
                continue
            if any(x is not None and x.shape != self._old.get_shape(part, index) for part, x in enumerate(pieces)):
                raise self._error(name, f"is the optimizer's '{place[1]}', which is not shaped like its parameter")
            flat = self._cut(name, [x if x is None else x.reshape(-1) for x in pieces], self._old.ranges[index])
            tensors[name] = flat.view(self._new.get_shape(self._part, index))
        return tensors

    def _fits(self, pieces: Sequence[Tensor | None], span: range) -> bool:
        shapes = [(0,) if x is None else x.shape for x in pieces]
        return shapes == [(self._old.count_held(part, span),) for part in range(len(pieces))]

    def _cut(self, name: str, pieces: Sequence[Tensor | None], span: range) -> Tensor:
        """Return the new part's elements of the tensor that is laid out like `span` of the flat weights."""
        if not self._fits(pieces, span):
            raise self._error(name, "is not laid out like the weights")
        wanted = list(self._new.iter_held(self._part, span))
        starts = [0, *accumulate(map(len, wanted))]
        out = next(x for x in pieces if x is not None).new_empty(starts[-1])
        for part, piece in enumerate(pieces):
            offset = 0
            for held, needed, at in zip(self._old.iter_held(part, span), wanted, starts, strict=False):
                start = max(held.start, needed.start)
                if piece is not None and (length := min(held.stop, needed.stop) - start) > 0:
                    source = piece.narrow(0, offset + start - held.start, length)
                    out.narrow(0, at + start - needed.start, length).copy_(source)
                offset += len(held)
        return out

    def _error(self, name: str, reason: str) -> CheckpointError:
        return CheckpointError(
            f"The checkpoint cannot be resharded from {self._old.parts} to {self._new.parts} processes per worker: its "
            f"tensor '{name}' {reason}. Resume with {flag('model_parallel')} {self._old.parts}."
        )
