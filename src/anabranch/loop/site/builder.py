"""Fault tolerance for `spread`: sites (groups of processes with one model copy) start separately, fail and join."""

import json
import os
import platform
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import PrefixStore
from torch.optim import Optimizer

from anabranch.comm.base import Communicator
from anabranch.comm.processes import open_session
from anabranch.comm.tensors import broadcast_text
from anabranch.comm.torch.communicator import TorchCommunicator
from anabranch.comm.torch.group import find_store, run_rendezvous
from anabranch.errors import UsageError, flag
from anabranch.job.elastic_group import ElasticGroup
from anabranch.job.job_steps import JobSteps
from anabranch.job.model_meaning import describe_meaning, list_parameters
from anabranch.job.opening import CommonLaunch, open_site
from anabranch.job.shared_settings import (
    describe_module,
    describe_strategy,
    list_strategy_values,
    needs_equal_sites,
)
from anabranch.job.site_state import SiteState
from anabranch.loop.arguments import (
    TRAINING_NUMBER,
    Resolved,
    SiteOptions,
    StrategyRequest,
    check_examples,
    check_optimizers,
)
from anabranch.loop.averages import Averages
from anabranch.loop.plan import LoopPlan
from anabranch.loop.ranks.connection import find_timeout
from anabranch.loop.shard_group import ShardGroup
from anabranch.loop.site.exact import describe_optimizers
from anabranch.loop.site.generators import SiteGenerators
from anabranch.loop.site.precision import PrecisionWatch
from anabranch.loop.site.site_loop import UserSiteLoop
from anabranch.loop.workers import is_tensor_parallel
from anabranch.loop.wrappers import find_ddp_group
from anabranch.models.flat import trained_parameters
from anabranch.optim.factories import switches_weights
from anabranch.seeding import get_script_seed
from anabranch.sites import (
    KEEPS_EXACT,
    LOCAL,
    SPLIT_BATCHES,
    Coordinator,
    JobDefinition,
    Lobby,
    Membership,
    Property,
    Relay,
    Scalar,
    SiteHistory,
    SiteProcesses,
    check_site_options,
    find_coordinator,
    make_token,
)
from anabranch.strategies import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import AUTO, exchange_of
from anabranch.utils import gpus
from anabranch.utils.launch_info import count_mpi_ranks, count_process_group_ranks, get_launcher_rank, is_hosted
from anabranch.utils.notices import notice
from anabranch.utils.status import announce

_REMEDIES = {
    "the number of steps": "Pass the same steps at all sites, since a smaller one repeats its data. A loop with "
    "replica.prepare may leave steps out at all sites",
    "the frozen parameter ": "Give all sites the same model. Pass a copy that follows the model in averages=[...]",
    f"the value of {TRAINING_NUMBER}": "The other sites are in another training. The coordinator lacks the "
    "results of the earlier ones, so join again in the next",
    "the value of ": "Give all sites the same values in agree",
    SPLIT_BATCHES: "Pass split_batches=True at all sites, or at none",
    "the optimizer": "Give all sites the same optimizer, since they share its state",
    "the tokenizer": "Load the same tokenizer at all sites",
    "the chat template": "Load the same tokenizer at all sites",
}


class _Inspection(NamedTuple):
    """The `meaning` of a module, which the sites compare, and the record of its `state`."""

    meaning: dict[str, Property]
    state: SiteState


class Site(NamedTuple):
    """A site of a loop, with the communicator `comm` of its `strategy`. `group` is None if it has no job."""

    name: str
    processes: SiteProcesses
    comm: Communicator
    strategy: Strategy
    group: ElasticGroup | None = None
    generators: SiteGenerators | None = None
    loop: UserSiteLoop | None = None


