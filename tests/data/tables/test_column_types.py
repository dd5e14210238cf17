"""Each column of a table gets one type, with which later files and DataFrames are read."""

import json
from dataclasses import replace
from datetime import date

import numpy as np
import pandas as pd
import pytest

from anabranch.data import load
from anabranch.data.formats.catalogue import read_content
from anabranch.data.formats.content import Schema
from anabranch.data.tables import delimited, parquet
from anabranch.data.tables.frames import frame_content, table_content
from anabranch.data.tables.schema import TableSchema
from anabranch.errors import DataError, UsageError

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")

N = 120
RNG = np.random.default_rng(0)
BASE = pd.DataFrame({"area": RNG.normal(100, 20, N).round(1), "label": RNG.choice(["u", "v"], N)})
PRICES = [f"{price:.2f}" for price in RNG.uniform(1, 900, N)]
UNKNOWN = Schema(encoding=None)


def cycle(*values):
    return [values[row % len(values)] for row in range(N)]


def seconds(*dates):
    return [pd.Timestamp(text).timestamp() for text in dates]


def stored(content, **options):
    """Return the schema of a run that was trained on `content`, after a round trip through JSON."""
    table = TableSchema.from_json(json.loads(json.dumps(content.table.as_json())))
    assert table == content.table
    return Schema(content.columns, content.label_column, table=table, **options)


def cells(content, position):
    values = content.x[:, position]
    names = (content.words or {}).get(position)
    return values.tolist() if names is None else [names[int(code)] for code in values]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "t.csv"


@pytest.fixture
def read(path):
    def read(table, labels="label", schema=UNKNOWN, **options):
        path.write_text(table if isinstance(table, str) else table.to_csv(index=False))
        return read_content(path, labels, replace(schema, **options))

    return read


@pytest.mark.parametrize(
    ("written", "kind", "values"),
    [
        (["0", "1", "2", "3+"], "categorical", None),
        (["2", "3", "4", "5more"], "categorical", None),
        (["00501", "02134", "90210"], "categorical", None),
        (["2GB", "512MB", "1GB"], "categorical", None),
        (["1.2.10", "1.3.11", "2.1.12"], "categorical", None),
        (["12%", "0.5 %", "-3%"], "numeric", [12, 0.5, -3]),
        (["$1,200.50", "-$5", "($7.25)"], "numeric", [1200.5, -5, -7.25]),
        (["1.200,50 €", "3 €", ""], "numeric", [1200.5, 3, np.nan]),
        (["5.1 cm", "7 cm", "?"], "numeric", [5.1, 7, np.nan]),
        (["TRUE", "FALSE", ""], "numeric", [1, 0, np.nan]),
        (["01:30:00", "2 days 00:00:01", "1:30 PM"], "numeric", [5400, 172801, 48600]),
        (["2020-02-01", "2020-02-13 10:30:05", "2020/3/4"], "date", seconds("20200201", "20200213 103005", "20200304")),
        (["01/02/2020", "13/02/2020", "4/3/99"], "date", seconds("20200201", "20200213", "19990304")),
        (["01/02/2020", "2/13/20 1:05 PM", ""], "date", [*seconds("20200102", "20200213 1305"), np.nan]),
        (["31-Jan-24", "Feb 2, 2024", "March 2021"], "date", seconds("20240131", "20240202", "20210301")),
        (["2020-01-01T10:00+01:00", "2020-01-01T10:00Z", ""], "date", [*seconds("20200101 10", "20200101 11"), np.nan]),
    ],
)
@pytest.mark.slow
def test_type_follows_from_the_cells_and_holds_for_later_files_and_frames(read, path, written, kind, values):
    content = read(BASE.assign(c=cycle(*written)))
    assert (content.table.features[1].type, content.notes) == (kind, ())
    np.testing.assert_array_equal(cells(content, 1), cycle(*(values or written)))
    later = [
        read_content(path, None, stored(content)),
        *delimited.read_table_chunks(path, None, stored(content, width=2)),
    ]
    if written[0] != "00501":  # pandas removes the zeros, which the encoding tolerates.
        later += [frame_content(pd.read_csv(path), "label", schema) for schema in (UNKNOWN, stored(content))]
    for other in later:
        np.testing.assert_array_equal(cells(other, 1), cells(content, 1))


