"""Selection of the feature and label arrays of a file by their names and shapes."""

import re
from pathlib import Path

import numpy as np
import pytest

from anabranch.data.formats.arrays.choice import parse_array_name, select_arrays
from anabranch.data.formats.arrays.layout import content_from_arrays
from anabranch.data.formats.arrays.stored import Arrays, wrap_array
from anabranch.errors import DataError, UsageError

PATH = Path("a.npz")
X, Y = np.arange(12.0).reshape(4, 3), np.array([0, 1, 2, 1])


def arrays(**content: object) -> Arrays:
    return {name: wrap_array(np.asarray(array)) for name, array in content.items()}


@pytest.mark.parametrize(
    ("x", "y", "x_test", "y_test"),
    [
        ("x", "y", "x_test", "y_test"),
        ("X_train", "Y_train", "X_test", "Y_test"),
        ("train_x", "train_y", "test_x", "test_y"),
        ("Xtrain", "ytrain", "Xtest", "ytest"),
        ("XTrain", "YTrain", "XTest", "YTest"),
        ("X_tr", "y_tr", "X_te", "y_te"),
        ("Xtr", "Ytr", "Xts", "Yts"),
        ("train images", "train-labels", "test images", "test-labels"),
        ("trainX", "trainY", "testX", "testY"),
        ("train_set_x", "train_set_y", "test_set_x", "test_set_y"),
        ("training_data", "training_targets", "testing_data", "testing_targets"),
        ("dataset.train.images", "dataset.train.labels", "dataset.test.images", "dataset.test.labels"),
        ("mnist/train/data", "mnist/train/target", "mnist/test/data", "mnist/test/target"),
        ("fea", "gnd", "test_fea", "test_gnd"),
        ("inputs", "t", "test_inputs", "test_t"),
        ("samples", "classes", "test_samples", "test_classes"),
        ("train", "train_labels", "test", "test_labels"),
    ],
)
def test_conventional_array_names_are_mapped_to_features_and_labels(x: str, y: str, x_test: str, y_test: str) -> None:
    content = {y_test: Y[:2], x_test: X[:2], y: Y, x: X}
    selection = select_arrays(arrays(**content), PATH)
    assert selection.names == {"x": x, "y": y, "x_test": x_test, "y_test": y_test}
    assert selection.notes == []


@pytest.mark.parametrize("name", ["names", "pretraining", "test_10_images_", "x_mean", "writers", "id", "", "mapping"])
def test_unrelated_array_names_are_not_parsed_as_features_or_labels(name: str) -> None:
    assert parse_array_name(name) is None


def test_ambiguous_feature_or_label_arrays_raise_data_error() -> None:
    with pytest.raises(DataError, match=r"^Both 'data' and 'images' in a\.npz could be the features\. Keep only one"):
        select_arrays(arrays(data=X, images=X, y=Y), PATH)
    with pytest.raises(
        DataError, match=r"'fine_labels' and 'coarse_labels' .* the labels\. Select the labels with --labels\.$"
    ):
        select_arrays(arrays(data=X, fine_labels=Y, coarse_labels=Y), PATH)


def test_label_detection_ignores_arrays_that_hold_class_names_or_row_indices() -> None:
    contents = select_arrays(arrays(x=X, target=Y, classes=["cat", "dog"], t=[0.1, 0.2, 0.3, 0.4]), PATH)
    assert contents.names == {"x": "x", "y": "target"}
    assert select_arrays(arrays(x=X, classes=["cat", "dog"]), PATH).names == {"x": "x"}
    assert select_arrays(arrays(x=X, train=[0, 1], test=[2, 3]), PATH).names == {"x": "x"}  # row indices of the splits


def test_labels_option_selects_the_label_array() -> None:
    contents = arrays(data=X, fine_train=Y, coarse_train=Y, test_data=X[:2], fine_test=Y[:2], coarse_test=Y[:2])
    selection = select_arrays(contents, PATH, "Fine-Train")
    assert selection.names == {"x": "data", "y": "fine_train", "x_test": "test_data", "y_test": "fine_test"}
    assert select_arrays(arrays(data=X, labels=Y), PATH, "none").names == {"x": "data"}
    assert select_arrays(arrays(data=X, labels=Y), PATH, "none").notes == []
    assert select_arrays(arrays(strange=X, a=Y, b=Y), PATH, "b").names == {"x": "strange", "y": "b"}
    with pytest.raises(UsageError, match=r"^a\.npz has no array 'c' .* one of data, labels, or pass --labels none"):
        select_arrays(arrays(data=X, labels=Y), PATH, "c")


