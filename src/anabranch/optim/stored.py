"""The settings and state of a user's torch optimizers as named tensors, so that checkpoints need no pickles.

Everything that is not a tensor is stored as the bytes of a JSON text.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.errors import CheckpointError
from anabranch.utils.notices import notice

SETTINGS_KEY = "settings"
PER_WEIGHT = "per weight."
_STRUCTURE_KEY = "structure"
_FORMAT = 1
_MIN_PADDED_LENGTH = 4096


@dataclass(frozen=True)
class UserSettings:
    """A description of the user's optimizers and schedulers, for detecting a change when a run is resumed.

    Attributes:
        optimizers: Class names of the optimizers, or "" for a named optimizer.
        groups: Initial hyperparameters and parameter indices of each parameter group.
        schedulers: Class names of the schedulers, or "" if there are none.
    """

    optimizers: str = ""
    groups: Sequence[Mapping[str, Any]] = ()
    schedulers: str = ""

    def __str__(self) -> str:
        return f"{self.optimizers or 'a named optimizer'} and {self.schedulers or 'no scheduler'}"

    def with_schedulers(self, schedulers: Sequence[object]) -> "UserSettings":
        """Return a copy that records the classes of `schedulers`."""
        return replace(self, schedulers=join_class_names(schedulers))

    def to_state(self) -> dict[str, Tensor]:
        """Return the entry for a checkpoint. A named optimizer without a scheduler has none."""
        return {SETTINGS_KEY: _to_tensor(asdict(self))} if self.optimizers or self.schedulers else {}

    def check_state(self, state: Mapping[str, Tensor]) -> None:
        """Raise `CheckpointError` if the optimizer `state` was saved with other settings."""
        saved = UserSettings(**_from_tensor(state[SETTINGS_KEY])) if SETTINGS_KEY in state else UserSettings()
        remedy = "Resume with the original optimizer and scheduler, or start a new run."
        if str(saved) != str(self):
            raise CheckpointError(f"The checkpoint was saved with {saved}, but this run has {self}. {remedy}")
        if [group["params"] for group in saved.groups] != [group["params"] for group in self.groups]:
            raise CheckpointError(f"The checkpoint was saved with other parameter groups. {remedy}")
        for old, new in zip(saved.groups, json.loads(json.dumps(self.groups)), strict=True):
            for name in old:  # Another release of torch may have more or fewer hyperparameters.
                if old[name] != new.get(name, old[name]):
                    raise CheckpointError(
                        f"The checkpoint was saved with {name}={old[name]}, but this run has {new[name]}. {remedy}"
                    )


def join_class_names(objects: Sequence[object]) -> str:
    """Return the class names of `objects` in the form "Muon + AdamW"."""
    return " + ".join(type(each).__name__ for each in objects)


def is_plain_value(value: object) -> bool:
    """Return whether `value` is a number, a string, None, or a list or tuple of these."""
    if isinstance(value, list | tuple):
        return all(map(is_plain_value, value))
    return isinstance(value, int | float | str | None)


def encode_state(state: object) -> dict[str, Tensor]:
    """Convert nested dicts, lists and tuples of tensors and plain values to named tensors, without copying tensors."""
    tensors: dict[str, Tensor] = {}

    def encode(value: object) -> object:
        match value:
            case Tensor(layout=torch.strided):
                tensors[name := str(len(tensors))] = value
                return {"tensor": name}
            case Tensor(layout=torch.sparse_coo):
                return {"sparse": [encode(value.to_dense()), value.sparse_dim()]}
            case np.generic():
                return encode(value.item())
            case Mapping():
                return {"dict": [[encode(key), encode(item)] for key, item in value.items()]}
            case tuple():
                return {"tuple": [encode(item) for item in value]}
            case list():
                return [encode(item) for item in value]
            case int() | float() | str() | None:
                return value
        notice(
            f"The optimizer's state contains a {type(value).__name__}, which cannot be saved without a pickle. This "
            "run cannot be resumed."
        )
        return {"unsupported": type(value).__name__}

    structure = _to_tensor(encode(state))
    return tensors | {_STRUCTURE_KEY: structure}


def pad_state(state: Mapping[str, Tensor], *, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the encoded `state` with the names and shapes of the larger state `like`, but its own values."""
    unused = {name: torch.zeros_like(x) for name, x in like.items() if name not in state}
    length = max(_MIN_PADDED_LENGTH, 1 << len(like[_STRUCTURE_KEY]).bit_length())  # leaves room for growing counters
    return {**state, **unused, _STRUCTURE_KEY: pad_json(state[_STRUCTURE_KEY], length)}


def pad_json(text: Tensor, length: int) -> Tensor:
    """Append spaces to the bytes `text` [n] of a JSON value until there are at least `length`."""
    return torch.cat([text, text.new_full((max(0, length - len(text)),), ord(" "))])


def decode_state(tensors: Mapping[str, Tensor]) -> Any:
    """Return a copy of the state that `encode_state` converted to `tensors`.

    Raises:
        CheckpointError: The state contained an object that could not be saved.
    """

    def decode(value: Any) -> Any:
        match value:
            case {"tensor": name}:
                return tensors[name].clone()
            case {"sparse": [dense, dimensions]}:
                return decode(dense).to_sparse(dimensions)
            case {"dict": items}:
                return {decode(key): decode(item) for key, item in items}
            case {"tuple": items}:
                return tuple(map(decode, items))
            case {"unsupported": kind}:
                raise CheckpointError(
                    f"The optimizer's state contained a {kind}, which the checkpoint could not store. Start a new run."
                )
            case list():
                return [decode(item) for item in value]
        return value

    return decode(_from_tensor(tensors[_STRUCTURE_KEY]))


def locate_state_tensors(state: Mapping[str, Tensor]) -> dict[tuple[int, str], str]:
    """Find the per-parameter tensors in the saved `state` of a user's optimizers, without reading them.

    Return their names in `state`, by the parameter's index in the flat weights and the optimizer's name for the tensor.
    """

    def walk(value: Any, path: str) -> Iterator[tuple[str, str]]:
        match value:
            case {"tensor": name}:
                yield path, name
            case {"dict": items}:
                for key, item in items:
                    yield from walk(item, f"{path}.{key}" if path else str(key))
            case {"sparse": items} | {"tuple": items} | [*items]:
                for number, item in enumerate(items):
                    yield from walk(item, f"{path}.{number}")

    places: dict[tuple[int, str], str] = {}
    groups = iter(_from_tensor(state[SETTINGS_KEY])["groups"])
    for optimizer in _from_tensor(state[_STRUCTURE_KEY]):
        saved, indices = dict(optimizer["dict"]), dict[int, int]()
        for group in saved["param_groups"]:
            indices |= dict(zip(dict(group["dict"])["params"], next(groups)["params"], strict=True))
        for number, entries in saved["state"]["dict"]:
            if (index := indices.get(number)) is not None:
                places |= {(index, path): name for path, name in walk(entries, "")}
    return places


def _to_tensor(content: object) -> Tensor:
    text = json.dumps({"format": _FORMAT, "content": content})
    return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8).clone()


def _from_tensor(tensor: Tensor) -> Any:
    stored = json.loads(tensor.cpu().numpy().tobytes())
    if stored["format"] != _FORMAT:
        raise CheckpointError(
            f"The optimizer's state has format {stored['format']}, but this version reads only format {_FORMAT}. "
            "Resume with the version of Anabranch that wrote it."
        )
    return stored["content"]
