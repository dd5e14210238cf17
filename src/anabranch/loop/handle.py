"""`Spread`, the handle through which a loop reaches the strategy that `anabranch.spread` has attached to it."""

import atexit
import copy
import math
import os
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self, TypeVar
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.comm.base import Communicator, LinkUsage, get_link_usage
from anabranch.comm.tensors import all_gather_object
from anabranch.errors import UsageError, using_python_option_names
from anabranch.loop.arguments import (
    group_parameters,
)
from anabranch.loop.ranks.connection import get_torch_ranks
from anabranch.loop.ranks.runner_group import RunnerGroup
from anabranch.loop.saving.state import StateFormat
from anabranch.loop.setup import ENDLESS, Setup
from anabranch.loop.wrappers import (
    BufferBroadcast,
    LoadHook,
    NoSyncHook,
    check_same_weights,
    find_fsdp_modules,
    keeping_private,
    unwrap_optimizers,
)
from anabranch.models.state import ModuleState
from anabranch.objectives.sharing import share_state
from anabranch.strategies import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.utils.copy_on_write import is_identical
from anabranch.utils.launch_info import is_checked, is_hosted
from anabranch.utils.notices import notice
from anabranch.utils.own_time import own_work
from anabranch.utils.torch_modes import default_modes, with_default_modes

if TYPE_CHECKING:
    from anabranch.job.elastic_group import ElasticGroup
    from anabranch.loop.averages import Averages
    from anabranch.loop.loop_arguments import LoopArguments
    from anabranch.loop.loop_batches import LoopBatches
    from anabranch.loop.prepared import Epochs, PreparedLoader
    from anabranch.loop.progress import LoopProgress
    from anabranch.loop.saving.checkpoints import LoopCheckpoints
    from anabranch.loop.shard_group import ShardGroup
    from anabranch.loop.site.builder import Site
    from anabranch.loop.site.finals import Final

T = TypeVar("T")

_open_loops: "WeakSet[Spread]" = WeakSet()
_holding_loops: "set[Spread]" = set()  # Their locks and connections outlive the user's last reference.
_loops_lock = threading.Lock()


