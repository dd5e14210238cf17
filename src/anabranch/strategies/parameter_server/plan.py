"""The configuration of asynchronous training with a parameter server."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from torch import Tensor

from anabranch.comm.compression import NONE, Codec, make_codec, prepare_codec
from anabranch.optim import Rule
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.quorum import check_quorum
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.update import Descend, Update
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step

Work = Callable[[Task, Replica], Iterator[Step]]
"""The training loop of one worker: a generator that runs from its first batch to its last push."""


@dataclass(frozen=True)
class Plan:
    """The configuration of asynchronous training: parameter placement, server-side update and communication.

    Attributes:
        hosting: Placement of the global parameters.
        update: Operation that applies a push to the global parameters.
        rule: Optimizer settings whose learning rate is logged.
        overlap: Whether fetches and pushes overlap with a worker's computation.
        compress: Compression of fetches and pushes, as in `--compress`.
        push: Whether gradients are sent dense or as sufficient factors, as in `--push`.
        quorum: Fraction of the workers that must finish their data to end an epoch, as in `--quorum`.
        workers_per_replica: Number of workers on a node that train one shared copy of the parameters. More than one
            requires server ranks, and a training loop that applies its local steps to `Replica.parameters`.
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
        """Return whether communication overlaps with computation in a run with this number of `workers`.

        A single worker has no updates to wait for except its own. If it cannot reproduce the server's optimizer step
        locally (anything but plain SGD), it waits for the server even when `overlap` is set.
        """
        can_step_locally = not isinstance(self.update, Descend) or self.update.rule.is_plain
        return self.overlap and (workers > 1 or can_step_locally)

    @property
    def clip_norm(self) -> float | None:
        """The maximum norm of a pushed gradient, or None without clipping."""
        return self.update.rule.clip_norm if isinstance(self.update, Descend) else None

    @property
    def compresses(self) -> bool:
        """Whether pushes and fetches are compressed."""
        return self.compress != NONE

    def codec(self, weights: Tensor) -> Codec | None:
        """Return the codec for pushes and fetches, prepared for tensors like `weights`, or None without compression."""
        selected = make_codec(self.compress)
        return prepare_codec(selected, weights) if selected else None
