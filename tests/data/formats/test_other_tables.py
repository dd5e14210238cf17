"""Tables in other formats give the same arrays as the same table in text."""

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
from anabranch.data.formats.tables import svmlight
from anabranch.data.formats.tables.delimited import read_arff, read_table
from anabranch.data.formats.tables.parquet import read_parquet
from anabranch.data.formats.tables.svmlight import read_svmlight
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


def written(path: Path, text: str) -> Path:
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
def test_every_form_gives_the_same_bits(tmp_path: Path, rows: list[list[float]]) -> None:
    values = np.array(rows)
    table = pd.DataFrame(values).add_prefix("feature ").assign(label=[f"c{at % 2}" for at in range(len(values))])
    table.to_csv(tmp_path / "a.csv", index=False)
    table.to_csv(tmp_path / "b.csv", index=False, sep=";", decimal=",")
    table.to_csv(tmp_path / "c.txt", index=False, sep="\t", encoding="utf-16")
    table.to_csv(tmp_path / "d.txt", index=False, sep=" ", header=False)
    table.to_csv(tmp_path / "e.csv.gz", index=False, lineterminator="\r\n")
    table.to_parquet(tmp_path / "f.parquet")
    table.to_feather(tmp_path / "g.feather")
    arff = "".join(f"@attribute '{name}' numeric\n" for name in table.columns)
    written(tmp_path / "h.arff", f"@relation r\n{arff}@data\n{table.to_csv(index=False, header=False)}")
    for path in sorted(tmp_path.iterdir()):
        read = {"parquet": read_parquet, "feather": read_parquet, "arff": read_arff}.get(path.name[2:], read_table)
        found = read(path, "last")
        assert found.x.dtype == np.float64, path.name
        assert np.array_equal(found.x, values), path.name
        assert found.y is not None
        assert found.y.tolist() == table["label"].tolist(), path.name


def test_parquet(tmp_path: Path) -> None:
    path = tmp_path / "table.parquet"
    table = pd.DataFrame({"a": [1, 2, 300], "ok": [True, False, True], "species": pd.Categorical(["u", "v", "u"])})
    table.index = [5, 7, 9]
    table.to_parquet(path)
    found = read_parquet(path)
    assert found.x.tolist() == [[1, 1], [2, 0], [300, 1]]
    assert found.x.dtype == np.int16
    assert found.y is not None
    assert found.y.tolist() == ["u", "v", "u"]
    assert found.notes == ()

    table.assign(a=[1.0, None, 3.0]).to_parquet(path)
    with pytest.raises(DataError, match="no value in row 2, column 'a'"):
        read_parquet(path)
    table.assign(species=["u", None, "u"]).to_parquet(path)
    with pytest.raises(DataError, match="no value in row 2, column 'species'"):
        read_parquet(path)
    table.assign(day=pd.to_datetime(["2024-01-02"] * 3)).to_parquet(path)
    with pytest.raises(DataError, match="text in column 'day'"):
        read_parquet(path)
    table.assign(image=[[1, 2], [3, 4], [5, 6]]).to_parquet(path)
    with pytest.raises(DataError, match=r"values of the type list.* in column 'image'"):
        read_parquet(path)
    for content in (b"PAR1 and no more", b"something else"):
        path.write_bytes(content)
        with pytest.raises(DataError, match="is damaged"):
            read_parquet(path)


def test_an_index_with_a_name(tmp_path: Path) -> None:
    """It may be a feature, or the labels, that was made the index."""
    path = tmp_path / "table.parquet"
    table = pd.DataFrame({"a": [1, 2, 3, 4], "b": [5, 9, 7, 8], "kind": ["u", "v", "u", "v"]})
    table.set_index("b").to_parquet(path)
    found = read_parquet(path)
    assert found.columns == ("a",)
    assert found.notes[0] == (
        f"{path} has 'b' as the index of its rows, which is left out: save table.reset_index() if it is a feature."
    )
    table.set_index("kind").to_parquet(path)
    found = read_parquet(path, "kind")
    assert found.y is not None
    assert (found.columns, found.y.tolist(), found.notes) == (("a", "b"), table["kind"].tolist(), ())


def test_parquet_without_pyarrow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UsageError, match=r"needs pyarrow: install it with  pip install 'anabranch\[parquet\]'"):
        read_parquet(tmp_path / "table.parquet")


