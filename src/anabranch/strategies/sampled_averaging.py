"""Model averaging: workers train on large random minibatches with a line search, then their models are averaged.

Alowaisheq & Dhami 2015, "Distributed neural networks: a parallel approach", Algorithm 1, inside one split:

    initialise the weights                          the model's; a broadcast
    for (number of iterations / 5):                 an epoch of the task is one such round
        randomly sample the minibatch               `sample` of the training part, without replacement
        train for 5 epochs                          `iterations` full steps, each as long as a line search finds
        allreduce; average the models               one allreduce

Their sequential program is this one with one worker. "The different number of mappers yield the same accuracy which is
expected as the random sampling is fixed across experiments": if that means that every worker drew the same minibatches,
all the models were equal, `draws = "same"`. With "own" every worker draws its own from all the data, and with "shard"
from its own part of them.

Deviations: `directions` may be conjugate, which the paper does not say; docs/alowaisheq2015.md tells why. It samples
"with replacement", which is read of minibatches, that may overlap, and not of the examples of one.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from anabranch.comm.base import Communicator
from anabranch.optim import Directions, minimise
from anabranch.strategies.declaration import declared
from anabranch.strategies.shard import Draws
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared(
    "sampled-averaging",
    "line searches on large random minibatches, then the models are averaged; an epoch is a round",
    plain=True,
    steps="otherwise",
    counted=False,
    foreseen=False,
)
@dataclass(frozen=True)
class SampledAveraging:
    """Average models that were trained by line search on random minibatches."""

    iterations: int = option(
        5, "line searches between two averages, all on one minibatch", flag="every", least=1, paper="epochs"
    )
    sample: float = option(
        0.9,
        "size of a worker's random minibatch, as a fraction of what it is drawn from",
        usual="0.9 of the data, or as --steps chooses",
        above=0,
        most=1,
        metavar="FRACTION",
    )
    draws: Draws = option(
        "own",
        "where minibatches come from (own: each worker draws from all the data; same: all draw the same; "
        "shard: each from its own part)",
    )
    directions: Directions = option(
        "gradient", "where line searches go (along the gradient, or conjugate)", usual="gradient, or as --steps chooses"
    )

    def __post_init__(self) -> None:
        check_ranges(self)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train models that are averaged after every few iterations."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        for _ in task.epochs(comm):
            batch = task.shard.draw(task.epoch, self.sample, self.draws)
            cost = partial(task.objective.gradient, batch)
            for loss in minimise(cost, w, self.iterations, self.directions):
                yield task.step(loss, batch)
            comm.allreduce(w, op="mean")
