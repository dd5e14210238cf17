"""Saving and loading of estimators without pickle.

An estimator is stored bit for bit in one safetensors file. Values other than tensors are JSON in the file's metadata.
"""

import inspect
import json
import os
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
import safetensors
import torch
from torch import Tensor

from anabranch import __version__
from anabranch.errors import AnabranchError, StorageError
from anabranch.kernels import Array
from anabranch.migrations.estimators import upgrade_estimator
from anabranch.migrations.options import upgrade_strategy_fields
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies import CATALOGUE, Hosting, TaskState
from anabranch.utils.files import check_local_path, write_bytes
from anabranch.utils.tensorfile import serialize_tensors
from anabranch.utils.torch_modes import with_default_modes

Json = Any

_CLASSES: dict[str, type] = {
    kind.__name__: kind
    for kind in (Rule, Hosting, TaskState, *(type(entry.make(DEFAULT_RULE)) for entry in CATALOGUE.values()))
}
ESTIMATORS: dict[str, type] = {}  # Estimator classes by name. Each is registered when it is defined.
_FLOATS = ("float32", "float64")
_JSON_SCALARS = (bool, int, float, str, type(None))


class Packer:
    """A serializer that converts values to JSON data and named tensors.

    Attributes:
        tensors: Tensors collected so far, by the names that the JSON data refers to.
    """

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}

    def pack(self, value: object, name: str) -> Json:
        """Convert `value` to JSON data. `name` is its attribute path, used in tensor names and error messages."""
        match value:
            case None | bool() | int() | float() | str():
                return value
            case np.generic():
                return self._tag("scalar", self.pack(np.asarray(value), name))
            case np.ndarray():
                return self._pack_array(value, name)
            case Tensor():
                return self._tag("tensor", self._add_tensor(value, name))
            case list():
                return [self.pack(item, f"{name}.{number}") for number, item in enumerate(value)]
            case tuple():
                return self._tag("tuple", self.pack(list(value), name))
            case dict() if not all(type(key) is str for key in value):  # such as the labels of `class_weight`
                return self._tag("pairs", self.pack([list(pair) for pair in value.items()], name))
            case dict():
                return self._pack_fields(value, "dict", name)
            case np.random.RandomState():
                return self._tag("random state", self.pack(value.get_state(legacy=False), name))
        kind = type(value).__name__
        if is_dataclass(value) and type(value) is _CLASSES.get(kind):
            return self._pack_fields({f.name: getattr(value, f.name) for f in fields(value)}, kind, name)
        if type(value) is ESTIMATORS.get(kind):
            return self._pack_fields(vars(value), kind, name)
        raise TypeError(
            f"Cannot save {name}={value!r}: its type is not supported. Set it to a plain value, such as a "
            "string or None, before saving."
        )

    def _pack_fields(self, values: Mapping[str, object], kind: str, name: str) -> Json:
        prefix = f"{name}." if name else ""
        return self._tag(kind, {key: self.pack(value, prefix + key) for key, value in values.items()})

    def _pack_array(self, value: Array, name: str) -> Json:
        if value.dtype.name in _FLOATS and value.ndim:
            return self._tag("array", self._add_tensor(torch.from_numpy(np.array(value, order="C")), name))
        items = value.ravel().tolist()
        if value.dtype.kind not in "biufUO" or not all(isinstance(item, _JSON_SCALARS) for item in items):
            raise TypeError(
                f"Cannot save {name}: arrays of dtype {value.dtype} are not supported. Convert the values to numbers "
                "or strings, and fit again."
            )
        return self._tag("list", [str(value.dtype), list(value.shape), items])

    def _add_tensor(self, tensor: Tensor, name: str) -> str:
        self.tensors[name] = tensor
        return name

    @staticmethod
    def _tag(kind: str, payload: Json) -> Json:
        return {"is": kind, "of": payload}


