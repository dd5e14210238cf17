"""Tables written in chunks read back unchanged with pandas."""

import sys
from importlib.util import find_spec

import numpy as np
import pandas as pd
import pytest

from anabranch.errors import UsageError
from anabranch.utils.table_writer import write_table

NAMES = ["t.csv", pytest.param("t.parquet", marks=pytest.mark.skipif(not find_spec("pyarrow"), reason="needs pyarrow"))]
TABLE = pd.DataFrame(
    {
        "a, b": np.array([None, None, 'say "hi"', "two\nlines"], object),
        "count": pd.array([2**62 + 1, None, 3, 4], "Int64"),
        "amount": [0.1, np.nan, 1 / 3, 1e-30],
        "flag": [True, False, True, True],
        "day": pd.to_datetime(["2024-02-29", None, "1969-12-31", "2000-01-01"]),
    }
)


@pytest.mark.parametrize("name", NAMES)
def test_chunks_read_back_as_one_table(name, tmp_path):
    path = tmp_path / "new" / name
    assert write_table([TABLE[:2], TABLE[2:]], path) == 4
    if name == "t.csv":
        read = pd.read_csv(path, dtype_backend="numpy_nullable", parse_dates=["day"])
    else:
        read = pd.read_parquet(path, dtype_backend="numpy_nullable")
    assert read.isna().equals(TABLE.isna())
    assert {name: read[name].dropna().tolist() for name in read} == {
        name: TABLE[name].dropna().tolist() for name in TABLE
    }


def test_missing_value_in_a_single_column_keeps_its_row(tmp_path):
    write_table([{"x": np.array([1.5, np.nan, 2])}], tmp_path / "t.csv")
    assert pd.read_csv(tmp_path / "t.csv").x.isna().tolist() == [False, True, False]


@pytest.mark.parametrize("name", NAMES)
def test_failure_in_a_later_chunk_keeps_the_old_file(name, tmp_path):
    def chunks():
        yield TABLE
        raise ValueError("bad row")

    (tmp_path / name).write_text("old")
    with pytest.raises(ValueError, match="bad row"):
        write_table(chunks(), tmp_path / name)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


def test_unavailable_formats_are_rejected(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UsageError, match=r"pip install pyarrow$"):
        write_table([TABLE], tmp_path / "t.parquet")
    with pytest.raises(UsageError, match=r"ends in \.csv or \.parquet"):
        write_table([TABLE], tmp_path / "t.xlsx")
