import re
from collections.abc import Callable

import pytest
import torch

from anabranch.data import Dataset, Examples, check_unit_interval
from anabranch.errors import AnabranchError, DataError, UsageError

X = torch.rand(6, 4, generator=torch.Generator().manual_seed(0))
Y = torch.tensor([0, 1, 2, 0, 1, 2])
GOOD = Examples(X, Y)


def with_value(row: int, value: float) -> torch.Tensor:
    x = X.clone()
    x[row, 1] = value
    return x


def with_label(row: int, label: int) -> torch.Tensor:
    y = Y.clone()
    y[row] = label
    return y


def test_valid_dataset_passes_validation() -> None:
    dataset = Dataset("toy", GOOD, GOOD, 3, (2, 2))
    dataset.validate()
    assert dataset.train is GOOD


def test_unlabeled_dataset_has_zero_classes() -> None:
    assert Dataset("toy", Examples(X), Examples(X)).classes == 0


@pytest.mark.parametrize(
    ("make", "kind", "message"),
    [
        (
            lambda: Dataset("toy", GOOD, Examples(X[:, :3], Y), 3),
            DataError,
            "The training set of toy has 4 features, but the test set has 3. Provide the same features in both.",
        ),
        (
            lambda: Dataset("toy", Examples(X, Y[:5]), GOOD, 3),
            DataError,
            "Found 6 rows of features but 5 labels in the training set of toy. Provide one label per row.",
        ),
        (
            lambda: Dataset("toy", GOOD, Examples(X, with_label(4, 3)), 3),
            DataError,
            "Row 4 of the test set of toy has the label 3. With 3 classes, labels must be integers from 0 to 2.",
        ),
        (
            lambda: Dataset("toy", Examples(X, with_label(2, -1)), GOOD, 3),
            DataError,
            "Row 2 of the training set of toy has the label -1. With 3 classes, labels must be integers from 0 to 2.",
        ),
        (
            lambda: Dataset("toy", Examples(with_value(3, float("nan")), Y), GOOD, 3),
            DataError,
            "Row 3 of the training set of toy contains nan, but all values must be finite float32 numbers. "
            "Fix or remove that row.",
        ),
        (
            lambda: Dataset("toy", GOOD, Examples(with_value(5, float("-inf")), Y), 3),
            DataError,
            "Row 5 of the test set of toy contains -inf, but all values must be finite float32 numbers. "
            "Fix or remove that row.",
        ),
        (
            lambda: Dataset("toy", GOOD, Examples(X[:0], Y[:0]), 3),
            DataError,
            "No data in the test set of toy (shape [0, 4]). Provide at least one example with at least one feature.",
        ),
        (
            lambda: Dataset("toy", Examples(X[:, :0], Y), GOOD, 3),
            DataError,
            "No data in the training set of toy (shape [6, 0]). Provide at least one example with at least one "
            "feature.",
        ),
        (
            lambda: Dataset("toy", GOOD, Examples(X), 3),
            DataError,
            "The test set of toy has no labels, but 3 classes are expected. "
            "Provide labels for both the training and the test set, or for neither.",
        ),
        (
            lambda: Dataset("toy", GOOD, GOOD),
            UsageError,
            "Dataset toy has class labels, but classes=0. Set classes to the number of classes.",
        ),
        (
            lambda: Dataset("toy", GOOD, GOOD, 3, (3, 3)),
            DataError,
            "The image shape 3 x 3 does not match the 4 features of toy. Use a shape with 4 pixels.",
        ),
    ],
)
def test_invalid_or_inconsistent_splits_are_rejected(
    make: Callable[[], Dataset], kind: type[AnabranchError], message: str
) -> None:
    with pytest.raises(kind, match=f"^{re.escape(message)}$"):
        make()


def test_infinite_value_beyond_the_first_chunk_is_detected() -> None:
    x = torch.zeros(5000, 2)
    x[4999, 1] = float("inf")
    with pytest.raises(DataError, match="Row 4999 of"):
        Dataset("toy", Examples(x), Examples(x))


@pytest.mark.parametrize(
    ("value", "extremes"), [(1.5, r"from 0\.\d+ to 1\.5"), (-0.25, r"from -0\.25 to 0\.\d+"), (1.001, "to 1.001")]
)
def test_values_outside_the_unit_interval_raise_with_range_and_row(value: float, extremes: str) -> None:
    check_unit_interval(GOOD, "toy")
    check_unit_interval(Examples(with_value(4, 1 + 5e-7)), "toy")
    data = Examples(with_value(4, value))
    with pytest.raises(DataError, match=extremes) as caught:
        check_unit_interval(data, "the training set of toy")
    assert str(caught.value).startswith("The values of the training set of toy range from")
    assert "(first out of range: row 4)" in str(caught.value)
    assert str(caught.value).endswith(
        "but Bernoulli units require values in [0, 1]. Use --scale minmax, or --units gaussian with --scale standard."
    )


def test_range_check_of_memory_mapped_data_reads_only_a_sample_of_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.data.dataset.CHUNK_ROWS", 1)
    monkeypatch.setattr("anabranch.data.dataset._MAPPED_CHUNKS", 3)
    for row in range(7):
        x = torch.zeros(7, 1)
        x[row] = 2
        check_unit_interval(Examples(torch.zeros(7, 1), mapped=True), "toy")
        with pytest.raises(DataError, match=rf"row {row}\)"):
            check_unit_interval(Examples(x), "toy")
        if row in (0, 3, 6):
            with pytest.raises(DataError, match=rf"row {row}\)"):
                check_unit_interval(Examples(x, mapped=True), "toy")
        else:
            check_unit_interval(Examples(x, mapped=True), "toy")
