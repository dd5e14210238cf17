"""Tables of text come back as they are, in whatever way people saved them; or a sentence says where they are wrong."""

import bz2
import gzip
import lzma
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_breast_cancer, load_digits, load_iris, load_wine

from anabranch.data.formats.content import Content
from anabranch.data.formats.tables import delimited
from anabranch.data.formats.tables.delimited import read_table
from anabranch.errors import DataError, UsageError

X = [[1.5, 2.0], [0.25, 1000.0], [-3.0, 4.5]]
Y = ["a", "b", "a"]


def saved(folder: Path, text: str | bytes, name: str = "table.csv") -> Path:
    path = folder / name
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return path


def lists(found: Content) -> tuple[object, object]:
    return found.x.tolist(), None if found.y is None else found.y.tolist()


PLAIN = "u,v,label\n1.5,2,a\n.25,1e3,b\n-3,+4.5,a\n"
GERMAN = "u;v;label\n1,5;2;a\n0,25;1.000,0;b\n-3;4,5;a\n"
BLANKS = "  u   v label\n 1.5 2   a\n0.25 1e3 b\n-3 4.5 a\n"


@pytest.mark.parametrize(
    "text",
    [
        PLAIN,
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace("\n", "\r"),
        PLAIN.rstrip("\n"),
        PLAIN.replace("\n", "\n\n"),
        PLAIN.replace("\n", "\n,,\n"),
        PLAIN.replace("\n", ",\n"),
        PLAIN.replace("\n", ",,,\n"),
        PLAIN.replace(",", " , "),
        PLAIN.replace("label\n", "label,\n"),
        PLAIN.replace("1.5", '"1.5"').replace("a\n", '"a"\n'),
        PLAIN.replace("-3", "\u22123"),
        PLAIN.replace("1e3", '"1,000"'),
        PLAIN.replace(",", "\t"),
        PLAIN.replace(",", ";"),
        PLAIN.replace(",", "|"),
        "sep=;\n" + PLAIN.replace(",", ";"),
        '"sep=;"\r\n' + GERMAN,
        "Our measurements of 2024\n\n" + PLAIN,
        "Our measurements,,\n,,\n" + PLAIN,
        PLAIN.replace("label\n", "label\ncm,kg,\n"),
        PLAIN.replace("label\n", "label,notes\n").replace("a\n", "a,\n").replace("b\n", "b,\n"),
        "|" + PLAIN.replace("label\n", "label\n---,---,---\n").replace(",", " | ").replace("\n", "|\n|")[:-1],
        "# saved by hand\n" + PLAIN.replace("-3", "# in between\n-3"),
        "# " + PLAIN,
        "% of Weka\n@relation x\n@data\n" + PLAIN.split("\n", 1)[1],
        PLAIN.split("\n", 1)[1],
        PLAIN.split("\n", 1)[1].replace(",", " "),
        GERMAN,
        GERMAN.replace(";", "\t"),
        GERMAN.replace("1.000,0", "1 000"),
        GERMAN.replace(";", " "),
        GERMAN.replace("1.000,0", "1.000").replace("1,5", "1,5000"),
        BLANKS,
        BLANKS.replace(" ", "\t"),
        BLANKS.replace("u ", "the u "),
        PLAIN.encode("utf-8-sig"),
        PLAIN.encode("utf-16"),
        PLAIN.encode("utf-16-be"),
        b"\xfe\xff" + PLAIN.encode("utf-16-be"),
        ("# M\u00fcller\n" + PLAIN).encode("cp1252"),
        gzip.compress(PLAIN.encode(), mtime=0),
        bz2.compress(PLAIN.encode()),
        lzma.compress(PLAIN.encode()),
    ],
)
def test_the_same_table_in_every_dress(tmp_path: Path, text: str | bytes) -> None:
    found = read_table(saved(tmp_path, text))
    assert lists(found) == (X, Y)
    assert found.x.dtype == np.float64


