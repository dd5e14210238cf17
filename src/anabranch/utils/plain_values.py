"""Support of `torch.load` and `yaml.safe_dump` for the values that mark an option as unset.

A switch has three states, and `bool` has two, so these markers cannot all be plain values.
"""

import importlib
from collections.abc import Callable
from typing import Any

import torch

from anabranch.utils.fields import DefaultFalse, DefaultFloat, DefaultInt, DefaultStr, DefaultTrue

_PLAIN_TYPES: dict[type, type] = {
    DefaultFloat: float,
    DefaultInt: int,
    DefaultStr: str,
    DefaultFalse: bool,
    DefaultTrue: bool,
}


def to_plain(value: Any) -> Any:
    """Return `value` as a plain one, if it is a marker."""
    return _PLAIN_TYPES[type(value)](value) if type(value) in _PLAIN_TYPES else value


def register_default_values() -> None:
    """Let `torch.load` read the markers, and `yaml.safe_dump` write them as plain values."""
    torch.serialization.add_safe_globals(list(_PLAIN_TYPES))
    for kind in _PLAIN_TYPES:
        represent_in_yaml(kind, to_plain, "SafeRepresenter", "SafeDumper")


def represent_in_yaml(kind: type, convert: Callable[[Any], object], *writers: str) -> None:
    """Make these `writers` of PyYAML, if it is installed, `convert` objects of `kind`. It looks up exact types."""
    try:
        yaml = importlib.import_module("yaml")
    except ImportError:
        return
    for name in writers:
        writer = getattr(yaml.representer, name, None) or getattr(yaml, name)
        # A class that inherits its table must continue to, or it would miss what other libraries add later.
        if "yaml_representers" in vars(writer):
            writer.add_representer(kind, lambda dumper, value: dumper.represent_data(convert(value)))
