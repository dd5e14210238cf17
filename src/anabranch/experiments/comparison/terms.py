"""The configuration of a comparison: the strategies, their shared settings, and the command line of each run."""

import dataclasses
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from anabranch.data import CURRENT_RULES, Rules
from anabranch.errors import UsageError
from anabranch.experiments.cell import Cell
from anabranch.strategies.catalogue import find
from anabranch.training.config.schema import GROUP_OF, Config, DefaultsMode
from anabranch.training.config.tables import with_model_defaults
from anabranch.training.measure import Measure, select_measure
from anabranch.utils.option_names import to_stored_name, to_stored_value

Equal = Literal["examples", "time"]
ComparisonBackend = Literal["simulated", "mpi"]

BASELINE_NAME = "one process"


@dataclass(frozen=True)
class Candidate:
    """One entry in a comparison: a training strategy with its own options, or the single-process baseline.

    Attributes:
        name: Name shown in tables.
        strategy: Registered name of the strategy.
        workers: Number of workers.
        options: Command-line arguments that apply only to this candidate.
    """

    name: str
    strategy: str
    workers: int
    options: tuple[str, ...] = ()

    @property
    def slug(self) -> str:
        """The name of this compared strategy in a form that is usable in directory names."""
        return "-".join(word.lstrip("-") for word in self.name.split())

    @property
    def tuned(self) -> bool:
        """Whether the strategy has a learning rate to tune. Line-search strategies have none."""
        return find(self.strategy).ruled


@dataclass(frozen=True)
class ComparisonSettings:
    """The settings that all runs of a comparison share. They are stored in `terms.json`.

    Attributes:
        candidates: Candidates to compare. The first is the single-process baseline.
        world: Backend, "simulated" or "mpi".
        place: Arguments of `anabranch simulate` that select the cluster and the placement. Empty with MPI.
        options: Arguments of `anabranch train` that all runs share.
        epochs: Number of epochs per run.
        rate: Learning rate that is tried first.
        budget: Number of learning rates that each candidate may try.
        validation: Fraction of the training set that is held out for tuning.
        seeds: Number of final runs per candidate, at its best learning rate.
        equal: "examples" gives every candidate the same number of examples. "time" gives every candidate the time that
            one process needs for `epochs`.
        finetuning: Number of fine-tuning epochs, or None if the model is not a DBN.
        cluster: Contents of the cluster file that `place` names. Empty with MPI.
        rules: Value of `--rules`, which pins the behavior of the release that started the comparison.
        steps: Value of `--defaults`, which decides how unset hyperparameters are chosen.
    """

    candidates: tuple[Candidate, ...]
    world: ComparisonBackend
    place: tuple[str, ...]
    options: tuple[str, ...]
    epochs: int
    rate: float
    budget: int
    validation: float
    seeds: int
    equal: Equal
    finetuning: int | None = None
    cluster: Mapping[str, Any] = field(default_factory=dict)
    rules: Rules = CURRENT_RULES
    steps: DefaultsMode = "suited"

    def __post_init__(self) -> None:
        for name, value in (("--budget", self.budget), ("--seeds", self.seeds), ("--epochs", self.epochs)):
            if value < 1:
                raise UsageError(f"{name} must be at least 1, got {value}.")
        if not 0 < self.validation < 1:
            raise UsageError(
                f"--validation-fraction must be above 0 and below 1, got {self.validation}. A comparison needs a "
                "validation set to tune learning rates."
            )

    @property
    def measure(self) -> Measure:
        """The metric by which the runs are ranked."""
        return select_measure(self.finetuning)

    def as_data(self) -> dict[str, object]:
        """Convert the comparison's settings to a JSON-serializable dict.

        The keys are those stored in `terms.json` and `comparison.json`.
        """
        fields = dataclasses.asdict(self)
        return {"contenders" if name == "candidates" else name: value for name, value in fields.items()}


def parse_candidates(text: str, workers: int) -> tuple[Candidate, ...]:
    """Parse a comma-separated list of strategies with their options, and prepend the single-process baseline."""
    candidates = [Candidate(BASELINE_NAME, "averaging", 1)]
    for part in text.split(","):
        arguments = _split_arguments(part)
        if not arguments:
            raise UsageError(
                f"The strategy list '{text}' has an empty entry. Separate names with commas, as in allreduce,averaging."
            )
        find(arguments[0])
        candidates.append(
            Candidate(" ".join(arguments), to_stored_value("strategy", arguments[0]), workers, tuple(arguments[1:]))
        )
    names = [candidate.name for candidate in candidates]
    if duplicates := [name for name in dict.fromkeys(names) if names.count(name) > 1]:
        raise UsageError(f"{duplicates[0]} appears twice in --strategies. Remove one, or give it different options.")
    return tuple(candidates)


def _split_arguments(part: str) -> list[str]:
    try:
        return shlex.split(part)
    except ValueError as error:
        raise UsageError(f"Cannot parse the strategy '{part}': {error}. Check its quotes and backslashes.") from error


VALIDATION_SEED = 0  # All tuning runs use the same validation split and the same initial weights.

_OPTIMIZER_FLAGS = frozenset(("--optimizer", "--momentum", "--early-momentum", "--early-epochs", "--schedule"))
"""Optimizer options other than the learning rate. Each takes one value."""

