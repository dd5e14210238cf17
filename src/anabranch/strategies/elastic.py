"""Elastic averaging SGD (EASGD): workers train independently, and are pulled towards shared center weights.

Zhang, Choromanska & LeCun 2015, "Deep learning with elastic averaging SGD". With c the center, w a worker's weights,
τ the period and α = β / p for p workers:

    asynchronous (Algorithm 1), every τ steps of a worker       synchronous (equations 5 and 6), every τ steps of all
        e = α (w - c)                                               e_i = α (w_i - c)
        w ← w - e                                                   w_i ← w_i - e_i
        c ← c + e                                                   c ← c + Σ e_i
        w ← w - η g                                                 w_i ← w_i - η g_i

The gradient g is taken at w before the exchange. All workers start from the same weights. The result is the center.

With Nesterov momentum μ in the workers' optimizer it is EAMSGD: v ← μ v - η g(x + μ v), x ← x + v - α (x - c). PyTorch
updates the weights w = x + μ v, with a velocity b = -v / η, so the elastic force acts on x = w + η μ b:

        e = α (w + η μ b - c)             w ← w - e, which is x ← x - e because b is unchanged

Deviations: the exchange follows a worker's τ-th step instead of preceding its first, where w and c are equal, so the
next g is taken at w after the exchange. Workers that end between two exchanges make one more. Asynchronous exchanges
are consistent per shard, not across shards. When a schedule changes η or μ, the next g still looks ahead by η μ b with
the old values, and v = -η b changes with η. The command line uses classical momentum.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.parameter_server import WINDOW, Hosting, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.quorum import check_quorum, quorum_option
from anabranch.strategies.parameter_server.update import Add
from anabranch.strategies.registry.declaration import Exchange, declared, describe_rounds
from anabranch.strategies.runtime.evaluation_weights import overwriting
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.rounds import Rounds
from anabranch.strategies.sync.sending import Averager, compress_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared("easgd", "asynchronous elastic averaging SGD", steps="elastic")
@dataclass(frozen=True)
class Elastic:
    """Asynchronous elastic averaging SGD: workers are pulled towards shared center weights (Zhang et al. 2015)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker", flag=None)
    every: int = option(10, "local steps between exchanges with the center weights", least=1, paper="τ")
    elasticity: float = option(0.9, "strength of the elastic force, summed over all workers", above=0, paper="β")
    hosting: Hosting = option(WINDOW, "placement of the center weights", flag=None)
    compress: str = compress_option()
    quorum: float | None = quorum_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        self.hosting.check(Add(), self.compress)
        check_quorum(self.quorum, self.hosting)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="weights", round_length=self.every).with_codec(self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train asynchronously, with a periodic elastic exchange between each worker and the center weights."""
        plan = Plan(self.hosting, Add(), self.rule, compress=self.compress, quorum=self.quorum)
        return asynchronous(task, comm, plan, self._work)

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        w, optimizer = replica.weights, task.optimizer(self.rule, replica.weights)
        alpha = self.elasticity / task.shard.size
        center, e = torch.empty_like(w), torch.empty_like(w)
        replica.fetch()
        has_unpushed = False
        for step, batch in replica.batches():
            optimizer.advance(replica.epoch)
            loss = task.objective.descend(batch, optimizer)
            yield replica.step(loss, batch)
            has_unpushed = (step + 1) % self.every != 0 and not replica.at_end_of_pass
            if not has_unpushed:
                replica.fetch(center)
                e = replica.push(apply_elastic_force(w, optimizer.without_look_ahead(), center, alpha, out=e))
        if has_unpushed:
            replica.fetch(center)
            replica.push(apply_elastic_force(w, optimizer.without_look_ahead(), center, alpha, out=e))


@declared("easgd-sync", "synchronous elastic averaging SGD", steps="elastic", self_contained=True)
@dataclass(frozen=True)
class ElasticSync:
    """Synchronous elastic averaging SGD: workers are pulled towards shared center weights (Zhang et al. 2015)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker", flag=None)
    every: int = option(10, "local steps between exchanges with the center weights", least=1, paper="τ")
    elasticity: float = option(0.9, "strength of the elastic force, summed over all workers", above=0, paper="β")
    compress: str = compress_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return describe_rounds(self.every, self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train with periodic synchronous elastic exchanges. Every rank holds a copy of the center weights."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        center, e = w.clone(), torch.empty_like(w)
        task.keep("weights", w)
        task.keep("centre", center, copy_of=w, scope="replicated")
        optimizer, alpha = task.optimizer(self.rule, w), self.elasticity / comm.size
        averager = Averager(task, comm, self.compress)

        def exchange() -> None:
            averager.sum(apply_elastic_force(w, optimizer.without_look_ahead(), center, alpha, out=e))
            center.add_(e)

        @overwriting
        def final_weights(ranks: Communicator, *, overwrite: bool = False) -> Tensor:
            """Return the center weights that would result if training stopped now."""
            if task.steps % self.every == 0:
                return center
            pull = torch.sub(optimizer.without_look_ahead(), center, out=w if overwrite else None)
            ranks.allreduce(pull.mul_(alpha), op="sum")
            return pull.add_(center)

        task.evaluate_with(final_weights)
        rounds = Rounds(task, optimizer, self.every, exchange)
        for batches in task.epochs(comm, stepwise=True):
            yield from rounds.epoch(batches)
        rounds.end()
        w.copy_(center)


def apply_elastic_force(w: Tensor, x: Tensor, center: Tensor, alpha: float, *, out: Tensor) -> Tensor:
    """Pull the worker's weights `w` towards the center weights, and return the elastic difference in `out`.

    `x` is `w` without its Nesterov look-ahead. All tensors have shape [P].
    The difference e = α (x - center) is subtracted from `w`.
    """
    torch.sub(x, center, out=out).mul_(alpha)
    w -= out
    return out
