"""The terms of a comparison: who takes part, and what is the same for all."""

import dataclasses
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from anabranch.data import TODAY, Rules
from anabranch.errors import UsageError
from anabranch.experiments.cell import Cell
from anabranch.strategies.catalogue import find
from anabranch.training.config.schema import GROUP_OF, Config, Steps
from anabranch.training.config.tables import with_usual
from anabranch.training.measure import Measure, measure_of
from anabranch.utils.option_names import to_stored_name, to_stored_value

Equal = Literal["examples", "time"]
Where = Literal["simulated", "mpi"]

ALONE = "one process"


@dataclass(frozen=True)
class Contender:
    """A strategy with options of its own; or one process, which every other is measured against.

    Attributes:
        name: what the tables call it.
        strategy: its name in the catalogue.
        workers: how many.
        options: further words of the command line, its own alone.
    """

    name: str
    strategy: str
    workers: int
    options: tuple[str, ...] = ()

    @property
    def slug(self) -> str:
        """In names of folders."""
        return "-".join(word.lstrip("-") for word in self.name.split())

    @property
    def tuned(self) -> bool:
        """Whether it has a learning rate: a line search has none."""
        return find(self.strategy).ruled


@dataclass(frozen=True)
class Terms:
    """What is the same for all.

    Attributes:
        contenders: the first is one process.
        world: simulated, or mpi.
        place: words of `anabranch simulate` about the cluster; empty on MPI.
        options: words of `anabranch train` that all share.
        epochs: of a run.
        rate: the learning rate that is tried first.
        budget: learning rates that each may try.
        validation: part of the training examples that they are tried on.
        seeds: runs of each with its best rate.
        equal: "examples": all see as many; "time": all have as long as one process needs for `epochs`.
        finetuning: epochs of it; None where the model is no DBN.
        cluster: its file's content, which the words in `place` only name; empty on MPI.
        rules: of the release under which the comparison began, as `--rules` has them.
        steps: how what is left open beside the rate is chosen, as `--steps` has it.
    """

    contenders: tuple[Contender, ...]
    world: Where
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
    rules: Rules = TODAY
    steps: Steps = "suited"

    def __post_init__(self) -> None:
        for name, value in (("--budget", self.budget), ("--seeds", self.seeds), ("--epochs", self.epochs)):
            if value < 1:
                raise UsageError(f"{name} must be 1 or more, not {value}.")
        if not 0 < self.validation < 1:
            raise UsageError(
                f"--validation-fraction is {self.validation}: learning rates are chosen on it, so it must be above 0 "
                "and below 1."
            )

    @property
    def measure(self) -> Measure:
        """What the runs are judged by."""
        return measure_of(self.finetuning)

    def as_data(self) -> dict[str, object]:
        """For `comparison.json`."""
        return dataclasses.asdict(self)


def contenders(text: str, workers: int) -> tuple[Contender, ...]:
    """One process, and the strategies in `text`, separated by commas, each perhaps with options of its own."""
    found = [Contender(ALONE, "averaging", 1)]
    for part in text.split(","):
        words = _words(part)
        if not words:
            raise UsageError(f"'{text}' is no list of strategies: write names with commas, as in allreduce,averaging.")
        find(words[0])
        found.append(Contender(" ".join(words), to_stored_value("strategy", words[0]), workers, tuple(words[1:])))
    names = [one.name for one in found]
    if twice := [name for name in dict.fromkeys(names) if names.count(name) > 1]:
        raise UsageError(f"{twice[0]} is named twice in --strategies: leave one out, or give it other options.")
    return tuple(found)


def _words(part: str) -> list[str]:
    try:
        return shlex.split(part)
    except ValueError as error:
        raise UsageError(f"'{part}' cannot be read: {error}.") from error


VALIDATION_SEED = 0  # all rates of all contenders are tried on one split, from one start

_OF_RULES = frozenset(("--optimizer", "--momentum", "--early-momentum", "--early-epochs", "--schedule"))
"""Options of an update rule, beside its learning rate; each has a value."""

OWN = frozenset(
    ("validation_fraction", "strategy", "workers", "world", "epochs", "learning_rate", "seed", "rules", "steps")
)


