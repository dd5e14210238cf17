"""The per-rank steps of a training run: setup, pretraining or supervised training, fine-tuning and evaluation."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

import torch

from anabranch.comm.base import Communicator, get_untimed, get_virtual_time
from anabranch.comm.staging import wrap_for_device
from anabranch.comm.tensors import broadcast_tensors, find_differences
from anabranch.data.examples import Rows
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.errors import AnabranchError, PeerLost, UsageError, flag
from anabranch.hosted.site import may_publish
from anabranch.models import DBN
from anabranch.models.batch_statistics import may_use_batch_statistics
from anabranch.models.blocks import recomputing
from anabranch.models.compiling import compiling
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.shard_layout import ShardedNetwork
from anabranch.models.state import ModuleState, unfreeze_trained
from anabranch.objectives.evaluation.classification import GuessingCheck, compute_guessing_loss
from anabranch.objectives.model_loss import ModelLoss
from anabranch.objectives.sharing import share_state
from anabranch.optim.clipping import NormMode
from anabranch.strategies import Hosting, Shard, Strategy
from anabranch.strategies.admm_parts import estimate_copy_bytes
from anabranch.strategies.registry.catalogue import name_of
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.strategies.runtime.task_state import OBJECTIVE
from anabranch.training.allreduce import open_allreduce
from anabranch.training.backend import Backend
from anabranch.training.callbacks.base import Callback
from anabranch.training.callbacks.progress import Display
from anabranch.training.callbacks.trackers import TensorBoardWriter, TimeLimit, Tracker
from anabranch.training.changes import adapt_checkpoint
from anabranch.training.checkpoint.manager import CheckpointManager
from anabranch.training.checkpoint.selection import select_checkpoint
from anabranch.training.config.defaults import SMOKE_TEST_EXAMPLES
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.evaluator import EpochEvaluation, Evaluator, conclude_run, move_to_cpu
from anabranch.training.initial_weights import count_pretrained_layers
from anabranch.training.inputs.data import check_same_data, pack_sample_weights
from anabranch.training.inputs.data_servers import (
    Prefetcher,
    make_training_rows,
    run_with_data_servers,
    with_prefetching,
)
from anabranch.training.inputs.own_rows import OwnRows
from anabranch.training.inputs.placed import place_on_device
from anabranch.training.inspection.label_counting import share_label_counter
from anabranch.training.inspection.part_comparison import count_least_examples
from anabranch.training.joining.splitting import ADDING, describe_splitting, divide_for_batch_norm
from anabranch.training.journal import RunJournal
from anabranch.training.length import warn_about_length
from anabranch.training.module_probe import ModuleProbe, describe_without_weights
from anabranch.training.plans import FINE_TUNING, TRAINING, Phase
from anabranch.training.pretrain import LikelihoodMonitor, layer_name, pretrain
from anabranch.training.replica import ModelReplica, ShardedReplica, SingleRankReplica
from anabranch.training.run import ResolvedRun, count_surviving_servers, get_surviving_ranks, run_on_leader
from anabranch.training.run_directory import RunDirectory
from anabranch.training.site_phases import JobPhase, PhaseChanged, list_job_phases
from anabranch.training.site_run import SiteRun, make_site_shard
from anabranch.training.summary import describe_ranks
from anabranch.training.supervise import Supervision, supervise
from anabranch.training.tokens import TokenMeter
from anabranch.training.workload import RankPhases, RunPhases, Summary
from anabranch.utils import gpus
from anabranch.utils.formatting import format_bytes
from anabranch.utils.launch_info import is_checked
from anabranch.utils.notices import notice
from anabranch.utils.signals import StopFlag
from anabranch.utils.status import log_wrapped, logger


@dataclass(frozen=True)
class ModelWorkload:
    """The job that `Trainer` runs on each rank to train and evaluate a run's model.

    `Trainer` documents the attributes.
    """

    run: ResolvedRun
    backend: Backend
    folder: RunDirectory | None
    display: Display
    test_each_epoch: bool
    stop: StopFlag

    @property
    def ranks(self) -> int:
        return self.run.ranks

    @property
    def threads(self) -> int:
        return self.run.threads

    def run_rank(self, comm: Communicator, callbacks: Sequence[Callback], run_phases: RunPhases) -> Summary | None:
        """Run one rank of the training job, which either trains the model or serves minibatches to the workers.

        The rank gets its own module and strategy objects.
        """
        run = self.run.for_rank(comm.rank)
        check_same_data(run.dataset, comm, self.folder)
        workload = replace(self, run=run)
        train = partial(workload._train_rank, callbacks, run_phases)
        try:
            with run.numerics.activate(), open_allreduce(run, self.backend, comm) as summing:
                return run_with_data_servers(
                    wrap_for_device(summing, run.numerics.device), run, workload._make_rows, train
                )
        except torch.OutOfMemoryError as error:
            raise AnabranchError(
                f"Out of memory on {gpus.name(run.numerics.device)}. Use a smaller {flag('batch_size')}, or fewer "
                "workers per GPU."
            ) from error

    def _train_rank(
        self, callbacks: Sequence[Callback], run_phases: RunPhases, comm: Communicator, prefetcher: Prefetcher | None
    ) -> Summary | None:
        """Train and evaluate the model, and write the results. Return the run summary on the lead rank, else None."""
        start_time = time.monotonic()
        with self._open_replica(comm) as replica, ExitStack() as undo:
            return self._train_replica(replica, callbacks, run_phases, comm, prefetcher, start_time, undo)

    @contextmanager
    def _open_replica(self, comm: Communicator) -> Iterator[ModelReplica]:
        run, folder = self.run, self.folder.path if self.folder else None
        if run.model_parallel_size == 1:
            yield SingleRankReplica(comm, run)
        elif run.config.parallel.parallelism != "fsdp":
            yield ShardedReplica(comm, run, folder)
        else:
            from anabranch.training.fsdp import open_fsdp_replica  # FSDP is slow to import.

            with open_fsdp_replica(comm, run, folder) as replica:
                yield replica

    def _train_replica(
        self,
        replica: ModelReplica,
        callbacks: Sequence[Callback],
        run_phases: RunPhases,
        comm: Communicator,
        prefetcher: Prefetcher | None,
        start_time: float,
        undo: ExitStack,
    ) -> Summary | None:
        run = self.run
        tokens = TokenMeter.for_run(run, comm, virtual=self.backend.virtual_time)
        describe_model: Callable[[], dict[str, str]] = dict
        describe_checkpoint = describe_model
        if self.folder and run.model.is_user_module:
            probed = replica.get_stored_model(), run.dataset.train, run.numerics.weight_dtype
            describe_model = ModuleProbe(*probed).describe
            describe_checkpoint = (
                cache(lambda: describe_without_weights(*probed)) if replica.sharding else describe_model
            )
        journal = self._create_journal(comm, replica, callbacks, tokens, describe_checkpoint)
        site = None
        if run.config.parallel.join is not None:
            site = SiteRun(run, self.folder, comm, replica, journal, self.display, undo)
        try:
            if comm.rank == 0:
                logger.info(_describe_hardware(run))
            phases = ModelPhases(self, replica, journal, prefetcher, site)
            if tokens:
                tokens.prepare_for_trackers(phases.model)
            try:
                phases.run(run_phases)
                phases.share_state()
            except PeerLost as error:
                raise replica.handle_peer_lost(error) from error
        finally:
            journal.close()  # flush the step log after a failure too, because it shows what led to the failure
        model = replica.get_full_model(phases.model)
        network = None if phases.network is None else replica.get_full_model(phases.network)
        evaluated = None if phases.network is None else replica.get_evaluated_model(phases.network)
        share = site.share_results if site else None
        conclude = partial(
            conclude_run,
            run,
            self.folder,
            model,
            network,
            journal,
            start_time,
            evaluated,
            tokens,
            share,
            describe_model,
        )
        with replica.helping_leader():
            summary = run_on_leader(run, comm, journal.take_over, conclude)
        move_to_cpu(run, model, network)
        survivors = get_surviving_ranks(run, comm, run.server_ranks)
        survivors.barrier()
        run.user_objects.finished(survivors, model, network, summary)
        return summary

    def _create_journal(
        self,
        comm: Communicator,
        replica: ModelReplica,
        callbacks: Sequence[Callback],
        tokens: TokenMeter | None,
        describe_model: Callable[[], dict[str, str]],
    ) -> RunJournal:
        options = self.run.config.run
        verified = None
        if self.folder and not self.backend.virtual_time:  # A simulated cluster has selected one, to set its clocks.
            verified = select_checkpoint(self.folder, get_untimed(comm))
        checkpoints = CheckpointManager(
            self.folder,
            replica.team.rank,
            replica.get_state_tensors,
            options.checkpoint_seconds,
            replica.may_change,
            sharding=replica.sharding,
            verified=verified,
            keep_every=options.keep_every,
            describe_model=describe_model,
        )
        return replica.create_journal(
            comm,
            checkpoints,
            self.stop,
            callbacks,
            partial(self._create_builtin_callbacks, tokens),
            virtual=self.backend.virtual_time,
            collect_throughput=options.verbose or options.tensorboard or bool(callbacks),
            has_time_limit=options.max_seconds is not None,
        )

    def _create_builtin_callbacks(self, tokens: TokenMeter | None) -> list[Callback]:
        run, options = self.run, self.run.config.run
        callbacks: list[Callback] = []
        if options.tensorboard and self.folder and may_publish():
            callbacks.append(
                TensorBoardWriter(self.folder.events, self.folder.steps, tokens, self.folder.read_membership())
            )
        if options.track and may_publish():
            callbacks.append(Tracker(options.track, run.config, tokens, self.folder))
        if options.max_seconds is not None:
            tasks = len(run.model.sizes) - 1 + bool(run.finetuning) if run.model.kind == "dbn" else 1
            callbacks.append(TimeLimit(options.max_seconds / tasks))
        display = self.display.activate()
        display.verbose, display.split, display.tokens = options.verbose, run.config.evaluation_split, tokens
        display.is_site = run.config.parallel.site is not None
        return [*callbacks, display]  # the display is last, so that it sees whether another callback ends the task

    def _make_rows(self, comm: Communicator, *, is_pretraining: bool = False) -> Rows:
        return self.backend.wrap_rows(make_training_rows(self.run, is_pretraining=is_pretraining), comm)

    def make_shard(self, phase: Phase[Any], comm: Communicator, prefetcher: Prefetcher | None) -> Shard:
        """Return this rank's shard of the training data for the training or fine-tuning `phase`."""
        run = self.run
        rows = self._make_rows(comm, is_pretraining=not isinstance(phase.plan, Supervision))
        rows = place_on_device(with_prefetching(rows, prefetcher), run.numerics.device)
        if run.config.parallel.site:
            shard = make_site_shard(
                rows,
                run.config.parallel,
                phase.batch,
                run.seed,
                run.numerics.weight_dtype,
                is_first=self.backend.is_leader,
            )
        elif run.config.parallel.batches_per_step < phase.workers:
            if run.dataset.partitions:
                raise UsageError(
                    f"With {flag('split_batches')}, every worker needs all of the data, but each has only its own. "
                    "Remove that option."
                )
            shard = Shard.whole_for_each(rows, phase.batch, run.seed, run.numerics.weight_dtype)
        elif run.dataset.partitions:
            shard = Shard.from_local_data(
                rows, comm, run.dataset.partitions.sizes, phase.batch, run.seed, run.numerics.weight_dtype
            )
        else:
            shard = Shard.with_servers(rows, comm, phase.servers, phase.batch, run.seed, run.numerics.weight_dtype)
        return collate_separately(shard, run, phase)


