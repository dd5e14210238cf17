"""A table saved in any format that preserves row order loads as a bitwise identical dataset."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pandas as pd
import pytest
import scipy.io
import torch
from safetensors.numpy import save_file
from sklearn.datasets import dump_svmlight_file, load_digits, load_wine

from anabranch.data import Dataset, load

Array = np.ndarray[Any, Any]


def save_arff(x: Array, y: Array, file: Path) -> None:
    names = "".join(f"@attribute f{n} numeric\n" for n in range(x.shape[1]))
    rows = "\n".join(",".join(map(repr, [*row, int(label)])) for row, label in zip(x.tolist(), y, strict=True))
    file.write_text(f"@relation table\n{names}@attribute class {{0,1,2,3,4,5,6,7,8,9}}\n@data\n{rows}\n")


def frame(x: Array, y: Array) -> pd.DataFrame:
    return pd.DataFrame(x, columns=[f"f{n}" for n in range(x.shape[1])]).assign(label=y)


def save_hdf5(x: Array, y: Array, file: Path) -> None:
    with h5py.File(file, "w") as content:
        content["x"], content["y"] = x, y


WRITERS: dict[str, Callable[[Array, Array, Path], Any]] = {
    "csv": lambda x, y, file: frame(x, y).to_csv(file, index=False),
    "german.csv": lambda x, y, file: frame(x, y).to_csv(file, index=False, sep=";", decimal=","),
    "utf16.tsv": lambda x, y, file: frame(x, y).to_csv(file, index=False, sep="\t", encoding="utf-16"),
    "csv.gz": lambda x, y, file: frame(x, y).to_csv(file, index=False),
    "parquet": lambda x, y, file: frame(x, y).to_parquet(file),
    "arff": save_arff,
    "svmlight": lambda x, y, file: dump_svmlight_file(x, y, str(file), zero_based=False),
    "npz": lambda x, y, file: np.savez(file, x=x, y=y),
    "f8.npz": lambda x, y, file: np.savez(file, train_x=x.astype(float), train_y=np.eye(10)[y]),
    "npy": lambda x, y, file: (np.save(file, x), np.save(file.with_suffix(".labels.npy"), y)),
    "mat": lambda x, y, file: scipy.io.savemat(file, {"X": x.T, "gnd": y}),
    "h5": save_hdf5,
    "pt": lambda x, y, file: torch.save((torch.from_numpy(x), torch.from_numpy(y)), file),
    "safetensors": lambda x, y, file: save_file({"x": x, "labels": y}, file),
}


@pytest.fixture(params=["wine", "digits"])
def table(request: pytest.FixtureRequest) -> tuple[Array, Array]:
    x, y = {"wine": load_wine, "digits": load_digits}[request.param](return_X_y=True)
    x = np.ascontiguousarray(x[:, [0, 4, 9]]) if request.param == "wine" else x[:200].astype(np.int16)
    return x, y[: len(x)]


def dataset_values(dataset: Dataset) -> list[Any]:
    parts = (dataset.train, dataset.test)
    assert all(part.labels is not None for part in parts)
    return [x.tolist() for part in parts for x in (part.take(torch.arange(len(part))).x, part.labels) if x is not None]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")  # the MATLAB array is transposed, with a notice
@pytest.mark.parametrize("kind", [kind for kind in WRITERS if kind != "csv"])
def test_every_format_loads_bitwise_identically_to_csv(kind: str, table: tuple[Array, Array], tmp_path: Path) -> None:
    for name in ("csv", kind):
        WRITERS[name](*table, tmp_path / f"data.{name}")
    one, other = (load(str(tmp_path / f"data.{name}"), seed=1) for name in ("csv", kind))
    assert dataset_values(one) == dataset_values(other)
    assert one.preparation is not None
    assert other.preparation is not None
    # Only some formats name their label column.
    summary = one.preparation.description.removesuffix(" (column 'label')")
    assert other.preparation.description in (summary, f"{summary} (column 'label')", f"{summary} (column 'class')")
