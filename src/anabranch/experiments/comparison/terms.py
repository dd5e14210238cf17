"""The configuration of a comparison: the strategies, their shared settings, and the command line of each run."""

import dataclasses
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal
from zlib import crc32

from anabranch.data.config import Holdout
from anabranch.errors import UsageError
from anabranch.experiments.cell import Cell
from anabranch.migrations.experiments import TERMS_FORMAT
from anabranch.optim import Rule
from anabranch.strategies.registry.catalogue import UserStrategy, find, inspect_strategy
from anabranch.strategies.registry.declaration import Capabilities, get_tuning_capabilities, has_default_rule, rule_of
from anabranch.strategies.registry.parser import (
    Strategies,
    StrategyLike,
    list_strategies,
    parse_strategy,
    repeated_strategy,
    to_option_arguments,
)
from anabranch.training.config.arguments import TRAINING_FLAGS, to_run_options
from anabranch.training.config.checks import get_model_defaults
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.config.parallel import expand_custom_options
from anabranch.training.config.schema import GROUP_OF, STORED_FACTS, Config, DefaultsMode
from anabranch.training.measure import Measure, select_measure
from anabranch.utils.fields import DefaultInt, DefaultStr
from anabranch.utils.formatting import format_count
from anabranch.utils.platforms import FORBIDDEN_IN_FILE_NAMES

Equal = Literal["examples", "time"]
ComparisonBackend = Literal["simulated", "mpi"]

BASELINE_NAME = "one process"
OPTIONAL_TERMS = ("max_steps", "by_loss", "first_rates", "objects", "lengths", "holdout", "reader", "is_basic")
"""The keys of `terms.json` that are left out while they are unset."""
_MAX_SLUG = 100


@dataclass(frozen=True)
class Candidate:
    """One entry in a comparison: a training strategy with its own options, or the single-process baseline.

    Attributes:
        name: Name shown in tables.
        strategy: Registered name of the strategy.
        workers: Number of workers.
        options: Command-line arguments that apply only to this candidate.
        user_strategy: The strategy class or object, if one was passed in place of a name. It is not stored.
    """

    name: str
    strategy: str
    workers: int
    options: tuple[str, ...] = ()
    user_strategy: UserStrategy | None = field(default=None, compare=False)

    @property
    def slug(self) -> str:
        """The name of this compared strategy in a form that is usable in directory names."""
        slug = "-".join(word.lstrip("-") for word in self.name.split())
        if len(slug) <= 2 * _MAX_SLUG and not FORBIDDEN_IN_FILE_NAMES.search(slug):
            return slug
        return f"{re.sub(r'[^A-Za-z0-9.=]+', '-', slug)[:_MAX_SLUG]}-{crc32(slug.encode()):08x}"

    @property
    def capabilities(self) -> Capabilities:
        """The properties of the strategy. An object gets those of its class that select default hyperparameters."""
        if (strategy := self.user_strategy) is None:
            return find(self.strategy)
        return inspect_strategy(strategy) if isinstance(strategy, type) else get_tuning_capabilities(strategy)

    @property
    def own_rule(self) -> Rule | None:
        """The optimizer settings that the user gave to a strategy object, or None if it has its class's default."""
        strategy = self.user_strategy
        return None if isinstance(strategy, type) or has_default_rule(strategy) else rule_of(strategy)

    def with_rule(self, **changes: Any) -> "Candidate":
        """Return a copy whose strategy object has these `changes` to its rule."""
        strategy: Any = self.user_strategy
        changed = dataclasses.replace(strategy, rule=dataclasses.replace(strategy.rule, **changes))
        return dataclasses.replace(self, user_strategy=changed)

    @property
    def tuned(self) -> bool:
        """Whether the strategy has a learning rate to tune. Line-search strategies have none."""
        return self.capabilities.ruled