def collate_separately(shard: Shard, run: ResolvedRun, phase: Phase[Any]) -> Shard:
    """Return `shard`, set to call the user's collate function, if any, once for each accumulated minibatch."""
    train = run.dataset.train
    is_collated = isinstance(train, LazyExamples) and train.is_collated
    is_supervised = isinstance(phase.plan, Supervision)
    return replace(shard, microbatches=phase.plan.accumulate) if is_collated and is_supervised else shard


class ResolvedPhases(RankPhases):
    """Base class for the training and fine-tuning code of one rank, which takes its settings from a `ResolvedRun`.

    Ranks that have failed are excluded before fine-tuning.
    """

    def __init__(self, run: ResolvedRun, team: Communicator) -> None:
        super().__init__(team, run.training, run.finetuning)
        self._run = run

    def regroup(self, finetuning: Phase[Any]) -> tuple[Phase[Any], Communicator]:
        survivors = get_surviving_ranks(self._run, self.team, self._run.servers)
        return replace(
            finetuning, servers=count_surviving_servers(self._run, survivors, self.team, finetuning.servers)
        ), survivors


class ModelPhases(ResolvedPhases):
    """The code that one rank runs to pretrain, train and fine-tune its copy or shard of the model.

    Attributes:
        model: The run's model, or this rank's shard of it under model parallelism.
        network: The module that is trained on labels: `model` itself, the classifier built from a DBN, or None.
    """

    def __init__(
        self,
        workload: ModelWorkload,
        replica: ModelReplica,
        journal: RunJournal,
        prefetcher: Prefetcher | None,
        site: SiteRun | None,
    ) -> None:
        super().__init__(workload.run, replica.team)
        self._site = site
        self._workload, self._replica, self._journal = workload, replica, journal
        self._prefetcher, self._evaluator = prefetcher, Evaluator(workload.run, watch=journal.iter_until_stopped)
        self.model = replica.prepare_model(journal)
        self.network = self.model if isinstance(self._run.training.plan, Supervision) else None
        if isinstance(self.model, DBN):
            self._layers = [layer_name(number, rbm) for number, rbm in enumerate(self.model.layers)]
            resumed = [number for number, name in enumerate([*self._layers, FINE_TUNING]) if journal.resumes(name)]
            if site or self._run.config.model.init_from:  # Such a run may not have trained the earlier layers itself.
                journal.skip(self._layers[: resumed[0] if resumed else count_pretrained_layers(self._run.config)])
        if site:
            site.expect(self.model, self._list_job_phases(site))

    def run(self, run_phases: RunPhases) -> None:
        """Run the phases that remain. A site begins again whenever it receives the state of another."""
        while True:
            try:
                return run_phases(self)
            except PhaseChanged:
                self.network = None

    def _list_job_phases(self, site: SiteRun) -> list[JobPhase]:
        run = self._run
        if not isinstance(self.model, DBN):
            return [JobPhase(TRAINING, 0, 0, run.training.plan.strategy)]  # Only its task knows its length.
        steps = site.count_epoch_steps(run.dataset.for_pretraining.train, run.training.batch)
        phases = list_job_phases(self._layers, run.training, steps, run.config.training.epoch_steps)
        if run.finetuning:
            steps = site.count_epoch_steps(run.dataset.train, run.finetuning.batch)
            phases += list_job_phases([FINE_TUNING], run.finetuning, steps, run.config.finetuning.finetune_epoch_steps)
        return phases

    def train(self, name: str, phase: Phase[Any], comm: Communicator) -> None:
        if isinstance(phase.plan, Supervision):
            self._supervise(name, phase, comm)
        else:
            self._pretrain(phase, comm)
        _warn_if_workers_differ(phase.plan.strategy, self.model if self.network is None else self.network, comm)

    def _split_batches(self, phase: Phase[Any], module: torch.nn.Module) -> tuple[Phase[Any], BatchShare | None]:
        """Return `phase` with the accumulation that the whole batch needs here, and this site's part of the batch."""
        options = self._run.config.parallel
        splits = options.batches_per_step < phase.workers
        if self._site:
            splits = bool(options.split_batches)
        elif is_checked():
            splits = options.split_batches is not False
        if not splits:
            if self._site:
                log_wrapped(f"{ADDING}.")
            return phase, None
        microbatch = options.microbatch_size or phase.batch // phase.plan.accumulate
        share = BatchShare(phase.batch, microbatch, count_least_examples(module))
        is_known = self._run.model.is_built_in or self._run.model.is_language_model  # Their losses are means.
        if isinstance(phase.plan, Supervision) and not is_known:
            share.unit = phase.batch // phase.plan.accumulate
            share.parts = phase.plan.finding.parts
            share.warning = phase.plan.finding.warning if self._replica.team.rank == 0 else ""
        if self._site and may_use_batch_statistics(module):
            keeps_result = bool(options.keeps_exact) or capabilities_of(phase.plan.strategy).averages_gradients
            begins_job = options.order_site == options.site and not self._journal.resumes(TRAINING)
            job_microbatch = phase.batch // phase.plan.accumulate
            divide_for_batch_norm(share, job_microbatch, keeps_result=keeps_result, begins_job=begins_job)
        limit = f" This site computes at most {microbatch:,} at once." if microbatch < phase.batch else ""
        if self._site:
            log_wrapped(describe_splitting(phase.batch) + limit)
        return replace(phase, plan=replace(phase.plan, accumulate=share.count_microbatches())), share

    def _pretrain(self, phase: Phase[Any], comm: Communicator) -> None:
        assert isinstance(self.model, DBN)
        run, options = self._run, self._run.config.training
        phase, share = self._split_batches(phase, self.model)
        if share:
            phase = replace(phase, plan=replace(phase.plan, count_minibatches=share.count_microbatches))
        shard = self._workload.make_shard(phase, comm, self._prefetcher)
        shard = replace(shard, dtype=run.numerics.matmul_dtype, share=share)
        if comm.rank == 0:
            warn_about_length(run.config, phase.plan.strategy, phase.plan.stopping, shard.steps)
        likelihood_monitor = None
        if options.likelihood_each:
            likelihood_monitor = LikelihoodMonitor(self.model, run.dataset, options.likelihood_each, options.epochs)

        def check_layer(rbm: torch.nn.Module, _: str, make_task: Any, set_biases: Callable[[], None]) -> Any:
            set_biases()
            return self._check(phase, rbm, make_task)

        with self._journal.evaluating(likelihood_monitor, _paused_fraction(phase.plan.strategy, comm)):
            pretrain(
                self.model,
                shard,
                self._site.adapt(phase.plan) if self._site else phase.plan,
                comm,
                self._journal,
                self._workload.backend.wrap_objective,
                likelihood_monitor,
                check_layer if is_checked() else self._site.train if self._site else None,
            )

    def finish_pretraining(self) -> None:
        """Give all ranks the pretrained DBN, and build the classifier if the run has fine-tuning."""
        if self.network is not None:
            return
        assert isinstance(self.model, DBN)
        phase, team = self._run.training, self._replica.team
        if phase.servers + phase.workers < team.size:  # ranks that were idle so far need the weights for fine-tuning
            broadcast_tensors(get_untimed(team), self.model.state_dict().values())
        self._replica.gather(self.model, self._journal)
        if self._run.finetuning:
            self.network = self._replica.build_classifier(self.model, self._journal)

    def _supervise(self, name: str, phase: Phase[Supervision], comm: Communicator) -> None:
        run, network, journal, dataset = self._run, self.network, self._journal, self._run.dataset
        assert network is not None
        phase, share = self._split_batches(phase, self._replica.get_full_model(network))
        evaluation, eval_every = None, run.config.training.eval_every
        has_metrics = (
            self._evaluator.classifies
            or dataset.targets
            or run.user_objects.metrics
            or run.user_objects.loss is not None
        )
        if has_metrics and (self._workload.test_each_epoch or run.config.run.test_each_epoch or eval_every):
            evaluation = EpochEvaluation(self._evaluator, self._replica.get_evaluated_model(network))
        if (
            phase.capabilities.parts is not None
            and isinstance(network, SplitNetwork)
            and comm.rank == network.comm.rank == 0
        ):
            logger.info(_describe_layer_copies(run, network))
        plan = replace(
            phase.plan,
            loss=ModelLoss(omits_logits=True) if run.model.shape else run.user_objects.loss,
            progress_check=self._make_guessing_check(name, phase),
            freezable=not run.model.is_built_in,
            uneven_shards=run.uneven_shards,
            norm_mode=self._choose_norm_mode(phase),
        )
        if name == TRAINING:
            plan = replace(plan, validation=dataset.validation and pack_sample_weights(dataset.validation))
        if dataset.partitions and not run.model.is_built_in:
            plan = replace(plan, counter=share_label_counter(comm, plan.counter))
        if dataset.train.weights is not None:
            plan = plan.with_weighted_loss()
        if restored := journal.restored(name):
            unfreeze_trained(network, restored.tensors, OBJECTIVE)
        shard = replace(self._workload.make_shard(phase, comm, self._prefetcher), share=share)
        if isinstance(network, ShardedNetwork) and run.model.is_language_model and not self._prefetcher:
            minibatches = share.count_microbatches if share else plan.accumulate
            shard = replace(shard, source=OwnRows(shard.source, network.comm.rank, network.comm.size, minibatches))
        journal.adapt_restored(name, partial(adapt_checkpoint, config=run.config, shard=shard))
        if name == TRAINING and comm.rank == 0:
            warn_about_length(run.config, plan.strategy, plan.stopping, shard.steps)
        join = None
        if self._site:
            join = partial(self._site.train, network, name)
            plan = self._site.adapt(plan)
        elif is_checked():
            join = partial(self._check, phase, network)
        with (
            journal.evaluating(evaluation, _paused_fraction(plan.strategy, comm)),
            _wrapping_blocks(run, network, comm),
        ):
            wrap = self._workload.backend.wrap_objective
            kept_epoch = supervise(network, shard, plan, comm, journal, name, wrap, run=join)
        self._replica.gather(network, journal)
        if kept_epoch is not None:
            journal.record_kept_epoch(kept_epoch, eval_every)

    def _check(self, phase: Phase[Any], module: torch.nn.Module, make_task: Any) -> Any:
        from anabranch.training.checking import check_task  # Few runs need it.

        ranks = self._workload.backend.comm
        has_gradients = isinstance(phase.plan, Supervision)
        check_task(self._run.config, phase.plan.strategy, ranks, module, make_task, has_gradients=has_gradients)

    def _choose_norm_mode(self, phase: Phase[Any]) -> NormMode:
        """Return when to record the gradient norm.

        Without clipping it is extra work, which would slow down the built-in models and add messages to a simulation.
        Servers and ADMM log no worker's steps.
        """
        logs_steps = not phase.servers and phase.capabilities.parts is None
        if self._run.model.is_built_in or self._workload.backend.virtual_time or not logs_steps:
            return "clipped"
        return "local" if self._run.model_parallel_size == 1 else "collective"

    def _make_guessing_check(self, name: str, phase: Phase[Any]) -> GuessingCheck | None:
        """Return a check that detects a classifier whose training loss is no better than random guessing.

        Return None if the check does not apply, as with a custom loss or without class labels.
        """
        run = self._run
        # A rank's own partition of the training data may have only a few of the classes.
        labels = run.dataset.test.labels if run.dataset.partitions else run.dataset.train.labels
        if (
            labels is None
            or len(labels) < SMOKE_TEST_EXAMPLES
            or run.user_objects.loss is not None
            or not self._evaluator.classifies
        ):
            return None
        options = run.config.finetuning if name == FINE_TUNING else run.config.training
        guessing_loss = compute_guessing_loss(labels, run.dataset.classes, run.outputs)
        rate = PhaseOptions.of(options).learning_rate if phase.capabilities.ruled else None
        return GuessingCheck(guessing_loss, rate, pretrained=name == FINE_TUNING)

    def share_state(self) -> None:
        """Copy the workers' module state, such as batch normalization statistics, to all ranks.

        Parameter servers never update their own module state.
        """
        run, network, team = self._run, self.network, self._replica.team
        if network is None or (
            run.model.is_built_in and next(self._replica.get_full_model(network).buffers(), None) is None
        ):
            return
        last_phase, survivors = run.finetuning or run.training, get_surviving_ranks(run, get_untimed(team), run.servers)
        is_worker = survivors.rank >= count_surviving_servers(run, survivors, team, last_phase.servers)
        share_state(survivors, ModuleState(network, all_frozen=True), int(is_worker), pool=run.uneven_shards)
        if last_phase.servers:
            self._replica.gather(network, self._journal)


