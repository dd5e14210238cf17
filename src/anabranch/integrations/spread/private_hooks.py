"""Hooks on a user's module that are in no pickle or copy of it, so that its saved files need nothing of Anabranch."""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.hooks import RemovableHandle

_REDUCE = "__reduce_ex__"


class _Reducer:
    """The method by which pickle and `deepcopy` take the `table` of a module's hooks apart, without the `hidden`."""

    def __init__(self, table: OrderedDict[int, Any]) -> None:
        self._table = table
        self.hidden = set[int]()

    def __call__(self, _protocol: int) -> tuple[Any, ...]:
        return OrderedDict, (), None, None, iter([x for x in self._table.items() if x[0] not in self.hidden])


@contextmanager
def keeping_private(handle: RemovableHandle) -> Iterator[None]:
    """Hide the hook with that `handle`, and remove it when the context exits.

    Example:
        >>> import copy, torch
        >>> module = torch.nn.Identity()
        >>> with keeping_private(module.register_forward_pre_hook(lambda *_: print("seen"))):
        ...     module(1), copy.deepcopy(module)(2)
        seen
        (1, 2)
    """
    # The user's own handles refer to this very table, so it cannot be replaced by one of a subclass.
    table: Any = handle.hooks_dict_ref()
    reducer = vars(table).setdefault(_REDUCE, _Reducer(table))
    reducer.hidden.add(handle.id)
    try:
        with handle:
            yield
    finally:
        reducer.hidden.remove(handle.id)
        if not reducer.hidden:
            del vars(table)[_REDUCE]
