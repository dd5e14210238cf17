"""Supervised training: a strategy's run of back-propagation, through a network of any kind.

The criterion that ends it watches the mean loss, or the RMS error of all training examples, as De Filippo De Grazia,
Stoianov & Zorzi 2012 did.
"""

import math
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn

from anabranch.comm.base import Communicator
from anabranch.data import Examples
from anabranch.data.tensors import moved
from anabranch.models.parallel.network import SplitNetwork
from anabranch.objectives import Accumulated, Loss, Outputs, Precision, back_propagation
from anabranch.objectives.evaluation.measures import CHUNK, evaluation_batches, mean_loss, squared_output_error
from anabranch.objectives.outputs import LOSSES, weighted_loss
from anabranch.seeding import derive_seed
from anabranch.strategies import Journal, Shard, Staged, Stopping, Strategy, Task, as_it_is, carry_out
from anabranch.strategies.monitor import Watch
from anabranch.strategies.task import Measure

_STREAM = int.from_bytes(b"superv")
RMS_ERROR = "RMS error"


@dataclass(frozen=True)
class Supervision:
    """How a network is trained.

    Attributes:
        strategy: of the training.
        stopping: when it ends.
        outputs: what the network's outputs are.
        penalty: L2 penalty on the weights, as in `Penalised`.
        precision: of the arithmetic.
        seed: of the noise.
        by_error: whether `stopping` watches the RMS error of all examples; else the mean loss of the epoch.
        loss: in place of the outputs' cross-entropy.
        validation: examples whose loss `stopping` watches in place of that of training.
        keep_best: whether the weights of the epoch with the lowest of those losses remain.
        accumulate: minibatches of an update.
        watch: finds what is to be said of an epoch's loss.
        freezable: whether the network is the user's, so that a callback may freeze its layers.
        uneven_shards: whether the workers' examples may come from different distributions.
        max_batch: as `Examples.max_batch`, for the RMS error.
    """

    strategy: Strategy
    stopping: Stopping
    outputs: Outputs = "softmax"
    penalty: float = 0.0
    precision: Precision = "float32"
    seed: int = 0
    by_error: bool = False
    loss: Loss | None = None
    validation: Examples | None = None
    keep_best: bool = False
    accumulate: int = 1
    watch: Watch | None = None
    freezable: bool = False
    uneven_shards: bool = False
    max_batch: int | None = None

    def weighted(self) -> "Supervision":
        """For labels `with_weights`: the criterion watches the weighted loss."""
        return replace(self, loss=partial(weighted_loss, self.outputs), by_error=False, watch=None)


def supervise(
    network: nn.Module,
    shard: Shard,
    plan: Supervision,
    comm: Communicator,
    journal: Journal,
    name: str,
    staged: Staged = as_it_is,
    held_out: Measure | None = None,
) -> int | None:
    """Train `network` in place, in a task of this name. Every rank calls it with its own shard and an equal `network`.

    The epoch whose weights remain is returned, counted from 0; None where they are the last ones.

    What is trained is `staged` of the network's objective. Where `held_out` measures the error of examples that are not
    trained on, the criterion watches that.

    Raises:
        DivergedError: the loss or the weights are no longer finite.
        Interrupted: a signal came; a checkpoint was written.
    """
    objective = back_propagation(
        network,
        outputs=plan.outputs,
        penalty=plan.penalty,
        precision=plan.precision,
        loss=plan.loss,
        freezable=plan.freezable,
    )
    if plan.accumulate > 1:
        objective = Accumulated(objective, plan.accumulate)
    measure, quantity = (held_out, "validation error") if held_out else _watched(network, plan, shard)
    task = Task(
        staged(objective, name, comm),
        shard,
        plan.stopping,
        seed=supervised_seed(plan.seed, shard.rank),
        name=name,
        restored=journal.restored(name),
        monitor=journal,
        measure=measure,
        finish=math.sqrt if quantity == RMS_ERROR else float,
        quantity=quantity,
        keep_best=plan.keep_best,
        watch=plan.watch,
    )
    if plan.uneven_shards:
        task.pool_statistics()
    carry_out(plan.strategy, task, comm, journal)
    if not plan.keep_best:
        return None
    task.restore_best(comm)
    return task.best_epoch


def _watched(network: nn.Module, plan: Supervision, shard: Shard) -> tuple[Measure | None, str]:
    """The error by which `plan` ends the training, or chooses an epoch, and what it is called."""
    if plan.validation is not None:
        return partial(_validation_loss, network, plan, plan.validation, shard), "validation loss"
    if plan.by_error:
        return partial(_squared_error, network, plan, shard), RMS_ERROR
    return None, "loss"


def _validation_loss(network: nn.Module, plan: Supervision, examples: Examples, shard: Shard) -> tuple[float, int]:
    """This rank's part of it: each its share; the first all where workers differ in buffers, for its own remain."""
    whole = [cell.module for cell in network.plan.cells] if isinstance(network, SplitNetwork) else [network]
    count, alone = len(examples), any(next(module.buffers(), None) is not None for module in whole)
    rows = torch.arange(count) if alone else torch.arange(shard.rank, count, shard.size)
    if not len(rows) or (alone and shard.rank):
        return 0.0, 0
    own = LOSSES[plan.outputs] if plan.loss is None else plan.loss  # a module with a length may count as false
    device = next(network.parameters()).device
    batches = (moved(batch, device) for batch in evaluation_batches(examples, shard.dtype, rows))
    return mean_loss(network, own, batches) * len(rows), len(rows)


def supervised_seed(seed: int, rank: int) -> int:
    """The seed of a rank's noise in supervised training."""
    return derive_seed(seed, _STREAM, rank)


def _squared_error(network: nn.Module, plan: Supervision, shard: Shard) -> tuple[float, int]:
    return squared_output_error(network, shard.in_order(plan.max_batch or CHUNK), plan.outputs)
