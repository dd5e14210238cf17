"""A configuration as words of the command line."""

from collections.abc import Sequence
from typing import Any

from anabranch.errors import UsageError
from anabranch.options.config import GROUP_OF, Config
from anabranch.options.tables import with_usual

OWN = frozenset(
    ("validation_fraction", "strategy", "workers", "world", "epochs", "learning_rate", "seed", "rules", "steps")
)
OWN |= {"out", "test_each_epoch"}
"""Options that a comparison sets by itself in each run."""

_OF_ALL = frozenset(("finetune_epochs", "stop", "finetune_stop", "dtype", "threads", "preset", "config", "resume"))
_OF_ALL |= {"cluster", "tasks_per_node", "target_error", "timing_only", "trace"}
_GROUPS_OF_ALL = ("data", "model", "run")


def shared_words(config: Config) -> tuple[str, ...]:
    """What `config` asks for beyond the defaults of `anabranch train`, without the options in OWN."""
    usual = with_usual(Config(), config.model.model)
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