@dataclass(frozen=True)
class ComparisonSettings:
    """The settings that all runs of a comparison share. They are stored in `terms.json`.

    Attributes:
        candidates: Candidates to compare. The first is the single-process baseline.
        backend: "simulated" or "mpi".
        place: Arguments of `anabranch simulate` that select the cluster and the placement. Empty with MPI.
        options: Arguments of `anabranch train` that all runs share.
        epochs: Number of epochs per run, or None if only `max_steps` limits it.
        rate: Learning rate that is tried first.
        budget: Number of learning rates that each candidate may try.
        validation: Fraction of the training set that is held out for tuning.
        seeds: Number of final runs per candidate, at its best learning rate.
        equal: "examples" gives every candidate the same number of examples. "time" gives every candidate the time that
            one process needs for `epochs`.
        finetuning: Number of fine-tuning epochs, or None if the model is not a DBN.
        cluster: Contents of the cluster file that `place` names. Empty with MPI.
        holdout: The way in which a table's test rows are chosen, or None for the usual one.
        reader: The number of the reader that `migrations.data` supplies for a stored comparison, if it needs one.
        defaults: Value of `--defaults`, which decides how unset hyperparameters are chosen.
        max_steps: Number of updates per worker and run, or None if only `epochs` limits it.
        by_loss: Whether runs are ranked by their loss instead of their error rate.
        first_rates: Learning rate that is tried first instead of `rate`, by the name of the candidate.
        objects: Checksums of the Python objects that the runs use, by argument name.
        lengths: Factors by which a candidate's training and fine-tuning are longer, because only some of its workers
            train in each round, by the name of the candidate.
        is_basic: Whether the target follows from the baseline alone, which has its own order of the data, all runs
            have one length, and the workers share a site. Only a stored comparison has this method.
        format: Version of `terms.json`.
    """

    candidates: tuple[Candidate, ...]
    backend: ComparisonBackend
    place: tuple[str, ...]
    options: tuple[str, ...]
    epochs: int | None
    rate: float
    budget: int
    validation: float
    seeds: int
    equal: Equal
    finetuning: int | None = None
    cluster: Mapping[str, Any] = field(default_factory=dict)
    holdout: Holdout | None = None
    reader: int | None = None
    defaults: DefaultsMode = "suited"
    max_steps: int | None = None
    by_loss: bool = False
    first_rates: Mapping[str, float] = field(default_factory=dict)
    objects: Mapping[str, str] = field(default_factory=dict)
    lengths: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    is_basic: bool = False
    format: int = TERMS_FORMAT

    def __post_init__(self) -> None:
        counts = {
            "--budget": self.budget,
            "--seeds": self.seeds,
            "--epochs": self.epochs,
            "--max-steps": self.max_steps,
        }
        for name, value in counts.items():
            if value is not None and value < 1:
                raise UsageError(f"{name} must be at least 1, got {value}.")
        if not 0 < self.validation < 1:
            raise UsageError(
                f"--validation-fraction must be above 0 and below 1, got {self.validation}. A comparison needs a "
                "validation set to tune learning rates."
            )

    @property
    def stored_arguments(self) -> tuple[str, ...]:
        """The arguments that each run gets because of the way in which the comparison began."""
        given: dict[str, object] = {"holdout": self.holdout, "reader": self.reader}
        given |= {} if self.defaults == Config().training.defaults else {"defaults": self.defaults}
        return tuple(word for name, value in given.items() if value for word in to_option_arguments(name, value))

    @property
    def measure(self) -> Measure:
        """The metric by which the runs are ranked."""
        return select_measure(self.finetuning, by_loss=self.by_loss)

    @property
    def length(self) -> str:
        """The length of a run, such as "10 epochs" or "200 steps"."""
        limits = {"epoch": self.epochs, "step": self.max_steps}
        return ", at most ".join(format_count(count, unit) for unit, count in limits.items() if count)

    def describe_lengths(self) -> list[str]:
        """Return a sentence for each candidate that runs longer than the others."""
        return [
            f"{name} runs {max(factors):.3g} times as many {'steps' if self.max_steps else 'epochs'}, because only "
            "some of its workers train in each round."
            for name, factors in self.lengths.items()
        ]

    def find_spanning_field(self, candidate: Candidate) -> str | None:
        """Return "epochs" or "steps" if that field of the candidate's own rule holds the length of the comparison."""
        if not (candidate.tuned and (rule := candidate.own_rule)):
            return None
        if rule.steps is not None:
            return "steps" if rule.steps == self.max_steps else None
        return "epochs" if self.max_steps is None and rule.epochs == self.epochs and not rule.warm_up_steps else None

    def as_data(self) -> dict[str, object]:
        """Convert the comparison's settings to a JSON-serializable dict.

        The keys are those stored in `terms.json` and `comparison.json`.
        """
        stored = ("name", "strategy", "workers", "options")
        candidates = tuple({name: getattr(candidate, name) for name in stored} for candidate in self.candidates)
        others = dataclasses.asdict(dataclasses.replace(self, candidates=()))
        del others["candidates"]
        used = {name: value for name, value in others.items() if value or name not in OPTIONAL_TERMS}
        return {"contenders": candidates, **used}


