"""The way from the options that a user has given to the run of a site, by way of the job's definition."""

import json
import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from anabranch.backup import Bucket, check_job, format_job, has_backups
from anabranch.data import Preparation
from anabranch.data.adoption import parse_shared_preparation
from anabranch.errors import CheckpointError, DataError, UsageError, flag
from anabranch.models.pretrained import check_folder
from anabranch.sites import (
    KEEPS_EXACT,
    LONE_ORDER,
    ORDER_SITE,
    SPLIT_BATCHES,
    DefinedJob,
    JobDefinition,
    Lobby,
    Position,
    compare_properties,
    explain_differences,
    find_coordinator,
    get_last_rollback,
    is_neutral_option,
    make_definition_error,
    merge_histories,
)
from anabranch.training.changes import (
    SHARED_PLAN,
    Plan,
    has_returned,
    list_shared_plan,
    order_rollback,
    read_position,
    read_rollbacks,
)
from anabranch.training.checkpoint.format import read_state
from anabranch.training.config.checks import check_before_launch
from anabranch.training.config.kinds import JOB_TOPICS
from anabranch.training.config.model import resolve_tokenizer_name
from anabranch.training.config.resolution import with_site_strategy
from anabranch.training.config.schema import Config
from anabranch.training.initial_weights import is_needed, open_source_run, read_stack_preparation, resolve_source
from anabranch.training.joining.adopting import (
    adopt_holdout,
    adopt_options,
    list_differences,
    make_refusal,
    read_job_options,
)
from anabranch.training.joining.describing import (
    REMEDIES,
    describe_options,
    describe_preparation,
    describe_properties,
    get_job_value,
)
from anabranch.training.joining.splitting import (
    adopt_changed_batch,
    choose_job_options,
    list_batch_options,
)
from anabranch.training.resume import describe_fresh_start, is_missing_path
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.notices import notice, skip_repeated_notices
from anabranch.utils.status import hiding_status, log_wrapped

_MIN_SITES = "min_sites"
_UNSHOWN = ("epoch_steps", "finetune_epoch_steps", ORDER_SITE, LONE_ORDER, SPLIT_BATCHES, KEEPS_EXACT)
_PREPARING = tuple(name for name in JOB_TOPICS["preparation"] if name != "classes")


