import os
import re
import subprocess
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import scipy.io
import torch
from data_helpers import write_idx_folder
from sklearn.datasets import load_digits

from anabranch.data import SOURCES, check_unit_interval, load
from anabranch.data.sources import load_unscaled, report_out_of_memory
from anabranch.errors import DataError, UsageError
from anabranch.migrations.data import find_upgrade
from anabranch.utils.notices import Notice

HOME = os.environ.get("ANABRANCH_DATA")
needs_real_data = pytest.mark.skipif(not HOME, reason="ANABRANCH_DATA is not set: no folder with the real data")


def save(path: Path, n: int = 10) -> str:
    np.savez(path, x=np.arange(2.0 * n).reshape(n, 2), y=np.arange(n) % 2)
    return str(path)


@pytest.mark.parametrize("file_located", [True, False])
def test_built_in_digits_dataset_equals_that_of_scikit_learn(
    file_located: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The data are the same whether or not scikit-learn's data file can be located directly."""
    if not file_located:
        monkeypatch.setattr("importlib.util.find_spec", Mock(return_value=None))
    parts, reference = SOURCES["digits"](), load_digits()
    assert parts.train.features.tolist() == reference.data.tolist()
    assert parts.train.labels is not None
    assert parts.train.labels.tolist() == reference.target.tolist()
    assert parts.image_shape == (8, 8)


@pytest.mark.processes
def test_loading_digits_does_not_import_scikit_learn() -> None:
    code = "import sys; from anabranch.data import load; load('digits'); sys.exit('sklearn' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_digits_are_split_and_scaled_to_the_unit_interval() -> None:
    dataset = load("digits")
    assert (len(dataset.train), len(dataset.test), dataset.classes) == (1438, 359, 10)
    assert dataset.image_shape == (8, 8)
    assert dataset.train.features.max() == 1
    unscaled = torch.cat([part.features for part in (dataset.train, dataset.test)]) * 16
    assert sorted(unscaled.tolist()) == sorted(load_digits().data.tolist())
    check_unit_interval(dataset.train, "digits")


def test_train_test_split_is_determined_by_the_seed(tmp_path: Path) -> None:
    path = save(tmp_path / "a.npz", 50)
    one, again, other = (load(path, seed=seed, scale="none") for seed in (1, 1, 2))
    assert torch.equal(one.test.features, again.test.features)
    assert not torch.equal(one.test.features, other.test.features)
    both = torch.cat([one.train.features, one.test.features])
    assert both.sort(0).values.tolist() == np.arange(100.0).reshape(50, 2).tolist()


@pytest.mark.parametrize(("n", "fraction", "held_out"), [(10, 0.2, 2), (2, 0.001, 1), (2, 0.999, 1), (7, 0.5, 4)])
def test_training_and_test_sets_are_nonempty_for_any_test_fraction(
    tmp_path: Path, n: int, fraction: float, held_out: int
) -> None:
    dataset = load(save(tmp_path / "a.npz", n), test_fraction=fraction)
    assert len(dataset.test) == held_out
    assert len(dataset.train) == n - held_out


def test_validation_set_is_split_from_the_training_set(tmp_path: Path) -> None:
    path = save(tmp_path / "a.npz", 50)
    full, validated = (load(path, seed=1, scale="none", validation_fraction=part) for part in (0, 0.25))
    assert (len(validated.train), len(validated.test)) == (30, 10)
    both = torch.cat([validated.train.features, validated.test.features])
    assert both.sort(0).values.tolist() == full.train.features.sort(0).values.tolist()
    again, other = (load(path, seed=seed, scale="none", validation_fraction=0.25) for seed in (1, 2))
    assert torch.equal(validated.test.features, again.test.features)
    assert not torch.equal(validated.test.features, other.test.features)


def test_validation_set_is_never_taken_from_a_predefined_test_set(tmp_path: Path) -> None:
    full = load(str(write_idx_folder(tmp_path)))
    validated = load(str(tmp_path), validation_fraction=0.2)
    assert (len(validated.train), len(validated.test)) == (24, 6)
    rows = [row.tolist() for row in validated.test.features]
    assert all(row in full.train.features.tolist() for row in rows)


def test_class_count_is_inferred_and_can_be_overridden(tmp_path: Path) -> None:
    path = save(tmp_path / "a.npz")
    assert load(path).classes == 2
    assert load(path, classes=5).classes == 5


@pytest.mark.parametrize(
    ("highest", "n", "accepted"), [(999, 10, True), (1000, 10, False), (2_000_000_000, 10, False), (2025, 2026, True)]
)
def test_implausibly_large_labels_require_an_explicit_class_count(
    tmp_path: Path, highest: int, n: int, accepted: bool
) -> None:
    y = np.zeros(n, int)
    y[n // 2] = highest
    np.savez(tmp_path / "a.npz", x=np.zeros((n, 2)), y=y)
    path = str(tmp_path / "a.npz")
    if accepted:
        assert load(path).classes == highest + 1
    else:
        message = f"up to {highest:,}, but there are only 10 examples, .* Number the classes from 0, .* with classes"
        with pytest.raises(DataError, match=message):
            load(path)
    assert load(path, classes=highest + 1).classes == highest + 1
    assert load(path, regression=True).classes == highest + 1
    assert load_unscaled(path).classes == highest + 1  # evaluation data may have few examples


@pytest.mark.parametrize(
    ("y", "expected", "classes"),
    [
        (np.array([3, 0, 2, 1]), [3, 0, 2, 1], 4),  # these could be class indices
        (np.array([3, 0, -2, 1]), [3.0, 0.0, -2.0, 1.0], 0),
        (np.array([[3, 0], [0, 1], [2, 2], [1, 0]]), [[3.0, 0.0], [0.0, 1.0], [2.0, 2.0], [1.0, 0.0]], 0),
        (np.array([3.0, 0.0, 2.0, 1.0]), [3.0, 0.0, 2.0, 1.0], 0),
        (np.array([[0.5], [0.0], [2.0], [1.0]]), [[0.5], [0.0], [2.0], [1.0]], 0),
    ],
)
@pytest.mark.parametrize("kind", ["npz", "npy"])
def test_regression_targets_keep_their_values_and_shape(
    tmp_path: Path, kind: str, y: Any, expected: list[Any], classes: int
) -> None:
    x = np.arange(8.0).reshape(4, 2)
    if kind == "npz":
        np.savez(tmp_path / "a.npz", x=x, y=y, x_test=x, y_test=y)
    else:
        np.save(tmp_path / "a.npy", x)
        np.save(tmp_path / "a.labels.npy", y)
    dataset = load(str(tmp_path / f"a.{kind}"), regression=True)
    assert dataset.classes == classes
    labels = dataset.train.labels
    assert labels is not None
    assert labels.is_floating_point() == (y.dtype.kind == "f")
    loaded = labels.tolist()
    assert loaded == expected if kind == "npz" else all(row in expected for row in loaded)


def test_labels_option_for_a_builtin_dataset_is_ignored_with_a_warning() -> None:
    with pytest.warns(Notice, match="Ignoring labels 'last', because the dataset digits has fixed labels"):
        load("digits", labels="last")


def test_training_targets_become_floats_when_the_test_targets_are_floats(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.eye(3), y=[1, 2, 0], x_test=np.eye(3), y_test=[0.5, 1, 2])
    dataset = load(str(tmp_path / "a.npz"), regression=True)
    assert dataset.train.labels is not None
    assert dataset.train.labels.is_floating_point()


def test_idx_folder_is_loaded_and_scaled_by_255(tmp_path: Path) -> None:
    dataset = load(str(write_idx_folder(tmp_path)))
    assert (len(dataset.train), len(dataset.test), dataset.image_shape) == (30, 10, (4, 4))
    assert next(dataset.train.chunks()).x.max() <= 1
    raw = load(str(tmp_path), scale="none")
    assert torch.allclose(next(raw.train.chunks()).x / 255, next(dataset.train.chunks()).x)


@pytest.mark.parametrize("folder", ["", "mnist"])
def test_mnist_is_loaded_from_the_anabranch_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    write_idx_folder(tmp_path / folder)
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path))
    assert len(load("mnist").train) == 30


