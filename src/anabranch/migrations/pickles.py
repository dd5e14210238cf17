"""The classes that pickled estimators and users' saved modules name by a path that no longer exists.

`pickle.load` and `torch.load` read those files without us, so an import hook finds the classes.
"""

import importlib
import sys
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_HOOKS = {"NoSyncHook": "loop.wrappers:NoSyncHook", "LoadHook": "loop.wrappers:LoadHook"}
MOVED_CLASSES = {
    "api.spread.wrappers": _HOOKS,
    "fields": {"Usual": "utils.fields:DefaultFloat"},
    "fitting.spreading": {"_Unsynchronised": "loop.wrappers:NoSyncHook"},
    "integrations.attachment": {"Settings": "integrations.frameworks.attachment:Settings"},
    "integrations.spread.wrappers": _HOOKS,
    "models.convolutional.layers": {
        name: f"models.convolutional.description:{name}"
        for name in ("Convolution", "Dropout", "FullyConnected", "Pool")
    },
    "models.potts": {"PottsGroups": "models.rbm:PottsGroups"},
    "split.rbm": {"SplitRBM": "models.parallel.rbm:SplitRBM"},
    "strategies.monitor": {"TaskState": "strategies:TaskState"},
    "strategies.own_pace.hosting": {"Hosting": "strategies:Hosting"},
    "utils.fields": {name: f"migrations.pickles:{name}" for name in ("DefaultFalse", "DefaultTrue")},
}
"""By former module and name, where each class is today. All paths are relative to `anabranch`."""


class DefaultFalse(int):
    """An unset switch that counts as off, as releases up to 0.6 pickled it. It loads as a plain 0."""

    def __new__(cls, *_: object) -> Any:
        return 0


class DefaultTrue(int):
    """An unset switch that counts as on, as releases up to 0.6 pickled it. It loads as a plain 1."""

    def __new__(cls, *_: object) -> Any:
        return 1


def find_moved_class(module: str, name: str) -> Any:
    """Return the class that was `name` in `module`, or raise an `AttributeError`."""
    path = MOVED_CLASSES.get(module.removeprefix("anabranch."), {}).get(name)
    if path is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    successor, _, name = path.partition(":")
    return getattr(importlib.import_module(f"anabranch.{successor}"), name)


def list_torch_globals() -> list[Any]:
    """Return what `torch.load` must allow to read the options of a strategy that a user has saved up to 0.6."""
    return [(kind, f"anabranch.utils.fields.{kind.__name__}") for kind in (DefaultFalse, DefaultTrue)]


class _FormerModules:  # not derived from `importlib.abc`, whose import would slow down every command
    """An importer of modules that hold nothing but their moved classes. It is asked only after all others."""

    def find_spec(
        self, fullname: str, _path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if any(f"anabranch.{module}.".startswith(f"{fullname}.") for module in MOVED_CLASSES):
            return ModuleSpec(fullname, self, is_package=True)  # type: ignore[arg-type]
        return None

    def create_module(self, _spec: ModuleSpec) -> None:
        """Return None, so that Python creates the module object in the default way."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(find_moved_class, module.__name__)


def install_former_modules() -> None:
    """Let pickles import the modules that no longer exist."""
    sys.meta_path.append(_FormerModules())
