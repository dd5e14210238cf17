"""Selection of the columns of dataset items that a module takes."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from anabranch.data.lazy.samples import TARGETS
from anabranch.utils.notices import notice

Collate = Callable[[list[Any]], Any]


@dataclass(frozen=True, eq=False)
class Columns:
    """The keyword arguments of a module, which decide what it receives of items and batches that are mappings.

    Attributes:
        names: Names of the parameters of `forward`.
        takes_any: Whether `forward` also takes other keywords. It then receives all numeric columns.
        required: Names of the parameters that have no default.
    """

    names: frozenset[str] = frozenset()
    takes_any: bool = True
    required: frozenset[str] = frozenset()
    _reported: set[str] = field(default_factory=set)

    @property
    def takes_labels(self) -> bool:
        """Whether the module can be called with the targets, as `labels`, `targets` or a similar name."""
        return self.takes_any or self.names_labels

    @property
    def names_labels(self) -> bool:
        """Whether `forward` has a parameter for the targets."""
        return not self.names.isdisjoint(TARGETS)

    def select(self, item: Any) -> Any:
        """Return an item or batch without the columns that the module does not take, and report them once."""
        if isinstance(item, tuple) and len(item) == 2 and isinstance(item[0], Mapping):
            return self.select(item[0]), item[1]
        if not isinstance(item, Mapping):
            return item
        taken = {name: value for name, value in item.items() if self._takes(name, value)}
        if all(name in TARGETS for name in taken) or self.required.difference(taken, TARGETS):
            return item  # A column is probably misnamed, and the error should show it.
        if dropped := [str(name) for name in item if name not in taken and str(name) not in self._reported]:
            self._reported.update(dropped)
            notice(f"Ignoring columns that the model does not take: {', '.join(dropped)}.")
        return taken

    def collate(self, collate: Collate, items: list[Any]) -> Any:
        """Merge `items` into a batch with `collate`, and return the columns that the module takes.

        A function that tokenizes needs the raw text, whereas one that pads fails on it. So it gets all columns first.
        """
        try:
            # The copies protect the user's items from a function that pops their labels.
            batch = collate([dict(item) if type(item) is dict else item for item in items])
        except Exception:  # User code may raise anything.
            selected = [self.select(item) for item in items]
            if not isinstance(items[0], Mapping) or len(selected[0]) == len(items[0]):
                raise
            batch = collate(selected)
        return self.select(batch)

    def _takes(self, name: str, value: Any) -> bool:
        if name in TARGETS:
            return True
        return value is not None and (name in self.names or self.takes_any) and not _is_text(value)


def _is_text(value: Any) -> bool:
    while isinstance(value, list | tuple) and value:
        value = value[0]
    return isinstance(value, str | bytes) or getattr(getattr(value, "dtype", None), "kind", "f") in "OSU"