def test_zip_archives(tmp_path: Path) -> None:
    path = tmp_path / "table.zip"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("folder/table.csv", PLAIN)
        archive.writestr("__MACOSX/._table.csv", b"\0")
    assert lists(read_table(path)) == (X, Y)
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("other.csv", PLAIN)
    with pytest.raises(DataError, match=r"holds 2 files \(folder/table.csv, other.csv\): unpack it"):
        read_table(path)


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("a,b,label\n1,2,x\n1,,y\n", "no value in line 3, column 'b': fill it in"),
        ("a,b,label\n1,?,x\n?,2,y\n", r"no value \('\?'\) in line 3, column 'a', and 1 more such cell: fill it in"),
        ("a,b,label\n\n1,NaN,x\n1,2,y\n", r"no value \('NaN'\) in line 3, column 'b'"),
        ("a,b,label\n1,2,x\n1,2,\n", "no value in line 3, column 'label'"),
        ("a,b,label\n1,2,x\n1,2,NA\n", r"no value \('NA'\) in line 3, column 'label'"),
        ("a,b,label\n1,2,x\n1,2\n", "has 2 cells in line 3, but 3 in others"),
        ("a,b,label\n1,2,x\n1,2,x\n1,2,3,x\n", "has 4 cells in line 4, but 3 in others"),
        ("1,2,3\n1,2,3\n1,2,3,4,5\n", "has 5 cells in line 3, but 3 in others"),
        ("1,2,3,4\n1,2,3\n1,2,3\n", "has 4 cells in line 1, but 3 in others"),
        ('a,b,label\n1,2,x\n1,"2,y\n1,2,y\n', "has a lone quotation mark in line 3: add the second one"),
        ("a,b,label\n1,2,x\n1,l2,y\n3,4,x\n", "'l2' in line 3, column 'b', where a number belongs: correct it"),
        ("a,b,label\n1,2%,x\n1,3%,y\n", "'2%' in line 2, column 'b', where a number belongs: leave out the unit"),
        ("a,b,label\n1,$5,x\n1,$6,y\n", "leave out the unit"),
        ("a,b,label\n#DIV/0!,2,x\n1,2,y\n2,2,y\n", "'#DIV/0!' in line 2, column 'a', where a number belongs"),
        ("a,b,label\n1,1st,x\n1,2nd,y\n", r"text in column 'b' \('1st' in line 2\).*get_dummies"),
        ("a,b,label\n1,2005 Jan,x\n1,2005 Jan,y\n", r"text in column 'b' .* such as the month or the days"),
        ("a,b,label\n1,inf,x\n1,3,y\n", "infinite value in line 2, column 'b'"),
        ("a;b;label\n1,5;2.5;x\n1,5;3.5;y\n", "'1,5' in line 2, column 'a', where .*: use one decimal sign"),
        ('a,b,label\n1,"1,234",x\n1,5,y\n', "'1,234' in line 2, column 'b', which may be 1234 or 1.234"),
        ("a,colour,label\n1,red,x\n1,blue,y\n", r"text in column 'colour' \('red' in line 2\).*get_dummies.*--labels"),
        ("u,w,1\nv,w,2\nu,x,3\n", r"text in column 1 \('u' in line 1\)"),
        ("a,b,label\n", "no rows of values"),
        ("", "no rows of values"),
        ("label\n1\n2\n", "has a single column, column 'label': a table has features beside"),
        ("id,label\n1,5\n2,6\n", "no column of features beside column 'id' and column 'label'"),
        ("a,b,c,label\n1,2,x\n3,4,y\n", "has 3 cells in line 2, but 4 in the header"),
        ("a,b,label\n1,200,5,x\n1,300,6,y\n", "has 4 cells in line 2, but 3 in the header"),
        (
            "a,b,label\n01.02.2024,1,x\n01.02.2024,2,y\n",
            r"text in column 'a' \('01.02.2024' in line 2\).* days since",
        ),
        (PLAIN.encode("utf-16")[:-1], "marked as UTF-16, and has other letters too: save it again as UTF-8"),
        (PLAIN.encode("utf-8-sig") + b"1,2,M\xfcller", "marked as UTF-8, and has other letters too"),
        (b"\0\1\2\3" * 9, "no table of text"),
        (b"PK\3\4 and then nothing", "is damaged"),
        (gzip.compress(PLAIN.encode(), mtime=0)[:30], "is damaged"),
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" * 9, "is an Excel workbook, whatever its name says: save it as CSV"),
    ],
)
def test_faults_are_named_where_they_are(tmp_path: Path, text: str | bytes, sentence: str) -> None:
    path = saved(tmp_path, text)
    with pytest.raises(DataError, match=sentence) as caught:
        read_table(path)
    assert str(caught.value).startswith(str(path))
    assert "\n" not in str(caught.value)


def test_lines_that_are_too_long_for_rows(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"more than 32 million letters in line 5: .* lone quotation mark"):
        read_table(saved(tmp_path, 'u,v\n1,2\n1,3\n\n"' + "x" * (34 << 20), "quote.csv"))
    with pytest.raises(DataError, match=r"row\.csv has its 2,000,000 letters in one line"):
        read_table(saved(tmp_path, "1,2," * 500_000, "row.csv"))


