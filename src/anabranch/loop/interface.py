"""`anabranch.spread`, which adds a distributed training strategy to a training loop that the user writes."""

import inspect
import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

from torch import nn
from torch.distributed import ProcessGroup, Store
from torch.optim import Optimizer

from anabranch.comm.base import Communicator
from anabranch.comm.launchers import BackendName, check_ranks_launched, is_standalone
from anabranch.comm.native import AllreduceMode
from anabranch.comm.tensors import broadcast_text
from anabranch.errors import UsageError, using_python_option_names
from anabranch.loop.arguments import (
    DEFAULT_STRATEGY,
    Resolved,
    SiteOptions,
    StrategyRequest,
    check_examples,
    check_optimizers,
    check_split,
    explaining_wrong_call,
    group_parameters,
    has_unset_steps_field,
    with_optimizer_name,
)
from anabranch.loop.handle import Spread as Spread
from anabranch.loop.handle import close_abandoned, start_managing
from anabranch.loop.ranks.connection import (
    get_torch_ranks,
    is_mpi_communicator,
    open_spread_allreduce,
    open_spread_session,
)
from anabranch.loop.saving.state import STATE_FORMAT as STATE_FORMAT
from anabranch.loop.wrappers import (
    check_module,
    find_ddp_group,
    find_fsdp_modules,
    unwrap_optimizers,
)
from anabranch.objectives.sharing import broadcast_module
from anabranch.strategies import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import FIELD_PREFIX
from anabranch.strategies.registry.parser import StrategyLike
from anabranch.utils.launch_info import ignoring_launcher, is_checked, is_hosted
from anabranch.utils.option_names import resolve_alias
from anabranch.utils.torch_compat import is_dtensor
from anabranch.utils.torch_modes import with_default_modes

if TYPE_CHECKING:
    from mpi4py.MPI import Comm

    from anabranch.loop.plan import LoopPlan
    from anabranch.loop.shard_group import ShardGroup


