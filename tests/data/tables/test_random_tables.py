"""Random tables, written in the styles of programs, spreadsheets and people, are read back exactly or rejected.

TABLES=5000 pytest tests/data/tables/test_random_tables.py
"""

import csv
import os
import random
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from anabranch.data.tables.delimited import read_table
from anabranch.errors import AnabranchError

WORDS = ["red", "dark blue", "O'Hara", "x;y", "a, b", "#7", "@home", "50 %", "é", "2nd", 'he said "no"', "line\nbreak"]


def random_column(rng: random.Random, n: int) -> list[float]:
    low, span = rng.choice([0, 0, -50, 1980]), rng.choice([1, 5, 100, 30_000])
    if rng.random() < 0.4:
        return [low + rng.randint(0, span) for _ in range(n)]
    return [round(low + rng.random() * span, rng.choice([1, 3, 6])) for _ in range(n)]


def random_header(rng: random.Random, width: int) -> list[str]:
    kind = rng.choice(["plain", "numbered", "units", "rising"])
    result = {
        "plain": [f"{rng.choice(['length', 'mass', 'n'])} {chr(97 + i)}" for i in range(width)],
        "numbered": [f"V{i}" for i in range(width)],
        "units": [f"size{i} (cm, dry)" for i in range(width)],
        "rising": [str(400 + 4 * i) for i in range(width)],
    }
    return result[kind if kind != "rising" or width > 3 else "plain"]


def write_random_table(path: Path, rng: random.Random) -> tuple[list[list[float]], list[str]]:
    """Write a random table, and return its features and the labels in its last column."""
    n, width = rng.randint(8, 80), rng.randint(1, 9)
    columns, classes = [random_column(rng, n) for _ in range(width)], rng.sample(WORDS, rng.randint(2, 4))
    labels = [rng.choice(classes) for _ in range(n)]
    if rng.random() < 0.2 and labels.count(labels[0]) > 4:  # sorted by size, with an outlier in the first row
        columns = [[1000 * max(each), *each[1:]] for each in columns]
    separator = rng.choice([",", ",", ";", "\t", "|"])
    comma = separator in ";\t" and rng.random() < 0.5
    texts = [[repr(value).replace(".", ",") if comma else repr(value) for value in each] for each in columns]
    rows = [list(cells) for cells in zip(*texts, labels, strict=True)]
    if width > 1 and rng.random() < 0.05:  # a missing value, which must not be filled or skipped
        row, i = rng.randrange(n), rng.randrange(width)
        rows[row][i], columns[i][row] = rng.choice(["", "NA", "?"]), float("nan")
    head = [] if rng.random() < 0.2 else [[*random_header(rng, width), "class"]]
    if head and width > 1 and rng.random() < 0.2:
        head = [["Our measurements", *[""] * width], [""] * (width + 1), *head]
    table = [*head, *rows]
    if rng.random() < 0.2:  # spreadsheets add empty cells and rows
        table = [[*cells, ""] for cells in table] + [[""] * (width + 2)] * 2
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC])
    with path.open("w", encoding=rng.choice(["utf-8", "utf-8-sig", "utf-16"]), newline="") as file:
        ends = rng.choice(["\n", "\r\n"])
        if rng.random() < 0.25:
            frame = pd.DataFrame(dict(enumerate([*columns, labels])))
            header, decimal = head[-1] if head else False, "," if comma else "."
            frame.to_csv(file, sep=separator, decimal=decimal, header=header, index=False, lineterminator=ends)
        else:
            csv.writer(file, delimiter=separator, quoting=quoting, lineterminator=ends).writerows(table)
    return [list(values) for values in zip(*columns, strict=True)], labels


def describe_mismatch(path: Path, seed: int) -> str:
    """Describe how the table read differs from the table written. Return "" if it matches or is rejected."""
    x, y = write_random_table(path, random.Random(seed))
    try:
        result = read_table(path, "last")
    except AnabranchError:
        return ""
    if not np.array_equal(result.x, x, equal_nan=True) and not any(
        "row numbers or IDs" in note for note in result.notes
    ):
        return f"seed {seed}: {len(x)} rows of {len(x[0])} features were read as {list(result.x.shape)}: {result.notes}"
    read = [] if result.y is None else [str(label).replace("\r", "") for label in result.y.tolist()]
    return "" if read == y else f"seed {seed}: labels {sorted(set(y))} were read as {sorted(set(read))}"


@pytest.mark.slow
def test_randomly_generated_csv_files_are_either_read_correctly_or_rejected(tmp_path: Path) -> None:
    count = int(os.environ.get("TABLES", "60"))
    result = [each for seed in range(count) if (each := describe_mismatch(tmp_path / "t.csv", seed))]
    assert not result, "\n".join(result)


@pytest.mark.slow
def test_table_reader_accepts_most_randomly_generated_csv_files(tmp_path: Path) -> None:
    """The round-trip test would pass vacuously if all tables were rejected."""
    rejected = 0
    for seed in range(30):
        write_random_table(tmp_path / "t.csv", random.Random(seed))
        try:
            read_table(tmp_path / "t.csv", "last")
        except AnabranchError:
            rejected += 1
    assert rejected < 8