def test_arff(tmp_path: Path) -> None:
    path = written(tmp_path / "table.arff", ARFF)
    found = read_arff(path)
    assert found.x.tolist() == [[5.1, 3.5], [4.9, 3.0]]
    assert found.y is not None
    assert found.y.tolist() == ["Iris-setosa", "two words, and more"]
    with pytest.raises(DataError, match=r"no value .* in line 11, column 'width'"):
        read_arff(written(path, ARFF.replace("4.9,3,", "4.9,?,")))
    with pytest.raises(DataError, match="sparse ARFF file"):
        read_arff(written(path, ARFF.replace("5.1,3.5,Iris-setosa", "{0 5.1,1 3.5}")))
    with pytest.raises(DataError, match="no line @data"):
        read_arff(written(path, "a,b\n1,2\n"))


def test_arff_of_many_columns(tmp_path: Path) -> None:
    values = np.arange(3000).reshape(3, 1000) % 256
    names = "".join(f"@attribute a_column_with_a_rather_long_name_{at} numeric\n" for at in range(1000))
    rows = "".join(",".join(map(str, row)) + f",{at}\n" for at, row in enumerate(values))
    found = read_arff(written(tmp_path / "table.arff", f"{names}@attribute class {{0,1,2}}\n@data\n{rows}"))
    assert np.array_equal(found.x, values)
    assert found.y is not None
    assert found.y.tolist() == [0, 1, 2]


def test_svmlight(tmp_path: Path) -> None:
    path = tmp_path / "table.svm"
    values = np.array([[0, 1.5, 0], [2, 0, 1e-3], [0, 0, 7]])
    dump_svmlight_file(values, [1, -1, 1], str(path), zero_based=False)
    found = read_svmlight(path)
    assert np.array_equal(found.x, values)
    assert found.y is not None
    assert found.y.dtype == np.int64
    assert found.y.tolist() == [1, -1, 1]
    assert read_svmlight(path, "none").y is None
    with pytest.raises(UsageError, match=r"the labels of .* begin its lines: leave --labels out"):
        read_svmlight(path, "last")

    found = read_svmlight(written(path, "0.5 1:3 3:255 # first\n2 2:1\n"))
    assert found.x.dtype == np.uint8
    assert found.x.tolist() == [[3, 0, 255], [0, 1, 0]]
    assert found.y is not None
    assert found.y.tolist() == [0.5, 2]


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("1 1:2\n1 b:2\n", "has '1 b:2' in line 2, where LABEL INDEX:VALUE"),
        ("1 1:2\nx 1:2\n", "has 'x 1:2' in line 2"),
        ("1 2:2 1:1\n", "should be sorted"),
        ("", "no rows"),
    ],
)
def test_faults_of_svmlight(tmp_path: Path, text: str, sentence: str) -> None:
    with pytest.raises(DataError, match=sentence):
        read_svmlight(written(tmp_path / "table.svm", text))


def test_svmlight_that_does_not_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(svmlight.os, "sysconf", lambda _: 1 << 15)
    with pytest.raises(UsageError, match=r"not enough memory for .*: its 2 rows of 2000000000 features take 4 GiB"):
        read_svmlight(written(tmp_path / "table.svm", "1 1:2\n1 2000000000:2\n"))


def test_refusals_are_sentences() -> None:
    for ending, sentence in UNSUPPORTED_FORMATS.items():
        name = f"table{ending}"
        said = sentence.format(path=name, name=name)
        assert said.startswith(f"table{ending} ")
        assert "{" not in said
        assert "\n" not in said
    said = UNSUPPORTED_FORMATS[".xlsx"].format(path="Bob's.xlsx", name="Bob's.xlsx")
    ast.parse(said.split("  ")[1])


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("optdigits.tra", "".join(f"{at % 7 * 50},{at % 5},{at % 2}\n" for at in range(30))),
        ("Coffee_TRAIN", "".join(f"{at % 2}\t{at % 7 * 50}\t{at % 5}\n" for at in range(30))),
        ("pendigits.t", "".join(f"{at % 2} 1:{at % 7 * 50} 2:{at % 5}\n" for at in range(30))),
        ("a9a", "".join(f"{at % 2} 1:{at % 7 * 50} 2:{at % 5}\n" for at in range(30))),
    ],
)
def test_text_whose_name_does_not_tell_its_format(tmp_path: Path, name: str, text: str) -> None:
    found = read_content(written(tmp_path / name, text), None)
    assert np.asarray(found.x).tolist() == [[at % 7 * 50, at % 5] for at in range(30)]
    assert found.y is not None
    assert found.y.tolist() == [at % 2 for at in range(30)]


def test_text_that_is_no_table(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="has no known file type"):
        read_content(
            written(tmp_path / "letter.doc", "Dear all,\n\nthe data, as promised, are here.\nBye, Anna\n"), None
        )
