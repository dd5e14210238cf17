"""The words of other tools that Anabranch accepts as the values of its options."""

from collections.abc import Iterable
from typing import Any

STRATEGY_ALIASES = {"ddp": "allreduce", "local-sgd": "averaging", "fedavg": "averaging"}
"""Common names of built-in strategies."""

_ALIASES = {"backend": {"gloo": "torch"}, "strategy": STRATEGY_ALIASES, "finetune_strategy": STRATEGY_ALIASES}


def resolve_alias(name: str, value: Any) -> Any:
    """Return our word for the `value` of the option `name`, such as "allreduce" for the strategy "ddp"."""
    return _ALIASES.get(name, {}).get(value, value) if isinstance(value, str) else value


def resolve_aliases(arguments: Iterable[str]) -> list[str]:
    """Return the command-line `arguments` with our words for their values."""
    rewritten = []
    pending = ""  # the option whose value is the next argument
    for argument in arguments:
        if not argument.startswith("--"):
            rewritten.append(resolve_alias(pending, argument))
            pending = ""
            continue
        flag, equals, value = argument.partition("=")
        name = flag[2:].replace("-", "_")
        rewritten.append(f"{flag}{equals}{resolve_alias(name, value)}")
        pending = "" if equals else name
    return rewritten
