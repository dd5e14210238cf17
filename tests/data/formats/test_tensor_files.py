"""Tensor files: .pt, .pth and .safetensors."""

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch.utils.data import Subset, TensorDataset

from anabranch.data.formats.arrays.torch_files import read_safetensors, read_torch
from anabranch.errors import DataError, UsageError

X = torch.arange(12.0).reshape(4, 3)
Y = torch.tensor([0, 1, 2, 1])


@pytest.mark.parametrize(
    "content",
    [
        {"x": X, "y": Y},
        {"train": {"images": X, "labels": Y}},
        {"train": (X, Y), "epoch": 3},
        {"data": X, "targets": Y.tolist()},
        {"x": X.numpy(), "y": Y.numpy()},
        (X, Y),
        [X, Y],
        TensorDataset(X, Y),
        [(x, int(y)) for x, y in zip(X, Y, strict=True)],
    ],
)
def test_dicts_tuples_lists_and_tensor_datasets_are_read_from_pt_files(tmp_path: Path, content: Any) -> None:
    torch.save(content, tmp_path / "a.pt")
    loaded = read_torch(tmp_path / "a.pt")
    assert loaded.x.tolist() == X.tolist()
    assert loaded.y is not None
    assert loaded.y.tolist() == Y.tolist()
    assert not loaded.mapped


@pytest.mark.parametrize(
    "content", [(X, Y, X[:2], Y[:2]), ((X, Y), (X[:2], Y[:2])), {"train": (X, Y), "test": (X[:2], Y[:2])}]
)
def test_training_and_test_sets_are_read_from_one_file(tmp_path: Path, content: Any) -> None:
    torch.save(content, tmp_path / "a.pt")
    loaded = read_torch(tmp_path / "a.pt")
    assert loaded.x.tolist() == X.tolist()
    assert loaded.x_test is not None
    assert loaded.x_test.tolist() == X[:2].tolist()
    assert loaded.y_test is not None
    assert loaded.y_test.tolist() == Y[:2].tolist()


def test_test_set_is_loaded_from_a_matching_pt_file_in_the_same_folder(tmp_path: Path) -> None:
    torch.save((X.byte(), Y), tmp_path / "training.pt")
    torch.save((X[:2].byte(), Y[:2]), tmp_path / "test.pt")
    loaded = read_torch(tmp_path / "training.pt")
    assert loaded.x_test is not None
    assert loaded.x_test.tolist() == X[:2].tolist()
    assert loaded.y_test is not None
    assert loaded.y_test.tolist() == Y[:2].tolist()
    assert loaded.notes == (f"Using test.pt as the test set for {tmp_path / 'training.pt'}.",)
    assert read_torch(tmp_path / "test.pt").x_test is None
    for unusable in ({"model.weight": X}, (X[:, :2], Y)):
        torch.save(unusable, tmp_path / "test.pt")
        loaded = read_torch(tmp_path / "training.pt")
        assert loaded.x_test is None
        assert loaded.notes[0].startswith(f"Ignoring test.pt next to {tmp_path / 'training.pt'}, because ")


def test_features_and_labels_in_separate_pt_files_are_paired_by_file_name(tmp_path: Path) -> None:
    for name, tensor in {"X_train": X, "y_train": Y, "X_test": X[:2], "y_test": Y[:2]}.items():
        torch.save(tensor, tmp_path / f"{name}.pt")
    loaded = read_torch(tmp_path / "X_train.pt")
    assert loaded.x.tolist() == X.tolist()
    for array, expected in ((loaded.y, Y), (loaded.x_test, X[:2]), (loaded.y_test, Y[:2])):
        assert array is not None
        assert array.tolist() == expected.tolist()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64, torch.uint8, torch.bool])
@pytest.mark.parametrize("large", [True, False])
def test_tensors_of_every_dtype_load_unchanged_from_pt_and_safetensors_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dtype: torch.dtype, large: bool
) -> None:
    if large:
        monkeypatch.setattr("anabranch.data.formats.arrays.torch_files.MAP_ABOVE_BYTES", 10)
    torch.save({"x": X.to(dtype), "y": Y}, tmp_path / "a.pt")
    save_file({"train_images": X.to(dtype), "train_labels": Y}, tmp_path / "a.safetensors")
    for loaded in (read_torch(tmp_path / "a.pt"), read_safetensors(tmp_path / "a.safetensors")):
        assert loaded.x.tolist() == X.to(dtype).tolist()
        assert loaded.y is not None
        assert loaded.y.tolist() == Y.tolist()
        assert loaded.mapped == large
        loaded.x[:] = 0  # must not modify the file
    assert read_safetensors(tmp_path / "a.safetensors").x.tolist() == X.to(dtype).tolist()
    assert read_torch(tmp_path / "a.pt").x.tolist() == X.to(dtype).tolist()


def test_overwriting_a_small_file_does_not_change_loaded_data(tmp_path: Path) -> None:
    path = tmp_path / "a.safetensors"
    save_file({"x": X}, path)
    loaded = read_safetensors(path)
    path.write_bytes(bytes(path.stat().st_size))
    assert loaded.x.tolist() == X.tolist()


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (
            Subset(TensorDataset(X, Y), [0]),
            "{path} contains an object of type torch.utils.data.dataset.Subset, which cannot be loaded without "
            "executing code. Save only the tensors with: torch.save({'x': x, 'y': y}, 'a.pt')",
        ),
        (torch.nn.Linear(3, 4).state_dict(), "identify the features in {path} (found weight [4, 3], bias [4])"),
        ({"model": {"0.weight": X}, "epoch": 3}, "identify the features in {path} (found model.0.weight [4, 3])"),
        ([X, X, X], "identify the features and labels in the list in {path} (found 0 [4, 3], 1 [4, 3], 2 [4, 3])"),
        ("text", "identify the features in {path} (found no arrays)"),
    ],
)
def test_pt_file_without_usable_data_raises_data_error(tmp_path: Path, content: Any, message: str) -> None:
    torch.save(content, tmp_path / "a.pt")
    with pytest.raises(DataError, match=re.escape(message.replace("{path}", str(tmp_path / "a.pt")))):
        read_torch(tmp_path / "a.pt")


@pytest.mark.parametrize(("read", "suffix"), [(read_torch, ".pt"), (read_safetensors, ".safetensors")])
def test_missing_or_corrupt_tensor_file_raises(tmp_path: Path, read: Any, suffix: str) -> None:
    path = tmp_path / f"a{suffix}"
    with pytest.raises(UsageError, match=r"^File .* does not exist\. Check the path\.$"):
        read(path)
    torch.save({"x": X}, path) if suffix == ".pt" else save_file({"x": X}, path)
    intact = path.read_bytes()
    for content in (b"", b"hello, world", intact[:-20], np.random.default_rng(0).bytes(500)):
        path.write_bytes(content)
        with pytest.raises(DataError, match=rf"^{re.escape(str(path))} is corrupt.*again\.$"):
            read(path)


def test_format_that_torch_cannot_load_safely_is_refused_with_its_remedy(tmp_path):
    torch.save((X, Y), tmp_path / "a.pt", _use_new_zipfile_serialization=False)
    with pytest.raises(DataError, match="weights_only=False, and save it again"):
        read_torch(tmp_path / "a.pt")
