"""Parquet, Feather, ARFF and SVMlight tables, which must give the same arrays as the equivalent text table."""

import ast
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sklearn.datasets import dump_svmlight_file

from anabranch.data.formats.catalogue import UNSUPPORTED_FORMATS, read_content
from anabranch.data.tables import svmlight
from anabranch.data.tables.delimited import read_arff, read_table
from anabranch.data.tables.parquet import read_parquet
from anabranch.data.tables.svmlight import read_svmlight
from anabranch.errors import DataError, UsageError

ARFF = """% Weka
@relation iris

@attribute 'sepal length' numeric
@attribute width real
@ATTRIBUTE class {Iris-setosa,'two words, and more'}

@DATA
5.1,3.5,Iris-setosa
% in between
4.9,3,'two words, and more'
"""


def write_file(path: Path, text: str) -> Path:
    path.write_text(text)
    return path


@pytest.mark.slow
@settings(max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.integers(1, 4).flatmap(
        lambda width: st.lists(
            st.lists(
                st.one_of(st.floats(allow_nan=False, allow_infinity=False), st.integers(-(2**40), 2**40).map(float)),
                min_size=width,
                max_size=width,
            ),
            min_size=2,
            max_size=8,
        )
    )
)
def test_all_table_formats_give_bitwise_identical_arrays(tmp_path: Path, rows: list[list[float]]) -> None:
    values = np.array(rows)
    table = pd.DataFrame(values).add_prefix("feature ").assign(label=[f"c{i % 2}" for i in range(len(values))])
    table.to_csv(tmp_path / "a.csv", index=False)
    table.to_csv(tmp_path / "b.csv", index=False, sep=";", decimal=",")
    table.to_csv(tmp_path / "c.txt", index=False, sep="\t", encoding="utf-16")
    table.to_csv(tmp_path / "d.txt", index=False, sep=" ", header=False)
    table.to_csv(tmp_path / "e.csv.gz", index=False, lineterminator="\r\n")
    table.to_parquet(tmp_path / "f.parquet")
    table.to_feather(tmp_path / "g.feather")
    arff = "".join(f"@attribute '{name}' numeric\n" for name in table.columns)
    write_file(tmp_path / "h.arff", f"@relation r\n{arff}@data\n{table.to_csv(index=False, header=False)}")
    for path in sorted(tmp_path.iterdir()):
        read = {"parquet": read_parquet, "feather": read_parquet, "arff": read_arff}.get(path.name[2:], read_table)
        loaded = read(path, "last")
        assert loaded.x.dtype == np.float64, path.name
        assert np.array_equal(loaded.x, values), path.name
        assert loaded.y is not None
        assert loaded.y.tolist() == table["label"].tolist(), path.name


def test_parquet_reads_valid_columns_and_rejects_invalid_ones(tmp_path: Path) -> None:
    path = tmp_path / "table.parquet"
    table = pd.DataFrame({"a": [1, 2, 300], "ok": [True, False, True], "species": pd.Categorical(["u", "v", "u"])})
    table.index = [5, 7, 9]
    table.to_parquet(path)
    loaded = read_parquet(path)
    assert loaded.x.tolist() == [[1, 1], [2, 0], [300, 1]]
    assert loaded.x.dtype == np.int16
    assert loaded.y is not None
    assert loaded.y.tolist() == ["u", "v", "u"]
    assert loaded.notes == ()

    table.assign(a=[1.0, None, 3.0]).to_parquet(path)
    np.testing.assert_array_equal(read_parquet(path).x[:, 0], [1, np.nan, 3])
    table.assign(species=["u", None, "u"]).to_parquet(path)
    assert read_parquet(path).rows.tolist() == [0, 2]
    table.assign(day=pd.to_datetime(["2024-01-02"] * 3)).to_parquet(path)
    assert read_parquet(path).x[0, 2] == pd.Timestamp("2024-01-02").timestamp()
    table.assign(image=[[1, 2], [3, 4], [5, 6]]).to_parquet(path)
    with pytest.raises(DataError, match=r"Column 'image' .* unsupported type list"):
        read_parquet(path)
    for content in (b"PAR1 and no more", b"something else"):
        path.write_bytes(content)
        with pytest.raises(DataError, match="parquet is corrupt"):
            read_parquet(path)


def test_named_parquet_index_is_ignored_unless_selected_as_labels(tmp_path: Path) -> None:
    """The index may have been a feature or the labels, so ignoring it produces a note."""
    path = tmp_path / "table.parquet"
    table = pd.DataFrame({"a": [1, 2, 3, 4], "b": [5, 9, 7, 8], "kind": ["u", "v", "u", "v"]})
    table.set_index("b").to_parquet(path)
    loaded = read_parquet(path)
    assert loaded.columns == ("a",)
    assert loaded.notes[0] == (
        f"Ignoring the index 'b' of {path}. To use it as a feature, save table.reset_index() instead."
    )
    table.set_index("kind").to_parquet(path)
    loaded = read_parquet(path, "kind")
    assert loaded.y is not None
    assert (loaded.columns, loaded.y.tolist(), loaded.notes) == (("a", "b"), table["kind"].tolist(), ())


def test_missing_pyarrow_raises_with_install_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UsageError, match=r"requires pyarrow\. Install it with: pip install pyarrow$"):
        read_parquet(tmp_path / "table.parquet")


