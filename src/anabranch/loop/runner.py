"""Execution of a distributed strategy from hooks on the user's `optimizer.step()`.

A strategy is itself a training loop, the same code that `fit` runs. Here it runs in a greenlet, which pauses whenever
the strategy needs a batch or would update the weights. Hooks before and after the optimizer's step resume it.

The exact steps of a site need no strategy. The hooks call `site/exact.py` for those, and a greenlet starts only if the
job changes to local steps.

Beside this file, `ranks/status.py` checks that the ranks are at the same step, `synchronized.py` swaps the weights for
`Spread.synchronized`, and `saving/runner_state.py` collects the state for checkpoints.
"""

import copy
import enum
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, cast

from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.comm.base import Communicator, has_long_link
from anabranch.comm.staging import wrap_for_device
from anabranch.errors import UsageError
from anabranch.loop.adapters import (
    CheckedCommunicator,
    UserLoop,
    UserLoopTask,
    find_sparse_parameters,
    make_resumable,
)
from anabranch.loop.early_step import EarlyStep, MeanState
from anabranch.loop.ranks.connection import Replicas
from anabranch.loop.ranks.status import GroupStatus, StatusExchange, is_check_step
from anabranch.loop.saving.runner_state import EDITS, RECIPE, collect_state, convert_state
from anabranch.loop.scaler import ScalerStep, is_fused, watching_scaler
from anabranch.loop.setup import (
    Setup,
    check_parameters,
    flatten_parameters,
    is_stateless,
    take_over_overlap,
)
from anabranch.loop.synchronized import SynchronizedWeights
from anabranch.loop.weight_edits import WeightEditDetector
from anabranch.loop.wrappers import check_same_weights, has_newly_loaded_state
from anabranch.strategies import Strategy, TaskState
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import AUTO, capabilities_of
from anabranch.strategies.runtime.task import get_roles
from anabranch.strategies.sync.sending import check_runs_on_parts
from anabranch.utils.framework_compat import is_creating_state, report_overflow
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import to_local

_UNEQUAL_LOADS = (
    "Only some ranks have loaded weights into the module, or they have loaded different weights. Load the same weights "
    "on every rank, or load them before calling spread, which broadcasts rank 0's weights."
)


class StepKind(enum.Enum):
    """A prediction of whether the strategy will communicate the model's weights in an optimizer step."""

    LOCAL = enum.auto()  # It neither reads nor writes them.
    EXCHANGE = enum.auto()  # It sends or receives them.
    UNKNOWN = enum.auto()


