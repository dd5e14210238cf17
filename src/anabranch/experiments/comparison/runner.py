"""Runs a comparison from its options: fixes or reloads its terms, then trains every candidate or only times it."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from anabranch.data import TODAY, Dataset
from anabranch.errors import Interrupted, UsageError
from anabranch.experiments.cell import Cell, Outcome, finished
from anabranch.experiments.comparison.options import (
    CompareArguments,
    check_options,
    check_timing_options,
    parse_cell_config,
    with_likelihood_ranking,
)
from anabranch.experiments.comparison.result import Comparison, by_time
from anabranch.experiments.comparison.study import Study, compare
from anabranch.experiments.comparison.tables import Sheet, so_far
from anabranch.experiments.comparison.terms import (
    Terms,
    contenders,
    final_cell,
    shared_words,
    tuning_cell,
)
from anabranch.experiments.comparison.writing import write
from anabranch.experiments.output import text_table
from anabranch.experiments.runner import Course, Pace, Runner
from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.cluster.toml import from_tables, is_same
from anabranch.simulation.runner import time_alone
from anabranch.simulation.stage import make_stage, unpriced
from anabranch.simulation.sweep import Row, unused_network
from anabranch.training.config.arguments import as_config
from anabranch.training.config.checks import check_before_launch
from anabranch.training.config.schema import Config, RunOptions
from anabranch.training.config.tables import updated
from anabranch.training.data import check_noted, load_data
from anabranch.training.device import decided
from anabranch.training.measure import ERROR
from anabranch.training.resolve import resolve
from anabranch.training.resume import find_changed_settings, inherit_settings
from anabranch.training.run_directory import RunDirectory, read_json, unreadable_error
from anabranch.utils.cores import cores
from anabranch.utils.files import make_folder, write_json
from anabranch.utils.formatting import counted, quoted
from anabranch.utils.signals import StopFlag
from anabranch.utils.status import hiding_status, logger
from anabranch.utils.toml import dump_dataclass

TERMS = "terms.json"


def run_comparison(options: CompareArguments, folder: Path, console: Console) -> Study:
    """Run or resume the comparison in `folder`, and write its results.

    Args:
        options: the options of the comparison.
        folder: the output folder.
        console: shows progress and tables.
    """
    RunDirectory(folder).check_no_run()
    terms, config = _make_terms(options, folder)
    dataset = load_data(config)
    if config.model.description.kind == "dbn" and not (terms.finetuning and dataset.outputs):
        terms, _ = _make_terms(with_likelihood_ranking(options), folder)
    _check_candidates(terms, dataset)
    terms, more = _reconcile_terms(terms, folder)
    _announce(terms)
    _warn_of_unused_network(options)
    jobs, planned, flag = options.jobs or cores(), _estimate_costs(terms), StopFlag()
    course = Course(console, sample=len(terms.contenders))
    asked: list[Cell] = []

    def run(cells: Sequence[Cell]) -> Mapping[str, Outcome]:
        asked.extend(cells)
        later = len(planned) - len(asked)
        course.expect(later, later * sum(planned) / len(planned))
        return Runner(folder / "cells", jobs, course, flag, more).run(cells)

    try:
        with flag.listening(announce=False):
            study = compare(terms, options.target_error, run)
    except Interrupted as error:
        if known := {cell.name: done for cell in asked if (done := finished(cell, folder / "cells"))}:
            console.print(to_terminal_table(so_far(terms.contenders, known, terms.measure)))
        logger.info(f"{len(known)} of {len(planned)} runs finished")
        sentence = f"stopped; finished runs are kept: go on with the same command and --out {quoted(folder)}"
        raise Interrupted(error.exit_code - 128, sentence) from error
    write(study, folder)
    return study


def time_comparison(options: CompareArguments) -> Comparison:
    """Rank the candidates by the predicted time of their final runs, without training."""
    check_timing_options(options)
    terms, config = _make_terms(options, None)
    dataset, cluster = load_data(config.changed(validation_fraction=0.0)), load_cluster(options.cluster)
    rows: dict[str, Row] = {}
    stages = {}
    for one in terms.contenders:
        own = parse_cell_config(one, final_cell(terms, one, terms.rate, 0, 1.0))
        own = own.changed(world="simulated", rules=terms.rules, steps=terms.steps)
        check_before_launch(own)
        with hiding_status():
            run = resolve(own, dataset, 1)
        if any(phase and phase.entry.minimises for phase in (run.training, run.finetuning)):
            rows[one.name] = {"outcome": "a line search depends on what it learns"}
        else:
            stages[one.name] = run, make_stage(run, cluster, options.tasks_per_node)
    logger.info(f"timing {counted(terms.epochs, 'epoch')} on {options.parallel.workers} workers of {cluster.name}")
    _warn_of_unused_network(options)
    if missing := unpriced(run, cluster):
        logger.info(missing)
    pace = Pace(len(stages), logger.info)
    try:
        for name, (run, stage) in stages.items():
            with hiding_status():
                rows[name] = time_alone(run, stage, traced=False, progress=False).row
            pace.ended()
    except (Interrupted, KeyboardInterrupt):
        for line in by_time(rows).table.splitlines() if rows else ():
            logger.info(line)
        raise
    return by_time(rows)


def _make_terms(options: CompareArguments, folder: Path | None) -> tuple[Terms, Config]:
    """Return the terms of the comparison and the settings that all its runs share."""
    check_options(options)
    world, stored = options.parallel.world, _read_terms(folder) if folder else None
    chosen = {"rules": TODAY, "steps": "suited", "dtype": "auto"}
    if stored:
        words = stored["options"]
        chosen = stored | {
            "dtype": words[words.index("--dtype") + 1] if "--dtype" in words else Config().training.dtype
        }
    config = as_config(inherit_settings(options, chosen, ["steps", "dtype"]))
    config = updated(config, {"run": {"rules": chosen["rules"]}}, str((folder or Path()) / TERMS))  # validates it
    precision = decided(config.training.dtype)
    terms = Terms(
        contenders=contenders(options.strategies, options.parallel.workers),
        world="mpi" if world == "mpi" else "simulated",
        place=() if world == "mpi" else _placement_words(options),
        options=shared_words(config.changed(dtype=precision)),
        epochs=config.training.epochs,
        rate=config.training.learning_rate,
        budget=options.budget,
        validation=config.data.validation_fraction,
        seeds=options.seeds,
        equal=options.equal,
        finetuning=config.finetuning.finetune_epochs if config.model.description.kind == "dbn" else None,
        cluster={} if world == "mpi" else dump_dataclass(load_cluster(options.cluster)),
        rules=config.run.rules,
        steps=config.training.steps,
    )
    return terms, config


def _check_candidates(terms: Terms, dataset: Dataset) -> None:
    """Resolve each candidate's settings now, so that a mistake does not surface after hours."""
    if terms.measure is ERROR and not dataset.classes:
        raise UsageError(
            f"errors are compared, but {dataset.name} has no classes: give data with such labels, "
            "or compare likelihoods by --model dbn --finetune-epochs 0."
        )
    for contender in terms.contenders:
        resolve(parse_cell_config(contender, tuning_cell(terms, contender, terms.rate)), dataset, 1)