@dataclass
class Joiner:
    """The resolution of a site's run. Its first process asks the coordinator, and tells the others what it has adopted.

    Attributes:
        resolve_run: Function that loads the data, with the job's preparation if there is one, and resolves the run.
        given: The options that the user has given.
        objects: The options that a Python object of the user's replaces, such as those of an optimizer.
        resumed: The directory of the run that is resumed, or None for a new one.
        waits_for_job: Whether the site only joins a job that another has defined.
        step: The step to which the user has asked the run to go back. `lead` clears it if the job has done that.
        rollbacks: The history of the rollbacks that the site has once it has gone back, which `lead` sets.
    """

    resolve_run: Callable[[Config, Preparation | None], ResolvedRun]
    given: Collection[str] = ()
    objects: Collection[str] = ()
    resumed: RunDirectory | None = None
    waits_for_job: bool = False
    step: int | None = None
    rollbacks: str = field(default="", init=False)
    _lobby: Lobby | None = field(default=None, init=False)
    _adoption: str = field(default="", init=False)

    def close(self) -> None:
        """Disconnect, which gives up the site's turn to define the job."""
        if self._lobby:
            self._lobby.close()

    def lead(self, config: Config) -> ResolvedRun:
        """Return the run of `config` in the site's first process. It may have to wait for the job."""
        if config.parallel.join is None:
            return self._resolve_alone(config)
        with skip_repeated_notices(set()):  # The data may be read twice.
            run = self._resume(config, self.resumed) if self.resumed else self._begin(config)
        if self._lobby:
            self._lobby.hand_over()
        return run

    @property
    def adoption(self) -> str:
        """The options that `lead` has adopted, as text for `follow`."""
        return self._adoption

    def follow(self, config: Config, adoption: str) -> ResolvedRun:
        """Return the run of `config` in any other process, given the first one's `adoption`."""
        return self._resolve(config, *json.loads(adoption)) if adoption else self._resolve_alone(config)

    def _resolve_alone(self, config: Config) -> ResolvedRun:
        return self.resolve_run(config, read_stack_preparation(config))

    def _open_lobby(self, config: Config, position: Position | None = None) -> Lobby:
        options = config.parallel
        coordinator = find_coordinator(options.join, token_file=options.token_file)
        may_define = position is not None or not self.waits_for_job
        self._lobby = Lobby(coordinator, str(options.site), position, may_define=may_define)
        return self._lobby

    def _resolve(
        self,
        config: Config,
        adopted: Mapping[str, Any],
        preparation: Mapping[str, Any] | None = None,
        has_new_plan: bool = False,
    ) -> ResolvedRun:
        # A value that is the site's default keeps its mark as one, which JSON would lose.
        adopted = {name: x for name, x in adopted.items() if x is not config[name]}
        try:
            shared = None if preparation is None else parse_shared_preparation(preparation)
        except ValueError as error:
            raise make_definition_error(f"its preparation of the data is invalid ({error})") from None
        config = with_site_strategy(config.with_options(**adopted))
        check_before_launch(config)
        config = resolve_source(config)
        self._adoption = json.dumps([{**adopted, "init_from": config.model.init_from}, preparation, has_new_plan])
        run = self.resolve_run(config, shared or read_stack_preparation(config))
        return replace(run, may_start_job=not self.waits_for_job, has_new_plan=has_new_plan)

    # A new run.

    def _begin(self, config: Config) -> ResolvedRun:
        if config.run.backup is not None and not self.waits_for_job and has_backups(config.run.backup):
            log_wrapped(f"Only other sites have a backup at {config.run.backup}, so this one waits for their job.")
            self.waits_for_job = True
        if self.waits_for_job:
            _check_files(config)
        lobby = self._open_lobby(config)
        job = lobby.wait_for_turn() if self.waits_for_job else lobby.look()
        if job:
            return self._adopt(config, job)
        # Sites that start together read their data at the same time, and a mistake needs no coordinator to be found.
        try:
            run = self._resolve(config, choose_job_options(config))
        except (UsageError, DataError):
            if lobby.has_predecessor() and (job := lobby.wait_for_turn()):
                return self._adopt(config, job)
            raise
        job = lobby.wait_for_turn()
        if job:
            _check_backup(config, job.position)
        if job and not _has_definition(run, job):
            del run  # Its data are read again.
            return self._adopt(config, job)
        preparation = describe_preparation(run, is_own=True)
        if preparation is None and run.dataset.preparation and not run.model.is_language_model:
            notice("The preparation of the data is too large to publish, so other sites must arrive at the same one.")
        if preparation and "table" in preparation:  # This site reads its table as the others will.
            with hiding_status():
                return self._resolve(config, choose_job_options(config), preparation)
        return run

    def _adopt(self, config: Config, job: DefinedJob) -> ResolvedRun:
        """Return the run of a new site of `job`."""
        _check_backup(config, job.position)
        splits = job.definition.splits
        options = read_job_options(job.definition) | list_batch_options(job.definition, self.given)
        if _MIN_SITES in self.given and not job.is_running:
            del options[_MIN_SITES]
        compared = set(self.given) - {ORDER_SITE, LONE_ORDER, KEEPS_EXACT}
        limit = {}
        if splits and "batch_size" in compared:
            compared.remove("batch_size")
            limit["microbatch_size"] = config["batch_size"]
        if splits and "accumulate" in compared and config["accumulate"] != options["accumulate"]:
            compared.remove("accumulate")
            limit["unused_accumulate"] = config["accumulate"]
            notice(
                f"The job splits its batches, so {flag('accumulate', config['accumulate'])} has no effect: this site "
                "accumulates as much as its share needs. For a batch of its own at each site, start a new job with "
                f"{flag(SPLIT_BATCHES)} turned off."
            )
        try:
            adopted = adopt_options(config, compared, self.objects, options) | limit
        except UsageError as error:
            if job.is_running:
                raise
            raise UsageError(
                f"{error.marked} That job has no sites now, but is unfinished at round {job.position.round:,}. To "
                "begin a new job instead, restart the coordinator."
            ) from None
        adopted |= adopt_holdout(config, self.given, job.definition)
        differences = list_differences(config, self.given, {name: options[name] for name in _PREPARING})
        preparation = None if differences else job.definition.preparation
        news = {name: x for name, x in adopted.items() if name in job.definition.options and name not in _UNSHOWN}
        news = {name: x for name, x in news.items() if not is_neutral_option(name, x, options.get("optimizer"))}
        if options[KEEPS_EXACT]:
            news.pop("strategy", None)
            if "strategy" in self.given:
                log_wrapped("The job has named no strategy, so this site also keeps exact steps.")
        _report_adoption({name: x for name, x in news.items() if name not in self.given or x != config[name]})
        run = self._resolve(config, adopted, preparation)
        if effects := compare_properties(describe_properties(run), job.definition.properties):
            raise make_refusal(config, explain_differences(differences | effects, REMEDIES))
        if run.dataset.preparation and run.dataset.preparation.is_shared:
            log_wrapped("This site prepares its data with the job's columns, scaling and classes.")
        return run

    # A resumed run.

    def _resume(self, config: Config, folder: RunDirectory) -> ResolvedRun:
        stored = folder.read_config()
        checkpoints = list_checkpoints(folder.checkpoints)
        position = next(filter(None, map(read_position, reversed(checkpoints))), None)
        history = read_rollbacks(checkpoints)
        if position and position.round:
            _check_backup(config, position)
        lobby = self._open_lobby(config, position)
        lobby.announce(position, history)
        adopted = dict[str, Any]()
        shared_plan = list_shared_plan(stored)
        if position and not self._order_rollback(config, folder, lobby, position, history):
            adopted = {name: stored[name] for name in (*shared_plan, "order_seed") if stored[name] != config[name]}
        site_config = config.with_options(**adopted)
        is_changed = any(get_job_value(site_config, name) != get_job_value(stored, name) for name in shared_plan)
        has_own_plan = is_changed or self.step is not None
        history = self.rollbacks or history
        if position:  # A checkpoint to which the site has gone back still has its earlier generation.
            generation = max(position.generation + is_changed, get_last_rollback(history).generation)
            position = position.with_generation(generation)
        lobby.announce(position, history)
        is_finished = folder.summary.exists() and not has_own_plan
        if is_finished or has_own_plan:
            job = lobby.look()
            if job is None and is_finished and self.waits_for_job and lobby.has_predecessor():
                job = lobby.wait_for_turn()  # Another site is about to extend the job.
        else:
            job = lobby.wait_for_turn(awaits_others=self.waits_for_job and bool(position and position.sites > 1))
        if job and position and position.job_id != job.position.job_id:
            if is_finished and self.waits_for_job:
                problem = f"{folder.path} holds the results of another job"
                raise make_refusal(config, f"{problem}. To join this one, {describe_fresh_start(config)}")
            job = None  # Admission decides between the two states.
        adopted |= self._choose_min_sites(config, stored, job, checkpoints)
        follows_plan = bool(job and not has_own_plan and job.has_later_plan(position, history))
        if job and follows_plan:
            options = read_job_options(job.definition)
            adopted |= {
                name: options[name] for name in SHARED_PLAN if options[name] != get_job_value(site_config, name)
            }
        if job and stored.parallel.split_batches and (follows_plan or job.is_running):
            adopted |= adopt_changed_batch(job.definition, site_config, stored)
        _report_adoption(adopted)
        if stored.parallel.keeps_exact:  # Only the user of the first site can consent to auto.
            consents = "strategy" in self.given and stored.parallel.order_site == stored.parallel.site
            adopted[KEEPS_EXACT] = None if consents else True
        return self._resolve(config, adopted, has_new_plan=has_own_plan or follows_plan)

    def _order_rollback(self, config: Config, folder: RunDirectory, lobby: Lobby, own: Position, history: str) -> bool:
        """Prepare the rollback that the user has asked for, if any. Return False if that lies in the past."""
        if self.step is None:
            return True
        plan = Plan.from_config(config)
        rollback = plan.identify_rollback(self.step)
        job = lobby.look()
        if job is None or job.position.job_id != own.job_id:
            job = DefinedJob(JobDefinition(), own, is_running=False)
        # The sites that have gone back may never return. Going back too does no harm, since their later state wins.
        is_needed = not job.is_running and rollback.is_same(get_last_rollback(job.rollbacks))
        is_done = rollback.is_in(history) or (rollback.is_in(job.rollbacks) and not is_needed)
        if is_done or (not is_needed and has_returned(folder, self.step, plan)):
            log_wrapped(
                f"The job has already returned to step {self.step:,} with this plan, so it continues. To go back once "
                f"more, pass another {flag('seed')} or {flag('learning_rate')}."
            )
            self.step = None
            return False
        generation = max(own.generation, job.position.generation)
        self.rollbacks = order_rollback(folder, rollback, merge_histories(history, job.rollbacks), generation)
        return True

    def _choose_min_sites(
        self, config: Config, stored: Config, job: DefinedJob | None, checkpoints: list[Path]
    ) -> dict[str, Any]:
        """Return the job's least number of sites as an option, unless the user sets it or the site has it already."""
        is_repeated = config[_MIN_SITES] == stored[_MIN_SITES]
        if _MIN_SITES in self.given and not (job and job.is_running and is_repeated):
            return {}
        definition = job.definition if job else _read_definition(checkpoints)
        if definition is None or definition.min_sites == (config[_MIN_SITES] or 1):
            return {}
        return {_MIN_SITES: definition.min_sites}


