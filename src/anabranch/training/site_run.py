"""`--join`: a run that is one site of a job. Apart from the means of its rounds, it is a run of one worker."""

import gc
import math
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from types import SimpleNamespace
from typing import Any, cast

import torch
from torch import nn

from anabranch.backup import Uploader, format_job
from anabranch.comm.base import Communicator, LinkUsage, get_untimed
from anabranch.data.examples import Rows
from anabranch.data.sharding import concatenate
from anabranch.errors import AnabranchError, StorageError, UsageError, flag, spell_options
from anabranch.job.checksums import project_values
from anabranch.job.elastic_group import ElasticGroup
from anabranch.job.embedding_rows import find_embeddings
from anabranch.job.job_steps import JobSteps
from anabranch.job.joint_stopping import JOINT_ERRORS, make_joint
from anabranch.job.model_meaning import describe_meaning
from anabranch.job.opening import open_site
from anabranch.job.shared_settings import (
    describe_module,
    describe_strategy,
    needs_equal_sites,
)
from anabranch.job.site_loop import SiteLoop, TaskPlace
from anabranch.job.site_state import SiteState
from anabranch.job.task_steps import train_site
from anabranch.models import DBN
from anabranch.models.frozen import compute_digest
from anabranch.seeding import derive_seed
from anabranch.sites import (
    KEEPS_EXACT,
    UNKNOWN_MODEL,
    Hooks,
    JobDefinition,
    Membership,
    ProgressMeter,
    Record,
    Rejoined,
    SiteHistory,
    SiteProcesses,
    describe_gain,
    describe_shares,
    find_coordinator,
    hash_text,
    parse_choice,
)
from anabranch.strategies import Shard, Strategy, Task, TaskState
from anabranch.strategies.allreduce import Allreduce
from anabranch.strategies.auto import Auto
from anabranch.strategies.base import iter_steps
from anabranch.strategies.runtime.roles import list_stored_global_weights
from anabranch.strategies.runtime.task import get_roles, keep_last_edits
from anabranch.strategies.runtime.task_state import MEMBERSHIP
from anabranch.training.callbacks.base import Callback, TokenRates
from anabranch.training.callbacks.progress import Display
from anabranch.training.changes import follow_return
from anabranch.training.checkpoint.format import DATA_ORDER
from anabranch.training.config.parallel import ParallelOptions, parse_site_part
from anabranch.training.config.schema import Config
from anabranch.training.data_order import INTERVALS, continue_at_step, read_stages
from anabranch.training.joining.comparing import LEAK, DataComparison
from anabranch.training.joining.describing import (
    REMEDIES,
    describe_options,
    describe_preparation,
    describe_properties,
    describe_settings,
)
from anabranch.training.joining.examples_hash import DataMarks, hash_training_examples
from anabranch.training.journal import RunJournal
from anabranch.training.pretrain import Pretraining
from anabranch.training.replica import ModelReplica
from anabranch.training.resume import describe_fresh_start
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.site_phases import JobPhase, PhaseChanged
from anabranch.training.summary import SCORE_DOUBT
from anabranch.training.supervise import Supervision
from anabranch.types import Step
from anabranch.utils.formatting import COLUMNS, escape_unprintable, wrap_lines
from anabranch.utils.means import WEIGHT, average_answers
from anabranch.utils.notices import notice

_REPETITION = "#repetition"  # No site has this name.
_UNEVEN = 1.3
_TASK = "task number"
_LAYER = "layer."
_DATA_SIZES = "sizes of split data"  # name of the correction in checkpoints
_RESULT_SECONDS = 60.0
_FIRST_GAIN_SECONDS = 15.0
_MAX_GAIN_PAUSE_SECONDS = 600.0
_SLOWER = 10  # times as long as this site's, another's evaluation may take