def test_arff_reads_dense_data_with_missing_values_and_rejects_sparse_data(tmp_path: Path) -> None:
    path = write_file(tmp_path / "table.arff", ARFF)
    loaded = read_arff(path)
    assert loaded.x.tolist() == [[5.1, 3.5], [4.9, 3.0]]
    assert loaded.y is not None
    assert loaded.y.tolist() == ["Iris-setosa", "two words, and more"]
    assert np.isnan(read_arff(write_file(path, ARFF.replace("4.9,3,", "4.9,?,"))).x[1, 1])
    with pytest.raises(DataError, match="sparse ARFF file"):
        read_arff(write_file(path, ARFF.replace("5.1,3.5,Iris-setosa", "{0 5.1,1 3.5}")))
    with pytest.raises(DataError, match="no @data line"):
        read_arff(write_file(path, "a,b\n1,2\n"))


def test_arff_with_a_thousand_columns_is_read(tmp_path: Path) -> None:
    values = np.arange(3000).reshape(3, 1000) % 256
    names = "".join(f"@attribute a_column_with_a_rather_long_name_{i} numeric\n" for i in range(1000))
    rows = "".join(",".join(map(str, row)) + f",{i}\n" for i, row in enumerate(values))
    loaded = read_arff(write_file(tmp_path / "table.arff", f"{names}@attribute class {{0,1,2}}\n@data\n{rows}"))
    assert np.array_equal(loaded.x, values)
    assert loaded.y is not None
    assert loaded.y.tolist() == [0, 1, 2]


def test_svmlight_is_read_as_dense_features_and_labels(tmp_path: Path) -> None:
    path = tmp_path / "table.svm"
    values = np.array([[0, 1.5, 0], [2, 0, 1e-3], [0, 0, 7]])
    dump_svmlight_file(values, [1, -1, 1], str(path), zero_based=False)
    loaded = read_svmlight(path)
    assert np.array_equal(loaded.x, values)
    assert loaded.y is not None
    assert loaded.y.dtype == np.int64
    assert loaded.y.tolist() == [1, -1, 1]
    assert read_svmlight(path, "none").y is None
    with pytest.raises(UsageError, match=r"always first in each line\. Remove --labels"):
        read_svmlight(path, "last")

    loaded = read_svmlight(write_file(path, "0.5 1:3 3:255 # first\n2 2:1\n"))
    assert loaded.x.dtype == np.uint8
    assert loaded.x.tolist() == [[3, 0, 255], [0, 1, 0]]
    assert loaded.y is not None
    assert loaded.y.tolist() == [0.5, 2]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 1:2\n1 b:2\n", "Line 2 of .* is '1 b:2', but the expected format is LABEL INDEX:VALUE"),
        ("1 1:2\nx 1:2\n", "Line 2 of .* is 'x 1:2'"),
        ("1 2:2 1:1\n", "should be sorted"),
        ("", "no data rows"),
    ],
)
def test_malformed_svmlight_raises_data_error(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        read_svmlight(write_file(tmp_path / "table.svm", text))


def test_svmlight_too_large_for_memory_raises_usage_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(svmlight, "get_physical_memory", lambda: 1 << 30)
    with pytest.raises(UsageError, match=r"Not enough memory for .*: its 2 rows of 2000000000 features need 4 GiB"):
        read_svmlight(write_file(tmp_path / "table.svm", "1 1:2\n1 2000000000:2\n"))


def test_unsupported_format_errors_are_single_lines_that_include_the_file_name() -> None:
    for suffix, message in UNSUPPORTED_FORMATS.items():
        name = f"table{suffix}"
        formatted = message.format(path=name, name=name)
        assert formatted.startswith("Cannot read ")
        assert name in formatted.split(". ")[0]
        assert "{" not in formatted
        assert "\n" not in formatted
    formatted = UNSUPPORTED_FORMATS[".xlsx"].format(path="Bob's.xlsx", name="Bob's.xlsx")
    ast.parse(formatted.split("convert it with: ")[1])


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("optdigits.tra", "".join(f"{i % 7 * 50},{i % 5},{i % 2}\n" for i in range(30))),
        ("Coffee_TRAIN", "".join(f"{i % 2}\t{i % 7 * 50}\t{i % 5}\n" for i in range(30))),
        ("pendigits.t", "".join(f"{i % 2} 1:{i % 7 * 50} 2:{i % 5}\n" for i in range(30))),
        ("a9a", "".join(f"{i % 2} 1:{i % 7 * 50} 2:{i % 5}\n" for i in range(30))),
    ],
)
def test_text_format_is_detected_when_the_suffix_is_unknown(tmp_path: Path, name: str, text: str) -> None:
    loaded = read_content(write_file(tmp_path / name, text), None)
    assert np.asarray(loaded.x).tolist() == [[i % 7 * 50, i % 5] for i in range(30)]
    assert loaded.y is not None
    assert loaded.y.tolist() == [i % 2 for i in range(30)]


def test_prose_file_with_unknown_suffix_raises_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"Cannot determine the file type of .*letter\.doc"):
        read_content(
            write_file(tmp_path / "letter.doc", "Dear all,\n\nthe data, as promised, are here.\nBye, Anna\n"), None
        )