class Spread:
    """A handle to the strategy that `anabranch.spread` has attached to your optimizers.

    Create it with `anabranch.spread`, not directly. As a context manager, it calls `finish` when the block ends
    normally. If the block raises an exception, it saves the loop in `out` if it can, removes its hooks and reports the
    failure to the other ranks. Use
    `state_dict` and `load_state_dict` to save and resume training.

    Attributes:
        comm: Communicator of all ranks, or of only this one in fault-tolerant training. It is closed by `finish`.
        strategy: The strategy object.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        strategy: Strategy,
        comm: Communicator,
        steps_per_epoch: int | None,
        undo: ExitStack,
        *,
        broadcast_buffers: bool = True,
        examples: int | None = None,
        torch_ranks: Collection[int] | None = None,
        site: "ShardGroup | None" = None,
        sites: "ElasticGroup | None" = None,
        joined: "Site | None" = None,
        steps: int = 0,
        averages: "Averages | None" = None,
        places: Collection[object] = (),
        split_batches: bool | None = None,
        loss_reduction: str | None = None,
    ) -> None:
        self.comm = comm
        self.strategy = strategy
        self._elastic_group = sites
        self._shard_group = site
        self._fsdp_modules = find_fsdp_modules(module)
        # Inside `synchronized`: this rank's buffers and other module state, and those that it was given instead.
        self._swapped: tuple[dict[str, Tensor], dict[str, Tensor]] | None = None
        self._checkpoints: LoopCheckpoints | None = None
        self._finished = False
        self._exported_step = -1  # of the last call of `state_dict`
        buffers = BufferBroadcast(
            module, enabled=broadcast_buffers and capabilities_of(strategy).averages_gradients and comm.size > 1
        )
        setup = Setup(
            module, unwrap_optimizers(optimizer), comm, steps_per_epoch, buffers, self._guard, examples, site, sites
        )
        self._events = setup.events
        setup = replace(setup, averages=averages, has_chosen_split=split_batches is not None)
        if joined:
            setup = replace(setup, site_name=joined.name, site_processes=joined.processes, site_loop=joined.loop)
        checked = None
        self._is_checked_without_length = is_checked() and not steps
        if joined and is_checked():
            from anabranch.loop.site.checked import make_checked_feed

            checked = make_checked_feed(joined.processes, module, loss_reduction, setup.optimizers, steps, averages)
            setup = replace(setup, split=checked)
            steps = ENDLESS
        elif split_batches:
            from anabranch.feed.split_feed import SplitFeed  # It loads the package `sites`.

            is_weighted = bool(getattr(strategy, "weight_by_examples", False))
            keeps_result = bool(sites and sites.loop.keeps_exact) or capabilities_of(strategy).averages_gradients
            feed = SplitFeed(
                *(sites, setup.site_processes, module, setup.optimizers, loss_reduction, examples),
                is_weighted=is_weighted,
                keeps_result=keeps_result,
            )
            setup = replace(setup, split=feed)
        setup.events.total_steps = steps
        self._setup = setup
        with torch.no_grad():
            # Sites agree on one sequence of rounds, so there all optimizers share a runner.
            groups = group_parameters(module, setup.optimizers[:1] if sites else setup.optimizers)
            self._groups = [
                RunnerGroup(setup, number, parameters, copy.deepcopy(strategy) if number else strategy)
                for number, parameters in enumerate(groups)
            ]
        self._runners = [runner for group in self._groups for runner in group.runners]
        setup.open_step.size = len(setup.optimizers if sites else self._runners)
        self._format = StateFormat(setup, self._groups, catalogue.name_of(strategy) or type(strategy).__name__)
        self._state = ModuleState(module, [runner.flat for runner in self._runners])
        self._undo = undo.pop_all()
        self._undo.callback(setattr, self, "_finished", True)
        for runner in self._runners:
            self._undo.callback(runner.flat.release)
            self._undo.enter_context(runner.hooked())
        if setup.split:
            from anabranch.loop.site.raised_rates import RaisedRates
            from anabranch.optim.scaling import is_normalized

            self._undo.callback(setup.split.close)
            # These hooks must follow those of the runners.
            rates = RaisedRates(setup.optimizers, lambda: sites.rate_factor if sites else 1.0, self._undo)
            setup.events.after_update = rates.restore
            if setup.site_loop:
                flat = self._runners[0].flat
                setup.site_loop.follow_optimizers(lambda x: is_normalized(flat.parameters[x], setup.optimizers))
        with self._guard():
            torch_ranks = get_torch_ranks(comm, None) if torch_ranks is None else torch_ranks
            no_sync = NoSyncHook(module, self._undo, buffers, torch_ranks)
            if site:  # an error on any rank so far reaches all others
                comm.barrier()
                site.barrier()
        self._undo.enter_context(keeping_private(module.register_forward_pre_hook(no_sync)))
        hook = LoadHook(self._announce_load)
        for submodule in module.modules():
            if not isinstance(submodule, torch.jit.ScriptModule):
                handle = submodule.register_load_state_dict_post_hook(hook)  # type: ignore[no-untyped-call]
                self._undo.enter_context(keeping_private(handle))
        self._claims = {*setup.optimizers, *places}
        self._owner = (os.getpid(), threading.current_thread())
        with _loops_lock:
            _open_loops.add(self)
        if places:
            _holding_loops.add(self)
            self._undo.callback(_holding_loops.discard, self)
        self._clipping = self._undo.enter_context(ExitStack())
        if (comm.size > 1 or joined) and self._runners[0].awaits_mean:
            from anabranch.loop.clipping import Clipping  # Other strategies clip each worker's own gradients.

            Clipping(setup, self._runners, self._clipping)
        if checked:
            call_at_end(self, checked.end_with_loop)

    @property
    def rank(self) -> int:
        """The rank of this process, from 0 to `size` - 1.

        If `spread` was called with `survive` or `store`, it is the index of this site (the processes that train one
        model copy) among the current sites, and can change during training.
        """
        return (
            self._elastic_group.membership.members.index(self._elastic_group.membership.name)
            if self._elastic_group
            else self.comm.rank
        )

    @property
    def size(self) -> int:
        """The number of ranks, or with `spread`'s `survive` or `store`, the current number of sites (model copies)."""
        return len(self._elastic_group.membership.members) if self._elastic_group else self.comm.size

    @property
    def steps(self) -> int:
        """The number of optimizer steps so far. It jumps to the job's count if this site joins or is late."""
        return min(runner.steps for runner in self._runners)

    @property
    def batch_share(self) -> float:
        """The fraction of each batch that this site now takes. It is 1 without `split_batches`."""
        return self._setup.split.share.fraction if self._setup.split else 1.0

    @property
    def rate_factor(self) -> float:
        """The factor that makes up for that fraction within each step, if the optimizer normalizes like Adam."""
        if not self._elastic_group or self._elastic_group.rate_factor == 1:
            return 1.0
        from anabranch.optim.scaling import is_normalizing  # Only split batches need it.

        return self._elastic_group.rate_factor if any(map(is_normalizing, self._setup.optimizers)) else 1.0

    @property
    def membership_log(self) -> Sequence[Mapping[str, Any]]:
        """A list with an entry for each synchronization round of this site, and for each time it joined a running job.

        A round's entry has its "step" and its "contributors", the sites whose updates were averaged. The log is empty
        unless `spread` was called with `survive` or `store`. With "auto" or `carry`, it has the last 10,000 entries.
        An entry with "rounds" stands for that many exact steps.
        """
        return self._elastic_group.membership.log if self._elastic_group else ()

    @property
    def link_usage(self) -> LinkUsage | None:
        """The network traffic from this rank to distant sites: the bytes `sent`, and the `seconds` spent in transfers.

        It is None unless the ranks use the transport for high-latency links between sites. Read it before `finish`. For
        the time that training has spent waiting for communication, see `comm.time_spent()`.
        """
        return self._elastic_group.membership.link_usage if self._elastic_group else get_link_usage(self.comm)

    def report_progress(self, loss: float | Tensor, *, tokens: int = 0) -> None:
        """Show the training loss and the speed of this site on the coordinator's status page and in `anabranch status`.

        Call it after each step, or less often on a GPU, for which reading the loss waits. It does nothing unless
        `spread` was called with `store`.

        Args:
            loss: The mean loss of the steps since the last call. In a site of several ranks, only rank 0's is shown.
            tokens: The number of tokens that the whole site has trained on in those steps.
        """
        if self._elastic_group:
            value = loss.item() if isinstance(loss, Tensor) else loss
            self._elastic_group.membership.progress.count(float(value), tokens=int(tokens))

    def prepare(
        self, loader: Iterable[T], *others: object, keep_order: bool = False, multiple_of: int = 1
    ) -> "PreparedLoader[T]":
        """Return a loader to use in place of `loader` in a loop over epochs. Every rank must call this method.

        It yields one pass each time, in an order of this worker's own. A pass is as long as the longest loader of the
        workers that start the job, and the others repeat their data. If this worker resumes or joins late, the passes
        that the job has finished are empty, so a scheduler that steps after each epoch reaches the right rate.

        With `split_batches`, all sites have one order, and the loader yields this process's part of each batch. In a
        new job of `anabranch host`, that is the order of the script without Anabranch.

        Args:
            loader: The training batches, such as a `DataLoader`, a list or a stream.
            others: Nothing. Unlike Accelerate's `prepare`, this one takes no model or optimizer.
            keep_order: Whether to keep the loader's own order, as a curriculum needs.
            multiple_of: With `split_batches`, the number of which each part must be a multiple, such as 2 for mixup.

        Example:
            >>> import anabranch
            >>> import torch
            >>> model = torch.nn.Linear(4, 1)
            >>> optimizer = torch.optim.SGD(model.parameters())
            >>> with anabranch.spread(model, optimizer, "auto") as replica:
            ...     loader = replica.prepare(torch.utils.data.DataLoader(torch.ones(20, 4), batch_size=8))
            ...     for epoch in range(2):
            ...         for x in loader:
            ...             optimizer.zero_grad()
            ...             model(x).square().mean().backward()
            ...             optimizer.step()
            >>> replica.steps
            6
        """
        if others:
            raise UsageError(
                f"prepare takes one loader, but got {1 + len(others)} arguments. spread already has the model and the "
                "optimizer, so write: loader = replica.prepare(loader)"
            )
        self._check_connected("prepare")
        self._check_data(loader)
        return self._epochs.prepare(loader, keep_order=keep_order, multiple_of=_check_multiple(multiple_of))

    def batches(self, loader: Iterable[T], *, multiple_of: int = 1) -> Iterator[T]:
        """Iterate over `loader` again and again, until the job has taken its `steps`. Every rank must call this method.

        Each site and process gets an order of its own, or a notice if the loader cannot be reordered. A sampler that
        divides the data among the processes keeps doing so. A step may take any number of batches. For a loop over
        epochs, use `prepare`, which also describes `multiple_of`.

        Example:
            >>> import anabranch
            >>> import torch
            >>> model = torch.nn.Linear(4, 1)
            >>> optimizer = torch.optim.SGD(model.parameters())
            >>> loader = torch.utils.data.DataLoader(torch.ones(20, 4), batch_size=8, shuffle=True)
            >>> with anabranch.spread(model, optimizer, "auto", steps=10) as replica:
            ...     for x in replica.batches(loader):
            ...         optimizer.zero_grad()
            ...         model(x).square().mean().backward()
            ...         optimizer.step()
            >>> replica.steps
            10
        """
        self._check_connected("batches")
        if self._is_checked_without_length or not self._setup.events.total_steps:
            raise UsageError("batches needs the length of the job. Pass steps to spread.")
        self._check_data(loader)
        return self._batches.iter_until_end(loader, _check_multiple(multiple_of))

    def _check_data(self, loader: object) -> None:
        if self._checkpoints:
            with self._guard():
                self._checkpoints.check_data(loader)

    def mean(self, value: float | Tensor, weight: float | Tensor = 1.0) -> float:
        """Return the mean of `value` over all processes, which call this method at the same step and get one result.

        A site that has failed, or that does not call it at this step, is left out.

        Args:
            value: One number, such as a validation loss.
            weight: Its weight, such as the number of examples behind it. If all weights are 0, the mean is NaN.
        """
        self._check_connected("mean")
        number = _to_number("value", value)
        weight = _to_number("weight", weight)
        if not 0 <= weight < math.inf:
            raise UsageError(f"The weight of mean must be finite and at least 0, got {weight}.")
        with self._guard(is_whole=True):
            if self._elastic_group and self._progress.passes.is_behind:  # The other sites have long passed this call.
                return self._progress.workers.average_inside(number, weight)[0]
            return self._progress.workers.compute_mean(self.steps, number, weight)

    def sum[Number: (int, float, Tensor)](self, value: Number) -> Number:
        """Return the sum of `value` over all processes, which call this method at the same step and get one result.

        With `split_batches`, it completes a sum over the last pass of the prepared loader, such as that of its correct
        answers. A site counts only as far as its batches did. One that has failed is left out.

        Args:
            value: One number. The result has its type, so the code after this call stays as it is.
        """
        self._check_connected("sum")
        number = self._progress.feed.scale_sum(_to_number("value", value, "sum"))
        with self._guard(is_whole=True):
            is_behind = bool(self._elastic_group and self._progress.passes.is_behind)
            total = self._progress.workers.compute_sum(None if is_behind else self.steps, number)
        if isinstance(value, Tensor):
            return torch.full_like(value, total if value.is_floating_point() else round(total))
        if isinstance(value, int):
            return round(total)
        return total

    def _check_connected(self, method: str) -> None:
        if self._finished:
            raise UsageError(f"{method} was called after finish, which disconnects. Call it before that.")

    @cached_property
    def _progress(self) -> "LoopProgress":
        from anabranch.loop.progress import LoopProgress  # Most loops need none of it.

        return LoopProgress(self._setup, self._runners, self._end_training)

    @cached_property
    def _batches(self) -> "LoopBatches":
        from anabranch.loop.loop_batches import LoopBatches

        return LoopBatches(self._setup, self._progress)

    @cached_property
    def _epochs(self) -> "Epochs":
        from anabranch.loop.prepared import Epochs

        return Epochs(self._setup, self._progress, self._batches, self._state, self._undo)

    def _allow_signal(self, *, is_allowed: bool) -> AbstractContextManager[None]:
        return self._checkpoints.allow_signal(is_allowed=is_allowed) if self._checkpoints else nullcontext()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *failure: Any) -> None:
        if failure[0] is None:
            self.finish()
        else:
            with default_modes():
                try:
                    self._rescue()
                finally:
                    self._undo.__exit__(*failure)

    def _rescue(self) -> None:
        """Save the loop, which is about to end before its time."""
        if not self._finished:
            self._setup.events.rescue()

    def finish(self) -> None:
        """Synchronize the ranks a last time and remove the hooks. Every rank must call this method.

        It completes the strategy's current round, broadcasts rank 0's buffers and checks that all ranks have the same
        weights. Sites compare their whole modules and `averages`, make them equal, and name what differed. Further
        calls do nothing.

        Raises:
            UsageError: The ranks have taken different numbers of steps, or have different weights.
            DivergedError: The weights are infinite or NaN.
        """
        if self._finished:
            return
        with self._guard(), self._undo:
            if "_progress" in vars(self):
                self._progress.undo_void_step()
                self._progress.passes.run_deferred(math.inf)
                self._progress.end_job()
            if not self._runners[0].has_ended:
                self._end_training()
                return
            # The loop has continued after its last step.
            if self._elastic_group:
                self._elastic_group.closing.share_late_changes()
            elif self._setup.averages:
                self._setup.averages.share(self.comm, 1.0)
            if self._checkpoints:
                self._checkpoints.save_late_changes()

    def _end_training(self) -> None:
        """Run the last round, and stay connected."""
        if self._runners[0].has_ended:
            return
        setup = self._setup
        is_first_of_several = self.rank == 0 and self.size > 1
        with self._guard():
            self._restore_local()
            loaded = [runner.finish() for runner in self._runners]
            if setup.averages:
                setup.averages.share(setup.comm, 1.0)
            share_state(setup.comm, self._state)
            parameters = dict(setup.module.named_parameters())
            check_same_weights(setup.comm, parameters, setup.optimizers, self.steps, loaded=any(loaded))
            if self._checkpoints:
                self._checkpoints.save_last()
            if "_progress" in vars(self):
                self._progress.report_early_end()
                self._progress.report_balance()
        if is_first_of_several and (warning := capabilities_of(self.strategy).exchange.describe_short_run(self.steps)):
            with using_python_option_names():
                notice(warning)

    @contextmanager
    def synchronized(self) -> Iterator[None]:
        """Give the module the same weights and buffers on all ranks, to evaluate or save it. Every rank must enter.

        Between two synchronizations, each rank has its own model. Inside this context the module has the weights that
        `finish` would produce now (without compression), and rank 0's buffers. Afterwards each rank gets its own model
        back, so training is not affected. Do not step an optimizer inside it. In fault-tolerant training, each
        worker may enter independently. It gets the weights and the pooled batch-norm statistics of the last round.

        Changes that you make to the weights or buffers inside it are kept. Make them on all ranks, because changed
        weights are treated as if `load_state_dict` had loaded them. The first such change prints a warning.

        Example:
            >>> import anabranch
            >>> import torch
            >>> model = torch.nn.Linear(4, 1)
            >>> with anabranch.spread(model, torch.optim.SGD(model.parameters()), "diloco", every=4) as group:
            ...     with group.synchronized(), torch.no_grad():
            ...         validation_loss = model(torch.ones(16, 4)).square().mean()
        """
        if self._finished or self._swapped or self._runners[0].has_ended:
            yield
            return
        with self._guard():
            for runner in self._runners:
                runner.use_synchronized_weights()
            local = _clone(self._state.tensors())
            share_state(self.comm, self._state)
            if self._elastic_group:
                self._elastic_group.statistics.load()
            self._swapped = local, _clone(self._state.tensors())
        try:
            sites = self._elastic_group
            with (
                self._allow_signal(is_allowed=True),
                sites.membership.activity.doing("evaluates") if sites else nullcontext(),
            ):
                yield
        except BaseException:
            self._restore_local(alone=True)
            raise
        with self._guard() if self._shard_group else nullcontext():
            self._restore_local()

    def average_gradients(
        self, optimizer: Optimizer | None = None, *, scaler: Any = None, tokens: float | Tensor | None = None
    ) -> None:
        """Under "allreduce", average the gradients now instead of in the next step. Every rank must call this method.

        Call it after the last backward pass to read or change the average, as with DDP. The clipping functions of torch
        and Accelerate do so by themselves. The loop may then skip the step. The same holds while "auto" takes exact
        steps. Otherwise each rank keeps its own gradients.

        Args:
            optimizer: The optimizer that steps next. Default: all optimizers.
            scaler: The loop's `GradScaler`, if it has one. Call its `unscale_` first.
            tokens: The number of terms over which this process's loss is a mean, if its examples differ in length.
                Sites then count by those. All must pass it, or none.
        """
        selected = self._setup.optimizers if optimizer is None else unwrap_optimizers(optimizer)
        if tokens is not None and not self._finished:
            self._progress.feed.count_tokens(_to_number("tokens", tokens), has_ranks=self.comm.size > 1)
        for group, candidate in zip(self._groups, self._setup.optimizers, strict=False):
            is_selected = candidate in selected or self._elastic_group  # A site has one runner for all.
            for runner in group.runners if is_selected and not self._finished else ():
                runner.average_gradients(scaler)

    @with_default_modes
    def state_dict(self) -> dict[str, Tensor]:
        """Return a copy of this rank's weights, buffers and strategy state. This method does not communicate.

        The state can differ between ranks and does not include the optimizers. To resume exactly, every rank must save
        its own state and its optimizers' state dicts after the same step. With `torch.distributed.checkpoint`, give
        each rank its own key.

        The state of a sharded module consists of DTensors, one per parameter. Give each site its own key.
        `torch.distributed.checkpoint` can then load it with another number of processes per site.
        """
        self._exported_step = self.steps
        if self._checkpoints:
            self._checkpoints.note_own_state()
        return self._export()

    @with_default_modes
    def _export(self, views: ExitStack | None = None) -> dict[str, Tensor]:
        self._reshard()
        with torch.no_grad(), self._allow_signal(is_allowed=False):
            state = self._format.export_runners((self.rank, self.size), views)
            return state | self._format.export_module(_clone(self._get_local_tensors()))

    @with_default_modes
    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore the weights, buffers and strategy state. Every rank must call this method.

        Args:
            state: The dictionary that `state_dict` returned on the same rank. Another rank's dictionary is accepted if
                all ranks had the same weights and strategy state, as they do under "allreduce" without compression.

        Raises:
            UsageError: `state` does not fit this run, because it was saved with a different strategy, module or number
                of optimizers, or holds values that are specific to another rank. The error is also raised if some
                ranks call this method and others do not.
        """
        if self._runners[0].has_ended and not self._finished:
            raise UsageError("Training has taken all its steps. Load only the module's weights, or call spread again.")
        self._setup.events.has_loaded_itself = True
        if self._checkpoints:
            self._checkpoints.note_own_state()
        if not self._load(state) and not is_hosted():  # A hosted site has said whose state it has instead.
            saved = int(state["steps"])
            notice(f"The state dict of step {saved:,} is ignored, because the job is at step {self.steps:,}.")

    def _load(self, state: Mapping[str, Tensor]) -> bool:
        """Load `state` unless the job is beyond it, and return whether it was loaded."""
        runner_states = list[dict[str, Tensor]]()
        problem = ""
        self._reshard()
        try:
            runner_states = self._format.read_runners(state, (self.rank, self.size))
        except UsageError as error:
            problem = error.marked
        with self._guard():
            self._runners[0].check_all_loading()
            problems = all_gather_object(
                self.comm, self._shard_group.share_text(problem) if self._shard_group else problem
            )
        if problem := problem or next(filter(None, problems), ""):
            raise UsageError(problem)  # on all ranks, before anything has changed, so that the loop can continue
        sites = self._elastic_group
        steps = int(runner_states[0]["steps"])
        if not sites or steps >= self.steps:  # Offering the state lets a newcomer ask for them.
            self._format.restore_notes(state)
        if sites and not sites.offer_state(runner_states[0], steps):
            return False
        with self._guard():
            self._restore_local()
            if (tensors := self._format.read_module(state)) is not None:
                self._state.load(tensors)
            for runner, runner_state in zip(self._runners, runner_states, strict=True):
                runner.load(runner_state)
        return True

    def _get_local_tensors(self) -> dict[str, Tensor]:
        """Return this rank's own buffers and other module state, even inside a `with self.synchronized()` block.

        That block temporarily installs rank 0's values. Any tensor that the user has changed there is returned as
        changed.
        """
        current = self._state.tensors()
        if not self._swapped:
            return current
        local, synchronized = self._swapped
        changed = {name: x for name, x in current.items() if not is_identical(synchronized.get(name), x)}
        return {name: x for name, x in local.items() if name in current or name not in synchronized} | changed

    def _reshard(self) -> None:
        """Make FSDP free any full parameters that it has left gathered after a forward pass.

        Gathered parameters hide the shards, and would not reflect new weights that are written to the shards.
        """
        for part in self._fsdp_modules:
            part.reshard()

    def _restore_local(self, *, alone: bool = False) -> None:
        if self._swapped and not self._finished:
            self._reshard()
            with default_modes(), torch.no_grad():
                tensors = self._get_local_tensors()
                for runner in self._runners:
                    runner.synchronized.swap_out(runner.edits, alone=alone)
                if tensors:
                    self._state.load(tensors)
        self._swapped = None

    def _announce_load(self) -> None:
        for runner in self._runners:
            runner.edits.announced = True
        if self._checkpoints:
            self._checkpoints.note_own_state(is_loaded=True)

    @contextmanager
    def _guard(self, *, is_whole: bool = False) -> Iterator[None]:
        with own_work, default_modes(), torch.no_grad(), self._allow_signal(is_allowed=False):
            try:
                self._events.guarded_calls += not is_whole
                self._reshard()
                yield
            except BaseException:
                with self._undo:  # reports the error to the other ranks, or raises an error that they have reported
                    if is_whole:
                        self._rescue()
                    raise
            finally:
                self._events.guarded_calls -= not is_whole


@atexit.register
def _close_unfinished() -> None:
    """Save, report and name the loops that an error or a missing `finish` has left open until the program exits."""
    error = getattr(sys, "last_value", None)
    has_failed = error is not None
    for loop in list(_open_loops):
        if loop._finished or loop._owner[0] != os.getpid() or loop._runners[0].has_ended:
            continue
        setup = loop._setup
        may_differ = setup.site_name or (loop.size > 1 and not capabilities_of(loop.strategy).shares_gradients)
        if (may_differ or loop._checkpoints) and loop.steps and not has_failed and loop._progress.workers.process == 0:
            effect = "Its last round is missing, so the workers' weights may differ. " if may_differ else ""
            notice(
                f"The program exits at step {loop.steps:,} without finish(). {effect}Call replica.finish() after the "
                "loop and before saving the model, or use `with anabranch.spread(...) as replica`."
            )
        if error is not None and loop.comm.size > 1:  # The others would wait for this rank, and MPI's exit for them.
            with suppress(Exception):  # The traceback has been printed.
                loop.__exit__(type(error), error, error.__traceback__)
        elif loop._checkpoints and loop._progress.workers.is_one_process:  # Others would wait for each other.
            with default_modes(), loop._undo, suppress(UsageError):
                loop._rescue()


def list_abandoned(claims: Collection[object]) -> list[Spread]:
    """Return this thread's unfinished loops that use any of the optimizers or places in `claims`."""
    with _loops_lock:
        loops = [each for each in _open_loops if each._owner == (os.getpid(), threading.current_thread())]
    return [loop for loop in loops if not loop._finished and loop._claims & {*claims}]