@contextmanager
def _wrapping_blocks(run: ResolvedRun, network: torch.nn.Module, comm: Communicator) -> Iterator[None]:
    """Apply `--compile` and `--recompute` to `network`, unless it is a pipeline's stage, which recomputes by itself."""
    module = network.sharded_module if isinstance(network, ShardedNetwork) else network
    with ExitStack() as stack:
        for option, wrap in (("compile", compiling), ("recompute", recomputing)):
            if not run.config[option] or isinstance(network, SplitNetwork):
                continue
            if not stack.enter_context(wrap(module)) and comm.rank == 0:
                notice(f"{flag(option)} has no effect, because the model has no ModuleList or Sequential of layers.")
        yield


def _warn_if_workers_differ(strategy: Strategy, module: torch.nn.Module, comm: Communicator) -> None:
    """Warn if a user's synchronous strategy has left the workers with different weights. Collective."""
    if comm.size == 1 or name_of(strategy) is not None or capabilities_of(strategy).asynchronous:
        return
    parameters = list(module.parameters())
    if any(parameter.is_meta for parameter in parameters):  # a timing-only run
        return
    # Frozen parameters may be large, so they are not read. A placeholder keeps the count equal on all ranks.
    trained = {str(index): each if each.requires_grad else torch.zeros(1) for index, each in enumerate(parameters)}
    if trained and find_differences(get_untimed(comm), trained) and comm.rank == 0:
        notice(
            f"{type(strategy).__name__} left the workers with different weights, so the result is only the first "
            'worker\'s model. End its run method with comm.allreduce(weights, op="mean"), and test it with '
            "anabranch.testing.check_strategy."
        )


