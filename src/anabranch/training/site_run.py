"""`--join`: a run that is one site of a job. Apart from the means of its rounds, it is a run of one worker."""

import json
import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import torch
from torch import nn

from anabranch.comm.base import Communicator, get_link_usage, get_untimed
from anabranch.data.examples import Rows
from anabranch.data.sharding import concatenate
from anabranch.errors import StorageError, UsageError, flag
from anabranch.models.frozen import compute_digest
from anabranch.seeding import derive_seed
from anabranch.sites import (
    Hooks,
    Membership,
    ProgressMeter,
    Record,
    SiteProcesses,
    find_coordinator,
)
from anabranch.strategies import Shard, Strategy, Task, TaskState
from anabranch.strategies.base import iter_steps
from anabranch.strategies.registry.declaration import exchange_of
from anabranch.strategies.runtime.task import get_roles, keep_last_edits
from anabranch.strategies.sync.elastic_group import ElasticGroup, list_buffers
from anabranch.strategies.sync.opening import open_site
from anabranch.strategies.sync.shared_settings import (
    FROZEN_SETTING,
    describe_module,
    describe_strategy,
    needs_equal_sites,
)
from anabranch.training.callbacks.base import Callback, TokenRates
from anabranch.training.callbacks.progress import Display
from anabranch.training.changes import follow_return
from anabranch.training.checkpoint.format import DATA_ORDER
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.schema import GROUP_OF, OPTION_DECLARATIONS
from anabranch.training.data_order import INTERVALS, continue_at_step, read_stages
from anabranch.training.journal import RunJournal
from anabranch.training.outer_settings import OUTER_OPTIONS, adopt_outer_settings, are_outer_settings_shared
from anabranch.training.replica import ModelReplica
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.types import Step
from anabranch.utils.notices import notice
from anabranch.utils.option_names import to_standard_name

# They may suit each site's machines. `steps` only chooses the defaults of others, and changes when a run stores them.
_OWN_OPTIONS = ("device", "dtype", "products", "eval_every", "steps")
_BATCH_OPTIONS = ("batch_size", "accumulate")
_EPOCH_SETTING = "the number of steps in an epoch"
_REPETITION = "#repetition"  # No site has this name.
_UNEVEN = 1.3
_DATA_SETTING = "the hash of the data's {}"
_DATA_REMEDIES = {
    "columns": "Give all sites the same columns in the same order",
    "classes": "Give each site training examples of every class, with the same labels",
    "categories": "Give all sites the same categories, each in at least 5 training rows, or encode them as numbers",
    "scaling": f"Each site fits the scaling to its own rows. Scale the data beforehand, and pass {flag('scale')} none",
    "fill values": "Each site fills missing values with its own median. Fill them beforehand, alike at all sites",
    "dates": "Each site scales dates to its own range. Convert them to numbers beforehand",
    "target scaling": (
        "Built-in models scale the targets by each site's own rows. Use your own module, or give all sites the same "
        "table and name them 0/N, 1/N and so on"
    ),
}
_REMEDIES = {_DATA_SETTING.format(topic): remedy for topic, remedy in _DATA_REMEDIES.items()} | {
    "batch_size": f"Give all sites the same {flag('batch_size')}. Its default depends on the N in {flag('site')} K/N",
    _EPOCH_SETTING: f"Sites with other data or batches need the same {flag('max_steps')}",
}


def make_site_shard(rows: Rows, name: str, batch: int, seed: int, dtype: torch.dtype, *, is_first: bool) -> Shard:
    """Return the data of the site `name`. The batch of each step depends on nothing else, so a restart repeats none."""
    numbers, parts = parse_site_part(name) or (range(1), 1)
    seed = seed if parts > 1 else derive_seed(seed, zlib.crc32(name.encode()))
    ranks = [cast(Communicator, SimpleNamespace(rank=number, size=parts)) for number in numbers]
    shard, *others = (Shard.for_rank(rows, rank, batch, seed, dtype) for rank in ranks)
    if others and shard.ordered:
        raise UsageError(f"A site cannot read several parts of a stream, as {name} asks. Give each its own stream.")
    if others:
        members = concatenate([each.members for each in (shard, *others)])
        shard = replace(shard, members=members, total=len(members), size=1)
    if shard.ordered and parts == 1 and is_first:
        notice(
            "A stream is read in its own order, so sites with the same stream would train on the same examples. Give "
            "each site its own stream, or name the sites 0/N, 1/N and so on, to divide it."
        )
    return shard


class _ProgressReporter(Callback):
    """A callback that passes the loss and the size of each step to the `meter` behind the job's status."""

    def __init__(self, meter: ProgressMeter, tokens: TokenRates | None) -> None:
        self._meter = meter
        self._length = tokens.length if tokens else 0

    def on_step(self, _task: str, step: Step) -> None:
        self._meter.count(step.loss, step.examples, step.examples * self._length)