@with_default_modes
@explaining_wrong_call
def spread(
    module: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    strategy: StrategyLike = DEFAULT_STRATEGY,
    *,
    steps: "int | LoopPlan | None" = None,
    scheduler: Any = None,
    out: str | os.PathLike[str] | None = None,
    backup: str | os.PathLike[str] | None = None,
    agree: Mapping[str, Any] | None = None,
    averages: Sequence[Any] | None = None,
    steps_per_epoch: int | None = None,
    examples: int | None = None,
    backend: BackendName | None = None,
    allreduce: AllreduceMode = "auto",
    process_group: "ProcessGroup | Comm | None" = None,
    broadcast_buffers: bool = True,
    survive: bool = False,
    store: Store | str | None = None,
    join: Store | str | None = None,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    site: str | None = None,
    min_sites: int | None = None,
    start_sites: int | None = None,
    deadline: float | None = None,
    examples_per_step: int | None = None,
    split_batches: bool | None = None,
    loss_reduction: Literal["mean", "sum"] | None = None,
    max_share: float | None = None,
    **options: Any,
) -> "Spread":
    """Distribute your own training loop by making every `optimizer.step()` synchronize the ranks with `strategy`.

    Launch the script with torchrun, mpirun or srun, and call this function on every rank. It broadcasts rank 0's module
    and hooks into the optimizer. The loop itself is unchanged. Each rank must train on its own shard of the data or use
    `Spread.prepare`, and all ranks must take the same number of steps.

    Use the result as a context manager, or call its `finish` method after the loop. All ranks then have identical
    weights and buffers, or all raise an error that names the cause. A `DistributedDataParallel` wrapper around the
    module is not needed. If there is one for the same ranks, its gradient averaging is disabled until then. One that
    shares only this rank with `process_group` keeps averaging, so DDP can run inside each site.

    A site is a group of ranks, such as one machine or cluster, that trains one copy of the model as a single worker.
    The module may be sharded inside each site with `fully_shard` or tensor parallelism. `process_group` must then join
    the ranks that hold the same shard, one in each site.

    A rank that waits for another longer than the timeout of the process group raises a `CommunicationError`.

    With `survive` or `store`, sites may fail and join. Those that split their batches and name no strategy take exact
    steps, which give the result of one machine. "auto" may change to local steps on a slow link, and is the default for
    sites that add their batches. "allreduce", "averaging", "diloco", "streaming-diloco", "bmuf" and "slowmo" work too.
    Take the batches from `Spread.prepare` or `Spread.batches`, because the step jumps when a site joins or is late.

    Under `anabranch host` or `join`, the launcher supplies the token, `split_batches` and the job's strategy, unless
    the call passes them.

    Args:
        module: The module to train, on a single device. It may mix dtypes: sums and the strategy's state are kept in
            at least float32, except that NCCL averages the gradients of "allreduce" in their own dtypes.
        optimizer: A torch optimizer, optionally in a Lightning or Accelerate wrapper. Or a list of optimizers with
            disjoint parameters, each of which runs the strategy on its own parameters. If sites may fail and join, they
            run it together, and a step ends once each has stepped, or else with its batch.
        strategy: The name of a synchronous strategy, such as "allreduce" (gradient averaging, as in DDP), "averaging"
            (local SGD), "diloco" or "gossip". Options may follow it, as in "diloco --every 100". Or a strategy class,
            or an object without a `rule`, such as `DiLoCo(every=100)`.
        steps: Number of optimizer steps of the whole job, which must be equal at all workers. The last one ends with a
            synchronization. "auto", "diloco" and "streaming-diloco" fit their period and outer settings to it.
        scheduler: A learning rate scheduler that your loop advances, or a list of them. It follows when the step
            jumps. A `ReduceLROnPlateau` acts on the mean of the sites' metrics.
        out: Directory in which the loop is saved every minute or so, while it waits for sites, on SIGTERM, after an
            error and at its end. If it has a checkpoint, the module, optimizers, schedulers and batches resume from it.
        backup: URL to which `out` is backed up, such as "s3://bucket/job". An empty `out` is filled from it.
        agree: Values that give the weights their meaning, such as `{"classes": classes}`. A worker or a checkpoint
            with others is refused.
        averages: Copies that follow the module, such as an `AveragedModel`, timm's `ModelEmaV3` or the `EMAModel` of
            diffusers. They are saved in `out` and sent to a site that joins. All workers end with their mean.
        steps_per_epoch: Number of optimizer steps in an epoch. Required for "post-local", and for strategies that
            average once per epoch because `every` is not set. A pass of `Spread.prepare` then has that many steps.
        examples: Number of training examples of this rank. Only the option `weight_by_examples` needs it, and with
            `split_batches` it replaces the size of the loader's data.
        backend: Communication backend: "mpi" or "torch" (torch.distributed). The default, "auto", joins an existing
            process group or the ranks of the launcher. Without either, the loop runs as a single worker.
        allreduce: "ordered" adds in rank order, so that the result is bitwise identical on every backend. "native"
            gives that up, and sums through your process group, or without one through MPI, Gloo or NCCL. The default,
            "auto", is "native" if each rank has its own GPU, and otherwise "ordered".
        process_group: The torch.distributed group or mpi4py communicator whose ranks train together. Only they call
            this function. Default: the default process group, if it is initialized.
        broadcast_buffers: Whether "allreduce" broadcasts rank 0's buffers after each step, as DDP does.
        survive: Whether to continue without ranks that fail. It needs torch.distributed.
        store: The coordinator at which separately started sites meet: "https://HOST:PORT" for one with keys, which
            relays all traffic, or else "HOST:PORT" or a torch.distributed store. A site is the ranks that shard the
            module, or those of `process_group` or of a DDP wrapper, or else this process.
        join: Another name of `store`, as in `fit` and `anabranch train`.
        token: This site's token from `anabranch invite`, for an https:// address. If it holds that address, `store` may
            be left out. Default: the environment variable ANABRANCH_TOKEN.
        token_file: A file with that token, in place of `token`.
        site: With `store`, the name of this site, which should also select its data. Default: the name in the token,
            or else the host name and the process ID.
        min_sites: Number of sites below which training waits, with `survive` or `store`. Default: 1.
        start_sites: Number of sites for which a job waits at its start. It then continues with `min_sites`.
        deadline: Seconds after which a slow site ends its round with the steps that it has taken, and continues at the
            job's step. One that does not answer is dropped, and rejoins. Default: no limit.
        examples_per_step: Number of examples that the whole site trains on in a step. If all sites pass it, their
            updates are weighted by it.
        split_batches: Whether the sites divide each batch of `Spread.prepare` or `Spread.batches` by their speeds, so
            that the same steps end sooner. All sites must pass it. By default, each adds a batch of its own.
        loss_reduction: With `split_batches`, whether the loss is a "mean" or a "sum" over its batch. By default, that
            is read from its graph, and a trainer also tests it. A loop counts a sum that it scales as a mean.
        max_share: With `split_batches`, the largest fraction of a batch that this site has the memory for. If the
            others cannot take the rest, the batch shrinks, with a notice.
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
    with using_python_option_names(), ExitStack() as launcher:
        if isinstance(steps, int) and has_unset_steps_field(strategy, options):
            options[f"{FIELD_PREFIX}steps"] = steps
            steps = None
        options = {name: resolve_alias(name, value) for name, value in options.items()}
        backend = resolve_alias("backend", backend or "auto")
        loop = {"steps": steps, "scheduler": scheduler, "out": out, "backup": backup, "agree": agree}
        loop = {name: value for name, value in loop.items() if value is not None}
        request = StrategyRequest(strategy, options, steps_per_epoch, _PARAMETERS)
        sites = SiteOptions.from_keywords(
            {
                "survive": survive,
                "store": store,
                "join": join,
                "token": token,
                "token_file": token_file,
                "site": site,
                "min_sites": min_sites,
                "start_sites": start_sites,
                "deadline": deadline,
                "examples_per_step": examples_per_step,
                "split_batches": split_batches,
                "max_share": max_share,
            }
        )
        hosted = None
        if is_hosted():
            from anabranch.loop.site.hosted import enter_launched_job  # It loads the package `sites`.

            hosted = enter_launched_job(module, optimizer, process_group, request, sites, loop, launcher)
            request, sites, loop, _ = hosted
        if is_checked():  # It meets no other worker.
            backend = "auto"
            allreduce = "auto"
            examples = None
        if sites.token is not None or sites.token_file is not None:
            from anabranch.sites import resolve_token  # A loop without sites loads none of that package.

            store, token = resolve_token(sites.store, sites.token, sites.token_file)
            sites = replace(sites, store=store, token=token)
        torch_group = cast("ProcessGroup | None", process_group)
        if is_mpi_communicator(process_group):
            _check_mpi_group(module, backend, has_sites=sites.has_sites)
            backend = "mpi"
            torch_group = None
        resolved = request.resolve(sites)
        if hosted:
            hosted.note_options(resolved)
        check_module(module)
        optimizers = unwrap_optimizers(optimizer)
        check_examples(examples, resolved.strategy, splits=bool(sites.split_batches))
        check_split(sites.split_batches, sites.examples_per_step, loss_reduction, sites.max_share)
        if sites.store is not None:
            check_optimizers(optimizers, resolved.strategy, has_sites=True)
        for part in find_fsdp_modules(module):  # a forward pass may have left gathered parameters in the module
            part.reshard()
        sizes = [len(group) for group in group_parameters(module, optimizers)]
        copies = None
        if averages is not None:
            from anabranch.loop.averages import Averages

            copies = Averages(averages, module)
        if sites.store is None and not is_checked():
            check_ranks_launched(backend, 1)
        with ignoring_launcher(is_standalone(backend)), ExitStack() as undo:
            shards = _open_shard_group(module, undo)
            joined = None
            builder = None
            if not sites.is_empty:
                from anabranch.loop.site.builder import SiteBuilder

                builder = SiteBuilder(sites, optimizers, torch_group, examples, copies)
                builder.check(resolved.strategy, backend, allreduce)
            name = builder.find_name() if builder else ""
            places = _list_places(name, sites.store, loop.get("out"))
            close_abandoned(optimizers, places)
            managed = None
            if loop:
                from anabranch.loop.loop_arguments import LoopArguments

                if builder and not name and "backup" in loop:
                    raise UsageError("backup needs a name that the site has at each start. Pass site too.")
                managed = LoopArguments(loop, name, optimizers)
                builder = builder and replace(builder, plan=managed.plan)
            is_finished = bool(sites.final or (managed and managed.is_finished))
            if builder and sites.store is not None:
                joined = builder.join(module, request, shards, undo, is_finished=is_finished)
                comm = joined.comm
                resolved = Resolved(joined.strategy)
                torch_ranks = get_torch_ranks(comm.alone(), None)
            elif is_checked():
                from anabranch.loop.site.builder import make_checked_site

                joined = make_checked_site(module, resolved.strategy, shards, torch_group, undo)
                comm = joined.comm
                torch_ranks = get_torch_ranks(comm.alone(), None)
            else:
                launch = undo.enter_context(ExitStack())
                comm = launch.enter_context(
                    open_spread_session("torch" if sites.survive else backend, allreduce, process_group)
                )
                if shards:
                    shards.check_group(torch_group)
                torch_ranks = get_torch_ranks(comm, process_group)
                if managed:
                    managed.plan.check_same(comm)
                resolved = request.resolve(sites, managed.plan if managed else None, comm.size)
                others = f"{steps_per_epoch=}, {allreduce=}, {sizes} trained parameters, survive={sites.survive}"
                _check_same_arguments(comm, resolved.strategy, others)
                _check_same_sharding(comm, shards)
                if comm.size > 1:
                    check_optimizers(optimizers, resolved.strategy, has_sites=sites.survive)
                if not sites.survive:
                    comm = undo.enter_context(
                        open_spread_allreduce(comm, backend, allreduce, torch_group, resolved.strategy, module)
                    )
            if not joined or comm.size > 1:  # It would hash a frozen base twice, while the other sites wait.
                broadcast_module(comm, module)
            if copies:
                copies.share(comm, weight=float(comm.rank == 0))
            if builder and sites.survive and comm.size > 1:
                joined = builder.start_job(module, resolved, shards, comm, launch, undo)
                comm = joined.comm
            if sites.split_batches and not joined and (comm.size > 1 or shards or find_ddp_group(module)):
                raise UsageError(
                    "split_batches divides a batch among sites, but these ranks have joined no job. Pass join, "
                    "token_file or survive=True, or remove split_batches."
                )
            replica = Spread(
                module,
                optimizers,
                with_optimizer_name(resolved.strategy, optimizers),
                comm,
                steps_per_epoch,
                undo,
                broadcast_buffers=broadcast_buffers,
                examples=examples,
                torch_ranks=torch_ranks,
                site=shards,
                sites=joined.group if joined else None,
                joined=joined,
                steps=managed.plan.steps if managed else 0,
                averages=copies,
                places=places,
                split_batches=sites.split_batches,
                loss_reduction=loss_reduction,
            )
            if managed or joined or sites.split_batches:
                start_managing(replica, managed, joined)
        if hosted:
            hosted.watch(replica)
        return replica


_PARAMETERS = frozenset(inspect.signature(spread).parameters) - {"options"}


def _check_mpi_group(module: nn.Module, backend: BackendName, *, has_sites: bool) -> None:
    """Raise a `UsageError` if the loop cannot run on a communicator of mpi4py."""
    if backend not in ("auto", "mpi"):
        raise UsageError(f"An mpi4py communicator cannot be combined with backend='{backend}'. Remove one of them.")
    check_module(module)
    if has_sites or any(map(is_dtensor, module.parameters())):
        raise UsageError(
            "An mpi4py communicator cannot be combined with sites, survive or a sharded module. Pass a group of "
            "torch.distributed as process_group."
        )


def _list_places(name: str, store: object, out: object) -> set[object]:
    """Return what only one loop can have at a time: the `name` of a site at its `store`, and in the directory `out`."""
    places: set[object] = set() if store is None else {("store", store, name)}
    if isinstance(out, str | os.PathLike):
        places.add(("out", Path(out).expanduser().resolve(), name))
    return places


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
    from anabranch.loop.shard_group import ShardGroup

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
