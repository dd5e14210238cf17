"""`anabranch.spread`, which adds a distributed training strategy to a training loop that the user writes."""

import copy
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Self

import torch
from torch import Tensor, nn
from torch.distributed import ProcessGroup, Store
from torch.optim import Optimizer

from anabranch.comm.base import Communicator, LinkUsage, get_link_usage
from anabranch.comm.launchers import World, check_ranks_launched, is_standalone
from anabranch.comm.native import AllreduceMode
from anabranch.comm.tensors import all_gather_object, broadcast_text
from anabranch.errors import UsageError, using_python_option_names
from anabranch.integrations.spread.arguments import (
    DEFAULT_STRATEGY,
    check_examples,
    check_optimizers,
    group_parameters,
    resolve_strategy,
    with_optimizer_name,
)
from anabranch.integrations.spread.connection import get_torch_ranks, open_spread_allreduce, open_spread_session
from anabranch.integrations.spread.runner_group import RunnerGroup
from anabranch.integrations.spread.setup import Setup
from anabranch.integrations.spread.state import check_state, is_replicated
from anabranch.integrations.spread.wrappers import (
    BufferBroadcast,
    LoadHook,
    NoSyncHook,
    check_module,
    check_same_weights,
    find_fsdp_modules,
    unwrap_optimizers,
)
from anabranch.models import extra_state
from anabranch.models.state import ModuleState
from anabranch.objectives.sharing import broadcast_module, share_state
from anabranch.optim.stored import pad_json
from anabranch.strategies import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.strategies.registry.parser import StrategyLike, parse_strategy
from anabranch.utils.copy_on_write import is_identical
from anabranch.utils.fields import DefaultStr, to_stored_options
from anabranch.utils.launch_info import ignoring_launcher
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import is_dtensor, to_local
from anabranch.utils.torch_modes import default_modes, with_default_modes

if TYPE_CHECKING:
    from anabranch.integrations.spread.shard_group import ShardGroup
    from anabranch.integrations.spread.sharded_state import ShardedState
    from anabranch.strategies.sync.elastic_group import ElasticGroup

STATE_FORMAT = 4
"""The format version of `Spread.state_dict`.

Format 1 had no header, no module state and only one optimizer. Format 2 did not record the rank. Format 4 holds the
DTensors of a sharded module. The state of any other module still has format 3.
"""
_UNSHARDED_FORMAT = 3

_HEADER = "header"
_MODULE = "module."
_Unsynchronised = NoSyncHook  # deprecated: the name in modules that were pickled inside `spread`


