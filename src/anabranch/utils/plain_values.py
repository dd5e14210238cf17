"""Conversion of the values that mark an option as unset, and support of `torch.load` and `yaml.safe_dump` for them."""

import importlib
from collections.abc import Callable
from typing import Any

import torch

from anabranch.utils.fields import DefaultFalse, DefaultFloat, DefaultInt, DefaultStr, DefaultTrue

_MARKERS = (DefaultFloat, DefaultInt, DefaultStr)


def to_plain(value: Any) -> Any:
    """Return `value` as a built-in number or string, if its class is a subclass of one that Anabranch defines."""
    if type(value).__module__.startswith("anabranch."):
        for kind in (int, float, str):
            if isinstance(value, kind):
                return kind(value)
    return value


def register_default_values() -> None:
    """Let `torch.load` read the markers in files of earlier releases, and `yaml.safe_dump` write them plainly."""
    torch.serialization.add_safe_globals([*_MARKERS, DefaultFalse, DefaultTrue])
    for kind in _MARKERS:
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
