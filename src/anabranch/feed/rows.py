"""The fallback for a loader that shows only finished batches: each site reads all of them, and keeps some rows."""

import copy
import dataclasses
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from itertools import chain, islice
from numbers import Number
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.feed.loaders import find_length, list_parts, unwrap_loader
from anabranch.feed.recipe import describe_unsplit
from anabranch.feed.source import ExampleSource
from anabranch.seeding import have_generators_advanced, private_generators

_Values = (Number, str, bytes, np.generic, type(None))


class Row(NamedTuple):
    """The row with that `number` in a `batch`."""

    batch: Any
    number: int


class _Inseparable(Exception):
    """The reason for which the rows of a batch cannot be told apart."""


class RowSource(ExampleSource):
    """The rows of the batches of `loader`, which is read as it is. A pass has a list of `Row` for each batch."""

    def __init__(self, loader: Any) -> None:
        super().__init__(unwrap_loader(loader), is_opaque=True)
        inner = [x for x in list_parts(loader) if isinstance(x, DataLoader)]
        self.options["num_workers"] = max((x.num_workers for x in inner), default=0)
        self.is_collated = False
        self.has_own_batches = True
        self.length = find_length(loader)
        self._lists_are_rows: bool | None = (
            None  # whether an inner list has an item for each example, or for each field
        )
        self._begun: Iterator[Any] | None = None  # a pass that was begun only to see its first batch
        # Reading a batch can change a loader. Its own size is good enough, since each batch is measured anyway.
        sizes = [x.batch_size for x in inner if x.batch_size]
        self._expected = sizes[0] if len(set(sizes)) == 1 and sizes[0] > 1 else 0
        self.microbatch = self._expected or self._measure_first()

    def _measure_first(self) -> int:
        with private_generators(0):
            batches = iter(self.loader)
            first = list(islice(batches, 1))
            is_random = have_generators_advanced(0)
        if batches is self.loader or not is_random:
            self._begun = chain(first, batches)
            self.is_disturbed = is_random
            self.rewind = lambda: None
        return self._count_rows(first[0]) if first else 1

    def iter_pass(self, seed: int, turn: int) -> Iterator[Any]:
        self.seed_samplers(seed, turn)
        yield from self.iter_own_pass(is_first=True)

    def iter_own_pass(self, *, is_first: bool) -> Iterator[Any]:  # noqa: ARG002
        batches = self._begun or self.loader
        self._begun = None
        self.has_begun = True
        for batch in batches:
            yield [Row(batch, number) for number in range(self._count_rows(batch))]

    def collate(self, examples: list[Any]) -> Any:
        batch = examples[0].batch
        rows = [each.number for each in examples]
        if len(rows) == self._count_rows(batch):
            return batch
        return _take(batch, rows, lists_are_rows=bool(self._lists_are_rows), is_top=True)

    def get_sample(self, items: list[Any]) -> Any:
        return items[0].batch

    def _count_rows(self, batch: Any) -> int:
        try:
            if self._lists_are_rows is None:
                self._lists_are_rows = _choose_layout(batch, self._expected)
            return _count_rows(batch, lists_are_rows=self._lists_are_rows)
        except _Inseparable as problem:
            raise UsageError(
                f"The sites cannot divide the batches, because their rows cannot be told apart: {problem}. Pass a "
                "plain DataLoader with a batch_size, whose examples are divided before they are collated. Or give each "
                f"tensor one row for each example, or {describe_unsplit()}."
            ) from None


def open_source(loader: Any, processes: int, accumulate: int) -> ExampleSource:
    """Return the examples of `loader`, in a site whose `processes` each `accumulate` that many of its batches.

    A step with several finished batches is divided into whole ones, and a step with only one into its rows. A loader
    with `batch_size=1` has finished batches too, if its one item has several rows.
    """
    source = ExampleSource(loader, processes)
    if processes * accumulate * source.microbatch > 1:
        return source
    if source.is_collated:
        return RowSource(loader)
    with suppress(UsageError):  # A single example may be any object.
        if (rows := RowSource(loader)).microbatch > 1:
            return rows
    return source