@with_default_modes
def spread(
    module: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    strategy: StrategyLike = DEFAULT_STRATEGY,
    *,
    steps_per_epoch: int | None = None,
    examples: int | None = None,
    backend: World | None = None,
    allreduce: AllreduceMode = "auto",
    process_group: ProcessGroup | None = None,
    broadcast_buffers: bool = True,
    survive: bool = False,
    store: Store | str | None = None,
    join: Store | str | None = None,
    token: str | None = None,
    site: str | None = None,
    min_sites: int | None = None,
    deadline: float | None = None,
    examples_per_step: int | None = None,
    world: World = "auto",
    min_replicas: int | None = None,
    **options: Any,
) -> "Spread":
    """Distribute your own training loop by making every `optimizer.step()` synchronize the ranks with `strategy`.

    Launch the script with torchrun, mpirun or srun, and call this function on every rank. It broadcasts rank 0's module
    and hooks into the optimizer. The loop itself is unchanged. Each rank must train on its own shard of the data, for
    example with a `DistributedSampler`, and all ranks must take the same number of steps.

    Use the result as a context manager, or call its `finish` method after the loop. All ranks then have identical
    weights and buffers, or all raise an error that names the cause. A `DistributedDataParallel` wrapper around the
    module is not needed. If there is one for the same ranks, its gradient averaging is disabled until then. One that
    shares only this rank with `process_group` keeps averaging, so DDP can run inside each site.

    A site is a group of ranks, such as one machine or cluster, that trains one copy of the model as a single worker.
    The module may be sharded inside each site with `fully_shard` or tensor parallelism. `process_group` must then join
    the ranks that hold the same shard, one in each site.

    A rank that waits for another longer than the timeout of the process group raises a `CommunicationError`.

    With `survive` or `store`, sites may fail and join. This works with "auto", which measures the link and chooses its
    own settings, and with "averaging", "diloco", "streaming-diloco", "bmuf" and "slowmo". Sites that name no strategy
    and cannot use "allreduce" get "auto". Loop until `Spread.steps` reaches your limit, because it jumps when a site
    joins or is late.

    Args:
        module: The module to train, on a single device. It may mix dtypes: sums and the strategy's state are kept in
            at least float32, except that NCCL averages the gradients of "allreduce" in their own dtypes.
        optimizer: A torch optimizer, optionally in a Lightning or Accelerate wrapper. Or a list of optimizers with
            disjoint parameters, each of which runs the strategy on its own parameters. If sites may fail and join, they
            run it together, and a step ends once each of them has stepped.
        strategy: The name of a synchronous strategy, such as "allreduce" (gradient averaging, as in DDP), "averaging"
            (local SGD), "diloco" or "gossip". Options may follow it, as in "diloco --every 100". Or a strategy class,
            or an object without a `rule`, such as `DiLoCo(every=100)`.
        steps_per_epoch: Number of optimizer steps in an epoch. Required for "post-local", and for strategies that
            average once per epoch because `every` is not set.
        examples: Number of training examples of this rank. Only the option `weight_by_examples` needs it.
        backend: Communication backend: "mpi" or "torch" (torch.distributed). The default, "auto", joins an existing
            process group or the ranks of the launcher. Without either, the loop runs as a single worker.
        allreduce: "ordered" adds in rank order, so that the result is bitwise identical on every backend. "native"
            gives that up, and sums through your process group, or without one through MPI, Gloo or NCCL. The default,
            "auto", is "native" if each rank has its own GPU, and otherwise "ordered".
        process_group: The torch.distributed group whose ranks train together. Only they call this function.
            Default: the default process group, if it is initialized.
        broadcast_buffers: Whether "allreduce" broadcasts rank 0's buffers after each step, as DDP does.
        survive: Whether to continue without ranks that fail. It needs torch.distributed.
        store: The coordinator at which separately started sites meet: "https://HOST:PORT" for one with keys, which
            relays all traffic, or else "HOST:PORT" or a torch.distributed store. A site is the ranks that shard the
            module, or those of `process_group` or of a DDP wrapper, or else this process. "allreduce" takes exactly
            `min_sites` sites, ends if one fails, and cannot be relayed.
        join: Another name of `store`, as in `fit` and `anabranch train`.
        token: This site's token from `anabranch invite`, for an https:// address. If it holds that address, `store` may
            be left out. Default: the environment variable ANABRANCH_TOKEN.
        site: With `store`, the name of this site, which should also select its data. Default: the name in the token,
            or else the host name and the process ID.
        min_sites: Number of sites below which training waits, with `survive` or `store`. Default: 1.
        deadline: Seconds after which a slow site ends its round with the steps that it has taken, and continues at the
            job's step. One that does not answer is dropped, and rejoins. Default: no limit.
        examples_per_step: Number of examples that the whole site trains on in a step. If all sites pass it, their
            updates are weighted by it.
        world: Deprecated name of `backend`.
        min_replicas: Deprecated name of `min_sites`.
        options: Options of a strategy name or class, such as `every=100` (steps between two synchronizations)
            or `compress="int8"` (message compression). The class of each strategy documents its options.

    Returns:
        A `Spread`, which provides the rank, the number of ranks, and the strategy's state for checkpoints.

    Raises:
        UsageError: The strategy, the module or an optimizer is not supported, or their settings differ between ranks.

    Example:
        >>> import anabranch
        >>> import torch
        >>> model = torch.nn.Linear(4, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> batches = torch.ones(8, 16, 4)
        >>> with anabranch.spread(model, optimizer, "averaging", every=4) as group:
        ...     for x in batches[group.rank :: group.size]:
        ...         optimizer.zero_grad()
        ...         model(x).square().mean().backward()
        ...         optimizer.step()
        >>> group.rank, group.size  # without a launcher there is one worker
        (0, 1)
    """
    with using_python_option_names():
        renamed = {"backend": backend, "world": world, "min_sites": min_sites, "min_replicas": min_replicas}
        options = to_stored_options(renamed | options, {"world": "auto"})
        world = options.pop("world")
        min_sites = options.pop("min_replicas")
        if store is not None and join is not None:
            raise UsageError("join and store are two names of one argument. Remove one of them.")
        store = join if store is None else store
        if store is None and token is not None:
            from anabranch.sites import find_token_address  # A loop without sites loads none of that package.

            store = find_token_address(token=token)
        if isinstance(strategy, DefaultStr) and (survive or store is not None):
            from anabranch.integrations.spread.elastic import choose_site_strategy

            strategy = choose_site_strategy(store, min_sites, deadline, options)
        resolved_strategy = resolve_strategy(strategy, options, steps_per_epoch)
        optimizers = unwrap_optimizers(optimizer)
        check_examples(examples, resolved_strategy)
        if store is not None:
            check_optimizers(optimizers, resolved_strategy)
        check_module(module)
        for part in find_fsdp_modules(module):  # a forward pass may have left gathered parameters in the module
            part.reshard()
        sizes = [len(group) for group in group_parameters(module, optimizers)]
        if store is None:
            check_ranks_launched(world, 1)
        with ignoring_launcher(is_standalone(world)), ExitStack() as undo:
            shards = _open_shard_group(module, undo)
            sites = None
            elastic = None
            if survive or any(
                option is not None for option in (store, token, site, min_sites, deadline, examples_per_step)
            ):
                from anabranch.integrations.spread.elastic import ElasticOptions

                elastic = ElasticOptions(
                    survive, store, site, min_sites, deadline, process_group, examples, token, examples_per_step
                )
                elastic.check(resolved_strategy, optimizers, world, allreduce)
            if elastic and store is not None:
                parsed = parse_strategy(strategy, options)
                comm, sites, resolved_strategy = elastic.join(module, parsed, resolved_strategy, shards, undo)
                torch_ranks = get_torch_ranks(comm.alone(), None)
            else:
                launch = undo.enter_context(ExitStack())
                comm = launch.enter_context(
                    open_spread_session("torch" if survive else world, allreduce, process_group)
                )
                if shards:
                    shards.check_group(process_group)
                torch_ranks = get_torch_ranks(comm, process_group)
                _check_same_arguments(
                    comm, resolved_strategy, f"{steps_per_epoch=}, {allreduce=}, {sizes} trained parameters, {survive=}"
                )
                _check_same_sharding(comm, shards)
                if comm.size > 1:
                    check_optimizers(optimizers, resolved_strategy)
                if not survive:
                    comm = undo.enter_context(
                        open_spread_allreduce(comm, world, allreduce, process_group, resolved_strategy, module)
                    )
            broadcast_module(comm, module)
            if elastic and survive and comm.size > 1:
                comm, sites = elastic.start_job(module, resolved_strategy, shards, comm, launch, undo)
            return Spread(
                module,
                optimizers,
                with_optimizer_name(resolved_strategy, optimizers),
                comm,
                steps_per_epoch,
                undo,
                broadcast_buffers=broadcast_buffers,
                examples=examples,
                torch_ranks=torch_ranks,
                site=shards,
                sites=sites,
            )