def unpack(packed: Json, tensors: Mapping[str, Tensor]) -> Any:
    """Rebuild a value from the JSON data and tensors that a `Packer` produced.

    Malformed data raises `KeyError`, `TypeError` or `ValueError`.
    """
    if isinstance(packed, list):
        return [unpack(item, tensors) for item in packed]
    if not isinstance(packed, dict):
        return packed
    kind, payload = packed["is"], packed["of"]
    match kind:
        case "tensor":
            return tensors[payload]
        case "array":
            return tensors[payload].numpy()
        case "list":
            dtype, shape, items = payload
            return np.array(items, dtype=dtype).reshape(shape)
        case "scalar":
            return unpack(payload, tensors)[()]
        case "tuple":
            return tuple(unpack(payload, tensors))
        case "dict":
            return {key: unpack(item, tensors) for key, item in payload.items()}
        case "pairs":
            return dict(unpack(payload, tensors))
        case "random state":
            rng = np.random.RandomState()
            rng.set_state(unpack(payload, tensors))
            return rng
    values = {key: unpack(item, tensors) for key, item in payload.items()}
    if kind in _CLASSES:
        return _CLASSES[kind](**upgrade_strategy_fields(values))
    estimator = ESTIMATORS[kind]()
    vars(estimator).update(_upgrade(type(estimator), values))
    return estimator


def _upgrade(cls: type, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored `state` of an estimator in today's form. A user's subclass counts as the class it extends."""
    built_in = next(base for base in cls.__mro__ if base.__module__.startswith(f"{__package__}."))
    parameters = inspect.signature(built_in).parameters
    return upgrade_estimator(state, {name: parameter.default for name, parameter in parameters.items()})


FORMAT = 2
_KEY = "anabranch"  # Key of the JSON data in the safetensors metadata.


class SaveLoadMixin:
    """A mixin that adds `save` and `load` to an estimator."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        ESTIMATORS[cls.__name__] = cls

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(_upgrade(type(self), state))  # type: ignore[misc]  # scikit-learn's BaseEstimator

    @with_default_modes
    def save(self, path: str | os.PathLike[str]) -> None:
        """Save the parameters and fitted attributes to the safetensors file `path`, which `load` can read.

        The file is written atomically.

        Raises:
            TypeError: A parameter cannot be serialized, such as a custom strategy.
            OSError: The file cannot be written.
        """
        check_local_path(path)
        packer = Packer()
        metadata = {"format": FORMAT, "version": __version__, "estimator": packer.pack(self, "")}
        content = serialize_tensors(packer.tensors, {_KEY: json.dumps(metadata)})
        try:
            write_bytes(Path(path), content)
        except StorageError as error:
            reason = getattr(error.__cause__, "strerror", None) or error
            raise OSError(f"Cannot save the estimator to {path}: {str(reason).rstrip('.')}.") from error

    @classmethod
    @with_default_modes
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Load an estimator that `save` wrote to `path`. Its predictions are bitwise identical to the original's.

        Raises:
            OSError: The file cannot be read.
            ValueError: The file is damaged, holds no estimator of this class, or has a newer format.
        """
        if Path(path).is_dir():
            raise IsADirectoryError(f"{path} is a directory. Pass a file written by {cls.__name__}.save.")
        try:
            with safetensors.safe_open(path, framework="pt") as file:
                metadata = json.loads((file.metadata() or {}).get(_KEY, "{}"))
                tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - not a dict
        except (safetensors.SafetensorError, ValueError) as error:
            raise ValueError(f"{path} is damaged or was not written by {cls.__name__}.save: {error}.") from error
        _check_metadata(metadata, cls, path)
        try:
            estimator: Self = unpack(metadata["estimator"], tensors)
        except (AnabranchError, AttributeError, KeyError, TypeError, ValueError) as error:
            raise ValueError(f"{path} is damaged ({error!r}). Restore it from a backup.") from error
        return estimator


def _check_metadata(metadata: Any, cls: type, path: str | os.PathLike[str]) -> None:
    """Raise `ValueError` if a saved estimator file has an unsupported format or was not saved by the class `cls`."""
    has_keys = isinstance(metadata, dict) and {"format", "version", "estimator"} <= metadata.keys()
    if not has_keys or not isinstance(metadata["estimator"], dict):
        raise ValueError(f"{path} does not contain an estimator. Pass a file written by {cls.__name__}.save.")
    if metadata["format"] not in range(1, FORMAT + 1):
        raise ValueError(
            f"{path} was saved by Anabranch {metadata['version']} in a format that this version cannot read. Upgrade "
            "Anabranch."
        )
    name = metadata["estimator"].get("is")
    if name != cls.__name__:
        raise ValueError(f"{path} was saved by {name}. Load it with {name}.load.")
