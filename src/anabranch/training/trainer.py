"""The training driver: it starts the ranks of a run on a backend, and runs the phases on each of them."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from anabranch.comm.abilities import offstage, virtual_time
from anabranch.comm.base import Communicator, Feature
from anabranch.comm.staging import reaching
from anabranch.comm.tensors import share_tensors
from anabranch.data.examples import Rows
from anabranch.errors import AnabranchError, Interrupted, PeerLost, flag
from anabranch.models import DBN
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.state import ModuleState, unfreeze_trained
from anabranch.objectives.evaluation.classification import AgainstGuessing, loss_of_guessing
from anabranch.objectives.sharing import share_state
from anabranch.strategies import Hosting, Shard, Strategy
from anabranch.strategies.admm_parts import memory
from anabranch.strategies.declaration import capabilities_of
from anabranch.strategies.parameter_server.meeting import together
from anabranch.strategies.task_state import OBJECTIVE
from anabranch.training.backend import Backend, ProcessBackend
from anabranch.training.callback import Callback
from anabranch.training.checkpoint import CheckpointManager
from anabranch.training.conclusion import conclude_run, move_to_cpu
from anabranch.training.config.defaults import TRIAL
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.training.data import same_data
from anabranch.training.data_servers import Prefetcher, examples, prefetched, with_data_servers
from anabranch.training.divided import Divided
from anabranch.training.evaluator import EpochEvaluation, Evaluator
from anabranch.training.eventfiles import EventFiles
from anabranch.training.journal import RunJournal
from anabranch.training.placed import placed
from anabranch.training.plans import FINE_TUNING, TRAINING, Phase, taking_part
from anabranch.training.pretrain import LikelihoodWatch, pretrain
from anabranch.training.progress import Display
from anabranch.training.replica import ModelReplica, Undivided
from anabranch.training.run import ResolvedRun, living, on_first, serving
from anabranch.training.run_directory import RunDirectory
from anabranch.training.summary import describe_ranks
from anabranch.training.supervise import Supervision, supervise
from anabranch.training.trackers import TimeLimit, Tracker
from anabranch.training.weighting import packed
from anabranch.utils import gpus
from anabranch.utils.formatting import memory_text
from anabranch.utils.signals import StopFlag
from anabranch.utils.status import logger


@dataclass(frozen=True)
class Trainer:
    """The driver of a run: pretraining or supervised training, then fine-tuning, evaluation and result files.

    Attributes:
        run: The resolved configuration, data and phases.
        backend: Starts the ranks.
        folder: The run's folder, which exists. With None nothing is written, and signals are left to the program.
        display: Shows progress and status lines on the leading rank. It is closed at the end.
        callbacks: The user's callbacks; the same on every rank.
        test_each_epoch: Whether to evaluate after each supervised epoch even if the configuration does not ask for it.
        stop: The flag that signals raise.
    """

    run: ResolvedRun
    backend: Backend = field(default_factory=Backend)
    folder: RunDirectory | None = None
    display: Display = field(default_factory=Display)
    callbacks: Sequence[Callback] = ()
    test_each_epoch: bool = False
    stop: StopFlag = field(default_factory=StopFlag)

    def train(self) -> dict[str, Any]:
        """Train on all ranks, and return the summary. It is empty in every process but the leading one.

        Raises:
            AnabranchError: A GPU's memory is full.
            DataError: The data differ between ranks, or from those with which the run began.
            DivergedError: A loss or the weights are no longer finite.
            Interrupted: A signal arrived, and a checkpoint was written.
            StorageError: A file cannot be written.
        """
        comm = self.backend.comm
        with self.stop.listening(announce=self.backend.leads) if self.folder else nullcontext():
            if comm and survives_failures(self.run.config, comm):
                return together(comm, partial(self._train_on_survivors, comm.size))
            return self._start_ranks()

    def _train_on_survivors(self, processes: int, survivors: Communicator) -> dict[str, Any]:
        """Train from the last checkpoint on the processes that are left of the original number."""
        trainer = replace(self, backend=ProcessBackend(survivors, always_multiplex=True))
        if lost := processes - survivors.size:
            if survivors.rank == 0:
                self.display.activate()
            logger.info(f"{lost} of {processes} processes lost: the rest go on from the last checkpoint")
            trainer = replace(trainer, run=replace(self.run, config=self.run.config.changed(processes=survivors.size)))
        return trainer._start_ranks()

    def _start_ranks(self) -> dict[str, Any]:
        with self.folder.lock() if self.folder and self.backend.leads else nullcontext(), closing(self.display):
            summaries = self.backend.run(self._start_rank, self.run.ranks, self.run.threads)
        if self.backend.comm:
            return summaries[0] or {}
        if (summary := next((one for one in summaries if one is not None), None)) is None:
            raise PeerLost(range(len(summaries)))  # every simulated rank that could have written it has failed
        return summary

    def _start_rank(self, comm: Communicator) -> dict[str, Any] | None:
        """Give this rank its own module and strategy objects, and run it as a trainer or as a data server."""
        run = self.run.of(comm.rank)
        run = replace(run, dataset=same_data(run.dataset, comm, self.folder))
        trainer = replace(self, run=run)
        try:
            with run.numerics.in_force():
                return with_data_servers(reaching(comm, run.numerics.device), run, trainer._rows, trainer._train_rank)
        except torch.OutOfMemoryError as error:
            raise AnabranchError(
                f"the memory of {gpus.name(run.numerics.device)} is full: use a smaller {flag('batch_size')}, or fewer "
                "workers on it."
            ) from error

    def _train_rank(self, comm: Communicator, prefetcher: Prefetcher | None) -> dict[str, Any] | None:
        """Train, evaluate and write the results. Return the summary on the leading rank."""
        began, run = time.monotonic(), self.run
        replica: ModelReplica = (
            Undivided(comm, run) if run.span == 1 else Divided(comm, run, self.folder.path if self.folder else None)
        )
        journal = self._create_journal(comm, replica)
        try:
            if comm.rank == 0:
                logger.info(_describe_hardware(run))
            phases = ModelPhases(self, replica, journal, prefetcher)
            try:
                self._run_phases(replica.team, phases.train, phases.finish_pretraining)
                phases.share_state()
            except PeerLost as lost:
                raise replica.named_loss(lost) from lost
        finally:
            journal.close()  # the record shows what led to a failure, too
        model = replica.whole(phases.model)
        network = None if phases.network is None else replica.whole(phases.network)
        conclude = partial(conclude_run, run, self.folder, model, network, journal, began)
        summary = on_first(run, comm, journal.take_over, conclude)
        move_to_cpu(run, model, network)
        survivors = living(run, comm, run.serving)
        survivors.barrier()
        run.parts.finished(survivors, model, network, summary)
        return summary

    def _run_phases(
        self,
        team: Communicator,
        train_phase: Callable[[str, Phase[Any], Communicator], None],
        between_phases: Callable[[], None] = lambda: None,
    ) -> None:
        """Call `train_phase(name, phase, comm)` for each phase on the ranks of `team` that take part in it."""
        run = self.run

        def run_phase(name: str, phase: Phase[Any], comm: Communicator) -> None:
            with _stopping_together(comm, group := taking_part(comm, phase.workers, phase.servers)):
                if group is not None:
                    train_phase(name, phase, group)

        run_phase(TRAINING, run.training, team)
        between_phases()
        if run.finetuning:
            survivors = living(run, team, run.servers)
            servers = serving(run, survivors, team, run.finetuning.servers)
            run_phase(FINE_TUNING, replace(run.finetuning, servers=servers), survivors)

    def _create_journal(self, comm: Communicator, replica: ModelReplica) -> RunJournal:
        options = self.run.config.run
        checkpoints = CheckpointManager(
            self.folder, replica.team.rank, replica.tensors, options.checkpoint_seconds, replica.may_change
        )
        return replica.journal(
            comm,
            checkpoints,
            self.stop,
            self.callbacks,
            self._create_builtin_callbacks,
            virtual=self.backend.virtual_time,
            collect_throughput=options.verbose or options.tensorboard or bool(self.callbacks),
        )

    def _create_builtin_callbacks(self) -> list[Callback]:
        run, options = self.run, self.run.config.run
        callbacks: list[Callback] = []
        if options.tensorboard and self.folder:
            callbacks.append(EventFiles(self.folder.events, self.folder.steps))
        if options.track:
            callbacks.append(Tracker(options.track, run.config))
        if options.max_seconds is not None:
            tasks = len(run.model.sizes) - 1 + bool(run.finetuning) if run.model.kind == "dbn" else 1
            callbacks.append(TimeLimit(options.max_seconds / tasks))
        display = self.display.activate()
        display.verbose = options.verbose
        return [*callbacks, display]  # last, to see whether another callback ends the task

    def _rows(self, comm: Communicator) -> Rows:
        return self.backend.wrap_rows(examples(self.run), comm)

    def make_shard(self, phase: Phase[Any], comm: Communicator, prefetcher: Prefetcher | None) -> Shard:
        """Return this rank's shard of the training data, from which its task draws batches."""
        run = self.run
        rows = placed(prefetched(self._rows(comm), prefetcher), run.numerics.device)
        if run.dataset.partitions:
            return Shard.own(rows, comm, run.dataset.partitions.sizes, phase.batch, run.seed, run.numerics.weights)
        return Shard.at(rows, comm, phase.servers, phase.batch, run.seed, run.numerics.weights)


