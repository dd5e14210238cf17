"""`anabranch compare`: several strategies on one network and one data set, on equal terms."""

import dataclasses
import io
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stderr
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import tyro
from rich.console import Console
from rich.table import Table
from rich.text import Text

from anabranch.cli.options import Arguments, SimulateArguments, as_config, parse
from anabranch.cli.pages import text_table, write_page
from anabranch.cli.study import time_alone
from anabranch.data import TODAY, Dataset, Rules
from anabranch.errors import CheckpointError, Interrupted, UsageError, unknown_name
from anabranch.experiments.cell import Cell, Outcome, finished
from anabranch.experiments.comparison.ranking import answer
from anabranch.experiments.comparison.result import Comparison, by_time
from anabranch.experiments.comparison.study import Study, compare
from anabranch.experiments.comparison.tables import Sheet, all_sheets, so_far
from anabranch.experiments.comparison.terms import (
    Contender,
    Equal,
    Terms,
    check_own,
    contenders,
    final_cell,
    shared_words,
    tuning_cell,
)
from anabranch.experiments.comparison.writing import notes, write
from anabranch.experiments.runner import Course, Pace, Runner
from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.cluster.tables import tables
from anabranch.simulation.cluster.toml import from_tables, is_same
from anabranch.simulation.stage import make_stage, unpriced
from anabranch.simulation.sweep import Row, unused_network
from anabranch.training.config.checks import check_before_launch
from anabranch.training.config.schema import GROUP_OF, Config, RunOptions, Steps
from anabranch.training.config.tables import stored_config, updated
from anabranch.training.data import check_noted, load_data
from anabranch.training.device import decided
from anabranch.training.measure import ERROR
from anabranch.training.progress import Silence, make_display
from anabranch.training.resolve import resolve
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.cores import cores
from anabranch.utils.files import make_folder, write_json
from anabranch.utils.formatting import counted, quoted
from anabranch.utils.launch import find_mpirun
from anabranch.utils.launch_info import started_ranks
from anabranch.utils.output import say
from anabranch.utils.signals import StopFlag

TERMS = "terms.json"
STRATEGIES = "allreduce,averaging,downpour,easgd"
WORKERS = 4
DESCRIPTION = f"""\
Which strategy is best for this network, these data and this cluster? Each trains the same network from the same weights
on the same data; learning rates are tried on a part of the training examples ({5} for each unless --budget says
otherwise), then every strategy, and one process alone, runs with several seeds. The answer names the first, says which
differences are beyond the noise, and whether to distribute at all. --epochs, --model and all other options are those of
`anabranch train`; a strategy may have some of its own. Started again with the same --out, it goes on where it was.
A dbn that learns no labels is tuned and ranked by its log-likelihood.

  anabranch compare
  anabranch compare --strategies allreduce,averaging,downpour,easgd --workers 8 --data mnist --cluster ethernet-1g
  anabranch compare --strategies "averaging --every 16,averaging --every 64,bmuf" --workers 16 --tasks-per-node 4
  anabranch compare --model dbn:64-16 --finetune-epochs 0
  anabranch compare --timing-only --workers 16 --tasks-per-node 1
  anabranch compare --world mpi --workers 2 --strategies allreduce,averaging --target-error 0.05
"""


