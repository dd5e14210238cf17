"""Runs or resumes a sweep: the same training on several numbers of simulated workers, one after another."""

import json
import signal
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import tomli_w

from anabranch.comm.costs import Ledger
from anabranch.data import Dataset
from anabranch.errors import Interrupted, PeerLost, UsageError, flag
from anabranch.simulation.cluster import Cluster, to_toml
from anabranch.simulation.cluster.toml import is_kept
from anabranch.simulation.pictures import draw_timeline
from anabranch.simulation.rows import learning_row, seconds_to_target, timing_row
from anabranch.simulation.stage import ClusterBackend, Stage, make_stage
from anabranch.simulation.sweep import (
    FINISHED,
    Row,
    relative,
)
from anabranch.simulation.timing import TimingTrainer, check_timing_only
from anabranch.simulation.trace import write_trace
from anabranch.training.callbacks.progress import Display, make_display
from anabranch.training.checkpoint import load_world
from anabranch.training.config.schema import TERMS, Config
from anabranch.training.config.tables import tables
from anabranch.training.data import load_data
from anabranch.training.resolve import resolve
from anabranch.training.resume import check_same_settings, find_changed_settings, inherit_settings, load_run_config
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, SweepDirectory, read_json
from anabranch.training.setup import open_run_directory
from anabranch.training.trainer import Trainer
from anabranch.utils.cores import cores
from anabranch.utils.environment import environment
from anabranch.utils.files import make_folder, write_json, write_text
from anabranch.utils.formatting import counted, quoted
from anabranch.utils.status import logger, printing_status

SPANS = 200_000  # of a time line: more than a viewer draws, and some tens of megabytes


@dataclass(frozen=True)
class SweepResult:
    """The figures of one number of workers, and its time line where it ran now and was to be traced."""

    row: Row
    ledger: Ledger | None


def time_alone(run: ResolvedRun, stage: Stage, *, traced: bool, progress: bool = True) -> SweepResult:
    """Go through `run` without the mathematics."""
    logger.info(f"{counted(stage.workers, 'simulated worker')}, timing only")
    backend = ClusterBackend(stage, spans=SPANS if traced else 0)
    trainer = TimingTrainer(replace(run, threads=1), backend=backend, display=make_display() if progress else Display())
    try:
        done, outcome = trainer.train()["tasks"], FINISHED
    except PeerLost as lost:
        done, outcome = [], _broken_off(lost, backend.ledger)
    except KeyboardInterrupt as error:
        raise Interrupted(signal.SIGINT, "stopped; a run for its time alone keeps nothing: start it again.") from error
    return SweepResult(timing_row(stage, backend.ledger.accounts(), done, outcome), backend.ledger if traced else None)


def learn(run: ResolvedRun, stage: Stage, folder: Path, *, traced: bool, target: float | None) -> SweepResult:
    """Train in `folder`, or go on there, or read what was finished there.

    Raises:
        Interrupted: a signal came; a checkpoint was written.
        AnabranchError: as `Trainer.train`; but not when a rank is lost, which is a result.
    """
    display, resume = make_display(), RunDirectory(folder).config.exists()
    run = run.written_to(folder)
    place = open_run_directory(run, resume=resume)
    if resume:
        check_same_settings(place, run.config)
    if finished := place.read_simulation():
        logger.info(f"{counted(stage.workers, 'simulated worker')}: finished before")
        return SweepResult(finished, None)
    start = load_world(place.checkpoints) if resume else []
    if start and traced:
        logger.info("no time line: this run goes on, and what was before is not known")
        traced = False
    backend = ClusterBackend(stage, spans=SPANS if traced else 0, start=start)
    try:
        with printing_status(display.say):
            summary = Trainer(run, backend, place, display, test_each_epoch=target is not None).train()
        row = timing_row(stage, backend.ledger.accounts(), summary["tasks"], FINISHED) | learning_row(summary)
    except PeerLost as lost:
        row = timing_row(stage, backend.ledger.accounts(), [], _broken_off(lost, backend.ledger))
    except Interrupted as error:
        where = f"{str(error).rstrip('.')} on {counted(stage.workers, 'worker')}"
        again = f"go on with the same command and --out {quoted(folder.parent)}"
        raise Interrupted(error.exit_code - 128, f"{where}: {again}") from error
    if target is not None:
        row["seconds_to_target"] = seconds_to_target(place.steps, target)
    write_json(place.simulation, row)
    return SweepResult(row, backend.ledger if traced else None)


def _broken_off(lost: PeerLost, ledger: Ledger) -> str:
    at = max(account.clock for account in ledger.accounts())
    return f"{lost.who} was lost at {at:.6g} s"