@dataclass(frozen=True)
class SiteRun:
    """The training of a `run` that is one site of a job. `ranks` are the site's processes."""

    run: ResolvedRun
    folder: RunDirectory | None
    ranks: Communicator
    replica: ModelReplica
    journal: RunJournal
    display: Display
    _checked_names: set[str] = field(default_factory=set, init=False)

    @property
    def _name(self) -> str:
        return cast(str, self.run.config.parallel.site)

    def derive_seed(self, seed: int) -> int:
        """Return this site's seed for dropout and other noise. The number of a part already tells sites apart."""
        return seed if parse_site_part(self._name) else derive_seed(seed, zlib.crc32(self._name.encode()))

    def train(
        self, strategy: Strategy, network: nn.Module, name: str, make_task: Callable[[TaskState | None], Task]
    ) -> Task:
        """Run `strategy` with the other sites. Its task starts again whenever they have sent their state."""
        journal = self.journal
        comm = self.replica.team
        began = time.monotonic()
        task = make_task(journal.restored(name))
        journal.begin(name, task.stopping.limit, task.shard.steps, task.epoch)
        with ExitStack() as undo:
            module = self.replica.get_full_model(network)
            shares_outer = are_outer_settings_shared(strategy, module)
            membership = self._open(strategy, module, self._describe_settings(strategy, module, task, shares_outer))
            undo.callback(membership.close)
            journal.add_callback(_ProgressReporter(membership.progress, self.display.tokens))
            membership.progress.report_length(task.total_steps)
            batch = task.shard.batch_size
            sites = ElasticGroup(membership, partial(list_buffers, network), undo, len(task.shard), batch)

            def begin_wait() -> None:
                self.display.exclude_wait()
                sites.save(comm)

            def check_stop() -> None:
                if signal_number := journal.stop_signal():
                    sites.save(comm)
                    raise task.interrupted(signal_number)

            def keep(step: int) -> str:
                sites.save(comm)
                return self._keep_checkpoint(f"round-{membership.position.round}", step)

            def run_strategy() -> None:
                nonlocal strategy
                sites.attach(
                    task, get_roles(task), self._list_shapes(network, task), Hooks(begin_wait, check_stop, keep)
                )
                if shares_outer:
                    strategy = self._adopt_outer_settings(strategy, task)
                for _ in iter_steps(strategy, task, comm):
                    pass

            while received := sites.catch_new_state(run_strategy):
                task = make_task(_continue_at(received, task))
            keep_last_edits(task)
            sites.close()
            usage = membership.link_usage
            waited = membership.waited
            if sites.fixed:
                usage = get_link_usage(sites.fixed) or usage
                waited = cast(Any, sites.fixed).time_spent().waiting
            meters = [*usage, time.monotonic() - began - waited, waited]
            journal.record_link(torch.tensor(meters, dtype=torch.float64, device="cpu"))
        journal.end()
        return task

    def _adopt_outer_settings(self, strategy: Strategy, task: Task) -> Strategy:
        adopted: Strategy = adopt_outer_settings(strategy, task, self.run.config)
        if adopted is not strategy and self.folder and self.ranks.rank == 0:
            settings = {name: getattr(adopted, name) for name in OUTER_OPTIONS}
            self.folder.write_config(self.folder.read_config().with_options(**settings))
        return adopted

    def _open(self, strategy: Strategy, module: nn.Module, shared_settings: dict[str, str]) -> Membership:
        options = self.run.config.parallel
        ranks = get_untimed(self.ranks)
        is_divided_otherwise = ranks.size > 1 and not self.replica.sharding  # as under tensor parallelism
        return open_site(
            find_coordinator(options.join, token_file=options.token_file),
            self._name,
            SiteProcesses(ranks.rank, ranks.size, ranks.allreduce, is_sharded=True),
            strategy,
            shared_settings,
            min_sites=options.min_replicas,
            deadline=options.deadline,
            needs_equal_sites=needs_equal_sites(strategy, module) or is_divided_otherwise,
            remedies=_REMEDIES,
            record=self._record,
        )

    def _describe_settings(
        self, strategy: Strategy, module: nn.Module, task: Task, shares_outer: bool
    ) -> dict[str, str]:
        """Return all that the sites must share. Its order is part of the hash that sites of other releases compare."""
        is_fixed = exchange_of(strategy).sites == "fixed"
        shared_settings = describe_strategy(strategy, "join") | self._describe_options(task, is_fixed=is_fixed)
        if shares_outer:  # A newcomer adopts them with the state.
            for name in OUTER_OPTIONS:
                del shared_settings[name]
        if sharding := self.replica.sharding:
            frozen = dict(sharding.frozen)
        else:
            frozen = {name: compute_digest(p) for name, p in module.named_parameters() if not p.requires_grad}
        shared_settings |= describe_module(module, None)
        shared_settings[FROZEN_SETTING] = _hash_text(json.dumps(frozen, sort_keys=True))
        return shared_settings

    def _list_shapes(self, network: nn.Module, task: Task) -> Sequence[torch.Size]:
        """Return the shapes of the parameters in the flat weights, before any sharding."""
        trained = [p.shape for p in self.replica.get_full_model(network).parameters() if p.requires_grad]
        return trained if self.replica.sharding else task.objective.shapes() or trained

    def _describe_options(self, task: Task, *, is_fixed: bool) -> dict[str, str]:
        """Return what else must be equal on all sites. Their data may differ, but not how those are prepared."""
        config = self.run.config
        preparation = self.run.dataset.preparation
        own_options = _OWN_OPTIONS if is_fixed else (*_OWN_OPTIONS, *_BATCH_OPTIONS)
        names = [name for name in OPTION_DECLARATIONS if GROUP_OF[name] == "training" and name not in own_options]
        shared_settings = {to_standard_name(name): str(config[name]) for name in names}
        shared_settings["epochs"] = str(
            config.training.epoch_limit
        )  # A default that `max_steps` replaces is not stored.
        shared_settings["min_sites"] = str(config.parallel.min_replicas or 1)
        if config.training.max_steps is None:
            shared_settings[_EPOCH_SETTING] = str(task.shard.steps)
        if preparation:
            for topic, values in preparation.describe_meaning().items():
                shared_settings[_DATA_SETTING.format(topic)] = _hash_text(json.dumps(values))
        return shared_settings

    def _keep_checkpoint(self, label: str, step: int) -> str:
        """Preserve the newest checkpoint and all after `step` under `label`. Return the path, or "". Collective."""
        self.journal.wait_for_checkpoint()
        if not (self.folder and self.ranks.rank == 0):
            return ""
        try:
            return str(follow_return(self.folder, step, label) or self.folder.keep_newest_checkpoint(label) or "")
        except StorageError as error:
            notice(str(error))
            return ""

    def _check_parts(self, members: Sequence[str]) -> None:
        """Warn once about each of the `members` whose name divides the data into another number of parts."""
        own_part = parse_site_part(self._name)
        for name in members:
            if (
                own_part
                and name not in self._checked_names
                and (part := parse_site_part(name))
                and part[1] != own_part[1]
            ):
                notice(
                    f"This site reads one of {own_part[1]} parts of the data, but {name} reads one of {part[1]}, "
                    f"so their examples overlap. Give all sites the same N in {flag('site')} K/N."
                )
        self._checked_names.update(members)

    def _check_repetition(self, entry: Record) -> None:
        """Warn once if this site will repeat its part of the data, because it takes more than its share of examples."""
        own_part = parse_site_part(self._name)
        max_steps = self.run.config.training.max_steps
        examples = {name: share * batch for name, (share, batch, _) in entry.get("work", {}).items()}
        if not (own_part and max_steps and self._name in examples) or _REPETITION in self._checked_names:
            return
        sizes = {name: len(part[0]) for name in examples if (part := parse_site_part(name))}
        passes = {
            name: examples[name] * max_steps * own_part[1] / self.run.dataset.examples / sizes[name] for name in sizes
        }
        if passes[self._name] > max(1, _UNEVEN * (fewest := min(passes.values()))) and fewest:
            self._checked_names.add(_REPETITION)
            notice(
                f"At this pace, the site {self._name} reads its part of the data {passes[self._name]:.1f} times, and "
                f"another site its own {fewest:.1f} times. To give a site more parts, name it like 0-1/3."
            )

    def _record(self, entry: Record) -> None:
        if self.ranks.rank == 0:
            self._check_repetition(entry)
            self._check_parts(entry.get("members", ()))
            self.journal.record_round(entry)
        if self.folder and self.ranks.rank == 0:
            self.folder.append_membership(entry)


def _hash_text(text: str) -> str:
    return f"{zlib.crc32(text.encode()):x}"


def _continue_at(state: TaskState, task: Task) -> TaskState:
    """Return `state` with the position in the data and in the schedule that belongs to its step."""
    tensors = dict(state.tensors)
    if "optimizer.0.updates" in tensors:
        tensors["optimizer.0.updates"] = torch.tensor(state.steps, device="cpu")
        tensors.pop("optimizer.0.rates", None)
    # The changes of another site's batches serve only a site that has the same batch size, and none of its own.
    if (own_stages := read_stages(task.registered)) and own_stages[-1].step <= state.steps:
        tensors[DATA_ORDER] = task.registered[DATA_ORDER]
    elif (stages := read_stages(tensors)) and stages[-1].batch != task.shard.batch_size:
        del tensors[DATA_ORDER]
    tensors.pop(INTERVALS, None)  # The losses since the last evaluation belong to other weights.
    return continue_at_step(
        replace(state, tensors=tensors), task.shard, task.errors, has_evaluations=bool(task.eval_every)
    )


Site = SiteRun  # deprecated
