"""Estimators in files: one safetensors file, whose metadata hold everything that is no tensor, as JSON. No pickle."""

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
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies import CATALOGUE, Hosting, TaskState
from anabranch.utils.files import write_bytes
from anabranch.utils.tensorfile import tensor_bytes
from anabranch.utils.torch_modes import with_default_modes

# Values of an estimator as JSON and named tensors, and back again to the bit: what files hold instead of pickles.


Json = Any

_CLASSES: dict[str, type] = {
    kind.__name__: kind
    for kind in (Rule, Hosting, TaskState, *(type(entry.make(DEFAULT_RULE)) for entry in CATALOGUE.values()))
}
ESTIMATORS: dict[str, type] = {}  # by their names, as they come to be: they are made of values, too
_OLD_BEHAVIOR = {"steps": "plain"}  # where the default of a new parameter would change how an old estimator trains
_FLOATS = ("float32", "float64")
_PLAIN = (bool, int, float, str, type(None))  # what JSON has


class Packer:
    """Puts values away.

    Attributes:
        tensors: what does not go into JSON, by names that it refers to.
    """

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}

    def pack(self, value: object, name: str) -> Json:
        """The JSON of `value`; `name` says where it stood.

        Raises:
            TypeError: there is no form for it.
        """
        match value:
            case None | bool() | int() | float() | str():
                return value
            case np.generic():
                return self._tagged("scalar", self.pack(np.asarray(value), name))
            case np.ndarray():
                return self._array(value, name)
            case Tensor():
                return self._tagged("tensor", self._put(value, name))
            case list():
                return [self.pack(item, f"{name}.{number}") for number, item in enumerate(value)]
            case tuple():
                return self._tagged("tuple", self.pack(list(value), name))
            case dict():
                return self._fields(value, "dict", name)
            case np.random.RandomState():
                return self._tagged("random state", self.pack(value.get_state(legacy=False), name))
        kind = type(value).__name__
        if is_dataclass(value) and type(value) is _CLASSES.get(kind):
            return self._fields({f.name: getattr(value, f.name) for f in fields(value)}, kind, name)
        if type(value) is ESTIMATORS.get(kind):
            return self._fields(vars(value), kind, name)
        raise TypeError(f"{name} is {value!r}, which a file has no form for")

    def _fields(self, values: Mapping[str, object], kind: str, name: str) -> Json:
        within = f"{name}." if name else ""
        return self._tagged(kind, {key: self.pack(value, within + key) for key, value in values.items()})

    def _array(self, value: Array, name: str) -> Json:
        if value.dtype.name in _FLOATS and value.ndim:
            return self._tagged("array", self._put(torch.from_numpy(np.array(value, order="C")), name))
        items = value.ravel().tolist()
        if value.dtype.kind not in "biufUO" or not all(isinstance(item, _PLAIN) for item in items):
            raise TypeError(f"{name} holds values of type {value.dtype}, which a file has no form for")
        return self._tagged("list", [str(value.dtype), list(value.shape), items])

    def _put(self, tensor: Tensor, name: str) -> str:
        self.tensors[name] = tensor
        return name

    @staticmethod
    def _tagged(kind: str, held: Json) -> Json:
        return {"is": kind, "of": held}


def unpack(packed: Json, tensors: Mapping[str, Tensor]) -> Any:
    """The value of a `Packer`'s JSON.

    Raises:
        KeyError, TypeError, ValueError: it is none.
    """
    if isinstance(packed, list):
        return [unpack(item, tensors) for item in packed]
    if not isinstance(packed, dict):
        return packed
    kind, held = packed["is"], packed["of"]
    match kind:
        case "tensor":
            return tensors[held]
        case "array":
            return tensors[held].numpy()
        case "list":
            dtype, shape, items = held
            return np.array(items, dtype=dtype).reshape(shape)
        case "scalar":
            return unpack(held, tensors)[()]
        case "tuple":
            return tuple(unpack(held, tensors))
        case "dict":
            return {key: unpack(item, tensors) for key, item in held.items()}
        case "random state":
            stream = np.random.RandomState()
            stream.set_state(unpack(held, tensors))
            return stream
    values = {key: unpack(item, tensors) for key, item in held.items()}
    if kind in _CLASSES:
        return _CLASSES[kind](**values)
    estimator = ESTIMATORS[kind]()
    vars(estimator).update(upgrade_state(type(estimator), values))
    return estimator


