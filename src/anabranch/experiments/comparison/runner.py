"""Running and resuming a comparison of strategies, either by training them or by only simulating their time."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console

from anabranch.errors import Interrupted, UsageError
from anabranch.experiments.cell import Cell, Outcome, load_outcome
from anabranch.experiments.comparison.conditions import find_cadences, measure_untrained
from anabranch.experiments.comparison.network import describe_network
from anabranch.experiments.comparison.objects import run_in_process, train_in_process
from anabranch.experiments.comparison.result import Comparison, rank_by_predicted_time
from anabranch.experiments.comparison.setup import TERMS, Setup, read_terms
from anabranch.experiments.comparison.study import Study, get_first_rate, run_study
from anabranch.experiments.comparison.tables import format_for_terminal, make_progress_table
from anabranch.experiments.comparison.terms import (
    OPTIONAL_TERMS,
    ComparisonRun,
    ComparisonSettings,
    make_final_run,
    make_tuning_run,
)
from anabranch.experiments.comparison.winner import describe_optimizers
from anabranch.experiments.comparison.writing import write_comparison
from anabranch.experiments.runner import DurationEstimator, ExperimentProgress, Runner
from anabranch.simulation.cluster import Placement
from anabranch.simulation.cluster.toml import cluster_from_tables, matches_saved_tables, to_toml
from anabranch.simulation.runner import run_timing_only
from anabranch.simulation.stage import describe_unmodeled_costs, make_simulation_context
from anabranch.simulation.sweep import Row, describe_unused_network
from anabranch.training.config.tables import apply_tables
from anabranch.training.inputs.data import check_data_unchanged, load_data
from anabranch.training.resume import find_changed_settings
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.cores import count_usable_cores
from anabranch.utils.files import make_folder, write_json, write_text
from anabranch.utils.formatting import format_count, shell_quote
from anabranch.utils.output import print_plain
from anabranch.utils.signals import StopFlag
from anabranch.utils.status import hiding_status, logger

_SETTING_LABELS = {
    "contenders": "strategies or workers",
    "place": "cluster placement",
    "rate": "learning rate",
    "validation": "validation fraction",
    "finetuning": "fine-tuning epochs",
    "max_steps": "steps",
    "by_loss": "ranking by loss or error",
    "first_rates": "learning rate",
    "lengths": "client fraction",
}
"""Names that error messages use for the keys of `terms.json`."""


def run_comparison(setup: Setup, folder: Path, console: Console) -> Study:
    """Run or resume the comparison in `folder`, and write its results. Progress is shown on `console`."""
    options = setup.options
    terms, extra_arguments = _reconcile_terms(setup.terms, folder)
    _log_plan(terms)
    network = _log_network(setup)
    if (
        terms.backend == "simulated"
        and not setup.objects
        and (options.sites or setup.cluster != options.make_cluster())
    ):
        write_text(folder / "cluster.toml", to_toml(setup.cluster))  # No option of a run can change the sites.
        extra_arguments += ["--cluster", str((folder / "cluster.toml").resolve())]
    jobs, planned, flag = options.jobs or count_usable_cores(), _estimate_costs(terms), StopFlag()
    course = ExperimentProgress(console, sample=len(terms.candidates))
    submitted: list[Cell] = []
    cadences, untrained = find_cadences(setup), measure_untrained(setup)

    def train(cell: ComparisonRun) -> Outcome:
        with setup.open_run(cell, trains=True) as resolved:
            stage = make_simulation_context(resolved, setup.cluster, options.tasks_per_node)
            return train_in_process(resolved, stage, flag)

    def run(cells: Sequence[ComparisonRun]) -> Mapping[str, Outcome]:
        submitted.extend(cells)
        remaining = len(planned) - len(submitted)
        course.expect(remaining, remaining * sum(planned) / len(planned))
        if setup.objects:
            return run_in_process(cells, folder / "cells", course, train)
        return Runner(folder / "cells", jobs, course, flag, extra_arguments).run(cells)

    try:
        with flag.listening(announce=False):
            target = options.target_loss if terms.by_loss else options.target_error
            study = run_study(terms, target, run, untrained, cadences)
    except Interrupted as error:
        if outcomes := {cell.name: done for cell in submitted if (done := load_outcome(cell, folder / "cells"))}:
            for line in format_for_terminal(make_progress_table(terms.candidates, outcomes, terms.measure)):
                print_plain(console, line)
        logger.info(f"{len(outcomes)} of {len(planned)} runs finished")
        message = f"Stopped. Finished runs are kept. To resume, repeat the command with --out {shell_quote(folder)}"
        raise Interrupted(error.exit_code - 128, message) from error
    study = dataclasses.replace(study, subject=setup.subject, optimizers=describe_optimizers(setup), network=network)
    write_comparison(study, folder)
    return study


def time_comparison(setup: Setup) -> Comparison:
    """Rank the strategies by the simulated duration of a full run, without training them."""
    options, terms, cluster = setup.options, setup.terms, setup.cluster
    cells = [
        make_final_run(terms, candidate, get_first_rate(terms, candidate), 0, 1.0) for candidate in terms.candidates
    ]
    logger.info(f"Timing {terms.length} on {options.parallel.workers} workers of {cluster.name}")
    network = _log_network(setup)
    rows: dict[str, Row] = {}
    pace = DurationEstimator(len(cells), logger.info)
    try:
        for cell in cells:
            with hiding_status(), setup.open_run(cell) as run:
                missing = describe_unmodeled_costs(run, cluster)
                if cell.candidate.capabilities.minimises or (run.finetuning and run.finetuning.capabilities.minimises):
                    row: Row = {"outcome": "the duration of a line search depends on the training results"}
                else:
                    stage = make_simulation_context(run, cluster, options.tasks_per_node)
                    row = run_timing_only(run, stage, traced=False, progress=False).row
            rows[cell.candidate.name] = row
            if missing and cell is cells[-1]:
                logger.info(missing)
            pace.record_run()
    except (Interrupted, KeyboardInterrupt):
        for line in rank_by_predicted_time(rows).table.splitlines() if rows else ():
            logger.info(line)
        raise
    return dataclasses.replace(
        rank_by_predicted_time(rows), notes=(*filter(None, [network]), *terms.describe_lengths())
    )


def _reconcile_terms(terms: ComparisonSettings, folder: Path) -> tuple[ComparisonSettings, list[str]]:
    """Store the comparison's settings in `folder`, or check them against the stored ones when resuming.

    Returns:
        The settings as they were first stored, and extra arguments for each run: the defaults under which the
        comparison began, and the new location of the data if it has moved.
    """
    make_folder(folder)
    extra_arguments = list(terms.stored_arguments)
    stored = read_terms(folder)
    if stored and (moved := _find_moved_data(stored["options"], terms.options, folder)):
        extra_arguments += ["--data", moved]
        terms = dataclasses.replace(terms, options=tuple(stored["options"]))
    content: dict[str, Any] = json.loads(json.dumps(terms.as_data()))

    def is_same_cluster(old: Any, new: Any) -> bool:
        if old and new:
            cluster = cluster_from_tables(dict(terms.cluster), "--cluster")
            if matches_saved_tables(cluster, old, folder / TERMS, augmented="--augment" in terms.options):
                return True
        return bool(old == new)

    # The number of seeds may change, because no run depends on it.
    compared = {name: content.get(name) for name in (*content, *OPTIONAL_TERMS) if name not in ("seeds", "format")}
    if stored and (changed := find_changed_settings(stored, compared, {"cluster": is_same_cluster})):
        if "objects" in changed:
            before, now = stored.get("objects", {}), terms.objects
            changed.remove("objects")
            changed += [name for name in {**before, **now} if before.get(name) != now.get(name)]
        labels = ", ".join(dict.fromkeys(_SETTING_LABELS.get(name, name) for name in changed))
        raise UsageError(
            f"{folder} holds a comparison with different settings ({labels}). Use the same options to resume it, or "
            "choose another --out."
        )
    write_json(folder / TERMS, content)
    return terms, extra_arguments


def _find_moved_data(before: Sequence[str], now: Sequence[str], folder: Path) -> str | None:
    """Return the dataset's new path if it has moved since the comparison started, and otherwise None.

    The path must be the only option that has changed. The data at the new path is checked to be the same.
    """
    if "--data" not in before or "--data" not in now or list(before) == list(now):
        return None
    index = list(before).index("--data") + 1
    new_path = now[list(now).index("--data") + 1]
    note_path = next(iter(sorted(folder.glob("cells/**/data.json"))), None)
    if [*before[:index], new_path, *before[index + 1 :]] != list(now) or note_path is None:
        return None
    run = RunDirectory(note_path.parent)
    config = apply_tables(run.read_config(), {"data": {"data": new_path}}, str(run.config))
    with hiding_status():
        check_data_unchanged(load_data(config, run.read_data_record()), run)
    return new_path


def _log_plan(terms: ComparisonSettings) -> None:
    names = ", ".join(candidate.name for candidate in terms.candidates)
    budget = f"{format_count(terms.budget, 'learning rate')} and {format_count(terms.seeds, 'seed')}"
    logger.info(f"Comparing {names}: up to {budget} each, at most {len(_estimate_costs(terms))} runs")


def _log_network(setup: Setup) -> str:
    """Log how to use the network if the default placement does not, and return a description of its use."""
    if setup.terms.backend != "simulated":
        return ""
    options, cluster = setup.options, setup.cluster
    together = cluster.nodes.count > 1 and Placement(cluster.nodes, options.parallel.workers).nodes_used == 1
    if options.tasks_per_node is None and together:
        for line in describe_unused_network(options.parallel.workers, cluster.name):
            logger.info(line)
    return describe_network(cluster, options)


def _estimate_costs(terms: ComparisonSettings) -> list[float]:
    """Estimate the duration of each planned run relative to the others, before any run has started."""
    counts = {candidate: (terms.budget if candidate.tuned else 1) + terms.seeds for candidate in terms.candidates}
    return [
        make_tuning_run(terms, candidate, terms.rate).cost for candidate, count in counts.items() for _ in range(count)
    ]
