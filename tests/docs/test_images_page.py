"""docs/images.md: a DBN trains on a folder with two MPI ranks, a CNN on arrays, and both predict new images."""

import json

import pandas as pd
import pytest
from markdown_pages import texts
from programs import has_no_mpi
from running import Ran

PAGE = "docs/images.md"

pytestmark = pytest.mark.skipif(has_no_mpi(), reason="no mpirun beside this Python or on the path")


def test_dbn_pretrains_three_layers_on_two_mpi_ranks(ran: Ran) -> None:
    summary = json.loads((ran.folder / "runs/dbn/summary.json").read_text())
    assert (summary["world"], summary["workers"], summary["strategy"]) == ("mpi", 2, "averaging")
    assert len(summary["tasks"]) == 4  # The last is the fine-tuning.


def test_predictions_have_the_documented_files_and_columns(ran: Ran) -> None:
    """The values differ, because the tests train for one epoch."""
    (shown,) = texts(PAGE, "text")
    header, *rows = shown.splitlines()
    predictions = pd.read_csv(ran.folder / "predicted.csv")
    assert ",".join(predictions).startswith(header.removesuffix("..."))
    assert list(predictions["file"]) == [row.split(",")[0] for row in rows]
    assert list(predictions.iloc[:, 3:].sum(axis=1)) == pytest.approx([1, 1, 1], abs=1e-4)


def test_cnn_predicts_each_row_of_the_new_array(ran: Ran) -> None:
    assert list(pd.read_csv(ran.folder / "runs/cnn/predictions.csv")["index"]) == [0, 1, 2]
