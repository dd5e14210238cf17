"""The parts of a loop that `spread` can take over: its end, its batches, its schedule and its checkpoints."""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from anabranch.backup import format_job, has_backups
from anabranch.errors import CheckpointError, UsageError
from anabranch.integrations.spread.arguments import list_options
from anabranch.integrations.spread.autosave import (
    Autosave,
    Snapshot,
    get_random_states,
    load_optimizer,
    set_random_states,
    shard_like,
)
from anabranch.integrations.spread.batches import iter_batches
from anabranch.integrations.spread.directory import LoopDirectory
from anabranch.integrations.spread.plan import LoopPlan, describe_agreement
from anabranch.integrations.spread.runner import Runner
from anabranch.integrations.spread.schedule import Schedule
from anabranch.integrations.spread.setup import Setup
from anabranch.integrations.spread.workers import Workers
from anabranch.integrations.spread.wrappers import has_newly_loaded_state
from anabranch.models import extra_state
from anabranch.models.state import ModuleState
from anabranch.strategies import Strategy
from anabranch.strategies.runtime.roles import may_have_placeholders
from anabranch.utils.notices import notice
from anabranch.utils.status import announce
from anabranch.utils.torch_compat import to_local
from anabranch.utils.zeros import restore_zeros, trim_zeros

_MAX_IDLE_BATCHES = 100_000


class StrategyState(NamedTuple):
    """The functions of a `Spread` that `read` its state, `load` one if the job allows it, and `end` its training."""

    read: Callable[[], dict[str, Tensor]]
    load: Callable[[Mapping[str, Tensor]], bool]
    end: Callable[[], None]


class LoopArguments:
    """The `arguments` of `spread` that describe the loop, checked before it connects. `site` is its lasting name.

    Attributes:
        is_finished: Whether its directory holds the end of its training.
    """

    def __init__(self, arguments: Mapping[str, Any], site: str) -> None:
        plan = LoopPlan.of(arguments.get("steps"))
        self.plan = replace(plan, agreement=describe_agreement(arguments.get("agree", {})))
        schedulers = arguments.get("scheduler", [])
        self.schedules = [Schedule(x) for x in (schedulers if isinstance(schedulers, list | tuple) else [schedulers])]
        backup = str(arguments["backup"]) if "backup" in arguments else None
        if backup is not None and "out" not in arguments:
            raise UsageError("backup needs a directory for the checkpoints. Pass out too.")
        self.directory = LoopDirectory(arguments["out"], site, backup) if "out" in arguments else None
        self.is_finished = False
        if self.directory:
            extra_state.encode("scheduler", [schedule.state_dict() for schedule in self.schedules])  # to fail early
            header = self.directory.read_newest_header()
            self.plan = replace(
                self.plan,
                earlier_options=header.get("options", {}),
                earlier_sites=header.get("sites", {}),
                resumes=bool(header),
                is_new=not header,
            )
            self.is_finished = _is_complete(header, plan.steps)
            if site and backup and not header and has_backups(backup):
                announce(f"Only other sites have a backup at {backup}, so this one waits for their job.")
                self.plan = replace(self.plan, may_start=False)


