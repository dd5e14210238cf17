"""The outer optimizer: SGD with momentum that treats the replicas' mean update in a round as a gradient.

With W the common weights, and W_i those of replica i of N after a round that started from W:

    g = 1/N Σ (W - W_i)                      the outer gradient, which is the negative mean update; one allreduce
    v ← μ v + g                              ⎫
    W ← W - η v, or with Nesterov's momentum ⎬ torch.optim.SGD on W, the same on every rank
    W ← W - η (g + μ v)                      ⎭
    W_i ← W

η = 1 with μ = 0 is plain model averaging. `bmuf.py` and `diloco.py` build on this module.
"""

from collections.abc import Iterator
from typing import Any, Protocol

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies.averaging import average_updates
from anabranch.strategies.evaluation_weights import mean_of
from anabranch.strategies.rounds import Rounds
from anabranch.strategies.sending import Averager
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import option


class OuterOptions(Protocol):
    """The learning rate and momentum of a strategy's outer optimizer, which updates the global weights."""

    @property
    def outer_learning_rate(self) -> float:
        """Learning rate η of the outer optimizer."""

    @property
    def outer_momentum(self) -> float:
        """Momentum μ of the outer optimizer."""


def rate_option(default: float, paper: str = "the learning rate of OuterOpt") -> Any:
    """Return the dataclass field for a strategy's `outer_learning_rate` option."""
    return option(default, "learning rate applied to the averaged update", above=0, paper=paper)


def momentum_option(default: float, paper: str = "the Nesterov momentum of OuterOpt") -> Any:
    """Return the dataclass field for a strategy's `outer_momentum` option."""
    return option(default, "momentum of the averaged updates", least=0, below=1, paper=paper)


def make_outer_rule(options: OuterOptions) -> Rule:
    """Return the settings of the outer Nesterov SGD optimizer that the DiLoCo variants use."""
    return Rule("sgd", options.outer_learning_rate, options.outer_momentum, nesterov=True)


def train_in_rounds(
    task: Task, comm: Communicator, inner: Rule, outer: Rule, every: int | None, compress: str = NONE
) -> Iterator[Step]:
    """Alternate `every` local steps of the `inner` optimizer with one synchronized step of the `outer` optimizer.

    If `every` is None, a round is one epoch. `compress` names the codec for the outer gradients.
    """
    w = task.objective.weights  # [P]
    comm.broadcast(w, root=0)
    common = w.clone()  # W
    task.keep("weights", w)
    task.keep("common", common)
    optimizer, averager = task.optimizer(inner, w), Averager(task, comm, compress)
    if outer.learning_rate == 1 and outer.momentum == 0:
        # With one worker, this is bitwise identical to serial training.
        rounds = Rounds(task, optimizer, every, lambda: average_updates(w, common, averager))
        final_weights = mean_of(w)
    else:
        outer_optimizer = task.optimizer(outer, common)
        rounds = Rounds(task, optimizer, every, lambda: outer_step(w, common, outer_optimizer, averager))

        def final_weights(ranks: Communicator) -> Tensor:
            """Return the weights that would result if training stopped now, after a last outer step."""
            if not rounds.is_mid_round:
                return common
            ranks.allreduce(g := common - w, op="mean")
            return outer_optimizer.preview_step(g)

    if every is not None:
        task.evaluate_with(final_weights)
    for batches in task.epochs(comm, stepwise=True):
        yield from rounds.epoch(batches)
    rounds.end()


def outer_step(w: Tensor, common: Tensor, outer: FlatOptimizer, averager: Averager) -> None:
    """Update the global weights `common` with the outer optimizer, and reset the local weights `w` to them.

    The gradient is the mean of `common - w` over all ranks. `common` and `w` have shape [P].
    """
    torch.sub(common, w, out=w)
    averager(w)  # g
    outer.step(w)
    w.copy_(common)
