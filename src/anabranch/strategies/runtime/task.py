"""The `Task` class, which gives a strategy its loss function, its batches and its stopping criterion.

A task is one phase of training.

Every decision that ranks must share (ending, saving a checkpoint, stopping on a signal) is made in one place.
Synchronous ranks make it together in `EpochLoop`. Asynchronous ranks (`passes`) delegate it to one rank: see
`parameter_server`.
"""

import itertools
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed, post_flags
from anabranch.errors import DivergedError, Interrupted, UsageError
from anabranch.objectives.base import Objective
from anabranch.objectives.wrapped import find_counted
from anabranch.optim import FlatOptimizer, Rule
from anabranch.optim.clipping import NormMode
from anabranch.optim.user import OptimizerBuilder
from anabranch.seeding import derive_seed, generator
from anabranch.strategies.runtime.edits import IN_ASYNCHRONOUS_RUN, CallbackEdits
from anabranch.strategies.runtime.evaluation_weights import EvaluationWeights
from anabranch.strategies.runtime.monitor import (
    EpochReport,
    Monitor,
    NullJournal,
    ProgressCheck,
    TaskState,
    Throughput,
)
from anabranch.strategies.runtime.roles import Role, TensorRoles
from anabranch.strategies.runtime.shard import Shard, StepMap
from anabranch.strategies.runtime.stopping import UNTIL_END, BySteps, EpochLog, ErrorMeasure, Stopping
from anabranch.strategies.runtime.stopping import Measure as Measure
from anabranch.strategies.runtime.task_state import (
    CheckpointState,
    Intervals,
    Scope,
    StreamPosition,
    Tally,
    norm_to_scalar,
)
from anabranch.types import Batch, Step
from anabranch.utils.copy_on_write import get_writable_address

if TYPE_CHECKING:
    from anabranch.strategies.runtime.epoch_loop import EpochLoop
    from anabranch.strategies.runtime.sites import Sites

_PERMUTATION_SEED = int.from_bytes(b"workers")


