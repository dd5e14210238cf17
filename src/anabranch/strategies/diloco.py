"""DiLoCo: replicas take hundreds of local steps, and their mean update is the gradient of an outer optimizer.

Douillard et al. 2023, "DiLoCo: Distributed low-communication training of language models", Algorithm 1:

    for outer step t = 1 … T
        for worker i = 1 … k
            θ_i(t) ← θ(t-1)
            for inner step h = 1 … H
                x ~ D_i;  L ← f(x, θ_i(t))
                θ_i(t) ← InnerOpt(θ_i(t), ∇L)           `rule`; the paper's is AdamW (--optimizer adamw)
        Δ(t) ← 1/k Σ (θ(t-1) - θ_i(t))                  `sync/outer.py`
        θ(t) ← OuterOpt(θ(t-1), Δ(t))                   SGD with Nesterov's momentum

Each worker keeps the state of its InnerOpt across outer steps.

Deviations: the default inner optimizer is SGD (without momentum for `DiLoCo()`). A run that does not end on a multiple
of H takes one more outer step for the remaining inner steps.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.comm.base import Communicator
from anabranch.comm.compression import check_compression
from anabranch.errors import flag
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.optim.factories import OuterOptimizerFactory
from anabranch.strategies.registry.declaration import Exchange, declared, describe_rounds
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.outer import (
    OFFLOAD_HELP,
    check_outer_optimizer,
    make_outer_rule,
    momentum_option,
    outer_optimizer_option,
    rate_option,
    train_in_rounds,
)
from anabranch.strategies.sync.sending import compress_option, weight_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option
from anabranch.utils.notices import notice


@declared(
    "diloco",
    "infrequent averaging with an outer Nesterov optimizer; designed for --optimizer adamw",
    steps="in rounds",
    gain=7,  # 0.7 / (1 - 0.9)
    self_contained=True,
)
@dataclass(frozen=True)
class DiLoCo:
    """Local training with infrequent synchronization through an outer Nesterov optimizer (Douillard et al. 2023).

    Example:
        >>> import anabranch
        >>> strategy = anabranch.DiLoCo(anabranch.Rule("adamw", learning_rate=0.001), every=50)
        >>> strategy.outer_learning_rate, strategy.outer_momentum
        (0.7, 0.9)
        >>> result = anabranch.fit("mlp", "digits", strategy=strategy, workers=4)  # doctest: +SKIP
    """

    rule: Rule = option(DEFAULT_RULE, "inner optimizer of each worker", flag=None, paper="InnerOpt")
    every: int = option(500, "local steps between synchronizations", least=1, paper="H")
    outer_learning_rate: float = rate_option(0.7)
    outer_momentum: float = momentum_option(0.9)
    compress: str = compress_option()
    weight_by_examples: bool = weight_option()
    outer_optimizer: OuterOptimizerFactory | None = outer_optimizer_option()  # noqa: RUF009
    offload: bool = option(False, OFFLOAD_HELP, default_text="off")

    def __post_init__(self) -> None:
        check_ranges(self)
        check_compression(self.compress)
        check_outer_optimizer(self)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return describe_rounds(self.every, self.compress, self.outer_optimizer).with_elastic_sites()

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train on this rank's shard, and take an outer step with all ranks after each round."""
        outer = self.outer_optimizer or make_outer_rule(self)
        if self.offload and task.objective.weights.is_cpu and comm.rank == 0:
            notice(f"{flag('offload')} has no effect on diloco, because the model is not on a GPU.")
        options = {"weight_by_examples": self.weight_by_examples, "offload": self.offload}
        return train_in_rounds(task, comm, self.rule, outer, self.every, self.compress, **options)