def make_site_shard(
    rows: Rows, site: ParallelOptions, batch: int, seed: int, dtype: torch.dtype, *, is_first: bool
) -> Shard:
    """Return the data of a `site`. The batch of each step depends on nothing else, so a restart repeats none."""
    name = str(site.site)
    numbers, parts = parse_site_part(name) or (range(1), 1)
    if parts == 1 and not site.lone_order:  # Sites that add their own batches must not draw the same ones.
        seed = derive_seed(seed, zlib.crc32((site.order_site or name).encode()))
    ranks = [cast(Communicator, SimpleNamespace(rank=number, size=parts)) for number in numbers]
    shard, *others = (Shard.for_rank(rows, rank, batch, seed, dtype) for rank in ranks)
    if others and shard.ordered:
        raise UsageError(f"A site cannot read several parts of a stream, as {name} asks. Give each its own stream.")
    if others:
        members = concatenate([each.members for each in (shard, *others)])
        shard = replace(shard, members=members, total=len(members), size=1)
    if shard.ordered and parts == 1 and is_first and not site.order_site:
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


class _BackupTakeover(Callback):
    """A callback that lets `uploader` displace an earlier machine, once a step shows that this one is in the job."""

    def __init__(self, uploader: Uploader) -> None:
        self._uploader = uploader

    def on_step(self, _task: str, _step: Step) -> None:
        self._uploader.take_over()


class _PhaseLoop(SiteLoop):
    """The loop of the phase at that `place` in a run with `config`, which calls `start` before its first step.

    Attributes:
        task: The phase's present task.
    """

    task: Task

    def __init__(self, place: TaskPlace, start: Callable[[], None], config: Config) -> None:
        self.place = place
        self.keeps_exact = bool(config.parallel.keeps_exact)
        self._is_half = config.training.dtype not in ("float32", "float64")
        self._start = start

    def on_start(self) -> None:
        self._start()

    def is_half_precision(self) -> bool:
        return self._is_half

    def is_normalized(self, parameter: int) -> bool:  # noqa: ARG002
        return any(optimizer.normalizes_steps for optimizer in self.task.optimizers[:1])


