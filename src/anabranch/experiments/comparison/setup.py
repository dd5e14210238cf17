"""The preparation of a comparison: its settings, the checks of every strategy, and the resolution of its runs."""

import dataclasses
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from anabranch.api.inputs import FitInputs
from anabranch.data import Dataset
from anabranch.errors import UsageError
from anabranch.experiments.comparison.network import spread_over_link, with_worker_per_site
from anabranch.experiments.comparison.objects import RunObjects
from anabranch.experiments.comparison.options import (
    STRATEGIES,
    SYNCHRONOUS_STRATEGIES,
    CompareArguments,
    check_object_options,
    check_options,
    check_timing_options,
    parse_run_config,
    with_likelihood_ranking,
)
from anabranch.experiments.comparison.terms import (
    VALIDATION_SEED,
    Candidate,
    ComparisonRun,
    ComparisonSettings,
    make_final_run,
    make_tuning_run,
    parse_candidates,
    to_shared_arguments,
)
from anabranch.migrations.experiments import TERMS_FORMAT, upgrade_terms
from anabranch.optim.settings import ADAMS
from anabranch.simulation.cluster import Cluster
from anabranch.simulation.cluster.toml import with_saved_prices
from anabranch.strategies.one_process import OneProcess
from anabranch.strategies.registry.declaration import exchange_of
from anabranch.strategies.registry.parser import Strategies
from anabranch.training.build import build_for_shapes
from anabranch.training.config.arguments import as_config
from anabranch.training.config.checks import check_adds_batches, check_before_launch
from anabranch.training.config.defaults import SMALL_MODULE
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.config.schema import STORED_FACTS, Config
from anabranch.training.config.tables import apply_tables
from anabranch.training.device import resolve_cpu_precision
from anabranch.training.evaluator import Evaluator
from anabranch.training.inputs.data import load_data
from anabranch.training.inputs.vocabulary import fit_vocabulary
from anabranch.training.plans import Phase
from anabranch.training.resolve import resolve
from anabranch.training.resume import inherit_settings
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, read_json, unreadable_error
from anabranch.utils.fields import DefaultFloat
from anabranch.utils.status import hiding_status
from anabranch.utils.toml import dump_dataclass

TERMS = "terms.json"
_ADAM_RATE = 10**-2.5  # First rate for Adam and AdamW. Five trials reach rates from 0.0001 to 0.1.
_FINETUNING_RATE = 0.0001  # The same for a large module, which may be pretrained: from 0.000003 to 0.003.


@dataclasses.dataclass(frozen=True)
class Setup:
    """Everything that a comparison needs in order to start its runs.

    Attributes:
        options: The user's options.
        terms: The settings that all runs share.
        source: The Python objects that the runs use, or else the data of the first run.
        subject: Sentences that name the model and the data.
        parsed: Cache of each candidate's options, because parsing takes longer than a small run.
        loaded: Cache of the data of the latest final run, by seed.
    """

    options: CompareArguments
    terms: ComparisonSettings
    source: RunObjects | Dataset
    subject: str = ""
    parsed: dict[tuple[str, ...], Config] = dataclasses.field(default_factory=dict)
    loaded: dict[int, Dataset] = dataclasses.field(default_factory=dict)

    @property
    def objects(self) -> RunObjects | None:
        """The Python objects that the runs use. Without any, each run is a process of its own."""
        return self.source if isinstance(self.source, RunObjects) else None

    @property
    def cluster(self) -> Cluster:
        """The simulated cluster of the runs."""
        return _make_cluster(self.options, self.terms.cluster, is_basic=self.terms.is_basic)

    def make_config(self, cell: ComparisonRun) -> Config:
        """Return the options of the run `cell`, before any defaults are resolved."""
        if cell.common not in self.parsed:
            command_line = (*cell.common, *self.terms.stored_arguments)
            self.parsed[cell.common] = parse_run_config(cell.candidate, command_line)
        config = self.parsed[cell.common].with_options(**cell.settings, test_each_epoch=True)
        check_adds_batches(config, "compare")
        return config.with_options(backend="simulated") if self.terms.backend == "simulated" else config

    def open_run(self, cell: ComparisonRun, *, trains: bool = False) -> AbstractContextManager[ResolvedRun]:
        """Return a context that yields the resolved run `cell`. Only a run that `trains` needs all model replicas."""
        config, candidate, terms = self.make_config(cell), cell.candidate, self.terms
        if isinstance(self.source, Dataset):
            check_before_launch(config)
            return nullcontext(resolve(config, self._load(config, self.source), 1))
        if terms.is_basic:
            return self.source.open_run(candidate, config, trains=trains)
        if name := terms.find_spanning_field(candidate):  # The schedule must follow if the run is made longer.
            candidate = candidate.with_rule(**{name: config["max_steps" if name == "steps" else name]})
        shards = self.options.parallel.workers // candidate.workers
        return self.source.open_run(candidate, config, trains=trains, shards=shards)

    def _load(self, config: Config, first: Dataset) -> Dataset:
        """Return the data of a run. A final run has more than a tuning run, and its seed may select the test set."""
        seed = config.training.seed
        if config.data.validation_fraction or (self.options.timing_only and seed == VALIDATION_SEED):
            return first
        if seed not in self.loaded:
            self.loaded.clear()
            self.loaded[seed] = load_data(config)
        return self.loaded[seed]


