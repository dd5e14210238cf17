"""Supervised training of any network by back-propagation, under a training strategy.

The stopping criterion monitors the mean training loss, the validation loss, or the RMS error over all training
examples, as in De Filippo De Grazia, Stoianov & Zorzi 2012.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import nn

from anabranch.comm.base import Communicator, get_untimed
from anabranch.data import Examples
from anabranch.data.tensors import batch_to_device
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.shard_layout import ShardedNetwork
from anabranch.objectives import Accumulated, Loss, Objective, Precision, back_propagation
from anabranch.objectives.evaluation.losses import MeanLoss, measure_loss
from anabranch.objectives.evaluation.measures import (
    EVAL_BATCH_SIZE,
    evaluation_batches,
    squared_output_error,
)
from anabranch.objectives.evaluation.shared import SharedEvaluation
from anabranch.objectives.feedforward import FusedBackPropagation
from anabranch.objectives.label_counts import LabelCounter
from anabranch.objectives.model_loss import ModelLoss
from anabranch.objectives.outputs import LOSSES, FusedUntilFrozen, OutputKind, weighted_loss
from anabranch.objectives.wrapped import Counted, Wrapped
from anabranch.optim.clipping import NormMode
from anabranch.optim.user import OptimizerBuilder, UserOptimizer
from anabranch.seeding import derive_seed
from anabranch.strategies import (
    Journal,
    NullJournal,
    ObjectiveWrapper,
    Shard,
    Stopping,
    Strategy,
    Task,
    identity_wrapper,
    run_task,
)
from anabranch.strategies.registry.declaration import exchange_of, rule_of
from anabranch.strategies.runtime.monitor import ProgressCheck, TaskState
from anabranch.strategies.runtime.task import Measure
from anabranch.strategies.runtime.task_state import CORRECTION
from anabranch.strategies.sync.sending import check_runs_on_parts
from anabranch.training.checkpoint.format import DATA_ORDER
from anabranch.training.data_order import follow_stages
from anabranch.training.inspection.part_comparison import PartFinding
from anabranch.training.journal import EvaluationStopped
from anabranch.training.muon import bind_muon
from anabranch.utils.status import logger

_SUPERVISED_SEED_TAG = int.from_bytes(b"superv")
RMS_ERROR = "RMS error"
_LABEL_COUNTS = "label counts"  # name of the correction in checkpoints


@dataclass(frozen=True)
class Supervision:
    """Settings for the supervised training of a network.

    Attributes:
        strategy: Training strategy.
        stopping: Stopping criterion.
        outputs: Type of the output layer, which determines the default loss.
        penalty: L2 penalty on the weights (see `Penalised`).
        precision: Floating-point precision of the computation.
        seed: Seed for random operations such as dropout.
        monitor_rms_error: Whether `stopping` monitors the RMS error over all examples instead of the epoch's mean loss.
        loss: Loss function to use instead of the default for `outputs`.
        validation: Validation set. If given, `stopping` monitors its loss instead of the training loss.
        keep_best: Whether to keep the weights of the epoch with the lowest monitored loss.
        accumulate: Number of minibatches accumulated per update.
        progress_check: Check that inspects each epoch's loss and can warn about it.
        freezable: Whether the network is user-defined, so that a callback may freeze its layers.
        uneven_shards: Whether the workers' examples may come from different distributions.
        max_batch: Maximum batch size for computing the RMS error (see `Examples.max_batch`).
        optimizer: The user's functions that create the optimizers and schedulers.
        counter: Rule that weights minibatches and workers by their labels, if those may be padded or masked.
        finding: How the parts of a minibatch add up, if the run may split its batches.
        norm_mode: When to record the gradient norm. Fused kernels record it only if clipping computes it.
    """

    strategy: Strategy
    stopping: Stopping
    outputs: OutputKind = "softmax"
    penalty: float = 0.0
    precision: Precision = "float32"
    seed: int = 0
    monitor_rms_error: bool = False
    loss: Loss | None = None
    validation: Examples | None = None
    keep_best: bool = False
    accumulate: int = 1
    progress_check: ProgressCheck | None = None
    freezable: bool = False
    uneven_shards: bool = False
    max_batch: int | None = None
    optimizer: UserOptimizer | None = None
    counter: LabelCounter | None = None
    norm_mode: NormMode = "clipped"
    finding: PartFinding = field(default_factory=PartFinding)

    def with_weighted_loss(self) -> "Supervision":
        """Return a copy of these settings that uses the sample-weighted loss for both training and monitoring."""
        return replace(self, loss=partial(weighted_loss, self.outputs), monitor_rms_error=False, progress_check=None)


def supervise(
    network: nn.Module,
    shard: Shard,
    plan: Supervision,
    comm: Communicator,
    journal: Journal,
    name: str,
    wrap_objective: ObjectiveWrapper = identity_wrapper,
    held_out: Measure | None = None,
    run: Callable[[Callable[[TaskState | None], Task]], Task] | None = None,
) -> int | None:
    """Train `network` in place on labeled data. `name` identifies this training in logs and checkpoints.

    Every rank calls this function with its own shard and an identical `network`. `wrap_objective` is applied to the
    network's objective before training. If `held_out` is given, the stopping criterion monitors the validation error
    that it computes. `run` replaces the usual run of the strategy. It gets a function that creates the task from a
    saved state, and returns the task that has finished.

    Returns:
        The index (from 0) of the epoch whose weights were restored, or None if the final weights were kept.
    """
    restored = journal.restored(name)
    if plan.counter and restored and not _began_with_label_counts(restored, comm):
        plan = replace(plan, counter=None)
    objective = back_propagation(
        network,
        outputs=plan.outputs,
        penalty=plan.penalty,
        precision=plan.precision,
        loss=plan.loss,
        freezable=plan.freezable,
        counter=plan.counter,
    )
    if plan.accumulate > 1 and (share := shard.share):  # A share rarely falls into equal minibatches.
        objective = Accumulated(objective, share.count_microbatches, plan.counter, lambda: share.counts_examples)
    elif plan.accumulate > 1:
        objective = Accumulated(objective, plan.accumulate, plan.counter)
    if plan.counter:
        objective = Counted(objective, plan.counter)
    watcher = journal if isinstance(journal, NullJournal) else NullJournal()
    measure, quantity = (
        (held_out, "validation error") if held_out else _choose_monitored_metric(network, plan, shard, watcher)
    )
    wrapped = wrap_objective(objective, name, comm)

    def make_task(state: TaskState | None) -> Task:
        task = Task(
            wrapped,
            follow_stages(shard, state),
            plan.stopping,
            seed=supervised_seed(plan.seed, shard.rank),
            name=name,
            restored=state,
            monitor=journal,
            measure=measure,
            finish=math.sqrt if quantity == RMS_ERROR else float,
            quantity=quantity,
            keep_best=plan.keep_best,
            watch=plan.progress_check,
            make_optimizer=_bind_optimizer(plan, network),
            norm_mode="clipped" if _is_fused(objective) else plan.norm_mode,
        )
        if state and DATA_ORDER in state.tensors:
            task.keep(DATA_ORDER, state.tensors[DATA_ORDER].clone(), scope="replicated")
        if plan.counter:
            task.uses_correction(_LABEL_COUNTS)
        if plan.uneven_shards:
            task.pool_statistics()
        return task

    check_runs_on_parts(exchange_of(plan.strategy), comm)
    if run:
        task = run(make_task)
    else:
        run_task(plan.strategy, task := make_task(restored), comm, journal)
    if not plan.keep_best:
        return None
    task.restore_best(comm)
    return task.best_epoch


def _bind_optimizer(plan: Supervision, network: nn.Module) -> OptimizerBuilder | None:
    """Return the function that builds the optimizer, if the strategy's rule alone cannot."""
    if (rule := rule_of(plan.strategy)) and rule.name == "muon":
        return bind_muon(network, plan.optimizer.scheduler if plan.optimizer else None)
    return plan.optimizer.bind(network) if plan.optimizer else None