@dataclasses.dataclass(frozen=True)
class CompareArguments(Arguments):
    """All options of `anabranch compare`: its own, and those of `anabranch train`."""

    strategies: Annotated[str, tyro.conf.arg(metavar="NAMES")] = STRATEGIES
    """Which, with commas between; each may have options of its own: "averaging --every 16,bmuf"."""
    cluster: Annotated[str, tyro.conf.arg(metavar="NAME|FILE.toml")] = "ethernet-25g"
    """Where they run, in virtual time: as in `anabranch simulate`."""
    tasks_per_node: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Workers on each node; as many as it has cores unless given."""
    seeds: int = 5
    """Runs of each strategy, with seeds 0, 1, 2 ..."""
    budget: int = 5
    """Learning rates that each strategy may try, around --learning-rate."""
    equal: Equal = "examples"
    """examples: all see as many. time: all have as long as one process needs for --epochs."""
    target_error: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """The race's goal (0.05 is 5 %); a tenth above one process's worst seed unless given."""
    timing_only: bool = False
    """Rank by predicted time, without training: no errors, no tuning, no seeds and no files."""
    jobs: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Simulated runs at the same time, each on one core; as many as this process may use unless given."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    options, console = parse(arguments, "anabranch compare", DESCRIPTION, CompareArguments, usual_options()), Console()
    tell = partial(say, console)
    if options.timing_only:
        for line in str(timed(options, tell)).splitlines():
            tell(line)
    else:
        folder = Path(options.run.out or "comparison")
        _show(studied(options, folder, console, tell), folder, console)
    return 0


def studied(options: CompareArguments, folder: Path, console: Console, tell: Callable[[str], None]) -> Study:
    """Run the comparison in `folder`, or go on with it, and write its files. `tell` says what may name options.

    Raises:
        AnabranchError: every foreseen failure.
    """
    RunDirectory(folder).check_no_run()
    terms, config = _terms(options, folder)
    dataset = load_data(config, make_display())
    if config.model.description.kind == "dbn" and not (terms.finetuning and dataset.outputs):
        terms, _ = _terms(_by_likelihood(options), folder)
    _check_contenders(terms, dataset)
    terms, more = _keep(terms, folder)
    _announce(terms, tell)
    _tell_unused_network(options, tell)
    jobs, planned, flag = options.jobs or cores(), _planned(terms), StopFlag()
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
            console.print(_for_terminal(so_far(terms.contenders, known, terms.measure)))
        tell(f"{len(known)} of {len(planned)} runs finished")
        sentence = f"stopped; finished runs are kept: go on with the same command and --out {quoted(folder)}"
        raise Interrupted(error.exit_code - 128, sentence) from error
    write(study, folder)
    return study


def _by_likelihood(options: CompareArguments) -> CompareArguments:
    """The options for a DBN that learns no labels.

    Raises:
        UsageError: one does not go with likelihoods.
    """
    for given, option in (
        (options.target_error is not None, "--target-error"),
        (options.training.pretraining != "contrastive", "--pretraining"),
        (options.parallel.split != 1, "--split"),
    ):
        if given:
            raise UsageError(
                f"no labels are learnt, so the likelihoods of whole RBMs are compared: leave {option} out."
            )
    each = options.training.likelihood_each
    return options.changed(finetune_epochs=0, likelihood_each=1 if each is None else each)


def _planned(terms: Terms) -> list[float]:
    """The cost of each run, as far as it is known before the first."""
    counts = {one: (terms.budget if one.tuned else 1) + terms.seeds for one in terms.contenders}
    return [tuning_cell(terms, one, terms.rate).cost for one, count in counts.items() for _ in range(count)]


def timed(options: CompareArguments, tell: Callable[[str], None]) -> Comparison:
    """Predict the time of each contender's final run.

    Raises:
        AnabranchError: every foreseen failure.
    """
    _check_timing(options)
    terms, config = _terms(options, None)
    dataset, cluster = load_data(config.changed(validation_fraction=0.0), make_display()), load_cluster(options.cluster)
    rows: dict[str, Row] = {}
    stages = {}
    for one in terms.contenders:
        own = _config_of(one, final_cell(terms, one, terms.rate, 0, 1.0))
        own = own.changed(world="simulated", rules=terms.rules, steps=terms.steps)
        check_before_launch(own)
        run = resolve(own, dataset, 1, Silence())
        if any(phase and phase.entry.minimises for phase in (run.training, run.finetuning)):
            rows[one.name] = {"outcome": "a line search depends on what it learns"}
        else:
            stages[one.name] = run, make_stage(run, cluster, options.tasks_per_node)
    tell(f"timing {counted(terms.epochs, 'epoch')} on {options.parallel.workers} workers of {cluster.name}")
    _tell_unused_network(options, tell)
    if missing := unpriced(run, cluster):
        tell(missing)
    pace = Pace(len(stages), tell)
    try:
        for name, (run, stage) in stages.items():
            rows[name] = time_alone(run, stage, traced=False, display=Silence()).row
            pace.ended()
    except (Interrupted, KeyboardInterrupt):
        for line in by_time(rows).table.splitlines() if rows else ():
            tell(line)
        raise
    return by_time(rows)


def _check_timing(options: CompareArguments) -> None:
    for given, option, why in (
        (options.parallel.world == "mpi", "--world mpi", "is simulated"),
        (options.target_error is not None, "--target-error", "knows no errors"),
        (options.equal == "time", "--equal time", "gives all the same epochs"),
        (bool(options.run.out), "--out", "writes no files"),
    ):
        if given:
            raise UsageError(f"timing alone {why}: drop {option}, or --timing-only.")


def usual_options() -> Config:
    """Defaults that end in minutes where those of `train` would take hours, times all strategies, rates and seeds."""
    config = Config()
    return config.changed(
        validation_fraction=0.1, model="mlp", workers=WORKERS, world="simulated", threads=1, epochs=10
    )


def _terms(options: CompareArguments, folder: Path | None) -> tuple[Terms, Config]:
    """The terms of the comparison, and the options that all its runs share.

    Raises:
        UsageError: an option is wrong, or another comparison is in `folder`.
    """
    _check(options)
    before, world = _terms_before(folder) if folder else None, options.parallel.world
    usual: Steps = "suited" if before is None else before.get("steps", "plain")
    steps = usual if options.training.steps == "auto" else options.training.steps
    options = dataclasses.replace(options, training=dataclasses.replace(options.training, steps=steps))
    rules: Rules = TODAY if before is None else before.get("rules", 1)
    config = updated(as_config(options), {"run": {"rules": rules}}, str((folder or Path()) / TERMS))
    asked = config.training.dtype
    precision = (_dtype_before(folder) if folder and asked == "auto" else None) or decided(asked, print)
    terms = Terms(
        contenders=contenders(options.strategies, options.parallel.workers),
        world="mpi" if world == "mpi" else "simulated",
        place=() if world == "mpi" else _place(options),
        options=shared_words(config.changed(dtype=precision)),
        epochs=config.training.epochs,
        rate=config.training.learning_rate,
        budget=options.budget,
        validation=config.data.validation_fraction,
        seeds=options.seeds,
        equal=options.equal,
        finetuning=config.finetuning.finetune_epochs if config.model.description.kind == "dbn" else None,
        cluster={} if world == "mpi" else tables(load_cluster(options.cluster)),
        rules=rules,
        steps=steps,
    )
    return terms, config


def _check(options: CompareArguments) -> None:
    world, target = options.parallel.world, options.target_error
    if started_ranks():
        raise UsageError("anabranch compare starts MPI by itself: start it without mpirun or srun.")
    if options.resume is not None:
        raise UsageError("anabranch compare resumes by itself: start it again with the same --out.")
    if options.training.patience is not None or options.training.keep == "best":
        raise UsageError("anabranch compare trains all for as long: leave out --patience and --keep best.")
    if options.run.max_seconds is not None:
        raise UsageError("anabranch compare trains all for as long: leave out --max-seconds, and give fewer --epochs.")
    if options.jobs is not None and options.jobs < 1:
        raise UsageError(f"--jobs must be 1 or more, not {options.jobs}.")
    if target is not None and not 0 < target < 1:
        raise UsageError(f"--target-error is a fraction between 0 and 1, not {target}: write 0.05 for 5 %.")
    if world not in ("simulated", "mpi"):
        raise UsageError(f"anabranch compare has no --world {world}: simulated or mpi.")
    usual = usual_options()
    if options.parallel.strategy != usual.parallel.strategy:
        raise UsageError(f"anabranch compare has no --strategy: write --strategies {options.parallel.strategy},….")
    if options.training.seed != usual.training.seed:
        raise UsageError("anabranch compare has no --seed: --seeds says how many each strategy has, from 0 on.")
    if options.training.stop != "epochs":
        raise UsageError("anabranch compare gives all the same number of epochs: leave --stop out.")
    if options.parallel.split == "auto":
        raise UsageError("anabranch compare has no --split auto, which is for one strategy: give a number of ranks.")
    if options.parallel.workers < 2:
        raise UsageError(f"nothing is distributed on {options.parallel.workers} worker: give --workers 2 or more.")
    if world == "mpi":
        if (options.cluster, options.tasks_per_node) != (CompareArguments.cluster, CompareArguments.tasks_per_node):
            raise UsageError(
                "real processes run where they are: leave --cluster and --tasks-per-node out, or --world mpi."
            )
        find_mpirun()


def _check_contenders(terms: Terms, dataset: Dataset) -> None:
    """What is wrong with a strategy's own options must not come out after hours."""
    if terms.measure is ERROR and not dataset.classes:
        raise UsageError(
            f"errors are compared, but {dataset.name} has no classes: give data with such labels, "
            "or compare likelihoods by --model dbn --finetune-epochs 0."
        )
    for contender in terms.contenders:
        resolve(_config_of(contender, tuning_cell(terms, contender, terms.rate)), dataset, 1, make_display())


