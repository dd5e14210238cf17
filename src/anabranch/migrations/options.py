"""The options that releases up to 0.8 stored under other names."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

NAMES = {
    "world": "backend",
    "take_part": "client_fraction",
    "deal": "partition",
    "split": "model_parallel",
    "cut": "parallelism",
    "products": "matmul",
    "steps": "defaults",
    "min_replicas": "min_sites",
}
_VALUES = {
    "parallelism": {"units": "tensor", "layers": "pipeline", "examples": "hybrid"},
    "push": {"vectors": "sufficient-factors"},
}


def upgrade_value(name: str, value: Any) -> Any:
    """Return today's word for the `value` of the option that is called `name` today."""
    return _VALUES.get(name, {}).get(value, value) if isinstance(value, str) else value


def upgrade_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `options` of a run with today's names and values."""
    renamed = {NAMES.get(name, name): value for name, value in options.items()}
    return {name: upgrade_value(name, value) for name, value in renamed.items()}


def upgrade_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the stored command-line `arguments` of a run with today's flags and values."""
    upgraded = []
    pending = ""  # the option whose value is the next argument
    for argument in arguments:
        if not argument.startswith("--"):
            upgraded.append(upgrade_value(pending, argument))
            pending = ""
            continue
        flag, equals, value = argument.partition("=")
        name = flag[2:].replace("-", "_")
        if name in NAMES:
            name = NAMES[name]
            flag = f"--{name.replace('_', '-')}"
        upgraded.append(f"{flag}{equals}{upgrade_value(name, value)}")
        pending = "" if equals else name
    return upgraded


def upgrade_script(arguments: Sequence[str]) -> list[str]:
    """Return the `arguments` of `train` without `--min-replicas`, which `plan` wrote into users' scripts up to 0.8."""
    return [re.sub(r"^--min-replicas(?==|$)", "--min-sites", argument) for argument in arguments]


def upgrade_strategy_text(text: str) -> str:
    """Return a strategy with its options, such as "averaging --take-part 0.5", in today's words."""
    if ":" in text.partition(" ")[0]:  # The fields of a user's class are its own.
        return text
    return re.sub(r"(--push[ =])vectors", r"\1sufficient-factors", re.sub("--take[-_]part", "--client-fraction", text))


def upgrade_strategy_fields(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored fields of a built-in strategy with today's names and values."""
    renamed = {NAMES[name] if name == "take_part" else name: value for name, value in values.items()}
    return {name: upgrade_value(name, value) for name, value in renamed.items()}


def upgrade_loop_options(saved: Mapping[str, Any], fields: Collection[str], *, is_site: bool) -> dict[str, Any]:
    """Return the strategy's options that a loop or a trainer has `saved`, for a strategy with these `fields`."""
    # Up to 0.8, a field of a user's strategy that had the former name of an option was stored under the later one.
    own = {new: old for old, new in NAMES.items() if old in fields and new not in fields}
    options = {own.get(name, name): value for name, value in saved.items()}
    if ":" not in str(saved.get("strategy")) and "push" in options:
        options["push"] = upgrade_value("push", options["push"])
    if is_site and str(options.get("compress")).startswith("powersgd"):  # Only a fixed number of sites had it.
        del options["compress"]
    return options
