"""Encoding of labels of any type as class indices from 0, with their original names."""

from typing import Any

import numpy as np
import pytest

from anabranch.data.labels import describe_classes, encode_labels, integer_class_names, parse_labels, to_class_indices
from anabranch.errors import DataError
from anabranch.utils.notices import Notice


@pytest.mark.parametrize(
    ("stored", "classes", "names"),
    [
        ([2, 0, 1], [2, 0, 1], "012"),
        ([3, 0, 0], [3, 0, 0], "0123"),  # a class that does not occur keeps its number
        ([1, 3, 2], [0, 2, 1], "123"),  # 1-based, as in MATLAB
        ([1.0, 3.0, 2.0], [0, 2, 1], "123"),
        ([[2], [1], [2]], [1, 0, 1], "12"),
        ([[2, 1, 2]], [1, 0, 1], "12"),
        ([-1, 1, -1], [0, 1, 0], ("-1", "1")),
        ([2, 4, 4], [0, 1, 1], "24"),  # benign and malignant in the Wisconsin breast cancer data
        ([2024, 2020, 2024], [1, 0, 1], ("2020", "2024")),
        (["b", "a", "b"], [1, 0, 1], "ab"),
        ([b"b ", b"a", b"b"], [1, 0, 1], "ab"),
        (["10", "9", "10"], [1, 0, 1], ("9", "10")),  # numbers stored as text are sorted numerically
        ([[0, 1, 0], [1, 0, 0], [0, 0, 1]], [1, 0, 2], "012"),
        ([[-1, 1.0], [1, -1], [-1, 1]], [1, 0, 1], "01"),
        ([True, False, True], [1, 0, 1], "01"),
    ],
)
def test_labels_are_encoded_as_the_expected_indices_and_names(
    stored: Any, classes: list[int], names: str | tuple[str, ...]
) -> None:
    encoded = encode_labels([parse_labels(np.array(stored), "the labels")], ["the labels"], "a.npz")
    assert encoded.parts[0].tolist() == classes
    assert encoded.names == tuple(names)


def test_training_and_test_labels_share_one_encoding() -> None:
    encoded = encode_labels([np.array(["b", "c"]), np.array(["a"])], ["the labels", "the test labels"], "a.csv")
    assert [part.tolist() for part in encoded.parts] == [[1, 2], [0]]
    assert encoded.names == ("a", "b", "c")


def test_integer_labels_keep_their_values_when_model_outputs_are_fixed() -> None:
    """`own_numbers` is set for user-defined modules, whose outputs are indexed by the labels themselves."""
    labels = np.array([2, 3])
    assert encode_labels([labels], ["the labels"], "a", classes=5).parts[0].tolist() == [2, 3]
    assert encode_labels([labels], ["the labels"], "a", own_numbers=True).names == ("0", "1", "2", "3")
    assert encode_labels([labels], ["the labels"], "a").parts[0].tolist() == [0, 1]


@pytest.mark.parametrize(
    ("stored", "message"),
    [
        ([0.5, 1], "Row 0 of the labels has the label 0.5, but labels must be integers. For a regression"),
        (["a", " "], "Row 1 of the labels has no label. Add a label or remove the row."),
        (np.array(["a", None], object), "Row 1 of the labels has no label. Add a label or remove the row."),
        (np.array(["a", "b", np.nan], object), r"Row 2 of the labels has no label \('nan'\)\. Add a label"),
        (["a", "nan"], r"Row 1 of the labels has no label \('nan'\)\. Add a label"),
        (
            [[1, 1, 0], [1, 0, 0]],
            r"integers of shape \[n\] or one-hot .* has shape \[2, 3\] and is not one-hot",
        ),
        ([["a", "b"], ["c", "d"]], r"shape \[n\], one per row, but the labels has shape \[2, 2\]"),
    ],
)
def test_fractional_missing_or_misshapen_labels_raise_data_error(stored: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        parse_labels(np.array(stored), "the labels")


def test_unique_label_for_every_example_raises_data_error() -> None:
    with pytest.raises(DataError, match=r"1,001 distinct labels in the 1,001 examples of a.csv, which is too many"):
        encode_labels([np.arange(1001) * 7 + 5], ["the labels"], "a.csv")


def test_labels_of_new_data_are_matched_to_training_classes_by_name() -> None:
    assert to_class_indices(np.array(["b", "a"]), ("a", "b"), "x").tolist() == [1, 0]
    assert to_class_indices(np.array([4, 2]), ("2", "4"), "x").tolist() == [1, 0]
    with pytest.raises(DataError, match=r"Unknown label 'c' in x. .* classes a, b"):
        to_class_indices(np.array(["b", "c"]), ("a", "b"), "x")
    with pytest.raises(DataError, match=r"Unknown label '3' in x. .* classes 0 to 12"):
        to_class_indices(np.array([3]), ("0", *map(str, range(20, 31)), "12"), "x")


def test_labels_offset_by_one_from_the_training_labels_are_shifted_with_a_warning() -> None:
    with pytest.warns(Notice, match="x start at 1, but the training labels started at 0. Label 1 is treated as 0"):
        assert to_class_indices(np.array([1, 3]), ("0", "1", "2"), "x").tolist() == [0, 2]
    with pytest.warns(Notice, match="x start at 0, but the training labels started at 1. Label 0 is treated as 1"):
        assert to_class_indices(np.array([0, 1]), ("1", "2", "3"), "x").tolist() == [0, 1]


@pytest.mark.parametrize(
    ("names", "line"),
    [
        (integer_class_names(1, 10), "10 classes, labels 1 to 10"),
        (("a", "b"), "2 classes: a, b"),
        (("-1", "1"), "2 classes: -1, 1"),
        (tuple("abcdefghijklmnopq"), "17 classes, a to q"),
        (("7",), "1 class: 7"),
    ],
)
def test_describe_classes_summarizes_class_names_in_one_line(names: tuple[str, ...], line: str) -> None:
    assert describe_classes(names) == line


def test_class_names_that_differ_only_in_case_trigger_a_warning() -> None:
    with pytest.warns(Notice, match="similar classes 'SETOSA' and 'setosa' in a.csv"):
        encode_labels([np.array(["setosa", "SETOSA", "rose"])], ["the labels"], "a.csv")
    encode_labels([np.array([">50K", "<=50K", "-", "+"])], ["the labels"], "a.csv")


def test_label_with_trailing_period_is_matched_to_its_class_with_a_warning() -> None:
    """The labels in the test set of UCI Adult end with a period."""
    with pytest.warns(Notice, match=r"label '>50K\.' in b is treated as '>50K'"):
        assert to_class_indices(np.array([">50K.", "<=50K"]), ("<=50K", ">50K"), "b").tolist() == [1, 0]
