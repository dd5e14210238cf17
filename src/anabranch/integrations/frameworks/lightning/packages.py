"""The classes of Lightning, which is published twice: as `lightning.pytorch` and as `pytorch_lightning`.

Each package has classes of its own, and a program may use either.
"""

import importlib
from operator import attrgetter
from types import ModuleType

from anabranch.utils.packages import make_missing_error


def _import_packages() -> list[ModuleType]:
    packages = []
    errors = []
    for name in ("lightning.pytorch", "pytorch_lightning"):
        try:
            packages.append(importlib.import_module(name))
        except Exception as error:  # A missing or broken package must not keep a program from the other.
            if getattr(error, "name", None) not in (name, name.partition(".")[0]):
                errors.append(error)
    if not packages:
        raise errors[0] if errors else make_missing_error("lightning")
    return packages


_PACKAGES = _import_packages()


def find_classes(*paths: str) -> tuple[type, ...]:
    """Return the classes at these `paths`, such as "strategies.DDPStrategy", in all packages that are installed."""
    return tuple(attrgetter(path)(package) for package in _PACKAGES for path in paths)