def test_files_that_cannot_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UsageError, match="there is no file"):
        read_table(tmp_path / "none.csv")
    with pytest.raises(UsageError, match="is a folder: give the path of a file in it"):
        read_table(tmp_path)

    def full(*_: object, **__: object) -> None:
        raise MemoryError

    def locked(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    path = saved(tmp_path, PLAIN)
    monkeypatch.setattr(delimited.pd, "read_csv", full)
    with pytest.raises(UsageError, match="there is not enough memory for"):
        read_table(path)
    monkeypatch.setattr(Path, "open", locked)
    with pytest.raises(UsageError, match=r"cannot be read \(Permission denied\): check its permissions"):
        read_table(path)


@pytest.mark.parametrize(
    ("name", "text", "labels", "y", "width"),
    [
        ("t.csv", "Class,b\n3,1\n4,2\n", None, [3, 4], 1),
        ("t.csv", "b,target\n1,0.5\n1,2\n", None, [0.5, 2.0], 1),
        ("t.csv", "a,b,kind\n1,2,u\n3,4,v\n", None, ["u", "v"], 2),
        ("t.csv", "a,b,kind\n1,2,u\n3,4,v\n", "B", None, 0),
        ("t.csv", "a,b,c\n1,2,9\n3,4,8\n", "a", [1, 3], 2),
        ("t.csv", "a,b,c\n1,2,9\n3,4,8\n", "B", [2, 4], 2),
        ("t.csv", "a,b,c\n1,2,9\n3,4,8\n", "first", [1, 3], 2),
        ("t.csv", "a,b,c\n1,2,9\n3,4,8\n", "last", [9, 8], 2),
        ("t.csv", "a,b,c\n1,2,9\n3,4,8\n", "2", [2, 4], 2),
        ("t.csv", "a,b,c\n1,2,9\n3,4,8\n", "none", None, 3),
        ("test.csv", "a,b,c\n1,2,9\n3,4,8\n", None, None, 3),
        ("X_train.csv", "a,b,c\n1,2,9\n3,4,8\n", None, None, 3),
        ("t.csv", "p0,p1,p2\n1,2,9\n3,4,8\n", None, None, 3),
        ("t.csv", "1.5,2.5,0\n3.5,4.5,1\n3.5,4.5,1\n1.5,2.5,0\n", None, [0, 1, 1, 0], 2),
        ("t.csv", "0,1.5,2.5\n1,3.5,4.5\n1,3.5,4.5\n0,1.5,2.5\n", None, [0, 1, 1, 0], 2),
        ("t.csv", "id,a,label\n17,2,9\n23,4,8\n", None, [9, 8], 1),
        ("t.csv", ",a,label\n0,2,9\n1,4,8\n", None, [9, 8], 1),
        ("t.csv", "PassengerId,a,label\n5,2,9\n6,4,8\n", None, [9, 8], 1),
        ("t.csv", "a,target,species\n5,0,u\n6,1,v\n6,1,v\n5,0,u\n", None, ["u", "v", "v", "u"], 1),
        ("t.csv", "x,y,class\n5,0,u\n6,1,v\n6,1,v\n5,4,u\n", None, ["u", "v", "v", "u"], 2),
        ("t.csv", "a,label\n1,Zo\u00eb \n2,x\n3,Zoe\u0308\n", None, ["Zo\u00eb", "x", "Zo\u00eb"], 1),
        ("t.csv", "a,ok,label\n5,True,u\n6,False,v\n", None, ["u", "v"], 2),
        ("t.csv", "a,b,label\n5,2,True\n6,3,False\n", None, ["True", "False"], 2),
    ],
)
def test_labels_are_found(
    tmp_path: Path, name: str, text: str, labels: str | None, y: list[object] | None, width: int
) -> None:
    path = saved(tmp_path, text, name)
    if not width:
        with pytest.raises(DataError, match="text in column 'kind'"):
            read_table(path, labels)
        return
    found = read_table(path, labels)
    assert lists(found)[1] == y
    assert found.x.shape[1] == width


@pytest.mark.parametrize(
    ("text", "labels", "sentence"),
    [
        ("a,b,c\n1,2,9\n3,4,8\n", None, "not clear which .* by --labels; its columns are a, b, c; none says"),
        ("1,2,9\n3,4,8\n", None, "not clear which .* a number from 1 to 3, first or last"),
        ("a,b,c\n1,2,9\n3,4,8\n", "d", "no column 'd' for --labels: its columns are a, b, c"),
        ("a,b,c\n1,2,9\n3,4,8\n", "4", "no column '4'"),
        ("Age,Outcome,c\n1,2,9\n3,4,8\n", "outcom", r"no column 'outcom' for --labels: did you mean 'Outcome'\?"),
        ("a,a,c\n1,2,9\n3,4,8\n", "a", "2 columns called 'a': choose one by its number, as in --labels 1"),
        ("a,class,target\n1,2,9\n3,4,8\n4,2,8\n", None, "column 'class' and column 'target' .* may hold the labels"),
    ],
)
def test_unclear_labels_are_asked_for(tmp_path: Path, text: str, labels: str | None, sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        read_table(saved(tmp_path, text), labels)


def test_decisions_are_told(tmp_path: Path) -> None:
    path = saved(tmp_path, "1,0.5,u\n2,0.7,v\n3,0.9,u\n")
    assert read_table(path).notes == (
        f"column 1 of {path} only numbers the rows, and is left out.",
        f"column 3 of {path}, the only one of words, is taken for the labels.",
    )
    path = saved(tmp_path, "a,remarks,label\n1,,2\n2,,3\n")
    assert read_table(path).notes == (f"column 'remarks' of {path} is empty, and left out.",)
    path = saved(tmp_path, "a,label\n1,M\u00fcller\n2,x\n".encode("cp1252"))
    found = read_table(path)
    assert found.y is not None
    assert found.y.tolist() == ["M\u00fcller", "x"]
    assert found.notes == (
        f"{path} is not UTF-8, and its labels are read as cp1252 ('M\u00fcller'): save it as UTF-8 if they look wrong.",
    )
    path = saved(tmp_path, "a,label\n1,M\u00fcller\n2,".encode() + b"M\xfcller\n")
    with pytest.raises(DataError, match=r"letters of two encodings, UTF-8 \(as in 'M\u00fcller'\)"):
        read_table(path)


@pytest.mark.parametrize(
    "dates",
    [
        ("2024-01-31", "2024-02-01", "2024-02-02"),
        ("2024-01-31 00:00:00", "2024-01-31 01:00:00", "2024-01-31T02:00:00.5Z"),
        ("31.1.2024", "1.2.2024", "02.02.24"),
        ("1/31/24 1:00 PM", "2/1/24 1:00 PM", "2/2/24 1:00 PM"),
        ("31-Jan-24", "1 February 2024", "Feb 2, 2024"),
    ],
)
def test_dates_of_the_rows_are_left_out(tmp_path: Path, dates: tuple[str, ...]) -> None:
    rows = "".join(f'"{date}",{at + 0.5},{at % 2}\n' for at, date in enumerate(dates))
    path = saved(tmp_path, f"when,load,label\n{rows}")
    found = read_table(path)
    assert lists(found) == ([[0.5], [1.5], [2.5]], [0, 1, 0])
    assert found.notes == (
        f"column 'when' of {path} has the dates of the rows, and is left out: add a "
        "column of numbers, such as the month, if they matter.",
    )


ROWS = "".join(f"{at % 3 + at / 64},{at % 5 / 4},{'uvw'[at % 3]}\n" for at in range(30))


@pytest.mark.parametrize(
    ("text", "width"),
    [
        (f"Device,XY-100\nSerial,4711\nOperator,Anna\n\nlength,width,label\n{ROWS}", 2),
        (f"length,width,label\n{ROWS}\nSource: the garden\n", 2),
        ("# by hand\nlength,width,label\n" + ROWS.replace("v\n", "v\n# the same garden, later\n"), 2),
        (f"length,width,label\n{ROWS}#9.5,1,u\n", 2),
        ("length,width,label\n" + "".join(f'"row{at}",{row}\n' for at, row in enumerate(ROWS.split())), 2),
        (f"Flowers of 2020,,\n,,\nlength,width,label\n{ROWS}", 2),
        ("label,400,404\n" + "".join(f"{row[-1]},{row[:-2]}\n" for row in ROWS.split()), 2),
        ("length,width,label\n" + ROWS.replace("u\n", '"u\n"\n'), 2),
        ("length,width,label,remark\n" + ROWS.replace("\n", ",\n"), 2),
        ("length,width,label,2019,2020,2021\n" + ROWS.replace("\n", ",,,\n"), 2),
    ],
    ids=[
        *("keys and values above", "a source below", "comments between", "a row commented out", "names of rows"),
        *("a title", "wavelengths", "line breaks in cells", "an empty column", "years without values"),
    ],
)
def test_what_is_above_below_and_between_the_rows(tmp_path: Path, text: str, width: int) -> None:
    found = read_table(saved(tmp_path, text))
    assert found.x.shape == (30, width)
    assert found.x[:4].tolist() == [[at % 3 + at / 64, at % 5 / 4] for at in range(4)]
    assert found.y is not None
    assert found.y.tolist() == list("uvw" * 10)


def test_a_first_row_of_a_rare_class_is_no_header(tmp_path: Path) -> None:
    found = read_table(saved(tmp_path, "5.5,rare\n" + "".join(f"{at / 8},{'uv'[at % 2]}\n" for at in range(40))))
    assert found.x.shape == (41, 1)


def test_a_row_of_numbers_is_none_either(tmp_path: Path) -> None:
    assert read_table(saved(tmp_path, "0.0 1.0 1.0 c0\n1.0 0.0 0.0 c1\n1.0 0.0 0.0 c0\n")).x.shape == (3, 3)
    zeros = "1,1,u\n" + "0,0,u\n0,0,v\n" * 20
    assert read_table(saved(tmp_path, zeros)).x.shape == (41, 2)


def test_rows_may_begin_with_the_sign_of_a_comment(tmp_path: Path) -> None:
    text = "sign,ink\n" + "".join(f"{'A#%@'[at % 4]},{at / 8}\n" for at in range(40))
    found = read_table(saved(tmp_path, text))
    assert found.y is not None
    assert found.y.tolist() == list("A#%@" * 10)


def test_a_cell_of_many_numbers_is_not_parted(tmp_path: Path) -> None:
    text = "emotion,pixels\n" + "".join(f"{at % 3},{at} {at + 7} {at * 2} 170\n" for at in range(40))
    with pytest.raises(DataError, match=r"several numbers in each cell of column 'pixels' \('0 7 0 170' in line 2\)"):
        read_table(saved(tmp_path, text))


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("a,b,label\n1,-999,0\n2,5,1\n3,-7.5,0\n", "column 'b' of {path} has -999, far below all else"),
        ("a,b,label\n-9999,-99,0\n2,5,1\n3,0,0\n", "column 'a' and column 'b' of {path} has -9999 and -99, far below"),
        ("a,b,label\n1,-99,0\n2,-50,1\n3,-30,0\n", ""),
        ("a,b,label\n1,255,0\n2,0,1\n3,99,0\n", ""),
    ],
)
def test_codes_of_missing_values_are_told(tmp_path: Path, text: str, told: str) -> None:
    path = saved(tmp_path, text)
    notes = read_table(path).notes
    assert len(notes) == bool(told)
    assert "".join(notes).startswith(told.format(path=path))