def _measure_together(network: ShardedNetwork, shared: SharedEvaluation, measure: Measure) -> tuple[float, float]:
    """Return what `measure` gives on the worker's first process, which the others help."""
    sums = torch.tensor([0, -math.inf], dtype=torch.float64, device="cpu")  # the sums of a measurement that was stopped
    try:
        with shared.led_by_first():
            if network.comm.rank == 0:
                sums = sums.new_tensor(measure())
    except EvaluationStopped:
        pass
    network.comm.broadcast(sums, root=0)
    return float(sums[0]), float(sums[1])


def _is_fused(objective: Objective) -> bool:
    is_fused = isinstance(objective, FusedBackPropagation | FusedUntilFrozen)
    return is_fused or (isinstance(objective, Wrapped) and _is_fused(objective.inner))


def _began_with_label_counts(restored: TaskState, comm: Communicator) -> bool:
    """Return whether a resumed run has weighted by labels so far. Collective, because not every rank saves state."""
    marked = torch.tensor([int(CORRECTION + _LABEL_COUNTS in restored.tensors)], device="cpu")
    get_untimed(comm).allreduce(marked, "max")
    if not marked and comm.rank == 0:
        logger.info("This run began with equal weights for minibatches, whatever their labels, and keeps them.")
    return bool(marked)


