"""Tests of selecting the examples on which a run is evaluated, and of scaling new data like the training data."""

import json
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import scipy.io
import torch

from anabranch.api.selection import Selection, SplitName, load_other_split, load_run_split
from anabranch.data import (
    DataRecord,
    Examples,
    Scale,
    compute_fingerprint,
    load,
    load_unscaled,
    with_validation_split,
)
from anabranch.errors import DataError, UsageError
from anabranch.migrations.data import find_upgrade
from anabranch.migrations.first_release import fit_first_scaling
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables
from anabranch.utils.notices import Notice

X = np.arange(40, dtype=np.float32).reshape(20, 2)
Y = np.arange(20) % 2


def write_npz(folder: Path, name: str, x: Any = X, **more: Any) -> str:
    np.savez(folder / name, x=x, y=Y[: len(x)], **more)
    return str(folder / name)


def config(data: str, scale: Scale = "auto", validation: float = 0.0, reader: int | None = None) -> Config:
    options = {"data": data, "scale": scale, "validation_fraction": validation, "reader": reader}
    options |= {"holdout": "random"} if reader else {}
    return apply_tables(Config(), {"data": options, "training": {"seed": 3}}, "test")


def values(selection: Selection) -> torch.Tensor:
    return selection.examples.take(torch.arange(len(selection.examples))).x


def test_data_splits_reloaded_from_a_run_equal_those_used_in_training(tmp_path: Path) -> None:
    run = config(write_npz(tmp_path, "a.npz"), "standard")
    dataset = load(run.data.data, seed=3, scale="standard")
    parts: dict[SplitName, Examples] = {"test": dataset.test, "train": dataset.train}
    for part, examples in parts.items():
        selection = load_run_split(run, part)
        assert torch.equal(values(selection), examples.take(torch.arange(len(examples))).x)
        assert selection.name.endswith(f"a.npz, {'training' if part == 'train' else part} set")
        assert selection.classes == 2
    assert torch.equal(values(load_run_split(run)), values(load_run_split(run, "test")))


def test_run_with_a_validation_fraction_is_evaluated_on_the_validation_set(tmp_path: Path) -> None:
    run = config(write_npz(tmp_path, "a.npz"), validation=0.25)
    dataset = load(run.data.data, seed=3, validation_fraction=0.25)
    assert torch.equal(values(load_run_split(run)), dataset.test.features)
    assert "validation set" in load_run_split(run).name
    assert len(load_run_split(run, "test").examples) == 4
    assert len(load_run_split(run, "train").examples) == 12


def test_evaluation_defaults_to_the_test_set_if_the_run_kept_its_best_epoch(tmp_path: Path) -> None:
    """The validation set was already used to select that epoch."""
    run = apply_tables(config(write_npz(tmp_path, "a.npz"), validation=0.25), {"training": {"keep": "best"}}, "test")
    dataset = with_validation_split(load(run.data.data, seed=3), 0.25, seed=3)
    assert dataset.validation is not None
    data_record = DataRecord(compute_fingerprint(dataset.train, dataset.test, 2), dataset.preparation)
    assert torch.equal(values(load_run_split(run, data_note=data_record)), dataset.test.features)
    assert torch.equal(values(load_run_split(run, "validation", data_note=data_record)), dataset.validation.features)


def test_new_dataset_is_evaluated_in_full_unless_a_split_is_requested(tmp_path: Path) -> None:
    run, other = config(write_npz(tmp_path, "a.npz"), "none"), write_npz(tmp_path, "b.npz")
    everything = load_other_split(run, other)
    assert everything.name.endswith("b.npz, all examples")
    assert torch.equal(values(everything), torch.from_numpy(X))
    held_out = load_other_split(run, other, test_fraction=0.2)
    assert torch.equal(values(held_out), values(load_run_split(run, "test")))  # the same data, seed and fraction
    with_test = write_npz(tmp_path, "c.npz", x_test=X[:5], y_test=Y[:5])
    assert len(load_other_split(run, with_test).examples) == 5
    assert len(load_other_split(run, with_test, "train").examples) == 20
    missing: tuple[SplitName, ...] = ("train", "test", "validation")
    for part in missing:
        with pytest.raises(UsageError, match=f"has no separate {part}.* set.* Remove --part"):
            load_other_split(run, other, part)
    with pytest.raises(UsageError, match=r"has no separate validation set\. Remove --part"):
        load_run_split(run, "validation")


