"""Execution of a distributed strategy from hooks on the user's `optimizer.step()`.

A strategy is itself a training loop, the same code that `fit` runs. Here it runs in a greenlet, which pauses whenever
the strategy needs a batch or would update the weights. Hooks before and after the optimizer's step resume it.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.comm.base import Communicator, Request, has_long_link, post_flags
from anabranch.comm.compression import NONE
from anabranch.comm.staging import wrap_for_device
from anabranch.comm.tensors import find_differences
from anabranch.errors import UsageError
from anabranch.integrations.spread.adapters import (
    CheckedCommunicator,
    ScalerStep,
    UserLoop,
    UserLoopTask,
    WeightEditDetector,
    find_cudnn_parameters,
    find_sparse_parameters,
    is_creating_state,
    is_fused,
    make_resumable,
    watching_scaler,
)
from anabranch.integrations.spread.wrappers import BufferBroadcast, check_same_weights, has_newly_loaded_state
from anabranch.models.flat import FlatParameters, split_into_views, to_local
from anabranch.optim import FlatOptimizer
from anabranch.strategies import Strategy, TaskState
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.strategies.runtime.task import get_roles
from anabranch.strategies.runtime.task_state import CORRECTION, MEMBERSHIP
from anabranch.strategies.sync.overlap import does_overlap_pay
from anabranch.strategies.sync.sending import check_runs_on_parts
from anabranch.utils.fields import DefaultFalse
from anabranch.utils.notices import notice

if TYPE_CHECKING:
    from anabranch.integrations.spread.early_mean import EarlyMean
    from anabranch.integrations.spread.shard_group import ShardGroup
    from anabranch.strategies.sync.elastic_group import ElasticGroup

EDITS = "edits"
_UNEQUAL_LOADS = (
    "Only some ranks have loaded weights into the module, or they have loaded different weights. Load the same weights "
    "on every rank, or load them before calling spread, which broadcasts rank 0's weights."
)
_LOADING = -1  # in place of the position of a rank that loads a checkpoint
_MAX_POSITION = 2**30  # so that the flags fit in 32 bits
_ROUNDING = 1e-6  # a relative change that is not an edit, such as that from merging and unmerging an adapter
_CHECK_EVERY = 1024  # steps between two comparisons of the ranks' weights; they are also compared at powers of two


@dataclass(frozen=True)
class Setup:
    """The module, communicator and settings that are shared by all optimizers passed to one `spread` call.

    Attributes:
        guard: Context manager that wraps each hook and reports its errors to the other ranks.
        shard_group: The ranks that hold the other shards of the module, or None if it is not sharded.
        elastic_group: The other sites, if those may fail and join. `comm` then has only this rank.
    """

    module: nn.Module
    optimizers: Sequence[Optimizer]
    comm: Communicator
    steps_per_epoch: int | None
    buffers: BufferBroadcast
    guard: Callable[[], AbstractContextManager[None]]
    examples: int | None = None
    shard_group: "ShardGroup | None" = None
    elastic_group: "ElasticGroup | None" = None


@dataclass(frozen=True)
class _GroupStatus:
    """Flags that tell whether the user's code on any rank has loaded weights, changed buffers or frozen parameters.

    An allreduce combines these flags before the strategy communicates.

    Attributes:
        any_loaded: Whether any rank has replaced its weights.
        all_loaded: Whether every rank has replaced its weights or called `load_state_dict`.
        announced: Whether any rank has replaced its weights with `load_state_dict`.
        buffers_changed: Whether any rank has changed a buffer that must be broadcast.
        frozen: Indices of the parameters that are frozen on all ranks.
    """

    any_loaded: bool
    all_loaded: bool
    announced: bool
    buffers_changed: bool
    frozen: set[int]


class _SwappedWeights(NamedTuple):
    """Host copies of a rank's own weights [P], and of the synchronized ones that the module has in their place."""

    local: Tensor
    synchronized: Tensor


