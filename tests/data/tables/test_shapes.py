"""Long columns that are converted at once get the bits, and the errors, of the parser of single cells."""

import random
import warnings

import pandas as pd
import pytest

import anabranch
from anabranch.data.tables import shapes
from anabranch.data.tables.cells import convert_cells, parse_cell
from anabranch.data.tables.exclusion import has_totals
from anabranch.data.tables.schema import ColumnSchema
from anabranch.data.tables.table import table_from_frame
from anabranch.data.tables.text import TableLayout, has_padded_integer
from anabranch.errors import DataError

ROWS = 300


def write_amounts(pattern, marks=",."):
    rng = random.Random(0)
    return [pattern.format(rng.randrange(10**7) / 100).translate(str.maketrans(",.", marks)) for _ in range(ROWS)]


def write_dates(pattern):
    start = pd.Timestamp("1960-01-01")
    return [
        (start + pd.Timedelta(minutes=n) + pd.DateOffset(years=n, days=n % 12)).strftime(pattern) for n in range(ROWS)
    ]


def load(cells, path):
    pd.DataFrame({"cell": cells, "label": ["ab"[n % 2] for n in range(len(cells))]}).to_csv(path, index=False)
    with warnings.catch_warnings(record=True) as notices:
        warnings.simplefilter("always")
        try:
            data = anabranch.load(path, target="label", test_fraction=0)
        except DataError as error:
            return str(error)
    return data.train.features.numpy().tobytes(), [str(each.message) for each in notices]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cells", "late_cells"),
    [
        (write_amounts("${:,.2f}"), ["-$5", "($5.00)", "$0,123", "€5", "-0", "1e3", "n/a", "soon", "$" + "9" * 30]),
        (write_amounts("{:,.1f} kr.", ".,"), ["1.5 kr.", "5-", "-0,0 kr."]),
        ([f"{1 + n % 9},{n:03}" for n in range(ROWS)], ["1,23", "1,234.5", "1,234,567"]),
        (write_amounts("{:.0f}%"), ["-0%", "0.5%", "12"]),
        (write_dates("%d/%m/%Y"), ["13/02/2020", "02/13/2020", "31/02/2020", "1/2/20", "1/2/2020"]),
        (write_dates("%m/%d/%Y"), ["13/02/2020", "02/13/2020", "n/a"]),
        (write_dates("%Y-%m-%d %H:%M:%S"), ["2020-01-01 23:59:60", "2020-01-01", "now", "2020-01-01 10:00:00+02"]),
    ],
)
def test_late_cell_gives_the_result_of_the_parser(cells, late_cells, tmp_path, monkeypatch):
    columns = [cells, *([*cells, late] for late in late_cells)]
    results = [load(column, tmp_path / "table.csv") for column in columns]
    monkeypatch.setattr(shapes, "_MIN_CELLS", 10 * ROWS)
    assert results == [load(column, tmp_path / "table.csv") for column in columns]


@pytest.mark.parametrize(
    ("cells", "column"),
    [
        (write_amounts("-${:,.2f}"), ColumnSchema("", 0, "numeric", unit="$")),
        (write_amounts("{:,.2f}", " ,"), ColumnSchema("", 0, "numeric", decimal=",")),
        (write_dates("%d.%m.%Y %H:%M"), ColumnSchema("", 0, "date", day_first=True)),
        (write_dates("%Y-%m-%dT%H:%M:%S"), ColumnSchema("", 0, "date")),
    ],
)
def test_common_formats_are_converted_at_once(cells, column):
    assert convert_cells(cells, column).tolist() == [parse_cell(text, column) for text in cells]


@pytest.mark.parametrize("cell", ["01", "007", "00501", "+12", '"01"', " 0123"])
def test_padded_integer_is_found_among_dates_times_and_amounts(cell):
    row = '01/02/2020 03:04:05,"$1,023.00",'
    assert not has_padded_integer(row + "7", TableLayout())
    assert has_padded_integer(row + cell, TableLayout())


def test_row_of_totals_is_found_below_a_long_column_of_amounts():
    amounts = [1000.25 + n for n in range(ROWS)]
    cells = ["n/a", *(f"${amount:,.2f}" for amount in (*amounts, sum(amounts)))]
    frame = pd.DataFrame({"name": ["a"] * (ROWS + 1) + ["Total"], "price": cells})
    assert has_totals(table_from_frame(frame, typed=True))
    assert not has_totals(table_from_frame(frame.drop(index=1), typed=True))