def _check_same_arguments(comm: Communicator, strategy: Strategy, others: str) -> None:
    name = strategy if catalogue.name_of(strategy) else type(strategy).__name__
    settings = re.sub(r" at 0x\w+", "", f"{name}, {others}")  # the address of a function, such as `outer_optimizer`
    if (leader_settings := broadcast_text(comm, settings)) != settings:
        raise UsageError(
            f"The arguments of spread differ between ranks: this rank has {settings}, but rank 0 has "
            f"{leader_settings}. Pass the same arguments on all ranks."
        )


def _open_shard_group(module: nn.Module, undo: ExitStack) -> "ShardGroup | None":
    if not any(map(is_dtensor, module.parameters())):
        return None
    from anabranch.integrations.spread.shard_group import ShardGroup

    return ShardGroup(module, undo)


def _check_same_sharding(comm: Communicator, shards: "ShardGroup | None") -> None:
    local = shards.describe_shards() if shards else {}
    first = json.loads(broadcast_text(comm, json.dumps(local)))
    for name in local | first:
        if local.get(name) != first.get(name):
            raise UsageError(
                f"The ranks of process_group hold different parts of {name}: rank {comm.rank} has "
                f"{local.get(name, 'all of it')}, but rank 0 has {first.get(name, 'all of it')}. Shard the module in "
                "the same way in every site, and join the ranks that hold the same shard."
            )