class ManagedLoop:
    """The manager of a loop with that `setup` and those `runners`. Its methods are collective.

    Attributes:
        workers: The loop's processes.
        autosave: The writer of its checkpoints, if it has a directory.
    """

    def __init__(self, setup: Setup, runners: Sequence[Runner], state: StrategyState) -> None:
        self.workers = Workers(setup)
        self.autosave: Autosave | None = None
        self._setup = setup
        self._runners = runners
        self._state = state
        self._schedules = list[Schedule]()
        self._header: Mapping[str, Any] = {}
        self._device = runners[0].flat.parameters[0].device
        self._seed = torch.initial_seed()
        self._batches = 0
        self._counted_steps = 0
        setup.events.before_step = self._follow_schedules
        setup.events.after_step = self._end_step

    @property
    def _steps(self) -> int:
        return min(runner.task.steps for runner in self._runners)

    @property
    def has_ended(self) -> bool:
        """Whether the last round is over."""
        return self._runners[0].has_ended

    # The start.

    def start(self, arguments: LoopArguments, strategy: Strategy, undo: ExitStack) -> None:
        """Resume the loop if it has a checkpoint, and manage it until `undo` closes."""
        self._schedules = arguments.schedules
        shapes = json.dumps([list(p.shape) for p in self._list_trained().values()])
        self._header = {
            "options": list_options(strategy),
            "agreement": {"the shapes of the parameters": shapes, **arguments.plan.agreement},
            "rates": self._list_rates(),
        }
        if arguments.directory:
            self._use_directory(arguments.directory, undo)
        if arguments.is_finished and self._setup.site_processes and not self.has_ended:
            raise CheckpointError("The last checkpoint in out is damaged. Take the model from another site.")
        if not arguments.plan.is_offer:
            self._end_if_due()
        self._follow_schedules()

    def _use_directory(self, directory: LoopDirectory, undo: ExitStack) -> None:
        sites = self._setup.elastic_group
        autosave = Autosave(directory, self.workers, self._collect, undo, is_site=sites is not None)
        if snapshot := autosave.read():
            self._check_header(snapshot[0], directory)
            self._restore(*snapshot, directory)
        if sites:
            sites.membership.activity.get_saved_times = autosave.get_saved_times
        elif not self.has_ended:
            autosave.take_over_backup()
        if not self.has_ended:
            self.autosave = autosave
            autosave.catch_signal()
        events = self._setup.events
        events.save = autosave.save
        events.check_stop = autosave.check_stop
        events.should_stop = lambda: autosave.is_stopping

    def describe_sites(self) -> dict[str, Any]:
        """Return what a checkpoint stores of the sites of the job."""
        sites = self._setup.elastic_group
        return sites.membership.recovery.describe() if sites else {}

    def confirm_entry(self) -> None:
        """Wait until the site may train with the state that it has now, which may bring it the job's."""
        if (sites := self._setup.elastic_group) and not self.has_ended:
            with self._setup.guard():
                self._runners[0].call_sites(lambda: sites.confirm_entry(has_loaded=True))

    def agree_on_length(self, steps: int, epoch_steps: int) -> tuple[int, int]:
        """Return the steps of the job and of an epoch, for a loop that has offered these."""
        if not (sites := self._setup.elastic_group):
            longest, longest_epoch = self.workers.max(steps, epoch_steps)
            return longest, longest_epoch
        self.confirm_entry()
        with self._setup.guard():
            return sites.steps.agree_on_length()

    def set_length(self, steps: int, epoch_steps: int = 0) -> None:
        """Let training end after that many `steps`, or never for 0."""
        self._setup.events.total_steps = steps
        if sites := self._setup.elastic_group:
            sites.steps.set_length(steps, epoch_steps)
        self._end_if_due()

    # The steps.

    def settle(self) -> int:
        """Wait for a site's round in flight, and return a number that changes with the weights that it evaluates."""
        sites = self._setup.elastic_group
        if sites is None:
            return self._steps
        if not (self.has_ended or self._runners[0].synchronized.is_active):
            with self._setup.guard():
                self._runners[0].call_sites(self._runners[0].task.settle)
            self._end_if_due()
        return sites.membership.position.round

    def iter_batches(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Yield batches of `loader` until training ends."""
        self.confirm_entry()
        self._end_if_due()
        self._batches += max(0, self._steps - self._counted_steps)  # A site that returns repeats no batch.
        self._counted_steps = self._steps
        idle = 0
        with closing(iter_batches(loader, self.workers, self._seed, self._batches)) as batches:
            while not self.has_ended:
                steps = self._steps
                self._follow_schedules()
                self._batches += 1
                yield next(batches)
                idle = idle + 1 if self._steps == steps else 0
                if idle >= _MAX_IDLE_BATCHES:
                    raise UsageError(f"{idle:,} batches have passed without a step. Call each optimizer's step().")

    def _follow_schedules(self) -> None:
        for schedule in self._schedules:
            schedule.follow(self._steps)

    def _end_step(self) -> None:
        if self._steps == self._counted_steps:  # Another optimizer has yet to step.
            return
        self._counted_steps = self._steps
        self._end_if_due()
        if self.autosave and not self.has_ended:
            sites = self._setup.elastic_group
            with sites.membership.activity.doing("saves") if sites else nullcontext():
                self.autosave.end_step()

    def _end_if_due(self) -> None:
        if 0 < self._setup.events.total_steps <= self._steps:
            self._state.end()

    def report_balance(self) -> None:
        """Print each site's share of a finished job that has a length, and the gain in throughput."""
        sites = self._setup.elastic_group
        if not (sites and sites.steps.length and self.workers.process == 0):
            return
        membership = sites.membership
        if membership.settings.initial_sites and membership.name != membership.members[0]:
            return  # The sites of one launcher share a terminal.
        from anabranch.sites import describe_balance  # A loop without sites loads none of that package.

        if text := describe_balance(membership.log, "examples"):
            announce(text)

    # The checkpoints.

    def save_last(self) -> None:
        """Save the finished loop, if it has a directory."""
        if self.autosave:
            self.autosave.take_over_backup()
            self.autosave.save()
            self.autosave.release_signal()

    def _collect(self) -> Snapshot:
        state = self._state.read()
        sparse = [name for name in state if may_have_placeholders(name)]
        content: dict[str, Any] = {
            "strategy": trim_zeros({**state, **{name: to_local(state[name]) for name in sparse}}, sparse),
            "optimizers": [optimizer.state_dict() for optimizer in self._setup.optimizers],
            "schedulers": [schedule.state_dict() for schedule in self._schedules],
            "random": get_random_states(self._device),
            "order": (self._seed, self._batches),
        }
        if self.has_ended:  # These load without the strategy, and so without the job.
            content["parameters"] = self._list_trained()
            content["buffers"] = ModuleState(self._setup.module).tensors()
        header = {**self._header, "steps": self._steps, "has_ended": self.has_ended}
        if (sites := self._setup.elastic_group) and sites.membership.position.round:
            header |= {"job": format_job(sites.membership.position.job_id), "sites": self.describe_sites()}
        return header, content

    def _list_trained(self) -> dict[str, Tensor]:
        trained = {id(p) for runner in self._runners for p in runner.flat.parameters}
        return {name: p for name, p in self._setup.module.named_parameters() if id(p) in trained}

    def _check_header(self, saved: Mapping[str, Any], directory: LoopDirectory) -> None:
        parts = ["agreement"] if _is_complete(saved, self._setup.events.total_steps) else ["agreement", "options"]
        old, new = ({name: x for part in parts for name, x in each[part].items()} for each in (saved, self._header))
        if differing := [name for name in old if new.get(name, old[name]) != old[name]]:
            raise CheckpointError(
                f"This loop and its checkpoint in {directory.path} differ in {differing[0]}, which was "
                f"{old[differing[0]]!s:.200}. Restore that, or pass another out."
            )

    @torch.no_grad()
    def _restore(self, header: Mapping[str, Any], content: dict[str, Any], directory: LoopDirectory) -> None:
        saved = header["steps"]
        optimizers = self._setup.optimizers
        if (len(content["optimizers"]), len(content["schedulers"])) != (len(optimizers), len(self._schedules)):
            raise CheckpointError(f"The checkpoint in {directory.path} has other optimizers or schedulers than this.")
        rates = self._list_rates()
        for optimizer, state in zip(optimizers, content["optimizers"], strict=True):
            load_optimizer(optimizer, state)
            has_newly_loaded_state(optimizer)  # The strategy's state is loaded too.
        for schedule, state in zip(self._schedules, content["schedulers"], strict=True):
            schedule.load_state_dict(state)
        if _is_complete(header, self._setup.events.total_steps):
            self._load_finished(content, saved)
            text = f"The loop in {directory.path} has finished at step {saved:,}, and the module now has its weights."
        else:
            current = self._state.read() if self._setup.shard_group else {}
            tensors = restore_zeros(content["strategy"])
            self._state.load({name: shard_like(current.get(name), x) for name, x in tensors.items()})
            text = f"Resuming from step {saved:,} in {directory.path}."
            if self._steps > saved:
                text += f" The job is at step {self._steps:,}, and has sent its weights."
        set_random_states(content["random"], self._device)
        self._seed, self._batches = content["order"]
        self._counted_steps = saved
        if self.workers.process == 0:
            announce(text)
            if rates != header["rates"]:
                notice(f"The learning rates {rates} are ignored, since the checkpoint has the optimizer's settings.")

    def _list_rates(self) -> list[float]:
        groups = [group for optimizer in self._setup.optimizers for group in optimizer.param_groups]
        return [float(group.get("initial_lr", group.get("lr")) or 0) for group in groups]

    def _load_finished(self, content: dict[str, Any], steps: int) -> None:
        for runner in self._runners:
            runner.end_at(steps)
        for parameter, x in zip(self._list_trained().values(), content["parameters"].values(), strict=True):
            to_local(parameter).copy_(x)
        ModuleState(self._setup.module).load(content["buffers"])


def _is_complete(header: Mapping[str, Any], steps: int) -> bool:
    """Return whether a checkpoint with that `header` has finished a loop of that many `steps`."""
    return bool(header.get("has_ended") and 0 < steps <= header["steps"])
