"""Labels of every kind become classes from 0, and keep their names."""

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
        ([1, 3, 2], [0, 2, 1], "123"),  # as MATLAB counts
        ([1.0, 3.0, 2.0], [0, 2, 1], "123"),
        ([[2], [1], [2]], [1, 0, 1], "12"),
        ([[2, 1, 2]], [1, 0, 1], "12"),
        ([-1, 1, -1], [0, 1, 0], ("-1", "1")),
        ([2, 4, 4], [0, 1, 1], "24"),  # benign and malignant, in a table of Wisconsin
        ([2024, 2020, 2024], [1, 0, 1], ("2020", "2024")),
        (["b", "a", "b"], [1, 0, 1], "ab"),
        ([b"b ", b"a", b"b"], [1, 0, 1], "ab"),
        (["10", "9", "10"], [1, 0, 1], ("9", "10")),  # numbers that are stored as text are numbers
        ([[0, 1, 0], [1, 0, 0], [0, 0, 1]], [1, 0, 2], "012"),
        ([[-1, 1.0], [1, -1], [-1, 1]], [1, 0, 1], "01"),
        ([True, False, True], [1, 0, 1], "01"),
    ],
)
def test_classes_by_hand(stored: Any, classes: list[int], names: str | tuple[str, ...]) -> None:
    found = encode_labels([parse_labels(np.array(stored), "the labels")], ["the labels"], "a.npz")
    assert found.parts[0].tolist() == classes
    assert found.names == tuple(names)


def test_both_parts_have_the_same_classes() -> None:
    found = encode_labels([np.array(["b", "c"]), np.array(["a"])], ["the labels", "the test labels"], "a.csv")
    assert [part.tolist() for part in found.parts] == [[1, 2], [0]]
    assert found.names == ("a", "b", "c")


def test_numbers_that_are_the_outputs_own() -> None:
    """Those below a number of classes that is given, and all that a program's own module learns."""
    labels = np.array([2, 3])
    assert encode_labels([labels], ["the labels"], "a", classes=5).parts[0].tolist() == [2, 3]
    assert encode_labels([labels], ["the labels"], "a", own_numbers=True).names == ("0", "1", "2", "3")
    assert encode_labels([labels], ["the labels"], "a").parts[0].tolist() == [0, 1]


@pytest.mark.parametrize(
    ("stored", "sentence"),
    [
        ([0.5, 1], "row 0 of the labels has the label 0.5: labels must be whole numbers; for a regression"),
        (["a", " "], "row 1 of the labels is empty: label every row, or leave it out."),
        (np.array(["a", None], object), "row 1 of the labels is empty: label every row, or leave it out."),
        (np.array(["a", "b", np.nan], object), r"row 2 of the labels is empty \('nan'\): label every row"),
        (["a", "nan"], r"row 1 of the labels is empty \('nan'\): label every row"),
        (
            [[1, 1, 0], [1, 0, 0]],
            r"has shape \[2, 3\]: labels must be \[n\], one whole number for each row, or one-hot",
        ),
        ([["a", "b"], ["c", "d"]], r"has shape \[2, 2\]: labels must be \[n\], one for each row"),
    ],
)
def test_what_are_no_labels(stored: Any, sentence: str) -> None:
    with pytest.raises(DataError, match=sentence):
        parse_labels(np.array(stored), "the labels")


def test_keys_are_no_classes() -> None:
    with pytest.raises(DataError, match="has 1,001 examples with 1,001 different labels: these are no classes; say"):
        encode_labels([np.arange(1001) * 7 + 5], ["the labels"], "a.csv")


def test_later_labels_are_known_by_their_names() -> None:
    assert to_class_indices(np.array(["b", "a"]), ("a", "b"), "x").tolist() == [1, 0]
    assert to_class_indices(np.array([4, 2]), ("2", "4"), "x").tolist() == [1, 0]
    with pytest.raises(DataError, match="x has the label 'c', which is no class that was learnt: a, b"):
        to_class_indices(np.array(["b", "c"]), ("a", "b"), "x")
    with pytest.raises(DataError, match="x has the label '3', which is no class that was learnt: 0 to 12"):
        to_class_indices(np.array([3]), ("0", *map(str, range(20, 31)), "12"), "x")


def test_files_that_count_otherwise_are_told() -> None:
    with pytest.warns(Notice, match="x counts its classes from 1, but they were learnt from 0 on: 1 is taken for 0"):
        assert to_class_indices(np.array([1, 3]), ("0", "1", "2"), "x").tolist() == [0, 2]
    with pytest.warns(Notice, match="x counts its classes from 0, but they were learnt from 1 on: 0 is taken for 1"):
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
def test_classes_in_a_line(names: tuple[str, ...], line: str) -> None:
    assert describe_classes(names) == line


def test_classes_that_may_be_one_are_told() -> None:
    with pytest.warns(Notice, match="a.csv has the classes 'SETOSA' and 'setosa': write them alike, if they are one"):
        encode_labels([np.array(["setosa", "SETOSA", "rose"])], ["the labels"], "a.csv")
    encode_labels([np.array([">50K", "<=50K", "-", "+"])], ["the labels"], "a.csv")


def test_a_label_that_is_written_otherwise_later() -> None:
    """The test part of UCI's adult ends its labels with a full stop."""
    with pytest.warns(Notice, match=r"b: the label '>50K\.' is taken for '>50K'"):
        assert to_class_indices(np.array([">50K.", "<=50K"]), ("<=50K", ">50K"), "b").tolist() == [1, 0]