@dataclass(frozen=True)
class ComparisonRun(Cell):
    """One run of a comparison: its command line, and the parts of which that consists.

    Attributes:
        candidate: The candidate that the run trains.
        common: The first arguments, which all runs of the candidate have.
        settings: The options that the other arguments set.
    """

    candidate: Candidate = field(kw_only=True)
    common: tuple[str, ...] = field(kw_only=True)
    settings: Mapping[str, float] = field(kw_only=True, compare=False)


def parse_candidates(strategies: Strategies, workers: int) -> tuple[Candidate, ...]:
    """Convert `strategies` to candidates, and prepend the single-process baseline. Names may have options."""
    candidates = [Candidate(BASELINE_NAME, "averaging", 1)]
    candidates += [_make_candidate(entry, label, workers) for label, entry in list_strategies(strategies)]
    slugs = [candidate.slug.casefold() for candidate in candidates]  # Some file systems ignore case.
    for index, candidate in enumerate(candidates):
        if slugs[index] in slugs[:index]:
            raise repeated_strategy(candidate.name, strategies)
    return tuple(candidates)


def _make_candidate(entry: StrategyLike, label: str | None, workers: int) -> Candidate:
    parsed = parse_strategy(entry, reserved=TRAINING_FLAGS)
    words = parsed.words  # A stored comparison is recognized by the words of a text as they were written.
    if not isinstance(entry, str):
        options = to_run_options(parsed).items()
        words = (*(word for item in options for word in to_option_arguments(*item)), *parsed.others)
    stored = parsed.name if parsed.user_strategy is None else PYTHON_OBJECT_PREFIX + parsed.name
    return Candidate(label or parsed.label, stored, workers, words, parsed.user_strategy)


VALIDATION_SEED = 0  # All tuning runs use the same validation split and the same initial weights.

_OPTIMIZER_FLAGS = frozenset(("--optimizer", "--momentum", "--early-momentum", "--early-epochs", "--schedule"))
"""Optimizer options other than the learning rate. Each takes one value."""

PER_RUN_OPTIONS = frozenset(
    (
        "validation_fraction",
        "strategy",
        "workers",
        "backend",
        "epochs",
        "learning_rate",
        "seed",
        "defaults",
        *STORED_FACTS,
    )
)


def make_tuning_run(terms: ComparisonSettings, candidate: Candidate, rate: float) -> ComparisonRun:
    """Return the specification of a tuning run that tests the learning rate `rate` on the validation set."""
    options = {"validation_fraction": float(f"{terms.validation:g}"), "seed": VALIDATION_SEED}
    return _make_run(terms, candidate, f"rate-{rate:g}", 1.0, rate, options)


def make_final_run(
    terms: ComparisonSettings, candidate: Candidate, rate: float, seed: int, length: float
) -> ComparisonRun:
    """Describe the run that trains a strategy on all training data at its tuned learning rate `rate`.

    This final run reports on the test set.

    `length` multiplies the comparison's number of epochs and steps.
    """
    return _make_run(terms, candidate, f"seed-{seed}", length, rate, {"seed": seed})