def test_cells_of_several_lines(tmp_path: Path) -> None:
    text = 'a,b,label\n1,2,"two\nlines"\n3,4,"a, b"\n'
    assert lists(read_table(saved(tmp_path, text))) == ([[1, 2], [3, 4]], ["two\nlines", "a, b"])
    with pytest.raises(DataError, match="in line 5, column 'b'"):
        read_table(saved(tmp_path, text + "5,,x\n"))


def test_tables_of_r(tmp_path: Path) -> None:
    for separator in " \t":
        text = "mpg cyl am\nMazda 21.5 6 1\nFiat 32 4 1\nDatsun 22 4 0\n".replace(" ", separator)
        assert lists(read_table(saved(tmp_path, text), "am")) == ([[21.5, 6], [32, 4], [22, 4]], [1, 1, 0])


def test_columns_that_pandas_leaves_as_texts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their room in the array holds anything, even what is no number, until they are written there."""

    def full(shape: tuple[int, ...], dtype: object = float, **_: object) -> np.ndarray:
        return np.full(shape, np.nan if np.dtype(dtype).kind == "f" else 0, dtype)

    monkeypatch.setattr(np, "empty", full)
    text = 'a,b,label\n0.5,"1 000",u\n0.25,7,v\n'
    assert lists(read_table(saved(tmp_path, text))) == ([[0.5, 1000], [0.25, 7]], ["u", "v"])


def test_points_between_thousands(tmp_path: Path) -> None:
    found = read_table(saved(tmp_path, "a;b;label\n1.234.567;2;x\n12.345;3;y\n"))
    assert found.x.tolist() == [[1234567, 2], [12345, 3]]


@pytest.mark.parametrize("above", [",a,b,kind\n", ",a,b,kind\n-,cm,cm,\n"])
@pytest.mark.parametrize("number", ["{}", "{}.0"])
def test_an_index_however_it_is_written(above: str, number: str, tmp_path: Path) -> None:
    rows = [f"{number.format(at)},{at % 4}.5,{at % 3}.25,{'xy'[at % 2]}\n" for at in range(12)]
    (tmp_path / "a.csv").write_text(above + "".join(rows))
    found = read_table(tmp_path / "a.csv")
    assert (found.columns, found.x[1].tolist()) == (("a", "b"), [1.5, 1.25])


def test_names_that_pandas_gives(tmp_path: Path) -> None:
    values = np.random.default_rng(0).random((9, 3))
    for index in (True, False):
        pd.DataFrame(values).to_csv(tmp_path / "table.csv", index=index)
        found = read_table(tmp_path / "table.csv", "none")
        assert np.array_equal(found.x, values)
        assert found.notes[0] == (
            f"{tmp_path / 'table.csv'}: the first row ({', ' * index}0, 1, 2) is taken for the columns' names: "
            "if it is an example, use --header no."
        )


@pytest.mark.parametrize(
    ("most", "least", "kind"),
    [(255, 0, "uint8"), (256, 0, "int16"), (9, -1, "int16"), (40000, 0, "int32"), (2**40, 0, "int64")],
)
def test_whole_numbers_take_little_room(tmp_path: Path, most: int, least: int, kind: str) -> None:
    found = read_table(saved(tmp_path, f"a,b,label\n{most},0,1\n{least},7,2\n"))
    assert found.x.dtype == kind
    assert found.x.tolist() == [[most, 0], [least, 7]]


def test_tables_of_many_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Types differ between the pieces; what was a number in one may be a word in all."""
    monkeypatch.setattr(delimited, "_PIECE", 3000)
    values = np.arange(2000) % 7 * np.where(np.arange(2000) > 1000, 1000, 1)
    names = np.where(np.arange(2000) < 1500, "07", "x")
    text = "".join(f"{value},{value / 8},{name}\n" for value, name in zip(values, names, strict=True))
    found = read_table(saved(tmp_path, f"a,b,label\n{text}"))
    assert np.array_equal(found.x, np.stack([values, values / 8], axis=1))
    assert found.y is not None
    assert np.array_equal(found.y, names)
    with pytest.raises(DataError, match="has 4 cells in line 2002, but 3 in others"):
        read_table(saved(tmp_path, f"a,b,label\n{text}1,2,3,4\n"))


