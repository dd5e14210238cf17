"""Public names of a package that are imported on first use."""

import importlib
import importlib.util
import sys
from collections.abc import Mapping
from types import MappingProxyType, ModuleType
from typing import Any


def export_lazily(package: str, exports: Mapping[str, str]) -> None:
    """Make `package` import its public names and its submodules when they are first used.

    Importing one module of such a package then does not import all the others. Its `__init__.py` repeats the names
    under `TYPE_CHECKING`, for editors and type checkers.

    Args:
        package: The `__name__` of the package.
        exports: Each module, relative to `anabranch`, and the names that it provides, separated by spaces.
    """
    origins = {name: f"anabranch.{module}" for module, names in exports.items() for name in names.split()}

    class LazyPackage(ModuleType):
        _PUBLIC = MappingProxyType(origins)

        def __getattr__(self, name: str) -> Any:
            if name in origins:
                setattr(self, name, value := getattr(importlib.import_module(origins[name]), name))
                return value
            if name.isidentifier() and name[0].islower() and importlib.util.find_spec(f"{package}.{name}"):
                return importlib.import_module(f"{package}.{name}")
            if explain := vars(self).get("__getattr__"):  # Python has discarded the error that this raised.
                return explain(name)
            raise AttributeError(f"module {package!r} has no attribute {name!r}")

        def __setattr__(self, name: str, value: Any) -> None:
            # Importing the submodule `models.mlp` would otherwise hide the function `models.mlp`.
            if not (name in origins and isinstance(value, ModuleType)):
                super().__setattr__(name, value)

        def __dir__(self) -> list[str]:
            return sorted({*vars(self), *origins})

        def __reduce__(self) -> tuple[Any, ...]:  # cloudpickle knows only the plain module type.
            return importlib.import_module, (package,)

    sys.modules[package].__class__ = LazyPackage