@dataclass(frozen=True)
class SiteBuilder:
    """The builder of a loop's site from its `options`. The other attributes are arguments of `anabranch.spread`."""

    options: SiteOptions
    optimizers: Sequence[Optimizer]
    process_group: dist.ProcessGroup | None
    examples: int | None
    averages: Averages | None
    plan: LoopPlan = field(default_factory=LoopPlan)

    @property
    def _option(self) -> str:
        return "survive" if self.options.survive else "store"

    def check(self, strategy: Strategy, backend: str, allreduce: str) -> None:
        """Raise a `UsageError` if these fault tolerance options conflict with each other or with the given arguments.

        `strategy`, `backend` and `allreduce` are the values that the user passed to `spread`.
        """
        check_site_options(self.options.site, self.options.min_sites, self.options.deadline, self.options.start_sites)
        batch = self.options.examples_per_step
        if batch is not None and not (type(batch) is int and batch >= 1):
            raise UsageError(f"examples_per_step must be an integer of at least 1, got {batch!r}.")
        if self.options.survive and self.options.store is not None:
            raise UsageError("survive cannot be combined with store, which already handles failures. Remove survive.")
        if self.options.store is None and self.options.start_sites is not None:
            raise UsageError("start_sites has no effect without join. Pass that too, or remove start_sites.")
        if self.options.store is None and (self.options.site is not None or not self.options.survive):
            needed = "store" if self.options.site else "survive=True or store"
            unused = "site" if self.options.site else "min_sites" if self.options.min_sites else "deadline"
            unused = "examples_per_step" if batch else unused
            raise UsageError(f"{unused} has no effect without {needed}. Pass that too, or remove {unused}.")
        describe_strategy(strategy, self._option)
        if len(self.optimizers) > 1 and getattr(strategy, "proximal", None):
            raise UsageError(
                f"With {self._option}, proximal works with one optimizer, but got {len(self.optimizers)}. Use "
                "parameter groups, or remove proximal."
            )
        if backend == "mpi" or allreduce == "native":
            conflict = "backend='mpi'" if backend == "mpi" else "allreduce='native'"
            raise UsageError(f"{conflict} conflicts with {self._option}, which always uses Gloo. Remove {conflict}.")
        if self.options.survive and count_mpi_ranks() > 1 and not count_process_group_ranks():
            raise UsageError("survive needs torch.distributed. Call init_process_group first, or launch with torchrun.")

    def find_name(self) -> str:
        """Return the name that the site has at each start, or "" if it has none."""
        if self.options.store is None:
            return str(dist.get_rank(self.process_group) if count_process_group_ranks() else get_launcher_rank() or 0)
        coordinator = find_coordinator(self.options.store, token=self.options.token)
        return coordinator.choose_name(self.options.site) if isinstance(coordinator, Relay) else self.options.site or ""

    def join(
        self,
        module: nn.Module,
        request: StrategyRequest,
        shards: ShardGroup | None,
        undo: ExitStack,
        *,
        is_finished: bool = False,
    ) -> Site:
        """Connect this separately started site to the training job whose coordinator is `self.options.store`.

        Its strategy has the job's options for those that the `request` leaves out. `shards` connects the ranks
        that shard `module`, if any. Closing `undo` leaves the job. A site that `is_finished` needs no coordinator.
        """
        coordinator = find_coordinator(self.options.store, token=self.options.token)
        if shards and self.process_group is not None:
            raise UsageError(
                "process_group cannot be combined with store for a sharded module, because the ranks that shard the "
                "module already join the job together as one site. Remove process_group."
            )
        processes = _connect_site(shards, self.process_group or find_ddp_group(module), undo)
        default_name = re.sub(r"[^\w.-]", "-", f"{platform.node()[:60]}-{os.getpid()}", flags=re.ASCII)
        name = processes.broadcast_text(self.find_name() or default_name)
        if processes.any(is_finished):
            return Site(name, processes, TorchCommunicator.single(), self._resolve(request).strategy)
        if processes.rank == 0:
            _report_unusable_gpu(trained_parameters(module)[0].device)
        lobby = None
        with _sharing_error(processes):
            if processes.rank == 0 and not self.options.has_waited:
                lobby = undo.enter_context(closing(Lobby(coordinator, name, may_define=self.plan.may_start)))
        # The sites wait for their turns, so they all read their models before that.
        inspection = self._inspect(module, processes)
        job = _fetch_job_options(lobby, processes, self.options.job)
        builder, resolved = self._adopt(job, request)
        if processes.rank == 0:  # Loading the kernels takes some seconds.
            announce(f"Site {name} prepares to {'join' if job else 'start'} the job.")
        membership = builder._open(coordinator, name, processes, inspection, resolved)
        undo.callback(membership.close)
        generators = SiteGenerators(membership, is_trainer=self.plan.is_offer)
        return self._make_site(inspection.state, membership, resolved, undo)._replace(generators=generators)

    def _resolve(self, request: StrategyRequest) -> Resolved:
        options = self.options
        return request.resolve(options, self.plan, max(2, options.min_sites or 1, options.start_sites or 1))

    def _adopt(self, job: Mapping[str, Any], request: StrategyRequest) -> tuple["SiteBuilder", Resolved]:
        """Return this builder and the strategy of `request`, with the `job`'s values for what the user has left out."""
        options = replace(self.options, job=job)
        resolved = replace(self, options=options)._resolve(request)
        check_examples(self.examples, resolved.strategy, splits=bool(options.split_batches))
        check_optimizers(self.optimizers, resolved.strategy, has_sites=True)
        news = {} if is_hosted() else dict(resolved.adopted)  # A friend expects to get the host's.
        if options.min_sites is None and job.get("min_sites", 1) != 1:
            check_site_options(None, job["min_sites"], None)
            options = replace(options, min_sites=job["min_sites"])
            news["min_sites"] = options.min_sites
        if resolved.keeps_exact and not request.is_default:
            announce("The job has named no strategy, so this site also keeps exact steps.")
        if news:
            show = announce if self.plan.steps else notice
            show(f"This site adopts the job's {', '.join(flag(*entry) for entry in news.items())}.")
        return replace(self, options=options), resolved

    def start_job(
        self,
        module: nn.Module,
        resolved: Resolved,
        shards: ShardGroup | None,
        comm: Communicator,
        launch: ExitStack,
        undo: ExitStack,
    ) -> Site:
        """Start a job that survives failures (`survive=True`), with each rank of `comm` as one of its initial sites.

        The ranks must hold the same module. `launch` is the exit stack that owns `comm`, and this method closes both.
        Closing `undo` leaves the job.
        """
        if (self.options.min_sites or 1) > comm.size:
            raise UsageError(f"min_sites is {self.options.min_sites}, but there are only {comm.size} ranks. Lower it.")
        ddp = find_ddp_group(module)
        ranks = range(comm.size) if self.process_group is None else dist.get_process_group_ranks(self.process_group)
        is_inside_site = ddp is not None and len({*dist.get_process_group_ranks(ddp)} & {*ranks}) == 1
        processes = _connect_site(shards, ddp if is_inside_site else None, undo)
        token = processes.broadcast_text(broadcast_text(comm, make_token()))
        common = CommonLaunch(comm.size, token, run_rendezvous(self.process_group).address)
        name = str(comm.rank)
        launch.close()
        coordinator = Coordinator.find(PrefixStore(token, find_store()[0]))
        inspection = self._inspect(module, processes)
        membership = self._open(coordinator, name, processes, inspection, resolved, common)
        undo.callback(membership.close)
        return self._make_site(inspection.state, membership, resolved, undo)

    def _inspect(self, module: nn.Module, processes: SiteProcesses) -> _Inspection:
        """Read the frozen weights of `module`. Collective."""
        if self.options.split_batches and is_tensor_parallel(module):
            raise UsageError("split_batches does not work with tensor parallelism. Use fully_shard or DDP in the site.")
        averaged = {id(each.value) for each in self.averages.list_entries().values()} if self.averages else set()
        changing = {*self.plan.changed, *(key for key, p in list_parameters(module).items() if id(p) in averaged)}
        meaning = describe_meaning(module, processes.allreduce, changing)
        return _Inspection(meaning, SiteState(module, processes, self.averages, self.plan.changed))

    def _open(
        self,
        coordinator: Coordinator | Relay,
        name: str,
        processes: SiteProcesses,
        inspection: _Inspection,
        resolved: Resolved,
        launch: CommonLaunch | None = None,
    ) -> Membership:
        module = inspection.state.module
        strategy = resolved.strategy
        options: dict[str, Scalar] = {
            "model": LOCAL,
            "optimizer": LOCAL,
            SPLIT_BATCHES: bool(self.options.split_batches),
        }
        marker = {KEEPS_EXACT: True} if resolved.keeps_exact else {}
        length = {"the number of steps": "unset"} if self.options.split_batches and not self.plan.is_offer else {}
        optimizer = describe_optimizers(self.optimizers) if self._may_be_exact(strategy) else {}
        definition = JobDefinition(
            {**options, **list_strategy_values(strategy), **marker},
            describe_strategy(strategy, self._option) | dict(self.plan.agreement) | describe_module(module) | optimizer,
            inspection.meaning | length | dict(self.plan.properties),
        )
        return open_site(
            coordinator,
            name,
            processes,
            definition,
            min_sites=self.options.min_sites,
            start_sites=self.options.start_sites,
            deadline=self.options.deadline,
            needs_equal_sites=needs_equal_sites(strategy, module),
            launch=launch,
            may_start=not self.options.has_waited,  # It would train alone if that job had ended meanwhile.
            remedies=_REMEDIES,
            history=SiteHistory(sites=self.plan.earlier_sites, is_new=self.plan.is_new and not launch),
            max_share=self.options.max_share and float(self.options.max_share),
        )

    def _may_be_exact(self, strategy: Strategy) -> bool:
        if catalogue.name_of(strategy) == AUTO:
            return bool(self.options.split_batches) or any(map(switches_weights, self.optimizers))
        return exchange_of(strategy).sites == "exact"

    def _make_site(self, state: SiteState, membership: Membership, resolved: Resolved, undo: ExitStack) -> Site:
        steps = JobSteps(membership, self.options.examples_per_step or 0, skips_idle=False)
        steps.set_length(self.plan.steps, self.plan.epoch_steps, is_offer=self.plan.is_offer)
        offers_state = self.options.store is not None and membership.processes.any(self.plan.resumes)
        loop = UserSiteLoop(
            get_script_seed(),
            has_common_end=bool(self.options.split_batches),
            offers_state=offers_state,
            keeps_exact=resolved.keeps_exact,
        )
        if resolved.keeps_exact:
            loop.precision = PrecisionWatch(state.module, undo)
        group = ElasticGroup(membership, steps, state, loop, undo, self.examples or 1)
        return Site(
            membership.name, membership.processes, TorchCommunicator.single(), resolved.strategy, group, loop=loop
        )


