"""Blockwise model-update filtering (BMUF): model averaging with momentum on the averaged updates.

Chen & Huo 2016, "Scalable training of deep learning machines by incremental block training with intra-block parallel
optimization and blockwise model-update filtering". A block is the data that N workers process in one round:

    W̄(t) = 1/N Σ W_i(t)                   replicas start from W_g(t-1), each on its own split of block t
    G(t) = W̄(t) - W_g(t-1)
    Δ(t) = η Δ(t-1) + ζ G(t)               block momentum η, block learning rate ζ
    W(t) = W(t-1) + Δ(t)
    W_g(t) = W(t)                          is broadcast: classical block momentum, or
    W_g(t) = W(t) + η Δ(t)                 Nesterov block momentum, which is the default here

In terms of W_g, both variants are PyTorch's SGD on the gradient -G, with learning rate ζ, momentum η and velocity
-Δ/ζ: see `sync/outer.py`. With η = 1 - 1/N and ζ = 1, an update is amplified by ζ / (1 - η) = N in total, as if the N
replicas had trained one after another. With one worker it is serial training.

Deviations: η and ζ are constant. A replica's own momentum is never averaged or reset. The final weights are those that
would be broadcast, so with Nesterov momentum they are W_g rather than W. A run that does not end on a multiple of
`every` ends with a shorter block, which gets a regular update.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.registry.declaration import Exchange, declared, describe_rounds
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.outer import train_in_rounds
from anabranch.strategies.sync.sending import compress_option, weight_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared("bmuf", "model averaging with block momentum on the averaged updates", steps="in rounds", self_contained=True)
@dataclass(frozen=True)
class BMUF:
    """Blockwise model-update filtering: model averaging with momentum on the averaged updates (Chen & Huo 2016)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each worker", flag=None)
    every: int | None = option(
        None, "local steps between synchronizations", default_text="one epoch", least=1, paper="a block"
    )
    block_learning_rate: float = option(
        1.0, "learning rate applied to the averaged update", flag="outer_learning_rate", above=0, paper="ζ"
    )
    block_momentum: float | None = option(
        None,
        "momentum of the averaged updates",
        flag="outer_momentum",
        default_text="1 - 1/N with N workers",
        least=0,
        below=1,
        paper="η",
    )
    nesterov: bool = option(True, "whether to use Nesterov block momentum instead of classical momentum", flag=None)
    compress: str = compress_option()
    weight_by_examples: bool = weight_option()

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return describe_rounds(self.every, self.compress).with_elastic_sites()

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train on this rank's shard, and apply the averaged update with block momentum after each round."""
        workers = task.sites.workers if task.sites else comm.size  # N
        eta = 1 - 1 / workers if self.block_momentum is None else self.block_momentum
        outer = Rule("sgd", self.block_learning_rate, eta, nesterov=self.nesterov)
        return train_in_rounds(
            task, comm, self.rule, outer, self.every, self.compress, weight_by_examples=self.weight_by_examples
        )