@dataclass(frozen=True)
class Sweep:
    """A sweep's output folder and the conditions that all its runs share.

    Attributes:
        folder: holds the results, and a run directory for each number of workers.
        cluster: the simulated cluster.
        tasks_per_node: workers on each node; None fills the nodes.
        target_error: the error whose time of first arrival is measured, if any.
        timing_only: whether to predict times without training.
    """

    folder: Path
    cluster: Cluster
    tasks_per_node: int | None
    target_error: float | None
    timing_only: bool

    @property
    def directory(self) -> SweepDirectory:
        """The files in the output folder."""
        return SweepDirectory(self.folder)

    def prepare(self, config: Config, counts: Sequence[int]) -> list[tuple[ResolvedRun, Stage]]:
        """Resolve a run for each worker count, so that none is refused hours later, and set up the folder."""
        started = self.directory.find_runs()
        if started:
            stored = load_run_config(started[0])
            config = inherit_settings(config, stored, ["rules", "dtype"])
            if stored.training.steps == "plain":  # the only behavior of earlier releases
                config = config.changed(steps="plain")
        dataset = load_data(config, next((note for run in started if (note := run.read_data_note())), None))
        if self.target_error is not None and not dataset.classes:
            raise UsageError(f"--target-error wants labels, but {dataset.name} has none: leave it out.")
        stages = self._resolve_runs(config, counts, dataset)
        make_folder(self.folder)
        if started:
            self._check_same_conditions(config)
        self._write_conditions(config)
        if self.timing_only:  # it starts from scratch, and an earlier timeline may belong to other options
            for name in (self.directory.trace.name, "timeline.png", "timeline.svg"):
                (self.folder / name).unlink(missing_ok=True)
        return stages

    def run(self, stages: Sequence[tuple[ResolvedRun, Stage]], traced: int) -> Iterator[Row]:
        """Yield the row of each run as it ends, and keep `sweep.json` up to date.

        Args:
            stages: the result of `prepare`.
            traced: the worker count whose timeline is drawn.
        """
        rows: list[Row] = []
        for run, stage in stages:
            if self.timing_only:
                result = time_alone(run, stage, traced=run.workers == traced)
            else:
                path = self.directory.get_run(run.workers).path
                result = learn(run, stage, path, traced=run.workers == traced, target=self.target_error)
            rows.append(result.row)
            write_json(self.directory.results, relative(rows))
            yield result.row
            if result.ledger:
                self._write_timeline(result.ledger, stage)

    def _resolve_runs(self, config: Config, counts: Sequence[int], dataset: Dataset) -> list[tuple[ResolvedRun, Stage]]:
        stages = []
        for workers in counts:
            run = resolve(config.changed(workers=workers, world="simulated", out=""), dataset, cores())
            config = config.changed(dtype=run.numerics.precision)  # decided once: the runs must not differ in it
            stage = make_stage(run, self.cluster, self.tasks_per_node)
            if self.timing_only:
                check_timing_only(run)
            stages.append((run, stage))
        return stages

    def _check_same_conditions(self, config: Config) -> None:
        """Refuse to resume if anything has changed that the virtual time depends on."""
        if self.timing_only:
            raise UsageError(f"{self.folder} holds runs with the mathematics: give --timing-only another --out.")

        def other_conditions(path: Path) -> UsageError:
            return UsageError(
                f"the sweep in {self.folder} has another cluster, --tasks-per-node or --target-error (see {path}): "
                "give the same, or another --out."
            )

        path = self.directory.cluster
        if not (path.exists() and is_kept(self.cluster, path, augmented=config.data.augment is not None)):
            raise other_conditions(path)
        path = self.directory.conditions
        stored = read_json(path, f"begin anew in another folder, or delete {self.folder}.", keys=())
        if stored is None or find_changed_settings(stored, self._own_settings):
            raise other_conditions(path)
        for name in find_changed_settings(stored, _get_timing_settings(config)):
            raise UsageError(
                f"the runs in {self.folder} had another {flag(name)}, by which they took another time: give the same, "
                "or another --out."
            )

    @property
    def _own_settings(self) -> dict[str, Any]:
        return {"tasks_per_node": self.tasks_per_node, "target_error": self.target_error}

    def _write_conditions(self, config: Config) -> None:
        write_text(self.directory.cluster, to_toml(self.cluster))
        write_text(self.directory.conditions, json.dumps(self._own_settings | _get_timing_settings(config)))
        write_text(self.directory.options, tomli_w.dumps(tables(config)))
        if not self.directory.environment.exists():
            write_json(self.directory.environment, environment())

    def _write_timeline(self, ledger: Ledger, stage: Stage) -> None:
        placement, cluster = stage.placement, stage.cluster.name
        title = f"{counted(stage.workers, 'worker')} on {counted(placement.nodes_used, 'node')} of {cluster}"
        write_trace(self.directory.trace, ledger.spans, stage.ranks, placement.node, cluster, ledger.cut)
        draw_timeline(ledger.spans, stage.ranks, title, self.folder / "timeline", ledger.cut)


def _get_timing_settings(config: Config) -> dict[str, Any]:
    """Return the settings that change a run's time but not its result. Defaults are None: old sweeps lack them."""
    names, defaults = [name for name, terms in TERMS.items() if terms.timing], Config()
    return {name: None if config[name] == defaults[name] else config[name] for name in names}