@pytest.mark.parametrize("suffix", [None, ".parquet", ".feather"])
def test_declared_dtypes_are_respected(tmp_path, suffix):
    times = pd.Series(pd.to_datetime(cycle("2020-01-01 10:00", "2020-07-01 10:00", None)))
    frame = BASE.assign(
        postcode=pd.Categorical(cycle(501, 7, 9)),
        string=pd.array(cycle("1", "2", None), "string"),
        boolean=pd.array(cycle(True, False, None), "boolean"),
        integer=pd.array(cycle(1, 5, None), "Int64"),
        naive=times,
        zoned=times.dt.tz_localize("Europe/Berlin"),
        span=pd.to_timedelta(cycle("1h", "2D", None)),
        day=cycle(date(2020, 1, 1), date(2020, 1, 2), None),
    )
    if suffix:
        getattr(frame, f"to_{suffix[1:]}")(tmp_path / f"t{suffix}")
    content = read_content(tmp_path / f"t{suffix}", "label", UNKNOWN) if suffix else frame_content(frame, None, UNKNOWN)
    clock = [*seconds("20200101 10", "20200701 10"), np.nan]
    days = [*seconds("20200101", "20200102"), np.nan]
    expected = [
        ["501", "7", "9"],
        ["1", "2", ""],
        [1, 0, np.nan],
        [1, 5, np.nan],
        clock,
        clock,
        [3600, 172800, np.nan],
        days,
    ]
    frame.assign(zoned=frame.zoned.dt.tz_convert("Asia/Tokyo")).to_csv(tmp_path / "later.csv", index=False)
    for each in (content, read_content(tmp_path / "later.csv", None, stored(content))):
        for position, values in enumerate(expected, 1):
            np.testing.assert_array_equal(cells(each, position)[:3], values)


def test_stray_word_is_missing_in_training_and_an_unknown_one_is_an_error_later(read):
    table = BASE.assign(price=[*PRICES[:7], "unknown", *PRICES[8:]])
    feature, target = read(table), read(table, "price")
    assert np.flatnonzero(np.isnan(feature.x[:, 1])).tolist() == [7]
    assert (len(target.y), target.y.dtype, target.origin.places[6:8].tolist()) == (N - 1, np.float64, [8, 10])
    assert all("'unknown' in line 9, column 'price'" in content.notes[0] for content in (feature, target))
    assert np.isnan(read("area,price\n1,unknown\n2,3\n", None, stored(feature)).x[0, 1])
    with pytest.raises(DataError, match=r"number in line 3, column 'price' .* found 'cheap'"):
        read("area,price\n1,3\n2,cheap\n", None, stored(feature))


def test_target_with_many_numbers_and_many_words_is_rejected(read):
    table = BASE.assign(price=[*PRICES[20:], *(f"ask {row} x" for row in range(20))])
    with pytest.raises(DataError, match="'ask 0 x' and other text among the numeric targets, in line 102"):
        read(table, "price")
    assert len(read(table, "price", numeric=("price",)).y) == N - 20


def test_mixed_currencies_are_rejected(read):
    with pytest.raises(DataError, match=r"line 2, column 'price' .* '€5'\. Use the same unit"):
        read(BASE.assign(price=["€5", *(f"${price}" for price in PRICES[1:])]))


def test_later_files_keep_the_order_of_day_and_month(read):
    assert (
        "ambiguous and are read with the month first"
        in read(BASE.assign(c=cycle("01/02/2020", "3/4/2020", ""))).notes[0]
    )
    schema = stored(read(BASE.assign(c=cycle("01/02/2020", "13/02/2020", ""))))
    assert cells(read("area,c\n1,03/04/2020\n", None, schema), 1) == seconds("20200403")
    with pytest.raises(DataError, match="Expected a date with the day first in line 3"):
        read("area,c\n1,03/04/2020\n1,03/24/2020\n", None, schema)