def _reconcile_terms(terms: Terms, folder: Path) -> tuple[Terms, list[str]]:
    """Store the terms, or check them against those that an earlier start has stored.

    Returns:
        The terms as they were first stored, and extra arguments for each run: the defaults under which the comparison
        began, and the new location of data that have moved.
    """
    make_folder(folder)
    more = ["--rules", str(terms.rules)] if terms.rules != RunOptions.rules else []
    more += ["--steps", terms.steps] if terms.steps != Config().training.steps else []
    stored = _read_terms(folder)
    if stored and (moved := _find_moved_data(stored["options"], terms.options, folder)):
        more += ["--data", moved]
        terms = dataclasses.replace(terms, options=tuple(stored["options"]))
    content: dict[str, Any] = json.loads(json.dumps(terms.as_data()))

    def is_same_cluster(old: Any, new: Any) -> bool:
        if old and new:
            cluster = from_tables(dict(terms.cluster), "--cluster")
            if is_same(cluster, old, folder / TERMS, augmented="--augment" in terms.options):
                return True
        return bool(old == new)

    if stored and (changed := find_changed_settings(stored, content, {"cluster": is_same_cluster})):
        raise UsageError(
            f"{folder} holds a comparison with other {', '.join(changed)}: give the same options, or another --out."
        )
    write_json(folder / TERMS, content)
    return terms, more


def _find_moved_data(before: Sequence[str], now: Sequence[str], folder: Path) -> str | None:
    """Return the new data path if it is the only option that has changed, after checking that the data are the same."""
    if "--data" not in before or "--data" not in now or list(before) == list(now):
        return None
    at = list(before).index("--data") + 1
    there = now[list(now).index("--data") + 1]
    note_path = next(iter(sorted(folder.glob("cells/**/data.json"))), None)
    if [*before[:at], there, *before[at + 1 :]] != list(now) or note_path is None:
        return None
    run = RunDirectory(note_path.parent)
    config = updated(run.read_config(), {"data": {"data": there}}, str(run.config))
    with hiding_status():
        check_noted(load_data(config, run.read_data_note()), run)
    return there


def _read_terms(folder: Path) -> dict[str, Any] | None:
    """Return the terms that an earlier start has stored, or None."""
    path, remedy = folder / TERMS, f"give another --out, or delete {folder}."
    stored = read_json(path, remedy, keys=("options",))
    if stored is None:
        return None
    if not isinstance(stored["options"], list):
        raise unreadable_error(path, remedy)
    return {"rules": 1, "steps": "plain", **stored}  # the only behavior of the releases that did not store these


def _placement_words(options: CompareArguments) -> tuple[str, ...]:
    load_cluster(options.cluster)  # refuses an unknown one
    spread = () if options.tasks_per_node is None else ("--tasks-per-node", str(options.tasks_per_node))
    return ("--cluster", options.cluster, *spread)


def _announce(terms: Terms) -> None:
    names = ", ".join(one.name for one in terms.contenders)
    each = f"{counted(terms.budget, 'learning rate')} and {counted(terms.seeds, 'seed')}"
    logger.info(f"{names}: up to {each} each, {len(_estimate_costs(terms))} runs at most")


def _warn_of_unused_network(options: CompareArguments) -> None:
    if options.parallel.world == "simulated":
        cluster = load_cluster(options.cluster)
        together = cluster.nodes.count > 1 and cluster.nodes.cores >= options.parallel.workers
        if options.tasks_per_node is None and together:
            for line in unused_network(options.parallel.workers, cluster.name):
                logger.info(line)


def _estimate_costs(terms: Terms) -> list[float]:
    """Return the cost of each run, as far as it is known before the first one."""
    counts = {one: (terms.budget if one.tuned else 1) + terms.seeds for one in terms.contenders}
    return [tuning_cell(terms, one, terms.rate).cost for one, count in counts.items() for _ in range(count)]


def to_terminal_table(sheet: Sheet) -> Table:
    """Lay out a table of results for the terminal."""
    look = {"title_justify": "left", "show_edge": False, "padding": (0, 1, 0, 0)}
    return text_table(sheet.heads, sheet.rows, sheet.heads[:1], title=Text(sheet.title), **look)