def _make_run(
    terms: ComparisonSettings, candidate: Candidate, suffix: str, length: float, rate: float, extra: Mapping[str, float]
) -> ComparisonRun:
    training, finetuning = (length * factor for factor in terms.lengths.get(candidate.name, (1, 1)))
    limits = {
        "epochs": (terms.epochs, training),
        "max_steps": (terms.max_steps, training),
        "finetune_epochs": (finetuning != 1 and terms.finetuning, finetuning),
    }
    scaled = {name: max(1, round(limit * factor)) for name, (limit, factor) in limits.items() if limit}
    settings: dict[str, float] = {
        **scaled,
        **({"learning_rate": float(f"{rate:g}")} if candidate.tuned else {}),
        **extra,
    }
    named = ("--strategy", candidate.strategy) if candidate.user_strategy is None else ()
    strategy_arguments = (*named, "--workers", str(candidate.workers), *candidate.options)
    common = (*_get_launch_arguments(terms, candidate), *_get_shared_arguments(terms, candidate), *strategy_arguments)
    texts = {name: value if isinstance(value, int) else f"{value:g}" for name, value in settings.items()}
    return ComparisonRun(
        f"{candidate.slug}-{suffix}",
        (*common, *(word for item in texts.items() for word in to_option_arguments(*item)), "--test-each-epoch"),
        next(iter(scaled.values())) * (1 if terms.backend == "simulated" else 1 / candidate.workers),
        exclusive=terms.backend == "mpi",
        may_diverge=True,
        candidate=candidate,
        common=common,
        settings=settings,
    )


def _get_shared_arguments(terms: ComparisonSettings, candidate: Candidate) -> tuple[str, ...]:
    """Return the command-line arguments that all runs share, adapted to the strategy `candidate`.

    The optimizer options are removed if the strategy would reject them.
    """
    if candidate.tuned:
        return terms.options
    positions = [n for n, word in enumerate(terms.options) if word in _OPTIMIZER_FLAGS]
    return tuple(word for n, word in enumerate(terms.options) if n not in positions and n - 1 not in positions)


def _get_launch_arguments(terms: ComparisonSettings, candidate: Candidate) -> tuple[str, ...]:
    if terms.backend == "simulated":
        return ("simulate", *terms.place, "--trace", "0")
    return ("train", "--backend", "mpi" if candidate.workers > 1 else "single")


PER_RUN_OPTIONS |= {"out", "test_each_epoch", "max_steps"}
"""Options that a comparison sets by itself in each run."""

_SHARED_OPTIONS = frozenset(
    ("finetune_epochs", "stop", "finetune_stop", "dtype", "threads", "preset", "config", "resume")
)
_SHARED_OPTIONS |= {"cluster", "tasks_per_node", "target_error", "timing_only", "trace", "likelihood_each"}
_SHARED_OPTIONS |= {"target_loss", "eval_every", "nodes", "sites", "bandwidth", "latency", "threads_per_worker"}
_SHARED_GROUPS = ("data", "model", "run")


def to_shared_arguments(config: Config) -> tuple[str, ...]:
    """Return the command-line arguments that all runs of a comparison share.

    They cover only the options in which `config` differs from the defaults of `anabranch train`.
    """
    defaults = get_model_defaults(config)
    defaults = defaults.with_options(model="mlp") if config.data.target else defaults
    # These have other defaults for a table, so a value that the user chose must be passed on even if it equals ours.
    by_data = ("units", "gibbs_steps")
    chosen = [name for name in by_data if not isinstance(config[name], DefaultStr | DefaultInt)]
    changed = {
        name: config[name]
        for name in GROUP_OF
        if name not in PER_RUN_OPTIONS and (name in chosen or config[name] != defaults[name])
    }
    return tuple(word for item in expand_custom_options(changed).items() for word in to_option_arguments(*item))


def check_candidate_options(options: Sequence[str], name: str) -> None:
    """Raise `UsageError` if the strategy `name` overrides an option that must be the same for all strategies."""
    shared = PER_RUN_OPTIONS | _SHARED_OPTIONS | {name for name, group in GROUP_OF.items() if group in _SHARED_GROUPS}
    if ":" in name:  # A user's strategy may have fields of these names.
        shared -= {"bandwidth", "latency", "sites"}
    for word in options:
        flag = word.partition("=")[0]
        if word.startswith("--") and flag[2:].removeprefix("no-").replace("-", "_") in shared:
            raise UsageError(
                f"{flag} must be the same for all strategies. Remove it from '{name}', and pass it to anabranch "
                "compare."
            )
