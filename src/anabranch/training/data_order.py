"""The order of a worker's data in a run whose batch size or seed was changed when it was resumed.

A change takes effect within the epoch: the examples that remain are divided into batches of the new size, or are
shuffled again. So none is skipped or repeated. The changes are a part of the task's state, and thus reach a site that
joins. From them, every worker derives its position in the data from the step alone.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.data import sharding
from anabranch.data.sharding import ComputedIndices, Indices
from anabranch.seeding import derive_seed
from anabranch.strategies import Shard, TaskState
from anabranch.strategies.runtime.shard import StepMap
from anabranch.strategies.runtime.task_state import UNFINISHED
from anabranch.training.checkpoint.format import DATA_ORDER
from anabranch.types import Batch

INTERVALS = "evaluation intervals"
"""The name of the tensor in which a task with `eval_every` counts its epochs."""


class Stage(NamedTuple):
    """The `batch` size from `step` on, and a `salt` for the order of the data, which is 0 for the original order."""

    step: int
    batch: int
    salt: int


def make_salt(order_seed: int | None) -> int:
    """Return the `Stage.salt` for the seed that a resumed run was given, or for None if it has its original one."""
    return 0 if order_seed is None else 1 + derive_seed(order_seed, int.from_bytes(b"order")) % (1 << 62)


def read_stages(tensors: Mapping[str, Tensor]) -> list[Stage]:
    """Return the stages in the `tensors` of a task's state."""
    return [Stage(*row) for row in tensors[DATA_ORDER].view(-1, 3).tolist()] if DATA_ORDER in tensors else []


def add_stage(state: TaskState, before: Stage, after: Stage) -> TaskState:
    """Return `state` with the stage `after`. `before` describes all steps so far, unless the state has stages."""
    stages = [stage for stage in read_stages(state.tensors) or [before] if stage.step < after.step]
    if stages and stages[-1][1:] == after[1:]:
        return state
    return replace(state, tensors={**state.tensors, DATA_ORDER: torch.tensor([[*stages, after]], device="cpu")})


class _Rest(NamedTuple):
    """The part of `epoch` that remains at the start of `stage`: its number of `steps`, after `done` earlier steps.

    `done` counts the steps since the previous change in the epoch, or else since the epoch's start.
    """

    stage: Stage
    epoch: int
    done: int
    steps: int


@dataclass(frozen=True)
class StagedShard(Shard):
    """A shard whose batch size or order has changed.

    Attributes:
        opening: The stage at the start of the epoch in which the last change was made.
        rests: The changes within that epoch.
        salt: That of the last stage.
    """

    opening: Stage = Stage(0, 1, 0)  # noqa: RUF009
    rests: tuple[_Rest, ...] = ()
    salt: int = 0

    def batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Yield the batches of `epoch` from the position `start`, which may not precede the last change."""
        if not self.rests or epoch != self.rests[0].epoch:
            yield from self.iter_batches(epoch, self.shuffle(epoch, self._make_seed(self.salt)), self.steps, start)
            return
        order = self.shuffle(epoch, self._make_seed(self.opening.salt))
        steps = _count_steps(self, self.opening)
        salt = self.opening.salt
        for rest in self.rests:
            order = order[_count_consumed(len(order), steps, rest.done) :]
            if rest.stage.salt != salt:
                order = _permute(
                    order, derive_seed(self._make_seed(rest.stage.salt), epoch, self.rank, rest.stage.step)
                )
            steps = rest.steps
            salt = rest.stage.salt
        yield from self.iter_batches(epoch, order, steps, start - (self.steps - steps))

    def _make_seed(self, salt: int) -> int:
        return derive_seed(self.seed, salt) if salt else self.seed


def follow_stages(shard: Shard, state: TaskState | None) -> Shard:
    """Return `shard` with the order of the data that the stages in `state` describe."""
    plain = {field.name: getattr(shard, field.name) for field in fields(Shard)}
    plain["step_offset"] = 0
    if not (stages := read_stages(state.tensors) if state else []):
        return Shard(**plain) if isinstance(shard, StagedShard) else shard
    offset = 0
    opening = stages[0]
    rests = list[_Rest]()
    lengths = (shard.total // shard.size, -(-shard.total // shard.size))  # of the shortest and the longest shard
    remaining = lengths
    for previous, stage in pairwise(stages):
        previous_steps = _count_steps(shard, previous)
        epoch, position = divmod(stage.step + offset, previous_steps)
        if not rests or rests[-1].epoch != epoch:
            opening = previous
            rests = []
            remaining = lengths
        steps = rests[-1].steps if rests else previous_steps
        done = position - (previous_steps - steps)
        shortest, longest = (length - _count_consumed(length, steps, done) for length in remaining)
        remaining = (shortest, longest)
        # All workers take the same number of steps, and none may get an empty batch.
        steps = steps - done if stage.batch == previous.batch else min(-(-longest // stage.batch), shortest)
        rests.append(_Rest(stage, epoch, done, steps))
        offset = (epoch + 1) * _count_steps(shard, stage) - steps - stage.step
    plain["step_offset"] = offset
    return StagedShard(**plain, opening=opening, rests=tuple(rests), salt=stages[-1].salt)


def continue_at_step(state: TaskState, shard: Shard, errors: list[float], *, has_evaluations: bool) -> TaskState:
    """Return `state` with the epoch and the position in `shard` that belong to its step.

    `errors` are those of the epochs so far, or with `has_evaluations` those of the evaluations.
    """
    epochs, position = StepMap.for_shard(follow_stages(shard, state)).locate(state.steps)
    tensors = dict(state.tensors)
    tensors.pop(f"{UNFINISHED}epoch", None)
    if has_evaluations:
        tensors[INTERVALS] = tensors.get(INTERVALS, torch.zeros(1, 1, 3, dtype=torch.float64, device="cpu")).clone()
        tensors[INTERVALS][0, 0, 0] = epochs
    else:  # The task counts epochs by their errors. No stopping rule reads the values of those that a site has missed.
        errors = [*errors, *[0.0] * epochs][:epochs]
    return replace(state, tensors=tensors, errors=tuple(errors), position=position)


def _count_steps(shard: Shard, stage: Stage) -> int:
    return sharding.steps_per_epoch(shard.total, shard.size, stage.batch)


def _count_consumed(length: int, steps: int, done: int) -> int:
    """Return the examples in the first `done` of the `steps` batches into which `length` examples are divided."""
    size, larger = divmod(length, steps)
    return done * size + min(done, larger)


def _permute(order: Indices, seed: int) -> Indices:
    permutation = sharding.compute_permutation(len(order), seed)
    return ComputedIndices(len(order), lambda positions: order[permutation[positions]])