def _choose_layout(batch: Any, expected: int) -> bool:
    """Return whether the inner lists of `batch` have an item for each example. It should have `expected` ones, or 0."""
    counts = {}
    problems = []
    for lists_are_rows in (False, True):
        try:
            counts[lists_are_rows] = _count_rows(batch, lists_are_rows=lists_are_rows)
        except _Inseparable as problem:
            problems.append(problem)
    if not counts:
        raise problems[0]
    layout = next((each for each, count in counts.items() if count == expected), next(iter(counts)))
    shapes = [x.shape for _, x in _iter_columns(batch, "batch", lists_are_rows=layout) if hasattr(x, "shape")]
    if counts[layout] != expected and shapes and all(shape[1:2] == (expected,) for shape in shapes):
        raise _Inseparable(f"the loader's {expected} examples are on the second axis, as in {tuple(shapes[0])}")
    return layout


def _count_rows(batch: Any, *, lists_are_rows: bool) -> int:
    lengths = {len(column): name for name, column in _iter_columns(batch, "batch", lists_are_rows=lists_are_rows)}
    if len(lengths) > 1:
        lengths.pop(1, None)  # All examples share a single row.
    if len(lengths) > 1:
        (length, name), (other_length, other_name) = list(lengths.items())[:2]
        raise _Inseparable(f"{name} has {length:,}, but {other_name} has {other_length:,}")
    if not any(lengths):
        raise _Inseparable("a batch has no tensor with any rows")
    return next(iter(lengths))


def _is_column(value: Any, *, lists_are_rows: bool, is_top: bool) -> bool:
    """Return whether `value` has one item for each example."""
    if isinstance(value, Tensor | np.ndarray):
        return value.ndim > 0
    if not isinstance(value, list | tuple) or hasattr(value, "_fields") or not value:
        return False
    has_only_values = all(isinstance(x, _Values) or (type(x) is list and _has_only_values(x)) for x in value)
    return has_only_values or (lists_are_rows and not is_top)


def _has_only_values(items: Sequence[Any]) -> bool:
    return all(isinstance(x, Number) for x in items)


def _get_fields(value: Any) -> Mapping[Any, Any] | None:
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    return None


def _iter_columns(value: Any, name: str, *, lists_are_rows: bool) -> Iterator[tuple[str, Any]]:
    """Yield each part of `value` that has an item for each example, with its `name` in a message."""
    if _is_column(value, lists_are_rows=lists_are_rows, is_top=name == "batch"):
        yield name, value
    elif (fields := _get_fields(value)) is not None:
        for key, field in fields.items():
            yield from _iter_columns(field, f"{name}[{key!r}]", lists_are_rows=lists_are_rows)
    elif not isinstance(value, (*_Values, Tensor, np.ndarray)):
        raise _Inseparable(f"{name} is a {type(value).__name__}")


def _take(value: Any, rows: list[int], *, lists_are_rows: bool, is_top: bool = False) -> Any:
    """Return `value` with only those `rows`, in the same kinds of container."""
    if _is_column(value, lists_are_rows=lists_are_rows, is_top=is_top):
        if len(value) == 1:
            return value
        return type(value)(value[row] for row in rows) if isinstance(value, list | tuple) else value[rows]
    if (fields := _get_fields(value)) is None:
        return value
    taken = {key: _take(field, rows, lists_are_rows=lists_are_rows) for key, field in fields.items()}
    if isinstance(value, list | tuple):
        return type(value)(*taken.values()) if hasattr(value, "_fields") else type(value)(taken.values())
    if isinstance(value, Mapping) and not isinstance(value, MutableMapping):
        return taken
    result = copy.copy(value)
    for key, field in taken.items():
        if isinstance(result, MutableMapping):
            result[key] = field
        else:
            object.__setattr__(result, key, field)  # A dataclass may be frozen.
    return result