def _describe_hardware(run: ResolvedRun) -> str:
    options, device = run.config.parallel, run.numerics.device
    ranks = describe_ranks(
        run.workers,
        run.servers,
        options.backend,
        torch.get_num_threads(),
        run.model_parallel_size,
        run.data_servers,
        options.processes,
        options.site,
    )
    if options.parallelism == "fsdp" and options.model_parallel != 1:
        ranks += ", FSDP" if run.model_parallel_size > 1 else ", FSDP without sharding"
    return f"{ranks}, {run.numerics.precision}" + ("" if device.type == "cpu" else f", on {gpus.name(device)}")


def _describe_layer_copies(run: ResolvedRun, network: SplitNetwork) -> str:
    """Return a log line that says how much memory each rank needs for the activations that ADMM stores.

    ADMM stores the activations between the stages of the model. This memory is large for wide layers and many examples.
    """
    layers = [math.prod(stage.output_layout.shape) for stage in network.plan.stages[:-1]]
    size = estimate_copy_bytes(layers, -(-len(run.dataset.train) // run.workers), run.numerics.weight_dtype.itemsize)
    return (
        f"ADMM's copies of the boundary activations ({' + '.join(map(str, layers))} units) use up to "
        f"{format_bytes(size)} per rank"
    )


def _paused_fraction(strategy: Strategy, comm: Communicator) -> float:
    """Return the fraction of the workers that sit idle while rank 0 evaluates the model after an epoch.

    Synchronous workers all wait for rank 0, and so do workers with dedicated servers. With one-sided windows, the other
    workers continue.
    """
    hosting = capabilities_of(strategy).hosting
    others_continue = isinstance(hosting, Hosting) and hosting.kind != "ranks" and get_virtual_time(comm) is None
    return 1 / comm.size if others_continue else 1.0
