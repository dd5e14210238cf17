"""Saving and loading estimators: exact round trips without pickle, and clear errors for invalid files."""

import json
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from estimators_data import CLOUDS, NAMES, NUMBERS, PATTERNS
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors import safe_open
from safetensors.torch import save_file
from sklearn.base import BaseEstimator, clone

from anabranch import BernoulliRBM, DBNClassifier, MLPClassifier
from anabranch.estimators.persistence import Packer, unpack
from anabranch.optim import Rule
from anabranch.strategies import Averaging, Downpour, Hosting, TaskState

RBM = BernoulliRBM(5, n_iter=2, random_state=3, momentum=0.5)
MLP = MLPClassifier((6,), max_iter=2, random_state=3, workers=2, strategy=Averaging(every=4))
DBN = DBNClassifier([6, 5], pretrain_iter=1, max_iter=2, random_state=3)


def save_and_load(estimator: Any, path: Path) -> Any:
    estimator.save(path)
    return type(estimator).load(path)


def assert_equal(one: Any, other: Any) -> None:
    """Assert recursively that values and types are identical."""
    assert type(one) is type(other)
    match one:
        case np.ndarray():
            assert one.dtype == other.dtype
            np.testing.assert_array_equal(one, other)
        case torch.Tensor():
            assert one.dtype == other.dtype
            assert torch.equal(one, other)
        case list() | tuple():
            assert len(one) == len(other)
            for actual, reference in zip(one, other, strict=True):
                assert_equal(actual, reference)
        case dict():
            assert one.keys() == other.keys()
            for key in one:
                assert_equal(one[key], other[key])
        case np.random.RandomState():
            assert_equal(one.get_state(), other.get_state())
        case BernoulliRBM():
            assert_equal(vars(one), vars(other))
        case TaskState():
            assert_equal((one.errors, one.steps, one.tensors), (other.errors, other.steps, other.tensors))
        case _:
            assert one == other


STREAM = np.random.RandomState(5)
FACTORIES: dict[str, Callable[[], Any]] = {
    "RBM": lambda: clone(RBM).fit(PATTERNS),
    "RBM partial_fit": lambda: clone(RBM).set_params(random_state=STREAM).partial_fit(PATTERNS).partial_fit(PATTERNS),
    "MLP": lambda: clone(MLP).fit(CLOUDS, NAMES),
    "MLP partial_fit": lambda: clone(MLP).partial_fit(CLOUDS, NAMES.astype(object), classes=NAMES.astype(object)),
    "MLP boolean labels": lambda: clone(MLP).fit(CLOUDS, NUMBERS == 1),
    "DBN": lambda: clone(DBN).fit(CLOUDS, NUMBERS.astype(np.float32)),
    "unfitted": lambda: clone(DBN),
}


@pytest.mark.parametrize("make_estimator", FACTORIES.values(), ids=FACTORIES)
def test_save_and_load_restore_all_attributes(make_estimator: Callable[[], Any], tmp_path: Path) -> None:
    estimator = make_estimator()
    loaded = save_and_load(estimator, tmp_path / "kept")
    assert loaded is not estimator
    assert_equal(vars(loaded), vars(estimator))
    assert [path.name for path in tmp_path.iterdir()] == ["kept"]


def test_class_weights_keep_their_labels(tmp_path: Path) -> None:
    MLPClassifier(class_weight={0: 2, np.int64(1): 0.5}).save(tmp_path / "saved")
    assert MLPClassifier.load(tmp_path / "saved").class_weight == {0: 2, 1: 0.5}


def test_loaded_classifier_gives_bitwise_identical_predictions(tmp_path: Path) -> None:
    for classifier in (clone(MLP), clone(DBN)):
        loaded = save_and_load(classifier.fit(CLOUDS, NAMES), tmp_path / "kept")
        np.testing.assert_array_equal(loaded.predict_proba(CLOUDS), classifier.predict_proba(CLOUDS))
        np.testing.assert_array_equal(loaded.predict(CLOUDS), classifier.predict(CLOUDS))


def test_partial_fit_after_loading_equals_partial_fit_without_saving(tmp_path: Path) -> None:
    rbm = clone(RBM).partial_fit(PATTERNS)
    loaded = save_and_load(rbm, tmp_path / "kept")
    for one in (rbm, loaded):
        one.partial_fit(PATTERNS)
    np.testing.assert_array_equal(loaded.components_, rbm.components_)
    np.testing.assert_array_equal(loaded.gibbs(PATTERNS), rbm.gibbs(PATTERNS))
    mlp = clone(MLP).partial_fit(CLOUDS, NAMES, classes=NAMES)
    other = save_and_load(mlp, tmp_path / "kept")
    for each in (mlp, other):
        each.partial_fit(CLOUDS, NAMES)
    assert_equal(other.coefs_, mlp.coefs_)