@pytest.mark.parametrize("scale", ["minmax", "standard"])
def test_new_data_are_scaled_like_the_training_data(scale: Scale, tmp_path: Path) -> None:
    run = config(write_npz(tmp_path, "a.npz", x_test=X, y_test=Y), scale)
    other = write_npz(tmp_path, "b.npz", X[:4] + 100)
    training = values(load_run_split(run, "train"))
    slope = (training[1] - training[0]) / torch.from_numpy(X[1] - X[0])
    assert torch.allclose(values(load_other_split(run, other)), training[:4] + 100 * slope, atol=1e-5)
    assert float(values(load_other_split(run, other, scale="minmax")).min()) == 0


@pytest.mark.parametrize("reader", [1, None])
def test_images_are_scaled_identically_for_every_stored_dtype(tmp_path: Path, reader: int | None) -> None:
    pixels = np.arange(20 * 64).reshape(20, 64) % 256
    stored = config(write_npz(tmp_path, "a.npz", pixels.astype(np.uint8)), reader=reader)
    scaled = config(write_npz(tmp_path, "b.npz", pixels / 255), reader=reader)
    expected = torch.from_numpy(pixels[:3] / 255).float()
    for run, others in ((stored, ("u1", "i2", "i8")), (scaled, ("u1", "i2", "i8", "f8"))):
        for dtype in others:
            other = write_npz(tmp_path, "c.npz", pixels[:3].astype(dtype))
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                assert torch.allclose(values(load_other_split(run, other)), expected)
            assert [str(warning.message).partition(": ")[2] for warning in caught] == (
                ["values 0 to 255 scaled to [0, 1], because the model was trained on values in [0, 1]."]
                if run is scaled
                else []
            )
    with pytest.warns(Notice, match=r"c\.npz is left unscaled, because it is already in \[0, 1\]"):
        selection = values(load_other_split(stored, write_npz(tmp_path, "c.npz", pixels[:3] / 255)))
    assert torch.allclose(selection, expected)


def test_new_data_far_outside_the_training_range_are_rejected(tmp_path: Path) -> None:
    run, other = config(write_npz(tmp_path, "a.npz", X / 39)), write_npz(tmp_path, "b.npz")
    with pytest.raises(UsageError, match=r"values from 0 to 39, but the model was trained on values in \[0, 1\]"):
        load_other_split(run, other)
    assert values(load_other_split(run, other, scale="none")).max() == 39


def test_new_data_with_wrong_feature_count_or_unknown_scaling_are_rejected(tmp_path: Path) -> None:
    run = config(write_npz(tmp_path, "a.npz"), "standard")
    narrow = write_npz(tmp_path, "b.npz", X[:, :1])
    with pytest.raises(UsageError, match=r"model has 2 inputs, but .*b\.npz has 1 feature.* same features"):
        load_other_split(run, narrow, width=2)
    with pytest.raises(UsageError, match=r"b\.npz has 1 feature.* training data .* has 2\. Use data with the same"):
        load_other_split(run, narrow)  # a custom module has no known input width
    Path(run.data.data).unlink()
    with pytest.raises(
        UsageError, match=r"scaling is unavailable \(The run's data are no longer .*\)\. Choose .* --scale"
    ):
        load_other_split(run, narrow)
    assert len(load_other_split(run, narrow, scale="none").examples) == 20


def test_training_data_modified_after_the_run_are_rejected(tmp_path: Path) -> None:
    """One more row changes the split, so training examples would leak into the test set."""
    run = config(write_npz(tmp_path, "a.npz"), "minmax", validation=0.25, reader=1)
    dataset = load(
        run.data.data, seed=3, scale="minmax", validation_fraction=0.25, holdout="random", upgrade=find_upgrade(1)
    )
    data_record = DataRecord(compute_fingerprint(dataset.train, dataset.test, dataset.classes))
    bytes_ = write_npz(tmp_path, "bytes.npz", X[:3].astype(np.uint8))
    assert len(load_run_split(run, "train", data_note=data_record).examples) == 12
    assert len(load_other_split(run, bytes_, data_note=data_record).examples) == 3
    np.savez(tmp_path / "a.npz", x=np.vstack([X, X[:1]]), y=np.append(Y, 0))
    with pytest.raises(UsageError, match=r"a\.npz has changed since .* \(13 examples instead of 12"):
        load_run_split(run, "train", data_note=data_record)
    with pytest.raises(UsageError, match=r"has changed since .* Choose a scaling with --scale"):
        load_other_split(run, bytes_, data_note=data_record)
    assert len(load_other_split(run, str(tmp_path / "a.npz"), scale="none", data_note=data_record).examples) == 21


