"""Synchronous data-parallel SGD: the gradients of all workers are averaged at every step.

This is the baseline of Dean et al. 2012 and Chilimbi et al. 2014. With n workers it equals serial SGD on a batch n
times as large (Goyal et al. 2017, equation 4).

Deviation: the mean is over workers, not over examples. The batches of one step differ in size by at most one example,
so example weights differ by at most one part in the batch size. A regularization penalty is divided by each worker's
own minibatch size, so it weighs n times as much as it would on the combined batch. With padded or masked labels,
the mean is over the labels of all workers, and a step without any label is skipped.

With `push="sufficient-factors"`, fully connected layers send their activations and output gradients, and every rank
multiplies them (Xie et al. 2014).

With `overlap`, the gradients of later layers are sent while those of earlier layers are computed (Li et al. 2020,
"PyTorch Distributed"). The result is bitwise identical. Unless it is set, `resolve_overlap` decides.

Otherwise, where it can, each rank averages and updates only a slice of the weights (`sharded_update.py`), which is
bitwise identical too.

Sites may fail and join, so they take these steps with `job/exact_steps.py` instead.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE, check_compression, make_codec
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, FlatOptimizer, Rule
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push, check_push
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.runtime.task_state import find_lockstep_scope
from anabranch.strategies.sync.overlap import resolve_overlap
from anabranch.strategies.sync.sending import PUSH_HELP, Averager, balance_option, compress_option
from anabranch.strategies.sync.sharded_update import ShardedUpdate, can_shard
from anabranch.types import Batch, Step
from anabranch.utils.fields import automatic_switch, option


@declared(
    "allreduce",
    "synchronous SGD that averages the gradients at every step, like PyTorch DDP",
    steps="together",
    self_contained=True,
)
@dataclass(frozen=True)
class Allreduce:
    """Synchronous data-parallel SGD that averages the gradients at every step, like PyTorch DDP.

    Example:
        >>> import anabranch
        >>> strategy = anabranch.Allreduce(anabranch.Rule("sgd", learning_rate=0.1), compress="bf16")
        >>> strategy.compress
        'bf16'
        >>> result = anabranch.fit("mlp", "digits", strategy=strategy, workers=4)  # doctest: +SKIP
    """

    rule: Rule = option(DEFAULT_RULE, "optimizer of all workers", flag=None)
    overlap: bool = automatic_switch(
        "send gradients during the backward pass, to hide part of the communication time",
        default=False,
        default_text="on for two nodes with one worker each",
    )
    compress: str = compress_option()
    balance: bool = balance_option()
    push: Push = option(GRADIENTS, PUSH_HELP)

    def __post_init__(self) -> None:
        (make_codec if self.overlap else check_compression)(self.compress)
        check_push(self.push, self.compress)
        if self.push != GRADIENTS and (self.balance or self.overlap):
            raise UsageError(
                f"{flag('push', self.push)} cannot be combined with {flag('balance')} or {flag('overlap')}. "
                "Remove one of them."
            )
        if self.balance and self.overlap:
            raise UsageError(
                f"{flag('balance')} cannot be combined with {flag('overlap')}, which sends a gradient before it can be "
                "weighted by the worker's batch size. Remove one of them."
            )

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        is_plain = self.push == GRADIENTS  # sufficient factors belong to whole matrices
        exchange = Exchange(
            content="gradients", by_allreduce=True, round_length=1, elementwise=is_plain, weight_steps=frozenset()
        )
        conflict = "balance" if self.balance else "" if is_plain else "push"
        return replace(exchange, sites="exact", site_conflict=conflict).with_codec(self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train synchronously: every rank takes the same step with the mean gradient."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        scope = find_lockstep_scope(task.objective)
        task.keep("weights", w, scope=scope)
        optimizer = task.optimizer(self.rule, w, scope=scope)
        from anabranch.strategies.sync.balance import LoadBalancer  # Other strategies need not load it.

        balancer = LoadBalancer.create(task, comm, is_requested=self.balance)
        can_overlap = not (self.balance or balancer) and self.push == GRADIENTS
        overlap = resolve_overlap(self.overlap, task.objective, comm, self.compress, possible=can_overlap)
        epochs = (balancer.batches(batches) if balancer else batches for batches in task.epochs(comm, stepwise=True))
        if not overlap and self.compress == NONE and self.push == GRADIENTS and can_shard(self, task, comm):
            yield from ShardedUpdate(task, comm, optimizer, balancer).train(epochs)
            return
        averager = Averager(task, comm, self.compress, overlap=overlap, balancer=balancer, push=self.push)
        for batches in epochs:
            yield from train_synchronous_epoch(task, averager, optimizer, batches)


def train_synchronous_epoch(
    task: Task, averager: Averager, optimizer: FlatOptimizer, batches: Iterator[Batch]
) -> Iterator[Step]:
    """Train for one epoch, averaging the gradients over all ranks at every step."""
    for batch in batches:
        averager.set_step_size(optimizer.step_scale)
        loss, g = averager.gradient(batch)
        if averager.has_labels:
            optimizer.step(g, task.unused(averager.comm))
        else:
            optimizer.advance_step()
        yield task.step(loss, batch)