@pytest.mark.parametrize(("marks", "other"), [(",.", ".,"), (".,", ",.")])
def test_later_files_keep_the_decimal_mark_unless_they_prove_the_other(read, path, marks, other):
    def write(text, marks):
        return "area;income;label\n" + text.translate(str.maketrans("dt", marks))

    schema = stored(read(write("1d5;73t223;u\n2d25;8t622;v\n3d5;46t971;u\n", marks)), width=2)
    for text, expected in ((write("100;73t223;u\n", marks), 100), (write("1d5;73t223;u\n", other), 1.5)):
        assert read(text, None, schema).x.tolist() == [[expected, 73223]]
        assert next(delimited.read_table_chunks(path, None, schema)).x.tolist() == [[expected, 73223]]


@pytest.mark.parametrize(
    ("written", "note"), [(["None", "brick", ""], "keep_default_na=False"), (["5%", "7%", "9%"], "percent signs")]
)
def test_frame_that_may_have_lost_a_convention_gets_a_note(read, path, written, note):
    schema = stored(read(BASE.assign(c=cycle(*written))))
    frame = pd.read_csv(path).replace({"5%": 0.05})
    assert [note in text and "column 'c'" in text for text in frame_content(frame, None, schema).notes] == [True]


@pytest.mark.parametrize(
    "names", [("00501", "02134"), ("01", "1"), ("0.0", "1.0"), ("FALSE", "TRUE"), ("-1", "+1"), ("2.00", "10.00")]
)
def test_classes_are_named_as_written(path, names):
    BASE.assign(label=cycle(*names)).to_csv(path, index=False)
    data = load(str(path))
    assert data.preparation.class_names == names
    assert data.train.labels.tolist() == [(line - 2) % 2 for line in data.train.origin.places]


@pytest.mark.parametrize(
    ("name", "values", "kind"),
    [
        ("instant", np.arange(1, N + 1), "identifier"),
        ("Sr. No.", np.arange(N), "identifier"),
        ("shuffled", RNG.permutation(N + 30)[:N] + 5000, "identifier"),
        ("customer_no", RNG.permutation(10**5)[:N], "identifier"),
        ("remark", [f"call {row} back" for row in range(N)], "identifier"),
        ("season", np.arange(1900, 1900 + N), "identifier"),
        ("paid", np.sort(RNG.permutation(10**5)[:N]), "numeric"),
        ("depth", np.arange(N) / 2, "numeric"),
        ("label_id", np.where(BASE.label == "u", 7, 3), "ignored"),
        ("site", ["Rome"] * N, "ignored"),
    ],
)
def test_counters_identifiers_and_label_copies_are_excluded_with_a_note(read, name, values, kind):
    table = BASE.assign(**{name: values})
    content = read(table)
    assert content.table.columns[1].type == kind
    assert any(name in note for note in content.notes) == (kind != "numeric") == (name not in content.columns)
    assert read(table, categorical=(name,)).table.features[1].type == "categorical"
    if np.asarray(values).dtype.kind in "if":
        assert cells(read(table, numeric=(name,)), 1) == list(values)


def test_overrides_are_applied_and_checked(read):
    table = BASE.assign(zip=cycle("007", "010", "020"), version=cycle("1.1", "1.10", "2"), word=cycle("a", "b", "c"))
    content = read(table, numeric=("zip",), categorical=("version",))
    assert (cells(content, 1)[:2], cells(content, 2)[:2]) == ([7, 10], ["1.1", "1.10"])
    assert cells(read(table, categorical=("zip",)), 1)[:2] == ["007", "010"]
    with pytest.raises(DataError, match="no numbers in column 'word'"):
        read(table, numeric=("word",))
    with pytest.raises(UsageError, match=r"Both .* name column 'zip'"):
        read(table, numeric=("zip",), categorical=("zip",))


def test_constant_text_stays_for_a_model_of_the_data(read):
    table = BASE.assign(site="Rome")
    assert "site" in read(table, "none").columns
    assert "site" in read(table, keep_constant=True).columns


def test_coordinate_y_is_not_the_label(read):
    table = pd.DataFrame(RNG.normal(size=(N, 3)), columns=list("xyz"))
    with pytest.raises(UsageError, match="Cannot determine which column"):
        read(table, None)
    assert read(table[["x", "y"]], None).label_column == "y"