def _config_of(contender: Contender, cell: Cell) -> Config:
    """The options of a run of `contender`.

    Raises:
        UsageError: one of its own is wrong.
    """
    check_own(contender.options, contender.name)
    first, *rest = cell.arguments
    kind = SimulateArguments if first == "simulate" else Arguments
    try:
        with redirect_stderr(io.StringIO()):  # tyro would speak of a command that nobody has typed
            return as_config(parse(rest, f"anabranch {first}", "", kind))
    except SystemExit:
        known = [name.replace("_", "-") for name in GROUP_OF]
        for word in contender.options:
            name = word[2:].partition("=")[0].replace("_", "-").removeprefix("no-")
            if word.startswith("--") and name not in known:
                raise unknown_name(f"option of {contender.strategy}", name, known) from None
        raise UsageError(
            f"'{contender.name}' has a wrong or missing value: see the options in  anabranch train --help"
        ) from None


def _dtype_before(folder: Path) -> str | None:
    """What an earlier start of this comparison has decided about --dtype auto."""
    before = _terms_before(folder)
    if before is None:
        return None
    words: list[str] = before["options"]
    return words[words.index("--dtype") + 1] if "--dtype" in words else Config().training.dtype


def _keep(terms: Terms, folder: Path) -> tuple[Terms, list[str]]:
    """Note the terms: whoever goes on must have the same.

    Returns:
        The terms as they were noted first, and words for each run that tell it what is otherwise now: under which
        rules the comparison began, and where the data have moved.

    Raises:
        UsageError: the folder has others.
        DataError: the data are others than those with which it began.
        CheckpointError: those that it has are damaged.
    """
    make_folder(folder)
    more = ["--rules", str(terms.rules)] if terms.rules != RunOptions.rules else []
    more += ["--steps", terms.steps] if terms.steps != Config().training.steps else []
    before = _terms_before(folder) or {}
    before.setdefault("rules", terms.rules)  # release 0.1.0 had no others
    before.setdefault("steps", terms.steps)  # nor had later ones
    moved = _moved(before.get("options", ()), terms.options, folder)
    if moved:
        more += ["--data", moved]
        terms = dataclasses.replace(terms, options=tuple(before["options"]))
    content: dict[str, Any] = json.loads(json.dumps(terms.as_data()))
    before = before if "options" in before else content
    cluster = before.get("cluster")
    if cluster and terms.cluster:
        now, augmented = from_tables(dict(terms.cluster), "--cluster"), "--augment" in terms.options
        if is_same(now, cluster, folder / TERMS, augmented=augmented):
            before["cluster"] = content["cluster"]
    if changed := [name for name, value in content.items() if before.get(name) != value]:
        raise UsageError(
            f"{folder} holds a comparison with other {', '.join(changed)}: give the same options, or another --out."
        )
    write_json(folder / TERMS, content)
    return terms, more


