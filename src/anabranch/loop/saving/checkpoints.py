"""The content of the checkpoints that `spread` writes with `out`, and the resumption of a loop from one."""

import copy
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from anabranch.backup import format_job
from anabranch.comm.tensors import hash_tensors
from anabranch.errors import CheckpointError
from anabranch.loop.arguments import list_options
from anabranch.loop.found_schedulers import find_other_schedulers
from anabranch.loop.loop_arguments import LoopArguments
from anabranch.loop.progress import LoopProgress
from anabranch.loop.runner import Runner
from anabranch.loop.saving.autosave import (
    Autosave,
    Snapshot,
    get_random_states,
    load_optimizer,
    set_random_states,
    shard_like,
)
from anabranch.loop.saving.data_digest import are_other_data, digest_data, hash_generators
from anabranch.loop.saving.directory import LoopDirectory, is_complete
from anabranch.loop.saving.retries import list_rates, note_failure
from anabranch.loop.saving.site_copy import SiteCopy
from anabranch.loop.saving.state import MODULE_PREFIX
from anabranch.loop.setup import Setup
from anabranch.loop.wrappers import has_newly_loaded_state
from anabranch.migrations.options import upgrade_loop_options
from anabranch.models.state import FROZEN, ModuleState
from anabranch.strategies import Strategy
from anabranch.strategies.runtime.roles import may_have_placeholders
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.notices import notice
from anabranch.utils.status import announce
from anabranch.utils.torch_compat import to_local
from anabranch.utils.zeros import restore_zeros, trim_zeros