def test_rows_without_a_target_are_dropped_from_pairs_and_label_files(read, tmp_path):
    y = pd.Series(cycle(True, False, None), name="sold", dtype="boolean")
    rows = [row for row in range(N) if row % 3 < 2]
    pair = table_content((BASE, y), None, None, UNKNOWN)
    assert (pair.origin.places.tolist(), pair.y[:2].tolist(), pair.table.target.dtype) == (
        rows,
        ["True", "False"],
        "bool",
    )
    y.to_csv(tmp_path / "sold.csv", index=False, na_rep="NA")
    for content in (pair, read(BASE, "sold.csv")):
        assert cells(content, 0) == BASE.area[rows].tolist()
        assert content.notes[0].startswith("Dropping 40 rows")


def test_rows_of_weight_zero_do_not_affect_the_types(read):
    table = BASE.assign(rooms=cycle("1", "2", "junk"), weight=cycle(1, 2, 0))
    assert read(table).table.features[1].type == "categorical"
    by_array = table_content(table, None, "label", UNKNOWN, weights=table.weight)
    for content in (read(table, weights="weight"), by_array):
        np.testing.assert_array_equal(cells(content, 1), cycle(1, 2, np.nan))
        assert content.weights.tolist() == cycle(1, 2, 0)


@pytest.mark.parametrize("typed", [True, False])
def test_kept_cells_stay_as_written_in_every_chunk(read, path, monkeypatch, typed):
    content = read(BASE)
    schema = replace(stored(content, width=1, keep=("key", "area")), table=content.table if typed else None)
    keys = cycle("007", "1.10", "12345678901234567890123")
    BASE.assign(key=keys).to_csv(path, index=False, float_format="%.3f")
    monkeypatch.setattr(delimited, "_PIECE", 1)
    chunks = list(delimited.read_table_chunks(path, None, schema))
    assert [chunk.notes for chunk in chunks] == [(), ()]
    assert [cell for chunk in chunks for cell in chunk.raw_cells["key"]] == keys
    assert [cell for chunk in chunks for cell in chunk.raw_cells["area"]] == [f"{area:.3f}" for area in BASE.area]


def test_parquet_is_read_in_chunks_with_exact_kept_integers(read, tmp_path, monkeypatch):
    schema = stored(read(BASE), width=1, keep=("key",))
    BASE.assign(key=pd.array(cycle(2**60 + 1, None), "Int64")).to_parquet(tmp_path / "t.parquet")
    monkeypatch.setattr(parquet, "_CHUNK_CELLS", 150)
    chunks = list(parquet.read_parquet_chunks(tmp_path / "t.parquet", None, schema))
    assert [len(chunk.x) for chunk in chunks] == [50, 50, 20]
    assert [cell for chunk in chunks for cell in chunk.raw_cells["key"]] == cycle(str(2**60 + 1), "")


@pytest.mark.parametrize("text", ["2.5,7\n", "9,2.5,7\n", "9,2.5,u,7\n"])
def test_later_file_without_a_header_may_omit_the_target_and_the_identifiers(read, path, text):
    schema = stored(
        read(pd.concat([pd.Series(range(N), name="id"), BASE.assign(rooms=cycle(1, 2, 3))], axis=1)), width=2
    )
    path.write_text(text * 3)
    assert next(delimited.read_table_chunks(path, None, schema)).x.tolist() == [[2.5, 7]] * 3


def test_later_svmlight_file_has_the_width_and_first_index_of_the_training_file(tmp_path):
    (path := tmp_path / "t.svm").write_text("1 0:1 3:2\n0 1:5\n")
    schema = stored(read_content(path, None, UNKNOWN))
    path.write_text("1 1:7\n")
    assert read_content(path, None, schema).x.tolist() == [[0, 7, 0, 0]]
    path.write_text("1 1:7 9:1\n")
    assert "outside 0 to 3" in read_content(path, None, schema).notes[0]


def test_single_array_named_x_finds_its_labels(tmp_path):
    np.savez(tmp_path / "x_train.npz", x=np.ones((4, 3)))
    np.savez(tmp_path / "y_train.npz", y=[0, 1, 0, 1])
    assert read_content(tmp_path / "x_train.npz", None).y.tolist() == [0, 1, 0, 1]
