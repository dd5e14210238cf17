"""An outer optimizer: what replicas have learnt in a round is a gradient, on which SGD with momentum moves them all.

With W the common weights, and W_i those of replica i of N after a round that it began at W:

    g = 1/N Σ (W - W_i)                      the outer gradient, which points away from what was learnt; one allreduce
    v ← μ v + g                              ⎫
    W ← W - η v, or with Nesterov's momentum ⎬ torch.optim.SGD on W, the same on every rank
    W ← W - η (g + μ v)                      ⎭
    W_i ← W

η = 1 with μ = 0 is averaging. What the papers make of it is in `bmuf.py` and `diloco.py`.
"""

from collections.abc import Iterator
from typing import Any, Protocol

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies.averaging import average_updates
from anabranch.strategies.judged import mean_of
from anabranch.strategies.rounds import Rounds
from anabranch.strategies.sending import Averager
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import option


class Outer(Protocol):
    """The options of a strategy with an outer optimizer."""

    @property
    def outer_learning_rate(self) -> float:
        """η."""

    @property
    def outer_momentum(self) -> float:
        """μ."""


def rate_option(default: float, paper: str = "the rate of OuterOpt") -> Any:
    """The field `outer_learning_rate`."""
    return option(default, "by which the averaged update is multiplied", above=0, paper=paper)


def momentum_option(default: float, paper: str = "Nesterov's, of OuterOpt") -> Any:
    """The field `outer_momentum`."""
    return option(default, "momentum of the averaged updates", least=0, below=1, paper=paper)


def nesterov(options: Outer) -> Rule:
    """The outer optimizer of DiLoCo's family."""
    return Rule("sgd", options.outer_learning_rate, options.outer_momentum, nesterov=True)


def train_in_rounds(
    task: Task, comm: Communicator, inner: Rule, outer: Rule, every: int | None, compress: str = NONE
) -> Iterator[Step]:
    """Replicas that learn alone by the `inner` rule for `every` batches (None: an epoch), joined by the `outer` one.

    `compress` says how the outer gradients travel.
    """
    w = task.objective.weights  # [P]
    comm.broadcast(w, root=0)
    common = w.clone()  # W
    task.keep("weights", w)
    task.keep("common", common)
    optimizer, mean = task.optimizer(inner, w), Averager(task, comm, compress)
    if outer.learning_rate == 1 and outer.momentum == 0:
        rounds = Rounds(task, optimizer, every, lambda: average_updates(w, common, mean))  # of one worker, to the bit
        ended = mean_of(w)
    else:
        mover = task.optimizer(outer, common)
        rounds = Rounds(task, optimizer, every, lambda: outer_step(w, common, mover, mean))

        def ended(ranks: Communicator) -> Tensor:
            """After the outer step that would end the task here."""
            if not rounds.under_way:
                return common
            ranks.allreduce(g := common - w, op="mean")
            return mover.would_make(g)

    if every is not None:
        task.judged_by(ended)
    for batches in task.epochs(comm, stepwise=True):
        yield from rounds.epoch(batches)
    rounds.end()


def outer_step(w: Tensor, common: Tensor, outer: FlatOptimizer, mean: Averager) -> None:
    """One step of `outer`, which moves `common` [P]; `w` [P] comes as W_i and leaves as the new W."""
    torch.sub(common, w, out=w)
    mean(w)  # g
    outer.step(w)
    w.copy_(common)