def test_reader_reports_the_arrays_that_it_ignores() -> None:
    (note,) = select_arrays(arrays(x=X, scalar=3, **{f"w{number}": Y for number in range(8)}), PATH).notes
    assert note.startswith("Ignoring unused arrays in a.npz: w0, w1, w2, w3, w4 and 3 more. To use one, name it x, y,")
    (note,) = select_arrays(arrays(x=X, y=Y, x_val=X, valid_y=Y), PATH).notes
    assert note.startswith("Ignoring the validation set in a.npz (x_val, valid_y).")


@pytest.mark.parametrize(
    ("shapes", "roles"),
    [
        ([(9, 4)], ["x"]),
        ([(9, 4), (9,)], ["x", "y"]),
        ([(9, 4), (9, 3)], ["x", "y"]),
        ([(9, 4), (5, 4)], ["x", "x_test"]),
        ([(9, 4), (9,), (5, 4), (5,)], ["x", "y", "x_test", "y_test"]),
        ([(9, 4), (5, 4), (9,), (5,)], ["x", "x_test", "y", "y_test"]),
    ],
)
def test_unnamed_arrays_become_features_or_labels_based_on_order_and_shape(
    shapes: list[tuple[int, ...]], roles: list[str]
) -> None:
    selection = select_arrays(arrays(**{f"arr_{number}": np.zeros(shape) for number, shape in enumerate(shapes)}), PATH)
    assert selection.names == {role: f"arr_{number}" for number, role in enumerate(roles)}
    assert selection.notes[0].startswith(f"a.npz has no array named x. Using arr_0 {list(shapes[0])} as features")


def test_arrays_with_unrecognized_names_are_identified_by_their_shapes() -> None:
    selection = select_arrays(arrays(meas=X, species=[["a"], ["b"], ["b"], ["a"]], when="today"), PATH)
    assert selection.names == {"x": "meas", "y": "species"}
    assert selection.notes == ["a.npz has no array named x. Using meas [4, 3] as features, species [4, 1] as labels."]


@pytest.mark.parametrize(
    ("content", "contents"),
    [
        ({}, "found no arrays"),
        ({"one": X, "two": X}, "found one [4, 3], two [4, 3]"),
        ({"one": X, "id": Y, "kind": Y}, "found one [4, 3], id [4], kind [4]"),
        ({"0.weight": np.eye(4, 3), "0.bias": Y}, "found 0.weight [4, 3], 0.bias [4]"),
        ({"df/axis1": Y, "df/block0_values": X}, "found df/axis1 [4], df/block0_values [4, 3]"),
        ({"arr_0": X, "arr_1": X, "arr_2": X}, "found arr_0 [4, 3], arr_1 [4, 3], arr_2 [4, 3]"),
    ],
)
def test_unidentifiable_features_raise_an_error_that_lists_the_arrays(
    content: dict[str, object], contents: str
) -> None:
    message = f"Cannot identify the features in a.npz ({contents}). Name the features x and the labels y, or select"
    with pytest.raises(DataError, match=re.escape(message)):
        select_arrays(arrays(**content), PATH)


def test_file_with_one_array_per_class_takes_its_labels_from_the_array_names() -> None:
    """The mnist_all.mat file of many MATLAB courses has this layout."""
    parts = {f"train{label}": np.full((label + 1, 3), label) for label in (2, 0, 1)}
    contents = content_from_arrays(arrays(**parts, test0=X[:1], test2=X[1:3]), PATH)
    assert contents.y is not None
    assert contents.y.tolist() == contents.x[:, 0].tolist() == [0, 1, 1, 2, 2, 2]
    assert contents.x_test is not None
    assert contents.y_test is not None
    assert contents.x_test.tolist() == X[:3].tolist()
    assert contents.y_test.tolist() == [0, 2, 2]
    assert contents.notes == ("a.npz has one array per class, train0 to train2. Using their numbers as labels.",)


def test_minibatches_stacked_in_a_3d_array_are_flattened_to_one_row_per_example() -> None:
    rows, one_hot = np.arange(24.0).reshape(6, 4), np.eye(3)[[0, 1, 2, 2, 1, 0]]
    batches = {"batchdata": rows, "batchtargets": one_hot, "testbatchdata": rows, "testbatchtargets": one_hot}
    stacked = {name: np.stack([array[:2], array[2:4], array[4:]], axis=2) for name, array in batches.items()}
    contents = content_from_arrays(arrays(**stacked), PATH)
    for array, expected in (
        (contents.x, rows),
        (contents.y, one_hot),
        (contents.x_test, rows),
        (contents.y_test, one_hot),
    ):
        assert array is not None
        assert array.tolist() == expected.tolist()