def close_abandoned(optimizers: Sequence[Optimizer], places: Collection[object]) -> None:
    """Close this thread's earlier loops with any of the `optimizers` or `places`, as a notebook's cell leaves them."""
    for loop in list_abandoned([*optimizers, *places]):
        from anabranch.utils.status import announce  # Most loops print nothing.

        announce(f"An earlier call of spread was left at step {loop.steps:,} without finish(), and is now closed.")
        with loop._undo, suppress(UsageError):  # The user may have converted its module meanwhile.
            loop._rescue()


def start_managing(replica: Spread, arguments: "LoopArguments | None", site: "Site | None") -> None:
    """Let `replica` take over the parts of its loop that the `arguments` name, and those of a `site`. Collective."""
    with replica._guard():
        progress = replica._progress
        setup = replica._setup
        runners = replica._runners
        if arguments:
            progress.set_schedules(arguments.schedules, replica._undo)
        if arguments and arguments.directory:
            from anabranch.loop.saving.checkpoints import LoopCheckpoints

            replica._checkpoints = LoopCheckpoints(
                setup, runners, progress, arguments.directory, replica._state, replica._export, replica._load
            )
            replica._checkpoints.start(arguments, replica.strategy, replica._undo)
        if site and site.generators:
            has_resumed = bool(arguments and arguments.plan.resumes)
            device = runners[0].flat.parameters[0].device
            generators = site.generators
            seed = progress.workers.process_seed
            generators.separate(
                device, setup.optimizers, seed, has_restored_torch=has_resumed, splits=bool(setup.split)
            )
            progress.separate_noise = generators.keep_apart
            progress.accept_seeds = generators.accept_seeds
            call_at_end(replica, lambda error: None if error else generators.reunite())
        if site:
            from anabranch.loop.site.unshared import watching_unshared

            replica._undo.enter_context(watching_unshared(setup))
        if arguments and not arguments.plan.is_offer:
            progress.end_if_due()
        progress.follow_schedules()
        if replica._checkpoints:
            replica._checkpoints.await_data()


