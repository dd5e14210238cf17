"""Classes and targets that a network does not find are told before it tries."""

import warnings
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch

from anabranch.data import Dataset, Examples, load
from anabranch.data.magnitude import warn_if_regression, warn_large_targets, warn_unseen_classes
from anabranch.utils.notices import Notice


def dataset(train: list[int], test: list[int]) -> Dataset:
    parts = [Examples(torch.zeros(len(labels), 2), torch.tensor(labels)) for labels in (train, test)]
    return Dataset("the flowers", *parts, classes=9)


def test_a_class_without_training_examples_is_named() -> None:
    with pytest.warns(Notice, match="^the flowers has '2' in its test part alone, which nothing can learn: add "):
        warn_unseen_classes(dataset([0, 1, 3, 0], [0, 2, 1]))
    with pytest.warns(Notice, match="has '2', '3', '4', '5', '6' and 2 more in its test part alone"):
        warn_unseen_classes(dataset([0, 1], list(range(9))))


def test_a_class_that_is_not_asked_for_is_not() -> None:
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        warn_unseen_classes(dataset([0, 1, 3, 0], [0, 1]))
        warn_unseen_classes(Dataset("pictures", Examples(torch.zeros(3, 2)), Examples(torch.zeros(2, 2))))
    assert not told


@pytest.mark.parametrize(
    ("name", "labels", "told"),
    [
        (
            "a.csv",
            [25 + 3 * n % 642 for n in range(440)],
            "440 rows .* 214 different whole numbers are a regression",
        ),
        ("a.csv", [n % 120 for n in range(2400)], "2,400 rows .* 120 different whole"),  # ages
        ("a.csv", [n % 90 for n in range(900)], ""),
        ("a.csv", [f"c{n % 214}" for n in range(440)], ""),
        ("a.npz", [n % 120 for n in range(2400)], ""),  # pictures of so many people
        ("a.npz", [n % 120 for n in range(240)], "^240 rows .* 120 different"),
    ],
)
def test_amounts_are_no_classes(name: str, labels: list[int | str], told: str, tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal(size=(len(labels), 2))
    if name.endswith("csv"):
        rows = [f"{a},{b},{label}" for (a, b), label in zip(x, labels, strict=True)]
        (tmp_path / name).write_text("\n".join(["a,b,target", *rows]))
    else:
        np.savez(tmp_path / name, x=np.zeros((len(labels), 8, 8), np.uint8), y=labels)
    data = load(str(tmp_path / name))
    with pytest.warns(Notice, match=told) if told else nullcontext():
        assert warn_if_regression(data) == bool(told)


def test_targets_far_from_where_a_network_begins_are_told() -> None:
    with pytest.warns(Notice, match="^the targets of the flats run from 90000 to 500000, which a network hardly "):
        warn_large_targets(torch.tensor([[9e4], [5e5]]), "the flats")
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        warn_large_targets(torch.tensor([[-20.0], [90.0]]), "the flats")
        warn_large_targets(torch.tensor([-100, 40_000]), "masks")
    assert not told
