"""Support for subclasses that override a method under its deprecated name."""

from collections.abc import Callable
from itertools import permutations
from typing import Any, TypeVar

T = TypeVar("T", bound=type)


def with_deprecated_names(**wrappers: str) -> Callable[[T], T]:
    """Return a class decorator that lets subclasses override a renamed method under its old or its new name.

    The override takes effect under both names.

    Without it, the library would call the new name and silently skip a subclass's override of the old one. Aliases that
    are assigned in the class body (`old = new`) are found automatically.

    Args:
        wrappers: The new name of each deprecated method that is a separate function. That function must call the
            implementation of its own class, not `self.new`, which may be the override that has called it.
    """

    def decorate(base: Any) -> Any:
        members = {name: value for name, value in vars(base).items() if hasattr(value, "__get__")}
        pairs = [(name, other) for name, other in permutations(members, 2) if members[name] is members[other]]
        pairs += [pair for names in wrappers.items() for pair in permutations(names, 2)]

        def link_overrides(cls: Any, /, **options: Any) -> None:
            super(base, cls).__init_subclass__(**options)
            for name, other in pairs:
                if name in vars(cls) and other not in vars(cls):
                    setattr(cls, other, vars(cls)[name])

        base.__init_subclass__ = classmethod(link_overrides)
        return base

    return decorate
