"""Elastic averaging SGD: workers explore on their own, tied to a centre by a spring.

Zhang, Choromanska & LeCun 2015, "Deep learning with elastic averaging SGD". With c the centre, w a worker's weights,
τ the period and α = β / p for p workers:

    asynchronous (Algorithm 1), every τ steps of a worker       synchronous (equations 5 and 6), every τ steps of all
        e = α (w - c)                                               e_i = α (w_i - c)
        w ← w - e                                                   w_i ← w_i - e_i
        c ← c + e                                                   c ← c + Σ e_i
        w ← w - η g                                                 w_i ← w_i - η g_i

With g where w was before the exchange. All begin at one point. What is learnt is the centre, with which a task ends.

With Nesterov's momentum μ in the workers' rule it is EAMSGD: v ← μ v - η g(x + μ v), x ← x + v - α (x - c). The weights
that torch steps on are w = x + μ v, with a velocity b = -v / η. So the spring pulls at x = w + η μ b,

        e = α (w + η μ b - c)             w ← w - e, which is x ← x - e, for b stays as it is

Deviations: the exchange comes after a worker's τ-th step, and not before its first, where w and c are equal; so the
next g is taken where the exchange has left w. Workers that end between two exchanges make one more. Asynchronous worker
and centre are shard by shard in step, not altogether. Where a schedule changes η or μ, the next g is still taken η μ b
ahead by the old ones, and v = -η b changes with η. The command line's momentum is the plain one.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.declaration import declared
from anabranch.strategies.parameter_server import WINDOW, Hosting, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.quorum import check_quorum, quorum_option
from anabranch.strategies.parameter_server.update import Add
from anabranch.strategies.rounds import Rounds
from anabranch.strategies.sending import Averager, compression
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared("easgd", "elastic averaging, each worker at its own pace", steps="on springs")
@dataclass(frozen=True)
class Elastic:
    """Elastic averaging, each worker at its own pace."""

    rule: Rule = option(DEFAULT_RULE, "the update rule of each worker", flag=None)
    every: int = option(10, "batches between two exchanges with the centre", least=1, paper="τ")
    elasticity: float = option(0.9, "elasticity of the springs of all workers together", above=0, paper="β")
    hosting: Hosting = option(WINDOW, "where the centre is", flag=None)
    compress: str = compression()
    quorum: float | None = quorum_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        self.hosting.check(Add(), self.compress)
        check_quorum(self.quorum, self.hosting)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train workers on springs."""
        plan = Plan(self.hosting, Add(), self.rule, compress=self.compress, quorum=self.quorum)
        return asynchronous(task, comm, plan, self._work)

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        w, optimizer = replica.weights, task.optimizer(self.rule, replica.weights)
        alpha = self.elasticity / task.shard.size
        centre, e = torch.empty_like(w), torch.empty_like(w)
        replica.fetch()
        owed = False
        for step, batch in replica.batches():
            optimizer.advance(replica.epoch)
            loss = task.objective.descend(batch, optimizer)
            yield replica.step(loss, batch)
            owed = (step + 1) % self.every != 0 and not replica.at_end_of_pass
            if not owed:
                replica.fetch(centre)
                e = replica.push(stretch(w, optimizer.without_look_ahead(), centre, alpha, out=e))
        if owed:
            replica.fetch(centre)
            replica.push(stretch(w, optimizer.without_look_ahead(), centre, alpha, out=e))


@declared("easgd-sync", "elastic averaging, in step", steps="on springs", self_contained=True)
@dataclass(frozen=True)
class ElasticSync:
    """Elastic averaging, all workers in step."""

    rule: Rule = option(DEFAULT_RULE, "the update rule of each worker", flag=None)
    every: int = option(10, "batches between two exchanges with the centre", least=1, paper="τ")
    elasticity: float = option(0.9, "elasticity of the springs of all workers together", above=0, paper="β")
    compress: str = compression()

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train workers on springs; every rank has the centre."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        centre, e = w.clone(), torch.empty_like(w)
        task.keep("weights", w)
        task.keep("centre", centre)
        optimizer, alpha = task.optimizer(self.rule, w), self.elasticity / comm.size
        mean = Averager(task, comm, self.compress)

        def exchange() -> None:
            mean.add_up(stretch(w, optimizer.without_look_ahead(), centre, alpha, out=e))
            centre.add_(e)

        def at_the_end(ranks: Communicator) -> Tensor:
            """The centre, after the exchange that would end the task here."""
            if task.steps % self.every == 0:
                return centre
            ranks.allreduce(pull := (optimizer.without_look_ahead() - centre).mul_(alpha), op="sum")
            return pull.add_(centre)

        task.judged_by(at_the_end)
        rounds = Rounds(task, optimizer, self.every, exchange)
        for batches in task.epochs(comm, stepwise=True):
            yield from rounds.epoch(batches)
        rounds.end()
        w.copy_(centre)


def stretch(w: Tensor, x: Tensor, centre: Tensor, alpha: float, *, out: Tensor) -> Tensor:
    """`out` becomes e = α (x - c), by which `w` comes nearer to `centre`; x is `w` without its look-ahead; all [P]."""
    torch.sub(x, centre, out=out).mul_(alpha)
    w -= out
    return out