def end_with_result(replica: Spread, final: "Final") -> None:
    """End the training of `replica` before its first step, with the `final` result that its job has had. Collective."""
    from anabranch.job.site_state import SiteState
    from anabranch.loop.site.generators import skip_training  # A loop without sites needs neither.

    setup = replica._setup
    assert setup.site_processes is not None
    with replica._guard():
        for runner in replica._runners:
            runner.end_at(final.steps)
        replica._progress.restore(final.order, final.steps, final.place)
        SiteState(setup.module, setup.site_processes, setup.averages).load(final.module)
    skip_training(replica._runners[0].flat.parameters[0].device)


def watch_hosted_loop(replica: Spread) -> None:
    """Let the loop of `replica`, which a launcher has started, learn of an early save."""
    from anabranch.hosted.site import process
    from anabranch.loop.site.unshared import EarlySaves  # A loop without the launcher needs neither.

    setup = replica._setup
    progress = replica._progress
    saves = EarlySaves(setup.module)

    def note_save(content: object) -> None:
        if replica._checkpoints and not progress.has_ended:
            replica._checkpoints.note_own_state()
        is_common = replica._finished or replica._swapped or progress.has_ended or progress.is_exact
        is_local = not is_common and setup.elastic_group and replica.size > 1 and progress.own_steps
        is_checkpoint = replica._exported_step == replica.steps and not is_common  # It is for resuming this site.
        if progress.is_in_loop_thread and not is_checkpoint:
            saves.note(content, replica.steps if is_local else None)

    def report_saves() -> None:
        if progress.has_ended and progress.workers.process == 0:
            saves.report()

    process.on_save = note_save
    atexit.register(report_saves)


