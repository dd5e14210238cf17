"""No line of a table is left out unsaid; where two readings fit, a note names both and what decides."""

import json

import pytest

from anabranch.cli.main import main
from anabranch.data.formats.catalogue import read_content
from anabranch.errors import DataError, UsageError

ROWS = "".join(f"{at % 7},{at % 5},{at % 3},{'ab'[at % 2]}\n" for at in range(40))
COUNTS = "".join(
    f"{1000 + at % 7 * 300},{1000 + at % 5 * 400},{1000 + at % 3 * 900},{'ab'[at % 2]}\n" for at in range(40)
)


@pytest.fixture
def read(tmp_path):
    def content(text, header=None):
        (tmp_path / "t.csv").write_text(text)
        return read_content(tmp_path / "t.csv", "last", header=header)

    return content


@pytest.mark.parametrize("names", ["u,v,w,label\n", ""])
@pytest.mark.parametrize("first", [[900, 800, 950], [10, 20, 30]])
def test_a_first_example_far_from_all_others_stays(read, names, first):
    found = read(f"{names}{','.join(map(str, first))},a\n{ROWS}")
    assert (len(found.x), found.x[0].tolist(), found.notes) == (41, first, ())


def test_a_first_example_with_faults_is_no_row_of_units(read):
    with pytest.raises(DataError, match="'low' in line 2"):
        read(f"u,v,w,label\nlow,low,low,a\n{ROWS}")


def test_titles_and_units_are_counted(read):
    found = read(f"Our trees\nu,v,w,label\ncm,kg,kg,\n{ROWS}")
    assert (len(found.x), found.columns) == (40, ("u", "v", "w"))
    assert found.notes[0].endswith("passed over 2 lines without a row, such as 'Our trees'.")


def test_years_beside_a_name_are_names(read):
    found = read(f"1990,1991,1992,label\n{ROWS.replace('a', '0').replace('b', '1')}")
    assert (len(found.x), found.columns) == (40, ("1990", "1991", "1992"))


@pytest.mark.parametrize(("rows", "examples", "other"), [(ROWS, 40, "no"), (COUNTS, 41, "yes")], ids=["far", "near"])
def test_numbers_may_be_names(read, rows, examples, other):
    text = f"1990,1995,2003,kind\n{rows}"
    found, decided = read(text), read(text, other)
    assert found.notes[0].endswith(f"use --header {other}.")
    assert (len(found.x), len(decided.x), decided.notes) == (examples, 81 - examples, ())


def test_a_first_line_decides_between_separators(read):
    text = "".join(f"{1 + at % 7} 500,{1 + at % 5} 300,{at % 2}\n" for at in range(40))
    assert read(text).x[0].tolist() == [1500, 1300]
    assert read(text).notes[0].endswith("add a first line 'sep= '.")
    assert read(f"sep= \n{text}").x[0].tolist() == [1, 500.1]
    assert read(f"sep=,\n{text}").notes == ()


def test_a_run_keeps_what_it_was_told(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("t.csv", "later.csv"):
        (tmp_path / name).write_text(f"1990,1995,2003,kind\n{COUNTS}")
    assert main(["train", "--data", "t.csv", "--header", "yes", "--model", "mlp", "--epochs", "1", "--out", "run"]) == 0
    assert json.loads((tmp_path / "run" / "evaluation.json").read_text())["examples"] == 8
    assert main(["evaluate", "run"]) == main(["evaluate", "run", "--data", "later.csv"]) == 0
    assert "--header" not in capsys.readouterr().err


def test_arrays_have_no_header(tmp_path):
    with pytest.raises(UsageError, match="--header is for tables of text"):
        read_content(tmp_path / "t.npz", None, header="no")