class ModelPhases:
    """One rank's model, and the training of each phase on it.

    Attributes:
        model: This rank's part of the run's model.
        network: The part that is trained with labels: the model, the classifier made from a DBN, or None.
    """

    def __init__(
        self, trainer: Trainer, replica: ModelReplica, journal: RunJournal, prefetcher: Prefetcher | None
    ) -> None:
        self._trainer, self._run, self._replica, self._journal = trainer, trainer.run, replica, journal
        self._prefetcher, self._evaluator = prefetcher, Evaluator(trainer.run)
        self.model = replica.model(journal)
        self.network = self.model if isinstance(self._run.training.plan, Supervision) else None

    def train(self, name: str, phase: Phase[Any], comm: Communicator) -> None:
        """Run the tasks of one phase."""
        if isinstance(phase.plan, Supervision):
            self._supervise(name, phase, comm)
        else:
            self._pretrain(phase, comm)

    def _pretrain(self, phase: Phase[Any], comm: Communicator) -> None:
        assert isinstance(self.model, DBN)
        run, options = self._run, self._run.config.training
        shard = replace(self._trainer.make_shard(phase, comm, self._prefetcher), dtype=run.numerics.patterns)
        watch = None
        if options.likelihood_each:
            watch = LikelihoodWatch(self.model, run.dataset, options.likelihood_each, options.epochs)
        with self._journal.evaluating(watch, _paused_fraction(phase.plan.strategy, comm)):
            pretrain(self.model, shard, phase.plan, comm, self._journal, self._trainer.backend.wrap_objective, watch)

    def finish_pretraining(self) -> None:
        """Give all ranks the pretrained DBN, and build the classifier if the run has fine-tuning."""
        if self.network is not None:
            return
        assert isinstance(self.model, DBN)
        phase, team = self._run.training, self._replica.team
        if phase.servers + phase.workers < team.size:  # the other ranks serve in fine-tuning, and begin there
            share_tensors(offstage(team), self.model.state_dict().values())
        self._replica.gather(self.model, self._journal)
        if self._run.finetuning:
            self.network = self._replica.classifier(self.model, self._journal)

    def _supervise(self, name: str, phase: Phase[Supervision], comm: Communicator) -> None:
        run, network, journal, dataset = self._run, self.network, self._journal, self._run.dataset
        assert network is not None
        evaluation = None
        has_measures = self._evaluator.classifies or dataset.targets or run.parts.metrics
        if has_measures and (self._trainer.test_each_epoch or run.config.run.test_each_epoch):
            evaluation = EpochEvaluation(self._evaluator, self._replica.whole(network))
        if phase.entry.parts is not None and isinstance(network, SplitNetwork) and comm.rank == network.comm.rank == 0:
            logger.info(_describe_layer_copies(run, network))
        plan = replace(
            phase.plan,
            loss=run.parts.loss,
            watch=self._make_guessing_check(name, phase),
            freezable=not run.model.layered,
            uneven_shards=run.uneven_shards,
        )
        if name == TRAINING:
            plan = replace(plan, validation=dataset.validation and packed(dataset.validation))
        if dataset.train.weights is not None:
            plan = plan.weighted()
        if restored := journal.restored(name):
            unfreeze_trained(network, restored.tensors, OBJECTIVE)
        shard = self._trainer.make_shard(phase, comm, self._prefetcher)
        with journal.evaluating(evaluation, _paused_fraction(plan.strategy, comm)):
            kept_epoch = supervise(network, shard, plan, comm, journal, name, self._trainer.backend.wrap_objective)
        self._replica.gather(network, journal)
        if kept_epoch is not None:
            journal.note_kept(kept_epoch)

    def _make_guessing_check(self, name: str, phase: Phase[Any]) -> AgainstGuessing | None:
        """Return the check that a classifier beats guessing, if it is trained with the built-in loss."""
        run = self._run
        # A rank's own partition of the training data may have only a few of the classes.
        labels = run.dataset.test.labels if run.dataset.partitions else run.dataset.train.labels
        if labels is None or len(labels) < TRIAL or run.parts.loss is not None or not self._evaluator.classifies:
            return None
        options = run.config.finetuning if name == FINE_TUNING else run.config.training
        guessing = loss_of_guessing(labels, run.dataset.classes, run.config.model.outputs)
        rate = PhaseOptions.of(options).learning_rate if phase.entry.ruled else None
        return AgainstGuessing(guessing, rate, pretrained=name == FINE_TUNING)

    def share_state(self) -> None:
        """Give all ranks the workers' module state. That of a parameter server has seen no examples."""
        run, network, team = self._run, self.network, self._replica.team
        if network is None or (run.model.layered and next(self._replica.whole(network).buffers(), None) is None):
            return
        last, survivors = run.finetuning or run.training, living(run, offstage(team), run.servers)
        is_worker = survivors.rank >= serving(run, survivors, team, last.servers)
        share_state(survivors, ModuleState(network, all_frozen=True), int(is_worker), pool=run.uneven_shards)
        if last.servers:
            self._replica.gather(network, self._journal)


