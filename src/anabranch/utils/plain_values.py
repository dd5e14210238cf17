"""Conversion of the values that mark an option as unset, and support of `torch.load` and `yaml.safe_dump` for them."""

import importlib
from typing import Any

import torch

from anabranch.migrations.pickles import list_torch_globals
from anabranch.utils.fields import DefaultFloat, DefaultInt, DefaultStr

_MARKERS = (DefaultFloat, DefaultInt, DefaultStr)


def to_plain(value: Any) -> Any:
    """Return `value` as a built-in number or string, if its class is a subclass of one that Anabranch defines."""
    if type(value).__module__.startswith("anabranch."):
        for kind in (int, float, str):
            if isinstance(value, kind):
                return kind(value)
    return value


def register_default_values() -> None:
    """Let `torch.load` read the markers, and `yaml.safe_dump` write them plainly if PyYAML is installed."""
    torch.serialization.add_safe_globals([*_MARKERS, *list_torch_globals()])
    try:
        yaml = importlib.import_module("yaml")
    except ImportError:
        return
    for writer in (yaml.representer.SafeRepresenter, yaml.SafeDumper):
        # A class that inherits its table must continue to, or it would miss what other libraries add later.
        if "yaml_representers" in vars(writer):
            for kind in _MARKERS:
                writer.add_representer(kind, lambda dumper, value: dumper.represent_data(to_plain(value)))
