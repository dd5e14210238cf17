"""The settings in the groups of torch optimizers as a list of numbers, whose length follows from the groups alone.

Sites may have other releases of an optimizer, with more or fewer settings. So each optimizer has a fixed number of
slots, and the list begins with a checksum of each slot's name.
"""

import math
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from itertools import islice
from numbers import Real
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

OF_DEVICE = ("fused", "foreach", "capturable")
"""The settings that suit each site's device, and change no result."""

_SLOTS = 24

Group = dict[str, Any]


class Slot(NamedTuple):
    """The place of one number in a group: its `key`, and its `item` if the setting has several, as `betas` has."""

    key: str
    item: int | None

    def __str__(self) -> str:
        return self.key if self.item is None else f"{self.key}[{self.item}]"

    def read(self, group: Group) -> float:
        """Return the number in `group`, or NaN if that has none here."""
        value = group.get(self.key)
        if self.item is not None:
            value = value[self.item] if isinstance(value, tuple | list) and self.item < len(value) else None
        return float(value) if _is_number(value) else math.nan  # type: ignore[arg-type]

    def write(self, group: Group, number: float) -> None:
        """Give `group` a new value with that `number` here. The earlier value stays as it was."""
        value = group[self.key]
        if self.item is None:
            group[self.key] = _convert(number, value)
        else:
            items = [_convert(number, x) if index == self.item else x for index, x in enumerate(value)]
            group[self.key] = items if isinstance(value, list) else tuple(items)


def encode_settings(optimizers: Sequence[Optimizer]) -> list[float]:
    """Return the numbers in the groups of the `optimizers`, for `iter_differences` at another site.

    Example:
        >>> import torch
        >>> first, second = (torch.optim.Adam([torch.zeros(1)], betas=(x, 0.99)) for x in (0.8, 0.9))
        >>> [(str(slot), x) for _, slot, x in iter_differences([second], encode_settings([first]))]
        [('betas[0]', 0.8)]
    """
    numbers = list[float]()
    for optimizer in optimizers:
        slots = _list_slots(optimizer)
        unused = [0.0] * (_SLOTS - len(slots))
        numbers += [*map(_hash, slots), *unused]
        for group in optimizer.param_groups:
            numbers += [*(slot.read(group) for slot in slots), *unused]
    return numbers


def iter_differences(optimizers: Sequence[Optimizer], numbers: Sequence[float]) -> Iterator[tuple[Group, Slot, float]]:
    """Yield each group and slot of the `optimizers` that differs from the encoded `numbers`, and its number there."""
    rest = iter(numbers)
    for optimizer in optimizers:
        known = {_hash(slot): slot for slot in _list_slots(optimizer)}
        slots = [known.get(checksum) for checksum in islice(rest, _SLOTS)]
        for group in optimizer.param_groups:
            for slot, number in zip(slots, islice(rest, _SLOTS), strict=True):
                if slot and (local := slot.read(group)) != number and not (math.isnan(local) or math.isnan(number)):
                    yield group, slot, number


@contextmanager
def using_settings(optimizers: Sequence[Optimizer], numbers: Sequence[float]) -> Iterator[None]:
    """Give the `optimizers` the encoded `numbers` within the context. Their schedules continue from their own."""
    with ExitStack() as undo:
        for group, slot, number in list(iter_differences(optimizers, numbers)):
            undo.callback(group.__setitem__, slot.key, group[slot.key])
            slot.write(group, number)
        yield


def _list_slots(optimizer: Optimizer) -> list[Slot]:
    """Return the slots of `optimizer`. Its own settings come first, and then those that others have added."""
    values = dict.fromkeys(optimizer.defaults)
    for group in optimizer.param_groups:
        values |= {key: x for key, x in group.items() if x is not None}
    slots = []
    for key, value in values.items():
        if key in (*OF_DEVICE, "params", "param_names"):
            continue
        if _is_number(value):
            slots.append(Slot(key, None))
        elif isinstance(value, tuple | list):
            slots += [Slot(key, index) for index, x in enumerate(value[:_SLOTS]) if _is_number(x)]
    return slots[:_SLOTS]


@cache
def _hash(slot: Slot) -> float:
    return 1.0 + zlib.crc32(str(slot).encode())


def _is_number(value: object) -> bool:
    return isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)


def _convert(number: float, like: object) -> Any:
    if isinstance(like, Tensor):
        return like.new_full(like.shape, number)
    if isinstance(like, bool):
        return bool(number)
    return int(number) if isinstance(like, int) and number.is_integer() else number