class Runner:
    """A driver that runs one step of the distributed `strategy` on `parameters` whenever the user's optimizer steps.

    `setup` holds the arguments of `spread`, and `number` is the optimizer's index in `setup.optimizers`. `covered`
    lists all of the optimizer's synchronized parameters, including any that another `Runner` drives. In fault-tolerant
    training, one `Runner` serves all optimizers, and `OpenStep` says when a step ends. Construction is collective.

    Attributes:
        flat: The parameters as one flat tensor.
        task: The adapter through which the strategy sees the user's loop. It is replaced when the strategy restarts.
        built_in: Whether the strategy is one of Anabranch's own.
        edits: The detector of weights that the user's code loads.
        synchronized: The switch between this rank's weights and the synchronized ones.
        stepper: What takes the exact steps of a site.
        has_ended: Whether the strategy's last round is over. Further steps then change nothing.
        idle_steps: The steps of the loop in which only the optimizers of other runners have stepped.
    """

    def __init__(
        self,
        setup: Setup,
        number: int,
        parameters: Mapping[str, nn.Parameter],
        strategy: Strategy,
        *,
        covered: Sequence[nn.Parameter] = (),
    ) -> None:
        self._setup = setup
        self._named_parameters = parameters
        self._optimizers = setup.optimizers if setup.elastic_group else [setup.optimizers[number]]
        self._capabilities = capabilities_of(strategy)
        self.built_in = bool(catalogue.name_of(strategy))
        exchange = self._capabilities.exchange

        comm = wrap_for_device(setup.comm, next(iter(parameters.values())).device)
        self.flat, strategy = flatten_parameters(setup, list(parameters.values()), strategy)
        if setup.shard_group:
            is_alone = comm.size == 1 and not setup.elastic_group
            comm = setup.shard_group.wrap(comm, parameters, exchange.codec, is_alone=is_alone)
            check_runs_on_parts(exchange, comm)
        self._replicas = Replicas(comm, setup.shard_group)
        self._known_ids = {id(p) for p in (*self.flat.parameters, *covered)}
        optimized = {id(p) for each in self._optimizers for group in each.param_groups for p in group["params"]}
        # These strategies ask for the weights that they need, so the steps themselves copy none.
        asks_for_weights = setup.elastic_group and catalogue.name_of(strategy) in (AUTO, "allreduce")
        self._copies_on_demand = bool(asks_for_weights and self.flat.has_copies)
        self.edits = WeightEditDetector(self.flat, optimized, may_lag=self.flat.is_separate or self._copies_on_demand)
        self.synchronized = SynchronizedWeights(self.flat, self._replicas)

        # FedProx asks for a gradient only to add its own term, and must not communicate for that.
        before_gradient = None if exchange.local_gradients else self._sync_before_gradient
        sparse = find_sparse_parameters(setup.module, self.flat.parameters)
        # A subclass may read a gradient after the step, and FSDP allocates the gradients itself.
        in_place = self.built_in and self._capabilities.averages_gradients and not self.flat.is_separate
        self._loop = UserLoop(self.flat, self._optimizers[0], sparse, before_gradient, in_place=in_place)
        self._early, self._strategy = take_over_overlap(setup, self.flat, comm, strategy)
        self._status = StatusExchange(setup, number, self.flat, self._replicas, self._loop, self._early)

        self.stepper = None
        if sites := setup.elastic_group:
            from anabranch.loop.site.exact import LoopStepper  # It loads the package `sites`.

            sites.state.flat = self.flat
            self.stepper = LoopStepper(sites, self._loop, setup.module, self.flat, self._optimizers, setup.averages)

        self.idle_steps = 0
        self.has_ended = False
        self._is_waiting = False  # whether a hook runs within a wait for the other sites
        self._has_ignored_step = False
        self._evaluations = 0  # of the loop's closures
        self._hooks = ExitStack()
        self._early_step = EarlyStep(self.flat.parameters, self._hooks)
        self._is_updating = False  # whether an optimizer may have changed its state in a step that has not ended
        self._is_running = False  # whether the strategy runs, or an error has ended it

        # These describe the current step.
        self._step_kind = StepKind.UNKNOWN
        self._lockstep = False  # whether all ranks apply the same update
        self._prepared = False  # whether the step has begun before the optimizer's own hook
        self._scaler_prepared = False  # whether it has begun before the scaler's step
        self._local_steps: Callable[[], None] | None = None  # what a site of auto has yet to start
        self._start(TaskState(), has_equal_weights=True)

    @contextmanager
    def hooked(self) -> Iterator[None]:
        """Install the hooks on the optimizer's steps for the duration of the context."""
        with self._hooks as stack:
            stack.callback(self._drop_greenlet)
            for optimizer in self._optimizers:
                stack.enter_context(optimizer.register_step_pre_hook(self._on_step))
                stack.enter_context(optimizer.register_step_post_hook(self._on_step_end))
                stack.enter_context(watching_scaler(optimizer, self._on_scaler_step))
            if self._loop.in_place:
                stack.enter_context(self._loop.gradients.capturing())
            if self._early:
                stack.enter_context(self._early.hooked())
            if self.stepper:
                stack.enter_context(self.stepper.hooked(lambda: self._setup.open_step.has_begun))
            yield

    # The calls of `Spread`.

    @property
    def steps(self) -> int:
        """The steps of the loop, as this runner counts them."""
        return self.task.steps + self.idle_steps

    @property
    def is_whole(self) -> bool:
        """Whether the weights, the optimizers and the strategy's state all belong to one step."""
        is_in_step = self._loop.updating and not self.is_exact  # A site can save the state before its round.
        return not (is_in_step or self._is_updating or (self._is_running and not self._is_waiting))

    @property
    def owes_update(self) -> bool:
        """Whether the loop has skipped an update that other sites have taken."""
        return self._early_step.state is MeanState.OWED

    @property
    def is_exact(self) -> bool:
        """Whether this is a site whose next step is a round of gradients."""
        return bool(self._setup.elastic_group and self._setup.elastic_group.is_exact)

    def end_steps(self, count: int) -> None:
        """End that many steps of a site, in which some of its optimizers were idle. Collective."""
        for _ in range(count):
            if self.has_ended:
                return
            with self._setup.guard():
                if not self._loop.updating:
                    self._begin_step()
                self._end_step()
                self._setup.events.after_step()

    def end_skipped_update(self) -> None:
        """End a step whose gradients the loop has averaged, and that it has then left without an update. Collective.

        If other sites have taken that update, the step stays open, and the loop's next one gets the same mean.
        """
        step = self._early_step
        self._prepared = False
        self._scaler_prepared = False
        if not (step.is_open and self._loop.updating):
            step.withdraw()
            return
        sites = self._setup.elastic_group
        with self._setup.guard():
            if self.stepper and self.stepper.void:  # The sites have other gradients, so their loops may differ.
                self._count_step(None)
                return
            if sites and self.stepper:
                self.stepper.restore_settings()
                if step.may_repeat and (
                    step.repeats or not sites.membership.board.is_unanimous("skip", self.task.steps)
                ):
                    step.postpone()
                    return
            if self._setup.site_loop:
                self._setup.site_loop.data.skipped_updates += 1
            self._count_step(None)

    def skip_step(self) -> None:
        """Let a site's next step pass without training, with any round that is due in it. Collective."""
        assert self._setup.elastic_group is not None
        self._setup.elastic_group.steps.skip(self.task.steps)
        self.flat.pull(freeze=False)
        self._switch()
        self.flat.push()
        self.edits.restore(None)

    def finish(self) -> bool:
        """Run the strategy's final synchronization. Collective.

        Return whether any rank has just replaced its weights by calling the module's `load_state_dict`.
        """
        self._is_running = True
        self.flat.pull(freeze=False)  # a GAN may end with one network frozen, whose last round still counts
        self._inspect(self.edits, any_size=True)
        if self._setup.elastic_group:
            self._reject_loaded_weights()
            self.edits.clear()
        self._loop.finishing = True
        self._step_kind = StepKind.UNKNOWN
        self._status.reset()
        announced = self._sync_status().announced
        self._resume_after_update()
        if self._setup.elastic_group:
            self._setup.elastic_group.close()
        has_newly_loaded_state(self._optimizers[0])  # a later `spread` that continues with this state resumes nothing
        self.has_ended = True
        self.edits.restore(None)
        return announced

    def end_at(self, steps: int) -> None:
        """Count that many `steps` as a finished training, without any communication."""
        self.task: UserLoopTask = UserLoopTask(self._loop, None, None, TaskState((), steps))
        self.idle_steps = 0
        self.has_ended = True

    def call_sites(self, call: Callable[[], object]) -> None:
        """Make a `call` that waits for other sites. If they send their state, restart the strategy from it.

        If the job has changed to local steps within the call, start those.
        """
        assert self._setup.elastic_group is not None
        if restored := self._setup.elastic_group.catch_new_state(call):
            self._restart(restored)
            restored.tensors.clear()
            self.edits.restore(None)
        elif self._local_steps and not self.is_exact:
            self._resume = make_resumable(self._local_steps)
            self._local_steps = None
            self._switch()

    def use_synchronized_weights(self) -> None:
        """Temporarily give the module the weights that all ranks would share if training ended now. Collective.

        `self.synchronized.swap_out` restores this rank's own weights.
        """
        self.flat.pull(freeze=False)
        edits = copy.copy(self.edits)  # the loop may still undo its edits
        self._inspect(edits)
        self._status.reset()
        self.synchronized.swap_in(self.task, self._status.sync(edits, self.task.steps))

    def average_gradients(self, scaler: Any) -> None:
        """Under "allreduce", average the gradients now instead of in the optimizer's next step. Collective.

        `scaler` is the user's `GradScaler`, or None.
        """
        averages = self._capabilities.averages_gradients or self.is_exact
        if self._early_step.state in (MeanState.EXTENDED, MeanState.OUTDATED):
            self.end_skipped_update()
        if not averages or self.has_begun or self._scaler_prepared or self.has_ended:
            return
        if scaler is not None and scaler.is_enabled():
            optimizer = self._optimizers[0]
            self._on_scaler_step(ScalerStep(scaler, optimizer, fused=is_fused(optimizer)))
            self._scaler_prepared = True
        else:
            with self._setup.guard(is_whole=True):
                self._begin_step()
            self._prepared = True
        self._early_step.begin()

    @property
    def awaits_mean(self) -> bool:
        """Whether the next step will replace the gradients by a mean that the loop has yet to get."""
        averages = self._capabilities.averages_gradients or self.is_exact
        return averages and not (self.has_begun or self.has_ended)

    @property
    def has_begun(self) -> bool:
        """Whether the strategy has prepared the gradients for the optimizer's next step."""
        return self._loop.updating and not self.owes_update

    def _end_outdated_step(self) -> None:
        if self._early_step.state is MeanState.OUTDATED:
            self.end_skipped_update()

    def state(self, views: ExitStack | None = None) -> dict[str, Tensor]:
        """Return a CPU copy of this rank's weights and strategy state for a checkpoint, without communicating.

        With `views`, the tensors are not copied, and are valid only until that closes.
        """
        with ExitStack() as own:
            stack = views or own
            edits = self.edits
            replaced = dict[str, Tensor]()
            if self._setup.elastic_group and (self._is_waiting or (self.is_exact and self._loop.updating)):
                self.flat.refresh()
                replaced = stack.enter_context(self._setup.elastic_group.pausing())
            else:
                self.flat.pull(freeze=False)
                edits = copy.copy(edits)  # the loop may still undo its edits
                stack.enter_context(self.synchronized.swapped_out(edits))
                self._inspect(edits)
            return collect_state(self.task, edits, built_in=self.built_in, copies=views is None) | replaced

    def check_all_loading(self) -> None:
        """Raise an error on all ranks unless all of them are about to load a checkpoint. Collective."""
        self._status.reset()
        self._status.sync(self.edits, self.task.steps, loading=True)
        self._status.reset()

    def load(self, state: Mapping[str, Tensor]) -> None:
        """Restart the strategy from a checkpoint that the method `state` returned. Collective."""
        self.flat.pull()
        if self._setup.elastic_group:
            self._setup.elastic_group.catch_new_state(self.task.settle)
        else:
            self.task.settle()
        self._status.reset()
        restored = convert_state(state, self.task)
        self._restart(restored)
        if self.built_in:  # it has restored everything, and the task would keep the checkpoint in memory
            restored.tensors.clear()
        self.edits.restore(state.get(EDITS))
        self._status.shared_frozen.clear()

    # The greenlet.

    def _restart(self, state: TaskState) -> None:
        self.task.close()
        self._start(state)

    def _start(self, state: TaskState, *, has_equal_weights: bool = False) -> None:
        """Start the strategy's training loop or a site's exact steps from `state`, and run until a batch is needed.

        `has_equal_weights` says that all ranks already have the same weights, so the initial broadcast can be skipped.
        """
        self.flat.is_outdated = False
        events = self._setup.events
        split = self._setup.split
        share = split and split.share
        task = UserLoopTask(
            self._loop, self._setup.steps_per_epoch, self._setup.examples, state, lambda: events.total_steps, share
        )
        if split:
            task.keep(RECIPE, split.state, scope="replicated")
        self.task = task
        exchanges = ["allgather"]
        if self.built_in:  # It sends messages on all ranks in the same step. Other strategies need not.
            exchanges += ["isend", "irecv", "start_exchange"]
        if self.flat.parameters[0].device.type == getattr(self._replicas.comm, "reduces_on", None):  # NCCL
            exchanges.append("start_allreduce")
        comm = CheckedCommunicator(self._replicas.comm, exchanges, self._sync_status)
        comm.equal = self.flat.weights if has_equal_weights and self.built_in else None
        if early := self._early:

            def average(gradient: Tensor) -> None:
                early.average(gradient)
                comm.equal = gradient

            self._loop.average = average

        def run() -> None:
            for _ in self._strategy.run(task, cast(Communicator, comm)):
                pass

        if sites := self._setup.elastic_group:
            from anabranch.job.embedding_rows import find_embeddings
            from anabranch.sites import Hooks  # A loop without sites loads none of that package.

            hooks = Hooks(
                save=lambda: self._call_within_wait(events.save) if sites.has_news else None,
                check_stop=lambda: self._call_within_wait(events.check_stop),
                should_stop=lambda: events.should_stop(),
                rescue=lambda: self._call_within_wait(events.rescue) if sites.has_news else None,
                is_urgent=lambda: events.is_urgent(),
            )
            shapes = [p.shape for p in self.flat.parameters]
            embeddings = find_embeddings(self._setup.module, self.flat.parameters)
            sites.attach(task, get_roles(task), shapes, hooks, embeddings=embeddings)
        if self.stepper:
            self.stepper.begin_task(task, cast(Communicator, comm), self._strategy)
        if self.stepper and (steps := self.stepper.steps):

            def take_local_steps() -> None:
                assert steps.local is not None
                for batches in task.epochs(cast(Communicator, comm)):
                    for _ in steps.local.epoch(batches):
                        pass
                steps.local.end()

            self._drop_greenlet()
            self._local_steps = take_local_steps
            self._switch(self.stepper.enter)
        else:
            self._resume = make_resumable(run)
            self._switch()
        self.flat.push()

    def _drop_greenlet(self) -> None:
        """End the strategy if an error in the user's loop has left it paused.

        It refers to this object. Python 3.15 collects such a cycle, but prints an error for each generator in it.
        """
        self._resume = lambda: None
        self._local_steps = None

    def _switch(self, call: Callable[[], None] | None = None) -> None:
        """Make a `call` of exact steps, or else resume the strategy until it next waits for the user's training loop.

        If this process has meanwhile rejoined a fault-tolerant job and received the job's training state, restart the
        strategy from that state.
        """
        was_running = self._is_running
        self._is_running = True
        if self._setup.elastic_group:
            self.call_sites(call or self._resume)
        else:
            self._resume()
        self._is_running = was_running

    def _call_within_wait(self, hook: Callable[[], None]) -> None:
        self._is_waiting = True
        try:
            hook()
        finally:
            self._is_waiting = False

    # The hooks.

    def _on_scaler_step(self, step: ScalerStep) -> None:
        self._end_outdated_step()
        prepared = self._scaler_prepared
        self._scaler_prepared = False
        self.end_steps(self._setup.open_step.end_before(step.optimizer))
        if prepared or self.has_ended:
            return
        with self._setup.guard():
            if self._early:
                self._early.scaler = step.scaler
            if self._setup.split:
                self._setup.split.weights.scaler = step.scaler
            overflow = step.unscale()
            is_exact = self.is_exact
            if self.stepper and is_exact:  # One round has the gradients of all optimizers.
                self.stepper.scaler = step.scaler
                for optimizer in () if self.has_begun else self._optimizers:
                    overflow |= ScalerStep(step.scaler, optimizer, fused=is_fused(optimizer)).unscale()
            if not (self._setup.elastic_group and self._setup.open_step.has_begun):
                self._begin_step(overflow=overflow)
                overflow = self._loop.overflow
            elif is_exact:
                overflow = self._loop.overflow
            if overflow or is_exact:
                report_overflow(step.scaler, step.optimizer, overflow=overflow)
            self._prepared = step.fused or not overflow
            if not self._prepared:  # the scaler will not call the optimizer, but the round must count this step
                self._count_step(step.optimizer)

    def _on_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self._end_outdated_step()
        prepared = self._prepared
        self._prepared = False
        self.end_steps(self._setup.open_step.end_before(optimizer))
        if prepared or self.has_begun:  # a subclass's step may call super().step(), which runs the hooks again
            with self._setup.guard(is_whole=True):
                self._begin_update(optimizer)
            return None
        if is_creating_state(optimizer):
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if self.has_ended:
            return self._ignore_step(optimizer, closure)
        if closure is None:
            with self._setup.guard(is_whole=True):
                self._begin_step()
                self._begin_update(optimizer)
            return None

        def evaluate() -> Any:  # Lightning computes the gradients in the closure
            earlier = self._evaluations
            loss = closure()
            if self._evaluations != earlier:  # The hook has run twice, so that closure is a wrapper like this one.
                return loss
            self._evaluations += 1
            with self._setup.guard(is_whole=True):
                if self._prepared:  # the closure has called `average_gradients`
                    self._prepared = False
                elif not self.has_begun:
                    self._begin_step()
                elif self._loop.replaced:
                    raise UsageError(
                        "This optimizer evaluates its closure several times per step, which does not work with a "
                        "strategy that shares gradients. Use a strategy that averages weights, such as 'averaging'."
                    )
                self._begin_update(optimizer)
            return loss

        return args[:1], kwargs | {"closure": evaluate}

    def _begin_update(self, optimizer: Optimizer) -> None:
        """Note that `optimizer` is about to change the weights."""
        if self.stepper and self.stepper.void:
            self.stepper.void.hide_gradients(optimizer)
        elif self.stepper and not self._is_updating:
            self.stepper.check_gradient()
        self._early_step.end()
        self._is_updating = self._loop.updating

    def _ignore_step(self, optimizer: Optimizer, closure: Callable[[], Any] | None) -> Any:
        """Keep a step after the last round from making this worker's weights differ. Return the step's arguments."""
        if not self._has_ignored_step:
            self._has_ignored_step = True
            notice(
                f"Training has ended after its {self.steps:,} steps, so further ones are ignored. Loop over "
                "replica.batches(loader), or until replica.steps reaches that number."
            )
        loss = closure() if closure else None
        optimizer.zero_grad(set_to_none=True)
        return ((optimizer,), {"closure": lambda: loss}) if closure else None

    def _on_step_end(self, optimizer: Optimizer, *_: object) -> None:
        if self.stepper and self.stepper.void:
            self.stepper.void.show_gradients()
        self._setup.events.after_update()
        with self._setup.guard():
            self._count_step(optimizer)

    def _count_step(self, optimizer: Optimizer | None) -> None:
        """Record that `optimizer` has stepped, and finish the strategy's step if every optimizer has now stepped.

        None stands for a step whose update the loop has skipped.
        """
        if not self._loop.updating:
            return
        if optimizer and len(self._optimizers) > 1:
            self.flat.freeze_among([p for group in optimizer.param_groups for p in group["params"]])
        is_site = self._setup.elastic_group is not None
        is_complete = (is_site and not optimizer) or self._setup.open_step.add(optimizer if is_site else self)
        if is_complete or not is_site:
            self._end_step()
            self._setup.events.after_step()

    def _begin_step(self, *, overflow: bool = False) -> None:
        """Before the user's optimizer step, run the strategy until it is about to update the weights.

        `overflow` tells whether a `GradScaler` has found a gradient that is not finite on this rank.
        """
        if self.synchronized.is_active:
            raise UsageError("The optimizer took a step inside `with synchronized()`. End that block first.")
        check_parameters(self._setup.module, self._optimizers, self._known_ids, has_loaded=self.edits.announced)
        self._setup.events.before_step(overflow)
        if self.stepper and self._setup.site_loop and self.owes_update:
            self._early_step.repeat()
            self._setup.site_loop.data.repeat_step()
            self.stepper.repeat()
            return
        if self.stepper:
            self.stepper.adopt_received()
        if self.stepper and not self.is_exact:
            self.stepper.end_exact_steps()
        self._step_kind = self._plan_step()
        self._pull_for_step()
        if self.edits.announced or not (self.is_exact and self.task.steps):  # Only a load matters to exact steps.
            self._inspect(self.edits)
        if not self.task.steps:
            self._begin_first_step()
        self._note_gradients(overflow=overflow)
        self._lockstep = False
        self._status.reset()
        self._run_until_update()
        while self.stepper and not self._loop.updating:
            if self.stepper.must_recompute:
                overflow = self.stepper.recompute()
                self._setup.events.before_step(overflow)
                self._note_gradients(overflow=overflow)
            else:  # The site has received a newer state. The optimizer is about to step, so it takes the next step.
                self.stepper.adopt_received()
                self.stepper.is_spare = True
                self.stepper.is_outdated = True
            self._run_until_update()
        if self._needs_weights:
            self.flat.push()

    def _note_gradients(self, *, overflow: bool) -> None:
        self._loop.used = [p.grad is not None for p in self.flat.parameters]
        self._loop.overflow = overflow

    def _run_until_update(self) -> None:
        self._switch(self.stepper.before_update if self.stepper and self.is_exact else None)

    def _plan_step(self) -> StepKind:
        """Predict whether the strategy will send or receive the model's weights in the next optimizer step."""
        exchange = self._capabilities.exchange
        if self.is_exact:
            return StepKind.EXCHANGE
        if not self.built_in or exchange.weight_steps is None:
            return StepKind.UNKNOWN
        step = self.task.steps + 1
        length = exchange.round_length
        if isinstance(length, int) and step >= length and step % length in exchange.weight_steps:
            return StepKind.EXCHANGE
        epoch_length = self._setup.steps_per_epoch
        ends_epoch = epoch_length is not None and step % epoch_length == 0
        return StepKind.UNKNOWN if ends_epoch or step == 1 else StepKind.LOCAL

    @property
    def _needs_weights(self) -> bool:
        """Whether the current step must copy the weights between the module and the strategy's flat tensor.

        The copy is skipped if the flat tensor has its own memory and the strategy will not use the weights in this
        step.
        """
        return not (self._step_kind is StepKind.LOCAL and self.flat.is_separate)

    def _pull_for_step(self) -> None:
        is_on_host = self.flat.weights.device != self.flat.parameters[0].device
        is_lazy = self._copies_on_demand and self.task.steps > 0 and (self.is_exact or is_on_host)
        # A GAN freezes each network during the other's step. With both in this runner, `_count_step` looks instead.
        self.flat.pull(freeze=len(self._optimizers) == 1, values=self._needs_weights and not is_lazy)
        self.flat.is_outdated = is_lazy

    def _begin_first_step(self) -> None:
        """Handle weights or optimizer state that the user loaded between `spread` and the first step. Collective.

        If all ranks loaded the same weights, restart the strategy from them. If `load_state_dict` left the ranks with
        different weights, raise a `UsageError`. Warn if the optimizer was resumed but the strategy was not.
        """
        self._status.reset()
        status = self._sync_status()
        self.edits.clear()
        if status.any_loaded and not self._replicas.differ(self.flat.weights):
            self._restart(TaskState())
        elif status.announced:
            raise UsageError(_UNEQUAL_LOADS)
        if has_newly_loaded_state(self._optimizers[0]) and not is_stateless(self._strategy):
            notice(
                "The optimizer's state was loaded from a checkpoint, but the strategy's state was not. The strategy "
                "restarts from rank 0's weights, so training differs from an uninterrupted run. To resume exactly, "
                "save and load the state_dict() of spread's result on every rank, or use a callback from "
                "anabranch.integrations."
            )

    def _end_step(self) -> None:
        """After the user's optimizer step, run the strategy until it requests the next batch."""
        self._early_step.end()
        self._is_running = True
        self._is_updating = False
        comm = self._replicas.comm
        shard_group = self._replicas.shard_group
        if sites := self._setup.elastic_group:
            following = self.task.steps + 1
            sites.steps.poll(following)
            if sites.steps.is_skipped(following):  # The skipped steps may end a round, which needs the weights.
                self._step_kind = StepKind.EXCHANGE
        is_exchange = self._step_kind is StepKind.EXCHANGE
        was_exact = self.is_exact
        self._pull_for_step()
        if not was_exact:
            self.edits.record_step()
        self._reject_loaded_weights()
        if shard_group and is_exchange:  # All shards must keep loaded weights, even if only some have noticed them.
            self.edits.loaded = shard_group.any(self.edits.loaded)
        # Asking whether weights were loaded waits for the device, so a local step does it only if there is a hint.
        has_hint = self.edits.announced or self._step_kind is not StepKind.LOCAL
        if comm.size == 1 and (is_exchange or (has_hint and not shard_group)) and self.edits.loaded:
            self._sync_status()  # with a single rank, no communication triggers this call
        self._resume_after_update()
        steps = self.task.steps
        loaded = self._status.result is not None and self._status.result.announced
        if self._lockstep and (loaded or is_check_step(steps)):
            # Ranks that apply identical updates never recover from a mismatch, so it is reported early.
            check_same_weights(comm, self._named_parameters, self._setup.optimizers, steps, loaded=loaded)
            if shard_group:
                shard_group.barrier()  # receives the error of another shard
            self.flat.pull(values=self._needs_weights)
        if was_exact:
            self.edits.restore(None)
        else:
            self.edits.record_exchange()
        self._is_running = False

    def _reject_loaded_weights(self) -> None:
        """Raise a `UsageError` if `load_state_dict` has changed the module's weights during fault-tolerant training.

        New weights require all workers to restart the strategy together, which they cannot arrange if workers may fail
        and join. Any other change that the user makes to the weights counts as a part of the training update.
        """
        if self._setup.elastic_group and (self.edits.announced or self._step_kind is StepKind.EXCHANGE):
            if self.edits.announced and self.edits.loaded:
                raise UsageError(
                    "Weights cannot be loaded into the module after spread was called with survive or store. Load them "
                    "before calling spread, or resume with load_state_dict() of the object that spread returns."
                )
            self.edits.clear()

    def _resume_after_update(self) -> None:
        """Resume the paused strategy after the optimizer has updated the weights.

        Weights that the user has loaded are not treated as a training update.
        """
        weights = self.flat.weights
        edits = self.edits
        is_edited = not (self._lockstep or self._step_kind is StepKind.LOCAL) and (edits.loaded or edits.announced)
        local = weights.clone() if is_edited else None
        has_one_optimizer = len(self._setup.optimizers) == 1
        self._status.may_skip_wait = self.built_in and has_one_optimizer and has_long_link(self._replicas.comm)
        self._switch(self.stepper.after_update if self.stepper and self.is_exact else None)
        self._status.may_skip_wait = False
        if (status := self._status.result) is None:
            if local is not None and edits.loaded and self.built_in:
                weights.copy_(local)
        else:
            edits.clear()
            if not self._lockstep:
                self._apply_status(status, local)
        if self._needs_weights:
            self.flat.push()

    def _apply_status(self, status: GroupStatus, local: Tensor | None) -> None:
        """Bring the ranks back in sync after the user has frozen parameters or loaded new weights.

        `status` tells which of the two has happened. Newly frozen parameters are averaged across the ranks. If all
        ranks have loaded weights, the strategy restarts from their mean. `local` is a copy of this rank's weights from
        before the strategy's update, or None if the module still has them.
        """
        dtype = self.flat.weights.dtype
        newly_frozen = sorted(status.frozen - self._status.shared_frozen)
        self._status.shared_frozen = status.frozen
        for index in newly_frozen:
            self._replicas.average(to_local(self.flat.parameters[index]), dtype)
        if status.announced and not status.all_loaded:
            raise UsageError(_UNEQUAL_LOADS)
        if not (status.any_loaded and status.all_loaded):
            return
        if local is None:  # The step was local, so the module still has the weights from before the update.
            self.flat.pull()
            local = self.flat.weights.clone()
        self.task.settle()
        if self.task.steps:
            self._replicas.average(local, dtype)
        self.flat.weights.copy_(local)
        if not self._loop.finishing:
            if not status.announced:
                notice("The weights were replaced between two steps. The strategy restarts from the new weights.")
            self._restart(TaskState((), self.task.steps))

    def _sync_before_gradient(self) -> None:
        if self._status.sync(self.edits, self.task.steps, for_gradient=True).buffers_changed:
            self._setup.buffers.broadcast(self._replicas.comm, self.flat.parameters[0].device)
        self._setup.buffers.broadcast_statistics(self._replicas.comm)
        self._lockstep = self.built_in

    def _sync_status(self) -> GroupStatus:
        return self._status.sync(self.edits, self.task.steps)

    def _inspect(self, edits: WeightEditDetector, *, any_size: bool = False) -> None:
        # Strategies that share gradients are covered by checksums.
        if edits.announced or not self._lockstep:
            edits.inspect(any_size=any_size)
