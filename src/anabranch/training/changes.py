"""Changes of a run's plan when it is resumed: its length, rate, batches and order of data, or an earlier step.

`change_plan` alters the run's directory before any rank reads it, in steps that can each be repeated after a kill. It
first writes the old plan into the existing checkpoints. `adapt_checkpoint` later compares that with the present plan.
So a change that is undone before the next checkpoint leaves no trace in the training.
"""

import math
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from anabranch.data import sharding
from anabranch.errors import CheckpointError, UsageError, flag
from anabranch.optim.schedules import compute_rate_factor
from anabranch.sites import Position, Rollback, add_rollback, get_last_rollback, hash_text
from anabranch.strategies import Shard, TaskState
from anabranch.strategies.runtime.task_state import MEMBERSHIP
from anabranch.training.checkpoint.format import (
    annotate,
    delete_checkpoint,
    find_checkpoint,
    find_damage,
    get_rank_file,
    list_steps,
    read_state,
)
from anabranch.training.checkpoint.loading import Checkpoint
from anabranch.training.config.kinds import BATCH_OPTIONS
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.schema import Config
from anabranch.training.data_order import Stage, add_stage, continue_at_step, make_salt
from anabranch.training.resume import list_changeable
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, describe_change, list_checkpoints
from anabranch.utils.formatting import shell_quote
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped
from anabranch.utils.tensor_pieces import TensorFile

SHARED_PLAN = ("max_steps", "epochs", "learning_rate")
"""The part of the plan that all sites of any job have in common."""

_JUMP = 0.02  # of the peak rate
_CHANGE_GENERATIONS = 1
_RETURN_GENERATIONS = 2


def list_shared_plan(config: Config) -> tuple[str, ...]:
    """Return the part of the plan that all sites of the job of `config` have in common."""
    return (*SHARED_PLAN, *BATCH_OPTIONS) if config.parallel.split_batches else SHARED_PLAN


@dataclass(frozen=True)
class Plan:
    """The settings that a resumed run may change. `epochs` is None if only `max_steps` limits the run."""

    max_steps: int | None
    epochs: int | None
    learning_rate: float
    batch_size: int
    accumulate: int
    order_seed: int | None

    @classmethod
    def from_config(cls, config: Config) -> "Plan":
        """Return the plan of a resolved `config`."""
        training = config.training
        rate = float(config["learning_rate"])
        batch = int(config["batch_size"])
        return cls(training.max_steps, training.epoch_limit, rate, batch, training.accumulate, config.run.order_seed)

    def apply_to(self, config: Config) -> Config:
        """Return `config` with this plan."""
        return config.with_options(**{name: value for name, value in asdict(self).items() if value is not None})

    def make_stage(self, step: int) -> Stage:
        """Return how this plan reads the data from `step` on."""
        return Stage(step, self.batch_size * self.accumulate, make_salt(self.order_seed))

    def identify_rollback(self, step: int) -> Rollback:
        """Return the rollback to `step` with this plan, which is the same at all sites, whatever their batches."""
        plan = [*(getattr(self, name) for name in SHARED_PLAN), self.order_seed]
        return Rollback(step, hash_text(" ".join(map(str, plan)))[:8])

    def list_differences(self, other: "Plan") -> dict[str, list[Any]]:
        """Return the values here and in `other` of each setting in which they differ."""
        return {name: [x, getattr(other, name)] for name, x in asdict(self).items() if x != getattr(other, name)}


