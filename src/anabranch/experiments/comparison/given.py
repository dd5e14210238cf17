"""A program's data as a file: each run of a comparison is a process that reads them."""

import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

from anabranch.errors import DataError, UsageError
from anabranch.utils.files import make_folder, replacing

STEM = "given-data"


@contextmanager
def as_options(data: Any, folder: Path, begun: Path) -> Iterator[dict[str, Any]]:
    """The options by which a run reads `data`. A copy in `folder` stays only if the file `begun` is there in the end.

    Raises:
        UsageError: they are of no known kind, or not those of the comparison in `folder`.
        DataError: they are no examples with a label each.
    """
    if isinstance(data, str | os.PathLike):
        yield {"data": os.fspath(data)}
        return
    content, options = _content(data)
    path = folder / f"{STEM}.{'npz' if isinstance(content, dict) else 'csv'}"
    made = not folder.exists()
    make_folder(folder)
    try:
        _store(content, path, same=begun.exists())
        yield {"data": str(path), **options}
    finally:
        if not begun.exists():
            with suppress(OSError):
                path.unlink(missing_ok=True)
                if made:
                    folder.rmdir()


def _content(data: Any) -> tuple[pd.DataFrame | dict[str, Any], dict[str, str]]:
    if isinstance(data, pd.DataFrame):
        return data, {"header": "yes"}
    if isinstance(data, np.ndarray | torch.Tensor):
        alone = _array(data, "x")
        if alone.dtype.kind not in "biuf":
            raise DataError(f"x holds values of type {alone.dtype}: give numbers, or a DataFrame.")
        return {"x": alone}, {"labels": "none"}
    if not isinstance(data, tuple | list) or len(data) != 2:
        raise UsageError(
            f"data of type {type(data).__name__} cannot be used: give a name, a path, an array x, (x, y) or a "
            f"DataFrame."
        )
    x, y = data[0] if isinstance(data[0], pd.DataFrame) else _array(data[0], "x"), _array(data[1], "y")
    if len(x) != len(y):
        raise DataError(f"x has {len(x)} examples and y has {len(y)} labels: give one label for each.")
    if pd.isna(y).any():
        raise DataError("y has missing labels: leave those examples out.")
    if not isinstance(x, pd.DataFrame) and x.dtype.kind in "biuf":
        return {"x": x, "y": y.astype(str) if y.dtype == object else y}, {}
    if x.ndim != 2 or y.size != len(y):
        raise DataError(
            f"x of shape {x.shape} and y of shape {y.shape} make no table: give a row and a label for each example."
        )
    table, name = pd.DataFrame(x), "label"
    while name in table.columns:
        name += "_"
    return table.assign(**{name: y.ravel()}), {"header": "yes", "labels": name}


def _array(values: Any, name: str) -> Any:
    with suppress(ValueError, TypeError):
        found = np.asarray(values.detach().cpu() if isinstance(values, torch.Tensor) else values)
        if found.ndim:
            return found
    raise DataError(f"{name} of type {type(values).__name__} is no dense array: give one with a row for each example.")


def _store(content: pd.DataFrame | dict[str, Any], path: Path, *, same: bool) -> None:
    with replacing(path) as partial:
        with partial.open("wb") as file:
            if isinstance(content, dict):
                np.savez(file, **content)
            else:
                content.to_csv(file, index=False)
        if same and not (path.exists() and _sum(path) == _sum(partial)):
            partial.unlink()
            raise UsageError(f"{path.parent} holds a comparison of other data: give the same, or another out.")


def _sum(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
