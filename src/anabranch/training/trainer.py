"""The training driver, which starts a run's ranks on a backend and runs the training phases on each rank."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from anabranch.comm.base import Communicator, Feature
from anabranch.errors import Interrupted, PeerLost, UsageError
from anabranch.hosted.site import HostedSite, process
from anabranch.strategies.parameter_server.membership import run_on_survivors
from anabranch.training.backend import Backend, ProcessBackend
from anabranch.training.callbacks.base import Callback, TaskInfo, end_callbacks
from anabranch.training.callbacks.progress import Display
from anabranch.training.config.schema import Config
from anabranch.training.model_phases import ModelWorkload
from anabranch.training.plans import FINE_TUNING, TRAINING, Phase, split_phase_ranks
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.workload import RankPhases, Summary, Workload
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.signals import StopFlag
from anabranch.utils.status import logger


@dataclass(frozen=True)
class Trainer:
    """The training driver, which starts the ranks and runs pretraining, supervised training and fine-tuning.

    Pretraining or supervised training comes first, and is followed by fine-tuning if the run has any.

    Attributes:
        run: The resolved run, or another workload such as an estimator's fit.
        backend: Backend that starts the ranks.
        folder: The run directory, which must exist. With None, nothing is written and signals are not handled.
        display: Display for progress and status lines on the leader. It is closed when training ends.
        callbacks: The user's callbacks, which are the same on every rank.
        test_each_epoch: Whether to evaluate after each supervised epoch even if the configuration does not ask for it.
        stop: Flag that is set when a stop signal arrives.
    """

    run: ResolvedRun | Workload
    backend: Backend = field(default_factory=Backend)
    folder: RunDirectory | None = None
    display: Display = field(default_factory=Display)
    callbacks: Sequence[Callback] = ()
    test_each_epoch: bool = False
    stop: StopFlag = field(default_factory=StopFlag)

    def train(self) -> Summary:
        """Train on all ranks. Return the run's summary in the lead process (normally rank 0), and {} in the others.

        Raises:
            AnabranchError: A GPU's memory is full.
            DataError: The data differ between ranks, or from those with which the run began.
            DivergedError: A loss or the weights are no longer finite.
            Interrupted: A signal arrived, and a checkpoint was written.
            StorageError: A file cannot be written.
        """
        if is_hosted() and not (process.is_site or HostedSite.read().allows_other_steps):
            HostedSite.read().leave_receipt("refused")
            raise UsageError(
                "This program trains with Anabranch's own trainer, which would train alone here. Let the launcher run "
                "`anabranch train` instead, or run the program without the launcher, and pass token_file to fit."
            )
        comm, usage = self.backend.comm, _UsageFlag()
        trainer = replace(self, callbacks=[usage, *self.callbacks]) if self.callbacks else self
        try:
            with self.stop.listening(announce=self.backend.is_leader) if self.folder else nullcontext():
                if comm and isinstance(self.run, ResolvedRun) and survives_failures(self.run.config, comm):
                    return run_on_survivors(comm, partial(trainer._train_on_survivors, self.run, comm.size))
                return trainer._start_ranks()
        finally:
            if usage.called:
                end_callbacks(self.callbacks)

    def _train_on_survivors(self, run: ResolvedRun, processes: int, survivors: Communicator) -> Summary:
        """Continue training from the last checkpoint on the processes that have not failed.

        `processes` is the number of processes before any failure.
        """
        trainer = replace(self, backend=ProcessBackend(survivors, always_multiplex=True))
        if n_failed := processes - survivors.size:
            if survivors.rank == 0:
                self.display.activate()
            logger.info(f"{n_failed} of {processes} processes failed; resuming from the last checkpoint without them")
            trainer = replace(trainer, run=replace(run, config=run.config.with_options(processes=survivors.size)))
        return trainer._start_ranks()

    def _start_ranks(self) -> Summary:
        workload = self._make_workload()
        with self.folder.lock() if self.folder and self.backend.is_leader else nullcontext(), closing(self.display):
            summaries = self.backend.run(partial(self._train_rank, workload), workload.ranks, workload.threads)
        if self.backend.comm:
            return summaries[0] or {}
        if (summary := next((candidate for candidate in summaries if candidate is not None), None)) is None:
            raise PeerLost(range(len(summaries)))  # every simulated rank that could have written it has failed
        return summary

    def _make_workload(self) -> Workload:
        if isinstance(self.run, ResolvedRun):
            return ModelWorkload(self.run, self.backend, self.folder, self.display, self.test_each_epoch, self.stop)
        return self.run

    def _train_rank(self, workload: Workload, comm: Communicator) -> Summary | None:
        return workload.run_rank(comm, self.callbacks, _run_phases)


class _UsageFlag(Callback):
    """A callback that only sets a flag, to detect whether this process has run the callbacks.

    Hooks run only on the leader.
    """

    called = False

    def on_task_begin(self, _task: TaskInfo) -> None:
        self.called = True


def _run_phases(phases: RankPhases) -> None:
    """Run training and then fine-tuning, each on the ranks that it needs."""

    def run_phase(name: str, phase: Phase[Any], comm: Communicator) -> None:
        with _stopping_together(comm, group := split_phase_ranks(comm, phase.workers, phase.servers)):
            if group is not None:
                phases.train(name, phase, group)

    if phases.training:
        run_phase(TRAINING, phases.training, phases.team)
    phases.finish_pretraining()
    if phases.finetuning:
        run_phase(FINE_TUNING, *phases.regroup(phases.finetuning))


def survives_failures(config: Config, comm: Communicator | None) -> bool:
    """Return whether training continues after a process fails, with the other processes taking over its work."""
    return config.parallel.survive and comm is not None and Feature.FAILURES in comm.provides


@contextmanager
def _stopping_together(comm: Communicator, group: Communicator | None) -> Iterator[None]:
    """Return a context in which a signal that stops the training ranks also stops the idle ranks.

    The idle ranks raise `Interrupted` too. `group` holds the training ranks, and `comm` holds all ranks.
    """
    if group is comm or Feature.FAILURES in comm.provides:  # fault-tolerant ranks continue or exit independently
        yield
        return
    try:
        yield
    except Interrupted as error:
        comm.allreduce(torch.tensor([error.exit_code - 128]), "max")
        raise
    comm.allreduce(signal_number := torch.tensor([0]), "max")
    if signal_number:
        raise Interrupted(int(signal_number), "Stopped by a signal.")
