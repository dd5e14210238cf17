"""Examples keep their source line or row index through splitting and scaling."""

from pathlib import Path

import numpy as np
import pytest
import torch

from anabranch.data import Examples, load, load_unscaled

ROWS = [f"{n}.5,{n * n},{'xy'[n % 2]}" for n in range(20)]


def source_positions(part: Examples) -> list[int]:
    assert part.origin is not None
    return part.origin.places.tolist()  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("a,b,class\n" + "\n".join(ROWS), 2),
        ("# mine\n\na,b,class\n" + "\n".join(ROWS[:3]) + "\n\n# more\n" + "\n".join(ROWS[3:]) + "\n\n", 4),
        ("\n".join(ROWS), 1),
    ],
)
@pytest.mark.filterwarnings("ignore:.*skipped .* without data")
def test_table_examples_keep_their_source_line_numbers_after_splitting(text: str, first: int, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(text)
    unsplit = load_unscaled(str(tmp_path / "a.csv"), labels="last").train
    assert source_positions(unsplit)[0] == first
    dataset = load(str(tmp_path / "a.csv"), labels="last", scale="none", validation_fraction=0.2)
    lines = text.split("\n")
    for part in (dataset.train, dataset.test):
        assert [float(lines[line - 1].split(",")[0]) for line in source_positions(part)] == part.features[:, 0].tolist()


def test_source_line_numbers_account_for_multiline_cells(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text('a,b,class\n1,2,"x\nx"\n3,4,y\n5,6,"x\nx"\n7,8,y\n')
    assert source_positions(load_unscaled(str(tmp_path / "a.csv")).train) == [2, 4, 5, 7]


def test_array_examples_keep_their_source_row_index_after_splitting(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.arange(40.0).reshape(20, 2), y=np.arange(20) % 2)
    assert load_unscaled(str(tmp_path / "a.npz")).train.origin is None
    dataset = load(str(tmp_path / "a.npz"), scale="none")
    assert sorted(source_positions(dataset.train) + source_positions(dataset.test)) == list(range(20))
    assert (dataset.test.features[:, 0] / 2).tolist() == source_positions(dataset.test)
    subset = dataset.train.subset(torch.tensor([3, 1]))
    assert source_positions(subset) == [source_positions(dataset.train)[3], source_positions(dataset.train)[1]]