class LoopCheckpoints:
    """The checkpoints of a user's loop. `Autosave` decides when one is written. The methods are collective.

    Args:
        setup: The arguments of `spread`.
        runners: The drivers of the strategy.
        progress: The loop's position.
        directory: The place of the checkpoints.
        module_state: The module's buffers and changed frozen parameters.
        read_state: Function that returns the state of the strategy.
        load_state: Function that loads such a state, unless the job is beyond it.
    """

    def __init__(
        self,
        setup: Setup,
        runners: Sequence[Runner],
        progress: LoopProgress,
        directory: LoopDirectory,
        module_state: ModuleState,
        read_state: Callable[[], dict[str, Tensor]],
        load_state: Callable[[Mapping[str, Tensor]], object],
    ) -> None:
        self._setup = setup
        self._runners = runners
        self._progress = progress
        self._directory = directory
        self._module_state = module_state
        self._final_checksums = dict[str, int]()
        self._read_state = read_state
        self._load_state = load_state
        self._device = runners[0].flat.parameters[0].device
        self._header: Mapping[str, Any] = {}
        self._autosave: Autosave | None = None
        self._copy: SiteCopy | None = None
        self._copied: Mapping[str, Any] = {}  # the header of the copy that the site had at its start
        self._after_pass: tuple[int, list[Tensor]] | None = None  # the step and the random states, between two passes
        self._generators: int | None = None  # their hash at the end of `spread`, until the first loader

    def start(self, arguments: LoopArguments, strategy: Strategy, undo: ExitStack) -> None:
        """Resume the loop if it has a checkpoint, and save it until `undo` closes."""
        progress = self._progress
        shapes = json.dumps([list(p.shape) for p in self._list_trained().values()])
        self._header = {
            "options": list_options(strategy),
            "agreement": {"the shapes of the parameters": shapes, **arguments.plan.agreement},
            "rates": list_rates(self._setup.optimizers),
        }
        sites = self._setup.elastic_group
        self._copy = arguments.copy
        autosave = Autosave(
            self._directory, progress.workers, self._collect, undo, is_site=sites is not None, unasked=bool(self._copy)
        )
        if self._copy:
            self._copied = self._directory.read_newest_header()
            if not (arguments.plan.resumes or arguments.plan.is_new):
                progress.before_first_batch = partial(self._resume_late, autosave)
        if arguments.plan.resumes or not self._copy:
            self._resume(autosave)
        if sites:
            sites.membership.activity.get_saved_times = autosave.get_saved_times
        elif not progress.has_ended:
            autosave.take_over_backup()
        if not progress.has_ended:
            self._autosave = autosave
            autosave.catch_signal(lambda: progress.is_exact, progress.can_save)
            progress.save_on_failure(partial(self._save_interrupted, autosave))
            progress.on_pass = self._note_pass
            progress.after_step = partial(self._end_step, autosave)
        events = self._setup.events
        events.save = autosave.save_and_continue
        events.check_stop = autosave.check_stop
        events.should_stop = lambda: autosave.is_stopping
        events.is_urgent = lambda: autosave.is_urgent
        if arguments.is_finished and self._setup.site_processes and not progress.has_ended:
            raise CheckpointError("The last checkpoint in out is damaged. Take the model from another site.")

    def _resume(self, autosave: Autosave) -> None:
        if snapshot := autosave.read():
            self._check_header(snapshot[0])
            self._header = {**self._header, "data": snapshot[0].get("data")}
            self._restore(*snapshot)

    def _resume_late(self, autosave: Autosave, is_in_time: bool) -> None:
        """Resume the site's copy unless the script has restored a state. After a batch, that is no longer in time."""
        assert self._copy is not None
        progress = self._progress
        saved = self._copied["steps"]
        is_own = self._setup.events.has_loaded_itself or self._copy.is_superseded(self._copied)
        if progress.workers.max(is_own)[0]:
            text = f"The script has restored a state of its own, so this site's copy of step {saved:,} is not used."
        elif progress.steps >= saved:
            return
        elif is_in_time:
            self._resume(autosave)
            return
        else:
            text = (
                f"This loop begins again, since it reads its data without replica.prepare. The copy of step {saved:,} "
                f"is now in {self._directory.set_all_aside()}. To resume such a loop, pass out to spread."
            )
        if progress.workers.process == 0:
            announce(text)

    def note_own_state(self, *, is_loaded: bool = False) -> None:
        """Note that the script has saved a state by itself, or that one `is_loaded` into the module."""
        if self._copy and not is_loaded:
            self._copy.note_own_state()
        elif self._copy and not self._progress.own_steps:
            self._copy.note_load()

    def await_data(self) -> None:
        """Let `check_data` take the next loader. The launcher and the sites compare those of a hosted job instead."""
        self._generators = None if is_hosted() else hash_generators()

    def check_data(self, loader: object) -> None:
        """Note the data of the loop's first `loader`, and raise a `CheckpointError` if its checkpoint had others."""
        if self._generators is None:
            return
        own = digest_data(loader, may_be_drawn=hash_generators() != self._generators)
        self._generators = None
        if are_other_data(own, self._header.get("data")):
            raise CheckpointError(
                f"The checkpoint in {self._directory.path} was trained on other data than this loader has. Restore "
                f"those, or {self._directory.fresh_start}."
            )
        self._header = {**self._header, "data": own or self._header.get("data")}

    def allow_signal(self, *, is_allowed: bool) -> AbstractContextManager[None]:
        """Return a context in which SIGTERM saves and stops at once if that `is_allowed`, and otherwise waits."""
        return self._autosave.interruptible(is_allowed=is_allowed) if self._autosave else nullcontext()

    def save_last(self) -> None:
        """Save the finished loop, unless it was already finished when it was resumed."""
        if self._autosave:
            self._autosave.take_over_backup()
            self._autosave.save()
            self._autosave.release_signal()
            tensors = self._list_untrained()
            self._final_checksums = dict(zip(tensors, hash_tensors(tensors.values()), strict=True))

    def save_late_changes(self) -> None:
        """Add to the last checkpoint what has changed since the last step, such as a moving average."""
        if not self._autosave:
            return
        tensors = {name: x for name, x in self._list_untrained().items() if name in self._final_checksums}
        has_changed = hash_tensors(tensors.values()) != [self._final_checksums[name] for name in tensors]
        if self._progress.workers.max(has_changed)[0] and (snapshot := self._autosave.read()):
            content = snapshot[1]
            for part, prefix in (("buffers", ""), ("averages", ""), ("strategy", MODULE_PREFIX)):
                content[part] |= {prefix + name: x for name, x in tensors.items() if prefix + name in content[part]}
            self._autosave.save(snapshot)

    def _save_interrupted(self, autosave: Autosave) -> None:
        if autosave.try_to_save():
            note_failure(self._directory, self._setup.optimizers, self._header["rates"])
            announce(f"Saved step {self._progress.steps:,} in {self._directory.path}.{self._directory.resumption}")

    def _list_untrained(self) -> dict[str, Tensor]:
        averages = self._setup.averages
        return self._module_state.tensors() | (averages.state_dict() if averages else {})

    def _drop_toggled(self, tensors: Mapping[str, Tensor], prefix: str = "") -> dict[str, Tensor]:
        """Return `tensors` without the parameters that are frozen only during the step of another optimizer."""
        frozen = {id(runner.flat.parameters[index]) for runner in self._runners for index in runner.flat.frozen}
        toggled = {prefix + name + FROZEN for name, p in self._list_trained().items() if id(p) not in frozen}
        return {name: x for name, x in tensors.items() if name not in toggled or len(self._setup.optimizers) == 1}

    def _end_step(self, autosave: Autosave) -> None:
        sites = self._setup.elastic_group
        with sites.membership.activity.doing("saves") if sites else nullcontext():
            autosave.end_step()

    def _note_pass(self, has_ended: bool) -> None:
        self._after_pass = (self._progress.steps, get_random_states(self._device)) if has_ended else None

    def _collect(self) -> Snapshot:
        """Return the loop's state. A resume repeats the code after a pass, so what that has drawn must not count."""
        present = get_random_states(self._device)
        if self._after_pass and self._after_pass[0] == self._progress.steps and not self._progress.has_ended:
            set_random_states(self._after_pass[1], self._device)
            try:
                return self._collect_present()
            finally:
                set_random_states(present, self._device)
        return self._collect_present()

    def _collect_present(self) -> Snapshot:
        if stepper := self._runners[0].stepper:
            stepper.adopt_received()
        if stepper and stepper.void:
            stepper.void.undo()
        state = self._drop_toggled(self._read_state(), MODULE_PREFIX)
        sparse = [name for name in state if may_have_placeholders(name)]
        content: dict[str, Any] = {
            "strategy": trim_zeros({**state, **{name: to_local(state[name]) for name in sparse}}, sparse),
            "optimizers": [optimizer.state_dict() for optimizer in self._setup.optimizers],
            "schedulers": [schedule.state_dict() for schedule in self._progress.schedules],
            "random": get_random_states(self._device),
            "place": self._progress.describe(),
            "order": self._progress.order,
            "averages": self._setup.averages.state_dict() if self._setup.averages else {},
        }
        if self._progress.has_ended:  # These load without the strategy, and so without the job.
            content["parameters"] = self._list_trained()
            content["buffers"] = self._drop_toggled(self._module_state.tensors())
        header = {**self._header, "steps": self._progress.steps, "has_ended": self._progress.has_ended}
        if self._copy:
            header |= self._copy.describe(self._copied)
            content["other schedulers"] = [[type(x).__name__, x.state_dict()] for x in self._find_other_schedulers()]
        if (sites := self._setup.elastic_group) and sites.membership.position.round:
            header |= {"job": format_job(sites.membership.position.job_id), "sites": self._progress.describe_sites()}
        return header, content

    def _find_other_schedulers(self) -> list[Any]:
        return find_other_schedulers(self._setup.optimizers, [each.scheduler for each in self._progress.schedules])

    def _is_complete(self, header: Mapping[str, Any]) -> bool:
        """Return whether the checkpoint with `header` is loaded without the job. A copy's site has already joined."""
        return not self._copy and is_complete(header, self._progress.length)

    def _list_trained(self) -> dict[str, Tensor]:
        trained = {id(p) for runner in self._runners for p in runner.flat.parameters}
        return {name: p for name, p in self._setup.module.named_parameters() if id(p) in trained}

    def _check_header(self, saved: Mapping[str, Any]) -> None:
        options = upgrade_loop_options(
            saved["options"], self._header["options"], is_site=bool(self._setup.elastic_group)
        )
        saved = {**saved, "options": options}
        parts = ["agreement"] if self._is_complete(saved) else ["agreement", "options"]
        old, new = ({name: x for part in parts for name, x in each[part].items()} for each in (saved, self._header))
        if differing := [name for name in old if new.get(name, old[name]) != old[name]]:
            raise CheckpointError(
                f"This loop and its checkpoint in {self._directory.path} differ in {differing[0]}, which was "
                f"{old[differing[0]]!s:.200}. Restore that, or {self._directory.fresh_start}."
            )

    @torch.no_grad()
    def _restore(self, header: Mapping[str, Any], content: dict[str, Any]) -> None:
        saved = header["steps"]
        path = self._directory.path
        optimizers = self._setup.optimizers
        if (len(content["optimizers"]), len(content["schedulers"])) != (len(optimizers), len(self._progress.schedules)):
            raise CheckpointError(f"The checkpoint in {path} has other optimizers or schedulers than this.")
        rates = list_rates(optimizers)
        for optimizer, state in zip(optimizers, content["optimizers"], strict=True):
            load_optimizer(optimizer, state)
            has_newly_loaded_state(optimizer)  # The strategy's state is loaded too.
        for schedule, state in zip(self._progress.schedules, content["schedulers"], strict=True):
            schedule.load_state_dict(copy.deepcopy(state))
            schedule.is_per_pass = False  # unless the checkpoint has passes
        self._load_averages(content.get("averages", {}))
        place = content.get("place", {"waits_for_all": len(optimizers) > 1})  # Format 1 has none.
        # Loading lets a site enter its job, where it may at once describe its loop to a newcomer.
        self._progress.restore(content["order"], saved, place)
        if self._is_complete(header):
            self._load_finished(content, saved)
            text = f"The loop in {path} has finished at step {saved:,}, and the module now has its weights."
        else:
            current = self._read_state() if self._setup.shard_group else {}
            tensors = restore_zeros(content["strategy"])
            self._load_state({name: shard_like(current.get(name), x) for name, x in tensors.items()})
            text = f"Resuming from step {saved:,} in {path}."
            if self._progress.steps > saved:
                text += f" The job is at step {self._progress.steps:,}, and has sent its weights."
            if self._copy:
                text += (
                    " The epochs that are finished will be empty, which loader.was_skipped shows. A loop without "
                    "replica.prepare must skip them."
                )
        self._restore_random(content["random"])
        if self._setup.split:
            self._setup.split.notes.note_restored_torch(content["random"][0])
        if self._progress.passes.lengths or content.get("other schedulers"):
            self._restore_in_saved_pass(content)
        if self._progress.workers.process == 0:
            announce(text)
            if rates != header["rates"]:
                notice(f"The learning rates {rates} are ignored, since the checkpoint has the optimizer's settings.")

    def _load_averages(self, saved: Mapping[str, Tensor]) -> None:
        averages = self._setup.averages
        if averages:
            averages.load(saved)
        if differing := sorted(saved.keys() ^ (averages.state_dict() if averages else {}).keys()):
            notice(f"Only one of this loop and its checkpoint has {differing[0]}, so that is not restored.")

    def _restore_random(self, states: list[Tensor]) -> None:
        set_random_states(states, self._device)
        self._progress.accept_seeds()

    def _restore_in_saved_pass(self, content: Mapping[str, Any]) -> None:
        """Restore the rates and the random state again when the loop has run through its empty passes."""
        settings = [copy.deepcopy(state["param_groups"]) for state in content["optimizers"]]
        schedules = list(zip(self._progress.schedules, content["schedulers"], strict=True))
        random_states = content["random"]
        others = content.get("other schedulers", [])

        def restore() -> None:
            other_schedulers = self._find_other_schedulers() if others else []
            if [type(each).__name__ for each in other_schedulers] != [name for name, _ in others]:
                notice(
                    "The script's schedulers are not those of its copy. Pass scheduler to spread, which restores it."
                )
                other_schedulers = []
            for scheduler, (_, state) in zip(other_schedulers, others, strict=False):
                scheduler.load_state_dict(state)
            for optimizer, groups in zip(self._setup.optimizers, settings, strict=True):
                for group, saved in zip(optimizer.param_groups, groups, strict=False):
                    group.update({key: value for key, value in saved.items() if key != "params"})
            for schedule, state in schedules:
                schedule.load_state_dict(state)
            self._restore_random(random_states)

        for schedule in self._progress.schedules:
            if schedule.is_per_pass:
                schedule.rewind()
        self._progress.passes.defer(restore)

    def _load_finished(self, content: dict[str, Any], steps: int) -> None:
        for runner in self._runners:
            runner.end_at(steps)
        for parameter, x in zip(self._list_trained().values(), content["parameters"].values(), strict=True):
            to_local(parameter).copy_(x)
        self._module_state.load(content["buffers"])
