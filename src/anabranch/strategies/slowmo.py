"""SlowMo: local SGD with a slow momentum on the averaged updates, scaled by the learning rate.

Wang, Tantia, Ballas & Rabbat 2020, "SlowMo: Improving communication-efficient distributed SGD with slow momentum",
Algorithm 1. After each worker has taken τ steps from x at the learning rate γ:

    x̄ = the exact average
    u ← β u + (x - x̄) / γ
    x ← x - α γ u

With a constant learning rate it equals `bmuf` with classical momentum.

Deviations: the base algorithm is local SGD, without gossip, and keeps its own momentum. γ is the learning rate at the
end of a round.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.registry.declaration import Exchange, declared, describe_rounds
from anabranch.strategies.runtime.evaluation_weights import overwriting
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.outer import momentum_option, rate_option
from anabranch.strategies.sync.rounds import Rounds
from anabranch.strategies.sync.sending import Averager, compress_option, weight_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option
from anabranch.utils.pieces import iter_slices


@declared(
    "slowmo",
    "local SGD with a slow outer momentum that follows the learning rate schedule",
    steps="in rounds",
    gain=2,
    self_contained=True,
)
@dataclass(frozen=True)
class SlowMo:
    """Local SGD with a slow momentum on the averaged updates (Wang et al. 2020)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker", flag=None)
    every: int = option(48, "local steps between synchronizations", least=1, paper="τ")
    outer_learning_rate: float = rate_option(1.0, "α")
    outer_momentum: float = momentum_option(0.5, "β")
    compress: str = compress_option()
    weight_by_examples: bool = weight_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return describe_rounds(self.every, self.compress).with_elastic_sites()

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train on this rank's shard, and apply the averaged update with slow momentum after each round."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        x, u = w.clone(), torch.zeros_like(w)
        task.keep("weights", w)
        task.keep("common", x, copy_of=w, scope="replicated")
        task.keep("slow", u, scope="replicated", role="outer state")
        optimizer = task.optimizer(self.rule, w)
        averager = Averager(task, comm, self.compress, weight_by_examples=self.weight_by_examples)

        def synchronize() -> None:
            if task.sites:
                task.sites.offer_learning_rate(optimizer.learning_rate)
            averager(torch.sub(x, w, out=w))
            w.copy_(self._apply_outer_step(x, u, w, (task.sites or optimizer).learning_rate))

        @overwriting
        def final_weights(ranks: Communicator, *, overwrite: bool = False) -> Tensor:
            update = averager.preview(torch.sub(x, w, out=w if overwrite else None), ranks)
            if not rounds.is_mid_round:
                return x
            for piece in iter_slices(x):
                copies = x[piece].clone(), u[piece].clone()
                update[piece] = self._apply_outer_step(*copies, update[piece], optimizer.learning_rate)
            return update

        task.evaluate_with(final_weights)
        rounds = Rounds(task, optimizer, self.every, synchronize)
        for batches in task.epochs(comm, stepwise=True):
            yield from rounds.epoch(batches)
        task.advance(task.epoch)  # needed if the run was resumed after its last epoch
        rounds.end()

    def _apply_outer_step(self, x: Tensor, u: Tensor, update: Tensor, rate: float) -> Tensor:
        if not rate:  # A user's schedule may end at 0, so use the limit of the update as the rate tends to 0.
            return x.sub_(update, alpha=self.outer_learning_rate)
        u.mul_(self.outer_momentum).add_(update, alpha=1 / rate)
        return x.sub_(u, alpha=self.outer_learning_rate * rate)
