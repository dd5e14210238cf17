import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import Dataset, IterableDataset, Subset, TensorDataset

from anabranch.data import from_torch
from anabranch.errors import DataError, UsageError

X = torch.arange(24, dtype=torch.float32).view(6, 4)
Y = torch.tensor([0, 1, 2, 0, 1, 2])


class Items(Dataset[Any]):
    def __init__(self, *items: Any) -> None:
        self.items = items

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, index: int) -> Any:
        return self.items[index]


class FakeImage:
    """Stand-in for a PIL image, which supports only conversion to a NumPy array."""

    def __init__(self, value: int) -> None:
        self.pixels = np.full((2, 3), value, np.uint8)

    def __array__(self, dtype: Any = None, copy: Any = None) -> Any:
        return self.pixels.astype(dtype or np.uint8)


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return iter(())


class NoLoop(TensorDataset):
    def __getitem__(self, index: int) -> Any:
        raise AssertionError("the tensors must be used directly, without indexing")


def test_tensor_dataset_is_converted_without_a_loop_over_its_items() -> None:
    dataset = from_torch(NoLoop(X, Y), NoLoop(X[:2], Y[:2]))
    assert torch.equal(dataset.train.features, X)
    assert dataset.train.labels is not None
    assert torch.equal(dataset.train.labels, Y)
    assert (len(dataset.test), dataset.classes, dataset.name) == (2, 3, "custom")


def test_unlabeled_dataset_is_split_by_test_fraction() -> None:
    dataset = from_torch(TensorDataset(X), test_fraction=0.5)
    assert (len(dataset.train), len(dataset.test), dataset.classes) == (3, 3, 0)


@pytest.mark.parametrize(
    "items",
    [
        [(x, y) for x, y in zip(X, Y, strict=True)],
        [(x.numpy(), int(y)) for x, y in zip(X, Y, strict=True)],
        [[x.tolist(), np.int64(y)] for x, y in zip(X, Y, strict=True)],
        [(x.bfloat16().requires_grad_(), y) for x, y in zip(X, Y, strict=True)],
    ],
)
def test_tensor_array_and_list_items_give_the_same_data(items: list[Any]) -> None:
    dataset = from_torch(Items(*items), Items(*items))
    assert torch.equal(dataset.train.features, X)
    assert dataset.test.labels is not None
    assert torch.equal(dataset.test.labels, Y)


def test_image_items_are_scaled_and_keep_their_shape() -> None:
    dataset = from_torch(Items((FakeImage(204), 0), (FakeImage(51), 1)), Items((FakeImage(255), 1)), name="pictures")
    assert dataset.image_shape == (2, 3)
    assert torch.allclose(next(dataset.train.chunks()).x, torch.tensor([[0.8], [0.2]]).expand(2, 6))
    assert next(dataset.test.chunks()).x.tolist() == [[1.0] * 6]


def test_from_torch_accepts_unlabeled_datasets_and_torch_subsets() -> None:
    assert from_torch(Items(*X)).classes == 0
    assert from_torch(Items(*((x,) for x in X))).classes == 0
    part = from_torch(Subset(TensorDataset(X, Y), [4, 1]), TensorDataset(X, Y))
    assert part.train.features.tolist() == X[[4, 1]].tolist()


@pytest.mark.parametrize(
    ("data", "kind", "message"),
    [
        (Stream(), UsageError, "Cannot use Stream as the training set of toy, because it has no fixed length."),
        (Items(), DataError, "No examples in the training set of toy. Provide at least one."),
        (TensorDataset(X[:0], Y[:0]), DataError, "No data in toy (shape [0, 4])"),
        (
            TensorDataset(X, Y, Y),
            DataError,
            "Expected a TensorDataset of (x) or (x, y), but the training set of toy has 3 tensors.",
        ),
        (
            Items((X[0], 1), (X[0, :3], 1)),
            DataError,
            "Item 1 of the training set of toy has shape [3], but item 0 has shape [4].",
        ),
        (Items((X[0], 1), X[1]), DataError, "Only 1 of the 2 items in the training set of toy have labels."),
        (
            Items((X[0], 1, 2)),
            DataError,
            "Item 0 of the training set of toy has 3 fields. Items must be x or (x, y).",
        ),
        (Items((X[0], "cat"), (X[1], "dog")), DataError, "Unsupported dtype <U3 in the label array of toy"),
        (Items((X[0], 0.5), (X[1], 1.0)), DataError, "Row 0 of the label array of toy has the label 0.5"),
        (Items((X[0], Y), (X[1], Y)), DataError, "[n], one per row, but the label array of toy has shape [2, 6]"),
        (Items(1.0, 2.0), DataError, "[n, features] or [n, height, width], but the feature array of toy has shape [2]"),
        (Items((X[0], -1), (X[1], 1)), DataError, "Row 0 of toy has the label -1"),
    ],
)
def test_unsupported_or_malformed_torch_dataset_is_rejected(
    data: Dataset[Any], kind: type[Exception], message: str
) -> None:
    with pytest.raises(kind, match=re.escape(message)):
        from_torch(data, name="toy")