def survives_failures(config: Config, comm: Communicator | None) -> bool:
    """Return whether the other processes of `comm` take over the workers of one that fails."""
    return config.parallel.survive and comm is not None and Feature.FAILURES in comm.provides


def _describe_hardware(run: ResolvedRun) -> str:
    options, device = run.config.parallel, run.numerics.device
    ranks = describe_ranks(
        run.workers, run.servers, options.world, torch.get_num_threads(), run.span, run.data_servers, options.processes
    )
    return f"{ranks}, {run.numerics.precision}" + ("" if device.type == "cpu" else f", on {gpus.name(device)}")


def _describe_layer_copies(run: ResolvedRun, network: SplitNetwork) -> str:
    """Describe the memory for ADMM's copies of boundary layers, which is large for wide layers and many examples."""
    layers = [math.prod(stage.held.shape) for stage in network.plan.stages[:-1]]
    size = memory(layers, -(-len(run.dataset.train) // run.workers), run.numerics.weights.itemsize)
    return (
        f"copies of the layers between the parts ({' + '.join(map(str, layers))} units) take up to "
        f"{memory_text(size)} of a rank"
    )


@contextmanager
def _stopping_together(comm: Communicator, group: Communicator | None) -> Iterator[None]:
    """Have the ranks of `comm` that take no part in a phase stop, too, if a signal stops the `group` that does."""
    if group is comm or Feature.FAILURES in comm.provides:  # those go on, or end, without the others
        yield
        return
    try:
        yield
    except Interrupted as error:
        comm.allreduce(torch.tensor([error.exit_code - 128]), "max")
        raise
    comm.allreduce(number := torch.tensor([0]), "max")
    if number:
        raise Interrupted(int(number), "stopped by a signal.")


def _paused_fraction(strategy: Strategy, comm: Communicator) -> float:
    """Return the fraction of the workers that wait while rank 0 evaluates.

    Synchronous workers all wait for it, and so do those of dedicated servers. With one-sided windows, the others
    continue.
    """
    hosting = capabilities_of(strategy).hosting
    others_continue = isinstance(hosting, Hosting) and hosting.kind != "ranks" and virtual_time(comm) is None
    return 1 / comm.size if others_continue else 1.0
