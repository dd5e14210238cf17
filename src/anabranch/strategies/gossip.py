"""Gossip SGD (D-PSGD): each worker averages its weights with a few neighbors while it computes.

Lian, Zhang, Zhang, Hsieh, Zhang & Liu 2017, "Can decentralized algorithms outperform centralized algorithms?",
Algorithm 1, with a doubly stochastic W:

    x_i ← Σ_j W_ij x_j - γ ∇F(x_i)          both terms from the weights before the step
    the result is the mean of all x_i

W gives equal weight to a worker and to each neighbor that it receives from. The exponential graph follows Assran et
al. 2019.

Deviations: any optimizer step can replace γ ∇F, and with `every` above 1 some steps do not communicate.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, get_args

from anabranch.comm.base import Communicator, SizedTag, start_exchange
from anabranch.errors import unknown_name
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.evaluation_weights import mean_of
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

Graph = Literal["ring", "random", "exponential"]
_WEIGHTS = SizedTag(120)


@declared("gossip", "decentralized SGD: each worker averages its weights with a few neighbors", self_contained=True)
@dataclass(frozen=True)
class Gossip:
    """Decentralized SGD in which each worker averages its weights with a few neighbors (Lian et al. 2017)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker", flag=None)
    every: int = option(1, "local steps between synchronizations", least=1)
    neighbours: Graph = option(
        "ring",
        "communication graph (ring: two fixed neighbors; random: two neighbors in a new random ring each time; "
        "exponential: one neighbor at distance 1, 2, 4, … in turn)",
        metavar="ring|random|exponential",
    )

    def __post_init__(self) -> None:
        check_ranges(self)
        if self.neighbours not in get_args(Graph):
            raise unknown_name("neighbor graph", self.neighbours, get_args(Graph))

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="weights", round_length=self.every, elementwise=True, weight_steps=frozenset({0}))

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train on this rank's shard while exchanging weights with neighbors, and average all ranks at the end."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        task.evaluate_with(mean_of(w))
        optimizer, sources = task.optimizer(self.rule, w), min(comm.size - 1, 1 + (self.neighbours != "exponential"))
        sent, *buffers = w.new_empty(1 + sources, len(w) if sources else 0)
        for batches in task.epochs(comm, stepwise=True):
            for batch in batches:
                links = list(zip(self._links(task, comm), buffers, strict=False))
                if links:
                    sent.copy_(w)
                sends = {destination: sent for (_, destination), _ in links}
                request = start_exchange(comm, sends, {source: buffer for (source, _), buffer in links}, _WEIGHTS)
                loss = task.objective.descend(batch, optimizer)
                request.wait()
                for _, received in links:
                    w.add_(received.sub_(sent), alpha=1 / (len(links) + 1))
                yield task.step(loss, batch)
        comm.allreduce(w, "mean")

    def _links(self, task: Task, comm: Communicator) -> list[tuple[int, int]]:
        """Return the (source, destination) rank pairs with which this worker exchanges weights in the next step."""
        n, (turn, rest) = comm.size, divmod(task.steps + 1, self.every)
        if rest or n == 1:
            return []
        ring = task.random_permutation(n, turn) if self.neighbours == "random" else range(n)
        hops = [1 << turn % (n - 1).bit_length()] if self.neighbours == "exponential" else [1, -1][: n - 1]
        position = ring.index(comm.rank)
        return [(ring[(position - hop) % n], ring[(position + hop) % n]) for hop in hops]
