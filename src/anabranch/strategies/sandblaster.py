"""Sandblaster L-BFGS: one minimisation over the whole data, whose gradient all workers compute in small portions.

Dean, Corrado, Monga et al. 2012, "Large scale distributed deep networks", Algorithm 1.2:

    while step < maxsteps do
      for all modelreplicas do asynchronously                                      `batch/worker.py`
        while not done
          portion ← GETPORTION                        portions are handed out as workers become free:
          `batch/coordinator.py` if first portion then FETCHPARAMETERS accruedgradients ← accruedgradients +
          COMPUTEGRADIENT(portion)
      wait until all of the batch is computed; backup copies near its end          `batch/coordinator.py`
      COMPUTELBFGSDIRECTION(gradients, history)       `optim/batch`, on the shards of `batch/shards.py`
      LINESEARCH(parameters, direction)               each cost is another pass through the same queue
      UPDATEPARAMETERS

A portion's gradient is pushed by itself, under its number, and the shards add them in a fixed order: so who computed
what changes no bit, nothing counts twice, and what a worker had under way when it died is computed by another one.

Not in the paper, and ours: the history's length, the strong Wolfe conditions, the size of a portion. The paper's warm
start is `rule` at work on one worker. An epoch is as many examples as there are, so a line search may take several.

Deviations: the first server coordinates; with two or more it holds no parameters. A portion is pushed when it is done,
and not with the next ones.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.optim.batch import Backtracking, ConjugateGradients, Direction, LimitedMemory, Search, StrongWolfe
from anabranch.strategies.batch import Minimisation, coordinate, hold_shard, work
from anabranch.strategies.declaration import declared
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.served import survivors
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

ONE_SERVER = Hosting("ranks", 1)


@declared(
    "sandblaster",
    "L-BFGS over the whole data, in portions for whoever is free",
    plain=True,
    steps="otherwise",
    counted=False,
    minimises=True,
    foreseen=False,
)
@dataclass(frozen=True)
class Sandblaster:
    """L-BFGS over large batches, by workers of any speed."""

    rule: Rule = option(DEFAULT_RULE, "the update rule of the warm start", flag=None)
    hosting: Hosting = option(ONE_SERVER, "where the parameters are", flag=None)
    warm_start: float = option(
        1.0,
        "epochs, or a part of one, that one worker trains by itself before",
        usual="1, or as --steps chooses",
        least=0,
        metavar="EPOCHS",
    )
    sample: float = option(
        1.0, "size of a batch, as a fraction of all the data", above=0, most=1, metavar="FRACTION", paper="batch size"
    )
    portion: int | None = option(
        None,
        "examples that a worker computes at a time",
        usual="a 128th of the batch, a minibatch at least",
        least=1,
        paper="portion",
    )
    history: int = option(10, "moves from which L-BFGS knows how the cost curves", least=1, paper="m")
    minimiser: Literal["lbfgs", "conjugate-gradient"] = option("lbfgs", "where line searches go")
    search: Literal["wolfe", "backtracking"] = option(
        "wolfe", "how far they go (wolfe: until the slope has flattened; backtracking: half as far until it helps)"
    )
    backups: int = option(1, "copies that free workers make of a portion that is overdue", least=0)

    def __post_init__(self) -> None:
        check_ranges(self)
        if self.rule.clip_norm is not None:
            raise UsageError(
                f"{flag('clip_norm')} {self.rule.clip_norm} bounds gradients, and a line search needs them as they "
                "are: leave it out."
            )
        if self.hosting.kind != "ranks":
            raise UsageError(
                f"{flag('strategy')} sandblaster needs a rank that coordinates, which {flag('server')} {self.hosting} "
                f"has not: use {flag('server')} ranks:1."
            )

        if self.hosting.copies > 1:
            raise UsageError(
                f"{flag('strategy')} sandblaster keeps its parameters once: leave out {flag('copies')} "
                f"{self.hosting.copies}, or use another strategy."
            )

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Minimise the mean loss."""
        task.at_own_pace()
        servers = self.hosting.servers
        comm = survivors(comm, servers)
        if servers > 1:
            colleagues = comm.split(0 if comm.rank < servers else None)
        else:
            colleagues = None if comm.rank else comm.alone()
        plan = Minimisation(
            servers, self.rule, self.warm_start, self.sample, self.portion, self._direction, self._search, self.backups
        )
        if colleagues is None:
            work(task, comm, plan)
        elif comm.rank:
            hold_shard(task, comm, colleagues, plan)
        else:
            yield from coordinate(task, comm, colleagues, plan)

    def _direction(self) -> Direction:
        return LimitedMemory(self.history) if self.minimiser == "lbfgs" else ConjugateGradients()

    def _search(self) -> Search:
        if self.search == "backtracking":
            return Backtracking()
        return StrongWolfe(flat=0.9 if self.minimiser == "lbfgs" else 0.1)
