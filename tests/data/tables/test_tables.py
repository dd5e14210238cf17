"""Text tables are read correctly in many dialects, or rejected with the location of the error."""

import bz2
import gzip
import lzma
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_breast_cancer, load_digits, load_iris, load_wine

from anabranch.data.formats.content import Content, Schema
from anabranch.data.tables import delimited
from anabranch.data.tables.delimited import read_table
from anabranch.errors import DataError, UsageError, flag, spell_options

X = [[1.5, 2.0], [0.25, 1000.0], [-3.0, 4.5]]
Y = ["a", "b", "a"]
UNTYPED = Schema()


def write_table(folder: Path, text: str | bytes, name: str = "table.csv") -> Path:
    path = folder / name
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return path


def as_lists(content: Content) -> tuple[object, object]:
    return content.x.tolist(), None if content.y is None else content.y.tolist()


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
def test_separator_encoding_and_compression_variants_give_the_same_table(tmp_path: Path, text: str | bytes) -> None:
    content = read_table(write_table(tmp_path, text))
    assert as_lists(content) == (X, Y)
    assert content.x.dtype == np.float64


def test_zip_archive_must_contain_exactly_one_table(tmp_path: Path) -> None:
    path = tmp_path / "table.zip"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("folder/table.csv", PLAIN)
        archive.writestr("__MACOSX/._table.csv", b"\0")
    assert as_lists(read_table(path)) == (X, Y)
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("other.csv", PLAIN)
    with pytest.raises(DataError, match=r"contains 2 files \(folder/table.csv, other.csv\)\. Extract it"):
        read_table(path)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b,label\n1,2,x\n1,2\n", "Line 3 of .* has 2 cells, but other rows have 3"),
        ("a,b,label\n1,2,x\n1,2,x\n1,2,3,x\n", "Line 4 of .* has 4 cells, but other rows have 3"),
        ("1,2,3\n1,2,3\n1,2,3,4,5\n", "Line 3 of .* has 5 cells, but other rows have 3"),
        ("1,2,3,4\n1,2,3\n1,2,3\n", "Line 1 of .* has 4 cells, but other rows have 3"),
        ('a,b,label\n1,2,x\n1,"2,y\n1,2,y\n', "has an unmatched quote in line 3. Add the closing quote"),
        ("a,b,label\n1,inf,x\n1,3,y\n", "infinite value in line 2, column 'b'"),
        ("a;b;label\n1,5;2.5;x\n1,5;3.5;y\n", "line 2, column 'a' .* found '1,5'. Use the same decimal mark"),
        ('a,b,label\n1,"1,234",x\n1,5,y\n', "'1,234' in line 2, column 'b' .* ambiguous.* either 1234 or 1.234"),
        ("a,b,label\n", "no data rows"),
        ("", "no data rows"),
        ("label\n1\n2\n", "Found only column 'label' in .*, but a table needs features and labels"),
        ("id,label\n1,5\n2,6\n", "no usable features in .*, which has only column 'id' and column 'label'"),
        ("a,b,c,label\n1,2,x\n3,4,y\n", "Line 2 of .* has 3 cells, but the header has 4"),
        ("a,b,label\n1,200,5,x\n1,300,6,y\n", "Line 2 of .* has 4 cells, but the header has 3"),
        (PLAIN.encode("utf-16")[:-1], "appears to be UTF-16.*, but contains bytes that are invalid.* Save it as UTF-8"),
        (b"\0\1\2\3" * 9, "not a text table"),
        (b"PK\3\4 and then nothing", "is corrupt"),
        (gzip.compress(PLAIN.encode(), mtime=0)[:30], "is corrupt"),
        (
            b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" * 9,
            "is an Excel workbook, despite its extension. Export it from Excel as CSV",
        ),
    ],
)
def test_malformed_table_error_names_the_file_and_location(tmp_path: Path, text: str | bytes, message: str) -> None:
    path = write_table(tmp_path, text)
    with pytest.raises(DataError, match=message) as caught:
        read_table(path)
    assert str(path) in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b,label\n1,2,x\n1,,y\n", "missing value in line 3, column 'b' of .* Fill in"),
        (
            "a,b,label\n1,?,x\n?,2,y\n",
            r"missing value \('\?'\) in line 3, column 'a' .*, and 1 more elsewhere\. Fill in",
        ),
        ("a,b,label\n\n1,NaN,x\n1,2,y\n", r"missing value \('NaN'\) in line 3, column 'b'"),
        ("a,b,label\n1,2,x\n1,2,\n", "missing value in line 3, column 'label'"),
        ("a,b,label\n1,2,x\n1,2,NA\n", r"missing value \('NA'\) in line 3, column 'label'"),
        ("a,b,label\n1,2,x\n1,l2,y\n3,4,x\n", "Expected a number in line 3, column 'b' .* found 'l2'. Correct it"),
        ("a,b,label\n1,2%,x\n1,3%,y\n", "Expected a number in line 2, column 'b' .* found '2%'. Remove the unit"),
        ("a,b,label\n1,$5,x\n1,$6,y\n", "Remove the unit"),
        ("a,b,label\n#DIV/0!,2,x\n1,2,y\n2,2,y\n", "Expected a number in line 2, column 'a' .* found '#DIV/0!'"),
        ("a,b,label\n1,1st,x\n1,2nd,y\n", r"text in column 'b' .* \('1st' in line 2\).*get_dummies"),
        ("a,b,label\n1,2005 Jan,x\n1,2005 Jan,y\n", r"text in column 'b' .* such as the month or the days"),
        (
            "a,colour,label\n1,red,x\n1,blue,y\n",
            r"text in column 'colour' .* \('red' in line 2\).*get_dummies.*--labels",
        ),
        ("u,w,1\nv,w,2\nu,x,3\n", r"text in column 1 .* \('u' in line 1\)"),
        (
            "a,b,label\n01.02.2024,1,x\n01.02.2024,2,y\n",
            r"text in column 'a' .* \('01.02.2024' in line 2\).* days since",
        ),
    ],
)
def test_numeric_table_without_column_types_rejects_text_and_missing_values(
    tmp_path: Path, text: str, message: str
) -> None:
    path = write_table(tmp_path, text)
    with pytest.raises(DataError, match=message) as caught:
        read_table(path, None, UNTYPED)
    assert str(path) in str(caught.value)
    assert "\n" not in str(caught.value)


