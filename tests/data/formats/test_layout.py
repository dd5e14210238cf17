"""Detection of the example axis and the channel axis of an array."""

from pathlib import Path

import numpy as np
import pytest

from anabranch.data.formats.arrays.layout import channels_first, examples_first, to_standard_layout
from anabranch.errors import DataError


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        ((5, 8, 9, 1), (5, 1, 8, 9)),
        ((5, 8, 9, 3), (5, 3, 8, 9)),
        ((5, 3, 8, 9), (5, 3, 8, 9)),
        ((5, 1, 8, 9), (5, 1, 8, 9)),
        ((5, 3, 8, 3), (5, 3, 8, 3)),  # an image three pixels wide
        ((5, 64, 1, 1), (5, 64, 1, 1)),  # the output of a network's last pooling layer
        ((5, 8, 9), (5, 8, 9)),
    ],
)
def test_images_are_converted_to_channels_first_layout_when_needed(
    shape: tuple[int, ...], expected: tuple[int, ...]
) -> None:
    x = np.arange(np.prod(shape)).reshape(shape)
    converted = channels_first(x)
    assert converted.shape == expected
    if shape != expected:
        assert np.array_equal(converted[3, 0], x[3, :, :, 0])


@pytest.mark.parametrize(
    ("shape", "labels", "matlab", "last"),
    [
        ((7, 4), (4,), False, True),
        ((7, 4), (7,), False, False),
        ((7, 4), (1, 4), False, True),
        ((7, 4), (3, 4), False, True),
        ((7, 4), (5,), False, False),
        ((4, 4), (4,), True, False),
        ((8, 8, 5), (5,), False, True),
        ((8, 8, 3, 5), (5, 1), False, True),
        ((8, 8, 20), None, True, True),
        ((8, 8, 5), None, True, True),
        ((28, 20, 1965), None, True, True),
        ((1965, 28, 20), None, True, False),
        ((20, 8, 8), None, True, False),
        ((8, 8, 8), None, True, False),
        ((8, 8, 20), None, False, False),
        ((32, 32, 3, 20), None, True, True),
        ((20, 32, 32, 3), None, True, False),
        ((20, 3, 32, 32), None, True, False),
        ((64, 1797), None, True, False),
    ],
)
def test_example_axis_of_an_array_is_detected_and_moved_to_the_front(
    shape: tuple[int, ...], labels: tuple[int, ...] | None, matlab: bool, last: bool
) -> None:
    x = np.arange(np.prod(shape)).reshape(shape)
    converted = examples_first(x, None if labels is None else np.zeros(labels), matlab=matlab)
    assert np.array_equal(converted[1], x[..., 1] if last else x[1])


def test_features_and_labels_stored_with_one_example_per_column_are_transposed() -> None:
    """An unlabeled test set is assumed to have the layout of the training set."""
    x, labels = np.arange(12).reshape(3, 4), np.eye(5)[:, [0, 1, 4, 2]]
    converted = to_standard_layout(
        {"x": x, "y": labels, "x_test": x[:, :3], "y_test": labels[:1]}, Path("a.mat"), ["note"]
    )
    assert converted.x.tolist() == x.T.tolist()
    assert converted.y is not None
    assert converted.y.argmax(1).tolist() == [0, 1, 4, 2]
    assert converted.notes == ("note", "a.mat has shape [3, 4]. Using the last axis as the example axis.")
    unlabeled = to_standard_layout({"x": x, "y": labels, "x_test": x[:, :2]}, Path("a.mat"), [])
    assert unlabeled.x_test is not None
    assert unlabeled.x_test.tolist() == x.T[:2].tolist()


@pytest.mark.parametrize(
    ("shape", "matlab", "warns"),
    [
        ((4096, 400), True, True),  # faces in columns
        ((784, 5000), True, True),
        ((784, 5000), False, True),
        ((13, 178), True, True),
        ((300, 4096), True, False),
        ((5000, 784), True, False),
        ((10_000, 30), False, False),
        ((72, 7129), False, False),  # genes
        ((20, 28, 20), True, False),
    ],
)
def test_reader_warns_when_an_unlabeled_array_looks_transposed(
    shape: tuple[int, ...], matlab: bool, warns: bool
) -> None:
    x = np.broadcast_to(np.uint8(0), shape)
    notes = to_standard_layout({"x": x}, Path("a"), [], matlab=matlab).notes
    assert [note.endswith("save it transposed.") for note in notes] == [True] * warns
    assert to_standard_layout({"x": x}, Path("a"), [], "none", matlab=matlab).notes == ()


def test_matlab_array_with_ambiguous_example_axis_raises_data_error() -> None:
    """A public digits file has this layout: [features, examples, classes]."""
    x = np.broadcast_to(np.uint8(0), (256, 1100, 10))
    with pytest.raises(DataError, match=r"Cannot determine which axis of the array \[256, 1100, 10\] in a\.mat"):
        to_standard_layout({"x": x}, Path("a.mat"), [], matlab=True)
    assert to_standard_layout({"x": x}, Path("a.npy"), []).x.shape == x.shape  # one sequence per example
