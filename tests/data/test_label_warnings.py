"""Warnings about classes and regression targets that a network is unlikely to learn."""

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


def test_classes_missing_from_the_training_set_trigger_a_warning() -> None:
    with pytest.warns(Notice, match="^The test set of the flowers has .* not in the training set: '2'. Add "):
        warn_unseen_classes(dataset([0, 1, 3, 0], [0, 2, 1]))
    with pytest.warns(Notice, match="not in the training set: '2', '3', '4', '5', '6' and 2 more"):
        warn_unseen_classes(dataset([0, 1], list(range(9))))


def test_no_warning_when_all_test_classes_occur_in_the_training_set() -> None:
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        warn_unseen_classes(dataset([0, 1, 3, 0], [0, 1]))
        warn_unseen_classes(Dataset("pictures", Examples(torch.zeros(3, 2)), Examples(torch.zeros(2, 2))))
    assert not warned


@pytest.mark.parametrize(
    ("name", "labels", "message"),
    [
        (
            "a.csv",
            [25 + 3 * n % 642 for n in range(440)],
            "440 rows .* 214 distinct integer labels. This looks like a regression",
        ),
        ("a.csv", [n % 120 for n in range(2400)], "2,400 rows .* 120 distinct integer"),  # ages
        ("a.csv", [n % 90 for n in range(900)], ""),
        ("a.csv", [f"c{n % 214}" for n in range(440)], ""),
        ("a.npz", [n % 120 for n in range(2400)], ""),  # images of 120 people
        ("a.npz", [n % 120 for n in range(240)], "^The 240 rows .* 120 distinct"),
    ],
)
def test_many_distinct_integer_labels_trigger_a_warning_that_suggests_regression(
    name: str, labels: list[int | str], message: str, tmp_path: Path
) -> None:
    x = np.random.default_rng(0).normal(size=(len(labels), 2))
    if name.endswith("csv"):
        rows = [f"{a},{b},{label}" for (a, b), label in zip(x, labels, strict=True)]
        (tmp_path / name).write_text("\n".join(["a,b,target", *rows]))
    else:
        np.savez(tmp_path / name, x=np.zeros((len(labels), 8, 8), np.uint8), y=labels)
    data = load(str(tmp_path / name))
    with pytest.warns(Notice, match=message) if message else nullcontext():
        assert warn_if_regression(data) == bool(message)


def test_large_regression_targets_trigger_a_warning() -> None:
    with pytest.warns(Notice, match="^The targets of the flats range from 90000 to 500000, which is too large"):
        warn_large_targets(torch.tensor([[9e4], [5e5]]), "the flats")
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        warn_large_targets(torch.tensor([[-20.0], [90.0]]), "the flats")
        warn_large_targets(torch.tensor([-100, 40_000]), "masks")
    assert not warned