def test_public_tables_as_they_come(tmp_path: Path) -> None:
    iris, wine, cancer, digits = load_iris(), load_wine(), load_breast_cancer(), load_digits()
    path = tmp_path / "table.data"

    pd.DataFrame(iris.data).assign(y=iris.target_names[iris.target]).to_csv(path, header=False, index=False)
    path.write_text(path.read_text() + "\n")  # as iris.data ends
    found = read_table(path)
    assert np.array_equal(found.x, iris.data)
    assert np.array_equal(found.y, iris.target_names[iris.target])

    table = pd.DataFrame(wine.data).astype({12: int})
    table.insert(0, "class", wine.target + 1)
    table.to_csv(path, header=False, index=False)
    found = read_table(path)
    assert np.array_equal(found.x, wine.data)
    assert np.array_equal(found.y, wine.target + 1)

    table = pd.DataFrame(cancer.data)
    table.insert(0, "diagnosis", np.where(cancer.target == 0, "M", "B"))
    table.insert(0, "id", np.random.default_rng(0).permutation(900000)[: len(table)])
    table.to_csv(path, header=False, index=False)
    found = read_table(path)
    assert np.array_equal(found.x, cancer.data)
    assert np.array_equal(found.y, table["diagnosis"])

    table = pd.DataFrame(digits.data.astype(int)).add_prefix("pixel")
    table.to_csv(tmp_path / "test.csv", index=False)
    table.insert(0, "label", digits.target)
    table.to_csv(tmp_path / "train.csv", index=False)
    found = read_table(tmp_path / "train.csv")
    assert found.x.dtype == np.uint8
    assert np.array_equal(found.x, digits.data)
    assert np.array_equal(found.y, digits.target)
    assert read_table(tmp_path / "test.csv").y is None
