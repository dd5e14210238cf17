"""The data of runs of release 0.1.0, whose `data.json` has no preparation.

That release knew four array names, used labels as class indices, and scaled features by their stored type.
"""

from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from anabranch.data.dataset import Dataset
from anabranch.data.examples import Examples
from anabranch.data.parts import from_arrays
from anabranch.data.preparation import DataRecord, Preparation
from anabranch.data.scaling import Scale, Scaling, affine
from anabranch.data.splits import RawSplits
from anabranch.data.tensors import Array
from anabranch.errors import DataError

SUFFIXES = (".npz", ".npy", ".mat")
_MAPPED_BYTES = 256 << 20  # larger files were memory-mapped
_ROLES = {
    "x": ("x", "x_train", "xtrain"),
    "y": ("y", "y_train", "ytrain"),
    "x_test": ("x_test", "xtest"),
    "y_test": ("y_test", "ytest"),
}


def read_arrays(path: Path, *, regression: bool = False) -> RawSplits:
    """Read features and labels from an array file in the same way as release 0.1.0.

    The file must have one of the `SUFFIXES`. See `from_arrays` for `regression`.
    """
    try:
        arrays, mapped = _load_arrays(path)
        x, y, x_test, y_test = (_find_array(arrays, names) for names in _ROLES.values())
    except Exception as error:  # libraries raise all kinds of errors for damaged files
        raise DataError(
            f"Cannot read {path} ({type(error).__name__}). Restore the file that the run was trained on."
        ) from error
    if x is None:
        raise DataError(f"Found no feature array 'x' in {path}. Restore the file that the run was trained on.")
    is_matlab = path.suffix.lower() == ".mat"
    if is_matlab and regression:
        y, y_test = (
            None if targets is None else targets.T if targets.shape[0] == 1 else targets for targets in (y, y_test)
        )
    parts = from_arrays(x, y, x_test, y_test, str(path), mapped=mapped, regression=regression)
    return _shift_matlab_labels(parts) if is_matlab and not regression else parts


def _load_arrays(path: Path) -> tuple[dict[str, Array], bool]:
    """Return the arrays of a file by name, and whether they are memory-mapped."""
    if path.suffix.lower() == ".npz":
        with np.load(path, allow_pickle=False) as archive:
            known = {name for names in _ROLES.values() for name in names}
            return {name: archive[name] for name in archive.files if name.lower() in known}, False
    if path.suffix.lower() == ".mat":
        import scipy.io

        return {name: value for name, value in scipy.io.loadmat(path).items() if not name.startswith("__")}, False
    mapped = path.stat().st_size > _MAPPED_BYTES
    arrays = {"x": np.load(path, mmap_mode="c" if mapped else None, allow_pickle=False)}
    labels = path.with_suffix(".labels.npy")
    return arrays | ({"y": np.load(labels, allow_pickle=False)} if labels.is_file() else {}), mapped


def _find_array(arrays: dict[str, Array], names: tuple[str, ...]) -> Array | None:
    return next((array for name, array in arrays.items() if name.lower() in names), None)


def _shift_matlab_labels(parts: RawSplits) -> RawSplits:
    """Convert 1-based MATLAB labels to 0-based labels. If any label is 0, leave them unchanged."""
    both = [part for part in (parts.train, parts.test) if part is not None]
    labels = [part.labels for part in both if part.labels is not None and len(part.labels)]
    if not labels or min(int(label.min()) for label in labels) < 1:
        return parts
    names = tuple(map(str, range(1, max(int(label.max()) for label in labels) + 1)))
    train, test = (part and _decrement_labels(part) for part in (parts.train, parts.test))
    assert train is not None  # for the type checker
    return replace(parts, train=train, test=test, class_names=names)


def _decrement_labels(part: Examples) -> Examples:
    return replace(part, labels=None if part.labels is None else part.labels - 1)


def fit_first_scaling(train: Examples) -> Scaling:
    """Fit the scaling of release 0.1.0: bytes are divided by 255, and other integers by their maximum."""
    if train.features.dtype == torch.uint8:
        return affine(1 / 255)
    largest = max(float(batch.x.max()) for batch in train.chunks(dtype=torch.float64))
    return affine(1 / largest if largest > 0 else 1.0)


def match_first_scaling(dataset: Dataset, record: DataRecord | None) -> Dataset:
    """Return `dataset` with the scaling of release 0.1.0, if only that gives the data of the run with this `record`."""
    if record is None or record.preparation or dataset.train.ids:
        return dataset
    train, test = _without_scaling(dataset.train), _without_scaling(dataset.test)
    scaling = fit_first_scaling(train)
    current = dataset.preparation
    preparation = current and Preparation(scaling, current.class_names, current.description, current.notes)
    rescaled = replace(dataset, train=scaling.apply(train), test=scaling.apply(test), preparation=preparation)
    return rescaled if not dataset.matches(record) and rescaled.matches(record) else dataset


def was_left_unscaled(record: DataRecord | None, method: Scale, dtype: torch.dtype) -> bool:
    """Return whether the run with this `record` takes features of `dtype` as they are, whatever it was trained on."""
    if record is None or record.preparation:
        return False
    return method == "none" or (method == "auto" and (dtype.is_floating_point or dtype == torch.bool))


def _without_scaling(part: Examples) -> Examples:
    identity = affine(1.0)
    return replace(part, scale=identity.scale, shift=identity.shift, shape=None)