def make_checked_site(
    module: nn.Module, strategy: Strategy, shards: ShardGroup | None, group: dist.ProcessGroup | None, undo: ExitStack
) -> Site:
    """Return a site without a job, for `anabranch check`. `group` has its processes, unless DDP or `shards` do."""
    processes = _connect_site(shards, group or find_ddp_group(module), undo)
    return Site("check", processes, TorchCommunicator.single(), strategy)


def _report_unusable_gpu(device: torch.device) -> None:
    if device.type == "cuda" or (device.type == "cpu" and torch.version.cuda is None):
        problem, remedy = gpus.find_obstacle(device.index or 0)
        if problem:
            notice(f"This site cannot train on its GPU, because {problem}. {remedy}")


@contextmanager
def _sharing_error(processes: SiteProcesses) -> Iterator[None]:
    """Raise a `UsageError` of the first of the `processes` in all of them. Collective."""
    problem = ""
    try:
        yield
    except UsageError as error:
        problem = error.marked
    if problem := processes.broadcast_text(problem):
        raise UsageError(problem)


def _fetch_job_options(lobby: Lobby | None, processes: SiteProcesses, known: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the job's options from the first process's `lobby`, or those `known` if it has no job. Collective."""
    options = known
    with _sharing_error(processes):
        if lobby and (job := lobby.wait_for_turn()):
            options = job.definition.options
            lobby.close()
        elif lobby:
            lobby.hand_over()
    return dict(json.loads(processes.broadcast_text(json.dumps(options))))


def _connect_site(shards: ShardGroup | None, group: dist.ProcessGroup | None, undo: ExitStack) -> SiteProcesses:
    if shards:
        ranks = shards.mesh.mesh.flatten().tolist()
        return SiteProcesses(ranks.index(dist.get_rank()), len(ranks), shards.allreduce, is_sharded=True)
    if group is None or group.size() == 1:
        return SiteProcesses()
    comm = undo.enter_context(open_session("torch", group, find_timeout(group).total_seconds()))
    return SiteProcesses(comm.rank, comm.size, comm.allreduce)
