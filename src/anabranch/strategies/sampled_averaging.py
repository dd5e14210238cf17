"""Model averaging: workers train on large random minibatches with a line search, then their models are averaged.

Alowaisheq & Dhami 2015, "Distributed neural networks: a parallel approach", Algorithm 1, inside one split:

    initialise the weights                          the model's; a broadcast
    for (number of iterations / 5):                 an epoch of the task is one such round
        randomly sample the minibatch               `sample` of the training set, without replacement
        train for 5 epochs                          `iterations` full steps, each with a line search
        allreduce; average the models               one allreduce

The paper's sequential program is this one with one worker. It says: "The different number of mappers yield the same
accuracy which is expected as the random sampling is fixed across experiments". If every worker drew the same
minibatches, all models were equal; this is `draws="same"`. With "own", each worker samples independently from all the
data, and with "shard" from its own shard.

Deviations: `directions` may be conjugate, which the paper does not specify (docs/papers/alowaisheq2015.md). The paper
samples "with replacement". Here this means that minibatches may overlap, not that a minibatch repeats examples.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE
from anabranch.errors import UsageError, flag
from anabranch.optim import Directions, minimize
from anabranch.optim.factories import OuterOptimizerFactory
from anabranch.strategies.registry.declaration import Exchange, declared, describe_rounds
from anabranch.strategies.runtime.shard import Draws
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.outer import (
    check_outer_optimizer,
    make_outer_optimizer,
    outer_optimizer_option,
    outer_step,
)
from anabranch.strategies.sync.sending import Averager, weight_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared(
    "sampled-averaging",
    "line searches on large random minibatches, followed by model averaging; each epoch is one round",
    plain=True,
    steps="otherwise",
    counted=False,
    prefetchable=False,
)
@dataclass(frozen=True)
class SampledAveraging:
    """Model averaging after line searches on large random minibatches (Alowaisheq & Dhami 2015)."""

    iterations: int = option(
        5, "line searches on one minibatch between synchronizations", flag="every", least=1, paper="epochs"
    )
    sample: float = option(
        0.9,
        "size of a worker's random minibatch, as a fraction of the data that it is drawn from",
        default_text="0.9, or chosen by --defaults",
        above=0,
        most=1,
        metavar="FRACTION",
    )
    draws: Draws = option(
        "own",
        "how minibatches are sampled (own: independently from all the data; same: identically on all workers; "
        "shard: from each worker's shard)",
    )
    directions: Directions = option(
        "gradient",
        "line search direction: the gradient, or conjugate gradients",
        default_text="gradient, or chosen by --defaults",
    )
    weight_by_examples: bool = weight_option()
    outer_optimizer: OuterOptimizerFactory | None = outer_optimizer_option("adding the mean update")  # noqa: RUF009

    def __post_init__(self) -> None:
        check_ranges(self)
        check_outer_optimizer(self)
        if self.weight_by_examples and self.draws != "shard":
            raise UsageError(
                f"{flag('weight_by_examples')} has no effect if the workers sample from all the data. Remove it, or "
                f"use {flag('draws', 'shard')}."
            )

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        exchange = describe_rounds(self.iterations, NONE, self.outer_optimizer)
        return replace(exchange, elementwise=False)  # a line search chooses one step size for all weights

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Run line searches on one random minibatch per epoch, then average the weights of all ranks."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        averager = Averager(task, comm, weight_by_examples=self.weight_by_examples)
        synchronize = partial(averager, w)
        if self.outer_optimizer:
            task.keep("common", common := w.clone(), copy_of=w, scope="replicated")
            outer = make_outer_optimizer(task, comm, self.outer_optimizer, common)
            synchronize = partial(outer_step, w, common, outer, averager)
        for _ in task.epochs(comm):
            batch = task.shard.draw(task.epoch, self.sample, self.draws)
            cost = partial(task.objective.gradient, batch)
            for loss in minimize(cost, w, self.iterations, self.directions):
                yield task.step(loss, batch)
            synchronize()