def _moved(before: Sequence[str], now: Sequence[str], folder: Path) -> str | None:
    """Where the data of a comparison that goes on are, if they are no longer where they were.

    Raises:
        DataError: what is there now are other data.
    """
    if "--data" not in before or "--data" not in now or list(before) == list(now):
        return None
    at = list(before).index("--data") + 1
    there = now[list(now).index("--data") + 1]
    noted = next(iter(sorted(folder.glob("cells/**/data.json"))), None)
    if [*before[:at], there, *before[at + 1 :]] != list(now) or noted is None:
        return None
    run = RunDirectory(noted.parent)
    config = updated(stored_config(run.config), {"data": {"data": there}}, str(run.config))
    check_noted(load_data(config, Silence(), run.noted_data()), run)
    return there


def _terms_before(folder: Path) -> dict[str, Any] | None:
    """What an earlier start of this comparison has noted.

    Raises:
        CheckpointError: it cannot be read.
    """
    path = folder / TERMS
    try:
        content: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        list(content["options"])
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise CheckpointError(f"{path} cannot be read: give another --out, or delete {folder}.") from error
    return content


def _place(options: CompareArguments) -> tuple[str, ...]:
    load_cluster(options.cluster)  # refuses an unknown one
    spread = () if options.tasks_per_node is None else ("--tasks-per-node", str(options.tasks_per_node))
    return ("--cluster", options.cluster, *spread)


def _announce(terms: Terms, tell: Callable[[str], None]) -> None:
    names = ", ".join(one.name for one in terms.contenders)
    each = f"{counted(terms.budget, 'learning rate')} and {counted(terms.seeds, 'seed')}"
    tell(f"{names}: up to {each} each, {len(_planned(terms))} runs at most")


def _tell_unused_network(options: CompareArguments, tell: Callable[[str], None]) -> None:
    if options.parallel.world == "simulated":
        cluster = load_cluster(options.cluster)
        together = cluster.nodes.count > 1 and cluster.nodes.cores >= options.parallel.workers
        if options.tasks_per_node is None and together:
            for line in unused_network(options.parallel.workers, cluster.name):
                tell(line)


def _show(study: Study, folder: Path, console: Console) -> None:
    for sheet in all_sheets(study):
        console.print(_for_terminal(sheet))
    for note in notes(study):
        say(console, note)
    say(console, f"results in {folder}:")
    say(console, "  comparison.md, comparison.json, curves.png, cells/")
    write_page(folder, partial(say, console))
    say(console, answer(study.places, study.target, study.equal_seconds))


def _for_terminal(sheet: Sheet) -> Table:
    look = {"title_justify": "left", "show_edge": False, "padding": (0, 1, 0, 0)}
    return text_table(sheet.heads, sheet.rows, sheet.heads[:1], title=Text(sheet.title), **look)
