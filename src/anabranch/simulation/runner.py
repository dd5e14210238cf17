"""Sweeps, which run the same training on several numbers of simulated workers, one after another."""

import json
import signal
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from anabranch.comm.costs import Ledger
from anabranch.data import Dataset
from anabranch.errors import Interrupted, PeerLost, UsageError, flag
from anabranch.kernels.products import PLAIN
from anabranch.migrations.options import upgrade_options
from anabranch.simulation.baseline import add_baseline, make_baseline_config, time_baseline
from anabranch.simulation.cluster import Cluster, to_toml
from anabranch.simulation.cluster.toml import matches_saved_cluster
from anabranch.simulation.cluster.units import describe_implausible_values, describe_links
from anabranch.simulation.plots import draw_timeline
from anabranch.simulation.rows import find_seconds_to_target, make_timing_row, make_training_row
from anabranch.simulation.stage import ClusterBackend, SimulationContext, make_simulation_context
from anabranch.simulation.sweep import (
    FINISHED,
    Row,
    add_speed_ups,
)
from anabranch.simulation.timing import TimingTrainer, check_timing_only
from anabranch.simulation.trace import write_trace
from anabranch.training.callbacks.progress import Display, make_display
from anabranch.training.checkpoint.manager import load_virtual_times
from anabranch.training.config.resolution import resolve_strategy
from anabranch.training.config.schema import OPTION_DECLARATIONS, STORED_FACTS, Config
from anabranch.training.config.tables import to_toml as to_options_toml
from anabranch.training.inputs.data import load_data
from anabranch.training.inputs.vocabulary import fit_vocabulary
from anabranch.training.resolve import resolve
from anabranch.training.resume import check_same_settings, find_changed_settings, inherit_settings, load_run_config
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, SweepDirectory, read_json
from anabranch.training.setup import open_run_directory
from anabranch.training.trainer import Trainer
from anabranch.utils.cores import count_usable_cores
from anabranch.utils.environment import collect_environment
from anabranch.utils.files import make_folder, write_json, write_text
from anabranch.utils.formatting import format_count, shell_quote
from anabranch.utils.platforms import delete_file
from anabranch.utils.status import log_wrapped, logger, printing_status

_TIMING_INTERRUPTED = "Interrupted. A timing-only run saves no checkpoints, so start it again."
MAX_TIMELINE_SPANS = 200_000  # Limit per timeline: more than a trace viewer can draw, and tens of megabytes on disk.


@dataclass(frozen=True)
class SweepResult:
    """The results of one simulated run in a sweep over worker counts, with its timeline if one was recorded.

    Only a run that was traced in this process has a timeline.
    """

    row: Row
    ledger: Ledger | None


def run_timing_only(
    run: ResolvedRun, context: SimulationContext, *, traced: bool, progress: bool = True
) -> SweepResult:
    """Simulate the timing of `run` without computing gradients or updating weights."""
    logger.info(f"{format_count(context.workers, 'simulated worker')}, timing only")
    backend = ClusterBackend(context, spans=MAX_TIMELINE_SPANS if traced else 0)
    trainer = TimingTrainer(replace(run, threads=1), backend=backend, display=make_display() if progress else Display())
    try:
        tasks, outcome = trainer.train()["tasks"], FINISHED
    except PeerLost as lost:
        tasks, outcome = [], _describe_failure(lost, backend.ledger)
    except KeyboardInterrupt as error:
        raise Interrupted(signal.SIGINT, _TIMING_INTERRUPTED) from error
    return SweepResult(
        make_timing_row(context, backend.ledger.accounts(), tasks, outcome), backend.ledger if traced else None
    )


def run_simulated_training(
    run: ResolvedRun, context: SimulationContext, folder: Path, *, traced: bool, target: float | None
) -> SweepResult:
    """Train on the simulated cluster in the run directory `folder`, resuming an earlier run if there is one.

    A finished run is not repeated: its stored result is returned. A rank failure that aborts the run is recorded in
    the result and not raised. A signal writes a checkpoint and raises `Interrupted`.
    """
    display, resume = make_display(), RunDirectory(folder).config.exists()
    run = run.with_output_dir(folder)
    directory = open_run_directory(run, resume=resume)
    if resume:
        check_same_settings(directory, run.config)
    if stored_row := directory.read_simulation():
        logger.info(f"{format_count(context.workers, 'simulated worker')}: already finished")
        return SweepResult(stored_row, None)
    start = load_virtual_times(directory.checkpoints) if resume else []
    if start and traced:
        logger.info("No timeline is written for a resumed run, because its earlier part is unknown.")
        traced = False
    backend = ClusterBackend(context, spans=MAX_TIMELINE_SPANS if traced else 0, start=start)
    try:
        with printing_status(display.print_status):
            summary = Trainer(run, backend, directory, display, test_each_epoch=target is not None).train()
        row = make_timing_row(context, backend.ledger.accounts(), summary["tasks"], FINISHED) | make_training_row(
            summary
        )
    except PeerLost as lost:
        row = make_timing_row(context, backend.ledger.accounts(), [], _describe_failure(lost, backend.ledger))
    except Interrupted as error:
        where = f"{str(error).rstrip('.')} on {format_count(context.workers, 'worker')}"
        advice = f"To resume, repeat the command with --out {shell_quote(folder.parent)}"
        raise Interrupted(error.exit_code - 128, f"{where}. {advice}") from error
    if target is not None:
        row["seconds_to_target"] = find_seconds_to_target(directory.steps, target)
    write_json(directory.simulation, row)
    return SweepResult(row, backend.ledger if traced else None)