def make_setup(
    options: CompareArguments,
    folder: Path | None,
    strategies: Strategies | None = None,
    objects: RunObjects | None = None,
) -> Setup:
    """Prepare a comparison, and validate every strategy up front, so that a mistake does not surface hours later.

    Args:
        options: The user's options.
        folder: Output directory, which may hold the beginning of the comparison. None if it only predicts times.
        strategies: Strategies to compare in place of `options.strategies`.
        objects: Python objects that the runs use.
    """
    options = with_worker_per_site(options)
    if folder is None:
        check_timing_options(options)
    else:
        RunDirectory(folder).check_no_run()
    inputs = objects.inputs if objects else None
    if inputs:
        check_object_options(options, inputs)
    check_options(options)
    strategies = options.strategies if strategies is None else strategies
    terms, config = _make_terms(options, folder, strategies, inputs)
    source = objects or load_data(config if folder else config.with_options(validation_fraction=0.0))
    if config.model.description.kind == "dbn" and not (terms.finetuning and _has_labels(Setup(options, terms, source))):
        options = with_likelihood_ranking(options) if folder else options
        terms, _ = _make_terms(options, folder, strategies, inputs)
    elif folder and isinstance(source, Dataset) and config.model.description.is_built_in and not source.outputs:
        raise _unlabeled_error(source)
    setup, first_rates, lengths = Setup(options, terms, source), {}, {}
    for candidate in terms.candidates:
        cell = (
            make_tuning_run(terms, candidate, terms.rate)
            if folder
            else make_final_run(terms, candidate, terms.rate, 0, 1.0)
        )
        with hiding_status(), setup.open_run(cell) as run:
            if (rate := _choose_first_rate(setup, candidate, run)) is not None:
                first_rates[candidate.name] = rate
            factors = _compute_length_factor(run.training), _compute_length_factor(run.finetuning)
            # The length of a scheduler is fixed, so the notes report the unequal numbers of examples instead.
            if max(factors) > 1 and not (terms.is_basic or run.user_objects.scheduler):
                lengths[candidate.name] = factors
            if folder and candidate is terms.candidates[0]:
                setup = _with_subject(setup, run)
    if folder and terms.is_basic and not (read_terms(folder) or {}).get("first_rates"):
        first_rates = {}  # Its searches have begun at --learning-rate.
    return dataclasses.replace(setup, terms=dataclasses.replace(setup.terms, first_rates=first_rates, lengths=lengths))


def _compute_length_factor(phase: Phase[Any] | None) -> float:
    """Return how many times as long `phase` must be to make up for the workers that skip each round."""
    if phase is None:
        return 1.0
    return float(phase.workers / max(1, round(exchange_of(phase.plan.strategy).client_fraction * phase.workers)))