def _choose_monitored_metric(
    network: nn.Module, plan: Supervision, shard: Shard, journal: NullJournal
) -> tuple[Measure | None, str]:
    """Return the function that computes the metric for early stopping (None for the training loss), and its name."""
    if plan.validation is not None:
        return partial(_validation_loss, network, plan, plan.validation, shard, journal), "validation loss"
    if plan.monitor_rms_error and not isinstance(plan.loss, ModelLoss):
        return partial(_squared_error, network, plan, shard, journal), RMS_ERROR
    return None, "loss"


def _validation_loss(
    network: nn.Module, plan: Supervision, examples: Examples, shard: Shard, journal: NullJournal
) -> tuple[float, float]:
    """Return the summed loss and the number of examples or tokens in this rank's share of the validation set.

    If the network has buffers, the first worker evaluates all examples. Buffers differ between workers, and the final
    model keeps the first worker's.
    """
    modules = [cell.module for cell in network.plan.layers] if isinstance(network, SplitNetwork) else [network]
    count, has_buffers = len(examples), any(next(module.buffers(), None) is not None for module in modules)
    rows = torch.arange(count) if has_buffers else torch.arange(shard.rank, count, shard.size)
    if not len(rows) or (has_buffers and shard.rank):
        return 0.0, 0
    loss_fn = LOSSES[plan.outputs] if plan.loss is None else plan.loss  # not `or`: a module with `__len__` can be falsy
    read = partial(evaluation_batches, examples, shard.dtype, rows)
    if isinstance(network, ShardedNetwork):
        shared = SharedEvaluation(network, {"": read}, loss_fn, plan.counter)
        return _measure_together(network, shared, lambda: _to_sums(shared.measure_loss("", journal.iter_until_stopped)))
    device = next(network.parameters()).device
    batches = (batch_to_device(batch, device) for batch in read())
    return _to_sums(measure_loss(network, loss_fn, journal.iter_until_stopped(batches), counter=plan.counter))


def _to_sums(result: MeanLoss) -> tuple[float, float]:
    return (result.value * result.count if result.count else 0.0), result.count


def supervised_seed(seed: int, rank: int) -> int:
    """Return the RNG seed that `rank` uses in supervised training."""
    return derive_seed(seed, _SUPERVISED_SEED_TAG, rank)


def _squared_error(network: nn.Module, plan: Supervision, shard: Shard, journal: NullJournal) -> tuple[float, float]:
    read = partial(shard.in_order, plan.max_batch or EVAL_BATCH_SIZE)
    if not isinstance(network, ShardedNetwork):
        return squared_output_error(network, journal.iter_until_stopped(read()), plan.outputs)
    shared = SharedEvaluation(network, {"": read}, LOSSES[plan.outputs], None)
    batches = shared.iter_computed("", None, journal.iter_until_stopped)
    return _measure_together(network, shared, partial(squared_output_error, network, batches, plan.outputs))
