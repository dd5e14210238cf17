"""Gossip, or D-PSGD: each worker averages its weights with a few neighbours, while it computes.

Lian, Zhang, Zhang, Hsieh, Zhang & Liu 2017, "Can decentralized algorithms outperform centralized algorithms?",
Algorithm 1, with a doubly stochastic W:

    x_i ← Σ_j W_ij x_j - γ ∇F(x_i)          both terms from the weights before the step
    the result is the mean of all x_i

W gives a worker and those that it hears equal parts. The exponential graph is that of Assran et al. 2019.

Deviations: any update rule takes the place of γ ∇F, and `every` may leave steps without gossip.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, get_args

from anabranch.comm.base import Communicator, Every
from anabranch.errors import unknown_name
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.declaration import declared
from anabranch.strategies.judged import mean_of
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

Graph = Literal["ring", "random", "exponential"]
_WEIGHTS = 120  # tag


@declared("gossip", "each worker averages with a few neighbours", self_contained=True)
@dataclass(frozen=True)
class Gossip:
    """Decentralised SGD."""

    rule: Rule = option(DEFAULT_RULE, "the update rule of each worker", flag=None)
    every: int = option(1, "batches between two averages", least=1)
    neighbours: Graph = option(
        "ring",
        "two in a ring, two in a random ring that is new each time, or one at a distance of 1, 2, 4, … by turns",
        metavar="ring|random|exponential",
    )

    def __post_init__(self) -> None:
        check_ranges(self)
        if self.neighbours not in get_args(Graph):
            raise unknown_name("graph of neighbours", self.neighbours, get_args(Graph))

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train workers that never all meet before the end of an epoch."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        task.judged_by(mean_of(w))
        optimizer, (own, *rooms) = task.optimizer(self.rule, w), w.new_empty(3, len(w))
        for batches in task.epochs(comm, stepwise=True):
            for batch in batches:
                links = list(zip(self._links(task, comm), rooms, strict=False))
                if links:
                    own.copy_(w)
                coming = [comm.irecv(room, source, _WEIGHTS) for (source, _), room in links]
                going = [comm.isend(own, to, _WEIGHTS) for (_, to), _ in links]
                loss = task.objective.descend(batch, optimizer)
                Every(coming + going).wait()
                for _, theirs in links:
                    w.add_(theirs.sub_(own), alpha=1 / (len(links) + 1))
                yield task.step(loss, batch)
        comm.allreduce(w, "mean")

    def _links(self, task: Task, comm: Communicator) -> list[tuple[int, int]]:
        """From whom this worker hears in the coming step, each with one to whom it speaks."""
        n, (turn, rest) = comm.size, divmod(task.steps + 1, self.every)
        if rest or n == 1:
            return []
        ring = task.shuffled(n, turn) if self.neighbours == "random" else range(n)
        hops = [1 << turn % (n - 1).bit_length()] if self.neighbours == "exponential" else [1, -1][: n - 1]
        place = ring.index(comm.rank)
        return [(ring[(place - hop) % n], ring[(place + hop) % n]) for hop in hops]