def change_plan(folder: RunDirectory, run: ResolvedRun, step: int | None, rollbacks: str = "") -> None:
    """Make the run in `folder` continue with the plan of `run`, from its checkpoint at `step` or else its newest.

    A site that goes back passes the history of the `rollbacks` that it will then have, from `order_rollback`.

    Raises:
        UsageError: The run cannot continue in that way. Its directory is then unchanged.
    """
    stored = folder.read_config()
    if not list_changeable(folder, stored, run.config):
        if step is not None:
            raise UsageError(
                f"The run in {folder.path} cannot return to a step, which needs a synchronous strategy, a model other "
                f"than a DBN, and no simulated cluster. Remove :{step}."
            )
        return
    plan = Plan.from_config(run.config)
    changes = folder.read_changes()
    checkpoints = list_checkpoints(folder.checkpoints)
    if changes and not changes[-1]["is_complete"]:
        with folder.lock():
            _complete(folder, changes)
        checkpoints = list_checkpoints(folder.checkpoints)
    # A kill may have come between the new settings and their record.
    previous = Plan(**changes[-1]["plan"]) if changes else _find_first_plan(checkpoints, stored)
    if not rollbacks and has_returned(folder, step, plan):
        log_wrapped(f"The run has already returned to step {step:,}, so it continues from its newest checkpoint.")
        step = None
    if step is None and plan == previous == Plan.from_config(stored):
        return
    with folder.lock():
        target = _find_newest_intact(checkpoints) if step is None else find_checkpoint(folder, step)
        later = [] if step is None else checkpoints[checkpoints.index(target or Path()) + 1 :]
        if not later and folder.summary.exists() and plan == previous == Plan.from_config(stored):
            return
        _Change(folder, run, stored, target, later, step is not None, rollbacks).apply(
            changes, Plan.from_config(stored), plan
        )


def has_returned(folder: RunDirectory, step: int | None, plan: Plan) -> bool:
    """Return whether the last return of the run in `folder` was that to `step` with `plan`."""
    changes = folder.read_changes()
    last = next((change for change in reversed(changes) if change["is_return"]), None)
    return bool(last and last["step"] == step and asdict(plan) in (changes[-1]["plan"], last["plan"]))


def order_rollback(folder: RunDirectory, rollback: Rollback, history: str, generation: int) -> str:
    """Return `history` with the new `rollback` of the site in `folder`, whose job is known to have `generation`."""
    known = max([generation, *(change["generation"] or 0 for change in folder.read_changes())])
    return add_rollback(history, rollback._replace(time=int(time.time()), generation=known + _RETURN_GENERATIONS))


def read_rollbacks(checkpoints: list[Path]) -> str:
    """Return the history of the rollbacks in the newest of a site's `checkpoints`."""
    newest = _find_newest_intact(checkpoints)
    return str(read_state(newest).get("job", {}).get("rollbacks", "")) if newest else ""


def read_position(checkpoint: Path) -> Position | None:
    """Return the identifier of a site's state in `checkpoint`, or None if it has none or cannot be read."""
    with suppress(CheckpointError, OSError, KeyError):
        return Position(*TensorFile(checkpoint / get_rank_file(0)).read(MEMBERSHIP, 0, len(Position._fields)).tolist())
    return None


def _find_first_plan(checkpoints: list[Path], stored: Config) -> Plan:
    return next(filter(None, map(_read_plan, checkpoints)), Plan.from_config(stored))


def _read_plan(checkpoint: Path) -> Plan | None:
    """Return the plan under which `checkpoint` was written, or None if it is the stored plan or cannot be read."""
    try:
        content = read_state(checkpoint)
    except CheckpointError:
        return None
    return Plan(**content["plan"]) if "plan" in content else None


def _find_newest_intact(checkpoints: list[Path]) -> Path | None:
    return next((path for path in reversed(checkpoints) if not find_damage(path, lambda _: False)), None)


