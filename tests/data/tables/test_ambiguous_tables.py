"""Ambiguous text tables: skipped lines are reported, and a note explains how to select the other interpretation."""

import json

import pytest

from anabranch.cli.main import main
from anabranch.data.formats.catalogue import read_content
from anabranch.errors import UsageError, spell_options

ROWS = "".join(f"{i % 7},{i % 5},{i % 3},{'ab'[i % 2]}\n" for i in range(40))
COUNTS = "".join(f"{1000 + i % 7 * 300},{1000 + i % 5 * 400},{1000 + i % 3 * 900},{'ab'[i % 2]}\n" for i in range(40))


@pytest.fixture
def read(tmp_path):
    def content(text, header=None):
        (tmp_path / "t.csv").write_text(text)
        return read_content(tmp_path / "t.csv", "last", header=header)

    return content


@pytest.mark.parametrize("names", ["u,v,w,label\n", ""])
@pytest.mark.parametrize("first", [[900, 800, 950], [10, 20, 30]])
def test_outlier_in_first_row_is_kept_as_data(read, names, first):
    table = read(f"{names}{','.join(map(str, first))},a\n{ROWS}")
    assert (len(table.x), table.x[0].tolist(), table.notes) == (41, first, ())


def test_text_in_numeric_columns_is_not_mistaken_for_a_row_of_units(read):
    table = read(f"u,v,w,label\nlow,low,low,a\n{ROWS}")
    assert len(table.x) == 41
    assert [note.startswith("Treating 'low' in line 2") for note in table.notes] == [True] * 3


def test_title_and_unit_lines_are_skipped_and_reported(read):
    table = read(f"Our trees\nu,v,w,label\ncm,kg,kg,\n{ROWS}")
    assert (len(table.x), table.columns) == (40, ("u", "v", "w"))
    assert table.notes[0].endswith("skipped 2 lines without data, such as 'Our trees'.")


def test_first_row_with_years_as_column_names_is_read_as_header(read):
    table = read(f"1990,1991,1992,label\n{ROWS.replace('a', '0').replace('b', '1')}")
    assert (len(table.x), table.columns) == (40, ("1990", "1991", "1992"))


@pytest.mark.parametrize(("rows", "examples", "other"), [(ROWS, 40, "no"), (COUNTS, 41, "yes")], ids=["far", "near"])
def test_ambiguous_numeric_header_is_reported_and_can_be_overridden(read, rows, examples, other):
    text = f"1990,1995,2003,kind\n{rows}"
    table, explicit = read(text), read(text, other)
    assert spell_options(table.notes[0]).endswith(f"use --header {other}.")
    assert (len(table.x), len(explicit.x), explicit.notes) == (examples, 81 - examples, ())


def test_excel_sep_directive_resolves_an_ambiguous_separator(read):
    text = "".join(f"{1 + i % 7} 500,{1 + i % 5} 300,{i % 2}\n" for i in range(40))
    assert read(text).x[0].tolist() == [1500, 1300]
    assert read(text).notes[0].endswith("add the first line 'sep= '.")
    assert read(f"sep= \n{text}").x[0].tolist() == [1, 500.1]
    assert read(f"sep=,\n{text}").notes == ()


def test_evaluate_reuses_the_header_option_of_the_training_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("t.csv", "later.csv"):
        (tmp_path / name).write_text(f"1990,1995,2003,kind\n{COUNTS}")
    assert main(["train", "--data", "t.csv", "--header", "yes", "--model", "mlp", "--epochs", "1", "--out", "run"]) == 0
    assert json.loads((tmp_path / "run" / "evaluation.json").read_text())["examples"] == 8
    assert main(["evaluate", "run"]) == main(["evaluate", "run", "--data", "later.csv"]) == 0
    assert "--header" not in capsys.readouterr().err


def test_header_option_for_an_array_file_raises_usage_error(tmp_path):
    with pytest.raises(UsageError, match="--header applies only to text tables"):
        read_content(tmp_path / "t.npz", None, header="no")