def test_extremely_long_line_raises_data_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"Line 5 of .* more than 32 million characters\. .* unmatched quote"):
        read_table(write_table(tmp_path, 'u,v\n1,2\n1,3\n\n"' + "x" * (34 << 20), "quote.csv"))
    with pytest.raises(DataError, match=r"row\.csv is a single line of 2,000,000 characters"):
        read_table(write_table(tmp_path, "1,2," * 500_000, "row.csv"))


def test_missing_unreadable_or_too_large_file_raises_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UsageError, match=r"none\.csv does not exist"):
        read_table(tmp_path / "none.csv")
    with pytest.raises(UsageError, match=r"is a folder. Pass the path of a file in it"):
        read_table(tmp_path)

    def full(*_: object, **__: object) -> None:
        raise MemoryError

    def locked(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    path = write_table(tmp_path, PLAIN)
    monkeypatch.setattr(delimited.pd, "read_csv", full)
    with pytest.raises(UsageError, match=r"Not enough memory to read .*table\.csv"):
        read_table(path)
    monkeypatch.setattr(Path, "open", locked)
    with pytest.raises(UsageError, match=r"Cannot read .* \(Permission denied\)\. Check its permissions"):
        read_table(path)


@pytest.mark.parametrize(
    ("name", "text", "labels", "y", "width"),
    [
        ("t.csv", "Class,b\n3,1\n4,2\n", None, [3, 4], 1),
        ("t.csv", "b,target\n1,0.5\n1,2\n", None, [0.5, 2.0], 1),
        ("t.csv", "a,b,kind\n1,2,u\n3,4,v\n", None, ["u", "v"], 2),
        ("t.csv", "a,b,kind\n1,2,u\n3,4,v\n", "B", [2, 4], 2),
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
def test_label_column_is_detected_or_selected_by_option(
    tmp_path: Path, name: str, text: str, labels: str | None, y: list[object] | None, width: int
) -> None:
    path = write_table(tmp_path, text, name)
    content = read_table(path, labels)
    assert as_lists(content)[1] == y
    assert content.x.shape[1] == width


@pytest.mark.parametrize(
    ("text", "labels", "message"),
    [
        (
            "a,b,c\n1,2,9\n3,4,8\n",
            None,
            "Cannot determine which .* with --labels. The columns are a, b, c. Pass 'none'",
        ),
        ("1,2,9\n3,4,8\n", None, "Cannot determine which .* a number from 1 to 3, 'first' or 'last'"),
        ("a,b,c\n1,2,9\n3,4,8\n", "d", "no column 'd' in .* The columns are a, b, c"),
        ("a,b,c\n1,2,9\n3,4,8\n", "4", "no column '4'"),
        ("Age,Outcome,c\n1,2,9\n3,4,8\n", "outcom", r"no column 'outcom' in .* Did you mean 'Outcome'\?"),
        ("a,a,c\n1,2,9\n3,4,8\n", "a", "2 columns named 'a' .* Select one by its number instead, such as 1"),
        ("a,class,target\n1,2,9\n3,4,8\n4,2,8\n", None, "could contain the labels: column 'class' and column 'target'"),
    ],
)
def test_ambiguous_or_unknown_label_column_raises_usage_error(
    tmp_path: Path, text: str, labels: str | None, message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        read_table(write_table(tmp_path, text), labels)


def test_table_reader_reports_what_it_ignored_or_guessed(tmp_path: Path) -> None:
    """It reports ignored columns, a guessed label column and a guessed text encoding."""
    path = write_table(tmp_path, "1,0.5,u\n2,0.7,v\n3,0.9,u\n")
    assert read_table(path).notes == (
        f"Ignoring column 1 of {path}: row numbers or IDs. To train on it, use {flag('numeric')} or "
        f"{flag('categorical')}.",
        f"Using column 3 of {path} as the labels, because it is the only text column.",
    )
    path = write_table(tmp_path, "a,remarks,label\n1,,2\n2,,3\n")
    assert read_table(path).notes == (f"Ignoring column 'remarks' of {path}: no values.",)
    path = write_table(tmp_path, "a,label\n1,M\u00fcller\n2,x\n".encode("cp1252"))
    content = read_table(path)
    assert content.y is not None
    assert content.y.tolist() == ["M\u00fcller", "x"]
    assert content.notes == (
        f"{path} is not UTF-8, so its labels were decoded as cp1252 ('M\u00fcller'). "
        "If they look wrong, save it as UTF-8.",
    )
    path = write_table(tmp_path, "a,label\n1,M\u00fcller\n2,".encode() + b"M\xfcller\n")
    with pytest.raises(DataError, match=r"mixes UTF-8 \(as in 'M\u00fcller'\) with another text encoding"):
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
def test_date_column_is_ignored_with_a_note_without_column_types(tmp_path: Path, dates: tuple[str, ...]) -> None:
    rows = "".join(f'"{date}",{i + 0.5},{i % 2}\n' for i, date in enumerate(dates))
    path = write_table(tmp_path, f"when,load,label\n{rows}")
    content = read_table(path, None, UNTYPED)
    assert as_lists(content) == ([[0.5], [1.5], [2.5]], [0, 1, 0])
    assert content.notes == (
        f"Ignoring column 'when' of {path}: dates. If they matter, add a numeric column, such as the month.",
    )


ROWS = "".join(f"{i % 3 + i / 64},{i % 5 / 4},{'uvw'[i % 3]}\n" for i in range(30))


@pytest.mark.parametrize(
    ("text", "width"),
    [
        (f"Device,XY-100\nSerial,4711\nOperator,Anna\n\nlength,width,label\n{ROWS}", 2),
        (f"length,width,label\n{ROWS}\nSource: the garden\n", 2),
        ("# by hand\nlength,width,label\n" + ROWS.replace("v\n", "v\n# the same garden, later\n"), 2),
        (f"length,width,label\n{ROWS}#9.5,1,u\n", 2),
        ("length,width,label\n" + "".join(f'"row{i}",{row}\n' for i, row in enumerate(ROWS.split())), 2),
        (f"Flowers of 2020,,\n,,\nlength,width,label\n{ROWS}", 2),
        ("label,400,404\n" + "".join(f"{row[-1]},{row[:-2]}\n" for row in ROWS.split()), 2),
        ("length,width,label\n" + ROWS.replace("u\n", '"u\n"\n'), 2),
        ("length,width,label,remark\n" + ROWS.replace("\n", ",\n"), 2),
        ("length,width,label,2019,2020,2021\n" + ROWS.replace("\n", ",,,\n"), 2),
    ],
    ids=[
        *("metadata preamble", "source footer", "interleaved comments", "commented-out row", "row names"),
        *("a title", "wavelengths", "line breaks in cells", "an empty column", "years without values"),
    ],
)
def test_preambles_footers_comments_and_empty_columns_are_skipped(tmp_path: Path, text: str, width: int) -> None:
    content = read_table(write_table(tmp_path, text))
    assert content.x.shape == (30, width)
    assert content.x[:4].tolist() == [[i % 3 + i / 64, i % 5 / 4] for i in range(4)]
    assert content.y is not None
    assert content.y.tolist() == list("uvw" * 10)


def test_first_row_with_a_rare_class_is_not_mistaken_for_a_header(tmp_path: Path) -> None:
    content = read_table(write_table(tmp_path, "5.5,rare\n" + "".join(f"{i / 8},{'uv'[i % 2]}\n" for i in range(40))))
    assert content.x.shape == (41, 1)


def test_first_row_with_unique_numbers_is_not_mistaken_for_a_header(tmp_path: Path) -> None:
    assert read_table(write_table(tmp_path, "0.0 1.0 1.0 c0\n1.0 0.0 0.0 c1\n1.0 0.0 0.0 c0\n")).x.shape == (3, 3)
    zeros = "1,1,u\n" + "0,0,u\n0,0,v\n" * 20
    assert read_table(write_table(tmp_path, zeros)).x.shape == (41, 2)


def test_data_rows_may_start_with_a_comment_character(tmp_path: Path) -> None:
    text = "sign,ink\n" + "".join(f"{'A#%@'[i % 4]},{i / 8}\n" for i in range(40))
    content = read_table(write_table(tmp_path, text))
    assert content.y is not None
    assert content.y.tolist() == list("A#%@" * 10)


def test_table_cell_containing_several_numbers_raises_data_error(tmp_path: Path) -> None:
    text = "emotion,pixels\n" + "".join(f"{i % 3},{i} {i + 7} {i * 2} 170\n" for i in range(40))
    with pytest.raises(DataError, match=r"several numbers per cell in column 'pixels' .* \('0 7 0 170' in line 2\)"):
        read_table(write_table(tmp_path, text))


@pytest.mark.parametrize(
    ("text", "expected_note"),
    [
        ("a,b,label\n1,-999,0\n2,5,1\n3,-7.5,0\n", "Found -999 in column 'b' of {path}, far below all other values"),
        ("a,b,label\n-9999,-99,0\n2,5,1\n3,0,0\n", "Found -9999 and -99 in column 'a' and column 'b' of {path}, far"),
        ("a,b,label\n1,-99,0\n2,-50,1\n3,-30,0\n", ""),
        ("a,b,label\n1,255,0\n2,0,1\n3,99,0\n", ""),
    ],
)
def test_table_reader_reports_likely_placeholders_for_missing_values(
    tmp_path: Path, text: str, expected_note: str
) -> None:
    path = write_table(tmp_path, text)
    notes = read_table(path).notes
    assert len(notes) == bool(expected_note)
    assert "".join(notes).startswith(expected_note.format(path=path))


def test_multiline_cells_are_read_and_counted_in_line_numbers(tmp_path: Path) -> None:
    text = 'a,b,label\n1,2,"two\nlines"\n3,4,"a, b"\n'
    assert as_lists(read_table(write_table(tmp_path, text))) == ([[1, 2], [3, 4]], ["two\nlines", "a, b"])
    with pytest.raises(DataError, match="in line 5, column 'b'"):
        read_table(write_table(tmp_path, text + "5,inf,x\n"))


def test_table_written_by_r_with_row_names_is_read(tmp_path: Path) -> None:
    for separator in " \t":
        text = "mpg cyl am\nMazda 21.5 6 1\nFiat 32 4 1\nDatsun 22 4 0\n".replace(" ", separator)
        assert as_lists(read_table(write_table(tmp_path, text), "am")) == ([[21.5, 6], [32, 4], [22, 4]], [1, 1, 0])


def test_uninitialized_memory_does_not_affect_the_parsing_of_text_columns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The array holds arbitrary values, even NaN, in these columns until they are converted."""

    def full(shape: tuple[int, ...], dtype: object = float, **_: object) -> np.ndarray:
        return np.full(shape, np.nan if np.dtype(dtype).kind == "f" else 0, dtype)

    monkeypatch.setattr(np, "empty", full)
    text = 'a,b,label\n0.5,"1 000",u\n0.25,7,v\n'
    assert as_lists(read_table(write_table(tmp_path, text))) == ([[0.5, 1000], [0.25, 7]], ["u", "v"])


def test_numbers_with_dots_as_thousands_separators_are_parsed(tmp_path: Path) -> None:
    content = read_table(write_table(tmp_path, "a;b;label\n1.234.567;2;x\n12.345;3;y\n"))
    assert content.x.tolist() == [[1234567, 2], [12345, 3]]


@pytest.mark.parametrize("above", [",a,b,kind\n", ",a,b,kind\n-,cm,cm,\n"])
@pytest.mark.parametrize("number", ["{}", "{}.0"])
def test_integer_or_float_index_column_is_dropped(above: str, number: str, tmp_path: Path) -> None:
    rows = [f"{number.format(i)},{i % 4}.5,{i % 3}.25,{'xy'[i % 2]}\n" for i in range(12)]
    (tmp_path / "a.csv").write_text(above + "".join(rows))
    content = read_table(tmp_path / "a.csv")
    assert (content.columns, content.x[1].tolist()) == (("a", "b"), [1.5, 1.25])


def test_default_pandas_column_numbers_are_read_as_a_header(tmp_path: Path) -> None:
    values = np.random.default_rng(0).random((9, 3))
    for index in (True, False):
        pd.DataFrame(values).to_csv(tmp_path / "table.csv", index=index)
        content = read_table(tmp_path / "table.csv", "none")
        assert np.array_equal(content.x, values)
        assert spell_options(content.notes[0]) == (
            f"{tmp_path / 'table.csv'}: the first row ({', ' * index}0, 1, 2) is treated as the header. "
            "If it is data, use --header no."
        )


@pytest.mark.parametrize(
    ("maximum", "minimum", "kind"),
    [(255, 0, "uint8"), (256, 0, "int16"), (9, -1, "int16"), (40000, 0, "int32"), (2**40, 0, "int64")],
)
def test_integer_tables_use_the_smallest_sufficient_dtype(
    tmp_path: Path, maximum: int, minimum: int, kind: str
) -> None:
    content = read_table(write_table(tmp_path, f"a,b,label\n{maximum},0,1\n{minimum},7,2\n"))
    assert content.x.dtype == kind
    assert content.x.tolist() == [[maximum, 0], [minimum, 7]]


def test_column_types_are_merged_across_read_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A column that is numeric in one chunk may be text in the full table."""
    monkeypatch.setattr(delimited, "_PIECE", 3000)
    values = np.arange(2000) % 7 * np.where(np.arange(2000) > 1000, 1000, 1)
    names = np.where(np.arange(2000) < 1500, "07", "x")
    text = "".join(f"{value},{value / 8},{name}\n" for value, name in zip(values, names, strict=True))
    content = read_table(write_table(tmp_path, f"a,b,label\n{text}"))
    assert np.array_equal(content.x, np.stack([values, values / 8], axis=1))
    assert content.y is not None
    assert np.array_equal(content.y, names)
    with pytest.raises(DataError, match=r"Line 2002 of .* has 4 cells, but other rows have 3"):
        read_table(write_table(tmp_path, f"a,b,label\n{text}1,2,3,4\n"))


@pytest.mark.slow
def test_iris_wine_cancer_and_digits_files_load_without_options(tmp_path: Path) -> None:
    iris, wine, cancer, digits = load_iris(), load_wine(), load_breast_cancer(), load_digits()
    path = tmp_path / "table.data"

    pd.DataFrame(iris.data).assign(y=iris.target_names[iris.target]).to_csv(path, header=False, index=False)
    path.write_text(path.read_text() + "\n")  # the original iris.data ends with a blank line
    content = read_table(path)
    assert np.array_equal(content.x, iris.data)
    assert np.array_equal(content.y, iris.target_names[iris.target])

    table = pd.DataFrame(wine.data).astype({12: int})
    table.insert(0, "class", wine.target + 1)
    table.to_csv(path, header=False, index=False)
    content = read_table(path)
    assert np.array_equal(content.x, wine.data)
    assert np.array_equal(content.y, wine.target + 1)

    table = pd.DataFrame(cancer.data)
    table.insert(0, "diagnosis", np.where(cancer.target == 0, "M", "B"))
    table.insert(0, "id", np.random.default_rng(0).permutation(900000)[: len(table)])
    table.to_csv(path, header=False, index=False)
    content = read_table(path)
    assert np.array_equal(content.x, cancer.data)
    assert np.array_equal(content.y, table["diagnosis"])

    table = pd.DataFrame(digits.data.astype(int)).add_prefix("pixel")
    table.to_csv(tmp_path / "test.csv", index=False)
    table.insert(0, "label", digits.target)
    table.to_csv(tmp_path / "train.csv", index=False)
    content = read_table(tmp_path / "train.csv")
    assert content.x.dtype == np.uint8
    assert np.array_equal(content.x, digits.data)
    assert np.array_equal(content.y, digits.target)
    assert read_table(tmp_path / "test.csv").y is None