def upgrade_state(cls: type, state: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the attributes of an estimator that an older version saved or pickled.

    Parameters added since then get the values that keep its behavior. For a user's subclass, these are the parameters
    of the built-in estimator that it extends.
    """
    built_in = next(base for base in cls.__mro__ if base.__module__.startswith(f"{__package__}."))
    parameters = inspect.signature(built_in).parameters
    added = {name: _OLD_BEHAVIOR.get(name, parameter.default) for name, parameter in parameters.items()}
    if "loss_curve_" in state:  # release 0.1.0 had only softmax classifiers, and lacked these fitted attributes
        added |= {
            "n_layers_": len(state["coefs_"]) + 1,
            "n_outputs_": len(state["intercepts_"][-1]),
            "out_activation_": "softmax",
            "best_loss_": min(state["loss_curve_"], default=None),
            "validation_scores_": None,
            "best_validation_score_": None,
        }
    return added | dict(state)


FORMAT = 1
_KEY = "anabranch"  # of the metadata


class Kept:
    """An estimator that can be written to a file and read again."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        ESTIMATORS[cls.__name__] = cls

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(upgrade_state(type(self), state))  # type: ignore[misc]  # scikit-learn's BaseEstimator

    @with_default_modes
    def save(self, path: str | os.PathLike[str]) -> None:
        """Write parameters and everything learnt to the file `path`, whole or not at all; `load` reads it.

        Raises:
            TypeError: a parameter has no form in a file, such as a strategy of one's own.
            OSError: the file cannot be written.
        """
        packer = Packer()
        held = {"format": FORMAT, "version": __version__, "estimator": packer.pack(self, "")}
        content = tensor_bytes(packer.tensors, {_KEY: json.dumps(held)})
        try:
            write_bytes(Path(path), content)
        except StorageError as error:
            reason = getattr(error.__cause__, "strerror", None) or error
            raise OSError(f"cannot save to {path}: {reason}.") from error

    @classmethod
    @with_default_modes
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """The estimator in the file `path`: it predicts the same bits as the one that was saved.

        Raises:
            OSError: the file cannot be read.
            ValueError: it is damaged, or holds no estimator of this class, or one of a later version.
        """
        if Path(path).is_dir():
            raise IsADirectoryError(f"{path} is a folder: give a file that {cls.__name__}.save has written.")
        try:
            with safetensors.safe_open(path, framework="pt") as file:
                held = json.loads((file.metadata() or {}).get(_KEY, "{}"))
                tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - it is no dict
        except (safetensors.SafetensorError, ValueError) as error:
            raise ValueError(f"{path} is no file of {cls.__name__}.save, or is damaged: {error}.") from error
        _check(held, cls, path)
        try:
            estimator: Self = unpack(held["estimator"], tensors)
        except (AnabranchError, AttributeError, KeyError, TypeError, ValueError) as error:
            raise ValueError(f"{path} is damaged ({error!r}): restore it from a copy.") from error
        return estimator


def _check(held: Any, cls: type, path: str | os.PathLike[str]) -> None:
    """Refuse what is no estimator of `cls` that this version can read."""
    known = isinstance(held, dict) and {"format", "version", "estimator"} <= held.keys()
    if not known or not isinstance(held["estimator"], dict):
        raise ValueError(f"{path} holds no estimator: give a file that {cls.__name__}.save has written.")
    if held["format"] != FORMAT:
        raise ValueError(f"{path} was saved by Anabranch {held['version']}, in a format that this one cannot read.")
    name = held["estimator"].get("is")
    if name != cls.__name__:
        raise ValueError(f"{path} was saved by {name}: read it with {name}.load.")
