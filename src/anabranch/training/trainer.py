"""A run from data to results, as each rank executes it: pretraining, fine-tuning, evaluation, files."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import nn

from anabranch.comm.abilities import offstage, time_spent, virtual_time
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
from anabranch.strategies import Hosting, Shard, Staged, Strategy, as_it_is
from anabranch.strategies.admm_parts import memory
from anabranch.strategies.task import OBJECTIVE
from anabranch.training.config.defaults import TRIAL
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.data import same_data
from anabranch.training.data_servers import Prefetcher, Read, as_they_are, examples, prefetched, with_data_servers
from anabranch.training.divided import Divided
from anabranch.training.evaluator import Examination
from anabranch.training.eventfiles import EventFiles
from anabranch.training.folder import RunFolder
from anabranch.training.gallery import write_gallery
from anabranch.training.journal import RunJournal
from anabranch.training.placed import placed
from anabranch.training.plans import FINE_TUNING, TRAINING, Phase, taking_part
from anabranch.training.pretrain import LikelihoodWatch, pretrain
from anabranch.training.progress import Display
from anabranch.training.record import Record
from anabranch.training.replica import ModelReplica, Undivided
from anabranch.training.roofline import with_speeds, works
from anabranch.training.run import ResolvedRun, living, on_first, serving
from anabranch.training.summary import describe_ranks, restore_finished, write_results
from anabranch.training.supervise import Supervision, supervise
from anabranch.training.trackers import TimeLimit, Tracker
from anabranch.training.weighting import packed
from anabranch.utils import gpus
from anabranch.utils.formatting import memory_text
from anabranch.utils.signals import StopFlag


@dataclass(frozen=True)
class Trainer:
    """One rank's part of a run.

    Attributes:
        resolved: what is trained, on what and how.
        folder: of the run; it exists. None: nothing is written.
        display: rank 0 shows the course there.
        flag: raised by signals.
        staged: what the world makes of a task's objective.
        timed: the communicator's clock tells virtual time, which goes into the record.
        watched: after each epoch with labels rank 0 records the test error, too; the same on every rank.
        read: what the world makes of the examples.
        prefetcher: where this rank's minibatches come from, if it does not make them itself.
    """

    resolved: ResolvedRun
    folder: RunFolder | None
    display: Display
    flag: StopFlag
    staged: Staged = as_it_is
    timed: bool = False
    watched: bool = False
    read: Read = as_they_are
    prefetcher: Prefetcher | None = None

    def run(self, comm: Communicator) -> dict[str, Any] | None:
        """Train, evaluate, and write the results; the summary at rank 0, None elsewhere.

        Raises:
            AnabranchError: a GPU's memory is full.
            DataError: the data are not those of the other ranks, or not those with which the run began.
            DivergedError: a loss or weights are no longer finite.
            Interrupted: a signal came; a checkpoint was written.
            StorageError: a file cannot be written.
        """
        own = self.resolved.of(comm.rank)
        own = replace(own, dataset=same_data(own.dataset, comm, self.folder))
        try:
            with own.numerics.in_force():
                trainer, everybody = replace(self, resolved=own), reaching(comm, own.numerics.device)
                return with_data_servers(
                    everybody,
                    own,
                    trainer._rows,
                    lambda trainers, prefetcher: replace(trainer, prefetcher=prefetcher)._run(trainers),
                )
        except torch.OutOfMemoryError as error:
            raise AnabranchError(
                f"the memory of {gpus.name(own.numerics.device)} is full: use a smaller {flag('batch_size')}, or fewer "
                "workers on it."
            ) from error

    def _run(self, comm: Communicator) -> dict[str, Any] | None:
        began = time.monotonic()
        run, options, parts = self.resolved, self.resolved.config.run, self.resolved.parts
        own = self._place(comm)
        journal = own.journal(
            self.folder,
            own.team.rank,
            own.tensors,
            display=self.display,
            flag=self.flag,
            checkpoint_seconds=options.checkpoint_seconds,
            clock=comm.clock if self.timed else None,
            spent=time_spent(comm) if self._tells_time else None,
            verbose=options.verbose,
        )
        journal.more_records = self._records
        if comm.rank == 0:
            journal.records += self._records()
            how = run.config.parallel
            staff = describe_ranks(
                run.workers, run.servers, how.world, torch.get_num_threads(), run.span, run.data_servers, how.processes
            )
            gpu = "" if run.numerics.device.type == "cpu" else f", on {gpus.name(run.numerics.device)}"
            self.display.say(f"{staff}, {run.numerics.precision}{gpu}")
        model = own.model(journal)
        try:
            network = self._train(model, own, journal)
            self._share_state(network, own, journal)
        except PeerLost as lost:
            raise own.named_loss(lost) from lost
        finally:
            journal.close()  # the record shows what led to a failure, too
        whole, classifying = own.whole(model), None if network is None else own.whole(network)
        conclude = partial(self._conclude, whole, classifying, journal, began)
        summary = on_first(run, comm, journal.lead, conclude)
        self._bring_home(whole, classifying)
        alive = living(run, comm, run.serving)
        alive.barrier()
        parts.finished(alive, whole, classifying, summary)
        return summary

    def _place(self, comm: Communicator) -> ModelReplica:
        """This rank's, in its replica."""
        if self.resolved.span == 1:
            return Undivided(comm, self.resolved)
        return Divided(comm, self.resolved, self.folder.path if self.folder else None)

    def _conclude(
        self, model: nn.Module, network: nn.Module | None, journal: RunJournal, began: float
    ) -> dict[str, Any]:
        """Evaluate what was learnt since `began`, write the results, and return their summary."""
        run, parts, tests = self.resolved, self.resolved.parts, self._examination
        if self.folder and journal.model:
            restore_finished(self.folder, model, network, journal.finished)
        # Some modules update buffers in evaluation mode, as quantization observers do. Test data must not get there.
        trained = {name: tensor.clone() for name, tensor in ModuleState(model).tensors().items()}
        judgement = tests.judgement(network) if network is not None and tests.classifies else None
        regression = None if network is None else tests.regression(network)
        lost = {} if network is None or parts.loss is None else tests.loss(network, parts.loss)
        if network is not None:
            found = judgement.loss if judgement else float(regression.predictions.sum()) if regression else None
            tests.check_finite(network, lost["test_loss"] if lost else found)
        metrics = None if network is None else tests.metrics(network)  # on the device that it was trained on
        self._bring_home(model, network)
        if self.folder:
            sampled = run.config.training.pretraining == "contrastive"
            write_gallery(
                self.folder.path,
                run.dataset,
                model,
                judgement or regression,
                run.numerics.weights,
                run.seed,
                sampled=sampled,
            )
        error = judgement.error if judgement else None
        if judgement and judgement.no_better and len(run.dataset.train) >= TRIAL:
            journal.finished[-1].setdefault("remark", judgement.no_better)
        # Measured on the CPU, by one process with all of the network.
        known = works(run, model, network) if run.numerics.device.type == "cpu" and run.span == 1 else {}
        work = {task: one for task, one in known.items() if run.phase_of(task).entry.counted}
        tasks = with_speeds(journal.finished, work, run.numerics.precision)
        seconds = time.monotonic() - began
        scores = {"regression": regression.scores} if regression else {"auc": judgement.auc} if judgement else {}
        earlier = journal.earlier_seconds
        ModuleState(model).load(trained)
        summary = write_results(
            self.folder,
            run.config,
            run.hosting,
            model,
            network,
            tasks,
            error,
            seconds,
            earlier,
            run.dataset.preparation,
            metrics,
            tests.likelihood(model) | scores,
        )
        return summary | lost

    @property
    def _examination(self) -> Examination:
        return Examination(self.resolved, self.display)

    @property
    def _tells_time(self) -> bool:
        options = self.resolved.config.run
        return options.verbose or options.tensorboard or bool(self.resolved.parts.records)

    def _records(self) -> list[Record]:
        """What rank 0 tells the course to, beside the record itself."""
        run, options = self.resolved, self.resolved.config.run
        records = list(run.parts.records)
        if options.tensorboard and self.folder:
            records.append(EventFiles(self.folder.events, self.folder.steps))
        if options.track:
            records.append(Tracker(options.track, run.config))
        if options.max_seconds is not None:
            tasks = len(run.model.sizes) - 1 + bool(run.finetuning) if run.model.kind == "dbn" else 1
            records.append(TimeLimit(options.max_seconds / tasks))
        return records

    def _share_state(self, network: nn.Module | None, own: ModelReplica, journal: RunJournal) -> None:
        """Give all ranks the workers' module state after asynchronous training. That of a server saw no examples."""
        run = self.resolved
        if network is None or (run.model.layered and next(own.whole(network).buffers(), None) is None):
            return
        last, alive = run.finetuning or run.training, living(run, offstage(own.team), run.servers)
        is_worker = alive.rank >= serving(run, alive, own.team, last.servers)
        share_state(alive, ModuleState(network, all_frozen=True), int(is_worker), pool=run.uneven_shards)
        if last.servers:
            own.gather(network, journal)

    def _train(self, model: nn.Module, own: ModelReplica, journal: RunJournal) -> nn.Module | None:
        """Train `model`; return what classifies in the end, or None for an unsupervised run."""
        phase = self.resolved.training
        if isinstance(phase.plan, Supervision):
            self._supervise(TRAINING, model, phase, phase.plan, own, own.team, journal)
            return model
        assert isinstance(model, DBN)  # which is why it has layers to train
        group = taking_part(own.team, phase.workers, phase.servers)
        with _stopping_together(own.team, group):
            if group is not None:
                patterns = replace(self._shard(group, phase), dtype=self.resolved.numerics.patterns)
                options, watch = self.resolved.config.training, None
                if options.likelihood_each:
                    watch = LikelihoodWatch(model, self.resolved.dataset, options.likelihood_each, options.epochs)
                    journal.test, journal.pausing = watch.after_epoch, _pausing(phase.plan.strategy, group)
                pretrain(model, patterns, phase.plan, group, journal, self.staged, watch)
                journal.test = None
        if phase.servers + phase.workers < own.team.size:  # the others serve in fine-tuning, and begin there
            share_tensors(offstage(own.team), model.state_dict().values())
        own.gather(model, journal)
        return self._fine_tune(model, own, journal)

    def _fine_tune(self, dbn: DBN, own: ModelReplica, journal: RunJournal) -> nn.Module | None:
        phase = self.resolved.finetuning
        if phase is None:
            return None
        network = own.classifier(dbn, journal)
        run = self.resolved
        alive = living(run, own.team, run.servers)
        phase = replace(phase, servers=serving(run, alive, own.team, phase.servers))
        with _stopping_together(alive, group := taking_part(alive, phase.workers, phase.servers)):
            if group is not None:
                self._supervise(FINE_TUNING, network, phase, phase.plan, own, group, journal)
        return network

    def _supervise(
        self,
        name: str,
        network: nn.Module,
        phase: Phase[Any],
        plan: Supervision,
        own: ModelReplica,
        comm: Communicator,
        journal: RunJournal,
    ) -> None:
        """Back-propagation, with the test error after each epoch where that is asked for."""
        if self.watched:
            whole, tests = own.whole(network), self._examination
            journal.test = (
                partial(tests.after_epoch, whole) if tests.classifies or self.resolved.dataset.targets else None
            )
            journal.metrics = partial(tests.metrics, whole) if self.resolved.parts.metrics else None
            journal.pausing = _pausing(plan.strategy, comm)
        if phase.entry.parts is not None and isinstance(network, SplitNetwork) and comm.rank == network.comm.rank == 0:
            self._tell_copies(network)
        plan = replace(plan, loss=self.resolved.parts.loss, watch=self._watch(name, phase))
        plan = replace(plan, freezable=not self.resolved.model.layered, uneven_shards=self.resolved.uneven_shards)
        dataset = self.resolved.dataset
        if name == TRAINING:
            plan = replace(plan, validation=dataset.validation and packed(dataset.validation))
        if dataset.train.weights is not None:
            plan = plan.weighted()
        if restored := journal.restored(name):
            unfreeze_trained(network, restored.tensors, OBJECTIVE)
        kept = supervise(network, self._shard(comm, phase), plan, comm, journal, name, self.staged)
        own.gather(network, journal)
        if kept is not None:
            journal.note_kept(kept)

    def _watch(self, name: str, phase: Phase[Any]) -> AgainstGuessing | None:
        """What tells whether a classifier learns, where its loss is that of our own."""
        run = self.resolved
        labels, options = (
            run.dataset.train.labels,
            run.config.finetuning if name == FINE_TUNING else run.config.training,
        )
        if run.dataset.partitions:  # a part may have few of the classes
            labels = run.dataset.test.labels
        if labels is None or len(labels) < TRIAL or run.parts.loss is not None or not self._examination.classifies:
            return None
        guessing = loss_of_guessing(labels, run.dataset.classes, run.config.model.outputs)
        rate = PhaseOptions.of(options).learning_rate if phase.entry.ruled else None
        return AgainstGuessing(guessing, rate, pretrained=name == FINE_TUNING)

    def _tell_copies(self, network: SplitNetwork) -> None:
        """Say what the copies of the layers between the parts take, which is much for wide layers and many examples."""
        run = self.resolved
        layers = [math.prod(stage.held.shape) for stage in network.plan.stages[:-1]]
        taken = memory(layers, -(-len(run.dataset.train) // run.workers), run.numerics.weights.itemsize)
        self.display.say(
            f"copies of the layers between the parts ({' + '.join(map(str, layers))} units) take up to "
            f"{memory_text(taken)} of a rank"
        )

    def _bring_home(self, *modules: nn.Module | None) -> None:
        """To the CPU, where what is written, or handed on, is looked at."""
        if self.resolved.numerics.device.type != "cpu":
            for module in modules:
                if module is not None and not next(module.parameters()).is_meta:  # an outline has nothing to bring
                    module.cpu()

    def _rows(self, comm: Communicator) -> Rows:
        return self.read(examples(self.resolved), comm)

    def _shard(self, comm: Communicator, phase: Phase[Any]) -> Shard:
        run = self.resolved
        rows = placed(prefetched(self._rows(comm), self.prefetcher), run.numerics.device)
        if run.dataset.partitions:
            return Shard.own(rows, comm, run.dataset.partitions.sizes, phase.batch, run.seed, run.numerics.weights)
        return Shard.at(rows, comm, phase.servers, phase.batch, run.seed, run.numerics.weights)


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


def _pausing(strategy: Strategy, comm: Communicator) -> float:
    """The part of all training that stands still while the first rank measures the test error.

    In step all wait for it, and on servers all wait for the first of these; but where every rank works at its own pace,
    the others go on.
    """
    hosting = getattr(strategy, "hosting", None)
    goes_on = isinstance(hosting, Hosting) and hosting.kind != "ranks" and virtual_time(comm) is None
    return 1 / comm.size if goes_on else 1.0
