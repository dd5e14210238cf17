"""What a worker sees of a parameter server, whatever carries the parameters."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import Field, dataclass
from typing import Any, ClassVar, Protocol, Self

import torch
from torch import Tensor

from anabranch.comm.base import Request
from anabranch.objectives.factors import SufficientFactors

FINISHED, SIGNALLED = 1, 128  # why work stops: the second with a signal's number added to it


class Numbers:
    """For dataclasses whose fields are of the types int and float."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]

    def numbers(self) -> list[float]:
        """In the order of the fields."""
        return [float(getattr(self, name)) for name in self.__dataclass_fields__]

    @classmethod
    def of(cls, numbers: Iterable[float]) -> Self:
        """What `numbers()` gave."""
        kinds = [field.type for field in cls.__dataclass_fields__.values()]
        return cls(*(value if kind is float else int(value) for kind, value in zip(kinds, numbers, strict=True)))

    def tensor(self) -> Tensor:
        """[fields] float64."""
        return torch.tensor(self.numbers(), dtype=torch.float64)

    @classmethod
    def room(cls) -> Tensor:
        """Memory for one."""
        return torch.zeros(len(cls.__dataclass_fields__), dtype=torch.float64)

    @classmethod
    def read(cls, x: Tensor) -> Self:
        """What `tensor()` gave."""
        return cls.of(x.tolist())


@dataclass(frozen=True)
class PushInfo:
    """What a worker has done since its last note: it rides on a push.

    Attributes:
        examples: whose gradients are in the push.
        loss: summed over them.
        waiting: seconds in which the worker has stood still for fetches and pushes.
        worth: how long a step what is pushed is for each 1 in it.
    """

    examples: int = 0
    loss: float = 0.0
    waiting: float = 0.0
    worth: float = 1.0


@dataclass(frozen=True)
class TaskStatus:
    """What a worker was last told.

    Attributes:
        examples: that all workers have used since the task began.
        stop: 0: go on; FINISHED; or SIGNALLED and the number of a signal. Not 0 means to stop.
        deaths: how many workers have died.
        epoch: how many epochs have ended, where a quorum ends them.
    """

    examples: int = 0
    stop: int = 0
    deaths: int = 0
    epoch: int = 0


class Fetch(Request, Protocol):
    """Parameters on their way into the tensor that was given."""

    versions: Sequence[int]
    """Of each shard, once it is done: how many pushes it had seen, at least."""


class Transport(Protocol):
    """The way to the shards of one task's parameters [P].

    Attributes:
        status: of the task, as it was last told.
        staleness: of this worker's pushes, where only the worker can know it.
        fetched_bytes: of parameters, so far.
        pushed_bytes: of what was pushed.
    """

    status: TaskStatus
    staleness: Counter[int]
    fetched_bytes: int
    pushed_bytes: int

    def start_fetch(self, out: Tensor, taken: int) -> Fetch:
        """Get the parameters into `out` [P]; `taken` are the examples that this worker has begun so far."""
        ...

    def start_push(
        self, x: Tensor, versions: Sequence[int], note: PushInfo, factors: Sequence[SufficientFactors] = ()
    ) -> Request:
        """Push `x` [P], computed from shards of these `versions`. The contents of `x` are used up.

        Its `factors` may travel in place of a part of it.
        """
        ...

    def wish(self, why: int) -> None:
        """Ask that all stop, for the reason `why`."""
        ...
