"""`learned.npz`: the hashes of the examples and groups that a run's model has learned.

format    1
hashes    Sorted int64 values from `anabranch.data.holdout.hashing`. Other hash functions need another format.
"""

import io
from zipfile import BadZipFile

import numpy as np

from anabranch.data import Dataset
from anabranch.data.tensors import Array
from anabranch.errors import CheckpointError
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import write_bytes

FORMAT = 1


def write_learned(dataset: Dataset, folder: RunDirectory) -> None:
    """Store what the run in `folder` learns from `dataset` and from earlier runs, if that is known."""
    if dataset.ranking and (hashes := dataset.ranking.list_learned()) is not None:
        np.savez(content := io.BytesIO(), format=FORMAT, hashes=hashes)
        write_bytes(folder.learned, content.getvalue())


def read_learned(folder: RunDirectory) -> Array | None:
    """Return the hashes that the run in `folder` has stored, or None if they are missing or damaged.

    Raises:
        CheckpointError: A later release wrote them.
    """
    try:
        with folder.learned.open("rb") as file, np.load(file) as content:
            if (version := int(content["format"])) <= FORMAT:
                return np.asarray(content["hashes"], np.int64)
    except (OSError, ValueError, KeyError, EOFError, BadZipFile):
        return None
    raise CheckpointError(
        f"{folder.learned} has format {version}, but this version reads only format {FORMAT}. Use the version of "
        "Anabranch that wrote it."
    )