@dataclass(frozen=True)
class _Change:
    """One change of the `run` in `folder`, whose settings were `stored`.

    It continues from the checkpoint `target`, or from the start. The `later` checkpoints are set aside. `is_return`
    tells that the user has named that step, so that the same command must not take the run there again.
    """

    folder: RunDirectory
    run: ResolvedRun
    stored: Config
    target: Path | None
    later: list[Path]
    is_return: bool
    rollbacks: str

    def apply(self, changes: list[dict[str, Any]], stored_plan: Plan, plan: Plan) -> None:
        folder = self.folder
        progress: dict[str, Any] = read_state(self.target)["progress"] if self.target else {"steps": 0, "running": {}}
        before = (self.target and _read_plan(self.target)) or stored_plan
        self._check(before, plan, progress)
        for checkpoint in list_checkpoints(folder.checkpoints):
            if not find_damage(checkpoint, lambda _: False) and _read_plan(checkpoint) is None:
                annotate(checkpoint, plan=asdict(stored_plan))
        newest = _find_newest_intact(self.later)
        last_step = read_state(newest)["progress"]["steps"] if newest else progress["steps"]
        set_aside = None
        if self.later or folder.summary.exists():
            set_aside = folder.set_aside(self.later or [self.target or Path()], f"step-{last_step}")
        config = plan.apply_to(self.stored)
        if plan.batch_size != stored_plan.batch_size:  # The limit of a site that splits may have changed with it.
            config = config.with_options(microbatch_size=self.run.config.parallel.microbatch_size)
        folder.write_config(config)
        change = {
            "step": progress["steps"],
            "time": round(time.time(), 3),
            "options": before.list_differences(plan),
            "plan": asdict(plan),
            "is_return": self.is_return,
            "returned_from": last_step if self.later else None,
            "set_aside": set_aside and set_aside.relative_to(folder.path).as_posix(),
            "checkpoint": self.target and self.target.name,
            "generation": get_last_rollback(self.rollbacks).generation or None,
            "is_complete": False,
        }
        if self.rollbacks:
            change["rollbacks"] = self.rollbacks
        folder.write_changes(changes := [*changes, change])
        _complete(folder, changes)
        location = f" What the run had reached is kept in {set_aside}." if set_aside else ""
        log_wrapped(f"At step {progress['steps']:,}: {describe_change(change)}.{location}")
        self._report_jump(before, plan, progress["steps"])

    def _check(self, before: Plan, plan: Plan, progress: dict[str, Any]) -> None:
        folder = self.folder
        run = self.run
        step = progress["steps"]
        is_finished = folder.summary.exists()
        if self.is_return and (damage := find_damage(self.target or Path())):
            raise CheckpointError(f"Checkpoint {self.target} is damaged ({damage}). Return to another step.")
        if self.target is None and is_finished:
            raise UsageError(
                f"The run in {folder.path} has finished, and its checkpoints were deleted. Start a new run from its "
                f"weights with {flag('init_from', str(folder.path))}."
            )
        differences = before.list_differences(plan)
        obstacles = {
            "its data are a stream": getattr(run.dataset.train, "is_stream", False)
            and differences.keys() - {"learning_rate"},
            "it has a scheduler function": run.user_objects.scheduler and differences.keys() & {"learning_rate"},
            "its workers do not divide the data themselves": (run.dataset.partitions or run.data_servers)
            and differences.keys() & {"batch_size", "accumulate", "order_seed"},
        }
        for reason, names in obstacles.items():
            if names:
                option = flag(min(names).removeprefix("order_"))
                raise UsageError(f"The run in {folder.path} cannot change {option}, because {reason}. Remove that.")
        if progress["running"].get("ended"):
            raise UsageError(
                f"The run in {folder.path} was ended at step {step:,} by a callback or a time limit. Raise "
                f"{flag('max_seconds')}, or start a new run with {flag('init_from', str(folder.path))}."
            )
        epochs = progress["running"].get("epochs", 0)
        has_steps_left = plan.max_steps is None or plan.max_steps > step
        has_epochs_left = plan.epochs is None or self._count_steps(replace(plan, max_steps=None)) > step
        if plan.make_stage(0).batch != before.make_stage(0).batch:  # Epochs and steps no longer keep their ratio.
            has_epochs_left = plan.epochs is None or plan.epochs > epochs
        if "order_seed" in differences and not (has_steps_left and has_epochs_left):  # as in a job array
            raise UsageError(
                f"The run in {folder.path} has another seed, and has reached step {step:,}, so this plan leaves "
                f"nothing to train. Give each seed its own {flag('out')}."
            )
        if not (has_steps_left and has_epochs_left):
            option = flag("epochs" if has_steps_left else "max_steps")
            raise UsageError(
                f"The run in {folder.path} has reached step {step:,}, so this plan leaves nothing to train. Raise "
                f"{option}, or return to an earlier checkpoint with {flag('resume')} {shell_quote(folder.path)}:STEP."
            )

    def _count_steps(self, plan: Plan) -> int:
        """Return the length of a run that has `plan` from its start."""
        parallel = self.run.config.parallel
        workers = (parse_site_part(parallel.site or "") or (0, parallel.batches_per_step))[1]
        per_epoch = sharding.steps_per_epoch(self.run.dataset.examples, workers, plan.make_stage(0).batch)
        per_epoch = self.run.config.training.epoch_steps or per_epoch
        return min(steps for steps in (plan.max_steps, plan.epochs and plan.epochs * per_epoch) if steps)

    def _report_jump(self, before: Plan, plan: Plan, step: int) -> None:
        training = self.run.config.training
        lengths = [self._count_steps(each) for each in (before, plan)]
        warm_up = training.warm_up_steps or 0
        old, new = (compute_rate_factor(training.schedule, warm_up, length, step) for length in lengths)
        if not step or math.isclose(old, new, abs_tol=_JUMP):
            return
        text = (
            f"The schedule {training.schedule} now ends at step {lengths[1]:,}, so the learning rate jumps from "
            f"{old * before.learning_rate:.3g} to {new * plan.learning_rate:.3g}."
        )
        if training.schedule == "wsd" and new > old:
            text += f" To avoid that, return to a checkpoint before the decay, with {flag('resume')} RUN:STEP."
        notice(text)