def tuning_cell(terms: Terms, contender: Contender, rate: float) -> Cell:
    """A learning rate, tried on the validation part."""
    options = ("--validation-fraction", f"{terms.validation:g}", "--seed", str(VALIDATION_SEED))
    return _cell(terms, contender, f"rate-{rate:g}", 1.0, rate, options)


def final_cell(terms: Terms, contender: Contender, rate: float, seed: int, length: float) -> Cell:
    """A run with all training examples, measured on the test part; its epochs are those of the terms times `length`."""
    return _cell(terms, contender, f"seed-{seed}", length, rate, ("--seed", str(seed)))


def _cell(terms: Terms, contender: Contender, what: str, length: float, rate: float, more: tuple[str, ...]) -> Cell:
    epochs = _times(terms.epochs, length)
    size = ("--epochs", str(epochs), *_finetuning(terms, length), *_rate(contender, rate), *more)
    who = ("--strategy", contender.strategy, "--workers", str(contender.workers), *contender.options)
    return Cell(
        f"{contender.slug}-{what}",
        (*_where(terms, contender), *_shared(terms, contender), *who, *size, "--test-each-epoch"),
        epochs * (1 if terms.world == "simulated" else 1 / contender.workers),
        alone=terms.world == "mpi",
        may_diverge=True,
    )


def _rate(contender: Contender, rate: float) -> tuple[str, ...]:
    return ("--learning-rate", f"{rate:g}") if contender.tuned else ()


def _shared(terms: Terms, contender: Contender) -> tuple[str, ...]:
    """What all share, but for the update rule where `contender` has none: a run refuses what it cannot use."""
    if contender.tuned:
        return terms.options
    at = [n for n, word in enumerate(terms.options) if word in _OF_RULES]
    return tuple(word for n, word in enumerate(terms.options) if n not in at and n - 1 not in at)


def _times(epochs: int, length: float) -> int:
    return max(1, round(epochs * length))


def _finetuning(terms: Terms, length: float) -> tuple[str, ...]:
    """As long as the pretraining, where its length is not the one that all share."""
    if length == 1 or not terms.finetuning:
        return ()
    return ("--finetune-epochs", str(_times(terms.finetuning, length)))


def _where(terms: Terms, contender: Contender) -> tuple[str, ...]:
    if terms.world == "simulated":
        return ("simulate", *terms.place, "--trace", "0")
    return ("train", "--world", "mpi" if contender.workers > 1 else "single")


OWN |= {"out", "test_each_epoch"}
"""Options that a comparison sets by itself in each run."""

_OF_ALL = frozenset(("finetune_epochs", "stop", "finetune_stop", "dtype", "threads", "preset", "config", "resume"))
_OF_ALL |= {"cluster", "tasks_per_node", "target_error", "timing_only", "trace", "likelihood_each"}
_GROUPS_OF_ALL = ("data", "model", "run")


def shared_words(config: Config) -> tuple[str, ...]:
    """What `config` asks for beyond the defaults of `anabranch train`, without the options in OWN."""
    usual = with_usual(Config(), config.model.model, config.data.target)
    usual = usual.changed(model="mlp") if config.data.target else usual
    changed = [name for name in GROUP_OF if name not in OWN and config[name] != usual[name]]
    return tuple(word for name in changed for word in _option_arguments(name, config[name]))


def check_own(options: Sequence[str], name: str) -> None:
    """Refuse, among the options of the strategy called `name`, those that must be the same for all."""
    same = OWN | _OF_ALL | {name for name, group in GROUP_OF.items() if group in _GROUPS_OF_ALL}
    for word in options:
        flag = word.partition("=")[0]
        if word.startswith("--") and to_stored_name(flag[2:].removeprefix("no-").replace("-", "_")) in same:
            raise UsageError(f"{flag} is the same for all: give it to anabranch compare, and not to {name} alone.")


def _option_arguments(name: str, value: Any) -> list[str]:
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return [f"--{flag}" if value else f"--no-{flag}"]
    return [f"--{flag}", str(value)]
