"""Local SGD and FedAvg: replicas train independently, then the mean of their updates is applied.

De Filippo De Grazia, Stoianov & Zorzi 2012, "Parallelization of deep networks", Table 1 (the flowchart). The step
numbers below are the paper's; a star marks the steps of its master node. With `every` this is local SGD (Stich 2019,
Algorithm 1).

    (1*) W⁰ = rand; D = D₁ ∪ … ∪ D_k      the model's initial weights; `sharding.shard`, the same on every rank
    (2)  D_j, W⁰ to every rank j          the task's shard; a broadcast
    (3)  rank j trains alone              `every` batches, or one epoch of its shard: `sync/rounds.py`
    (4)  ΔW_j to the master               ⎫
    (5*) ΔW = 1/k Σ ΔW_j;  W += ΔW        ⎬ one allreduce: no rank is special, the arithmetic is the same
    (6)  W to every rank                  ⎭
    (7)  if not converged: go to (3)      `task.epochs` ends on all ranks together
    (8), (9*) the outputs become the next layer's data: `pretrain.py`, on the rank that holds them

With `client_fraction` it is FedAvg (McMahan et al. 2017, Algorithm 1), and with `proximal` FedProx (Li et al. 2020).
`weight_by_examples` gives FedAvg's weights n_k / n, and `outer_optimizer` steps on -ΔW in place of (5*).

Deviations: each replica keeps its own momentum, which is never averaged (the paper does not specify this). A run that
does not end on a multiple of `every` averages once more, so that all replicas end with the same weights. Workers that
are not selected for a round still join its allreduce, and contribute zeros.
"""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache, partial

from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.errors import UsageError, flag
from anabranch.objectives import Objective
from anabranch.optim import DEFAULT_RULE, FlatOptimizer, Rule
from anabranch.optim.factories import OuterOptimizerFactory
from anabranch.strategies.registry.declaration import Exchange, declared, describe_rounds
from anabranch.strategies.runtime.evaluation_weights import extrapolate_mean, mean_of
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.outer import (
    average_updates,
    check_outer_optimizer,
    make_outer_optimizer,
    outer_optimizer_option,
    outer_step,
    preview_round,
)
from anabranch.strategies.sync.rounds import Rounds
from anabranch.strategies.sync.sending import (
    Averager,
    balance_option,
    compress_option,
    gather_shard_sizes,
    weight_option,
)
from anabranch.types import Batch, Step
from anabranch.utils.fields import check_ranges, option
from anabranch.utils.pieces import iter_slices


@declared("averaging", "local SGD or FedAvg: workers train independently and average their models", self_contained=True)
@dataclass(frozen=True)
class Averaging:
    """Local SGD and FedAvg: workers train independently, and average their weights after `every` steps.

    Example:
        >>> import anabranch
        >>> local_sgd = anabranch.Averaging(every=16)
        >>> fedavg = anabranch.Averaging(client_fraction=0.25)  # a quarter of the workers train in each epoch
        >>> local_sgd.every, fedavg.client_fraction
        (16, 0.25)
        >>> result = anabranch.fit("mlp", "digits", strategy=fedavg, workers=8)  # doctest: +SKIP
    """

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker", flag=None)
    every: int | None = option(
        None, "local steps between synchronizations", default_text="one epoch", least=1, paper="H"
    )
    compress: str = compress_option()
    balance: bool = balance_option()
    client_fraction: float = option(1.0, "fraction of the workers that train in each round", above=0, most=1, paper="C")
    proximal: float = option(
        0.0, "strength of the FedProx term, which pulls a worker towards the last average", least=0, paper="μ"
    )
    weight_by_examples: bool = weight_option()
    outer_optimizer: OuterOptimizerFactory | None = outer_optimizer_option("adding the mean update")  # noqa: RUF009

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)
        check_outer_optimizer(self)
        if self.balance and self.weight_by_examples:
            raise UsageError(
                f"{flag('balance')} already weights each worker by its examples. Remove {flag('weight_by_examples')}."
            )
        if self.balance and self.client_fraction < 1:
            raise UsageError(
                f"{flag('balance')} cannot be combined with {flag('client_fraction')} below 1. Remove one of them."
            )

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        exchange = describe_rounds(self.every, self.compress, self.outer_optimizer).with_elastic_sites()
        if self.balance or self.client_fraction != 1:
            exchange = replace(exchange, site_conflict="balance" if self.balance else "client_fraction")
        steps = None if self.proximal else exchange.weight_steps
        return replace(exchange, client_fraction=self.client_fraction, local_gradients=True, weight_steps=steps)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train on this rank's shard, and average the updates of all ranks after each round."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)  # (2)
        common = w.clone()  # W^i
        task.keep("weights", w)
        task.keep("common", common, copy_of=w, scope="replicated")
        n_selected = max(1, round(self.client_fraction * comm.size))
        gain = comm.size / n_selected  # unselected workers contribute zeros to the mean

        @lru_cache(1)
        def select(round_number: int) -> list[bool]:
            return [place < n_selected for place in task.random_permutation(comm.size, round_number)]

        optimizer = task.optimizer(self.rule, w)
        from anabranch.strategies.sync.balance import LoadBalancer  # Other strategies need not load it.

        balancer = LoadBalancer.create(task, comm, is_requested=self.balance)
        averager = Averager(
            task,
            comm,
            self.compress,
            balancer=balancer,
            weight_by_examples=self.weight_by_examples and bool(task.sites),
        )
        outer = make_outer_optimizer(task, comm, self.outer_optimizer, common) if self.outer_optimizer else None
        if self.weight_by_examples or outer:
            averager.weight = self._make_weight(task, comm, select)
            synchronize = partial(outer_step, w, common, outer) if outer else partial(average_updates, w, common)
            rounds = Rounds(task, optimizer, self.every, lambda: synchronize(averager), balancer)
            final_weights = preview_round(rounds, common, averager, outer)
        else:
            rounds = Rounds(task, optimizer, self.every, lambda: average_updates(w, common, averager, gain), balancer)
            final_weights = mean_of(w) if gain == 1 else extrapolate_mean(w, common, gain)
        if self.every is not None or task.eval_every:
            task.evaluate_with(final_weights)
        if gain > 1:
            task.pool_statistics()
            rounds = replace(rounds, is_selected=lambda n: select(n)[comm.rank])
        if self.proximal:
            rounds = replace(rounds, descend=partial(self._proximal_step, task.objective, optimizer, common))
        for batches in task.epochs(comm, stepwise=True):  # (7)
            yield from rounds.epoch(balancer.batches(batches) if balancer else batches)  # (3) to (6)
        rounds.end()

    def _make_weight(self, task: Task, comm: Communicator, select: Callable[[int], list[bool]]) -> Callable[[], float]:
        """Return a function that computes this worker's weight among those selected for the round that is ending."""
        sizes = gather_shard_sizes(task, comm) if self.weight_by_examples else [1] * comm.size

        def weight() -> float:
            selected = select((task.steps - 1) // self.every if self.every else task.epoch)
            return sizes[comm.rank] * comm.size / sum(itertools.compress(sizes, selected))

        return weight

    def _proximal_step(self, objective: Objective, optimizer: FlatOptimizer, common: Tensor, batch: Batch) -> float:
        loss, g = objective.gradient(batch)
        for piece in iter_slices(g):
            g[piece].add_(objective.weights[piece] - common[piece], alpha=self.proximal)
        optimizer.step(g, objective.unused() or ())
        return loss