@pytest.mark.parametrize("name", ["ex4data1.mat", "coursera_digits/ex4data1_u8.mat"])
def test_coursera_digits_are_loaded_from_the_anabranch_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    scipy.io.savemat(tmp_path / name, {"X": np.zeros((20, 400)), "y": np.arange(20) % 10 + 1})
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path))
    dataset = load("coursera-digits")
    assert (len(dataset.train), dataset.classes, dataset.image_shape) == (16, 10, (20, 20))


@pytest.mark.parametrize("is_set", [True, False])
def test_missing_coursera_digits_raise_with_setup_instructions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_set: bool
) -> None:
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path) if is_set else "")
    where = f"there is no ex4data1.mat in {tmp_path}" if is_set else "ANABRANCH_DATA is not set"
    with pytest.raises(UsageError, match=re.escape(f"{where}. Its file has no licensed mirror to download from. Set")):
        load("coursera-digits")


@pytest.mark.parametrize("name", ["mnist", "coursera-digits"])
def test_nonexistent_anabranch_data_directory_raises_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    gone = tmp_path / "gone"
    monkeypatch.setenv("ANABRANCH_DATA", str(gone))
    with pytest.raises(UsageError, match=re.escape(f"ANABRANCH_DATA is {gone}, which is not a directory. Create it")):
        load(name)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("mnits", "Unknown dataset 'mnits'. Did you mean 'mnist'?"),
        ("digit", "Unknown dataset 'digit'. Did you mean 'digits'?"),
        ("zzzz", "Unknown dataset 'zzzz'. Choose one of: coursera-digits, digits, mnist."),
        ("", "Unknown dataset ''. Choose one of: coursera-digits, digits, mnist."),
        ("gone.npz", "Data path gone.npz does not exist. Pass an existing file or directory."),
        ("./gone", "Data path gone does not exist. Pass an existing file or directory."),
        ("a.doc", "Cannot determine the file type of a.doc. Use one of .csv, .tsv, .tab, "),
        ("folder", "Folder folder is empty. Pass a folder with IDX files "),
    ],
)
def test_unknown_dataset_name_or_unusable_path_raises_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.doc").touch()
    Path("folder").mkdir()
    with pytest.raises(UsageError, match=f"^{re.escape(message)}"):
        load(name)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"test_fraction": -0.1}, "The test fraction must be at least 0 and below 1, got -0.1."),
        ({"test_fraction": 1.0}, "The test fraction must be at least 0 and below 1, got 1.0."),
        ({"test_fraction": float("nan")}, "The test fraction must be at least 0 and below 1, got nan."),
        ({"validation_fraction": 1.5}, "The validation fraction must be at least 0 and below 1, got 1.5."),
        ({"scale": "standart"}, "Unknown scale 'standart'. Did you mean 'standard'?"),
        ({"classes": 0}, "The number of classes must be at least 1, got 0."),
    ],
)
def test_invalid_load_options_raise_usage_error(tmp_path: Path, options: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        load(save(tmp_path / "a.npz"), **options)


@pytest.mark.parametrize("kind", ["i8", "u1"])
def test_int64_images_are_stored_as_float32_unless_uint8_is_requested(tmp_path: Path, kind: str) -> None:
    images = np.arange(40 * 16).reshape(40, 4, 4) % 241
    np.savez(tmp_path / "a.npz", x=images.astype(kind), y=np.arange(40) % 2)
    loaded, narrow = (load(str(tmp_path / "a.npz"), narrow=narrow).train for narrow in (False, True))
    assert loaded.features.dtype == (torch.uint8 if kind == "u1" else torch.float32)
    assert narrow.features.dtype == torch.uint8
    assert float(loaded.take(torch.arange(32)).x.max()) == (1 if kind == "i8" else pytest.approx(240 / 255))


def test_float64_features_are_loaded_without_loss_of_precision(tmp_path: Path) -> None:
    x = np.random.default_rng(0).random((30, 3))
    np.savez(tmp_path / "a.npz", x=x, y=np.arange(30) % 2)
    loaded = load(str(tmp_path / "a.npz"), scale="none", dtype=torch.float64).train.take(
        torch.arange(24), torch.float64
    )
    assert {tuple(row) for row in loaded.x.tolist()} < {tuple(row) for row in x.tolist()}


@pytest.mark.parametrize(("reader", "n"), [(3, 10), (None, 40)])
def test_current_loader_keeps_csv_rows_that_start_with_a_comment_character(
    tmp_path: Path, reader: int | None, n: int
) -> None:
    """Earlier releases skipped these rows, and their runs must resume with the same data."""
    rows = "".join(f"{'A#%@'[i % 4]},{i / 8}\n" for i in range(40))
    (tmp_path / "signs.csv").write_text(f"sign,ink\n{rows}")
    with warnings.catch_warnings(action="ignore", category=Notice):
        loaded = load(str(tmp_path / "signs.csv"), labels="none" if reader else None, upgrade=find_upgrade(reader))
    assert len(loaded.train) + len(loaded.test) == n


@pytest.mark.parametrize(("names", "kind"), [("pixel{}", "pictures"), ("{}x7", "pictures"), ("question {}", "table")])
def test_column_names_decide_whether_a_csv_file_holds_images(tmp_path: Path, names: str, kind: str) -> None:
    x = np.random.default_rng(0).integers(0, 2, (40, 64)) * np.array([[80, *[1] * 63]])
    head = ",".join(["age" if names.startswith("q") else names.format(0), *map(names.format, range(1, 64)), "label"])
    np.savetxt(tmp_path / "a.csv", np.column_stack([x, np.arange(40) % 2]), "%d", ",", header=head, comments="")
    loaded = load(str(tmp_path / "a.csv"))
    assert loaded.preparation is not None
    assert loaded.preparation.kind == kind


def test_run_directory_passed_as_data_raises_usage_error(tmp_path: Path) -> None:
    for name in ("config.toml", "steps.jsonl", "samples.png"):
        (tmp_path / name).touch()
    with pytest.raises(UsageError, match=r"is a run directory\. .* anabranch export "):
        load(str(tmp_path))


def test_classes_option_for_unlabeled_data_raises_usage_error(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", np.zeros((4, 2)))
    assert load(str(tmp_path / "a.npy")).classes == 0
    with pytest.raises(UsageError, match=r"classes=3, but .* has no class labels\. Remove the classes option"):
        load(str(tmp_path / "a.npy"), classes=3)


def test_builtin_datasets_are_digits_mnist_and_coursera_digits() -> None:
    assert sorted(SOURCES) == ["coursera-digits", "digits", "mnist"]


@pytest.mark.slow
@needs_real_data
def test_real_mnist_has_the_published_example_counts_and_pixel_mean() -> None:
    dataset = load("mnist")
    assert (len(dataset.train), len(dataset.test), dataset.classes) == (60_000, 10_000, 10)
    assert dataset.image_shape == (28, 28)
    assert dataset.train.labels is not None
    assert dataset.train.labels[:5].tolist() == [5, 0, 4, 1, 9]
    mean = sum(float(batch.x.sum()) for batch in dataset.train.chunks()) / dataset.train.features.numel()
    assert mean == pytest.approx(0.1307, abs=1e-4)  # the mean that every MNIST recipe subtracts


@needs_real_data
def test_coursera_digits_have_balanced_classes_and_upright_images() -> None:
    dataset = load("coursera-digits")
    assert (len(dataset.train), len(dataset.test), dataset.classes) == (4000, 1000, 10)
    labels = torch.cat([part.labels for part in (dataset.train, dataset.test) if part.labels is not None])
    assert labels.bincount().tolist() == [500] * 10
    # The digit 1 is taller than wide, so an upright image has more ink in its middle columns than in its middle rows.
    ones = dataset.train.features[dataset.train.labels == 1].mean(0).view(20, 20)
    assert ones[:, 8:12].sum() > 1.5 * ones[8:12].sum()


@pytest.mark.parametrize("allocate", [torch.empty, np.empty])
def test_allocation_failure_is_reported_as_usage_error(allocate: Callable[[int], object]) -> None:
    message = "^Not enough memory to read photos. Use a machine"
    with pytest.raises(UsageError, match=message), report_out_of_memory("photos"):
        allocate(10**15)