def leave_clipping(replica: Spread) -> None:
    """Stop watching the clipping of `replica`, because a trainer's callback averages before that."""
    replica._clipping.close()


def call_at_end(replica: Spread, function: Callable[[BaseException | None], None]) -> None:
    """Call `function` when the loop of `replica` ends, with the error that ends it, if any."""
    replica._undo.push(lambda _kind, error, _traceback: function(error))


def view_state(replica: Spread, views: ExitStack) -> dict[str, Tensor]:
    """Return the `state_dict` of `replica` without copies of its large tensors. It is valid until `views` closes."""
    return replica._export(views)


def get_progress(replica: Spread) -> "LoopProgress":
    """Return the length and the position of the loop of `replica`, for a trainer's callback."""
    return replica._progress


def _check_multiple(multiple_of: int) -> int:
    if type(multiple_of) is not int or multiple_of < 1:
        raise UsageError(f"multiple_of must be an integer of at least 1, got {multiple_of!r}.")
    return multiple_of


def _to_number(name: str, value: object, method: str = "mean") -> float:
    """Return `value`, the argument `name` of that `method`, as a float."""
    if isinstance(value, Tensor) and value.numel() == 1:
        return float(value.item())
    try:
        return float(value)  # type: ignore[arg-type]
    except (TypeError, ValueError, RuntimeError):
        message = f"The {name} of {method} must be one number, got {value!r:.80}. Call it once for each."
        raise UsageError(message) from None


def _clone(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor.clone() for name, tensor in tensors.items()}
