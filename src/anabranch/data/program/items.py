"""Lists of items, mappings of columns and Hugging Face datasets as map-style PyTorch datasets."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Dataset as TorchDataset

from anabranch.errors import DataError, UsageError


class _Items(TorchDataset[Any]):
    def __init__(self, items: Any) -> None:
        self._items = items

    def __len__(self) -> int:
        return len(self._items)

    def __getitem__(self, index: int) -> Any:
        return self._items[index]


class _Rows(TorchDataset[Any]):
    def __init__(self, columns: Mapping[str, Any], data_name: str) -> None:
        self._columns = dict(columns)
        if any(isinstance(part, TorchDataset) or _is_arrow_dataset(part) for part in self._columns.values()):
            raise UsageError(
                f"Found several splits in {data_name}: {', '.join(map(str, columns))}. Pass one split as the data and "
                "another as test=."
            )
        lengths = {name: len(part) if hasattr(part, "__len__") else 0 for name, part in self._columns.items()}
        if len(set(lengths.values())) != 1:
            raise DataError(f"The columns of {data_name} have the lengths {lengths}. Provide one row per example.")
        self._length = max(lengths.values())

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> Any:
        return {name: part[index] for name, part in self._columns.items()}


def as_torch_dataset(data: object, data_name: str, *, collated: bool) -> object:
    """Return a list of items, a mapping of columns or a `datasets.Dataset` as a PyTorch dataset, or else `data`.

    `collated` says whether the user passed a collate function, which can take items of any type.
    """
    if isinstance(data, Mapping):
        return _Rows(data, data_name)
    if _is_arrow_dataset(data) or (isinstance(data, list) and (collated or _holds_items(data))):
        return _Items(data)
    return data


def _is_arrow_dataset(data: object) -> bool:
    return not isinstance(data, TorchDataset) and all(hasattr(data, name) for name in ("column_names", "with_format"))


def _holds_items(data: list[Any]) -> bool:
    """Return whether `data` is a list of examples, as opposed to a pair [features, targets] or rows of numbers."""
    if len(data) == 2:
        return all(isinstance(item, Mapping) for item in data)
    first = data[0] if data else None
    if isinstance(first, tuple | list) and first:
        return isinstance(first[0], Tensor | np.ndarray | Mapping | tuple | list)
    return isinstance(first, Mapping)