def _check_files(config: Config) -> None:
    """Raise a `UsageError` for a missing file, which would otherwise be found only after the wait for the job."""
    for name in ("data", "test_data"):
        path = config[name]
        if is_missing_path(path):
            raise UsageError(f"{flag(name)} {path} does not exist. Check the name, or copy the data to this machine.")
    if config.model.model.startswith("hf:"):
        check_folder(config.model.description.with_absolute_folder().name, "model")
    if config.data.tokenizer:
        check_folder(resolve_tokenizer_name(config.data.tokenizer), "tokenizer")
    if is_needed(config):
        open_source_run(config)


def _check_backup(config: Config, position: Position) -> None:
    """Raise a `UsageError` if the address of the site's backups belongs to another job than that at `position`."""
    if config.run.backup is not None:
        check_job(Bucket(config.run.backup).for_site(config.parallel.site), format_job(position.job_id))


def _read_definition(checkpoints: list[Path]) -> JobDefinition | None:
    """Return the definition in the newest of the `checkpoints`, or None if that has none or is damaged."""
    with suppress(CheckpointError, LookupError):
        return JobDefinition.parse(json.dumps(read_state(checkpoints[-1])["job"]["definition"]))
    return None


def _has_definition(run: ResolvedRun, defined: DefinedJob) -> bool:
    """Return whether `run` has arrived at the definition of a job by itself."""
    job = defined.definition
    options = {_MIN_SITES: 1} | describe_options(run)
    has_preparation = json.dumps(describe_preparation(run)) == json.dumps(job.preparation)
    has_meaning = not compare_properties(describe_properties(run), job.properties)
    return options == job.options and has_preparation and has_meaning


def _report_adoption(options: Mapping[str, Any]) -> None:
    """Log the `options` that the site takes from its job, without those that turn something off."""
    shown = {name: x for name, x in options.items() if x is not False and x not in (None, math.inf, "none")}
    if shown:
        flags = [flag(name, None if value is True else value) for name, value in shown.items()]
        log_wrapped(f"This site adopts the job's {', '.join(flags)}.")