class Runner:
    """Driver that runs one step of `strategy` on `parameters` each time the user's optimizer takes a step.

    `number` is the index of that optimizer in `setup.optimizers`. `covered` are those of its parameters that have this
    runner or another. If sites may fail and join, one runner serves all optimizers, and its step lasts from the first
    of their steps to the last. Construction is collective.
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
        self._setup, self._number, self._named_parameters, self._strategy = setup, number, parameters, strategy
        self._optimizer = setup.optimizers[number]
        self._optimizers = setup.optimizers if setup.elastic_group else [self._optimizer]
        self._stepped: set[Optimizer] = set()
        self._built_in = bool(catalogue.name_of(strategy))
        self._capabilities = capabilities = capabilities_of(strategy)
        device = next(iter(parameters.values())).device
        self._comm = wrap_for_device(setup.comm, device)
        self._is_stateless = capabilities.averages_gradients and capabilities.exchange.codec == NONE
        self._uses_nccl = device.type == getattr(self._comm, "reduces_on", None)
        # The float32 copy of a half-precision model is the largest part of the outer state, so it is offloaded too.
        is_half = any(p.itemsize < torch.float32.itemsize for p in parameters.values())
        on_host = is_half and device.type == "cuda" and self._built_in and getattr(strategy, "offload", None) is True
        if on_host:
            self._strategy = replace(cast(Any, strategy), offload=False)
        self.flat = FlatParameters(
            list(parameters.values()),
            master=True,
            keeps_half=keeps_dtype(strategy, setup.comm, device),
            fixed=find_cudnn_parameters(setup.module, list(parameters.values())),
            on_host=on_host,
        )
        self._shard_group, self._elastic_group = setup.shard_group, setup.elastic_group
        if self._shard_group:
            self._comm = self._shard_group.wrap(
                self._comm,
                parameters,
                capabilities.exchange.codec,
                is_alone=self._comm.size == 1 and not self._elastic_group,
            )
            check_runs_on_parts(capabilities.exchange, self._comm)
        self._ids = {id(p) for p in (*self.flat.parameters, *covered)}
        self._mask_length = len(list(setup.module.parameters()))  # equal for all runners, in case ranks mix them up
        self.edits = WeightEditDetector(self.flat, {id(p) for p in self._iter_optimized()})
        # FedProx asks for a gradient only to add its own term, and must not communicate for that.
        agree = None if capabilities.exchange.local_gradients else self._sync_before_gradient
        sparse = find_sparse_parameters(setup.module, self.flat.parameters)
        # A subclass may read a gradient after the step, and FSDP allocates the gradients itself.
        in_place = self._built_in and capabilities.averages_gradients and not self.flat.is_sharded
        self._loop = UserLoop(self.flat, self._optimizer, sparse, agree, in_place=in_place)
        self._early = self._open_early_mean() if in_place and self._is_stateless else None
        if getattr(self._strategy, "overlap", False):
            raise UsageError("overlap=True does not work with a sharded module, whose gradients FSDP owns. Remove it.")
        self._agreement: _GroupStatus | None = None
        self._unread: tuple[Tensor, Request] | None = None  # flags whose exchange this rank has not waited for
        self._may_post = False
        self._shared_frozen: set[int] = set()
        self._lockstep = self._prepared = self._scaler_prepared = False
        self._is_synchronized = False
        self._is_exchange_step = self._is_local_step = False  # both describe the current step
        self._swapped: _SwappedWeights | None = None
        self._start(TaskState(), has_equal_weights=True)

    def _open_early_mean(self) -> "EarlyMean | None":
        """Take over the mean of `allreduce`, if it should start during the backward pass. Collective."""
        options, comm = cast(Any, self._strategy), self._comm
        if catalogue.name_of(options) != "allreduce":
            return None
        is_default, self._strategy = isinstance(options.overlap, DefaultFalse), replace(options, overlap=False)
        if comm.size == 1 or not (does_overlap_pay(self.flat.weights, comm) if is_default else options.overlap):
            return None
        from anabranch.integrations.spread.early_mean import EarlyMean

        return EarlyMean(self.flat, comm, self._setup.guard)

    @property
    def steps(self) -> int:
        """The number of optimizer steps taken so far."""
        return self._task.steps

    @property
    def _needs_weights(self) -> bool:
        """Whether the flat weights must be up to date in this step. A separate copy is not in a local step."""
        return not (self._is_local_step and self.flat.is_separate)

    @property
    def task(self) -> UserLoopTask:
        """The strategy's task."""
        return self._task

    @property
    def outer_optimizers(self) -> Sequence[FlatOptimizer]:
        """The optimizers that the strategy has created."""
        return self._task.outer_optimizers

    @contextmanager
    def hooked(self) -> Iterator[None]:
        """Install the hooks on the optimizer's steps for the duration of the context."""
        with ExitStack() as stack:
            for optimizer in self._optimizers:
                stack.enter_context(optimizer.register_step_pre_hook(self._on_step))
                stack.enter_context(optimizer.register_step_post_hook(self._on_step_end))
                stack.enter_context(watching_scaler(optimizer, self._on_scaler_step))
            if self._loop.in_place:
                stack.enter_context(self._loop.gradients.capturing())
            if self._early:
                stack.enter_context(self._early.hooked())
            yield

    def finish(self) -> bool:
        """Run the strategy's final synchronization. Collective.

        Return whether any rank has just loaded weights.
        """
        self.flat.pull(freeze=False)  # a GAN may end with one network frozen, whose last round still counts
        self._inspect(self.edits, any_size=True)
        if self._elastic_group:
            self._reject_loaded_weights()
            self.edits.clear()
        self._loop.finishing, self._is_local_step, self._agreement = True, False, None
        announced = self._sync_status().announced
        self._resume_after_update()
        if self._elastic_group:
            self._elastic_group.close()
        has_newly_loaded_state(self._optimizer)  # a later `spread` that continues with this state resumes nothing
        return announced

    def use_synchronized_weights(self) -> None:
        """Give the module the weights that `finish` would leave, until `use_local_weights` is called. Collective."""
        self.flat.pull(freeze=False)
        edits, self.edits, self._agreement = self.edits, copy.copy(self.edits), None  # the loop may still undo edits
        self._inspect(self.edits)
        status, self.edits, self._is_synchronized = self._sync_status(), edits, True
        weights, asks_strategy = self.flat.weights, not (status.any_loaded and status.all_loaded)
        asks_strategy &= self._task.has_final_weights
        if not (asks_strategy or self._differs(weights)):
            return
        local = _copy_to_host(weights)
        if asks_strategy:
            self._task.load_final_weights(self._comm)
        else:
            self._comm.allreduce(weights, "mean")
        if self._on_any_shard(not torch.equal(synchronized := _copy_to_host(weights), local)):
            self._swapped = _SwappedWeights(local, synchronized)
            self.flat.push()

    def use_local_weights(self, *, alone: bool = False) -> bool:
        """Give the module this rank's weights back, unless the user has changed the synchronized ones. Return if so.

        This is collective inside a site, unless the rank is `alone` because it has raised an exception.
        """
        swapped, self._swapped, self._is_synchronized = self._swapped, None, False
        is_edited = swapped is not None and self._is_edited(swapped.synchronized)
        is_edited = is_edited if alone else self._on_any_shard(is_edited)
        if is_edited:
            self.edits.announced = True
        elif swapped:
            self._swap_weights(swapped.local)
        return is_edited

    def _is_edited(self, weights: Tensor) -> bool:
        """Return whether any parameter differs from its part of `weights` [P] by more than rounding errors."""
        self.flat.pull(freeze=False)
        parameters = self.flat.parameters
        return any(
            (new.cpu() - old).norm() > max(_ROUNDING, torch.finfo(p.dtype).eps) * old.norm()
            for p, new, old in zip(parameters, self.flat.parts, split_into_views(weights, parameters), strict=True)
        )

    def _swap_weights(self, weights: Tensor) -> Tensor:
        """Put `weights` [P] into the module, and return a host copy of the weights that it had."""
        self.flat.pull(freeze=False)
        previous = _copy_to_host(self.flat.weights)
        self.flat.weights.copy_(weights)
        self.flat.push()
        return previous

    def average_gradients(self, scaler: Any) -> None:
        """Under `allreduce`, exchange the gradients now instead of in the optimizer's next step. Collective."""
        if not self._capabilities.averages_gradients or self._loop.updating or self._scaler_prepared:
            return
        if scaler is not None and scaler.is_enabled():
            self._on_scaler_step(ScalerStep(scaler, self._optimizer, fused=is_fused(self._optimizer)))
            self._scaler_prepared = True
        else:
            with self._setup.guard():
                self._begin_step()
            self._prepared = True

    def state(self) -> dict[str, Tensor]:
        """Return a host copy of the weights and of the strategy's state, without communicating."""
        self.flat.pull(freeze=False)
        edits = copy.copy(self.edits)  # the loop may still undo its edits
        with ExitStack() as stack:
            if self._swapped and self._is_edited(self._swapped.synchronized):
                edits.announced = True
            elif self._swapped:
                stack.callback(self._swap_weights, self._swap_weights(self._swapped.local))
            self._inspect(edits)
            # A built-in strategy's state is enough to resend a message that is in flight, so there is no need to wait.
            tensors = self._task.state(settle=not self._built_in).tensors | {EDITS: edits.state()}
            copies = {name: _copy_to_host(x) for name, x in tensors.items()}
            return {"steps": torch.tensor(self.steps, device="cpu")} | copies

    def is_replicated(self, state: Mapping[str, Tensor]) -> bool:
        """Return whether all ranks had the checkpoint `state`, as under `allreduce` or at the end of a plain round."""
        if not self._built_in:  # a subclass inherits the scopes, but may do more to the weights
            return False
        differing = self._task.find_rank_specific(
            name for name in state if not name.startswith(("steps", EDITS, CORRECTION))
        )
        roles = get_roles(self._task)
        if differing == {"weights"} and roles.list_names("global weights"):
            return torch.equal(state["weights"], roles.join_global_weights(state))
        return not differing

    def check_all_loading(self) -> None:
        """Raise an error on all ranks unless all of them are about to load a checkpoint. Collective."""
        self._agreement = None
        self._sync_status(loading=True)
        self._agreement = None

    def check_state(self, state: Mapping[str, Tensor]) -> None:
        """Raise a `UsageError` unless the checkpoint `state` matches the current strategy and parameters."""
        optional: tuple[str, ...] = (EDITS, CORRECTION, MEMBERSHIP)
        expected = {name: x for name, x in self.state().items() if not name.startswith((*optional, "optimizer."))}
        mismatched = [name for name, x in expected.items() if name not in state or state[name].shape != x.shape]
        if self._built_in:  # other strategies may add entries as they run
            optional += tuple(f"optimizer.{number}." for number in range(len(self.outer_optimizers)))
            mismatched += [name for name in state if name not in expected and not name.startswith(optional)]
        if mismatched:
            raise UsageError(
                f"The state dict entry '{mismatched[0]}' is missing, unexpected or of the wrong shape. Load a state "
                "dict that was saved with the same strategy, options and module."
            )

    def load(self, state: Mapping[str, Tensor]) -> None:
        """Restore the weights and the strategy from a checkpoint that the method `state` returned. Collective."""
        self.flat.pull()
        if self._elastic_group:
            self._elastic_group.catch_new_state(self._task.settle)
        else:
            self._task.settle()
        self._agreement = None
        # Earlier releases kept the outer optimizer of a half-precision module in that precision.
        half, dtype = (torch.float16, torch.bfloat16), self.flat.weights.dtype
        tensors = {name: x.to(dtype) if x.dtype in half else x for name, x in state.items()}
        if self._elastic_group:
            tensors[MEMBERSHIP] = self._elastic_group.find_position(tensors, int(state["steps"]))
        self._restart(TaskState((), int(state["steps"]), tensors))
        if self._built_in:  # it has restored everything, and the task would keep the checkpoint in memory
            tensors.clear()
        self.edits.restore(state.get(EDITS))
        self._shared_frozen.clear()

    def _restart(self, state: TaskState) -> None:
        self._task.close()
        self._start(state)

    def _start(self, state: TaskState, *, has_equal_weights: bool = False) -> None:
        self._task = task = UserLoopTask(self._loop, self._setup.steps_per_epoch, self._setup.examples, state)
        # The built-in strategies send messages on all ranks in the same step. Others need not.
        exchanges = ("allgather", *(("isend", "irecv", "start_exchange") if self._built_in else ()))
        comm = CheckedCommunicator(self._comm, (*exchanges, *["start_allreduce"] * self._uses_nccl), self._sync_status)
        comm.equal = self.flat.weights if has_equal_weights and self._built_in else None
        if early := self._early:

            def average(gradient: Tensor) -> None:
                early.average(gradient)
                comm.equal = gradient

            self._loop.average = average

        def run() -> None:
            for _ in self._strategy.run(task, cast(Communicator, comm)):
                pass

        if self._elastic_group:
            self._elastic_group.attach(task)
        self._resume = make_resumable(run)
        self._switch()
        self.flat.push()

    def _switch(self) -> None:
        """Resume the strategy until it pauses. It starts again if the other sites have sent their state."""
        if not self._elastic_group:
            self._resume()
        elif restored := self._elastic_group.catch_new_state(self._resume):
            self._restart(restored)
            restored.tensors.clear()
            self.edits.restore(None)

    def _on_scaler_step(self, step: ScalerStep) -> None:
        prepared, self._scaler_prepared = self._scaler_prepared, False
        if prepared:
            return
        with self._setup.guard():
            if self._early:
                self._early.scaler = step.scaler
            overflow = step.unscale()
            if not self._stepped:
                self._begin_step(overflow=overflow)
                overflow = self._loop.overflow
            if overflow:
                step.report_overflow()
            self._prepared = step.fused or not overflow
            if not self._prepared:  # the scaler will not call the optimizer, but the round must count this step
                self._count_step(step.optimizer)

    def _on_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        prepared, self._prepared = self._prepared, False
        if prepared or self._loop.updating:  # a subclass's step may call super().step(), which runs the hooks again
            return None
        if is_creating_state(optimizer):
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:
            with self._setup.guard():
                self._begin_step()
            return None

        def evaluate() -> Any:  # Lightning computes the gradients in the closure
            loss = closure()
            with self._setup.guard():
                if self._prepared:  # the closure has called `average_gradients`
                    self._prepared = False
                elif not self._loop.updating:
                    self._begin_step()
                elif self._loop.replaced:
                    raise UsageError(
                        "This optimizer evaluates its closure several times per step, which does not work with a "
                        "strategy that shares gradients. Use a strategy that averages weights, such as 'averaging'."
                    )
            return loss

        return args[:1], kwargs | {"closure": evaluate}

    def _on_step_end(self, optimizer: Optimizer, *_: object) -> None:
        with self._setup.guard():
            self._count_step(optimizer)

    def _count_step(self, optimizer: Optimizer) -> None:
        """Note that `optimizer` has stepped, and end the strategy's step once all have."""
        if not self._loop.updating:
            return
        if len(self._optimizers) > 1:
            self.flat.freeze_among([p for group in optimizer.param_groups for p in group["params"]])
        self._stepped.add(optimizer)
        if len(self._stepped) == len(self._optimizers):
            self._stepped.clear()
            self._end_step()

    def _begin_step(self, *, overflow: bool = False) -> None:
        """Before the user's optimizer step, run the strategy until it is about to update the weights."""
        if self._is_synchronized:
            raise UsageError("The optimizer took a step inside `with synchronized()`. End that block first.")
        self._check_parameters()
        self._plan_step()
        self._pull_for_step()
        self._inspect(self.edits)
        if not self.steps:
            self._restart_if_edited()
            self._report_partial_resume()
        self._loop.used = [p.grad is not None for p in self.flat.parameters]
        self._loop.overflow, self._agreement, self._lockstep = overflow, None, False
        self._resume()
        self._push_if_needed()

    def _plan_step(self) -> None:
        """Decide whether the next step is local: the strategy will neither read nor write the weights."""
        exchange, step = self._capabilities.exchange, self.steps + 1
        if not self._built_in or exchange.weight_steps is None:
            return
        length, epoch = exchange.round_length, self._setup.steps_per_epoch
        self._is_exchange_step = isinstance(length, int) and step >= length and step % length in exchange.weight_steps
        self._is_local_step = not (self._is_exchange_step or (epoch is not None and step % epoch == 0) or step == 1)

    def _pull_for_step(self) -> None:
        # A GAN freezes each network during the other's step. With both in this runner, `_count_step` looks instead.
        self.flat.pull(freeze=len(self._optimizers) == 1, values=self._needs_weights)

    def _push_if_needed(self) -> None:
        if self._needs_weights:
            self.flat.push()

    def _on_any_shard(self, flag: bool) -> bool:
        """Return whether `flag` is true on any rank of this site. Collective inside the site."""
        return self._shard_group.any(flag) if self._shard_group else flag

    def _restart_if_edited(self) -> None:
        """Restart the strategy from the new weights if the user replaced them before the first step. Collective.

        All ranks must have made the same change.
        """
        self._agreement = None
        agreement = self._sync_status()
        self.edits.clear()
        if agreement.any_loaded and not self._differs(self.flat.weights):
            self._restart(TaskState())
        elif agreement.announced:
            raise UsageError(_UNEQUAL_LOADS)

    def _report_partial_resume(self) -> None:
        if has_newly_loaded_state(self._optimizer) and not self._is_stateless:
            notice(
                "The optimizer's state was loaded from a checkpoint, but the strategy's state was not. The strategy "
                "restarts from rank 0's weights, so training differs from an uninterrupted run. To resume exactly, "
                "save and load the state_dict() of spread's result on every rank, or use a callback from "
                "anabranch.integrations."
            )

    def _end_step(self) -> None:
        """After the user's optimizer step, run the strategy until it requests the next batch."""
        self._pull_for_step()
        self.edits.record_step()
        self._reject_loaded_weights()
        if (
            self._shard_group and self._is_exchange_step
        ):  # all shards must keep loaded weights, even if only some have noticed them
            self.edits.loaded = self._on_any_shard(self.edits.loaded)
        # Asking whether weights were loaded waits for the device, so a local step does it only if there is a hint.
        may_ask = self._is_exchange_step or (
            not self._shard_group and (self.edits.announced or not self._is_local_step)
        )
        if self._comm.size == 1 and may_ask and self.edits.loaded:
            self._sync_status()  # with a single rank, no communication triggers this call
        self._resume_after_update()
        steps = self.steps
        loaded = self._agreement is not None and self._agreement.announced
        if self._lockstep and (loaded or _is_check_step(steps)):
            # Ranks that apply identical updates never recover from a mismatch, so it is reported early.
            check_same_weights(self._comm, self._named_parameters, self._setup.optimizers, steps, loaded=loaded)
            if self._shard_group:
                self._shard_group.barrier()  # receives the error of another shard
            self.flat.pull(values=self._needs_weights)
        self.edits.record_exchange()

    def _reject_loaded_weights(self) -> None:
        """Treat edits as a part of the update if sites may come and go, because those cannot agree on a restart."""
        if self._elastic_group and (self.edits.announced or self._is_exchange_step):
            if self.edits.announced and self.edits.loaded:
                raise UsageError(
                    "Weights cannot be loaded into the module while sites may fail and join. Load them before calling "
                    "spread, or resume with load_state_dict of its result."
                )
            self.edits.clear()

    def _resume_after_update(self) -> None:
        """Resume the paused strategy after the optimizer has updated the weights.

        Weights that the user has loaded are not treated as a training update.
        """
        weights, edits = self.flat.weights, self.edits
        is_edited = not (self._lockstep or self._is_local_step) and (edits.loaded or edits.announced)
        local = weights.clone() if is_edited else None
        self._may_post = self._built_in and len(self._setup.optimizers) == 1 and has_long_link(self._comm)
        self._switch()
        agreement, self._may_post = self._agreement, False
        if agreement is None:
            if local is not None and edits.loaded and self._built_in:
                weights.copy_(local)
        else:
            edits.clear()
            if not self._lockstep:
                self._apply_agreement(agreement, local)
        self._push_if_needed()

    def _apply_agreement(self, agreement: _GroupStatus, local: Tensor | None) -> None:
        """Bring the ranks back in sync after the user has frozen parameters or loaded new weights.

        `agreement` holds the changes that all ranks have reported.
        Newly frozen parameters are averaged across ranks. If all ranks have loaded weights, the strategy restarts.

        The restart uses the mean over the ranks of `local`, the weights before the strategy's update.
        """
        newly_frozen, self._shared_frozen = sorted(agreement.frozen - self._shared_frozen), agreement.frozen
        for index in newly_frozen:
            self._average(to_local(self.flat.parameters[index]))
        if agreement.announced and not agreement.all_loaded:
            raise UsageError(_UNEQUAL_LOADS)
        if not (agreement.any_loaded and agreement.all_loaded):
            return
        if local is None:  # The step was local, so the module still has the weights from before the update.
            self.flat.pull()
            local = self.flat.weights.clone()
        self._task.settle()
        if self.steps:
            self._average(local)
        self.flat.weights.copy_(local)
        if not self._loop.finishing:
            if not agreement.announced:
                notice("The weights were replaced between two steps. The strategy restarts from the new weights.")
            self._restart(TaskState((), self.steps))

    def _average(self, tensor: Tensor) -> None:
        """Replace `tensor` by its mean over the ranks, unless it is already bitwise identical on all. Collective."""
        if self._differs(tensor):
            self._comm.allreduce(mean := tensor.detach().to(self.flat.weights.dtype).flatten(), "mean")
            tensor.copy_(mean.view(tensor.shape))

    def _differs(self, tensor: Tensor) -> bool:
        return self._on_any_shard(bool(find_differences(self._comm, {"": tensor})))

    def _sync_before_gradient(self) -> None:
        if self._sync_status(for_gradient=True).buffers_changed:
            self._setup.buffers.broadcast(self._comm, self.flat.parameters[0].device)
        self._lockstep = self._built_in

    def _sync_status(self, *, loading: bool = False, for_gradient: bool = False) -> _GroupStatus:
        """Tell all ranks about user changes to the model, and check that they are at the same step. Collective.

        The flags tell, for example, whether the user has loaded weights or frozen parameters.
        The flags are exchanged at most once per step.

        New weights and frozen parameters take effect only if all ranks report them. So on a long link, a rank that has
        nothing to report does not wait for the flags. The rank that has, or that is out of step, raises any error.
        """
        if self._agreement:
            return self._agreement
        if self._unread:
            (earlier, transfer), self._unread = self._unread, None
            transfer.wait()
            self._shared_frozen &= self._read_frozen(earlier)
        loop, edits, count = self._loop, self.edits, len(self.flat.parameters)
        position = _LOADING if loading else 2 * (self.steps % _MAX_POSITION) + loop.finishing
        step = self.steps + 1
        has_new_buffers = self._setup.buffers.has_changes(step, compares_values=_is_check_step(step))
        early = self._early.close(is_step=for_gradient) if self._early else (False, False)
        flags = [edits.loaded, edits.announced, False, loop.overflow, has_new_buffers, *early]
        padding = [False] * (self._mask_length - count)
        masks = [*loop.used, *(index not in self.flat.frozen for index in range(count)), *padding, *padding]
        numbers = [position, -position, self._number, -self._number, *flags, *masks]
        message = torch.tensor(numbers, dtype=torch.int32, device="cpu")
        if self._shard_group:  # a site acts as one rank, so that all of its shards get the same answer
            self._shard_group.allreduce(message, "max")
            edits.loaded, edits.announced = map(bool, message[4:6].tolist())
        message[5], message[6] = edits.loaded and edits.announced, not (edits.loaded or edits.announced)
        is_quiet = (
            self._may_post and not loop.finishing and message[6] and self._read_frozen(message) == self._shared_frozen
        )
        transfer = post_flags(self._comm, message, "max")
        if is_quiet:
            self._unread = message, transfer
            self._agreement = _GroupStatus(False, False, False, False, set(self._shared_frozen))
            return self._agreement
        transfer.wait()
        last, first, highest, lowest, any_loaded, announced, any_unloaded, overflow, buffers, *rest = message.tolist()
        any_sent, any_stale, *maxima = rest
        if -first == _LOADING != last:
            raise UsageError(
                "Only some ranks have called load_state_dict on the result of spread. Every rank must load its own "
                "state, so check that all of them can read their checkpoint."
            )
        if last + first or highest + lowest:
            raise UsageError(
                f"The ranks are out of sync: one rank is at step {-first // 2:,}, while another is further ahead or "
                "stepping another optimizer. Give all ranks the same number of batches, as DistributedSampler does, "
                "and step the same optimizers in the same order."
            )
        if not loop.updating:
            loop.used, loop.overflow = [bool(used) for used in maxima[:count]], bool(overflow)
        if self._early:
            self._early.resolve(any_sent=bool(any_sent), is_valid=not (any_stale or overflow))
        frozen = self._read_frozen(message)
        self._agreement = _GroupStatus(bool(any_loaded), not any_unloaded, bool(announced), bool(buffers), frozen)
        return self._agreement

    def _read_frozen(self, message: Tensor) -> set[int]:
        """Return the indices of the parameters that the flags in `message` mark as frozen."""
        count = len(self.flat.parameters)
        trained = message[len(message) - 2 * self._mask_length + count :][:count].tolist()
        return {index for index, is_trained in enumerate(trained) if not is_trained}

    def _inspect(self, edits: WeightEditDetector, *, any_size: bool = False) -> None:
        # Strategies that share gradients are covered by checksums.
        if edits.announced or not self._lockstep:
            edits.inspect(any_size=any_size)

    def _check_parameters(self) -> None:
        if any(p.requires_grad and id(p) not in self._ids for p in self._iter_optimized()):
            raise UsageError(
                "A parameter was unfrozen or added after spread was called, so it would not be synchronized. Call "
                "finish(), and then call spread again."
            )
        if self.edits.announced and not self._ids <= {id(p) for p in self._setup.module.parameters()}:
            raise UsageError(
                "load_state_dict has replaced parameters that the optimizer holds. Load without assign=True, or before "
                "creating the optimizer."
            )

    def _iter_optimized(self) -> Iterator[Tensor]:
        return (p for optimizer in self._optimizers for group in optimizer.param_groups for p in group["params"])


def keeps_dtype(strategy: Strategy, comm: Communicator, device: torch.device) -> bool:
    """Return whether `strategy` only has NCCL average the gradients, and so needs no float32 copy of the weights."""
    capabilities = capabilities_of(strategy)
    is_plain = capabilities.averages_gradients and capabilities.exchange.codec == NONE
    return bool(catalogue.name_of(strategy)) and is_plain and device.type == getattr(comm, "reduces_on", None)


def _is_check_step(step: int) -> bool:
    return step.bit_count() == 1 or step % _CHECK_EVERY == 0


def _copy_to_host(x: Tensor) -> Tensor:
    if not x.is_cpu and x.dim() == 1 and x.stride() == (0,):  # A copy would first expand it on the device.
        return x[:1].cpu().expand_as(x).clone()
    return x.to("cpu", copy=True)