def _make_cluster(options: CompareArguments, saved: Mapping[str, Any] | None, *, is_basic: bool) -> Cluster:
    cluster = options.make_cluster() if is_basic and options.sites is None else spread_over_link(options)
    return with_saved_prices(cluster, saved)


def _unlabeled_error(dataset: Dataset) -> UsageError:
    return UsageError(
        f"Cannot compare test errors, because {dataset.name} has no class labels. Use a labeled dataset, "
        "or compare log-likelihoods with --model dbn --finetune-epochs 0."
    )


def _has_labels(setup: Setup) -> bool:
    if isinstance(setup.source, Dataset):
        return bool(setup.source.outputs)
    terms = setup.terms
    with hiding_status(), setup.open_run(make_final_run(terms, terms.candidates[0], terms.rate, 0, 1.0)) as run:
        return bool(run.dataset.outputs)


def _with_subject(setup: Setup, run: ResolvedRun) -> Setup:
    """Return `setup` with all that depends on the model and the data of `run`, a tuning run."""
    options, terms, dataset = setup.options, setup.terms, run.dataset
    has_error = Evaluator(run).classifies
    if terms.measure.raced and not (has_error or dataset.targets or run.user_objects.loss):
        raise _unlabeled_error(dataset)
    if options.target_error is not None and not has_error:
        raise UsageError("--target-error needs a classifier, but this model has only a loss. Use --target-loss.")
    checksums = setup.objects.compute_checksums(terms.candidates, dataset) if setup.objects else {}
    by_loss = terms.measure.raced and (options.target_loss is not None or not has_error)
    model, data = (run.config[name].removeprefix(PYTHON_OBJECT_PREFIX) for name in ("model", "data"))
    if setup.objects and (origin := getattr(setup.objects.inputs.model, "name_or_path", None)):
        model += f" ({origin})"
    examples = len(dataset.train) + (0 if "validation" in checksums else len(dataset.test))
    subject = f"Model: {model}, {_count_parameters(run):,} parameters. Data: {data}, {examples:,} training examples."
    terms = dataclasses.replace(terms, by_loss=by_loss, objects=checksums)
    return dataclasses.replace(setup, terms=terms, subject=subject)


def _count_parameters(run: ResolvedRun) -> int:
    model = build_for_shapes(run.user_objects.build, run.config.model, run.dataset)
    return sum(parameter.numel() for parameter in model.parameters())


def _choose_first_rate(setup: Setup, candidate: Candidate, run: ResolvedRun) -> float | None:
    """Return the learning rate at which the search should start, or None for the comparison's --learning-rate."""
    rate, function_rate = setup.options.training.learning_rate, setup.objects and setup.objects.function_rate
    if (rule := candidate.own_rule) and not function_rate:
        return rule.learning_rate
    if not (candidate.tuned and isinstance(rate, DefaultFloat)):
        return None
    if function_rate:
        return function_rate
    if rate != Config().training.learning_rate or run.config.training.optimizer not in ADAMS:
        return None  # The default suits SGD, or it is the model's own.
    return _ADAM_RATE if run.model.is_built_in or _count_parameters(run) < SMALL_MODULE else _FINETUNING_RATE


def _make_candidates(
    config: Config, strategies: Strategies, inputs: FitInputs | None, *, is_basic: bool
) -> tuple[Candidate, ...]:
    training = config.training
    counts_steps = training.max_steps is not None or bool(inputs and inputs.scheduler)
    synchronous = counts_steps or training.eval_every or training.warm_up_steps or (inputs and inputs.optimizer)
    # The optimizer of language models needs a server rank in asynchronous training.
    has_adam = config.model.description.is_language_model and training.optimizer in ADAMS
    needs_server = has_adam and config.parallel.server == Config().parallel.server
    if (
        isinstance(strategies, str)
        and strategies == STRATEGIES
        and (synchronous or needs_server or training.optimizer == "muon")
    ):
        strategies = SYNCHRONOUS_STRATEGIES
    baseline, *others = parse_candidates(strategies, config.parallel.workers)
    if not counts_steps:
        return baseline, *others
    for candidate in others:
        flags = {word.partition("=")[0].replace("_", "-") for word in candidate.options}
        if changed := sorted(flags & {"--batch-size", "--accumulate"}):
            raise UsageError(
                f"{changed[0]} must be the same for all strategies when steps are counted. Remove it from "
                f"'{candidate.name}'."
            )
    # One process then sees the examples of all workers together, in as many steps and on the same schedule.
    workers = config.parallel.workers
    options: tuple[str, ...] = ("--accumulate", str(training.accumulate * workers))
    if not is_basic:
        options = ("--as-workers", str(workers), *options)
        baseline = dataclasses.replace(baseline, strategy=f"{OneProcess.__module__}:{OneProcess.__name__}")
    return dataclasses.replace(baseline, options=options), *others


