"""A random table, written as programs, spreadsheets and people do, is read back as it was, or refused in a sentence.

TABLES=5000 pytest tests/data/formats/test_random_tables.py
"""

import csv
import os
import random
from pathlib import Path

import pandas as pd

from anabranch.data.formats.tables.delimited import read_table
from anabranch.errors import AnabranchError

WORDS = ["red", "dark blue", "O'Hara", "x;y", "a, b", "#7", "@home", "50 %", "é", "2nd", 'he said "no"', "line\nbreak"]


def column(dice: random.Random, n: int) -> list[float]:
    low, span = dice.choice([0, 0, -50, 1980]), dice.choice([1, 5, 100, 30_000])
    if dice.random() < 0.4:
        return [low + dice.randint(0, span) for _ in range(n)]
    return [round(low + dice.random() * span, dice.choice([1, 3, 6])) for _ in range(n)]


def names(dice: random.Random, width: int) -> list[str]:
    kind = dice.choice(["plain", "numbered", "units", "rising"])
    found = {
        "plain": [f"{dice.choice(['length', 'mass', 'n'])} {chr(97 + at)}" for at in range(width)],
        "numbered": [f"V{at}" for at in range(width)],
        "units": [f"size{at} (cm, dry)" for at in range(width)],
        "rising": [str(400 + 4 * at) for at in range(width)],
    }
    return found[kind if kind != "rising" or width > 3 else "plain"]


def written(path: Path, dice: random.Random) -> tuple[list[list[float]], list[str]]:
    """Write a table; its features, and the words of its last column."""
    n, width = dice.randint(8, 80), dice.randint(1, 9)
    columns, classes = [column(dice, n) for _ in range(width)], dice.sample(WORDS, dice.randint(2, 4))
    labels = [dice.choice(classes) for _ in range(n)]
    if dice.random() < 0.2 and labels.count(labels[0]) > 4:  # sorted by size, with a giant at the top
        columns = [[1000 * max(each), *each[1:]] for each in columns]
    separator = dice.choice([",", ",", ";", "\t", "|"])
    comma = separator in ";\t" and dice.random() < 0.5
    texts = [[repr(value).replace(".", ",") if comma else repr(value) for value in each] for each in columns]
    rows = [list(cells) for cells in zip(*texts, labels, strict=True)]
    if width > 1 and dice.random() < 0.05:  # a gap, which nothing may fill or pass over
        row, at = dice.randrange(n), dice.randrange(width)
        rows[row][at], columns[at][row] = dice.choice(["", "NA", "?"]), float("nan")
    head = [] if dice.random() < 0.2 else [[*names(dice, width), "class"]]
    if head and width > 1 and dice.random() < 0.2:
        head = [["Our measurements", *[""] * width], [""] * (width + 1), *head]
    table = [*head, *rows]
    if dice.random() < 0.2:  # as spreadsheets add empty cells, and rows
        table = [[*cells, ""] for cells in table] + [[""] * (width + 2)] * 2
    quoting = dice.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC])
    with path.open("w", encoding=dice.choice(["utf-8", "utf-8-sig", "utf-16"]), newline="") as file:
        ends = dice.choice(["\n", "\r\n"])
        if dice.random() < 0.25:
            frame = pd.DataFrame(dict(enumerate([*columns, labels])))
            header, decimal = head[-1] if head else False, "," if comma else "."
            frame.to_csv(file, sep=separator, decimal=decimal, header=header, index=False, lineterminator=ends)
        else:
            csv.writer(file, delimiter=separator, quoting=quoting, lineterminator=ends).writerows(table)
    return [list(values) for values in zip(*columns, strict=True)], labels


def differs(path: Path, seed: int) -> str:
    """What is read otherwise than it was written; "" if nothing is, or the table is refused."""
    x, y = written(path, random.Random(seed))
    try:
        found = read_table(path, "last")
    except AnabranchError:
        return ""
    if found.x.tolist() != x and not any("only numbers the rows" in note for note in found.notes):
        return f"seed {seed}: {len(x)} rows of {len(x[0])} features were read as {list(found.x.shape)}: {found.notes}"
    read = [] if found.y is None else [str(label).replace("\r", "") for label in found.y.tolist()]
    return "" if read == y else f"seed {seed}: labels {sorted(set(y))} were read as {sorted(set(read))}"


def test_random_tables(tmp_path: Path) -> None:
    count = int(os.environ.get("TABLES", "60"))
    found = [each for seed in range(count) if (each := differs(tmp_path / "t.csv", seed))]
    assert not found, "\n".join(found)


def test_most_are_read(tmp_path: Path) -> None:
    """Else nothing would be tested above."""
    refused = 0
    for seed in range(30):
        written(tmp_path / "t.csv", random.Random(seed))
        try:
            read_table(tmp_path / "t.csv", "last")
        except AnabranchError:
            refused += 1
    assert refused < 8