def _complete(folder: RunDirectory, changes: list[dict[str, Any]]) -> None:
    """Carry out the last of the recorded `changes`. All that this deletes has been set aside before."""
    change = changes[-1]
    folder.delete_results()
    if change["returned_from"] is not None:
        for checkpoint in reversed(list_checkpoints(folder.checkpoints)):
            if int(checkpoint.name) > int(change["checkpoint"]):
                delete_checkpoint(checkpoint)
    if change["generation"] is not None:
        target = folder.checkpoints / change["checkpoint"]
        job = read_state(target).get("job", {}) | {"rollbacks": change.get("rollbacks", "")}
        annotate(target, generation=change["generation"], job=job)
        folder.cut_membership(change["step"])
    folder.write_changes([*changes[:-1], change | {"is_complete": True}])
    change["is_complete"] = True


def follow_return(folder: RunDirectory, step: int, label: str) -> Path | None:
    """Move the checkpoints after `step`, to which another site has returned the job, to `kept/LABEL`.

    Return that path, or None if the site in `folder` has no later checkpoint.
    """
    later = {number: path for number, path in list_steps(folder).items() if number > step}
    if not later:
        return None
    set_aside = folder.set_aside(list(later.values()), label)
    for checkpoint in later.values():
        delete_checkpoint(checkpoint)
    folder.cut_membership(step)
    change = {
        "step": step,
        "time": round(time.time(), 3),
        "options": {},
        "plan": asdict(Plan.from_config(folder.read_config())),
        "is_return": True,
        "returned_from": max(later),
        "set_aside": set_aside.relative_to(folder.path).as_posix(),
        "checkpoint": None,
        "generation": None,
        "is_complete": True,
    }
    folder.write_changes([*folder.read_changes(), change])
    return set_aside


def adapt_checkpoint(checkpoint: Checkpoint, config: Config, shard: Shard) -> TaskState:
    """Return the task's state in `checkpoint`, ready to continue on `shard` under the plan of `config`."""
    state = checkpoint.state
    if checkpoint.plan is None:
        return state
    plan = Plan.from_config(config)
    before = Plan(**checkpoint.plan)
    if MEMBERSHIP in state.tensors:
        position = Position(*state.tensors[MEMBERSHIP].flatten().tolist())
        # A site's own batches are no reason to prefer its state to a later one.
        is_shared = bool(before.list_differences(plan).keys() & set(list_shared_plan(config)))
        generation = max(checkpoint.generation, position.generation + (_CHANGE_GENERATIONS if is_shared else 0))
        tensor = state.tensors[MEMBERSHIP].new_tensor(position.with_generation(generation)).view(1, 1, -1)
        state = replace(state, tensors={**state.tensors, MEMBERSHIP: tensor})
    if before == plan or state.ended:
        return state
    state = add_stage(state, before.make_stage(0), plan.make_stage(state.steps))
    # At `max_steps`, a run has ended its epoch early. That epoch now continues.
    return continue_at_step(state, shard, list(state.errors), has_evaluations=bool(config.training.eval_every))
