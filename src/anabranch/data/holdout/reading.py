"""The unscaled features of `Examples`, in the form in which they are compared."""

from functools import partial

import numpy as np
import torch

from anabranch.data.examples import Examples
from anabranch.data.holdout.copies import Features
from anabranch.data.holdout.hashing import hash_categories, hash_rows
from anabranch.data.lazy.lazy_dataset import LazyExamples, hash_collated, join_inputs
from anabranch.data.lazy.torch_datasets import ItemSource
from anabranch.data.tables.columns import CategoryNames
from anabranch.data.tensors import Array

_PROBED_ITEMS = 32


def read_features(examples: Examples, categories: CategoryNames) -> Features | None:
    """Return the features of `examples`, or None for a text, a stream or items that vary at random."""
    if _is_text(examples):
        return None
    if not isinstance(examples, LazyExamples):
        values = {index: hash_categories(names) for index, names in categories.items()}
        return Features.scan(len(examples), examples.width, partial(_read_stored, examples, values))
    if examples.is_collated and examples.can_split:
        return _read_collated(examples)
    if examples.is_corpus or examples.description or not examples.can_split:
        return None
    read = partial(_read_lazily, examples, 0)
    if examples.hashes is None:
        features = Features.scan(len(examples), examples.width, read)
    else:
        features = Features(examples.hashes[_locate(examples, np.arange(len(examples)))], examples.width, read)
    if isinstance(examples.source, ItemSource):
        probed = np.arange(min(len(examples), _PROBED_ITEMS))
        if (hash_rows(_read_lazily(examples, 1, probed)) != features.hashes[probed]).any():
            return None
    return features


def _read_collated(examples: LazyExamples) -> Features | None:
    """Return the hashes of collated items, whose values form no columns, or None if they are unknown or random."""
    if examples.hashes is None:
        return None
    rows = _locate(examples, np.arange(len(examples)))
    for row in rows[:_PROBED_ITEMS, None]:
        if hash_collated(examples.source.read(row, 1)) != examples.hashes[row]:
            return None
    return Features(examples.hashes[rows], 0, lambda indices: np.empty((len(indices), 0)))


def _is_text(examples: Examples) -> bool:
    """Return whether `examples` are sequences of tokens with a label for each."""
    x, labels = examples.features, examples.labels
    if labels is None or labels.is_floating_point() or x.is_floating_point() or x.element_size() == 1:
        return False
    return labels.shape[1:] == (examples.width,) and examples.width > 1


def to_array(x: torch.Tensor) -> Array:
    """Return the values of `x`, which may be of the one floating-point type that NumPy lacks."""
    return (x.float() if x.dtype == torch.bfloat16 else x).numpy(force=True)


def _locate(examples: Examples, rows: Array) -> Array:
    return rows if examples.rows is None else np.asarray(examples.rows.numpy()[rows])


def _read_stored(examples: Examples, categories: dict[int, Array], rows: Array) -> Array:
    stored, rows = examples.features, _locate(examples, rows)
    x: Array = to_array(stored[rows]) if stored.dtype == torch.bfloat16 else to_array(stored)[rows]
    if categories:
        x = x.astype(np.float64, copy=False)
    for index, values in categories.items():
        x[:, index] = values[x[:, index].astype(np.int64)]
    return x


def _read_lazily(examples: LazyExamples, epoch: int, rows: Array) -> Array:
    return join_inputs(examples.source.read(_locate(examples, rows), epoch))
