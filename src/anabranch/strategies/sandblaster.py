"""Sandblaster L-BFGS: full-batch minimization, in which workers compute gradients for small chunks of the batch.

Dean, Corrado, Monga et al. 2012, "Large scale distributed deep networks", Algorithm 1.2:

    while step < maxsteps do
      for all modelreplicas do asynchronously                                      `batch/worker.py`
        while not done
          portion ← GETPORTION                        handed out as workers become free: `batch/coordinator.py`
          if first portion then FETCHPARAMETERS
          accruedgradients ← accruedgradients + COMPUTEGRADIENT(portion)
      wait until all of the batch is computed; backup copies near its end          `batch/coordinator.py`
      COMPUTELBFGSDIRECTION(gradients, history)       `optim/batch`, on the shards of `batch/shards.py`
      LINESEARCH(parameters, direction)               each cost is another pass through the same queue
      UPDATEPARAMETERS

Each portion's gradient is pushed separately with its index, and the shards add them in a fixed order. The result is
therefore bitwise identical whichever worker computes a portion, and no portion counts twice. If a worker fails, another
one computes its pending portions.

The paper does not specify the history length, the line search (here the strong Wolfe conditions) or the portion size.
Its warm start is one worker that trains with the optimizer `rule`. An epoch ends after as many examples as the dataset
has, so one line search may take several epochs.

Deviations: the first server is the coordinator, and with two or more servers it holds no parameters. Each portion is
pushed as soon as it is done, not together with later ones.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.optim.batch import LBFGS, Backtracking, ConjugateGradients, Direction, Search, StrongWolfe
from anabranch.strategies.batch import BatchPlan, run_batch_worker, run_coordinator, run_shard_server
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.served import get_surviving_comm
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

ONE_SERVER = Hosting("ranks", 1)


@declared(
    "sandblaster",
    "full-batch L-BFGS, with portions of the batch assigned to idle workers",
    plain=True,
    steps="otherwise",
    counted=False,
    minimises=True,
    prefetchable=False,
)
@dataclass(frozen=True)
class Sandblaster:
    """Distributed large-batch L-BFGS that assigns portions of the batch to idle workers (Dean et al. 2012)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of the warm start", flag=None)
    hosting: Hosting = option(ONE_SERVER, "placement of the shared parameters", flag=None)
    warm_start: float = option(
        1.0,
        "epochs (may be fractional) that one worker trains alone before L-BFGS starts",
        default_text="1, or chosen by --defaults",
        least=0,
        metavar="EPOCHS",
    )
    sample: float = option(
        1.0, "batch size, as a fraction of the training set", above=0, most=1, metavar="FRACTION", paper="batch size"
    )
    portion: int | None = option(
        None,
        "number of examples assigned to a worker at a time",
        default_text="1/128 of the batch, but at least one minibatch",
        least=1,
        paper="portion",
    )
    history: int = option(10, "number of past updates from which L-BFGS estimates the curvature", least=1, paper="m")
    minimiser: Literal["lbfgs", "conjugate-gradient"] = option("lbfgs", "method that chooses the search direction")
    search: Literal["wolfe", "backtracking"] = option(
        "wolfe", "line search (wolfe: strong Wolfe conditions; backtracking: halve the step until the loss decreases)"
    )
    backups: int = option(1, "number of idle workers that also compute an overdue portion", least=0)

    def __post_init__(self) -> None:
        check_ranges(self)
        if self.rule.clip_norm is not None:
            raise UsageError(
                f"{flag('clip_norm')} {self.rule.clip_norm} cannot be combined with sandblaster, whose line search "
                f"needs unclipped gradients. Remove {flag('clip_norm')}."
            )
        if self.hosting.kind != "ranks":
            raise UsageError(
                f"{flag('strategy')} sandblaster needs a coordinator rank, but {flag('server')} {self.hosting} has "
                f"none. Use {flag('server')} ranks:1."
            )

        if self.hosting.copies > 1:
            raise UsageError(
                f"{flag('strategy')} sandblaster does not support replicated parameters. Remove {flag('copies')} "
                f"{self.hosting.copies}, or use another strategy."
            )

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="gradients", round_length=1)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Minimize the mean loss, as the coordinator, a parameter server or a worker, depending on the rank."""
        task.mark_asynchronous()
        servers = self.hosting.servers
        comm = get_surviving_comm(comm, servers)
        if servers > 1:
            server_comm = comm.split(0 if comm.rank < servers else None)
        else:
            server_comm = None if comm.rank else comm.alone()
        plan = BatchPlan(
            servers, self.rule, self.warm_start, self.sample, self.portion, self._direction, self._search, self.backups
        )
        if server_comm is None:
            run_batch_worker(task, comm, plan)
        elif comm.rank:
            run_shard_server(task, comm, server_comm, plan)
        else:
            yield from run_coordinator(task, comm, server_comm, plan)

    def _direction(self) -> Direction:
        return LBFGS(self.history) if self.minimiser == "lbfgs" else ConjugateGradients()

    def _search(self) -> Search:
        if self.search == "backtracking":
            return Backtracking()
        return StrongWolfe(c2=0.9 if self.minimiser == "lbfgs" else 0.1)
