"""Which arrays are taken for what, by names and by shapes."""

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
def test_usual_names(x: str, y: str, x_test: str, y_test: str) -> None:
    content = {y_test: Y[:2], x_test: X[:2], y: Y, x: X}
    choice = select_arrays(arrays(**content), PATH)
    assert choice.names == {"x": x, "y": y, "x_test": x_test, "y_test": y_test}
    assert choice.notes == []


@pytest.mark.parametrize("name", ["names", "pretraining", "test_10_images_", "x_mean", "writers", "id", "", "mapping"])
def test_names_that_say_nothing(name: str) -> None:
    assert parse_array_name(name) is None


def test_two_arrays_for_one_role() -> None:
    with pytest.raises(DataError, match=r"^a\.npz holds both 'data' and 'images': keep only one of them\.$"):
        select_arrays(arrays(data=X, images=X, y=Y), PATH)
    with pytest.raises(DataError, match=r"holds both 'fine_labels' and 'coarse_labels': say which by --labels\.$"):
        select_arrays(arrays(data=X, fine_labels=Y, coarse_labels=Y), PATH)


def test_names_of_classes_are_no_labels() -> None:
    found = select_arrays(arrays(x=X, target=Y, classes=["cat", "dog"], t=[0.1, 0.2, 0.3, 0.4]), PATH)
    assert found.names == {"x": "x", "y": "target"}
    assert select_arrays(arrays(x=X, classes=["cat", "dog"]), PATH).names == {"x": "x"}
    assert select_arrays(arrays(x=X, train=[0, 1], test=[2, 3]), PATH).names == {"x": "x"}  # the rows of either part


def test_labels_that_the_user_names() -> None:
    found = arrays(data=X, fine_train=Y, coarse_train=Y, test_data=X[:2], fine_test=Y[:2], coarse_test=Y[:2])
    choice = select_arrays(found, PATH, "Fine-Train")
    assert choice.names == {"x": "data", "y": "fine_train", "x_test": "test_data", "y_test": "fine_test"}
    assert select_arrays(arrays(data=X, labels=Y), PATH, "none").names == {"x": "data"}
    assert select_arrays(arrays(data=X, labels=Y), PATH, "none").notes == []
    assert select_arrays(arrays(strange=X, a=Y, b=Y), PATH, "b").names == {"x": "strange", "y": "b"}
    with pytest.raises(UsageError, match=r"^a\.npz has no array 'c' for --labels: choose one of data, labels, or none"):
        select_arrays(arrays(data=X, labels=Y), PATH, "c")


def test_what_is_not_used_is_told() -> None:
    (told,) = select_arrays(arrays(x=X, scalar=3, **{f"w{number}": Y for number in range(8)}), PATH).notes
    assert told.startswith("not used of a.npz: w0, w1, w2, w3, w4 and 3 more. Name what you want to be used x, y,")
    (told,) = select_arrays(arrays(x=X, y=Y, x_val=X, valid_y=Y), PATH).notes
    assert told.startswith("not used of a.npz: x_val, valid_y, a validation part.")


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
def test_arrays_without_names(shapes: list[tuple[int, ...]], roles: list[str]) -> None:
    choice = select_arrays(arrays(**{f"arr_{number}": np.zeros(shape) for number, shape in enumerate(shapes)}), PATH)
    assert choice.names == {role: f"arr_{number}" for number, role in enumerate(roles)}
    assert choice.notes[0].startswith(f"a.npz does not name its features x: arr_0 {list(shapes[0])} was taken for")


def test_shapes_that_leave_one_reading() -> None:
    choice = select_arrays(arrays(meas=X, species=[["a"], ["b"], ["b"], ["a"]], when="today"), PATH)
    assert choice.names == {"x": "meas", "y": "species"}
    assert choice.notes == [
        "a.npz does not name its features x: meas [4, 3] was taken for the features, "
        "species [4, 1] was taken for their labels."
    ]


@pytest.mark.parametrize(
    ("content", "found"),
    [
        ({}, "it has no arrays"),
        ({"one": X, "two": X}, "it has one [4, 3], two [4, 3]"),
        ({"one": X, "id": Y, "kind": Y}, "it has one [4, 3], id [4], kind [4]"),
        ({"0.weight": np.eye(4, 3), "0.bias": Y}, "it has 0.weight [4, 3], 0.bias [4]"),
        ({"df/axis1": Y, "df/block0_values": X}, "it has df/axis1 [4], df/block0_values [4, 3]"),
        ({"arr_0": X, "arr_1": X, "arr_2": X}, "it has arr_0 [4, 3], arr_1 [4, 3], arr_2 [4, 3]"),
    ],
)
def test_no_features(content: dict[str, object], found: str) -> None:
    sentence = f"a.npz has no features under a usual name ({found}): name the features x and their labels y, or say"
    with pytest.raises(DataError, match=re.escape(sentence)):
        select_arrays(arrays(**content), PATH)


def test_an_array_for_each_class() -> None:
    """As in the mnist_all.mat of many MATLAB courses."""
    parts = {f"train{label}": np.full((label + 1, 3), label) for label in (2, 0, 1)}
    found = content_from_arrays(arrays(**parts, test0=X[:1], test2=X[1:3]), PATH)
    assert found.y is not None
    assert found.y.tolist() == found.x[:, 0].tolist() == [0, 1, 1, 2, 2, 2]
    assert found.x_test is not None
    assert found.y_test is not None
    assert found.x_test.tolist() == X[:3].tolist()
    assert found.y_test.tolist() == [0, 2, 2]
    assert found.notes == ("a.npz has an array for each class: the numbers in train0 to train2 are the labels.",)


def test_hintons_batches() -> None:
    rows, hot = np.arange(24.0).reshape(6, 4), np.eye(3)[[0, 1, 2, 2, 1, 0]]
    batches = {"batchdata": rows, "batchtargets": hot, "testbatchdata": rows, "testbatchtargets": hot}
    stacked = {name: np.stack([array[:2], array[2:4], array[4:]], axis=2) for name, array in batches.items()}
    found = content_from_arrays(arrays(**stacked), PATH)
    for array, expected in ((found.x, rows), (found.y, hot), (found.x_test, rows), (found.y_test, hot)):
        assert array is not None
        assert array.tolist() == expected.tolist()