def test_run_from_release_0_1_0_keeps_its_first_scaling(tmp_path: Path) -> None:
    """Release 0.1.0 divided binary values stored as bytes by 255."""
    run = config(write_npz(tmp_path, "a.npz", bits := (X % 3 > 1).astype(np.uint8)), reader=1)
    examples = Examples(torch.from_numpy(bits))
    splits = load_unscaled(run.data.data, seed=3, test_fraction=0.2, holdout="random", upgrade=find_upgrade(1))
    assert splits.test is not None
    first_scaling = fit_first_scaling(examples)
    data_record = DataRecord(
        compute_fingerprint(first_scaling.apply(splits.train), first_scaling.apply(splits.test), splits.classes)
    )
    assert values(load_run_split(run, "train")).max() == 1
    assert values(load_run_split(run, "train", data_note=data_record)).max() == np.float32(1 / 255)
    other = write_npz(tmp_path, "b.npz", bits[:4])
    assert torch.allclose(
        values(load_other_split(run, other, data_note=data_record)), torch.from_numpy(bits[:4] / np.float32(255))
    )


@pytest.mark.parametrize(
    ("run_labels", "other_labels", "expected"),
    [
        ([0, 1, 2, 3], [2, 3], [2, 3]),  # the file lacks the class 0
        ([0, 1, 2, 3], [1, 4], [0, 3]),  # the run has no class 4, so the file is 1-based
        ([1, 2, 3, 4], [2, 3], [1, 2]),
        ([1, 2, 3, 4], [0, 3], [0, 3]),  # the run has no class 0, so the file is 0-based
        ([-1, 1, -1, 1], [1, 1], [1, 1]),
        (["a", "b", "c", "d"], ["d", "b"], [3, 1]),
    ],
)
@pytest.mark.parametrize("reader", [1, None])
def test_labels_of_new_data_map_to_the_training_class_indices(
    run_labels: list[Any], other_labels: list[Any], expected: list[int], reader: int | None, tmp_path: Path
) -> None:
    if reader == 1 and run_labels[0] in (-1, "a"):
        pytest.skip("release 0.1.0 did not support these labels")
    scipy.io.savemat(tmp_path / "own.mat", {"X": X, "y": np.resize(run_labels, 20)})
    scipy.io.savemat(tmp_path / "other.mat", {"X": X[:2], "y": other_labels})
    run = config(str(tmp_path / "own.mat"), reader=reader)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        labels = load_other_split(run, str(tmp_path / "other.mat")).examples.labels
    assert labels is not None
    assert labels.tolist() == expected
    renumbered = expected != [sorted(set(run_labels)).index(label) for label in other_labels if label in run_labels]
    assert ["but the training labels started at" in str(warning.message) for warning in caught] == [True] * renumbered


def test_label_not_seen_in_training_raises_data_error(tmp_path: Path) -> None:
    run = config(write_npz(tmp_path, "a.npz"))
    np.savez(tmp_path / "b.npz", x=X[:2], y=[1, 7])
    with pytest.raises(DataError, match=r"Unknown label '7' .* the classes 0, 1\."):
        load_other_split(run, str(tmp_path / "b.npz"))


