"""Parallel training with averaged updates: replicas learn alone, then the mean of their updates is applied.

De Filippo De Grazia, Stoianov & Zorzi 2012, "Parallelization of deep networks", Table 1 (the flowchart). The step
numbers below are the paper's; a star marks what its master node does. With `every` it is also local SGD (Stich
2019, Algorithm 1).

    (1*) W⁰ = rand; D = D₁ ∪ … ∪ D_k      the model's initial weights; `sharding.shard`, the same on every rank
    (2)  D_j, W⁰ to every rank j          the task's shard; a broadcast
    (3)  rank j trains alone              `every` batches, or one epoch of its shard: `rounds.py`
    (4)  ΔW_j to the master               ⎫
    (5*) ΔW = 1/k Σ ΔW_j;  W += ΔW        ⎬ one allreduce: no rank is special, the arithmetic is the same
    (6)  W to every rank                  ⎭
    (7)  if not converged: go to (3)      `task.epochs` ends on all ranks together
    (8), (9*) the outputs become the next layer's data: `pretrain.py`, on the rank that holds them

With `take_part` it is FedAvg (McMahan et al. 2017, Algorithm 1), and with `proximal` FedProx (Li et al. 2020).

Deviations: the momentum of a replica is its own and is never averaged (the paper does not say). A run that does not end
on a multiple of `every` averages once more, so that replicas end in agreement. Those who sit a round out still take
part in its allreduce, with zeros.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.errors import UsageError, flag
from anabranch.objectives import Objective
from anabranch.optim import DEFAULT_RULE, FlatOptimizer, Rule
from anabranch.strategies.balance import Dealer
from anabranch.strategies.declaration import declared
from anabranch.strategies.judged import mean_of
from anabranch.strategies.rounds import Rounds
from anabranch.strategies.sending import Averager, balancing, compression
from anabranch.strategies.task import Task
from anabranch.types import Batch, Step
from anabranch.utils.fields import check_ranges, option


@declared("averaging", "replicas learn alone, then their updates are averaged", self_contained=True)
@dataclass(frozen=True)
class Averaging:
    """Average the weight updates every so many batches."""

    rule: Rule = option(DEFAULT_RULE, "the update rule of each replica", flag=None)
    every: int | None = option(None, "batches between two averages", usual="an epoch", least=1, paper="H of local SGD")
    compress: str = compression()
    balance: bool = balancing()
    take_part: float = option(1.0, "the part of the workers that is drawn for a round", above=0, most=1, paper="C")
    proximal: float = option(0.0, "how strongly a replica is pulled to the last average", least=0, paper="μ of FedProx")
    if TYPE_CHECKING:
        client_fraction: float = 1.0  # `declared` adds this name for `take_part`

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)
        if self.balance and self.take_part < 1:
            raise UsageError(
                f"{flag('balance')} needs all workers in every round: leave it out, or {flag('take_part')}."
            )

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train replicas that leave, learn on their own shards, and rejoin."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)  # (2)
        common = w.clone()  # W^i
        task.keep("weights", w)
        task.keep("common", common)
        drawn = max(1, round(self.take_part * comm.size))
        gain = comm.size / drawn  # the others' updates are 0
        if self.every is not None:
            task.judged_by(mean_of(w) if gain == 1 else lambda ranks: common.lerp(mean_of(w)(ranks), gain))
        optimizer = task.optimizer(self.rule, w)
        dealer = Dealer(task, comm) if self.balance and comm.size > 1 else None
        mean = Averager(task, comm, self.compress, dealer=dealer)
        rounds = Rounds(task, optimizer, self.every, lambda: average_updates(w, common, mean, gain), dealer)
        if gain > 1:
            task.pool_statistics()
            rounds = replace(rounds, takes_part=lru_cache(1)(lambda n: task.shuffled(comm.size, n)[comm.rank] < drawn))
        if self.proximal:
            rounds = replace(rounds, descend=partial(self._proximal_step, task.objective, optimizer, common))
        for batches in task.epochs(comm, stepwise=True):  # (7)
            yield from rounds.epoch(dealer.batches() if dealer else batches)  # (3) to (6)
        rounds.end()

    def _proximal_step(self, objective: Objective, optimizer: FlatOptimizer, common: Tensor, batch: Batch) -> float:
        loss, g = objective.gradient(batch)
        optimizer.step(g.add_(objective.weights - common, alpha=self.proximal), objective.unused() or ())
        return loss


def average_updates(w: Tensor, common: Tensor, mean: Averager, gain: float = 1) -> None:
    """W^{i+1} = W^i + 1/k Σ (W_j - W^i): steps (4) to (6). `w` and `common` [P] leave as W^{i+1}."""
    if mean.size == 1:
        common.copy_(w)  # The mean of one update is that update; computing W + (w - W) would only round it.
        return
    w.sub_(common)  # ΔW_j
    mean(w)  # (4), (5*)
    common.add_(w, alpha=gain)  # (5*)
    w.copy_(common)  # (6)