PER_RUN_OPTIONS = frozenset(
    ("validation_fraction", "strategy", "workers", "world", "epochs", "learning_rate", "seed", "rules", "steps")
)


def make_tuning_run(terms: ComparisonSettings, candidate: Candidate, rate: float) -> Cell:
    """Return the specification of a tuning run that tests the learning rate `rate` on the validation set."""
    options = ("--validation-fraction", f"{terms.validation:g}", "--seed", str(VALIDATION_SEED))
    return _make_run(terms, candidate, f"rate-{rate:g}", 1.0, rate, options)


def make_final_run(terms: ComparisonSettings, candidate: Candidate, rate: float, seed: int, length: float) -> Cell:
    """Describe the run that trains a strategy on all training data at its tuned learning rate `rate`.

    This final run reports on the test set.

    `length` multiplies the comparison's number of epochs.
    """
    return _make_run(terms, candidate, f"seed-{seed}", length, rate, ("--seed", str(seed)))


def _make_run(
    terms: ComparisonSettings, candidate: Candidate, suffix: str, length: float, rate: float, extra: tuple[str, ...]
) -> Cell:
    epochs = _scale_epochs(terms.epochs, length)
    training_arguments = (
        "--epochs",
        str(epochs),
        *_get_finetuning_arguments(terms, length),
        *_get_rate_arguments(candidate, rate),
        *extra,
    )
    strategy_arguments = ("--strategy", candidate.strategy, "--workers", str(candidate.workers), *candidate.options)
    return Cell(
        f"{candidate.slug}-{suffix}",
        (
            *_get_launch_arguments(terms, candidate),
            *_get_shared_arguments(terms, candidate),
            *strategy_arguments,
            *training_arguments,
            "--test-each-epoch",
        ),
        epochs * (1 if terms.world == "simulated" else 1 / candidate.workers),
        exclusive=terms.world == "mpi",
        may_diverge=True,
    )


def _get_rate_arguments(candidate: Candidate, rate: float) -> tuple[str, ...]:
    return ("--learning-rate", f"{rate:g}") if candidate.tuned else ()


def _get_shared_arguments(terms: ComparisonSettings, candidate: Candidate) -> tuple[str, ...]:
    """Return the command-line arguments that all runs share, adapted to the strategy `candidate`.

    The optimizer options are removed if the strategy would reject them.
    """
    if candidate.tuned:
        return terms.options
    positions = [n for n, word in enumerate(terms.options) if word in _OPTIMIZER_FLAGS]
    return tuple(word for n, word in enumerate(terms.options) if n not in positions and n - 1 not in positions)


def _scale_epochs(epochs: int, length: float) -> int:
    return max(1, round(epochs * length))


def _get_finetuning_arguments(terms: ComparisonSettings, length: float) -> tuple[str, ...]:
    """Return command-line arguments that multiply the number of fine-tuning epochs by the factor `length`.

    Return an empty tuple if no scaling is needed.
    """
    if length == 1 or not terms.finetuning:
        return ()
    return ("--finetune-epochs", str(_scale_epochs(terms.finetuning, length)))


def _get_launch_arguments(terms: ComparisonSettings, candidate: Candidate) -> tuple[str, ...]:
    if terms.world == "simulated":
        return ("simulate", *terms.place, "--trace", "0")
    return ("train", "--world", "mpi" if candidate.workers > 1 else "single")


PER_RUN_OPTIONS |= {"out", "test_each_epoch"}
"""Options that a comparison sets by itself in each run."""

_SHARED_OPTIONS = frozenset(
    ("finetune_epochs", "stop", "finetune_stop", "dtype", "threads", "preset", "config", "resume")
)
_SHARED_OPTIONS |= {"cluster", "tasks_per_node", "target_error", "timing_only", "trace", "likelihood_each"}
_SHARED_GROUPS = ("data", "model", "run")


def to_shared_arguments(config: Config) -> tuple[str, ...]:
    """Return the command-line arguments that all runs of a comparison share.

    They cover only the options in which `config` differs from the defaults of `anabranch train`.
    """
    defaults = with_model_defaults(Config(), config.model.model, config.data.target)
    defaults = defaults.with_options(model="mlp") if config.data.target else defaults
    changed = [name for name in GROUP_OF if name not in PER_RUN_OPTIONS and config[name] != defaults[name]]
    return tuple(word for name in changed for word in _option_arguments(name, config[name]))


def check_candidate_options(options: Sequence[str], name: str) -> None:
    """Raise `UsageError` if the strategy `name` overrides an option that must be the same for all strategies."""
    shared = PER_RUN_OPTIONS | _SHARED_OPTIONS | {name for name, group in GROUP_OF.items() if group in _SHARED_GROUPS}
    for word in options:
        flag = word.partition("=")[0]
        if word.startswith("--") and to_stored_name(flag[2:].removeprefix("no-").replace("-", "_")) in shared:
            raise UsageError(
                f"{flag} must be the same for all strategies. Remove it from '{name}', and pass it to anabranch "
                "compare."
            )


def _option_arguments(name: str, value: Any) -> list[str]:
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return [f"--{flag}" if value else f"--no-{flag}"]
    return [f"--{flag}", str(value)]
