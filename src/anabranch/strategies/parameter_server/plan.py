"""How a task runs asynchronously, as data."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from torch import Tensor

from anabranch.comm.compression import NONE, Codec, codec, ready_for
from anabranch.optim import Rule
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.quorum import check_quorum
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.update import Descend, Update
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push
from anabranch.strategies.task import Task
from anabranch.types import Step

Work = Callable[[Task, Replica], Iterator[Step]]
"""What a worker does, from its first batch to its last push."""


@dataclass(frozen=True)
class Plan:
    """How a task runs asynchronously.

    Attributes:
        hosting: where the parameters are.
        update: what a push does to them.
        rule: of the learning rate that the record shows.
        overlap: whether fetches and pushes go on while a worker computes.
        compress: how both travel, as the option of that name.
        push: whether gradients travel as vectors, as the option of that name.
        quorum: the part of the workers that ends an epoch, as the option of that name.
        workers_per_replica: neighbours on a node that train one copy of the parameters, if they are served; the work
            must then make its own steps on `Replica.parameters`.
    """

    hosting: Hosting
    update: Update
    rule: Rule
    overlap: bool = False
    compress: str = NONE
    push: Push = GRADIENTS
    quorum: float | None = None
    workers_per_replica: int = 1

    def __post_init__(self) -> None:
        check_quorum(self.quorum, self.hosting)

    def overlaps(self, workers: int) -> bool:
        """Whether fetches and pushes go on while one of so many `workers` computes.

        One alone waits for nobody's steps but its own. Where it cannot make these as the owners do, it waits for them.
        """
        own = not isinstance(self.update, Descend) or self.update.rule.is_plain
        return self.overlap and (workers > 1 or own)

    @property
    def clip_norm(self) -> float | None:
        """The greatest norm of a gradient that a worker pushes."""
        return self.update.rule.clip_norm if isinstance(self.update, Descend) else None

    @property
    def compresses(self) -> bool:
        """Whether what is pushed and fetched is compressed."""
        return self.compress != NONE

    def codec(self, weights: Tensor) -> Codec | None:
        """Of what is pushed and fetched, ready for numbers like the `weights`; None: nothing is compressed."""
        found = codec(self.compress)
        return ready_for(found, weights) if found else None