def _make_terms(
    options: CompareArguments, folder: Path | None, strategies: Strategies, inputs: FitInputs | None
) -> tuple[ComparisonSettings, Config]:
    """Build a comparison's `ComparisonSettings` and shared training `Config` from the user's options."""
    backend = options.parallel.backend
    stored = read_terms(folder) if folder else None
    inherited: dict[str, Any] = {"defaults": "suited", "dtype": "auto"}
    if stored:
        arguments = stored["options"]
        inherited = stored | {
            "dtype": arguments[arguments.index("--dtype") + 1] if "--dtype" in arguments else Config().training.dtype
        }
    config = as_config(inherit_settings(options, inherited, ["defaults", "dtype"]))
    facts = {name: inherited[name] for name in STORED_FACTS if name in inherited}
    config = apply_tables(config, {"data": facts}, str((folder or Path()) / TERMS))
    # --verbose only changes what the comparison prints, but a stored one may have it among the options of its runs.
    config = config.with_options(verbose="--verbose" in inherited.get("options", ()))
    config = config if inputs else fit_vocabulary(config, config.data.data)
    precision = resolve_cpu_precision(config.training.dtype)
    is_basic = bool(inherited.get("is_basic"))
    terms = ComparisonSettings(
        candidates=_make_candidates(config, strategies, inputs, is_basic=is_basic),
        backend="mpi" if backend == "mpi" else "simulated",
        place=() if backend == "mpi" else _get_placement_arguments(options),
        options=to_shared_arguments(config.with_options(dtype=precision)),
        epochs=config.training.epoch_limit,
        max_steps=config.training.max_steps,
        rate=config.training.learning_rate,
        budget=options.budget,
        validation=config.data.validation_fraction,
        seeds=options.seeds,
        equal=options.equal,
        finetuning=config.finetuning.finetune_epochs if config.model.description.kind == "dbn" else None,
        cluster={}
        if backend == "mpi"
        else dump_dataclass(_make_cluster(options, inherited.get("cluster"), is_basic=is_basic)),
        holdout=None if config.data.holdout == Config().data.holdout else config.data.holdout,
        reader=config.data.reader,
        defaults=config.training.defaults,
        is_basic=is_basic,
    )
    return terms, config


def read_terms(folder: Path) -> dict[str, Any] | None:
    """Return the settings stored in `folder` by an earlier invocation, or None if there are none."""
    path, remedy = folder / TERMS, f"Choose another --out, or delete {folder}."
    stored = read_json(path, remedy, keys=("options",))
    if stored is None:
        return None
    if not isinstance(stored["options"], list):
        raise unreadable_error(path, remedy)
    if stored.get("format", 1) not in range(1, TERMS_FORMAT + 1):
        raise UsageError(f"{path} was written by a newer release of Anabranch. Upgrade, or choose another --out.")
    try:
        return upgrade_terms(stored)
    except (AttributeError, LookupError, TypeError) as error:
        raise unreadable_error(path, remedy) from error


def _get_placement_arguments(options: CompareArguments) -> tuple[str, ...]:
    options.make_cluster()  # Raises if the cluster is unknown.
    spread = () if options.tasks_per_node is None else ("--tasks-per-node", str(options.tasks_per_node))
    changes = (f"--{name.replace('_', '-')}={value}" for name, value in options.cluster_changes.items())
    return ("--cluster", options.cluster, *spread, *changes)