@dataclass
class SiteRun:
    """The training of a `run` that is one site of a job. `ranks` are the site's processes.

    The site stays connected until `undo` closes, so that it can compare its test results with the others'.
    """

    run: ResolvedRun
    folder: RunDirectory | None
    ranks: Communicator
    replica: ModelReplica
    journal: RunJournal
    display: Display
    undo: ExitStack = field(default_factory=ExitStack)
    _membership: Membership | None = field(default=None, init=False)
    _steps: JobSteps = field(init=False)
    _model: nn.Module = field(init=False)
    _phases: Sequence[JobPhase] = field(init=False)
    _received: TaskState | None = field(default=None, init=False)  # the state from which the next task continues
    _checked_names: set[str] = field(default_factory=set, init=False)
    _next_gain_seconds: float = field(default=0.0, init=False)

    def __post_init__(self) -> None:
        self._keeps_exact = bool(self.run.config.parallel.keeps_exact)

    @property
    def _name(self) -> str:
        return cast(str, self.run.config.parallel.site)

    def adapt[Plan: (Pretraining, Supervision)](self, plan: Plan) -> Plan:
        """Return `plan` with this site's own noise, and with a criterion by which all sites stop together."""
        is_part = parse_site_part(self._name)  # Its number already tells the sites apart.
        seed = plan.seed if is_part else derive_seed(plan.seed, zlib.crc32(self._name.encode()))
        return replace(plan, seed=seed, stopping=make_joint(plan.stopping))

    def count_epoch_steps(self, rows: Rows, batch: int) -> int:
        """Return the number of batches in this site's part of `rows`."""
        site = self.run.config.parallel
        return make_site_shard(rows, site, batch, self.run.seed, torch.float32, is_first=False).steps

    def expect(self, model: nn.Module, phases: Sequence[JobPhase]) -> None:
        """Note the run's `model`, and the `phases` that `train` will be called for."""
        self._model = model
        self._phases = phases

    def train(
        self,
        network: nn.Module,
        name: str,
        make_task: Callable[[TaskState | None], Task],
        on_start: Callable[[], None] = lambda: None,
    ) -> Task:
        """Train the phase `name` with the other sites. Its task starts again whenever they have sent their state.

        `on_start` may change the initial weights from this site's data. That counts as a part of its first update.

        Raises:
            PhaseChanged: The site must run its phases again, and the journal skips those that the job has finished.
        """
        journal = self.journal

        def start() -> None:
            journal.restart_clock()
            on_start()

        began = time.monotonic()
        number = [phase.name for phase in self._phases].index(name)
        task = make_task(journal.restored(name))
        splits = bool(self.run.config.parallel.split_batches)
        state = self._received and _continue_at(self._received, task, splits=splits)
        self._received = None
        task = make_task(state) if state else task
        journal.begin(name, task.stopping.limit, task.shard.steps, task.epoch)
        base = None if self._membership else self._find_base(task)
        membership = self._membership or self._connect(task)
        earlier = (membership.link_usage, membership.waited)
        if len(self._phases) > 1:
            membership.board.report_task(name)
        with ExitStack() as undo:
            self._steps.batch = task.shard.batch_size
            loop = _PhaseLoop(self._find_place(number), start, self.run.config)
            module_state = SiteState(network, membership.processes)
            sites = ElasticGroup(membership, self._steps, module_state, loop, undo, len(task.shard))
            journal.store_job(lambda: _describe_job(sites) | self._describe_doubt())
            while received := sites.catch_new_state(
                partial(self._run_strategy, sites, loop, task, network, base, state)
            ):
                base = None
                state = _continue_at(received, task, splits=splits)
                task = make_task(state)
                received.tensors.clear()
            keep_last_edits(task)
            if sites.loop.place.is_last:
                sites.close()
            self._record_link(sites, time.monotonic() - began, *earlier)
        journal.end()
        return task

    def _run_strategy(
        self,
        sites: ElasticGroup,
        loop: _PhaseLoop,
        task: Task,
        network: nn.Module,
        base: str | torch.Tensor | None,
        received: TaskState | None,
    ) -> None:
        journal = self.journal
        comm = self.replica.team

        def begin_wait() -> None:
            self.display.exclude_wait()
            sites.save(comm)

        def check_stop() -> None:
            if signal_number := journal.stop_signal():
                sites.save(comm)
                raise task.interrupted(signal_number)

        def rescue() -> None:
            with suppress(AnabranchError):  # The error that ends the site matters more.
                sites.save(comm)

        def keep(step: int) -> str:
            sites.save(comm)
            return self._keep_checkpoint(f"round-{sites.membership.position.round}", step)

        hooks = Hooks(begin_wait, check_stop, keep, lambda: RunJournal.stop_signal(journal), rescue)
        loop.task = task
        shapes = self._list_shapes(network, task)
        sites.attach(task, get_roles(task), shapes, hooks, base, embeddings=self._list_embeddings(network, shapes))
        if task.shard.share:
            self._describe_data(sites, task)
        if received:
            gc.collect()  # The earlier task and its strategy refer to each other, and hold several copies of the model.
        strategy = self._phases[sites.loop.place.number].strategy
        if isinstance(strategy, Allreduce | Auto):
            steps = train_site(strategy, task, sites, comm)
        else:
            steps = iter_steps(strategy, task, comm)
        try:
            for _ in steps:
                if received:  # The strategy has copied what it needs.
                    received.tensors.clear()
        except Rejoined as rejoined:
            self._follow_phase(rejoined, sites)
            raise

    def _describe_data(self, sites: ElasticGroup, task: Task) -> None:
        """Let the site count by the size of its data if another has different ones, unless its job began otherwise."""
        is_weighted = bool(self.run.config["weight_by_examples"])
        if not (task.uses_correction(_DATA_SIZES) or is_weighted):
            sites.describe_data(0, 0)
            return
        part = parse_site_part(self._name) or ""
        identity = self._name if is_weighted else f"{self._examples_hash} {part}"
        [checksum] = sites.membership.processes.broadcast(zlib.crc32(identity.encode()))
        sites.describe_data(len(task.shard), checksum)

    @cached_property
    def _examples_hash(self) -> str:
        return hash_training_examples(self.run.dataset)

    @cached_property
    def _comparison(self) -> DataComparison:
        marks = DataMarks.measure(self.run.dataset, self._examples_hash)
        comparison = DataComparison(marks, is_text=self.run.model.is_language_model)
        if (self.journal.restored_job or {}).get(SCORE_DOUBT):
            comparison.doubt()
        return comparison

    def _describe_doubt(self) -> dict[str, str]:
        return {SCORE_DOUBT: LEAK} if self.ranks.rank == 0 and self._comparison.is_doubted else {}

    def _list_embeddings(self, network: nn.Module, shapes: Sequence[torch.Size]) -> list[int]:
        """Return the indices of the embeddings among the parameters with these `shapes`."""
        module = self.replica.get_full_model(network)
        trained = [p for p in module.parameters() if p.requires_grad]
        return find_embeddings(module, trained) if [p.shape for p in trained] == list(shapes) else []

    def _find_place(self, number: int) -> TaskPlace:
        if len(self._phases) == 1:
            return TaskPlace()
        assert isinstance(self._model, DBN)
        context = {_TASK: torch.tensor(number, device="cpu")}
        for index, layer in enumerate(self._model.layers):  # Machines may round the first weights of later ones apart.
            context |= {} if index == number else layer.state_dict(prefix=f"{_LAYER}{index}.")
        offset = sum(phase.steps for phase in self._phases[:number])
        head = (self._model.sizes[-1] + 1) * self.run.dataset.outputs * torch.float64.itemsize
        size = sum(x.nbytes for x in self._model.parameters()) + head
        return TaskPlace(number, offset, number == len(self._phases) - 1, context, size)

    def _follow_phase(self, rejoined: Rejoined, sites: ElasticGroup) -> None:
        """Take the layers out of a received state. Raise `PhaseChanged` unless the present task can use them."""
        tensors = rejoined.tensors
        if _TASK not in tensors:
            return
        place = self._find_place(int(tensors[_TASK]))
        is_changed = place.number != sites.loop.place.number
        for name, tensor in place.context.items():
            values = tensors.pop(name).to(tensor.device)
            is_changed |= not torch.equal(tensor, values)
            tensor.copy_(values)
        if not is_changed:
            return
        if names := list_stored_global_weights(tensors):  # Exact steps have sent the weights themselves.
            tensors["weights"] = torch.cat([tensors[name] for name in names])
        tensors[MEMBERSHIP] = torch.tensor([[sites.membership.position]], device="cpu")
        self._received = TaskState((), rejoined.steps - place.offset, tensors)
        self.journal.abandon_task()
        self.journal.skip([phase.name for phase in self._phases[: place.number]])
        sites.membership.end_task()
        raise PhaseChanged from None

    def _connect(self, task: Task) -> Membership:
        journal = self.journal
        strategy = self.run.training.plan.strategy
        total_steps = sum(phase.steps for phase in self._phases) or task.total_steps
        module = self.replica.get_full_model(self._model)
        membership = self._open(strategy, module, self._define_job(task, total_steps))
        self.undo.callback(membership.close)
        self._membership = membership
        if self.ranks.rank == 0:
            self._comparison.compare(membership)
        membership.rollbacks = (journal.restored_job or {}).get("rollbacks", "")
        uploader = self.run.uploader
        membership.activity.get_saved_times = lambda: (journal.saved_at, uploader.saved_at if uploader else None)
        if uploader:
            journal.add_callback(_BackupTakeover(uploader))
        journal.add_callback(_ProgressReporter(membership.progress, self.display.tokens))
        self._steps = JobSteps(membership)
        self._steps.set_length(total_steps)
        return membership

    def _record_link(self, sites: ElasticGroup, seconds: float, earlier: LinkUsage, waited_earlier: float) -> None:
        usage = sites.membership.link_usage
        waited = sites.membership.waited - waited_earlier
        meters = [usage.sent - earlier.sent, usage.seconds - earlier.seconds, seconds - waited, waited]
        self.journal.record_link(torch.tensor(meters, dtype=torch.float64, device="cpu"))

    def share_results(self, results: Mapping[str, float | None], seconds: float) -> dict[str, Any]:
        """Return the summary's entries on the test `results` of all sites. This site's have taken some `seconds`."""
        membership = self._membership
        facts = self._describe_doubt()
        if self._keeps_exact and not isinstance(self._model, DBN):
            facts["strategy"] = "allreduce"
        if not (membership and membership.last and len(membership.last.weights) > 1):
            return facts
        local_results = {WEIGHT: len(self.run.dataset.test)} | {name: x for name, x in results.items() if x is not None}
        answers = membership.board.gather_results(local_results, _RESULT_SECONDS + _SLOWER * seconds)
        finite = {site: {name: x for name, x in each.items() if math.isfinite(x)} for site, each in answers.items()}
        means = {name: x for name, x in average_answers(finite.values()).items() if math.isfinite(x)}
        by_site = {site: {"examples": int(each.pop(WEIGHT, 0))} | each for site, each in finite.items()}
        return ({"site_results": by_site, "mean_over_sites": means} if means else {}) | facts

    def _find_base(self, task: Task) -> str | torch.Tensor:
        """Return the trained model from which the state of `task` began: its weights, or their stored hash, or ""."""
        model = self.run.model
        is_trained = self.run.config.model.init_from or (model.kind == "hf" and not model.has_random_weights)
        if (stored := self.journal.restored_job) is not None:
            return str(stored.get("base", UNKNOWN_MODEL if is_trained else ""))
        if is_trained and isinstance(self._model, DBN):
            return hash_text(compute_digest(self._model.layers[0].weight))[:12]
        return task.objective.weights if is_trained else ""

    def _open(self, strategy: Strategy, module: nn.Module, definition: JobDefinition) -> Membership:
        options = self.run.config.parallel
        ranks = get_untimed(self.ranks)
        is_divided_otherwise = ranks.size > 1 and not self.replica.sharding  # as under tensor parallelism
        return open_site(
            find_coordinator(options.join, token_file=options.token_file),
            self._name,
            SiteProcesses(ranks.rank, ranks.size, ranks.allreduce, is_sharded=True),
            definition,
            min_sites=options.min_sites,
            start_sites=options.start_sites,
            deadline=options.deadline,
            needs_equal_sites=needs_equal_sites(strategy, module) or is_divided_otherwise,
            remedies=REMEDIES,
            may_start=self.run.may_start_job,
            record=self._record,
            history=self._describe_history(),
        )

    def _describe_history(self) -> SiteHistory:
        fingerprint = self.run.dataset.fingerprint
        # Sums over many rows show nothing of one example, and tolerate another machine's rounding.
        values = torch.tensor(
            [x for row_sums in fingerprint.values for x in row_sums], dtype=torch.float64, device="cpu"
        )
        saved = self.journal.restored_job
        return SiteHistory(
            data=[fingerprint.examples, *project_values(values, 0).tolist()],
            sites=(saved or {}).get("sites", {}),
            is_new=saved is None,
            fresh_start=spell_options(describe_fresh_start(self.run.config)),
            is_continued=self.run.has_new_plan,
        )

    def _define_job(self, task: Task, total_steps: int) -> JobDefinition:
        """Return the definition of the job, as this site would start it with `task`. Collective."""
        run = self.run
        first = self._phases[0]
        module = self.replica.get_full_model(self._model)
        epoch_steps = first.epoch_steps or task.shard.steps
        settings = describe_strategy(first.strategy, "join")
        settings |= describe_settings(run, total_steps, epoch_steps)
        if run.finetuning:
            last = describe_strategy(self._phases[-1].strategy, "join")
            settings |= {f"{name} in fine-tuning": value for name, value in last.items()}
        meaning = {}
        if not isinstance(module, DBN):  # Autograd does not train its layers, but they are not frozen.
            with_values = self._model.sharded_module if self.replica.sharding else module
            meaning = describe_meaning(cast(nn.Module, with_values), get_untimed(self.ranks).allreduce)
        return JobDefinition(
            describe_options(run, epoch_steps, self._phases[-1].epoch_steps),
            settings | describe_module(module),
            describe_properties(run) | meaning,
            describe_preparation(run),
        )

    def _list_shapes(self, network: nn.Module, task: Task) -> Sequence[torch.Size]:
        """Return the shapes of the parameters in the flat weights, before any sharding."""
        trained = [p.shape for p in self.replica.get_full_model(network).parameters() if p.requires_grad]
        return (
            trained if self.replica.sharding else task.objective.shapes() or trained or [task.objective.weights.shape]
        )

    def _keep_checkpoint(self, label: str, step: int) -> str:
        """Preserve the newest checkpoint and all after `step` under `label`. Return the path, or "". Collective."""
        self.journal.wait_for_checkpoint()
        if not (self.folder and self.ranks.rank == 0):
            return ""
        try:
            later = follow_return(self.folder, step, label) if len(self._phases) == 1 else None  # Each has its steps.
            return str(later or self.folder.keep_newest_checkpoint(label) or "")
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

    def _note_choice(self, entry: Record) -> None:
        """Let the run's `config.toml` and summary tell if the job has changed to `auto`."""
        if self._keeps_exact and "choice" in entry and not entry["choice"].get(KEEPS_EXACT):
            self._keeps_exact = False
            if self.folder:
                self.folder.write_config(self.folder.read_config().with_options(keeps_exact=None))

    def _show_gain(self, entry: Record) -> None:
        """Print the shares and the gain, at first soon and then ever more rarely."""
        if "gain" not in entry or not self._membership:
            return
        gain = self._membership.gain.total
        if gain.seconds >= max(_FIRST_GAIN_SECONDS, self._next_gain_seconds):
            self._next_gain_seconds = gain.seconds + min(gain.seconds, _MAX_GAIN_PAUSE_SECONDS)
            counts = {name: count for name, (_, count, _) in entry["work"].items()}
            shares = describe_shares({name: count / sum(counts.values()) for name, count in counts.items()}, "batch")
            for line in wrap_lines(escape_unprintable(f"{shares} {describe_gain(gain, is_running=True)}"), COLUMNS):
                self.display.print_status(line)

    def _record(self, entry: Record) -> None:
        if self.ranks.rank == 0:
            self._check_repetition(entry)
            self._note_choice(entry)
            self._check_parts(entry.get("members", ()))
            if self._membership:
                self._comparison.compare(self._membership)
            self._show_gain(entry)
            self.journal.record_round(entry)
        if self.folder and self.ranks.rank == 0:
            self.folder.append_membership(entry)


