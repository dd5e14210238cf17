"""The runs of a comparison, as words of the command line."""

from collections.abc import Sequence
from typing import Any

from anabranch.errors import UsageError
from anabranch.experiments.cell import Cell
from anabranch.experiments.comparison.terms import Contender, Terms
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.training.config.tables import with_usual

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
    return tuple(word for name in changed for word in _words(name, config[name]))


def check_own(options: Sequence[str], name: str) -> None:
    """Refuse, among the options of the strategy called `name`, those that must be the same for all.

    Raises:
        UsageError: naming the first.
    """
    same = OWN | _OF_ALL | {name for name, group in GROUP_OF.items() if group in _GROUPS_OF_ALL}
    for word in options:
        flag = word.partition("=")[0]
        if word.startswith("--") and flag[2:].removeprefix("no-").replace("-", "_") in same:
            raise UsageError(f"{flag} is the same for all: give it to anabranch compare, and not to {name} alone.")


def _words(name: str, value: Any) -> list[str]:
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return [f"--{flag}" if value else f"--no-{flag}"]
    return [f"--{flag}", str(value)]