def test_saved_file_is_safetensors_with_json_metadata(tmp_path: Path) -> None:
    clone(RBM).fit(PATTERNS).save(tmp_path / "rbm.safetensors")
    with safe_open(tmp_path / "rbm.safetensors", framework="np") as file:
        assert {"components_", "intercept_hidden_", "intercept_visible_", "h_samples_"} == set(file.keys())
        metadata = json.loads(file.metadata()["anabranch"])
    assert metadata["format"] == 2
    assert metadata["estimator"]["of"]["n_components"] == 5


def test_load_rejects_missing_truncated_and_unrelated_files(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with pytest.raises(FileNotFoundError):
        BernoulliRBM.load(path)
    with pytest.raises(IsADirectoryError, match=r"is a directory\. Pass a file written by BernoulliRBM\.save"):
        BernoulliRBM.load(tmp_path)
    clone(MLP).save(path)
    with pytest.raises(ValueError, match=r"was saved by MLPClassifier\. Load it with MLPClassifier\.load\."):
        BernoulliRBM.load(path)
    content = path.read_bytes()
    path.write_bytes(content[: len(content) // 2])
    with pytest.raises(ValueError, match=r"is damaged or was not written by BernoulliRBM\.save"):
        BernoulliRBM.load(path)
    for metadata in ({}, {"anabranch": "[1]"}, {"anabranch": "{}"}):
        save_file({"w": torch.zeros(1)}, path, metadata)
        with pytest.raises(ValueError, match="does not contain an estimator"):
            BernoulliRBM.load(path)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"format": 3, "version": "9.0"}, r"was saved by Anabranch 9\.0 in a format that this version cannot read"),
        ({"estimator": {"is": "BernoulliRBM", "of": {"w": {"is": "array", "of": "v"}}}}, "is damaged"),
        ({"estimator": {"is": "BernoulliRBM"}}, "is damaged"),
        ({"estimator": 3}, "does not contain an estimator"),
        ({"estimator": {"is": "BernoulliRBM", "of": {"w": {"is": "Rule", "of": {"momentum": 2}}}}}, "is damaged"),
        ({"estimator": {"is": "BernoulliRBM", "of": {"w": {"is": "os.system", "of": {}}}}}, "is damaged"),
    ],
)
def test_load_rejects_newer_formats_and_invalid_metadata(change: dict[str, Any], message: str, tmp_path: Path) -> None:
    metadata = {"format": 2, "version": "0.1.0", "estimator": {"is": "BernoulliRBM", "of": {}}}
    save_file({"w": torch.zeros(1)}, tmp_path / "file", {"anabranch": json.dumps(metadata | change)})
    with pytest.raises(ValueError, match=message):
        BernoulliRBM.load(tmp_path / "file")


@dataclass(frozen=True)
class CustomStrategy(Averaging):
    """A user-defined strategy that is not registered."""


def test_failed_save_raises_and_keeps_the_existing_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    clone(MLP).save(path)
    before = path.read_bytes()
    with pytest.raises(TypeError, match=r"Cannot save .*strategy=CustomStrategy.*: its type is not supported"):
        clone(MLP).set_params(strategy=CustomStrategy()).save(path)
    with pytest.raises(OSError, match=r"Cannot save the estimator to .*: No such file or directory"):
        clone(MLP).save(tmp_path / "nowhere" / "file")
    assert path.read_bytes() == before


@pytest.mark.parametrize("estimator", [RBM, MLP, DBN], ids=["RBM", "MLP", "DBN"])
def test_pickled_estimator_gives_identical_outputs(estimator: BaseEstimator) -> None:
    fitted = clone(estimator).fit(CLOUDS, NAMES)
    loaded = pickle.loads(pickle.dumps(fitted))
    method = "transform" if isinstance(fitted, BernoulliRBM) else "predict_proba"
    np.testing.assert_array_equal(getattr(loaded, method)(CLOUDS), getattr(fitted, method)(CLOUDS))


numbers = st.one_of(st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False), st.text())
arrays = st.builds(
    lambda dtype, shape, order: np.asarray(np.arange(np.prod(shape)).reshape(shape), dtype=dtype, order=order),
    st.sampled_from(["float32", "float64", "int8", "uint64", "bool", "<U3", "object"]),
    st.lists(st.integers(0, 3), min_size=1, max_size=3),
    st.sampled_from(["C", "F"]),
)
values = st.recursive(
    st.one_of(numbers, arrays, st.just(Rule("adam", 0.01)), st.just(Downpour(hosting=Hosting(placing="hashed")))),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.lists(inner, max_size=3).map(tuple),
        st.dictionaries(st.text(max_size=3), inner, max_size=3),
    ),
)


@pytest.mark.slow
@settings(max_examples=50)
@given(values)
def test_pack_and_unpack_round_trip_nested_values(value: Any) -> None:
    packer = Packer()
    packed = json.loads(json.dumps(packer.pack(value, "value")))
    assert_equal(unpack(packed, packer.tensors), value)