def _describe_job(sites: ElasticGroup) -> dict[str, Any]:
    """Return what a checkpoint stores of the job. The options of its definition include what `auto` has chosen."""
    definition = sites.membership.settings.definition
    options = {**definition.options, **parse_choice("" if sites.is_exact else sites.choice)}
    origin = {"base": sites.membership.base, "rollbacks": sites.membership.rollbacks}
    identity = {"id": format_job(sites.membership.position.job_id), "sites": sites.membership.recovery.describe()}
    return {"definition": replace(definition, options=options).to_json(), **origin, **identity}


def _continue_at(state: TaskState, task: Task, *, splits: bool) -> TaskState:
    """Return `state` with the position in the data and in the schedule that belongs to its step."""
    tensors = dict(state.tensors)
    if "optimizer.0.updates" in tensors:
        tensors["optimizer.0.updates"] = torch.tensor(state.steps, device="cpu")
        tensors.pop("optimizer.0.rates", None)
    # The changes of another site's batches serve only a site that has the same batch size, and none of its own.
    # But sites that split their batches must all draw the same ones.
    stages = read_stages(tensors)
    is_usable = bool(stages) and stages[-1].batch == task.shard.batch_size
    own_stages = [] if splits and is_usable else read_stages(task.registered)
    if own_stages and own_stages[-1].step <= state.steps:
        tensors[DATA_ORDER] = task.registered[DATA_ORDER]
    elif stages and not is_usable:
        del tensors[DATA_ORDER]
    tensors.pop(INTERVALS, None)  # The losses since the last evaluation belong to other weights.
    errors = tensors[JOINT_ERRORS].flatten()[1:].tolist() if JOINT_ERRORS in tensors else task.errors
    return continue_at_step(replace(state, tensors=tensors), task.shard, errors, has_evaluations=bool(task.eval_every))