class Spread:
    """A handle to the strategy that `anabranch.spread` has attached to your optimizers.

    Create it with `anabranch.spread`, not directly. As a context manager, it calls `finish` when the block ends
    normally. If the block raises an exception, it removes its hooks and reports the failure to the other ranks. Use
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
    ) -> None:
        self.comm = comm
        self.strategy = strategy
        self._elastic_group = sites
        self._shard_group = site
        self._fsdp_modules = find_fsdp_modules(module)
        # Inside `synchronized`: this rank's buffers and other module state, and those that it was given instead.
        self._has_reported_edit = False
        self._swapped: tuple[dict[str, Tensor], dict[str, Tensor]] | None = None
        self._name = catalogue.name_of(strategy) or type(strategy).__name__
        self._finished = False
        buffers = BufferBroadcast(
            module, enabled=broadcast_buffers and capabilities_of(strategy).averages_gradients and comm.size > 1
        )
        setup = Setup(
            module, unwrap_optimizers(optimizer), comm, steps_per_epoch, buffers, self._guard, examples, site, sites
        )
        self._setup = setup
        with torch.no_grad():
            # Sites agree on one sequence of rounds, so there all optimizers share a runner.
            groups = group_parameters(module, setup.optimizers[:1] if sites else setup.optimizers)
            self._groups = [
                RunnerGroup(setup, number, parameters, copy.deepcopy(strategy) if number else strategy)
                for number, parameters in enumerate(groups)
            ]
        self._runners = [runner for group in self._groups for runner in group.runners]
        self._sharded = [] if site is None else self._describe_sharded_states(site)
        self._state = ModuleState(module, [runner.flat for runner in self._runners])
        self._undo = undo.pop_all()
        self._undo.callback(setattr, self, "_finished", True)
        for runner in self._runners:
            self._undo.callback(runner.flat.release)
            self._undo.enter_context(runner.hooked())
        with self._guard():
            torch_ranks = get_torch_ranks(comm, None) if torch_ranks is None else torch_ranks
            no_sync = NoSyncHook(module, self._undo, buffers, torch_ranks)
            if site:  # an error on any rank so far reaches all others
                comm.barrier()
                site.barrier()
        self._undo.enter_context(module.register_forward_pre_hook(no_sync))
        hook = LoadHook(self._announce_load)
        for submodule in module.modules():
            if not isinstance(submodule, torch.jit.ScriptModule):
                self._undo.enter_context(submodule.register_load_state_dict_post_hook(hook))  # type: ignore[no-untyped-call]

    def _describe_sharded_states(self, shards: "ShardGroup") -> list["ShardedState"]:
        from anabranch.integrations.spread.sharded_state import ShardedState

        return [ShardedState(shards, runner) for runner in self._runners]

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
        return min(runner.task.steps for runner in self._runners)

    @property
    def membership_log(self) -> Sequence[Mapping[str, Any]]:
        """A list with an entry for each synchronization round of this site, and for each time it joined a running job.

        A round's entry has its "step" and its "contributors", the sites whose updates were averaged. The log is empty
        unless `spread` was called with `survive` or `store`. With "auto" or `carry`, it has the last 10,000 entries.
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

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *failure: Any) -> None:
        if failure[0] is None:
            self.finish()
        else:
            with default_modes():
                self._undo.__exit__(*failure)

    def finish(self) -> None:
        """Synchronize the ranks a last time and remove the hooks. Every rank must call this method.

        It completes the strategy's current round, broadcasts rank 0's buffers and checks that all ranks have the same
        weights. Further calls do nothing.

        Raises:
            UsageError: The ranks have taken different numbers of steps, or have different weights.
            DivergedError: The weights are infinite or NaN.
        """
        if self._finished:
            return
        setup = self._setup
        is_first_of_several = self.rank == 0 and self.size > 1
        with self._guard(), self._undo:
            self._restore_local()
            loaded = [runner.finish() for runner in self._runners]
            share_state(setup.comm, self._state)
            parameters = dict(setup.module.named_parameters())
            check_same_weights(setup.comm, parameters, setup.optimizers, self.steps, loaded=any(loaded))
        if is_first_of_several and (warning := capabilities_of(self.strategy).exchange.describe_short_run(self.steps)):
            with using_python_option_names():
                notice(warning)

    @contextmanager
    def synchronized(self) -> Iterator[None]:
        """Give the module the same weights and buffers on all ranks, to evaluate or save it. Every rank must enter.

        Between two synchronizations, each rank has its own model. Inside this context the module has the weights that
        `finish` would produce now (without compression), and rank 0's buffers. Afterwards each rank gets its own model
        back, so training is not affected. Do not step an optimizer inside it. In fault-tolerant training, each
        worker may enter independently. It gets the weights of the last synchronization, and keeps its own buffers.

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
        if self._finished or self._swapped:
            yield
            return
        with self._guard():
            for runner in self._runners:
                runner.use_synchronized_weights()
            local = _clone(self._state.tensors())
            share_state(self.comm, self._state)
            self._swapped = local, _clone(self._state.tensors())
        try:
            yield
        except BaseException:
            self._restore_local(alone=True)
            raise
        with self._guard() if self._shard_group else nullcontext():
            self._restore_local()

    def average_gradients(self, optimizer: Optimizer | None = None, *, scaler: Any = None) -> None:
        """Under "allreduce", average the gradients now instead of in the next step. Every rank must call this method.

        Call it between the last backward pass and gradient clipping, to clip the average as with DDP. The optimizer's
        step must follow. With other strategies, each rank clips its own gradients and this method does nothing.

        Args:
            optimizer: The optimizer that steps next. Default: all optimizers.
            scaler: The loop's `GradScaler`, if it has one. Call its `unscale_` first.
        """
        selected = self._setup.optimizers if optimizer is None else unwrap_optimizers(optimizer)
        for group, candidate in zip(self._groups, self._setup.optimizers, strict=False):
            for runner in group.runners if candidate in selected and not self._finished else ():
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
        self._reshard()
        state = {_HEADER: self._make_header()}
        with torch.no_grad():
            for number, group in enumerate(self._groups):
                entries = self._sharded[number].export(group.state()) if self._shard_group else group.state()
                state |= {_get_key_prefix(number) + name: tensor for name, tensor in entries.items()}
            tensors = _clone(self._get_local_tensors())
            tensors = self._shard_group.distribute_state(tensors) if self._shard_group else tensors
            return state | {_MODULE + name: tensor for name, tensor in tensors.items()}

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
        prefixes = [_get_key_prefix(number) for number in range(1, len(self._groups))]
        first = {name: x for name, x in state.items() if not name.startswith((_HEADER, _MODULE, *prefixes))}
        runner_states = [first, *(_select_entries(state, prefix) for prefix in prefixes)]
        problem = ""
        self._reshard()
        try:
            runner_states = self._prepare_states(state.get(_HEADER), runner_states)
        except UsageError as error:
            problem = error.marked
        with self._guard():
            self._runners[0].check_all_loading()
            problems = all_gather_object(
                self.comm, self._shard_group.share_text(problem) if self._shard_group else problem
            )
        if problem := problem or next(filter(None, problems), ""):
            raise UsageError(problem)  # on all ranks, before anything has changed, so that the loop can continue
        if self._elastic_group and not self._elastic_group.offer_state(
            runner_states[0], saved := int(runner_states[0]["steps"])
        ):
            notice(f"The state dict of step {saved:,} is ignored, because the job is at step {self.steps:,}.")
            return
        with self._guard():
            self._restore_local()
            if _HEADER in state:
                self._state.load({name: to_local(x) for name, x in _select_entries(state, _MODULE).items()})
            for runner, runner_state in zip(self._runners, runner_states, strict=True):
                runner.load(runner_state)

    def _make_header(self) -> Tensor:
        """Return the header of a state dict. It is padded to a fixed length, for `torch.distributed.checkpoint`."""
        version = STATE_FORMAT if self._shard_group else _UNSHARDED_FORMAT
        fields = {"format": version, "strategy": self._name, "optimizers": len(self._setup.optimizers)}
        text = json.dumps(fields | {"rank": [self.rank, self.size]}, separators=(",", ":"))
        header = torch.tensor(list(text.encode()), dtype=torch.uint8, device="cpu")
        return pad_json(header, len(extra_state.encode(_HEADER, fields)))

    @torch.no_grad()
    def _prepare_states(
        self, encoded_header: Tensor | None, runner_states: list[dict[str, Tensor]]
    ) -> list[dict[str, Tensor]]:
        """Validate the strategy states from a checkpoint, and return them as the flat tensors that this rank loads.

        `runner_states` has the saved state of each optimizer's strategy, and `encoded_header` is the checkpoint's
        header, if it has one. Raise a `UsageError` if they do not match the current strategy, module or rank.
        """
        header = {} if encoded_header is None else extra_state.decode(encoded_header, torch.device("cpu"))
        if header.get("format", 1) > STATE_FORMAT:
            raise UsageError(
                f"The state dict has format {header['format']}, which this version of Anabranch cannot read. Upgrade "
                "Anabranch."
            )
        optimizers = len(self._setup.optimizers)
        if header and (header["strategy"], header["optimizers"]) != (self._name, optimizers):
            raise UsageError(
                f"The state dict was saved with strategy {header['strategy']} and {header['optimizers']} optimizer(s), "
                f"but this loop uses {self._name} and {optimizers}. Resume with the same strategy and "
                "optimizers, or load only the module's weights."
            )
        if (header.get("format") == STATE_FORMAT) != bool(self._shard_group):
            saved, current = ("an unsharded", "sharded") if self._shard_group else ("a sharded", "not sharded")
            raise UsageError(
                f"The state dict belongs to {saved} module, but this one is {current}. Apply fully_shard in both "
                "runs, even with one process per site, or load only the module's weights."
            )
        if self._shard_group:
            runner_states = [each.flatten(x) for each, x in zip(self._sharded, runner_states, strict=True)]
        pairs = zip(self._groups, runner_states, strict=True)
        runner_states = [dict(part) for group, state in pairs for part in group.split_state(state)]
        rank, size = header.get("rank", (self.rank, self.size))
        for runner, runner_state in zip(self._runners, runner_states, strict=True):
            check_state(runner_state, runner.state(), runner.task, built_in=runner.built_in)
            if (
                (rank, size) != (self.rank, self.size)
                and not self._elastic_group
                and not is_replicated(runner_state, runner.task, built_in=runner.built_in)
            ):
                raise UsageError(
                    f"Rank {self.rank} of {self.size} got the state dict of rank {rank} of {size}, but under "
                    f"{self._name} each rank has its own state. Give every rank its own file, or its own key in "
                    "torch.distributed.checkpoint. To change the number of ranks, load only the module's weights."
                )
        return runner_states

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
                is_edited = [runner.synchronized.swap_out(runner.edits, alone=alone) for runner in self._runners]
                is_edited += [tensors.get(name) is not local for name, local in self._swapped[0].items()]
                if tensors:
                    self._state.load(tensors)
            self._swapped = None
            if any(is_edited) and not (alone or self._has_reported_edit):
                self._has_reported_edit = True
                notice(
                    "The weights or buffers were changed inside synchronized(), and training continues with the "
                    "change. Release 0.2 undid it. To keep training unaffected, change a copy of the module."
                )
        self._swapped = None

    def _announce_load(self) -> None:
        for runner in self._runners:
            runner.edits.announced = True

    @contextmanager
    def _guard(self) -> Iterator[None]:
        with default_modes(), torch.no_grad():
            try:
                self._reshard()
                yield
            except BaseException:
                with self._undo:  # reports the error to the other ranks, or raises an error that they have reported
                    raise


def _clone(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor.clone() for name, tensor in tensors.items()}


def _get_key_prefix(number: int) -> str:
    """Return the prefix of the state dict keys of the optimizer with index `number`. It is empty for the first."""
    return f"{number}/" if number else ""


def _select_entries(state: Mapping[str, Tensor], prefix: str) -> dict[str, Tensor]:
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}