def test_csv_columns_are_matched_by_name(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a,b,class\n1,10,x\n2,30,y\n3,20,x\n4,10,y\n")
    run, other = config(str(tmp_path / "a.csv"), "none"), tmp_path / "b.csv"
    other.write_text("more,class,b,a\n7,y,10,1\n7,x,20,2\n")
    with pytest.warns(Notice, match=r"Ignoring column 'more' of .*b\.csv: not used in training\."):
        selection = load_other_split(run, str(other))
    assert values(selection).tolist() == [[1, 10], [2, 20]]
    assert selection.class_names == ("x", "y")
    other.write_text("class,c,a\ny,10,1\nx,20,2\n")
    with pytest.raises(DataError, match=r"column 'b', which is missing from .*b\.csv\. Add it"):
        load_other_split(run, str(other))


@pytest.mark.parametrize(
    ("header", "rows", "labels", "message"),
    [
        ("b,a,price", ("10,1,7", "20,2,8"), None, "Ignoring column 'price' of .*: not used in training"),
        ("b,a,vintner", ("10,1,Rossi", "20,2,Rossi"), None, "Ignoring column 'vintner'"),
        ("b,a,recommended", ("10,1,x", "20,2,y"), None, "Ignoring column 'recommended'"),
        ("vintner,Class,a,b", ("Rossi,y,1,10", "Bianchi,x,2,20"), [1, 0], "Ignoring column 'vintner'"),
        ("species,a,b", ("y,1,10", "x,2,20"), [1, 0], "Using column 'species' of .* as the labels, .* 'class'"),
    ],
)
@pytest.mark.parametrize("options", [{}, {"labels": "class"}, {"labels": "last"}])
def test_label_column_is_identified_by_its_name(
    header: str, rows: tuple[str, ...], labels: list[int] | None, message: str, options: dict[str, Any], tmp_path: Path
) -> None:
    (tmp_path / "a.csv").write_text("a,b,class\n1,10,x\n2,30,y\n3,20,x\n4,10,y\n")
    run = apply_tables(config(str(tmp_path / "a.csv"), "none"), {"data": options}, "test")
    (tmp_path / "b.csv").write_text("\n".join((header, *rows)) + "\n")
    with pytest.warns(Notice, match=message):
        selection = load_other_split(run, str(tmp_path / "b.csv"))
    assert values(selection).tolist() == [[1, 10], [2, 20]]
    assert (selection.examples.labels if labels is None else selection.examples.labels.tolist()) == labels


def test_label_column_is_guessed_with_a_warning_if_its_name_is_unknown(tmp_path: Path) -> None:
    """The metadata that an earlier release saved lacks the name of the label column."""
    (tmp_path / "a.csv").write_text("a,b,class\n1,10,x\n2,30,y\n3,20,x\n4,10,y\n")
    run = config(str(tmp_path / "a.csv"), "none")
    dataset = load(run.data.data, seed=3, scale="none", upgrade=find_upgrade(4))
    content = json.loads(DataRecord(compute_fingerprint(dataset.train, dataset.test, 2), dataset.preparation).as_json())
    assert content.pop("label_column") == "class"
    data_record = DataRecord.from_json(json.dumps(content))
    for header, labels in (("kind", [1, 0]), ("class", [1, 0])):
        (tmp_path / "b.csv").write_text(f"{header},b,a\ny,10,1\nx,20,2\n")
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            selection = load_other_split(run, str(tmp_path / "b.csv"), data_note=data_record)
        assert ["as the labels" in str(warning.message) for warning in caught] == [True] * (header == "kind")
        assert selection.examples.labels is not None
        assert selection.examples.labels.tolist() == labels
    (tmp_path / "b.csv").write_text("price,b,a\n7,10,1\n8,20,2\n")
    with pytest.warns(Notice, match="Ignoring column 'price'"):
        assert load_other_split(run, str(tmp_path / "b.csv"), data_note=data_record).examples.labels is None


def test_missing_column_or_value_is_reported_even_if_the_csv_has_extra_columns(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a,b,class\n1,10,x\n2,30,y\n3,20,x\n4,10,y\n")
    run, other = config(str(tmp_path / "a.csv"), "none"), tmp_path / "b.csv"
    for text, message in (
        ("a,price\n1,7\n2,8\n", r"column 'b', which is missing from .*b\.csv\. Add it\."),
        ("a,b,price\n1,,7\n2,,8\n", r"column 'b', which is empty in .*b\.csv\. Fill in"),
        ("a,b,price\n1,10,7\n2,,8\n", r"missing value in line 3, column 'b' of .*b\.csv\. Fill in"),
    ):
        other.write_text(text)
        with pytest.raises(DataError, match=message):
            load_other_split(run, str(other))


def test_column_names_match_regardless_of_case_and_separators(tmp_path: Path) -> None:
    """Otherwise the columns would silently be used in the wrong order."""
    (tmp_path / "a.csv").write_text("blood pressure,age,class\n1,10,x\n2,30,y\n3,20,x\n4,10,y\n")
    run, other = config(str(tmp_path / "a.csv"), "none"), tmp_path / "b.csv"
    for header in ("class,AGE,BLOOD PRESSURE", "class,age,Blood_Pressure"):
        other.write_text(f"{header}\ny,10,1\nx,20,2\n")
        assert values(load_other_split(run, str(other))).tolist() == [[1, 10], [2, 20]]


def test_columns_with_unknown_names_are_matched_by_position_with_a_warning(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a,b,class\n1,10,x\n2,30,y\n3,20,x\n4,10,y\n")
    run, other = config(str(tmp_path / "a.csv"), "none"), tmp_path / "b.csv"
    other.write_text("f1,f2,class\n1,10,y\n2,20,x\n")
    with pytest.warns(Notice, match=r"by position: 'f1' as 'a', and so on\."):
        assert values(load_other_split(run, str(other))).tolist() == [[1, 10], [2, 20]]


def test_new_data_are_scaled_from_saved_metadata_after_training_data_are_deleted(tmp_path: Path) -> None:
    run = config(write_npz(tmp_path, "a.npz"))
    dataset = load(run.data.data, seed=3)
    data_record = DataRecord.from_json(
        DataRecord(compute_fingerprint(dataset.train, dataset.test, dataset.classes), dataset.preparation).as_json()
    )
    other = write_npz(tmp_path, "b.npz", X[::-1])
    expected = values(load_other_split(run, other))
    Path(run.data.data).unlink()
    assert torch.equal(values(load_other_split(run, other, data_note=data_record)), expected)
    with pytest.raises(UsageError, match="scaling is unavailable"):
        load_other_split(run, other)