class Task:
    """Everything that a strategy needs on one rank to train a model: the loss, the batches and when to stop.

    A task covers one training phase, such as a DBN layer or fine-tuning, and holds its checkpoint state.

    Args:
        objective: The weights to train and their loss function.
        shard: This rank's training examples.
        stopping: Stopping criterion. It must be the same on every rank.
        seed: Seed of this rank's random number generators.
        name: Name of the task in messages, such as "layer 1 (784-500)".
        restored: Checkpoint state to resume from.
        monitor: Receiver of step and epoch events.
        measure: Function that computes the error for `stopping`. Default: the epoch's mean training loss.
        finish: Function that converts the mean of `measure` to the error, such as a square root for an RMS error.
        quantity: Name of the error in messages.
        keep_best: Whether to keep the weights of the epoch with the lowest error, for `restore_best`.
        watch: Function that returns a warning if the loss shows no progress.
        make_optimizer: Function that builds the optimizer of the objective's weights, in place of `Rule.build`.
        norm_mode: When that optimizer records the gradient norm for each `Step`.

    Attributes:
        errors: The error of each evaluation so far. There is one per epoch, unless `eval_every` is set.
        eval_every: Number of steps between evaluations, or None if there is one after each epoch.
        is_mid_epoch: Whether an evaluation between two batches of an epoch is in progress.
        sole_driver: The strategy that runs this task, if no user's loop or callback runs between its steps.
        sites: The other sites of the job, if this rank belongs to a site that may fail and join. The strategy's
            communicator then has only this worker.
    """

    sole_driver: object = None
    sites: "Sites | None" = None

    def __init__(
        self,
        objective: Objective,
        shard: Shard,
        stopping: Stopping,
        *,
        seed: int = 0,
        name: str = "training",
        restored: TaskState | None = None,
        monitor: Monitor | None = None,
        measure: Measure | None = None,
        finish: Callable[[float], float] = float,
        quantity: str = "loss",
        keep_best: bool = False,
        watch: ProgressCheck | None = None,
        make_optimizer: OptimizerBuilder | None = None,
        norm_mode: NormMode = "clipped",
    ) -> None:
        self._by_steps = None
        if isinstance(stopping, BySteps):
            step_map = StepMap.for_shard(shard)
            self._by_steps = stopping.with_epoch_length(step_map.epoch_steps, step_map.offset)
        self.objective = objective
        self.shard = shard
        self.name = name
        self.stopping: Stopping = self._by_steps or stopping
        self.eval_every = self._by_steps.eval_every if self._by_steps else None
        self.is_mid_epoch = False
        self._seed = seed
        self._monitor = monitor or NullJournal()
        # Polling and failover are optional: a monitor that only follows the protocol has neither.
        self._journal = monitor if isinstance(monitor, NullJournal) else NullJournal()
        self._error = ErrorMeasure(measure, finish, quantity)
        self._watch = watch
        self._make_optimizer = make_optimizer
        self._ignores_optimizer = make_optimizer is not None
        self._norm_mode = norm_mode
        self._step_norm = cast(Tensor | None, None)
        self._inner_optimizer: FlatOptimizer | None = None
        self._restored = restored or TaskState()
        self._log = EpochLog(list(self._restored.errors), self._restored.steps, self._restored.ended)
        self.errors = self._log.errors
        self._get_evaluation_weights: EvaluationWeights | None = None
        self._settle: Callable[[], None] = lambda: None
        self._pools = False
        self._figures: dict[str, float] = {}
        self._state = CheckpointState(objective, self._restored.tensors, keep_best=keep_best)
        self._stream = StreamPosition(shard, self._restored.tensors)
        self._edits = CallbackEdits(objective, self._state.optimizers)
        on_step: Callable[[Step], None] = self._monitor.on_step
        self._hooks = self._journal.list_leader_hooks()
        if "on_step" in (self._hooks or ()):
            on_step = self._edits.watch_steps(on_step, self._log, shard.size)
        self._tally = Tally(on_step)
        self._intervals = Intervals() if self.eval_every else None
        if self._intervals:
            self.keep("evaluation intervals", self._intervals.tensor)
        self._counted = find_counted(objective)
        self._step_labels = 0.0
        if self._counted:
            self.keep("loss by labels", self._tally.by_labels)
        self._journal.expect_steps(self._by_steps.steps if self._by_steps else None)

    @property
    def epoch(self) -> int:
        """Number of finished epochs, which is also the zero-based index of the current epoch."""
        return self._intervals.epochs if self._intervals else len(self.errors)

    @property
    def steps(self) -> int:
        """Number of updates so far, including those before a resume. Synchronous ranks have the same count."""
        return self._log.steps

    @property
    def registered(self) -> Mapping[str, Tensor]:
        """The tensors that the strategy has passed to `keep` and `keep_all`, by name."""
        return self._state.registered

    @property
    def optimizers(self) -> Sequence[FlatOptimizer]:
        """The optimizers whose state is saved, in the order of their numbers in a checkpoint."""
        return self._state.optimizers

    def keep(
        self,
        name: str,
        tensor: Tensor,
        *,
        copy_of: Tensor | None = None,
        scope: Scope = "per rank",
        role: Role | None = None,
    ) -> None:
        """Save `tensor` in every checkpoint. In a resumed run, fill it with the saved value immediately.

        If `tensor` holds the global version of the objective's weights, or of a slice of them, pass those as `copy_of`.
        It then follows the changes that a callback makes to the weights.

        `scope` is "replicated" if `tensor` is bitwise equal on all ranks in every checkpoint, "sharded" if each rank
        has another part of one tensor, and otherwise "per rank".

        `role` tells sites that fail and join what the tensor means. With `copy_of`, it is "global weights".
        """
        self._state.register(name, tensor, scope, role if copy_of is None else "global weights")
        if copy_of is not None:
            self._edits.register_copy(tensor, copy_of)

    def restored_tensors(self, prefix: str) -> dict[str, Tensor]:
        """Return the tensors from the loaded checkpoint whose names start with `prefix`, with the prefix removed."""
        return self._state.restored(prefix)

    def uses_correction(self, name: str) -> bool:
        """Return whether the bug fix called `name` is enabled, which it is unless the resumed checkpoint predates it.

        This keeps a resumed run on the algorithm with which it began.
        """
        return self._state.register_correction(name)

    def pool_statistics(self) -> None:
        """Combine the batch-norm statistics of all workers after each epoch.

        Use it when the first worker's statistics do not represent the others'.
        """
        self._pools = True

    def keep_all(
        self, prefix: str, tensors: Mapping[str, Tensor], *, scope: Scope = "per rank", role: Role | None = None
    ) -> None:
        """Add `tensors` to all future checkpoints, with their names prefixed by `prefix`.

        Unlike `keep`, this does not restore them.
        """
        for name, tensor in tensors.items():
            self._state.add(prefix + name, tensor, scope, role)

    def optimizer(self, rule: Rule, weights: Tensor, *, scope: Scope = "per rank") -> FlatOptimizer:
        """Build an optimizer for `weights` from the settings in `rule`.

        `weights` has shape [P]. `scope` is that of the optimizer's state, as for `keep`.

        The task advances its learning rate schedule every epoch, and saves its state in every checkpoint. If `fit` was
        given an optimizer or scheduler function, the optimizer of the objective's weights uses it.
        """
        if self._by_steps and rule.steps == UNTIL_END:
            rule = replace(rule, steps=self._by_steps.steps)
        is_full_model = len(weights) == len(self.objective.weights)
        layout = (self.objective.shapes(), self.objective.length) if is_full_model else (None, None)
        if (
            self._make_optimizer
            and is_full_model
            and get_writable_address(weights) == get_writable_address(self.objective.weights)
        ):
            self._ignores_optimizer = False
            optimizer = self._make_optimizer(rule, weights, *layout)
        else:
            optimizer = rule.build(weights, *layout)
        if self._inner_optimizer is None and weights is self.objective.weights:
            self._inner_optimizer, optimizer.norm_mode = optimizer, self._norm_mode
        return self.keep_optimizer(optimizer, scope=scope)

    def keep_optimizer(self, optimizer: FlatOptimizer, *, scope: Scope = "per rank") -> FlatOptimizer:
        """Save the state of `optimizer` in every checkpoint, restore it in a resumed run, and return `optimizer`.

        `scope` is that of its state, as for `keep`.
        """
        self._state.register_optimizer(optimizer, scope)
        return optimizer

    def evaluate_with(self, weights: EvaluationWeights) -> None:
        """Register a function `weights(comm)` that returns the weights to evaluate after each epoch.

        They are evaluated instead of this rank's weights.

        Use it if the workers' weights differ at the end of an epoch or, with `eval_every`, between two batches. The
        call takes no simulated time.
        """
        self._get_evaluation_weights = self.sites.get_common_weights if self.sites else weights

    def before_saving(self, settle: Callable[[], None]) -> None:
        """Register the callback `settle`, which finishes pending communication before each checkpoint."""
        self._settle = settle

    def random_permutation(self, n: int, number: int) -> list[int]:
        """Return a random permutation of `range(n)`, seeded by `number`. It is the same on every rank."""
        return torch.randperm(n, generator=generator(_PERMUTATION_SEED, self.shard.seed, number)).tolist()

    def skip(self) -> None:
        """Advance the step count without an update, for a step in which this rank does not train."""
        self._log.steps += 1
        self._edits.forget()
        if self.sites:
            self.sites.end_step(is_skipped=True)

    def epochs(self, comm: Communicator, *, stepwise: bool = False) -> Iterator[Iterator[Batch]]:
        """Yield an iterator over this rank's batches for each epoch, until all ranks agree to stop.

        With `stepwise`, the task can save and stop between any two batches. The strategy must then register all of its
        state with `keep`, and finish each batch before it takes the next.

        Raises:
            Interrupted: A rank received a stop signal. A checkpoint was written.
        """
        yield from self._epoch_loop.iter_epochs(comm, stepwise=stepwise)

    @cached_property
    def _epoch_loop(self) -> "EpochLoop":
        from anabranch.strategies.runtime.epoch_loop import EpochLoop  # A user's own loop needs none of it.
        from anabranch.strategies.runtime.task_parts import TaskParts

        task = weakref.proxy(self)  # A cycle would keep the optimizer's state in memory after the task has ended.
        parts = TaskParts(
            log=self._log,
            tally=self._tally,
            state=self._state,
            intervals=self._intervals,
            by_steps=self._by_steps,
            edits=self._edits,
            monitor=self._monitor,
            journal=self._journal,
            counts_labels=bool(self._counted),
            pools_statistics=lambda: task._pools,
            find_evaluation_weights=lambda: task._get_evaluation_weights,
            record_epoch=partial(Task._record_epoch, task),
            collect_state=partial(Task._collect_state, task),
            doing=partial(Task._doing, task),
            make_divergence_error=partial(Task._diverged, task),
            make_interruption=partial(Task._make_interruption, task),
        )
        return EpochLoop(task, parts, self._error, self._seed, self._restored.position)

    @property
    def total_steps(self) -> int:
        """Number of updates after which training ends at the latest, or 0 if a user's own loop does not say."""
        if self._by_steps:
            return self._by_steps.steps
        return StepMap.for_shard(self.shard).count_steps(self.stopping.limit)

    def admit_sites(self) -> None:
        """Let waiting sites join. Call it where no update is half applied, soon after each round."""
        if self.sites:
            # A newcomer would not learn what the evaluation after this step decides.
            may_stop = bool(self.sites.joint) and (self.is_done or self._epoch_loop.is_evaluation_due)
            self.sites.admit(is_last_step=self.steps == self.total_steps, may_stop=may_stop)

    def step(self, loss: float, batch: Batch) -> Step:
        """Record one update on `batch` with its mean `loss`, and return the `Step` for the strategy to yield.

        Raises:
            DivergedError: The loss is not finite.
        """
        self._step_norm = self._inner_optimizer.take_norm() if self._inner_optimizer else None
        share = None if self.sites else getattr(self.shard, "share", None)  # A user's own loop has no real shard.
        if share and share.is_spare:  # The worker has repeated another's example, which must count only once.
            return self.record_step(loss, 0)
        self._step_labels = self._counted.count(batch) if self._counted else 0.0
        return self.record_step(loss, len(batch))

    def record_step(self, loss: float, examples: int) -> Step:
        """Record one update from its mean loss and number of examples, and return the `Step` to yield.

        Losses on a device are read in bulk later, at the latest at the end of the epoch.
        """
        if self._ignores_optimizer:
            raise UsageError(
                "The strategy does not call task.optimizer(rule, task.objective.weights), so it would ignore the "
                "optimizer or scheduler function. Make it step that optimizer, or remove the function."
            )
        epoch = min(self.epoch, self.stopping.limit - 1)  # steps in flight at the end belong to the last epoch
        norm, self._step_norm = self._step_norm, None
        step = Step(self._log.steps, epoch, loss, examples, norm_to_scalar(norm))
        self._log.steps += 1
        self._edits.forget()
        if self.sites:
            self.sites.end_step()
        labels, self._step_labels = self._step_labels, 0.0
        self._tally.add(step, self._diverged, labels)
        return step

    @property
    def is_done(self) -> bool:
        """Whether training has finished, because the stopping criterion is met or a stop was requested."""
        return bool(self.errors) and (self._log.stop_requested or self._meets_criterion())

    @property
    def best_epoch(self) -> int:
        """Index of the first epoch with the lowest error, or of the first such evaluation with `eval_every`."""
        return self.errors.index(min(self.errors))

    def restore_best(self, comm: Communicator) -> None:
        """Load the weights and buffers that rank 0 evaluated at `best_epoch` on all ranks.

        This is a collective call.
        """
        if self._state.best:
            self._state.best.restore(get_untimed(comm))

    def unused(self, comm: Communicator) -> Sequence[int]:
        """Return the indices of the parameters that got no gradient on any rank in the last backward pass.

        Pass the result to `FlatOptimizer.step`. This is a collective call.
        """
        local = self.objective.unused()
        if local is None or comm.size == 1:
            return local or ()
        unused = torch.zeros(len(self.objective.shapes() or ()), dtype=torch.int32, device="cpu")
        unused[list(local)] = 1
        request = post_flags(get_untimed(comm), unused, "sum")
        if not local:  # The answer is known, so a long link costs no wait.
            return ()
        request.wait()
        return [index for index, ranks in enumerate(unused.tolist()) if ranks == comm.size]

    def mark_asynchronous(self) -> None:
        """Tell the stopping criterion that training is asynchronous, so several epochs may end at once.

        The stopping criterion then counts epochs that end at the same time as one.
        """
        self._log.asynchronous = True

    def passes(self) -> Iterator[Batch]:
        """Yield batches from repeated passes over this rank's shard, without end. Asynchronous workers use this."""
        for number in itertools.count(self.epoch):
            yield from self.iter_pass(number)

    def iter_pass(self, number: int) -> Iterator[Batch]:
        """Yield the batches of one pass over this rank's shard, shuffled with the pass index `number` as a seed."""
        self.objective.start_epoch(derive_seed(self._seed, number))
        yield from self.shard.batches(number)

    def advance(self, epoch: int) -> None:
        """Advance the learning rate schedules of all optimizers to the zero-based `epoch`.

        Steps that are still in flight after the last epoch use the learning rate of that epoch.
        """
        for optimizer in self._state.optimizers:
            optimizer.advance(min(epoch, self.stopping.limit - 1))

    def end_epoch(self, loss: float, examples: int) -> bool:
        """Record the end of an epoch without communicating with other ranks, and return whether training is finished.

        Asynchronous strategies call this on the rank that tracks epochs. `loss` is the mean over the epoch's
        `examples`, and serves as the error for the stopping criterion.

        Raises:
            DivergedError: The weights are not finite.
        """
        self.check_finite()
        with self._edits.forbidding(IN_ASYNCHRONOUS_RUN) if "on_epoch" in (self._hooks or ()) else nullcontext():
            quantity = "loss" if self._error.measure else self._error.quantity
            last = self._record_epoch(self.epoch, loss, loss, examples, quantity)
        if self._hooks and self.shard.size > 1 and not last:
            self._edits.check_structure()
        if self._edits.take_state_changes():
            raise UsageError(
                "A callback froze or unfroze parameters, which asynchronous strategies do not support. Use a "
                "synchronous strategy, or train in stages with one call for each stage."
            )
        return last

    def check_finite(self) -> None:
        """Check that the weights and all recorded losses are finite.

        Raises:
            DivergedError: A weight or a loss is infinite or NaN.
        """
        self._tally.read(self._diverged)
        if not self.objective.is_finite():
            raise self._diverged("The weights became infinite or NaN")

    def log_metrics(self, figures: dict[str, float]) -> None:
        """Attach the strategy's own metrics (`figures`, values by name) to the report of the current epoch."""
        self._figures = figures

    def stop_signal(self) -> int:
        """Return the number of the signal that asked this process to stop, or 0."""
        return self._monitor.stop_signal()

    def checkpoint_due(self) -> bool:
        """Return whether this rank requests a checkpoint."""
        return self._monitor.checkpoint_due()

    def save(self, comm: Communicator) -> None:
        """Write a checkpoint, together with all ranks of `comm`."""
        if self._journal.needs_state():
            state = self.state()
            with self._doing("saves"):
                self._monitor.save(state, comm)
        else:
            self._settle()

    def report_throughput(self, throughputs: Sequence[Throughput], staleness: float | None) -> None:
        """Report each worker's throughput in the current epoch, and the mean gradient staleness, to the monitor."""
        self._monitor.on_throughput(throughputs, staleness)

    def report_traffic(self, traffic: dict[str, Any]) -> None:
        """Report the push and fetch statistics of asynchronous training to the monitor."""
        self._monitor.on_traffic(traffic)

    def failover_state(self) -> dict[str, Any]:
        """Return the training progress that another rank needs to take over if this rank fails."""
        return self._log.state() | {"monitor": self._journal.failover_state()}

    def load_failover_state(self, state: dict[str, Any]) -> None:
        """Restore the training progress that another rank exported with `failover_state`."""
        self._log.load_state(state)
        if state["monitor"]:
            self._journal.load_failover_state(state["monitor"])

    def take_over(self) -> None:
        """Make this rank responsible for logging and displaying training progress."""
        self._journal.take_over()

    def interrupted(self, signal_number: int) -> Interrupted:
        """Return the exception to raise when a signal stops training.

        Write a checkpoint before raising it.
        """
        return self._make_interruption(signal_number, f"epoch {self.epoch}")

    def _make_interruption(self, signal_number: int, position: str) -> Interrupted:
        """Return the exception for a stop after `position`. A run that counts steps names its step instead."""
        if self._by_steps and self._by_steps.max_steps:
            position = f"step {self.steps:,} of {self._by_steps.max_steps:,}"
        return Interrupted(signal_number, f"Stopped by a signal in {self.name} after {position}.")

    def save_within_step(self, comm: Communicator, replaced: Mapping[str, Tensor]) -> None:
        """Write a checkpoint with some tensors `replaced`, without settling. A resumed task ends the step first."""
        self._epoch_loop.save_within_step(comm, replaced)

    def _doing(self, activity: str) -> AbstractContextManager[None]:
        return self.sites.membership.activity.doing(activity) if self.sites else nullcontext()

    def _meets_criterion(self) -> bool:
        if self._by_steps:
            return self._by_steps.done(self.errors) or self._by_steps.is_exhausted(self.epoch, self.steps)
        return self._log.meets(self.stopping)

    def _record_epoch(self, epoch: int, error: float, loss: float, examples: int, quantity: str) -> bool:
        self.errors.append(error)
        last = self._meets_criterion()
        rate = self._state.optimizers[0].learning_rate if self._state.optimizers else None
        remark = self._watch(epoch + 1, self._log.steps, loss, last=last) if self._watch else ""
        report = EpochReport(
            self.name,
            epoch,
            error,
            loss,
            examples,
            self._log.steps,
            rate,
            last,
            quantity,
            self._figures,
            remark,
            len(self.errors) if self.eval_every else None,
        )
        self._figures = {}
        self._log.stop_requested = bool(self._monitor.on_epoch(report))
        return last or self._log.stop_requested

    def settle(self) -> None:
        """Wait for the strategy's pending communication to finish. All ranks must call this."""
        self._settle()

    def state(self, *, settle: bool = True) -> TaskState:
        """Return the training state that this rank saves in a checkpoint.

        If `settle` is true, pending communication is finished first.
        """
        if settle:
            self._settle()
        return self._collect_state(0)

    def _collect_state(self, done: int) -> TaskState:
        tensors = self._state.collect() | self._stream.collect(self.shard, self.epoch, done)
        if self._by_steps and self.steps == self._by_steps.max_steps:  # A run that is extended continues the epoch.
            tensors |= self._state.collect_noise()
        scopes = self._state.get_scopes(tensors)
        return TaskState(tuple(self.errors), self._log.steps, tensors, self._log.stop_requested, scopes=scopes)

    def _diverged(self, problem: str) -> DivergedError:
        message = f"{problem} in {self.name}, epoch {self.epoch + 1}"
        if self._state.optimizers:
            rate = self._state.optimizers[0].learning_rate  # 0 at the end of a schedule in steps
            message += f", at learning rate {rate:g}" if rate else ""
            message += f". To fix this, {DivergedError.remedy}" + (f" (try {rate / 10:g})" if rate else "")
        else:
            message += f". To fix this, {DivergedError.remedy}, or check the data for extreme values"
        return DivergedError(f"{message}. Earlier checkpoints are kept.")


def get_roles(task: Task) -> TensorRoles:
    """Return the roles that the strategy has declared for the tensors that `task` saves."""
    return task._state.roles


def name_optimizer(task: Task, rule: Rule) -> str:
    """Return the name of the optimizer that `task` builds for `rule`, or "" if a user's function may replace that."""
    return "" if task._make_optimizer and rule.name == "sgd" else rule.name


def keep_last_edits(task: Task) -> None:
    """Restore the weights that a callback set after the last step, which a strategy's final round may have moved."""
    task._edits.apply()