def _describe_failure(lost: PeerLost, ledger: Ledger) -> str:
    seconds = max(account.clock for account in ledger.accounts())
    return f"{lost.who} was lost at {seconds:.6g} s"


@dataclass(frozen=True)
class Sweep:
    """The output directory of a sweep over worker counts, and the settings that all its runs share.

    Attributes:
        folder: Output directory, with the results and a run directory for each number of workers.
        cluster: The simulated cluster.
        tasks_per_node: Number of workers on each node. None fills each node before using the next.
        target_error: Test error, as a fraction, for the time-to-target measurement. None skips that measurement.
        timing_only: Whether to predict times without training.
    """

    folder: Path
    cluster: Cluster
    tasks_per_node: int | None
    target_error: float | None
    timing_only: bool
    _baselines: dict[int, dict[str, float]] = field(default_factory=dict, init=False, repr=False, compare=False)

    @property
    def directory(self) -> SweepDirectory:
        """The paths of the files in the output directory."""
        return SweepDirectory(self.folder)

    def prepare(self, config: Config, counts: Sequence[int]) -> list[tuple[ResolvedRun, SimulationContext]]:
        """Validate the training configuration for every worker count, and create the sweep's output directory.

        All runs are validated before the first one starts, so that none is rejected hours later.
        """
        started = self.directory.find_runs()
        if started:
            stored = load_run_config(started[0])
            config = inherit_settings(config, stored, ["dtype", *STORED_FACTS])
            if stored.training.defaults == "plain":
                config = config.with_options(defaults="plain")
        config = fit_vocabulary(config, config.data.data)
        dataset = load_data(config, next((note for run in started if (note := run.read_data_record())), None))
        if self.target_error is not None and not dataset.classes:
            raise UsageError(f"--target-error needs class labels, but {dataset.name} has none. Remove --target-error.")
        fewest = min((count for count in counts if count > 1), default=1)  # Their epochs are the longest.
        strategy = resolve_strategy(config.with_options(workers=fewest), dataset.examples).parallel.strategy
        config = config.with_options(strategy=strategy)
        runs = self._resolve_runs(config, counts, dataset)
        make_folder(self.folder)
        if started:
            self._check_same_conditions(config)
        self._write_conditions(config)
        if self.timing_only:  # The sweep starts from scratch, and an old timeline may come from other options.
            for name in (self.directory.trace.name, "timeline.png", "timeline.svg"):
                delete_file(self.folder / name, missing_ok=True)
        self._log_links([stage for _, stage in runs])
        self._time_baselines(config.with_options(dtype=runs[0][0].numerics.precision), counts, dataset)
        return runs

    def run(self, runs: Sequence[tuple[ResolvedRun, SimulationContext]], traced: int) -> Iterator[Row]:
        """Simulate training for each worker count, and yield each run's metrics as soon as it ends.

        `sweep.json` is kept up to date.

        Args:
            runs: The result of `prepare`.
            traced: The worker count whose timeline is drawn.
        """
        rows: list[Row] = []
        for run, context in runs:
            if self.timing_only:
                result = run_timing_only(run, context, traced=run.workers == traced)
            else:
                path = self.directory.get_run(run.workers).path
                result = run_simulated_training(
                    run, context, path, traced=run.workers == traced, target=self.target_error
                )
            rows.append(add_baseline(result.row, self._baselines.get(run.workers, {})))
            write_json(self.directory.results, add_speed_ups(rows))
            yield rows[-1]
            if result.ledger:
                self._write_timeline(result.ledger, context)

    def _resolve_runs(
        self, config: Config, counts: Sequence[int], dataset: Dataset
    ) -> list[tuple[ResolvedRun, SimulationContext]]:
        runs = []
        has_one_backend = all(speed.matmul in (None, PLAIN) for speed in self.cluster.compute)
        if self.timing_only and has_one_backend and config.training.matmul == "auto":
            config = config.with_options(matmul=PLAIN)  # Timing the backends takes seconds, and would change nothing.
        for workers in counts:
            run = resolve(
                config.with_options(workers=workers, backend="simulated", out=""), dataset, count_usable_cores()
            )
            config = config.with_options(dtype=run.numerics.precision)  # All runs must use the same precision.
            context = make_simulation_context(run, self.cluster, self.tasks_per_node)
            if self.timing_only:
                check_timing_only(run)
            runs.append((run, context))
        return runs

    def _time_baselines(self, config: Config, counts: Sequence[int], dataset: Dataset) -> None:
        """Time the baseline of each worker count. All counts have the same one, unless steps are counted."""
        previous, seconds = None, {}
        try:
            for workers in counts:
                if (baseline := make_baseline_config(config.with_options(workers=workers))) != previous:
                    previous, seconds = baseline, time_baseline(baseline, dataset, self.cluster, self.tasks_per_node)
                self._baselines[workers] = seconds
        except KeyboardInterrupt as error:
            if self.timing_only:
                raise Interrupted(signal.SIGINT, _TIMING_INTERRUPTED) from error
            raise
        except UsageError as error:
            self._baselines.clear()
            logger.info(f"Speed-ups are relative to the smallest run, because one worker cannot be timed. {error}")

    def _log_links(self, contexts: Sequence[SimulationContext]) -> None:
        """Log the bandwidth and latency of the simulated network links, so that the user notices a wrong unit early."""
        network, links = self.cluster.network, {}
        if network.between_sites and any(self.cluster.nodes.site(each.placement.nodes_used - 1) for each in contexts):
            links["between_sites"] = network.between_sites
        if (
            network.between
            and self.cluster.nodes.per_site != 1
            and any(context.placement.nodes_used > 1 for context in contexts)
        ):
            links["between"] = network.between
        if any(context.placement.max_per_node > 1 for context in contexts):
            links["inside"] = network.inside
        logger.info(describe_links(links) if links else "No link is used, because the run has a single rank.")
        for notice in describe_implausible_values(links):
            log_wrapped(notice)

    def _check_same_conditions(self, config: Config) -> None:
        """Raise `UsageError` if a sweep is resumed with different settings that would change its simulated times."""
        if self.timing_only:
            raise UsageError(
                f"The directory {self.folder} already holds full training runs, which cannot be mixed with timing-only "
                "runs. Use a different --out with --timing-only."
            )

        def make_mismatch_error(path: Path) -> UsageError:
            return UsageError(
                f"The sweep in {self.folder} was started with a different cluster, --tasks-per-node or --target-error "
                f"(see {path}). Use the same settings, or a different --out."
            )

        path = self.directory.cluster
        if not (path.exists() and matches_saved_cluster(self.cluster, path, augmented=config.data.augment is not None)):
            raise make_mismatch_error(path)
        path = self.directory.conditions
        stored = read_json(path, f"Start again in another directory, or delete {self.folder}.", keys=())
        if stored is None or find_changed_settings(stored, self._sweep_settings):
            raise make_mismatch_error(path)
        for name in find_changed_settings(upgrade_options(stored), _get_timing_settings(config)):
            raise UsageError(
                f"The runs in {self.folder} used a different {flag(name)}, which affects their timing. Use the same "
                "value, or a different --out."
            )

    @property
    def _sweep_settings(self) -> dict[str, Any]:
        return {"tasks_per_node": self.tasks_per_node, "target_error": self.target_error}

    def _write_conditions(self, config: Config) -> None:
        write_text(self.directory.cluster, to_toml(self.cluster))
        write_text(self.directory.conditions, json.dumps(self._sweep_settings | _get_timing_settings(config)))
        write_text(self.directory.options, to_options_toml(config))
        if not self.directory.environment.exists():
            write_json(self.directory.environment, collect_environment())

    def _write_timeline(self, ledger: Ledger, context: SimulationContext) -> None:
        placement, cluster = context.placement, context.cluster.name
        title = (
            f"{format_count(context.workers, 'worker')} on {format_count(placement.nodes_used, 'node')} of {cluster}"
        )
        write_trace(self.directory.trace, ledger.spans, context.ranks, placement.node, cluster, ledger.cut)
        draw_timeline(ledger.spans, context.ranks, title, self.folder / "timeline", ledger.cut)


def _get_timing_settings(config: Config) -> dict[str, Any]:
    """Return the options in `config` that affect how long training takes but not the trained model.

    Settings with default values are returned as None, like those that a stored sweep lacks.
    """
    names, defaults = [name for name, terms in OPTION_DECLARATIONS.items() if terms.timing], Config()
    return {name: None if config[name] == defaults[name] else config[name] for name in names}
