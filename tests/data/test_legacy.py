"""The settings of earlier releases reach every reader that depends on them."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import scipy.io
import torch
from PIL import Image

from anabranch.data import load_unscaled
from anabranch.errors import DataError

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")

X = np.random.default_rng(0).random((12, 3))
Y = np.arange(12) % 3


def write_array(path: Path, name: str, array: np.ndarray) -> None:
    if path.suffix == ".npz":
        np.savez(path, **{name: array})  # type: ignore[arg-type]
    elif path.suffix == ".mat":
        scipy.io.savemat(path, {name: array})
    elif path.suffix == ".pt":
        torch.save({name: torch.from_numpy(array)}, path)
    elif path.suffix == ".h5":
        with pytest.importorskip("h5py").File(path, "w") as file:
            file[name] = array
    elif path.suffix == ".parquet":
        pytest.importorskip("pyarrow")
        pd.DataFrame(array).add_prefix(name).to_parquet(path)
    else:
        np.savetxt(path, array, fmt="%g", delimiter=",")


@pytest.mark.parametrize("suffix", [".npz", ".mat", ".pt", ".h5", ".parquet", ".csv", ".tra"])
def test_separate_label_file_is_found_by_the_current_loader_but_not_by_the_legacy_one(
    tmp_path: Path, suffix: str
) -> None:
    write_array(path := tmp_path / f"x_train{suffix}", "array", X)
    write_array(tmp_path / f"y_train{suffix}", "y", Y)
    assert load_unscaled(str(path)).classes == 3
    assert load_unscaled(str(path), rules=3).classes == 0


def test_legacy_loader_ignores_a_separate_label_file_when_the_header_option_is_set(tmp_path: Path) -> None:
    write_array(path := tmp_path / "x_train.csv", "x", X)
    write_array(tmp_path / "y_train.csv", "y", Y)
    assert load_unscaled(str(path), header="no").classes == 3
    assert load_unscaled(str(path), header="no", rules=3).classes == 0


def test_legacy_loader_accepts_an_ambiguous_matlab_layout(tmp_path: Path) -> None:
    write_array(path := tmp_path / "a.mat", "x", np.random.default_rng(0).random((6, 50, 2)))
    assert len(load_unscaled(str(path), rules=3).train) == 6
    with pytest.raises(DataError, match="Cannot determine which axis"):
        load_unscaled(str(path))


def test_legacy_loader_rounds_16_bit_images_to_bytes(tmp_path: Path) -> None:
    for index in range(2):
        Image.fromarray(np.full((4, 4), 1000 + index, np.uint16)).save(tmp_path / f"{index}.png")
    assert load_unscaled(str(tmp_path)).train.features.dtype == torch.float32
    assert load_unscaled(str(tmp_path), rules=3).train.features.dtype == torch.uint8
